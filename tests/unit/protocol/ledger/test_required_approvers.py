"""From protocol 4 on, `requires` counts trust domains, and `proposer_counts` covers approvers."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import replace

import pytest
from tests.support.protocol.approvers import CONSOLE, OTHER_CONSOLE, Phone, enrolled, oncall_rules
from tests.support.protocol.checkpoints import archive_all
from tests.support.protocol.ledger_builder import LedgerBuilder, real_key
from tests.support.ui.deciders import deciders_of

from replication.api.messages.cluster import ApproverPolicy, FollowedGroup
from replication.api.messages.voting import ProposalInfo
from replication.consensus.approval import ActionRules, ApprovalRules
from replication.errors import VerificationError
from replication.node.rpc.proposal_responses import open_proposals
from replication.node.storage.scrubber import scrub
from replication.policy.approvers import follow_approvers
from replication.protocol.schema.approvers import RemoveApprover
from replication.protocol.schema.epochs import UpdateRules
from replication.protocol.schema.proposals import Proposal
from replication.protocol.schema.voting_rules import ClusterRules
from replication.ui.text.votes import describe_needs
from replication.verify import verify_certificate, verify_export

Start = Callable[..., LedgerBuilder]


@pytest.fixture
def start(monkeypatch: pytest.MonkeyPatch) -> Iterator[Start]:
    """Provide a function that creates a ledger. After the test, the verifier must accept all its logs and decisions."""
    monkeypatch.setattr("replication.protocol.schema.genesis.check_ca", lambda _pem: None)
    builders = []

    def create(rules: ClusterRules, voters: int = 4) -> LedgerBuilder:
        builders.append(LedgerBuilder(voters, rules=rules, key=real_key))
        return builders[-1]

    yield create
    for builder in builders:
        verify_export(builder.export(), builder.genesis)
        list(scrub(builder.store))
        for row in builder.store.proposals.rows(0, 99):
            if row.tally is not None:
                verify_certificate(builder.certificate(row.number), builder.genesis)


def vote(builder: LedgerBuilder, proposal: Proposal, *devices: Phone, value: str = "approve") -> str:
    """Commit the devices' votes, and return the decision or "open"."""
    builder.block(*(builder.relay(device.approval(proposal.digest, value)) for device in devices))
    finished = builder.store.state.finished(proposal.digest)
    return "open" if finished is None else finished.decision.value


def shown(builder: LedgerBuilder) -> ProposalInfo:
    [(_, info)] = open_proposals(builder.store, 0, 9)
    return info


@pytest.mark.parametrize(
    ("version", "voters", "origins", "expected"),
    [
        (4, 4, [CONSOLE], "approved"),
        (4, 4, [CONSOLE, CONSOLE], "open"),
        (4, 4, [CONSOLE, f"{CONSOLE}:8443"], "open"),
        (4, 4, [CONSOLE, OTHER_CONSOLE], "approved"),
        (4, 4, [CONSOLE, ""], "approved"),
        (4, 4, ["", ""], "approved"),
        (4, 4, [CONSOLE, CONSOLE, CONSOLE], "rejected"),
        (4, 4, [CONSOLE, CONSOLE, ""], "approved"),
        (4, 7, [CONSOLE, CONSOLE, ""], "rejected"),
        (4, 1, [CONSOLE, CONSOLE], "approved"),
        (3, 4, [CONSOLE, CONSOLE], "approved"),
        (2, 4, [CONSOLE, CONSOLE], "approved"),
    ],
)
def test_required_approvals_span_as_many_trust_domains_up_to_f_plus_one(
    start: Start, version: int, voters: int, origins: list[str], expected: str
) -> None:
    builder = start(oncall_rules(len(origins), version), voters)
    devices = [enrolled(builder, name, origin) for name, origin in zip(("anna", "bob", "carl"), origins, strict=False)]
    assert vote(builder, builder.decide("terminate"), *devices) == expected


def test_key_file_that_a_console_has_added_is_no_second_trust_domain(start: Start) -> None:
    builder = start(oncall_rules(2))
    anna, bob = (enrolled(builder, name, CONSOLE) for name in ("anna", "bob"))
    key_file = Phone(bob.cluster, "bob", label="laptop")
    builder.block(builder.relay(bob.adds(key_file, builder.store.state.approvers["bob"].sequence)))
    assert vote(builder, builder.decide("terminate"), anna, key_file) == "open"


def test_voter_in_a_group_is_its_own_trust_domain(start: Start) -> None:
    builder = start(oncall_rules(3, members=("@anna", "@bob", "m2")))
    devices = [enrolled(builder, name, CONSOLE) for name in ("anna", "bob")]
    assert vote(builder, builder.decide("terminate"), *devices) == "approved"


def test_missing_approvals_name_only_those_who_can_add_a_trust_domain(start: Start) -> None:
    builder = start(oncall_rules(2))
    anna, bob, _ = (enrolled(builder, *device) for device in (("anna", CONSOLE), ("bob", CONSOLE), ("carl", "")))
    proposal = builder.decide("terminate")
    for device in anna, bob:
        vote(builder, proposal, device)
        assert describe_needs(shown(builder), deciders_of(builder)).startswith(
            "Needs 1 more approval from group oncall (@carl), to cover 2 trust domains"
        )
    carl = enrolled(builder, "carl", CONSOLE, "tablet")
    assert "no longer be approved, because group oncall has too few members left to cover 2 trust domains" in (
        describe_needs(shown(builder), deciders_of(builder))
    )
    assert vote(builder, proposal, carl) == "rejected"


def test_proposal_from_before_the_activation_keeps_its_rules(start: Start) -> None:
    builder = start(oncall_rules(2, 3, proposer_counts=False))
    anna, bob = (enrolled(builder, name, CONSOLE) for name in ("anna", "bob"))
    before = builder.decide("terminate", requested_by="@anna")
    vote(builder, before, anna)
    builder.change(UpdateRules(replace(builder.epoch.rules, protocol_version=4)))
    after = builder.decide("terminate", "agent-8")
    assert (vote(builder, before, bob), vote(builder, after, anna, bob)) == ("approved", "open")


def test_vote_is_canceled_if_its_key_is_enrolled_again_in_another_trust_domain(start: Start) -> None:
    builder = start(oncall_rules(2))
    anna, bob = enrolled(builder, "anna"), enrolled(builder, "bob", CONSOLE)
    proposal = builder.decide("terminate")
    vote(builder, proposal, anna)
    assert enrolled(builder, "anna", CONSOLE).claim.key == anna.claim.key
    assert (vote(builder, proposal, bob), vote(builder, proposal, anna)) == ("open", "open")


def test_trust_domains_of_an_open_proposal_survive_a_checkpoint(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("replication.protocol.schema.genesis.check_ca", lambda _pem: None)
    builder = LedgerBuilder(rules=oncall_rules(2), key=real_key)
    anna, bob, carl = (enrolled(builder, *device) for device in (("anna", CONSOLE), ("bob", CONSOLE), ("carl", "")))
    proposal = builder.decide("terminate")
    vote(builder, proposal, anna)
    archive_all(builder)
    restored, _ = builder.store.base_state(builder.store.proposals)
    assert restored.open[proposal.digest].poll.trust_domains == {"@anna": (CONSOLE,)}
    assert (vote(builder, proposal, bob), vote(builder, proposal, carl)) == ("open", "approved")
    verify_export(builder.export(), builder.genesis)


@pytest.mark.parametrize(
    ("version", "proposer_counts", "requested_by", "expected"),
    [
        (4, False, "@anna", "open"),
        (4, False, "anna", "open"),
        (4, False, "@carl", "approved"),
        (4, False, "", "approved"),
        (4, True, "@anna", "approved"),
        (3, False, "@anna", "approved"),
    ],
)
def test_approval_of_the_requester_counts_neither_in_a_rule_nor_for_a_voter(
    start: Start, version: int, requested_by: str, expected: str, *, proposer_counts: bool
) -> None:
    builder = start(oncall_rules(1, version, proposer_counts=proposer_counts))
    anna, bob = enrolled(builder, "anna"), enrolled(builder, "bob")
    followed = builder.proposal(requested_by=requested_by)
    builder.block(builder.batch(followed))
    vote(builder, followed, anna, bob)
    assert vote_of_follower(builder, followed) == ("approve" if expected == "approved" else "")
    required = builder.decide("terminate", requested_by=requested_by)
    assert (vote(builder, required, anna), vote(builder, required, bob)) == (expected, "approved")


def vote_of_follower(builder: LedgerBuilder, proposal: Proposal) -> str:
    state = builder.store.state
    policy = ApproverPolicy(FollowedGroup("oncall", 2, 1))
    choice = follow_approvers(policy, proposal, state.open[proposal.digest].approvals, state.approvers, state.epoch)
    return "" if choice is None else choice[0].value


def test_voter_that_names_a_false_requester_silences_no_veto(start: Start) -> None:
    builder = start(oncall_rules(1, proposer_counts=False))
    anna, bob, carl = (enrolled(builder, name) for name in ("anna", "bob", "carl"))
    release = builder.proposal("release", requested_by="@anna")
    builder.block(builder.batch(release))
    vote(builder, release, anna, value="reject")
    vote(builder, release, bob, carl)
    assert vote_of_follower(builder, release) == "reject"


def test_missing_approvals_leave_out_the_requester(start: Start) -> None:
    builder = start(oncall_rules(2, proposer_counts=False))
    builder.decide("terminate", requested_by="@anna")
    assert shown(builder).excluded_approver == "@anna"
    assert describe_needs(shown(builder), deciders_of(builder)) == (
        "Needs 2 more approvals from group oncall (@bob and @carl) (the approval of @anna does not count, because "
        "they requested prop-0001)."
    )


def test_governance_never_depends_on_trust_domains_or_on_the_requester(start: Start) -> None:
    """A group that governance requires has enough voters, so the voters can repair whatever approvers cannot meet."""
    groups = {"oncall": frozenset({"@anna", "@bob", "m1", "m2"})}
    approval = ApprovalRules(proposer_counts=False, groups=groups, requires={"oncall": 2})
    builder = start(ClusterRules(approval=approval, protocol_version=4))
    for name in "anna", "bob":
        enrolled(builder, name, CONSOLE)
    builder.decide("governance", "anna", evidence=RemoveApprover("anna"), requested_by="@bob")
    assert list(builder.store.state.approvers) == ["bob"]
    locked = replace(approval, actions={"governance": ActionRules(requires={"oncall": 3})})
    with pytest.raises(ValueError, match="lock the cluster"):
        ClusterRules(approval=locked, protocol_version=4).require_satisfiable(builder.epoch.ids)


@pytest.mark.parametrize(
    ("origin", "requested_by", "skipped"),
    [
        (CONSOLE, "", "replication.consensus.approval.GroupRule.required_domains"),
        ("", "@anna", "replication.consensus.rules.Poll.exclude"),
    ],
)
def test_verifier_rejects_an_approval_that_breaks_the_rules(
    monkeypatch: pytest.MonkeyPatch, origin: str, requested_by: str, skipped: str
) -> None:
    monkeypatch.setattr("replication.protocol.schema.genesis.check_ca", lambda _pem: None)
    monkeypatch.setattr(skipped, lambda *_: 0)
    builder = LedgerBuilder(rules=oncall_rules(2, proposer_counts=False), key=real_key)
    devices = [enrolled(builder, name, origin) for name in ("anna", "bob")]
    assert vote(builder, builder.decide("terminate", requested_by=requested_by), *devices) == "approved"
    with pytest.raises(VerificationError):
        verify_certificate(builder.certificate(3), builder.genesis)
    with pytest.raises(VerificationError):
        verify_export(builder.export(), builder.genesis)
