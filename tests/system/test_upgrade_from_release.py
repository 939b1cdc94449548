"""A rolling upgrade from the real code of release 0.4.0, which the test takes from the repository's history."""

from __future__ import annotations

import os
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from tests.support.last_release import extract_last_release
from tests.support.real_cluster import WAIT_SECONDS, Cluster, until
from tests.system.test_upgrade import start

from replication.admin.local.local_cluster import ACP
from replication.consensus.model import Decision
from replication.protocol.verify.genesis_file import load_genesis

pytestmark = [pytest.mark.cluster, pytest.mark.external, pytest.mark.slow]

RULES = '[[proposal]]\nwhen = "true"\nvote = "approve"\nreason = "test"\n'

SLOW_VOTER = """\
import asyncio

async def vote(proposal):
    await asyncio.sleep(2)
    return "reject", "slow dissent"
"""


@pytest.fixture
def old(tmp_path: Path) -> dict[str, str]:
    """Return the environment in which `acp` is that of release 0.4.0."""
    extract_last_release(tmp_path, "src")
    return {**os.environ, "PYTHONPATH": str(tmp_path / "src")}


def test_cluster_of_the_last_release_upgrades_under_load_and_records_late_votes(
    old: dict[str, str], tmp_path: Path
) -> None:
    directory = tmp_path / "cluster"
    (tmp_path / "approve.toml").write_text(RULES)
    (tmp_path / "slow_voter.py").write_text(SLOW_VOTER)
    subprocess.run([*ACP, "init", directory, "--policy", tmp_path / "approve.toml"], env=old, check=True)
    cluster = Cluster(directory, load_genesis(directory / "genesis.json"))
    assert cluster.genesis.epoch.rules.protocol_version == 2
    decisions: dict[str, Decision] = {}
    is_over = threading.Event()

    def keep_deciding() -> None:
        while not is_over.wait(0.1):
            decisions[cluster.decide().id] = Decision.APPROVED

    def see_more_decisions() -> None:
        count = len(decisions)
        until(lambda: len(decisions) >= count + 3 or (load.done() and load.result()), "more decisions")

    def late_votes() -> int:
        return sum(item.vote.late for item in client.history("node-4"))

    with ThreadPoolExecutor() as threads, cluster.client() as client:
        try:
            start(cluster, old, *cluster.ids)
            load = threads.submit(keep_deciding)
            for node in cluster.ids:
                see_more_decisions()
                policy = client.status(node=node).policy
                assert policy is not None
                assert not policy.shared_digest, "only this release reports that field"
                cluster.stop(node)
                see_more_decisions()
                start(cluster, dict(os.environ), node)
            voter_file = str(tmp_path / "slow_voter.py")
            assert cluster.acp("policy", "reload", "--policy", voter_file, "--node", "node-4").code == 0
            see_more_decisions()
            assert not late_votes()

            rules = cluster.acp("admin", "rules", "show").out
            (tmp_path / "rules.toml").write_text(rules.replace("protocol_version = 2", "protocol_version = 3"))
            cluster.approve_command("rules", "propose", str(tmp_path / "rules.toml"))
            until(lambda: late_votes() >= 3, "the slow voter's dissent is recorded")
            is_over.set()
            load.result(WAIT_SECONDS)
            cluster.verify()
            cluster.require(decisions, *cluster.ids)
            report = cluster.acp("audit", "verify", "--json").json
            assert [(node["result"], node["detail"]) for node in report["nodes"]] == [("valid", "")] * 4
        finally:
            is_over.set()
            cluster.local.stop()
