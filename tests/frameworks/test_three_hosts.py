"""One decision about a parent stops a LangGraph agent, the two it has started, and their processes, on three hosts.

A host is a network namespace that is given the genesis file, the newest epoch and the address of an nginx. It cannot
reach a node: those listen on the loopback of another namespace. No agent's process descends from another's.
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
from tests.support.nginx import NGINX, mirror, running
from tests.support.real_cluster import WAIT_SECONDS, made_cluster, until

from acp_harness.faults import namespaces
from replication.admin.local_cluster import ACP

HOSTS = ("a", "b", "c")
MIRROR = f"{namespaces.SUBNET}.254:8080"
AGENT = (sys.executable, "-m", "tests.frameworks.crew_agent")


def test_one_decision_stops_a_family_on_three_hosts(tmp_path: Path, not_run: Callable[[str], NoReturn]) -> None:
    if problem := namespaces.why_not() if NGINX else "nginx is not installed":
        not_run(problem)
    # In a PID namespace too: whatever fails, nothing is left, and /proc shows the scene's processes only.
    apart = [*namespaces.fresh_network_command(), "--pid", "--kill-child", "--mount-proc"]
    if subprocess.run([*apart, "true"], check=False).returncode:
        not_run("PID namespaces cannot be made here")
    subprocess.run([*apart, sys.executable, "-m", "tests.frameworks.test_three_hosts", tmp_path], check=True)


def agents_of_processes() -> list[str]:
    """For each process that a guard stands above, the name of its agent."""
    variables = []
    for file in Path("/proc").glob("[0-9]*/environ"):
        with suppress(OSError):
            variables += file.read_text(errors="replace").split("\0")
    return sorted(each.removeprefix("ACP_AGENT=") for each in variables if each.startswith("ACP_AGENT="))


def play(directory: Path, stack: ExitStack) -> None:
    network = stack.enter_context(namespaces.Namespaces(HOSTS))
    cluster = stack.enter_context(made_cluster(directory / "cluster", approving=True))
    assert cluster.acp("voters", "reweight", "node-4", "2", "--wait").code == 0
    pin = cluster.acp("status", "--json").json["epoch_pin"]
    assert pin.startswith("1:")
    publish = ("status-list", "publish", str(directory / "list"), "--node-dir", str(cluster.node_dir("node-1")))
    stack.enter_context(running(acp_processes.start(*publish, log=directory / "publish.log")))
    stack.enter_context(mirror(directory / "list", MIRROR))

    def acp(host: str, command: str, *arguments: str) -> Any:
        own = ("--gate", f"{directory / host}/gate", "--genesis", f"{directory / host}/genesis.json")
        words = network.command(host, [*ACP, *command.split(), *own, *arguments])
        return stack.enter_context(running(subprocess.Popen(words, stdout=subprocess.PIPE, text=True)))

    for host in HOSTS:
        (directory / host).mkdir()
        shutil.copy(cluster.directory / "genesis.json", directory / host)
        acp(host, "status-list follow", f"http://{MIRROR}", "--epoch", pin)
    until(lambda: all((directory / host / "gate" / "head.json").exists() for host in HOSTS), "all hosts have the list")

    stranger = acp("b", "supervise", "crew-70", "--", "sh", "-c", "echo working; exec sleep 600")
    family = [parent := acp("a", "supervise", "crew-7", "--", *AGENT, str(directory / "a"), "researcher", "writer")]
    for host in HOSTS[1:]:  # as a scheduler would, when the parent's tool asks it to
        family.append(acp(host, "supervise", parent.stdout.readline().strip(), "--", *AGENT, str(directory / host)))
    assert [each.stdout.readline() for each in (*family, stranger)] == ["working\n"] * 4
    expected = sorted(["crew-7", "crew-7/researcher", "crew-7/writer"] * 2 + ["crew-70"])
    until(lambda: agents_of_processes() == expected, "each agent has left a process in the background")

    cluster.decide("crew-7", "terminate")
    assert [each.wait(WAIT_SECONDS) for each in family] == [77, 77, 77]
    assert agents_of_processes() == ["crew-70"]
    assert acp("c", "supervise", "crew-7/writer/2", "--", "true").wait(WAIT_SECONDS) == 77, "nor does a new one start"


if __name__ == "__main__":
    with ExitStack() as everything:
        play(Path(sys.argv[1]), everything)
