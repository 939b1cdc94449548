"""Tests for approvers: how their votes count, how they manage devices, and how a voter's policy follows them."""

from __future__ import annotations

from collections.abc import Iterator
from hashlib import sha256
from typing import Any

import nacl.bindings
import pytest
from msgspec.structs import replace
from tests.support.node.cores import voter_and_judge
from tests.support.protocol.approvers import Phone, enrolled, sample_approver_ledger
from tests.support.protocol.checkpoints import archive_all
from tests.support.protocol.ledger_builder import Forgery, LedgerBuilder, real_key

from acp_harness.simulation.approvers import rules_requiring_approvers
from replication.api.messages.cluster import ApproverPolicy, FollowedGroup
from replication.consensus.approval import ApprovalRules
from replication.errors import VerificationError
from replication.node.storage.scrubber import scrub
from replication.node.storage.store import Store
from replication.policy.approvers import follow_approvers
from replication.protocol.errors import CommandError
from replication.protocol.ledger import quotas
from replication.protocol.ledger.devices import MAX_ADDITIONS, MAX_DEVICES, MAX_TRUST_DOMAINS
from replication.protocol.ledger.results import TAKES_EFFECT
from replication.protocol.schema.approvers import EnrollApprover, RemoveApprover
from replication.protocol.schema.commands import Relay
from replication.protocol.schema.epochs import UpdateRules
from replication.protocol.schema.proposals import Vote
from replication.protocol.schema.signatures import Signed
from replication.protocol.schema.tally import CountedApproval
from replication.protocol.schema.voting_rules import ClusterRules
from replication.verify import verify_certificate, verify_export

CONSOLE_A = "https://one.example"
CONSOLE_B = "https://two.example"


@pytest.fixture(autouse=True)
def _skip_ca_check(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("replication.protocol.schema.genesis.check_ca", lambda _pem: None)


@pytest.fixture
def builder() -> Iterator[LedgerBuilder]:
    """Provide a ledger in which terminate needs two of anna, bob and carl, and verify the ledger after the test."""
    builder = LedgerBuilder(rules=ClusterRules(approval=rules_requiring_approvers(2)), key=real_key)
    yield builder
    verify_export(builder.export(), builder.genesis)
    list(scrub(builder.store))


def reason(builder: LedgerBuilder, command: Any) -> str:
    [[outcome]] = builder.block(command).outcomes.values()
    return outcome.reason


def submit(builder: LedgerBuilder, statement: Any) -> str:
    """Commit a device statement and return its reason code, which is empty if the statement took effect."""
    return reason(builder, builder.relay(statement))


def device_sequence(builder: LedgerBuilder, approver: str = "anna") -> int:
    """Return the sequence number of the last change to an approver's devices."""
    return builder.store.state.approvers[approver].sequence


def add_device(builder: LedgerBuilder, by: Phone, label: str = "laptop", origin: str = "") -> Phone:
    """Add a new device that the device `by` sponsors, and return the new device."""
    new = Phone(by.cluster, by.approver, origin, label)
    assert submit(builder, by.adds(new, device_sequence(builder, by.approver))) == ""
    return new


def result(builder: LedgerBuilder, digest: str) -> str:
    finished = builder.store.state.finished(digest)
    return "open" if finished is None else finished.decision.value


def test_approvals_count_once_per_approver_across_devices(builder: LedgerBuilder) -> None:
    digest = builder.decide("terminate").digest  # All voters approve before any approver is enrolled.
    anna, bob, outsider = (enrolled(builder, name) for name in ("anna", "bob", "m1"))
    laptop = add_device(builder, anna)
    approvals = (
        anna.approval(digest),
        laptop.approval(digest),
        laptop.approval(digest, "reject"),
        outsider.approval(digest),
    )
    assert [submit(builder, approval) for approval in approvals] == ["", "DUPLICATE", "ALREADY_VOTED", ""]
    [missing] = builder.store.state.open[digest].poll.missing()
    assert (missing.count, missing.voters) == (1, ("@bob", "@carl"))
    assert [submit(builder, bob.approval(digest)) for _ in range(2)] == ["", "DUPLICATE"]
    report = verify_certificate(builder.certificate(1), builder.genesis)
    assert (report.authorizes, sorted(report.approvals), builder.epoch.number) == (True, ["anna", "bob", "m1"], 0)


def test_proposal_is_rejected_when_approvers_deny_or_window_closes(builder: LedgerBuilder) -> None:
    anna = enrolled(builder, "anna")
    bob = enrolled(builder, "bob")
    window_ms = builder.epoch.rules.window_ms("terminate")
    refused = builder.decide("terminate").digest
    ignored = builder.decide("terminate", window_ms=window_ms).digest
    submit(builder, anna.approval(refused, "reject"))
    assert result(builder, refused) == "open"
    submit(builder, bob.approval(refused, "reject"))
    builder.block(after_ms=window_ms)
    assert result(builder, refused) == result(builder, ignored) == "rejected"
    assert submit(builder, bob.approval(ignored)) == "PROPOSAL_NOT_OPEN"


def test_epoch_change_preserves_rules_and_approvals_of_open_proposal(builder: LedgerBuilder) -> None:
    anna = enrolled(builder, "anna")
    bob = enrolled(builder, "bob")
    digest = builder.decide("terminate").digest
    early = bob.approval(digest)
    submit(builder, anna.approval(digest))
    builder.change(UpdateRules(ClusterRules(approval=rules_requiring_approvers(1))))
    builder.block(builder.rejoin("m4"))
    builder.change(UpdateRules(ClusterRules(approval=ApprovalRules(reason_required=True))))
    builder.block()
    assert result(builder, digest) == "open"
    assert (submit(builder, early), result(builder, digest)) == ("", "approved")
    assert submit(builder, anna.approval(builder.decide().digest)) == "REASON_REQUIRED"


def test_delayed_vote_cannot_restore_older_voting_rules(builder: LedgerBuilder) -> None:
    """A faulty voter withholds the deciding vote on a minor rules change until stricter rules are in force."""
    minor_change = builder.proposal(
        "governance",
        "",
        evidence=UpdateRules(ClusterRules(approval=rules_requiring_approvers(2), max_active_proposals=7)),
    )
    builder.block(builder.batch(minor_change), *builder.votes(minor_change, "m2 m3"))
    builder.change(UpdateRules(ClusterRules(approval=rules_requiring_approvers(3))))
    builder.block(*builder.votes(minor_change, "m1"))
    assert (result(builder, minor_change.digest), builder.epoch.rules) == (
        "no_quorum",
        ClusterRules(approval=rules_requiring_approvers(3)),
    )


@pytest.mark.parametrize("in_one_block", [False, True])
def test_delayed_vote_cannot_restore_removed_approver(builder: LedgerBuilder, in_one_block: bool) -> None:
    enrolled(builder, "anna")
    reenrollment, other = (
        builder.proposal("governance", name, evidence=Phone(builder.genesis.cluster, name, CONSOLE_A, "new").enrollment)
        for name in ("anna", "bob")
    )
    removal = builder.proposal("governance", "anna", evidence=RemoveApprover("anna"))
    builder.block(builder.batch(reenrollment, other, removal), *builder.votes(reenrollment, "m2 m3"))
    builder.block(*builder.votes(removal, "m2 m3 m4"), *builder.votes(reenrollment, "m1" * in_one_block))
    builder.block(*builder.votes(reenrollment, "m1"))
    assert [result(builder, proposal.digest) for proposal in (reenrollment, other)] == ["no_quorum", "open"]
    assert not builder.store.state.approvers


@pytest.mark.parametrize("revocation", ["removed", "replaced", "approver removed"])
def test_revoked_device_loses_its_votes_on_open_proposals(builder: LedgerBuilder, revocation: str) -> None:
    stolen = enrolled(builder, "anna")
    bob = enrolled(builder, "bob")
    digest = builder.decide("terminate").digest
    own = add_device(builder, stolen)
    submit(builder, stolen.approval(digest))
    if revocation == "approver removed":
        builder.decide("governance", "anna", evidence=RemoveApprover("anna"))
    if revocation == "removed":
        submit(builder, own.removes(stolen, device_sequence(builder)))
    else:
        own = enrolled(builder, "anna", label="new")
    submit(builder, bob.approval(digest))
    assert (submit(builder, stolen.approval(digest)), result(builder, digest)) == ("UNKNOWN_DEVICE", "open")
    assert submit(builder, own.approval(digest, "reject")) == ""


def test_voter_cannot_forge_human_approvals_or_approver_device_changes(builder: LedgerBuilder) -> None:
    anna = enrolled(builder, "anna")
    bob = enrolled(builder, "bob")
    digest = builder.decide("terminate").digest
    unenrolled = Phone(anna.cluster, "anna", label="unenrolled")
    assert (
        submit(builder, unenrolled.approval(digest))
        == submit(builder, unenrolled.adds(unenrolled, device_sequence(builder)))
        == "UNKNOWN_DEVICE"
    )
    unenrolled.claim = replace(unenrolled.claim, key=bob.claim.key)
    for forged in (
        replace(unenrolled.approval(digest), key=anna.claim.key),
        Phone("0" * 64, "anna").approval(digest),
        anna.adds(bob, device_sequence(builder)),
        anna.adds(unenrolled, device_sequence(builder)),
    ):
        with pytest.raises(CommandError):
            submit(builder, forged)
    for target, change in (
        ("anna", EnrollApprover(unenrolled.claim)),
        ("anna", RemoveApprover("bob")),
        ("dora", RemoveApprover("dora")),
    ):
        assert (
            reason(builder, builder.batch(builder.proposal("governance", target, evidence=change)))
            == "GOVERNANCE_REFUSED"
        )
    builder.decide("governance", "bob", evidence=RemoveApprover("bob"), reject=True)
    assert "bob" in builder.store.state.approvers


@pytest.mark.parametrize("kind", ["adds", "removes"])
@pytest.mark.parametrize(
    ("left_ms", "expected"),
    [(-1, "DEVICE_REFUSED"), (0, ""), (3_600_000, ""), (3_600_001, "DEVICE_REFUSED")],
)
def test_approver_device_change_is_rejected_outside_its_validity_period(
    builder: LedgerBuilder, kind: str, left_ms: int, expected: str
) -> None:
    """A faulty voter must not be able to withhold a device request and submit it after the device is stolen."""
    anna = enrolled(builder, "anna")
    other = add_device(builder, anna) if kind == "removes" else Phone(anna.cluster, "anna", label="laptop")
    next_block_ms = builder.now_ms + 10
    assert submit(builder, getattr(anna, kind)(other, device_sequence(builder), next_block_ms + left_ms)) == expected


@pytest.mark.parametrize("left_ms", [-1, 3_600_001])
def test_verifier_rejects_approver_device_change_outside_its_validity_period(
    left_ms: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("replication.protocol.ledger.validate._check_devices", lambda *_: TAKES_EFFECT)
    builder = LedgerBuilder(key=real_key)
    anna = enrolled(builder, "anna")
    submit(
        builder,
        anna.adds(Phone(anna.cluster, "anna", label="laptop"), device_sequence(builder), builder.now_ms + 10 + left_ms),
    )
    with pytest.raises(VerificationError, match="expire"):
        verify_export(builder.export(), builder.genesis)


def test_device_change_cannot_be_replayed_or_remove_last_device(builder: LedgerBuilder) -> None:
    anna = enrolled(builder, "anna")
    before = device_sequence(builder)
    laptop = add_device(builder, anna)
    removal = laptop.removes(laptop, device_sequence(builder))
    assert [submit(builder, removal) for _ in range(2)] == ["", "DUPLICATE"]
    for refused in (
        anna.adds(laptop, before),
        anna.removes(anna, device_sequence(builder)),
        anna.removes(laptop, device_sequence(builder)),
    ):
        assert submit(builder, refused) == "DEVICE_REFUSED"


def test_device_addition_with_label_in_use_is_rejected(builder: LedgerBuilder) -> None:
    anna = enrolled(builder, "anna")
    namesake = Phone(anna.cluster, "anna", key=lambda _: real_key("another key"))
    assert submit(builder, anna.adds(namesake, device_sequence(builder))) == "DEVICE_REFUSED"


class MixedOrderKey:
    """An Ed25519 key plus the point of order 2. Half of its signatures verify, although it is not of prime order."""

    def __init__(self, name: str) -> None:
        seed = sha256(name.encode()).digest()
        order_two = (2**255 - 20).to_bytes(32, "little")
        self.public_key = nacl.bindings.crypto_core_ed25519_add(real_key(name).public_key, order_two)
        self._secret = seed + self.public_key

    def sign(self, message: bytes) -> bytes:
        return nacl.bindings.crypto_sign(message, self._secret)[:64]


def test_device_with_mixed_order_key_is_rejected_by_ledger_and_verifier(monkeypatch: pytest.MonkeyPatch) -> None:
    builder = LedgerBuilder(key=real_key)
    anna = enrolled(builder, "anna")
    candidates = (Phone(anna.cluster, "anna", label=f"d{number}", key=MixedOrderKey) for number in range(64))
    addition = anna.adds(next(phone for phone in candidates if phone.claim.verifies()), device_sequence(builder))
    with pytest.raises(CommandError, match="prime order"):
        submit(builder, addition)
    monkeypatch.setattr("replication.protocol.ledger.devices.validate_public_key", lambda _key: None)
    assert submit(builder, addition) == ""
    with pytest.raises(VerificationError, match="prime order"):
        verify_export(builder.export(), builder.genesis)


@pytest.mark.parametrize(
    ("limit", "kind"),
    [(MAX_DEVICES - 1, "devices"), (MAX_ADDITIONS, "additions"), (MAX_TRUST_DOMAINS, "trust domains")],
)
def test_device_addition_beyond_limits_is_rejected(builder: LedgerBuilder, limit: int, kind: str) -> None:
    last = enrolled(builder, "anna")
    for number in range(limit):
        before = last
        last = add_device(builder, last, f"d{number}", f"https://c{number}" if kind == "trust domains" else "")
        if kind == "additions":
            submit(builder, last.removes(before, device_sequence(builder)))
    assert (
        submit(builder, last.adds(Phone(last.cluster, "anna", CONSOLE_A, "more"), device_sequence(builder)))
        == "DEVICE_REFUSED"
    )


@pytest.mark.slow
def test_long_approval_reasons_exhaust_only_that_approvers_quota(builder: LedgerBuilder) -> None:
    anna = enrolled(builder, "anna")
    bob = enrolled(builder, "bob")
    rules = ClusterRules(approval=rules_requiring_approvers(2), audit_log_mib=32, max_active_proposals=400)
    builder.change(UpdateRules(rules))
    digests = [builder.decide("terminate", by="m2").digest for _ in range(30)]
    digests += [builder.decide("terminate", by="m3").digest for _ in range(30)]
    state = builder.store.state
    # Proposers cannot block approvers by filling their own shares, and the reserve pays if the relay's share is full.
    for share in ("m1 share",), ("m2 share",), ("m3 share",):
        quotas.charge(state, share, quotas.room(state, share))
    reasons = [submit(builder, anna.approval(digest, reason="\0" * 1024)) for digest in digests]
    assert (reasons[0], reasons[-1]) == ("", "AUDIT_LOG_QUOTA_EXCEEDED")
    assert submit(builder, bob.approval(digests[-1])) == ""


def test_rules_that_require_approvers_for_governance_are_rejected() -> None:
    rules = ClusterRules(approval=ApprovalRules(groups={"oncall": frozenset({"@anna", "m1"})}, requires={"oncall": 2}))
    with pytest.raises(ValueError, match="lock the cluster"):
        rules.require_satisfiable(["m1", "m2", "m3", "m4"])


@pytest.mark.parametrize("every", [1, 3, 256])
def test_restart_restores_approvers_approvals_and_rules(monkeypatch: pytest.MonkeyPatch, every: int) -> None:
    monkeypatch.setattr("replication.node.storage.store.SNAPSHOT_BLOCKS", every)
    write = Store.write

    def summarize(store: Store) -> object:
        polls = [(item.approvals, item.poll.missing()) for item in store.state.open.values()]
        return (
            store.state.approvers,
            store.state.status_list.root,
            store.state.charged_bytes,
            store.counts.executed,
            polls,
        )

    def write_and_start(store: Store, turn: Any) -> None:
        write(store, turn)
        assert summarize(Store.attach(store.database.connection, store.genesis)) == summarize(store)

    monkeypatch.setattr(Store, "write", write_and_start)
    sample_approver_ledger()


def test_verify_export_after_checkpoint_counts_archived_approvals_and_votes() -> None:
    builder = LedgerBuilder(rules=ClusterRules(approval=rules_requiring_approvers(2)), key=real_key)
    anna, bob = (enrolled(builder, name) for name in ("anna", "bob"))
    waiting, decided = builder.proposal("terminate"), builder.proposal("escalate", "agent-8")
    # The checkpoint keeps these ballots for the open proposal, and with them the votes on the decided one.
    votes = Vote(decided.digest, "approve"), Vote(waiting.digest, "approve")
    builder.block(builder.batch(waiting, decided), *(builder.ballot(voter, *votes) for voter in builder.epoch.ids))
    submit(builder, anna.approval(waiting.digest))
    assert [result(builder, proposal.digest) for proposal in (waiting, decided)] == ["open", "approved"]
    archive_all(builder)
    submit(builder, bob.approval(waiting.digest))
    assert result(builder, waiting.digest) == "approved"
    assert verify_export(builder.export(), builder.genesis).open == 0


def test_verifier_rejects_approvals_forged_with_all_voter_keys() -> None:
    builder = sample_approver_ledger()
    verify_export(builder.export(), builder.genesis)
    entry = builder.entries("approval")[0]
    addition = builder.entries("device")[0]
    approval = builder.store.chain.approval_of(entry.sequence)
    digest = approval.record.proposal
    anna, laptop, thief = (
        Phone(builder.genesis.cluster, "anna", label=label) for label in ("phone", "laptop", "thief")
    )
    for original, forged, fragment in (
        (entry, thief.approval(digest, "reject"), "not an enrolled device of anna"),
        (entry, replace(approval, signature=bytes(64)), "does not verify"),
        (builder.entries("approval")[1], laptop.approval(digest), "has already voted on this proposal"),
        (addition, anna.adds(laptop, 0), "have changed since"),
    ):
        forgery = Forgery.of(builder)
        relay = Signed.by("m1", builder.keys["m1"], Relay(builder.genesis.cluster, 0, forged))
        forgery.swap(original.sequence, data=relay)
        with pytest.raises(VerificationError, match=fragment):
            verify_export(forgery.lines(), builder.genesis)
    forgery = Forgery.of(builder)
    tally = builder.entries("tally")[-1]
    forgery.swap(tally.sequence, data=replace(tally.data, approvals={}))
    with pytest.raises(VerificationError, match="approvers' committed votes"):
        verify_export(forgery.lines(), builder.genesis)


# The approver policy.


def vote_of_policy(
    builder: LedgerBuilder, policy: ApproverPolicy, *phones: Phone, value: str = "approve", **proposal_fields: Any
) -> str:
    """Return how a voter with the given policy votes at startup, after the given devices have voted."""
    proposal = builder.proposal(**proposal_fields)
    builder.block(builder.batch(proposal), *(builder.relay(phone.approval(proposal.digest, value)) for phone in phones))
    voter, _ = voter_and_judge("m2", builder.keys["m2"], builder.application, has_policy=False, approver_policy=policy)
    voter.restore(())
    ballot: Any = voter.ballot()
    builder.block(builder.close(proposal))
    return "silent" if ballot is None else ballot.body.votes[0].value


def test_approver_policy_requires_enough_approvers_and_trust_domains(builder: LedgerBuilder) -> None:
    anna = enrolled(builder, "anna", CONSOLE_A)
    bob = enrolled(builder, "bob", CONSOLE_A)
    carl = enrolled(builder, "carl", CONSOLE_B)
    policy = ApproverPolicy(FollowedGroup("oncall", approve=2, reject=3))
    assert vote_of_policy(builder, policy, anna, carl) == "approve"
    assert (
        vote_of_policy(builder, policy, anna, bob)
        == vote_of_policy(builder, policy, anna, enrolled(builder, "dora"))
        == "silent"
    )
    assert vote_of_policy(builder, policy, anna, carl, value="reject") == "silent"
    assert vote_of_policy(builder, policy, anna, bob, carl, value="reject") == "reject"
    change: dict[str, Any] = {"action": "governance", "target": "bob", "evidence": RemoveApprover("bob")}
    assert vote_of_policy(builder, policy, anna, carl, **change) == "silent"
    assert (
        vote_of_policy(builder, ApproverPolicy(FollowedGroup("oncall", 2, 2, changes=True)), anna, carl, **change)
        == "approve"
    )


@pytest.mark.parametrize(
    ("action", "vote"),
    [("permit", "reject"), ("release", "reject"), ("quarantine", None), ("escalate", None), ("governance", None)],
)
def test_approver_policy_with_a_veto_from_one_trust_domain_never_approves(
    builder: LedgerBuilder, action: str, vote: str | None
) -> None:
    for name in ("anna", "bob", "carl"):
        enrolled(builder, name)
    state = builder.store.state
    votes = {"anna": "approve", "bob": "reject", "carl": "approve"}
    approvals = {name: CountedApproval(value, 1, state.approvers[name].devices[0].key) for name, value in votes.items()}
    policy = ApproverPolicy(FollowedGroup("oncall", 2, 1, changes=True))
    assert follow_approvers(policy, builder.proposal(action=action), approvals, state.approvers, state.epoch) == (
        vote and (vote, "follows oncall: bob")
    )


def test_devices_added_through_one_console_count_as_one_trust_domain(builder: LedgerBuilder) -> None:
    policy = ApproverPolicy(FollowedGroup("oncall", 2, 2))
    anna = enrolled(builder, "anna", CONSOLE_A)
    bob = enrolled(builder, "bob", CONSOLE_A)
    assert (
        vote_of_policy(builder, policy, add_device(builder, anna), add_device(builder, bob, origin=CONSOLE_B))
        == "silent"
    )
    anna = enrolled(builder, "anna", label="file")
    bob = enrolled(builder, "bob", label="file")
    assert vote_of_policy(builder, policy, anna, bob) == "approve"
    assert (
        vote_of_policy(
            builder, policy, add_device(builder, anna, origin=CONSOLE_A), add_device(builder, bob, origin=CONSOLE_A)
        )
        == "silent"
    )


def test_two_consoles_on_one_host_count_as_one_trust_domain(builder: LedgerBuilder) -> None:
    anna, bob, carl = (
        enrolled(builder, *device)
        for device in (("anna", CONSOLE_A), ("bob", f"{CONSOLE_A}:8443"), ("carl", f"{CONSOLE_B}:8443"))
    )
    policy = ApproverPolicy(FollowedGroup("oncall", 2, 2))
    assert (vote_of_policy(builder, policy, anna, bob), vote_of_policy(builder, policy, bob, carl)) == (
        "silent",
        "approve",
    )
