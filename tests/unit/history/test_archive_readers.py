"""Tests of reading proposals, certificates, reports and chains from the archives of several voters."""

from __future__ import annotations

import asyncio
import gzip
import re
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from tests.support.databases import database_bytes
from tests.support.protocol.checkpoints import archive_all
from tests.support.protocol.late_votes import late, late_ledger, settle
from tests.support.protocol.ledger_builder import LedgerBuilder
from tests.support.protocol.newer_protocol import activate_next_version, with_unknown_field

from replication._util.codec import decode
from replication._util.limits import DAY_MS, PROTOCOL_VERSION, format_proposal_id
from replication.api import convert
from replication.api.messages.audit import EntryInfo, EntryPage
from replication.api.messages.voting import ProposalInfo
from replication.cli.audit.archives import warn
from replication.cli.audit.verify import _verify_chain, _with_preceding
from replication.errors import VerificationError
from replication.history.archive_reader import archived_decisions
from replication.history.archived_proposal import ArchivedProposal
from replication.history.files import archives_in, expand, read_lines
from replication.history.report_sources import load_from_exports
from replication.history.selection import ProposalFilter
from replication.node.rpc.proposal_responses import proposal_info
from replication.node.storage.archives import archive_name
from replication.node.storage.proofs import epoch_proofs
from replication.protocol.errors import UpgradeNeededError
from replication.protocol.ledger.state import REMEMBERED_DAYS
from replication.protocol.schema.epochs import Add, Remove
from replication.protocol.verify.export import Export
from replication.ui.activity import decisions
from replication.ui.ocsf import ocsf_event
from replication.v1 import voting_pb2
from replication.verify import EpochChain, verify_certificate

pytestmark = pytest.mark.usefixtures("fast_signatures")


@dataclass
class History:
    """A ledger with the archives of two voters, and its finished proposals as the node last served them."""

    builder: LedgerBuilder
    directory: Path
    served: dict[str, tuple[ProposalInfo, bytes]] = field(default_factory=dict)

    def archive(self) -> None:
        store = self.builder.store
        for row in store.proposals.rows(0, 1000):
            if row.tally is not None:
                message = convert.to_message(proposal_info(store, row), voting_pb2.ProposalInfo)
                described = convert.from_message(message, ProposalInfo), self.builder.certificate(row.number)
                self.served[format_proposal_id(row.number)] = described
        lines = archive_all(self.builder)
        first = decode(lines[0].strip(), Export)
        for voter in "m1", "m2":
            name = archive_name(voter, first.checkpoint and first.checkpoint + 1, first.height)
            (self.directory / name).write_bytes(gzip.compress(b"".join(lines)))

    def files(self, voter: str) -> list[Path]:
        return sorted(self.directory.glob(f"{voter}-*"))

    def read(self, proposal_id: str) -> tuple[ProposalInfo, bytes] | None:
        archived = ArchivedProposal(proposal_id, EpochChain(self.builder.genesis))
        is_found = archived.search(archives_in([self.directory], self.builder.genesis, warn), warn, with_receipts=True)
        return (archived.info(), archived.certificate().encode()) if is_found else None

    def verify(self, *paths: Path) -> Any:
        genesis = self.builder.genesis
        return _verify_chain(expand(paths or [self.directory], genesis, warn), EpochChain(genesis))


@pytest.fixture
def history(fast_signatures: None, tmp_path: Path) -> History:
    """Provide archives that separate the proposal, votes, tally and receipt of prop-0001, across changes of epoch."""
    builder = LedgerBuilder()
    history = History(builder, tmp_path)
    first = builder.proposal("terminate", evidence={"text": "x" * 5000}, window_ms=0, expiry_ms=0)
    builder.block(builder.batch(first))
    history.archive()
    builder.block(*builder.votes(first, "m1 m2"))
    builder.change(Add(builder.voter("x1")))
    builder.approved_permit(builder.request())
    history.archive()
    builder.change(Remove("x1"))
    builder.block(*builder.votes(first, "m4 m3"))  # The log and the tally's encoding differ in their order.
    builder.decide("quarantine", "held")
    builder.decide(reject=True)
    history.archive()
    builder.block(builder.receipt("m1", first), builder.batch(builder.proposal("escalate", window_ms=0)))
    history.archive()
    builder.decide("release")
    for _ in range(REMEMBERED_DAYS + 1):
        builder.block(after_ms=DAY_MS)
    history.archive()
    history.archive()
    return history


def rewrite(path: Path, change: Callable[[bytes], bytes]) -> None:
    path.write_bytes(gzip.compress(change(gzip.decompress(path.read_bytes()))))


DAMAGE: dict[str, Callable[[Path], object]] = {
    "empty": lambda path: path.write_bytes(b""),
    "truncated": lambda path: path.write_bytes(path.read_bytes()[:1500]),
    "overwritten": lambda path: path.write_bytes(path.read_bytes()[:500] + bytes(50) + path.read_bytes()[550:]),
    "forged reason": lambda path: rewrite(path, lambda text: text.replace(b'"approve"', b'"abstain"')),
    "forged absence": lambda path: rewrite(
        path, lambda text: b"".join(line for line in text.splitlines(True) if b'"event_type":"propose"' not in line)
    ),
}


@pytest.mark.slow
def test_archives_with_gaps_in_each_voter_serve_every_proposal_as_the_node_did(history: History) -> None:
    for path in *history.files("m1")[::2], *history.files("m2")[1::2]:
        path.unlink()
    assert history.builder.store.proposals.row(1) is None
    assert {info.status for info, _ in history.served.values()} == {"executed", "decided", "expired"}
    assert {name: history.read(name) for name in history.served} == history.served
    assert verify_certificate(history.served["prop-0001"][1], history.builder.genesis).authorizes
    assert history.read("prop-0999") is None
    assert (history.verify().checkpoint, history.verify().height) == (0, history.builder.store.chain.base.height)


def test_archives_serve_a_late_vote_that_is_in_a_later_archive_than_its_tally(tmp_path: Path) -> None:
    history = History(builder := late_ledger(), tmp_path)
    proposal = settle(builder, reject="m1 m2 m3")
    history.archive()
    builder.block(late(builder, proposal))
    history.archive()
    info, certificate = history.read("prop-0001") or pytest.fail("the proposal is missing")
    assert [(vote.voter_id, vote.late) for vote in info.late_votes] == [("m4", True)]
    assert (info.votes, certificate) == (history.served["prop-0001"][0].votes, history.served["prop-0001"][1])


def test_archive_readers_ask_for_an_upgrade_only_for_the_archives_of_a_newer_protocol(tmp_path: Path) -> None:
    history = History(builder := late_ledger(version=PROTOCOL_VERSION), tmp_path)
    builder.decide(reject=True)
    history.archive()
    activate_next_version(builder)
    builder.decide(reject=True)
    history.archive()
    genesis = builder.genesis
    for voter in "m1", "m2":
        rewrite(history.files(voter)[1], lambda text: with_unknown_field(text, b"tally", last=True))
    for read in (
        history.verify,
        lambda: history.read("prop-0004"),
        lambda: load_from_exports(expand([tmp_path], genesis, warn), EpochChain(genesis), ProposalFilter(), 100, warn),
    ):
        with pytest.raises(UpgradeNeededError):
            read()

    old, copy = history.files("m1")[0], history.files("m2")[0]
    rewrite(old, lambda text: with_unknown_field(text, b"tally"))
    known = EpochChain(genesis)
    known.follow(epoch_proofs(builder.store, builder.epoch.number))
    assert ArchivedProposal("prop-0001", known).search(expand([old, copy], genesis, warn), warn, with_receipts=False)


def test_archive_with_the_tally_suffices_for_the_certificate_unless_it_is_forged(history: History) -> None:
    needed = history.files("m1")[2]
    for path in {*history.directory.iterdir()} - {needed}:
        path.unlink()
    assert (history.read("prop-0001") or ())[1:] == history.served["prop-0001"][1:]
    rewrite(needed, lambda text: re.sub(rb'(?m)^(?!.*"event_type":"tally").*"event_type":"vote".*\n', b"", text))
    assert history.read("prop-0001") is None


@pytest.mark.slow
@pytest.mark.parametrize("damage", DAMAGE)
def test_damaged_archive_is_named_and_another_copy_takes_its_place(
    history: History, damage: str, capsys: pytest.CaptureFixture[str]
) -> None:
    damaged = history.files("m1")[2]
    DAMAGE[damage](damaged)
    assert {name: history.read(name) for name in history.served} == history.served
    assert damaged.name in capsys.readouterr().err
    genesis = history.builder.genesis
    assert (
        load_from_exports(
            expand([history.directory], genesis, warn), EpochChain(genesis), ProposalFilter(), 10_000, warn
        ).gap
        == 0
    )
    with pytest.raises(VerificationError, match=damaged.name):
        history.verify()


@pytest.mark.slow
def test_chain_with_overlapping_exports_verifies_until_an_archive_is_missing(history: History) -> None:
    genesis = history.builder.genesis
    files = history.files("m1")
    rest = history.directory / "rest.jsonl"
    rest.write_bytes(b"".join(history.builder.export()))
    joined = history.directory / "joined.jsonl.gz"
    joined.write_bytes(b"".join(path.read_bytes() for path in files[:3]))
    report = history.verify(rest, history.directory, files[1])
    assert history.verify(rest, joined, *files[3:]) == report
    assert (report.checkpoint, report.size) == (0, history.builder.store.state.size)
    everything = load_from_exports(
        expand([rest, history.directory], genesis, warn), EpochChain(genesis), ProposalFilter(), 10_000, warn
    )
    assert (everything.gap, len(everything.data.proposals)) == (0, report.proposals)

    for path in files[1], history.files("m2")[1]:
        path.unlink()
    with pytest.raises(VerificationError, match=files[1].name.removeprefix("m1")):
        history.verify()
    assert (
        load_from_exports(
            expand([history.directory], genesis, warn), EpochChain(genesis), ProposalFilter(), 10_000, warn
        ).gap
        > 0
    )
    assert (
        _with_preceding(expand([rest], genesis, warn), archives_in([history.directory], genesis, warn))[0].path
        == files[2]
    )


def test_finished_review_leaves_only_its_short_record() -> None:
    def size_after(reviews: int) -> tuple[int, int]:
        builder = LedgerBuilder()
        for index in range(reviews):
            builder.approved_permit(builder.request(key=f"key-{index}"))
        builder.block(after_ms=2 * DAY_MS)
        archive_all(builder)
        return len(database_bytes(builder.store.database.connection)), sum(map(len, builder.export()))

    for none, many in zip(size_after(0), size_after(50), strict=True):
        assert many - none <= 50 * 3000


@pytest.mark.parametrize(("archived", "expected"), [(0, [3, 9]), (5, [range(5), 9])])
def test_follow_decisions_reports_archived_entries_as_a_gap(
    archived: int, expected: list[object], monkeypatch: pytest.MonkeyPatch
) -> None:
    genesis = LedgerBuilder().genesis

    async def read_page(request: Any) -> EntryPage:
        sequences = (number for number in (3, 9) if number >= max(request.from_sequence, archived))
        items = tuple(EntryInfo(number, "tally", "", "", {}, 0, 0, "", "") for number in sequences)
        return EntryPage(items, 10, archived)

    async def fetch(_client: object, tally: Any) -> int:
        return int(tally.sequence)

    async def follow() -> list[object]:
        return [item async for item in decisions.follow_decisions(client, is_following=False)]

    client: Any = SimpleNamespace(epoch_chain=lambda: EpochChain(genesis), call_confirmed=read_page)
    monkeypatch.setattr(decisions, "_fetch_decision", fetch)
    assert asyncio.run(follow()) == expected
    assert ocsf_event(range(5), genesis, 0)["status_code"] == "entries_archived"


@pytest.mark.parametrize("lost", [None, 0, 1])
def test_follow_decisions_reads_the_archives_and_reports_only_what_they_lack(
    history: History, lost: int | None
) -> None:
    genesis = history.builder.genesis
    ends = [0, *(decode(next(read_lines(path)).strip(), Export).size for path in history.files("m1"))]
    gap = range(0) if lost is None else range(ends[lost], ends[lost + 1])
    if lost is not None:
        for voter in "m1", "m2":
            history.files(voter)[lost].unlink()
    history.files("m1")[-1].write_bytes(b"damaged")
    archives = archives_in([history.directory], genesis, warn)

    async def read_page(_request: object) -> EntryPage:
        return EntryPage((), ends[-1], ends[-1])

    async def follow() -> list[object]:
        def read(known: EpochChain, missing: range) -> Any:
            return archived_decisions(archives, known, lambda: None, missing, warn)

        items = decisions.follow_decisions(client, is_following=False, read_archive=read)
        return [item if isinstance(item, range) else item.report async for item in items]

    client: Any = SimpleNamespace(epoch_chain=lambda: EpochChain(genesis), call_confirmed=read_page)
    reports = [verify_certificate(certificate, genesis) for _, certificate in history.served.values()]
    kept = [report for report in reports if report.sequence not in gap and report.cause != "expired"]
    expected = sorted([*kept, *filter(None, [gap])], key=lambda item: getattr(item, "sequence", gap.start))
    assert len(kept) > 1
    assert asyncio.run(follow()) == expected
