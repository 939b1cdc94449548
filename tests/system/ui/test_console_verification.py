"""The console's verification, with a real verifier process and nodes that send whatever the test chooses."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any, cast

import pytest
from msgspec.structs import replace
from tests.support.protocol.recorder import sample_recorder

from replication._util.codec import decode
from replication.api.client import AsyncClient
from replication.api.messages.audit import AuditHead, EntryInfo, EntryPage
from replication.errors import ConflictError, UnavailableError
from replication.protocol.verify.checkpoint import ExportedBlock
from replication.ui.console import verification
from replication.ui.console.verification import Comparison, Verification, Verifier
from replication.verify import EpochChain

pytestmark = pytest.mark.slow

VOTERS = ("node-1", "node-2", "node-3", "node-4")
RECORDER = sample_recorder()
LINES = [line.decode().rstrip("\n") for line in RECORDER.builder.export()]


def head_at(height: int) -> AuditHead:
    block = decode(LINES[height + 1].encode(), ExportedBlock)
    assert block.commit is not None
    header = block.commit.record.header
    return AuditHead(header.height, header.hash, header.size, header.head)


HEAD = head_at(len(LINES) - 2)


@dataclass
class Nodes:
    """The responses of a cluster. A voter without a head does not respond."""

    lines: list[str] = field(default_factory=lambda: LINES)
    heads: dict[str, AuditHead] = field(default_factory=lambda: dict.fromkeys(VOTERS, HEAD))
    entry_hash: str = HEAD.audit_head
    stalls: bool = False
    config = SimpleNamespace(genesis=RECORDER.genesis)

    async def status(self, **_options: Any) -> Any:
        return SimpleNamespace(node_id="node-1")

    async def audit_head(self, node: str, **_options: Any) -> AuditHead:
        if node not in self.heads:
            raise UnavailableError("down")
        return self.heads[node]

    async def audit_entries(self, start: int, _count: int, **_options: Any) -> EntryPage:
        return EntryPage((EntryInfo(start, "vote", "", "", {}, 0, 0, "", self.entry_hash),), 10**9)

    async def export_chain(self, **_options: Any) -> AsyncIterator[str]:
        for line in self.lines:
            yield line
        if self.stalls:
            await asyncio.Event().wait()


def verify(nodes: Nodes) -> Verification:
    async def run() -> Verification:
        verifier = Verifier(cast("AsyncClient", nodes))
        verifier.start(EpochChain(RECORDER.genesis), "node-1", VOTERS)
        assert verifier.latest is not None
        while not verifier.latest.finished_ms:
            await asyncio.sleep(0.01)
        return verifier.latest

    return asyncio.run(run())


def test_verification_of_valid_export_compares_every_voters_head() -> None:
    job = verify(
        Nodes(heads={"node-1": HEAD, "node-2": head_at(3), "node-3": replace(head_at(3), audit_head="0" * 64)})
    )
    assert job.report is not None
    assert (job.report.head, job.blocks, job.total_blocks) == (HEAD.audit_head, HEAD.height + 1, HEAD.height + 1)
    expected = [Comparison.SAME, Comparison.BEHIND, Comparison.DIFFERENT, Comparison.UNKNOWN]
    assert [item.comparison for item in job.heads] == expected


@pytest.mark.parametrize(
    ("entry_hash", "comparison"),
    [(HEAD.audit_head, Comparison.AHEAD), ("0" * 64, Comparison.DIFFERENT)],
    ids=["ahead", "different"],
)
def test_verification_of_truncated_export_is_not_confirmed(entry_hash: str, comparison: Comparison) -> None:
    later = replace(HEAD, height=HEAD.height + 5, audit_size=HEAD.audit_size + 9, audit_head="1" * 64)
    job = verify(Nodes(heads=dict.fromkeys(VOTERS, later) | {"node-1": HEAD}, entry_hash=entry_hash))
    assert (job.confirming, job.voters_with(comparison)) == (["node-1"], list(VOTERS[1:]))


@pytest.mark.parametrize(
    "lines",
    [
        [line.replace('"outcome":"failed"', '"outcome":"succeeded"') for line in LINES],
        LINES[:-1],
        [LINES[0], "\n".join(LINES[1:])],
        ["x" * 100_000] * 10_000,
        [],
    ],
    ids=["forged", "incomplete", "joined", "flood", "empty"],
)
def test_verification_of_invalid_export_reports_the_problem_and_no_facts(lines: list[str]) -> None:
    job = verify(Nodes(lines))
    assert (job.report, job.heads, job.error) == (None, [], "")
    assert job.problem
    assert job.blocks < 100


def test_verification_with_stalling_node_ends_without_a_result(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(verification, "STALL_SECONDS", 0.01)
    job = verify(Nodes(stalls=True))
    assert (job.report, job.problem) == (None, "")
    assert "node-1" in job.error


def test_verifier_while_running_starts_no_second_job_and_can_be_canceled(monkeypatch: pytest.MonkeyPatch) -> None:
    spawn = asyncio.create_subprocess_exec

    async def run() -> None:
        processes = asyncio.Queue[asyncio.subprocess.Process]()

        async def record(*command: str, **options: Any) -> asyncio.subprocess.Process:
            process = await spawn(*command, **options)
            processes.put_nowait(process)
            return process

        monkeypatch.setattr(asyncio, "create_subprocess_exec", record)
        verifier = Verifier(cast("AsyncClient", Nodes(stalls=True)))
        verifier.start(EpochChain(RECORDER.genesis), "node-1", VOTERS)
        job = verifier.latest
        process = await processes.get()
        verifier.start(EpochChain(RECORDER.genesis), "node-1", VOTERS)
        with pytest.raises(ConflictError):
            verifier.start(EpochChain(RECORDER.genesis), "node-2", VOTERS)
        await verifier.cancel()
        assert job is not None
        assert (verifier.latest is job, job.report, bool(job.error)) == (True, None, True)
        assert process.returncode is not None

    asyncio.run(run())
