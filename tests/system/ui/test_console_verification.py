"""The console's verification, with a real verifier process and nodes that send whatever the test chooses."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterator
from dataclasses import replace

import msgspec
import pytest
from tests.integration.cli.audit.test_audit_verify import edit_block, history
from tests.integration.cli.fake_cluster import FakeCluster
from tests.support.protocol.newer_protocol import activate_next_version

from replication.api.client import AsyncClient, ClientConfig
from replication.cli.common.main import main
from replication.history.copies import CopiesReport
from replication.protocol.schema.epochs import UpdateRules
from replication.protocol.verify.epochs import read_epoch_proofs
from replication.ui.console.verification import Verifier
from replication.ui.console.verifier_main import VerifierOutput
from replication.verify import EpochChain

pytestmark = pytest.mark.slow


@pytest.fixture
def fake(tmp_path_factory: pytest.TempPathFactory) -> Iterator[FakeCluster]:
    with FakeCluster(tmp_path_factory.mktemp("fake") / "cluster") as cluster:
        cluster.serve_log(history(cluster, "agent-1", "agent-2"))
        cluster.state.exports = {voter: list(lines) for voter, lines in cluster.state.exports.items()}
        yield cluster


def verify(fake: FakeCluster, known: EpochChain | None = None) -> VerifierOutput:
    async def run() -> VerifierOutput:
        async with AsyncClient(ClientConfig.from_directory(fake.directory, "viewer")) as client:
            client.epoch_chain().learn(known or EpochChain(fake.genesis))
            verifier = Verifier(client)
            verifier.start()
            assert verifier.latest is not None
            while verifier.latest.is_running:
                await asyncio.sleep(0.01)
            return verifier.latest.state

    return asyncio.run(run())


def report_of(fake: FakeCluster, known: EpochChain | None = None) -> CopiesReport:
    state = verify(fake, known)
    assert state.report is not None, state.error
    return state.report


def test_verification_reports_every_copy_as_the_command_does(
    fake: FakeCluster, capsys: pytest.CaptureFixture[str]
) -> None:
    edit_block(fake.state.exports["node-1"], 3, lambda block: block["entries"][0].update(proposal_id="prop-0001"))
    fake.state.exports["node-2"] = history(fake, "agent-1").builder.export()
    report = report_of(fake)
    assert [node.result for node in report.nodes] == ["invalid", "behind", "valid", "valid"]
    assert (report.nodes[0].first_bad_entry, report.nodes[0].proposal) == (6, "prop-0002")
    assert report.summary is not None
    assert report.summary.proposals == 2
    main(["audit", "verify", "--dir", str(fake.directory), "--json"])
    assert json.loads(capsys.readouterr().out)["nodes"] == list(msgspec.to_builtins(report.nodes))


def test_verification_of_truncated_copies_is_not_complete(fake: FakeCluster) -> None:
    fake.state.exports = dict.fromkeys(fake.state.exports, history(fake, "agent-1").builder.export())
    report = report_of(fake)
    assert ({node.result for node in report.nodes}, report.is_complete) == ({"behind"}, False)


def test_verification_rejects_blocks_after_an_epoch_that_only_the_console_knows(fake: FakeCluster) -> None:
    recorder = history(fake, "agent-1")
    recorder.change(UpdateRules(replace(recorder.builder.epoch.rules, allow_vote_change=True)))
    known = EpochChain(fake.genesis)
    known.follow(read_epoch_proofs(recorder.epochs()))
    assert {node.result for node in report_of(fake, known).nodes} == {"invalid"}


def test_verification_of_a_newer_protocol_is_an_error_and_no_accusation(fake: FakeCluster) -> None:
    recorder = history(fake, "agent-1")
    activate_next_version(recorder.builder)
    recorder.builder.block()
    fake.serve_log(recorder)
    state = verify(fake)
    assert (state.report, "protocol version" in state.error) == (None, True)


@pytest.mark.parametrize("lines", [[b"x" * 100_000] * 100, []], ids=["flood", "empty"])
def test_verification_of_invalid_copies_reports_no_facts(fake: FakeCluster, lines: list[bytes]) -> None:
    fake.state.exports = dict.fromkeys(fake.state.exports, lines)
    report = report_of(fake)
    assert ({node.result for node in report.nodes}, report.summary) == ({"invalid"}, None)


def test_verifier_while_running_starts_no_second_job_and_can_be_canceled(
    fake: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    spawn = asyncio.create_subprocess_exec

    async def run() -> None:
        processes = asyncio.Queue[asyncio.subprocess.Process]()

        async def record(*command: str, **options: object) -> asyncio.subprocess.Process:
            process = await spawn(*command, **options)
            processes.put_nowait(process)
            return process

        monkeypatch.setattr(asyncio, "create_subprocess_exec", record)
        async with AsyncClient(ClientConfig.from_directory(fake.directory)) as client:
            verifier = Verifier(client)
            verifier.start()
            job = verifier.latest
            process = await processes.get()
            verifier.start()
            await verifier.cancel()
        assert job is not None
        assert (verifier.latest is job, job.is_running, job.state.report) == (True, False, None)
        assert (bool(job.state.error), process.returncode is not None) == (True, True)

    asyncio.run(run())
