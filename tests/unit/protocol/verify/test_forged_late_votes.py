"""The verifiers refuse a late vote that breaks a rule, even if a quorum with a lax ledger has committed it."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from tests.support.protocol.checkpoints import archive_all
from tests.support.protocol.late_votes import (
    LATE_CERTIFICATES,
    REFUSED,
    late,
    late_ledger,
    settle,
    without_version_gate,
)
from tests.support.protocol.ledger_builder import LedgerBuilder

from acp_harness.simulation.signatures import FastKey
from replication.errors import VerificationError
from replication.protocol.ledger import admission, quotas
from replication.protocol.ledger.state import LatePoll, State
from replication.protocol.schema.ballots import SignedBallot
from replication.protocol.schema.proposals import Proposal, Vote
from replication.verify import verify_certificate, verify_export

pytestmark = pytest.mark.usefixtures("fast_signatures")

Commit = Callable[..., None]


@pytest.fixture
def commit_laxly(monkeypatch: pytest.MonkeyPatch) -> Commit:
    """Return a function that records any late ballot, and checks that only its block makes the audit log invalid."""

    def commit(builder: LedgerBuilder, proposal: Proposal, ballot: SignedBallot, name: str = "prop-0001") -> None:
        verify_export(builder.export(), builder.genesis)
        builder.application.state.late_polls[proposal.digest] = LatePoll(name, 2**50, quotas.payer(proposal), {})
        monkeypatch.setattr(State, "takes_late_vote", lambda state, digest, _: digest in state.late_polls)
        monkeypatch.setattr(admission, "require_valid_votes", lambda _: None)
        assert builder.block(ballot).state.block.effects.late
        with pytest.raises(VerificationError, match=rf"^block {builder.height}: entry \d+ \(vote\)"):
            verify_export(builder.export(), builder.genesis)

    return commit


@pytest.mark.parametrize("case", REFUSED)
def test_replay_refuses_a_late_vote_that_the_ledger_must_refuse(case: str, commit_laxly: Commit) -> None:
    builder = late_ledger()
    proposal = REFUSED[case](builder)
    commit_laxly(builder, proposal, late(builder, proposal, "approve"))


@pytest.mark.parametrize("fields", [{"height": 2}, {"revision": 1}, {"value": "maybe"}], ids=str)
def test_replay_refuses_a_malformed_late_vote(fields: dict[str, Any], commit_laxly: Commit) -> None:
    builder = late_ledger()
    proposal = settle(builder)
    commit_laxly(builder, proposal, late(builder, proposal, **fields))


def test_replay_refuses_a_ballot_that_mixes_late_votes_with_others(commit_laxly: Commit) -> None:
    builder = late_ledger()
    proposal = settle(builder)
    commit_laxly(builder, proposal, builder.ballot("m4", *late(builder, proposal).votes, Vote("0" * 64, "approve")))


def test_replay_refuses_a_late_vote_under_the_id_of_another_proposal(commit_laxly: Commit) -> None:
    builder = late_ledger()
    proposal, _ = settle(builder), settle(builder)
    commit_laxly(builder, proposal, late(builder, proposal), "prop-0002")


@pytest.mark.parametrize("is_archived", [False, True])
def test_replay_refuses_a_second_late_vote_even_after_a_checkpoint(is_archived: bool, commit_laxly: Commit) -> None:
    builder = late_ledger(7)
    proposal = settle(builder, approve="m1 m2 m3 m4 m5")
    builder.block(late(builder, proposal, voter="m6"))
    if is_archived:
        archive_all(builder)
    commit_laxly(builder, proposal, late(builder, proposal, "approve", "m6"))


def test_replay_refuses_a_late_vote_under_protocol_2(commit_laxly: Commit) -> None:
    builder = late_ledger(version=2)
    proposal = settle(builder)
    with without_version_gate():
        commit_laxly(builder, proposal, late(builder, proposal))


@pytest.mark.parametrize("case", LATE_CERTIFICATES)
def test_certificate_has_late_votes_only_in_a_valid_equivocation_proof(case: str) -> None:
    build, is_valid = LATE_CERTIFICATES[case]
    builder, text = build(FastKey)
    if is_valid:
        assert verify_certificate(text, builder.genesis).excluded == ("m4",)
        assert verify_export(builder.export(), builder.genesis).faulty == ("m4",)
        return
    with pytest.raises(VerificationError):
        verify_certificate(text, builder.genesis)
    if builder.store.state.faulty:
        with pytest.raises(VerificationError):
            verify_export(builder.export(), builder.genesis)
