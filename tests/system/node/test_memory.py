"""The setting `memory_mib` on a real node. `tests/benchmarks/bench_memory.py` runs the same floods at full scale."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest
from tests.support.node.memory_floods import peak_mib, send_unfinished_messages, single_node, upload, upload_from_many
from tests.support.node.permit_streams import stream_to
from tests.support.policy.conversations import TRUSTING
from tests.support.policy.function_policies import function_policy

from replication.cli.common.main import ExitCode
from replication.node.setup.memory import WORKER_MIB
from replication.policy.checks.origin.conversation import MAX_ENTRY_CHARACTERS
from replication.policy.settings import PolicyKind, PolicySettings

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

LEAST_MIB = 440


@pytest.fixture
def policy(tmp_path: Path) -> PolicySettings:
    return function_policy(tmp_path, check="tests.support.policy.scripted_policy:require_transcript")


@pytest.mark.parametrize("at_once", [pytest.param(1, marks=pytest.mark.slow), 50])
def test_node_with_uploads_of_many_enforcement_points_stays_within_its_memory(
    tmp_path: Path, policy: PolicySettings, at_once: int
) -> None:
    with single_node(tmp_path / "c", LEAST_MIB, policy) as cluster:
        upload_from_many(cluster, 50, 5, at_once)
        assert sum(peak_mib(cluster)) <= LEAST_MIB
        assert [verdict.value for verdict in upload(cluster, "newcomer", 1)] == ["allow"]


def test_policy_file_with_uploads_of_many_enforcement_points_stays_within_its_memory(tmp_path: Path) -> None:
    (file := tmp_path / "policy.toml").write_text(TRUSTING)
    with single_node(tmp_path / "c", LEAST_MIB, PolicySettings(PolicyKind.FILE, str(file))) as cluster:
        upload_from_many(cluster, 50, 1, 1)
        # The origin check keeps each conversation's last user message, even one that is too long to index.
        # This one takes four bytes per character.
        for number in range(200):
            upload(cluster, f"talker-{number}", 1, ["\N{GRINNING FACE}" + "x" * MAX_ENTRY_CHARACTERS])
        # The processes for proposals and for a reload are not running, so their memory must still be free.
        assert sum(peak_mib(cluster)) <= LEAST_MIB - 2 * WORKER_MIB


@pytest.mark.parametrize(("enforcers", "mib"), [(120, 4), (1, 500)])
def test_node_with_unfinished_messages_disconnects_only_their_senders(
    tmp_path: Path, policy: PolicySettings, enforcers: int, mib: int
) -> None:
    with single_node(tmp_path / "c", LEAST_MIB, policy) as cluster, stream_to(cluster) as neighbor:
        for _ in range(250):  # The neighbor has sent more than the buffers may hold, but the node has read it.
            neighbor.ask("agent", arguments={"text": "x" * 59_000})
        asyncio.run(send_unfinished_messages(cluster, enforcers, mib * 2**20))
        assert sum(peak_mib(cluster)) <= LEAST_MIB
        neighbor.ask("agent")


def test_node_with_too_little_memory_for_its_workers_does_not_start(tmp_path: Path, policy: PolicySettings) -> None:
    with single_node(tmp_path / "c", LEAST_MIB - 1, policy, start=False) as cluster:
        result = cluster.acp("node", "run", "--node-dir", str(cluster.node_dir("node-1")))
    assert (result.code, f"at least {LEAST_MIB}" in result.err) == (ExitCode.OPERATOR, True)
