"""A network of its own for each node, with real interfaces, where the machine allows it.

The whole drill runs in a fresh network namespace (`drill.run_apart`), so that nothing of the host's network is touched,
and everything vanishes with the last process. In it, a bridge connects one pair of virtual interfaces for each node;
the node's end is in a namespace of the node's own, which a sleeping process keeps alive. The drill's clients sit at the
bridge.

A cable is pulled by taking the bridge's end down; packets from one node to another are lost by a blackhole route.
Unlike behind a proxy, the node's own kernel sees all that: retransmissions, time-outs, unreachable hosts.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
from collections.abc import Sequence
from typing import Any, Final, Self

from acp_harness.faults.fault import NotPossibleError

BRIDGE: Final = "acp0"
INSIDE: Final = "acp-in"
"""What each node calls its end of the cable."""

SUBNET: Final = "10.77.0"
"""Private, and inside a namespace of its own: it cannot clash with anything."""

PORT: Final = 7001
TOOL_SECONDS: Final = 10.0


def fresh_network_command() -> list[str]:
    """The beginning of a command that runs the rest of it in a fresh network namespace."""
    command = ["unshare", "--net"]
    return command if os.geteuid() == 0 else [*command, "--user", "--map-root-user"]


def why_not() -> str | None:
    """Why nodes cannot have networks of their own on this machine; None when they can."""
    for tool in ("ip", "unshare", "nsenter", "cat"):
        if shutil.which(tool) is None:
            return f"the program {tool} is not installed"
    problem = _run([*fresh_network_command(), *f"ip link add {BRIDGE} type bridge".split()])
    return f"network namespaces with a bridge cannot be made here: {problem}" if problem else None


class Namespaces:
    """The networks of these voters, while it is entered. Only inside of a fresh network namespace."""

    def __init__(self, voters: Sequence[str]) -> None:
        self._places = {voter: number for number, voter in enumerate(voters, 1)}
        self._keepers: dict[str, subprocess.Popen[bytes]] = {}

    @staticmethod
    def hosts(nodes: int) -> list[str]:
        return [f"{SUBNET}.{number}" for number in range(1, nodes + 1)]

    def __enter__(self) -> Self:
        """Make bridge, cables and namespaces. Raises `NotPossibleError`."""
        if self._places:
            _must("ip link set lo up")
            _must(f"ip link add {BRIDGE} type bridge")
            _must(f"ip addr add {SUBNET}.254/24 dev {BRIDGE}")
            _must(f"ip link set {BRIDGE} up")
        for voter, number in self._places.items():
            # The keeper prints once it is in its namespace; before, the cable would be put into ours. It lives
            # for as long as our end of its standard input, so that it cannot outlive us.
            keeper = self._keepers[voter] = subprocess.Popen(
                ["unshare", "--net", "sh", "-c", "echo; exec cat"],  # noqa: S607
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
            )
            if keeper.stdout is not None:
                keeper.stdout.readline()
            cable = self._cable(voter)
            _must(f"ip link add {cable} type veth peer name {INSIDE} netns {keeper.pid}")
            _must(f"ip link set {cable} master {BRIDGE} up")
            self._within(voter, "ip link set lo up")
            self._within(voter, f"ip addr add {SUBNET}.{number}/24 dev {INSIDE}")
            self._within(voter, f"ip link set {INSIDE} up")
        return self

    def __exit__(self, *_details: object) -> None:
        for keeper in self._keepers.values():
            keeper.kill()
            keeper.wait(TOOL_SECONDS)

    def command(self, voter: str, command: Sequence[str]) -> list[str]:
        """`command`, to be run in the voter's network, if it has one."""
        keeper = self._keepers.get(voter)
        return [*command] if keeper is None else ["nsenter", f"--net=/proc/{keeper.pid}/ns/net", "--", *command]

    def set_cable(self, voter: str, *, up: bool) -> None:
        _must(f"ip link set {self._cable(voter)} {'up' if up else 'down'}")

    def set_route(self, source: str, target: str, *, lost: bool) -> None:
        """Lose all packets from one voter to another, or stop losing them."""
        self._within(source, f"ip route {'add' if lost else 'del'} blackhole {SUBNET}.{self._places[target]}/32")

    def set_queue(self, voter: str, settings: str) -> None:
        """Let the kernel's netem mistreat what the voter sends; without settings, no longer."""
        what = f"add dev {INSIDE} root netem {settings}" if settings else f"del dev {INSIDE} root"
        self._within(voter, f"tc qdisc {what}")

    def traffic(self, voter: str) -> tuple[int, int]:
        """Bytes that went to and came from the voter, at the bridge's end of its cable."""
        command = f"ip -j -s link show dev {self._cable(voter)}".split()
        answer = subprocess.run(command, capture_output=True, timeout=TOOL_SECONDS, check=True)  # noqa: S603
        link: Any = json.loads(answer.stdout)[0]
        return link["stats64"]["tx"]["bytes"], link["stats64"]["rx"]["bytes"]

    def _cable(self, voter: str) -> str:
        return f"acp-out-{self._places[voter]}"

    def _within(self, voter: str, command: str) -> None:
        _must(command, self.command(voter, ()))


def _must(command: str, before: Sequence[str] = ()) -> None:
    if problem := _run([*before, *command.split()]):
        raise NotPossibleError(f"{command}: {problem}")


def _run(command: Sequence[str]) -> str:
    """Run a tool; empty if it did well, else what it said."""
    try:
        done = subprocess.run(  # noqa: S603  # fixed tools, no shell
            list(command), stdin=subprocess.DEVNULL, capture_output=True, timeout=TOOL_SECONDS, check=False
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        return str(error)
    words = (done.stderr or done.stdout).decode(errors="replace").strip()
    return "" if done.returncode == 0 else words.splitlines()[-1] if words else f"exit code {done.returncode}"
