"""Upgrades from the real code of earlier releases, which the tests take from the repository's history."""

from __future__ import annotations

import os
import subprocess
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path

import pytest
from tests.support.last_release import LAST_PROTOCOL_VERSION, LAST_RELEASE, OLDEST_RELEASE, extract_release
from tests.support.real_cluster import WAIT_SECONDS, Cluster, until
from tests.system.test_upgrade import start

from replication import __version__
from replication._util.limits import OLDEST_PROTOCOL_VERSION, PROTOCOL_VERSION
from replication.admin.local.local_cluster import ACP
from replication.consensus.model import Decision
from replication.protocol.verify.genesis_file import load_genesis

pytestmark = [pytest.mark.cluster, pytest.mark.external]

POLICY = '[[proposal]]\nwhen = "target != \'undecided\'"\nvote = "approve"\nreason = "test"\n'

SLOW_VOTER = """\
import asyncio

async def vote(proposal):
    await asyncio.sleep(2)
    return "reject", "slow dissent"
"""


def environment_of(version: str, directory: Path) -> dict[str, str]:
    """Return the environment in which `acp` is that of a release.

    The working tree keeps the last release's version until the next release, so the copy reports `VERSION+old`.
    """
    extract_release(version, directory, "src")
    for name in ("replication/_util/version.py", "agent_consensus/__init__.py"):
        file = directory / "src" / name
        file.write_text(file.read_text("utf-8").replace(f'"{version}"', f'"{version}+old"'), "utf-8")
    return {**os.environ, "PYTHONPATH": str(directory / "src")}


def acp(release: dict[str, str], *arguments: str | Path) -> str:
    """Run a release's command, which must succeed, and return its output."""
    return subprocess.check_output([*ACP, *arguments], env=release, text=True, timeout=WAIT_SECONDS).strip()


@contextmanager
def running_cluster(release: dict[str, str], protocol_version: int, tmp_path: Path) -> Iterator[Cluster]:
    """Create and start a cluster with a release's own code."""
    directory, policy, rules = (tmp_path / name for name in ("cluster", "policy.toml", "rules.toml"))
    policy.write_text(POLICY)
    rules.write_text(f"protocol_version = {protocol_version}\n")
    acp(release, "init", directory, "--policy", policy, "--rules", rules)
    cluster = Cluster(directory, load_genesis(directory / "genesis.json"))
    assert cluster.genesis.epoch.rules.protocol_version == protocol_version
    try:
        start(cluster, release, *cluster.ids)
        yield cluster
    finally:
        cluster.local.stop()


def activate_the_newest_protocol(cluster: Cluster, file: Path) -> None:
    setting = f"protocol_version = {PROTOCOL_VERSION}"
    shown = cluster.acp("admin", "rules", "show").out
    file.write_text(shown.replace(f"protocol_version = {cluster.genesis.epoch.rules.protocol_version}", setting))
    cluster.approve_command("rules", "propose", str(file))
    until(lambda: setting in cluster.acp("admin", "rules", "show").out, "the version is active")


def require_valid_logs(cluster: Cluster, decisions: dict[str, Decision]) -> None:
    cluster.verify()
    cluster.require(decisions, *cluster.ids)
    report = cluster.acp("audit", "verify", "--json").json
    assert [(node["result"], node["detail"]) for node in report["nodes"]] == [("valid", "")] * 4


@pytest.mark.parametrize(
    "protocol_version", [LAST_PROTOCOL_VERSION, pytest.param(OLDEST_PROTOCOL_VERSION, marks=pytest.mark.slow)]
)
def test_cluster_of_the_last_release_upgrades_node_by_node_under_load(protocol_version: int, tmp_path: Path) -> None:
    old = environment_of(LAST_RELEASE, tmp_path)
    decisions: dict[str, Decision] = {}
    is_over = threading.Event()

    def keep_deciding() -> None:
        while not is_over.wait(0.1):
            decisions[cluster.decide().id] = Decision.APPROVED

    def see_more_decisions() -> None:
        count = len(decisions)
        until(lambda: len(decisions) >= count + 3 or (load.done() and load.result()), "more decisions")

    with (
        running_cluster(old, protocol_version, tmp_path) as cluster,
        ThreadPoolExecutor() as threads,
        cluster.client() as client,
    ):
        load = threads.submit(keep_deciding)
        try:
            for node in cluster.ids:
                see_more_decisions()
                assert client.status(node=node).version == f"{LAST_RELEASE}+old"
                cluster.stop(node)
                see_more_decisions()
                start(cluster, dict(os.environ), node)
                assert client.status(node=node).version == __version__
            # Until the activation, the last release's client still decides, and verifies what the new nodes write.
            proposal = acp(old, "propose", "quarantine", "agent-8", "--wait", "--dir", cluster.directory)
            decisions[proposal] = Decision.APPROVED
            acp(old, "audit", "verify", "--dir", cluster.directory)
            if protocol_version < PROTOCOL_VERSION:
                activate_the_newest_protocol(cluster, tmp_path / "rules.toml")
            see_more_decisions()
        finally:
            is_over.set()
        load.result(WAIT_SECONDS)
        require_valid_logs(cluster, decisions)


def test_cluster_of_the_oldest_release_continues_after_all_its_nodes_were_stopped(tmp_path: Path) -> None:
    old = environment_of(OLDEST_RELEASE, tmp_path)
    voter_file = tmp_path / "slow_voter.py"
    voter_file.write_text(SLOW_VOTER)

    def decide_and_count_late_votes() -> int:
        decisions[cluster.decide().id] = Decision.APPROVED
        return sum(item.vote.late for item in client.history("node-4"))

    with running_cluster(old, OLDEST_PROTOCOL_VERSION, tmp_path) as cluster, cluster.client() as client:
        assert acp(old, "--version").endswith(f"{OLDEST_RELEASE}+old")
        held = acp(old, "propose", "quarantine", "agent-8", "--wait", "--dir", cluster.directory)
        cluster.stop("node-4")  # The nodes never stop at the same moment, so one has to catch up.
        waiting = acp(old, "propose", "quarantine", "undecided", "--dir", cluster.directory)
        for node in cluster.ids[:3]:
            cluster.stop(node)

        start(cluster, dict(os.environ), *cluster.ids)
        assert not client.get_proposal(waiting).decided
        cluster.approve(client.get_proposal(waiting))
        decisions = dict.fromkeys((held, waiting), Decision.APPROVED)

        assert cluster.acp("policy", "reload", "--policy", str(voter_file), "--node", "node-4").code == 0
        assert not decide_and_count_late_votes()
        activate_the_newest_protocol(cluster, tmp_path / "rules.toml")
        until(decide_and_count_late_votes, "the slow voter's dissent is recorded")
        require_valid_logs(cluster, decisions)
