"""A Linux network namespace with real interfaces for each node.

The whole run takes place in a new network namespace (see `runner.execute_in_namespace`), so the host's network is
untouched and everything disappears with the last process. In that namespace, a bridge connects one veth pair per node.
The node's end of the pair is in the node's own namespace, which an idle holder process keeps alive. The workload's
clients connect from the bridge.

Faults take the bridge's end of a pair down, or add a blackhole route. Unlike with a proxy, the node's TCP stack then
sees real retransmissions, timeouts and unreachable hosts.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
from collections.abc import Sequence
from typing import Any, Final, Self

from acp_harness.faults.errors import InjectionError

BRIDGE: Final = "acp0"
NODE_INTERFACE: Final = "acp-in"
"""The name of the interface inside each node's namespace."""

SUBNET: Final = "10.77.0"
"""The address prefix of the nodes. It exists only inside the run's namespace, so it cannot conflict with the host."""

PORT: Final = 7001
TOOL_TIMEOUT_SECONDS: Final = 10.0


def unshare_command(*options: str) -> list[str]:
    """Return the command prefix that runs a program in the new namespaces that the options of `unshare` select."""
    command = ["unshare", *options]
    return command if os.geteuid() == 0 else [*command, "--user", "--map-root-user"]


def fresh_network_command() -> list[str]:
    """Return the command prefix that runs a program in a new network namespace."""
    return unshare_command("--net")


def namespaces_unavailable_reason() -> str | None:
    """Return the reason why this machine cannot create network namespaces, or None if it can."""
    for tool in ("ip", "unshare", "nsenter", "cat"):
        if shutil.which(tool) is None:
            return f"the program {tool} is not installed"
    problem = run_tool([*fresh_network_command(), *f"ip link add {BRIDGE} type bridge".split()])
    return f"cannot create network namespaces with a bridge on this machine: {problem}" if problem else None


class Namespaces:
    """A context manager that creates a network namespace for each voter.

    Enter it only in a process that was started with `fresh_network_command`.
    """

    def __init__(self, voters: Sequence[str]) -> None:
        self._host_numbers = {voter: number for number, voter in enumerate(voters, 1)}
        self._holders: dict[str, subprocess.Popen[bytes]] = {}

    @staticmethod
    def hosts(nodes: int) -> list[str]:
        """Return the IP addresses of the first `nodes` nodes."""
        return [f"{SUBNET}.{number}" for number in range(1, nodes + 1)]

    def __enter__(self) -> Self:
        """Create the bridge, the veth pairs and the namespaces, raising InjectionError if a command fails."""
        if self._host_numbers:
            _run_or_raise("ip link set lo up")
            _run_or_raise(f"ip link add {BRIDGE} type bridge")
            _run_or_raise(f"ip addr add {SUBNET}.254/24 dev {BRIDGE}")
            _run_or_raise(f"ip link set {BRIDGE} up")
        for voter, number in self._host_numbers.items():
            # The holder prints a line once it is in its new namespace; any earlier, the interface would end up in the
            # harness's namespace. The holder exits when its standard input closes, so it cannot outlive the harness.
            holder = subprocess.Popen(
                ["unshare", "--net", "sh", "-c", "echo; exec cat"],  # noqa: S607
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
            )
            self._holders[voter] = holder
            if holder.stdout is not None:
                holder.stdout.readline()
            interface = self._bridge_interface(voter)
            _run_or_raise(f"ip link add {interface} type veth peer name {NODE_INTERFACE} netns {holder.pid}")
            _run_or_raise(f"ip link set {interface} master {BRIDGE} up")
            self._run_inside(voter, "ip link set lo up")
            self._run_inside(voter, f"ip addr add {SUBNET}.{number}/24 dev {NODE_INTERFACE}")
            self._run_inside(voter, f"ip link set {NODE_INTERFACE} up")
        return self

    def __exit__(self, *_details: object) -> None:
        for holder in self._holders.values():
            holder.kill()
            holder.wait(TOOL_TIMEOUT_SECONDS)

    def command(self, voter: str, command: Sequence[str]) -> list[str]:
        """Return `command` with the prefix that runs it in the voter's namespace, if the voter has a namespace."""
        holder = self._holders.get(voter)
        return [*command] if holder is None else ["nsenter", f"--net=/proc/{holder.pid}/ns/net", "--", *command]

    def set_link(self, voter: str, *, up: bool) -> None:
        """Bring the voter's link to the bridge up or down."""
        _run_or_raise(f"ip link set {self._bridge_interface(voter)} {'up' if up else 'down'}")

    def set_route(self, source: str, target: str, *, lost: bool) -> None:
        """Add or remove a blackhole route that drops all packets from `source` to `target`."""
        self._run_inside(
            source, f"ip route {'add' if lost else 'del'} blackhole {SUBNET}.{self._host_numbers[target]}/32"
        )

    def set_netem(self, voter: str, settings: str) -> None:
        """Apply netem settings to the voter's outgoing packets. Empty settings remove the netem queue."""
        arguments = f"add dev {NODE_INTERFACE} root netem {settings}" if settings else f"del dev {NODE_INTERFACE} root"
        self._run_inside(voter, f"tc qdisc {arguments}")

    def traffic(self, voter: str) -> tuple[int, int]:
        """Return the number of bytes sent to and received from the voter, as counted at the bridge."""
        command = f"ip -j -s link show dev {self._bridge_interface(voter)}".split()
        process = subprocess.run(command, capture_output=True, timeout=TOOL_TIMEOUT_SECONDS, check=True)  # noqa: S603
        link: Any = json.loads(process.stdout)[0]
        return link["stats64"]["tx"]["bytes"], link["stats64"]["rx"]["bytes"]

    def _bridge_interface(self, voter: str) -> str:
        return f"acp-out-{self._host_numbers[voter]}"

    def _run_inside(self, voter: str, command: str) -> None:
        _run_or_raise(command, self.command(voter, ()))


def _run_or_raise(command: str, prefix: Sequence[str] = ()) -> None:
    if problem := run_tool([*prefix, *command.split()]):
        raise InjectionError(f"`{command}` failed: {problem}")


def run_tool(command: Sequence[str]) -> str | None:
    """Run a command, and return its last line of output if it fails, or None if it succeeds."""
    try:
        process = subprocess.run(  # noqa: S603  # fixed programs, no shell
            list(command), stdin=subprocess.DEVNULL, capture_output=True, timeout=TOOL_TIMEOUT_SECONDS, check=False
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        return str(error)
    if process.returncode == 0:
        return None
    output = (process.stderr or process.stdout).decode(errors="replace").strip()
    return output.splitlines()[-1] if output else f"exit code {process.returncode}"
