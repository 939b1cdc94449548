"""Tests for the votes of a voter with limits, on a real ledger and a real database."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any
from unittest.mock import patch

import pytest
from msgspec import Raw, structs
from replication.node.core.limit_keeper import LimitKeeper
from tests.support.approvers import enrolled
from tests.support.checkpoints import archive_all, catch_up, installed
from tests.support.ledger_builder import LedgerBuilder, real_key

from replication._util.codec import encode
from replication.api.messages import ApproverPolicy, FollowedGroup, LimitUsage
from replication.consensus.approval import ApprovalRules
from replication.consensus.model import VoteValue
from replication.ledger.results import Reason
from replication.ledger.state import DAY_MS
from replication.node.core.local_voter import LocalVoter
from replication.policy.file.loading import PolicySet, parse_policy
from replication.schema.epochs import RepairClock, UpdateRules
from replication.schema.permits import Permit, PermitVerdict, SignedVerdicts, VerdictValue
from replication.schema.records import Proposal
from replication.schema.voting_rules import ClusterRules
from replication.storage.database import Write

AUTOMATIC = "limited limited limited limited"
REVIEW = "review review review review"


def files(maximum: int = 1000, window: str = "24h", exceeded: str = "deny", top: str = "") -> PolicySet:
    limit = f'{{ sum = "args.amount", max = {maximum}, window = "{window}", exceeded = "{exceeded}" }}'
    return parse_policy({"p.toml": f"{top}\n[tools.pay]\nlimit = {limit}"})


class Node:
    """The voter m2, which follows the approvers anna and bob."""

    def __init__(self) -> None:
        rules = ClusterRules(approval=ApprovalRules(groups={"oncall": frozenset({"@anna", "@bob"})}))
        self.builder = LedgerBuilder(rules=rules, key=real_key)
        self.phones = [enrolled(self.builder, name) for name in ("anna", "bob")]
        self.restart()

    def restart(self, policy_set: PolicySet | None = None) -> None:
        builder = self.builder
        self.keeper = LimitKeeper(policy_set or files(), builder.store)
        self.voter = LocalVoter(
            "m2",
            builder.keys["m2"],
            builder.application,
            has_policy=True,
            approver_policy=ApproverPolicy(FollowedGroup("oncall", 2, 2)),
            limits=self.keeper.counter,
        )
        self.voter.restore(())
        self._seen = len(builder.committed)
        self._votes: dict[str, str] = {}

    def call(self, amount: object, verdicts: str = AUTOMATIC) -> Proposal:
        builder = self.builder
        request = builder.request(arguments=Raw(encode({"amount": amount})))
        proofs = {}
        for voter, word in zip(builder.epoch.ids, verdicts.split(), strict=True):
            value = VerdictValue(word.replace("excess", "review"))
            verdict = PermitVerdict.to(
                request, 1, value, "", position=(builder.epoch.number, 0), excess=word == "excess"
            )
            proofs[voter] = SignedVerdicts.by(builder.keys[voter], builder.genesis.cluster, (verdict,)).proof(0)
        proposal = builder.pending_call(Permit(request, proofs))
        builder.block(builder.batch(proposal))
        return proposal

    def decide(self, proposal: Proposal, value: str = "approve") -> None:
        self.builder.block(*self.builder.votes(proposal, **{value: "m1 m3 m4"}))

    def approvers_approve(self, proposal: Proposal) -> None:
        self.builder.block(*(self.builder.relay(phone.approval(proposal.digest, "approve")) for phone in self.phones))

    def sync(self) -> None:
        """Pass all new blocks to the voter as one write."""
        blocks = self.builder.committed[self._seen :]
        self._seen += len(blocks)
        self.keeper.written(Write(blocks))
        for committed in blocks:
            self.voter.committed(committed.execution)

    def load(self) -> None:
        while self.keeper.is_loading:
            self.keeper.load()
        self.voter.vote_on_counted_calls()

    def vote(self, proposal: Proposal) -> str:
        self.sync()
        ballot: Any = self.voter.ballot()
        self._votes |= {vote.proposal: vote.value for vote in ballot.body.votes} if ballot else {}
        return self._votes.get(proposal.digest, "")

    def usage(self) -> LimitUsage:
        self.sync()
        self.load()
        return self.keeper.counter.usage(self.builder.now_ms)[0]

    @contextmanager
    def without_evidence(self) -> Iterator[None]:
        """Store blocks as a peer serves them if it withholds the evidence."""
        add = self.builder.store.disclosures.add
        with patch.object(
            self.builder.store.disclosures,
            "add",
            lambda block, digests: add(structs.replace(block, attachments=()), digests),
        ):
            yield

    def fetch_evidence(self) -> None:
        store = self.builder.store
        for committed in self.builder.committed:
            write = Write(disclosed=store.disclosures.missing_in(committed.block))
            store.write(write)
            self.keeper.written(write)
        self.load()


@pytest.fixture
def node(monkeypatch: pytest.MonkeyPatch) -> Node:
    monkeypatch.setattr("replication.schema.genesis.check_ca", lambda _pem: None)
    return Node()


@pytest.mark.parametrize("verdicts", [AUTOMATIC, "allow allow review review"])
def test_vote_on_a_call_that_does_not_fit_is_a_rejection_whatever_the_verdict(node: Node, verdicts: str) -> None:
    calls = [node.call(amount, verdicts) for amount in (600, 600, -1)]
    assert [node.vote(call) for call in calls] == ["approve", "reject", "reject"]


def test_calls_of_several_blocks_in_one_write_are_classified_at_their_own_blocks(node: Node) -> None:
    first, second = node.call(600), node.call(600)
    node.decide(first, "reject")
    assert [node.vote(call) for call in (second, node.call(1000))] == ["reject", "approve"]


@pytest.mark.parametrize(
    ("exceeded", "verdicts", "before", "after"),
    [
        ("review", "excess excess review review", "", "approve"),
        ("review", "excess limited limited excess", "", "approve"),
        ("review", "excess review review review", "reject", "reject"),
        ("deny", "excess excess excess excess", "reject", "reject"),
    ],
)
def test_approvers_exceed_a_limit_only_if_the_file_allows_it_and_they_were_told(
    node: Node, exceeded: str, verdicts: str, before: str, after: str
) -> None:
    node.restart(files(exceeded=exceeded))
    call = node.call(1001, verdicts)
    assert node.vote(call) == before
    node.approvers_approve(call)
    assert node.vote(call) == after


def test_excess_in_review_reserves_nothing_after_a_restart_and_counts_once_approved(node: Node) -> None:
    large = node.call(5000, "excess excess excess excess")
    node.restart(files(exceeded="review"))
    assert node.vote(node.call(10)) == "approve"
    node.decide(large)
    usage = node.usage()
    assert (usage.used, usage.reserved, usage.left) == ("5000", "10", "0")


def test_restart_keeps_a_call_in_review_approvable_and_rejects_an_automatic_call(node: Node) -> None:
    reviewed, automatic = node.call(600, REVIEW), node.call(300)
    node.restart()
    node.approvers_approve(reviewed)
    assert [node.vote(call) for call in (reviewed, automatic, node.call(101))] == ["approve", "reject", "reject"]


def test_manual_approval_does_not_replace_the_rejection_by_a_limit(node: Node) -> None:
    builder = node.builder
    builder.change(UpdateRules(replace(builder.epoch.rules, allow_vote_change=True)))
    call = node.call(1001, REVIEW)
    node.sync()
    ballot: Any = node.voter.ballot()
    builder.block(ballot.body)
    node.sync()
    outcome = node.voter.cast(call.digest, VoteValue.APPROVE, "fine", builder.now_ms)
    assert outcome is not None
    assert outcome.reason == Reason.NOT_WITHIN_LIMIT


@pytest.mark.parametrize("is_approved", [False, True])
def test_voter_without_an_earlier_calls_evidence_approves_only_after_fetching_it(node: Node, is_approved: bool) -> None:
    with node.without_evidence():
        unknown = node.call(600)
    if is_approved:
        node.decide(unknown)
    reviewed, automatic = node.call(400, REVIEW), node.call(0)
    node.approvers_approve(reviewed)
    assert (node.vote(reviewed), node.vote(automatic)) == ("", "reject")
    outcome = node.voter.cast(reviewed.digest, VoteValue.APPROVE, "fine", node.builder.now_ms)
    assert outcome is not None
    assert outcome.reason == Reason.NOT_WITHIN_LIMIT
    node.fetch_evidence()
    assert (node.vote(reviewed), node.vote(node.call(1))) == ("approve", "reject")


def test_loading_in_steps_beside_new_blocks_counts_each_call_once(node: Node, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("replication.node.core.limit_keeper.STEP_CALLS", 1)
    for amount in 1, 10, 100:
        node.decide(node.call(amount))
    node.restart()
    node.keeper.configure(files())
    during = node.call(200)
    assert node.vote(during) == "reject"
    node.decide(during)
    assert node.keeper.is_starting
    assert (node.usage().used, node.keeper.is_starting) == ("311", False)


def test_new_limit_counts_the_earlier_calls_and_ignores_invalid_amounts(node: Node) -> None:
    node.keeper.configure(None)
    for amount in 900, -900, "all":
        node.decide(node.call(amount, REVIEW))
    node.sync()
    node.keeper.configure(files(950))
    assert node.usage().left == "50"


def test_changed_limit_classifies_the_open_calls_again(node: Node) -> None:
    call = node.call(600, REVIEW)
    node.sync()
    node.keeper.configure(files(500))
    node.approvers_approve(call)
    assert node.vote(call) == "reject"


def test_call_that_is_approved_in_its_own_block_counts(node: Node) -> None:
    node.builder.approved_permit(node.builder.request())
    assert node.usage().used == "2000"


def test_other_proposal_with_a_calls_request_id_releases_nothing(node: Node) -> None:
    call = node.call(600)
    node.builder.decide("quarantine", "other", reject=True, by="m3", request_id=call.request_id)
    assert node.usage().reserved == "600"


def test_clock_repair_counts_the_calls_that_left_the_window_under_the_false_time(node: Node) -> None:
    node.decide(node.call(600))
    node.builder.block(after_ms=3 * DAY_MS)
    node.decide(node.call(300))
    assert node.usage().used == "300"
    node.builder.change(RepairClock())
    node.builder.block(after_ms=-3 * DAY_MS)
    assert node.usage().used == "900"
    node.builder.block(after_ms=DAY_MS)
    assert node.usage().used == "0"


def test_node_that_starts_from_a_checkpoint_has_the_totals(node: Node) -> None:
    node.decide(node.call(600))
    archive_all(node.builder)
    keeper = LimitKeeper(files(), catch_up(installed(node.builder), node.builder))
    assert keeper.counter.usage(node.builder.now_ms) == (node.usage(),)


def test_window_beyond_the_voting_rule_or_the_kept_calls_approves_nothing(node: Node) -> None:
    builder = node.builder
    node.decide(node.call(1))
    node.restart(files(window="30d"))
    assert node.vote(node.call(1)) == "reject"
    for _ in range(11):
        builder.block(after_ms=DAY_MS)
    archive_all(builder)
    builder.change(UpdateRules(replace(builder.epoch.rules, max_limit_window_days=30)))
    node.restart(files(window="30d"))
    assert node.vote(node.call(1)) == "reject"
    builder.block(after_ms=19 * DAY_MS)
    assert node.vote(node.call(1)) == "approve"


def test_limit_in_shadow_mode_rejects_nothing(node: Node) -> None:
    node.restart(files(top='mode = "shadow"'))
    assert node.vote(node.call(5000)) == "approve"
