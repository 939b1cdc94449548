"""Tests that terminating a LangGraph agent also stops its two sub-agents and all their processes on three hosts.

Each host is a network namespace that has only the genesis file, the latest epoch pin and the address of an nginx
mirror. A host cannot reach the nodes, which listen on the loopback interface of another namespace. No agent's process
is a descendant of another agent's process.
"""

from __future__ import annotations

import shutil
import subprocess
import sys
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, NoReturn

from tests.support import acp_processes
from tests.support.enforcer.nginx import mirror, running
from tests.support.environment import require_programs
from tests.support.real_cluster import WAIT_SECONDS, provisioned_cluster, until

from acp_harness.faults.testbed import namespaces
from agent_consensus import Gate
from replication.admin.local.local_cluster import ACP

HOSTS = ("a", "b", "c")
MIRROR = f"{namespaces.SUBNET}.254:8080"
AGENT = (sys.executable, "-m", "tests.frameworks.crew_agent")


def test_terminating_parent_stops_sub_agents_on_three_hosts(tmp_path: Path, not_run: Callable[[str], NoReturn]) -> None:
    require_programs("ip", "nginx", "nsenter", "setsid", "unshare")
    if problem := namespaces.namespaces_unavailable_reason():
        not_run(problem)
    # A PID namespace ensures that no process survives a failure, and that /proc shows only this test's processes.
    unshare = [*namespaces.fresh_network_command(), "--pid", "--kill-child", "--mount-proc"]
    if subprocess.run([*unshare, "true"], check=False).returncode:
        not_run("this environment cannot create PID namespaces")
    subprocess.run([*unshare, sys.executable, "-m", "tests.frameworks.test_three_hosts", tmp_path], check=True)


def supervised_agent_names() -> list[str]:
    """Return the agent name of each supervised process."""
    variables = []
    for file in Path("/proc").glob("[0-9]*/environ"):
        with suppress(OSError):
            variables += file.read_text(errors="replace").split("\0")
    return sorted(variable.removeprefix("ACP_AGENT=") for variable in variables if variable.startswith("ACP_AGENT="))


def run_scenario(directory: Path, stack: ExitStack) -> None:
    network = stack.enter_context(namespaces.Namespaces(HOSTS))
    cluster = stack.enter_context(provisioned_cluster(directory / "cluster", approving=True))
    assert cluster.acp("admin", "voters", "reweight", "node-4", "2", "--wait").code == 0
    pin = cluster.acp("status", "--json").json["epoch_pin"]
    assert pin.startswith("1:")
    publish = ("service", "publish", str(directory / "list"), "--dir", str(cluster.directory))
    stack.enter_context(running(acp_processes.start(*publish, log=directory / "publish.log")))
    stack.enter_context(mirror(directory / "list", MIRROR))

    def acp(host: str, command: str, *arguments: str) -> Any:
        gate_options = ("--gate-dir", f"{directory / host}/gate", "--genesis", f"{directory / host}/genesis.json")
        argv = network.command(host, [*ACP, *command.split(), *gate_options, *arguments])
        return stack.enter_context(running(subprocess.Popen(argv, stdout=subprocess.PIPE, text=True)))

    sidecars = {host: f"unix:{directory / host}/agent.sock" for host in HOSTS}
    for host in HOSTS:
        (directory / host).mkdir()
        shutil.copy(cluster.directory / "genesis.json", directory / host)
        acp(
            host,
            "sidecar",
            "--follow",
            f"http://{MIRROR}",
            "--epoch",
            pin,
            "--gate-only",
            "--agent",
            f"*={sidecars[host]}",
        )
    until(
        lambda: all((directory / host / "gate" / "head.json").exists() for host in HOSTS),
        "all hosts have the status list",
    )
    until(lambda: all(Gate(address).check("crew-7").allowed for address in sidecars.values()), "all sidecars answer")

    unrelated = acp("b", "supervise", "--agent", "crew-70", "--", "sh", "-c", "echo working; exec sleep 600")
    family = [parent := acp("a", "supervise", "--agent", "crew-7", "--", *AGENT, sidecars["a"], "researcher", "writer")]
    for host in HOSTS[1:]:  # Start the sub-agents that the parent requests, as a scheduler would.
        family.append(acp(host, "supervise", "--agent", parent.stdout.readline().strip(), "--", *AGENT, sidecars[host]))
    assert [process.stdout.readline() for process in (*family, unrelated)] == ["working\n"] * 4
    expected = sorted(["crew-7", "crew-7/researcher", "crew-7/writer"] * 2 + ["crew-70"])
    until(lambda: supervised_agent_names() == expected, "each agent has started a background process")

    cluster.decide("crew-7", "terminate")
    assert [process.wait(WAIT_SECONDS) for process in family] == [77, 77, 77]
    assert supervised_agent_names() == ["crew-70"]
    assert acp("c", "supervise", "--agent", "crew-7/writer/2", "--", "true").wait(WAIT_SECONDS) == 77, (
        "a new sub-agent of a terminated agent must not start"
    )


if __name__ == "__main__":
    with ExitStack() as exit_stack:
        run_scenario(Path(sys.argv[1]), exit_stack)
