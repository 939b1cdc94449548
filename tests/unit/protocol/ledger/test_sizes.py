"""Tests that the charges bound the size of a real database, for the inputs that waste the most space."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

import pytest
from msgspec import Raw
from tests.support.policy.findings import explanation, longest_message
from tests.support.protocol import ledger_builder
from tests.support.protocol.approvers import Phone
from tests.support.protocol.ledger_builder import OPEN_ENDED, LedgerBuilder

from acp_harness.simulation.signatures import FastKey
from agent_consensus.formats.canonical import MAX_INTEGER
from replication._util.codec import encode
from replication._util.limits import MAX_LINE_BYTES, MAX_TEXT, format_proposal_id
from replication.consensus.approval import ApprovalRules
from replication.protocol.ledger import quotas, sizes
from replication.protocol.schema.blocks import NewView
from replication.protocol.schema.commands import Revoke
from replication.protocol.schema.epochs import UpdateRules
from replication.protocol.schema.fields import MAX_ITEMS
from replication.protocol.schema.proposals import Proposal, Vote
from replication.protocol.schema.restrictions import Restriction
from replication.protocol.schema.tool_calls.commands import VerdictRoot
from replication.protocol.schema.tool_calls.permits import (
    Permit,
    PermitVerdict,
    SignedVerdicts,
    VerdictValue,
    excerpt_of,
)
from replication.protocol.schema.voting_rules import MAX_ACTIVE_PROPOSALS, MAX_PENDING_CALLS

pytestmark = pytest.mark.usefixtures("fast_signatures")

ROUNDS = 12
CLIENT = "c" * 64
RULES = replace(OPEN_ENDED, max_active_proposals=10_000, allow_vote_change=True, protocol_version=3)


@pytest.fixture
def builder(fast_signatures: None, monkeypatch: pytest.MonkeyPatch) -> LedgerBuilder:
    """Provide a ledger whose voters have the longest names, and all sign every block."""
    certify = ledger_builder.certify
    monkeypatch.setattr(ledger_builder, "certify", lambda header, epoch, keys: certify(header, epoch, keys, epoch.ids))
    return LedgerBuilder(rules=RULES, keys={str(index) * 64: FastKey(str(index)) for index in range(4)})


def text(length: int) -> str:
    """Return a valid reason that takes about `length` bytes as JSON."""
    return "\x01" * min(length // 6, MAX_TEXT)


def proposal(builder: LedgerBuilder, action: str = "terminate", number: int = 0, **fields: object) -> Proposal:
    name = f"{builder.height}-{number}"
    target = name.ljust(256, '"')
    fields = {"request_id": name.ljust(64, "r"), "requested_by": CLIENT, **fields}
    return builder.proposal(action, target, by=builder.epoch.ids[0], **fields)


def approve_slowly(builder: LedgerBuilder, item: Proposal, length: int = 0) -> None:
    """Commit a proposal and each of its votes in a block of their own."""
    builder.block(builder.batch(item))
    for voter in builder.epoch.ids[:3]:
        builder.block(*builder.votes(item, voter, reason=text(length), requested_by=CLIENT))


def long_votes(builder: LedgerBuilder, length: int) -> None:
    approve_slowly(builder, proposal(builder), length)


def reviewed_calls(builder: LedgerBuilder, length: int) -> None:
    request = builder.request(f"agent-{builder.height}", arguments=Raw(encode({"text": "x" * length})))
    approve_slowly(builder, builder.pending_call(request, by=builder.epoch.ids[0]))


def calls_with_findings(builder: LedgerBuilder, length: int) -> None:
    request = builder.request(f"agent-{builder.height}", arguments=Raw(encode({"text": "x" * length})))
    excerpts = tuple(excerpt_of(request, explanation(longest_message(number))) for number in range(4))
    proofs = {}
    for (voter, key), excerpt in zip(builder.keys.items(), excerpts, strict=True):
        verdict = PermitVerdict.to(request, 1, VerdictValue.REVIEW, "", position=(0, 0), excerpt=excerpt)
        proofs[voter] = SignedVerdicts.by(key, request.cluster, (verdict,)).proof(0)
    approve_slowly(builder, builder.pending_call(Permit(request, proofs, excerpts=excerpts), by=builder.epoch.ids[0]))


def batched_evidence(builder: LedgerBuilder, length: int) -> None:
    evidence = {"text": "x" * length}
    builder.block(builder.batch(*(proposal(builder, number=number, evidence=evidence) for number in range(4))))


def batched_restrictions(builder: LedgerBuilder, length: int) -> None:
    patterns = tuple(f"{number:02d}".ljust(min(length // 100, 60), "p") for number in range(32))
    items = [proposal(builder, "restrict", number, restriction=Restriction(deny=patterns)) for number in range(8)]
    votes = [Vote(item.digest, "approve") for item in items]
    builder.block(builder.batch(*items), *(builder.ballot(voter, *votes) for voter in builder.epoch.ids))


def refused_proposals(builder: LedgerBuilder, length: int) -> None:
    copies = [proposal(builder, created_ms=builder.now_ms - number) for number in range(1 + length // 1000)]
    builder.block(builder.batch(*copies))


def uncounted_votes(builder: LedgerBuilder, length: int) -> None:
    item = proposal(builder)
    padding = [Vote(f"{number:064x}", "approve", text(length)) for number in range(16)]
    builder.block(builder.batch(item), builder.ballot(item.proposer, Vote(item.digest, "approve"), *padding))


def changed_votes(builder: LedgerBuilder, length: int) -> None:
    item = proposal(builder)
    votes = [Vote(item.digest, "approve", text(length), revision) for revision in range(16)]
    builder.block(builder.batch(item), *(builder.ballot(item.proposer, vote) for vote in votes))


def late_votes(builder: LedgerBuilder, length: int) -> None:
    """Commit a ballot of late votes, each of which adds an index row. Short votes make the largest ballots."""
    items = [proposal(builder, number=number) for number in range(max(1, 64 - length // 50))]
    *counted, slow = builder.epoch.ids
    votes = [Vote(item.digest, "reject") for item in items]
    builder.block(builder.batch(*items), *(builder.ballot(voter, *votes) for voter in counted))
    builder.block(builder.ballot(slow, *(Vote(item.digest, "approve", text(length), late=True) for item in items)))


def receipts(builder: LedgerBuilder, length: int) -> None:
    approve_slowly(builder, item := proposal(builder))
    for _ in range(8):
        builder.block(builder.receipt(item.proposer, item, "failed", text(length)))


def rule_changes(builder: LedgerBuilder, length: int) -> None:
    actions = frozenset(f"a{builder.height}_{number}".ljust(30, "a") for number in range(1 + length // 40))
    change = UpdateRules(replace(RULES, approval=ApprovalRules(critical_actions=actions)))
    approve_slowly(builder, proposal(builder, "governance", evidence=change))


def revoked_grants(builder: LedgerBuilder, _length: int) -> None:
    voter = builder.epoch.ids[0]
    approve_slowly(builder, builder.grant(by=voter, agent="a" * 256, argument="b" * 64, value=f'"{"c" * 298}"'))
    grant = format_proposal_id(builder.store.state.proposals)
    builder.block(builder.sign(voter, Revoke, proposal_id=grant, requested_by=CLIENT))


def upkeep(builder: LedgerBuilder, _length: int) -> None:
    voter = builder.epoch.ids[1]
    builder.block(builder.sign(voter, VerdictRoot, first=builder.height, size=1, root="0" * 64))
    builder.block(builder.sign(voter, NewView, view=1, certificate="0" * 64))
    builder.block(builder.rejoin(voter, f"{builder.height:064x}"), after_ms=60_000)


def database_bytes(builder: LedgerBuilder) -> int:
    [(size,)] = builder.store.database.query("SELECT page_count * page_size FROM pragma_page_count, pragma_page_size")
    return int(size)


@pytest.mark.slow
@pytest.mark.parametrize(
    "length",
    # SQLite wastes the most on rows that are a little longer than half of a page.
    [1_300, 60_000, *range(0, 6_500, 500)],
)
@pytest.mark.parametrize(
    "grow",
    [
        long_votes,
        reviewed_calls,
        calls_with_findings,
        batched_evidence,
        batched_restrictions,
        refused_proposals,
        uncounted_votes,
        changed_votes,
        late_votes,
        receipts,
        rule_changes,
        revoked_grants,
        upkeep,
    ],
)
def test_charges_for_worst_input_bound_the_database(
    builder: LedgerBuilder, grow: Callable[[LedgerBuilder, int], None], length: int
) -> None:
    empty = database_bytes(builder)
    for _ in range(ROUNDS):
        grow(builder, length)
    assert all(len(block.execution.effective) == len(block.block.commands) for block in builder.committed)
    assert 0 < database_bytes(builder) - empty <= sum(quotas.usage(builder.store.state).values())


def test_longest_entries_fit_the_lengths_that_admission_assumes(builder: LedgerBuilder) -> None:
    voter = builder.epoch.ids[0]
    items = [builder.proposal(by=voter) for _ in range(MAX_ITEMS)]
    vote = Vote(items[0].digest, "approve", "\x01" * MAX_TEXT, 0, MAX_INTEGER, CLIENT, 1)
    root = builder.sign(voter, VerdictRoot, first=2**52, size=2**32, root="0" * 64, interrupted=True)
    proposed, *_, voted, rooted = builder.block(builder.batch(*items), builder.ballot(voter, vote), root).entries
    digits = 32  # Sequence, proposal and epoch numbers become longer over the years.
    assert len(proposed.line) + digits <= len(items[0].line) + sizes.ENVELOPE_BYTES + sizes.PROOF_BYTES
    assert len(voted.line) + digits <= sizes.ballot_length([vote]) <= sizes.LONGEST_VOTE_ENTRY - digits
    assert len(rooted.line) + digits <= len(encode(root)) + sizes.ENTRY_FIELDS_BYTES
    revocation = builder.relay(Phone(builder.genesis.cluster, CLIENT, key=FastKey).revokes("prop-0001"), voter)
    assert len(encode(revocation)) + sizes.ENTRY_FIELDS_BYTES + digits <= sizes.REVOCATION_ENTRY


@pytest.mark.parametrize("deadline", ["window_ms", "expiry_ms"])
def test_block_that_ends_all_proposals_of_faulty_voters_fits_an_export_line(deadline: str) -> None:
    """Faulty voters have less than a third of the slots for calls, for proposals and for each group of a reserve."""
    sample, most = 100, (MAX_PENDING_CALLS + 3 * MAX_ACTIVE_PROPOSALS) // 3
    builder = LedgerBuilder(rules=RULES)
    options: dict[str, Any] = {deadline: 3_600_000}
    builder.block(builder.batch(*(builder.proposal(target="x" * 200, **options) for _ in range(sample))))
    assert len(builder.store.state.open) == sample
    assert not builder.block(after_ms=7_200_000).state.open
    assert len(builder.export()[-1]) / sample * most < MAX_LINE_BYTES
