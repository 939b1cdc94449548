"""Tests for approvers: how their votes count, how they manage devices, and how a voter's policy follows them."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
from msgspec.structs import replace
from tests.support.approvers import Phone, approvers_book, enrolled
from tests.support.ledger_builder import Forgery, LedgerBuilder, real_key

from acp_harness.simulation.approvers import needing
from replication.consensus.approval import ApprovalRules
from replication.errors import VerificationError
from replication.ledger.devices import MAX_ADDITIONS, MAX_DEVICES, MAX_TRUST_DOMAINS
from replication.ledger.results import TAKES_EFFECT
from replication.node.core.local_voter import LocalVoter
from replication.ordering.application import CommandError
from replication.policy.approvers import ApproverPolicy
from replication.schema.epochs import UpdateRules
from replication.schema.records import EnrollApprover, Relay, RemoveApprover, Signed
from replication.schema.voting_rules import ClusterRules
from replication.storage.database import Store
from replication.storage.scrubber import scrub
from replication.verify import verify_certificate, verify_export

CONSOLE_A = "https://one.example"
CONSOLE_B = "https://two.example"


@pytest.fixture(autouse=True)
def _skip_ca_check(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("replication.schema.genesis.check_ca", lambda _pem: None)


@pytest.fixture
def book() -> Iterator[LedgerBuilder]:
    """Provide a ledger in which terminate needs two of anna, bob and carl, and verify the ledger after the test."""
    builder = LedgerBuilder(rules=ClusterRules(approval=needing(2)), key=real_key)
    yield builder
    verify_export(builder.export(), builder.genesis)
    list(scrub(builder.store))


def reason(book: LedgerBuilder, command: Any) -> str:
    [[outcome]] = book.block(command).outcomes.values()
    return outcome.reason


def submit(book: LedgerBuilder, statement: Any) -> str:
    """Commit a device statement and return its reason code, which is empty if the statement took effect."""
    return reason(book, book.relay(statement))


def device_sequence(book: LedgerBuilder, approver: str = "anna") -> int:
    """Return the sequence number of the last change to an approver's devices."""
    return book.store.state.approvers[approver].sequence


def add_device(book: LedgerBuilder, by: Phone, label: str = "laptop", origin: str = "") -> Phone:
    """Add a new device that the device `by` sponsors, and return the new device."""
    new = Phone(by.cluster, by.approver, origin, label)
    assert submit(book, by.adds(new, device_sequence(book, by.approver))) == ""
    return new


def result(book: LedgerBuilder, digest: str) -> str:
    finished = book.store.state.finished(digest)
    return "open" if finished is None else finished.decision.value


def test_approvals_count_once_per_approver_across_devices(book: LedgerBuilder) -> None:
    digest = book.decide("terminate").digest  # All voters approve before any approver is enrolled.
    anna, bob, outsider = (enrolled(book, name) for name in ("anna", "bob", "m1"))
    laptop = add_device(book, anna)
    approvals = (
        anna.approval(digest),
        laptop.approval(digest),
        laptop.approval(digest, "reject"),
        outsider.approval(digest),
    )
    assert [submit(book, approval) for approval in approvals] == ["", "DUPLICATE", "ALREADY_VOTED", ""]
    [missing] = book.store.state.open[digest].poll.missing()
    assert (missing.count, missing.voters) == (1, ("@bob", "@carl"))
    assert [submit(book, bob.approval(digest)) for _ in range(2)] == ["", "DUPLICATE"]
    report = verify_certificate(book.certificate(1), book.genesis)
    assert (report.authorizes, sorted(report.approvals), book.epoch.number) == (True, ["anna", "bob", "m1"], 0)


def test_proposal_is_rejected_when_approvers_deny_or_window_closes(book: LedgerBuilder) -> None:
    anna = enrolled(book, "anna")
    bob = enrolled(book, "bob")
    window_ms = book.epoch.rules.window_ms("terminate")
    refused = book.decide("terminate").digest
    ignored = book.decide("terminate", window_ms=window_ms).digest
    submit(book, anna.approval(refused, "reject"))
    assert result(book, refused) == "open"
    submit(book, bob.approval(refused, "reject"))
    book.block(after_ms=window_ms)
    assert result(book, refused) == result(book, ignored) == "rejected"
    assert submit(book, bob.approval(ignored)) == "PROPOSAL_NOT_OPEN"


def test_open_proposal_keeps_approvals_and_rules_across_epochs(book: LedgerBuilder) -> None:
    anna = enrolled(book, "anna")
    bob = enrolled(book, "bob")
    digest = book.decide("terminate").digest
    early = bob.approval(digest)
    submit(book, anna.approval(digest))
    book.change(UpdateRules(ClusterRules(approval=needing(1))))
    book.block(book.rejoin("m4"))
    book.change(UpdateRules(ClusterRules(approval=ApprovalRules(reason_required=True))))
    book.block()
    assert result(book, digest) == "open"
    assert (submit(book, early), result(book, digest)) == ("", "approved")
    assert submit(book, anna.approval(book.decide().digest)) == "REASON_REQUIRED"


def test_delayed_vote_cannot_restore_older_voting_rules(book: LedgerBuilder) -> None:
    """Two voters approve a minor change. The faulty voter withholds its vote until the rules are stricter."""
    minor_change = book.proposal(
        "governance", "", evidence=UpdateRules(ClusterRules(approval=needing(2), max_active_proposals=7))
    )
    book.block(book.batch(minor_change), *book.votes(minor_change, "m2 m3"))
    book.change(UpdateRules(ClusterRules(approval=needing(3))))
    book.block(*book.votes(minor_change, "m1"))
    assert (result(book, minor_change.digest), book.epoch.rules) == ("no_quorum", ClusterRules(approval=needing(3)))


@pytest.mark.parametrize("in_one_block", [False, True])
def test_delayed_vote_cannot_restore_removed_approver(book: LedgerBuilder, in_one_block: bool) -> None:
    enrolled(book, "anna")
    reenrollment, other = (
        book.proposal("governance", name, evidence=Phone(book.genesis.cluster, name, CONSOLE_A, "new").enrollment)
        for name in ("anna", "bob")
    )
    removal = book.proposal("governance", "anna", evidence=RemoveApprover("anna"))
    book.block(book.batch(reenrollment, other, removal), *book.votes(reenrollment, "m2 m3"))
    book.block(*book.votes(removal, "m2 m3 m4"), *book.votes(reenrollment, "m1" * in_one_block))
    book.block(*book.votes(reenrollment, "m1"))
    assert [result(book, proposal.digest) for proposal in (reenrollment, other)] == ["no_quorum", "open"]
    assert not book.store.state.approvers


@pytest.mark.parametrize("revocation", ["removed", "replaced", "approver removed"])
def test_revoked_device_loses_its_votes_on_open_proposals(book: LedgerBuilder, revocation: str) -> None:
    stolen = enrolled(book, "anna")
    bob = enrolled(book, "bob")
    digest = book.decide("terminate").digest
    own = add_device(book, stolen)
    submit(book, stolen.approval(digest))
    if revocation == "approver removed":
        book.decide("governance", "anna", evidence=RemoveApprover("anna"))
    if revocation == "removed":
        submit(book, own.removes(stolen, device_sequence(book)))
    else:
        own = enrolled(book, "anna", label="new")
    submit(book, bob.approval(digest))
    assert (submit(book, stolen.approval(digest)), result(book, digest)) == ("UNKNOWN_DEVICE", "open")
    assert submit(book, own.approval(digest, "reject")) == ""


def test_voter_cannot_forge_approver_statements(book: LedgerBuilder) -> None:
    anna = enrolled(book, "anna")
    bob = enrolled(book, "bob")
    digest = book.decide("terminate").digest
    unenrolled = Phone(anna.cluster, "anna", label="builder-up")
    assert (
        submit(book, unenrolled.approval(digest))
        == submit(book, unenrolled.adds(unenrolled, device_sequence(book)))
        == "UNKNOWN_DEVICE"
    )
    unenrolled.claim = replace(unenrolled.claim, key=bob.claim.key)
    for forged in (
        replace(unenrolled.approval(digest), key=anna.claim.key),
        Phone("0" * 64, "anna").approval(digest),
        anna.adds(bob, device_sequence(book)),
        anna.adds(unenrolled, device_sequence(book)),
    ):
        with pytest.raises(CommandError):
            submit(book, forged)
    for target, change in (
        ("anna", EnrollApprover(unenrolled.claim)),
        ("anna", RemoveApprover("bob")),
        ("dora", RemoveApprover("dora")),
    ):
        assert reason(book, book.batch(book.proposal("governance", target, evidence=change))) == "GOVERNANCE_REFUSED"
    book.decide("governance", "bob", evidence=RemoveApprover("bob"), reject=True)
    assert "bob" in book.store.state.approvers


@pytest.mark.parametrize("kind", ["adds", "removes"])
@pytest.mark.parametrize(
    ("left_ms", "expected"),
    [(-1, "DEVICE_REFUSED"), (0, ""), (3_600_000, ""), (3_600_001, "DEVICE_REFUSED")],
)
def test_device_request_outside_its_lifetime_is_rejected(
    book: LedgerBuilder, kind: str, left_ms: int, expected: str
) -> None:
    """Otherwise a faulty voter could withhold the request, and submit it after the device has been stolen."""
    anna = enrolled(book, "anna")
    other = add_device(book, anna) if kind == "removes" else Phone(anna.cluster, "anna", label="laptop")
    next_block_ms = book.now_ms + 10
    assert submit(book, getattr(anna, kind)(other, device_sequence(book), next_block_ms + left_ms)) == expected


@pytest.mark.parametrize("left_ms", [-1, 3_600_001])
def test_verifier_rejects_device_request_outside_its_lifetime(left_ms: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("replication.ledger.validate._check_devices", lambda *_: TAKES_EFFECT)
    book = LedgerBuilder(key=real_key)
    anna = enrolled(book, "anna")
    submit(
        book, anna.adds(Phone(anna.cluster, "anna", label="laptop"), device_sequence(book), book.now_ms + 10 + left_ms)
    )
    with pytest.raises(VerificationError, match="expire"):
        verify_export(book.export(), book.genesis)


def test_device_change_cannot_be_replayed_or_remove_last_device(book: LedgerBuilder) -> None:
    anna = enrolled(book, "anna")
    before = device_sequence(book)
    laptop = add_device(book, anna)
    removal = laptop.removes(laptop, device_sequence(book))
    assert [submit(book, removal) for _ in range(2)] == ["", "DUPLICATE"]
    for refused in (
        anna.adds(laptop, before),
        anna.removes(anna, device_sequence(book)),
        anna.removes(laptop, device_sequence(book)),
    ):
        assert submit(book, refused) == "DEVICE_REFUSED"


@pytest.mark.parametrize(
    ("limit", "kind"),
    [(MAX_DEVICES - 1, "devices"), (MAX_ADDITIONS, "additions"), (MAX_TRUST_DOMAINS, "trust domains")],
)
def test_device_addition_beyond_limits_is_rejected(book: LedgerBuilder, limit: int, kind: str) -> None:
    last = enrolled(book, "anna")
    for number in range(limit):
        before = last
        last = add_device(book, last, f"d{number}", f"https://c{number}" if kind == "trust domains" else "")
        if kind == "additions":
            submit(book, last.removes(before, device_sequence(book)))
    assert (
        submit(book, last.adds(Phone(last.cluster, "anna", CONSOLE_A, "more"), device_sequence(book)))
        == "DEVICE_REFUSED"
    )


def test_long_approval_reasons_exhaust_only_that_approvers_quota(book: LedgerBuilder) -> None:
    anna = enrolled(book, "anna")
    bob = enrolled(book, "bob")
    book.change(UpdateRules(ClusterRules(approval=needing(2), audit_log_mib_per_day=1)))
    digests = [book.decide("terminate", by="m2").digest for _ in range(20)]
    before = book.store.state.quota_used_until_ms["m1"]
    reasons = [submit(book, anna.approval(digest, reason="\0" * 1024)) for digest in digests]
    assert (reasons[0], reasons[-1]) == ("", "AUDIT_LOG_QUOTA_EXCEEDED")
    assert (submit(book, bob.approval(digests[-1])), book.store.state.quota_used_until_ms["m1"]) == ("", before)


def test_rules_that_require_approvers_for_governance_are_rejected() -> None:
    rules = ClusterRules(approval=ApprovalRules(groups={"oncall": frozenset({"@anna", "m1"})}, requires={"oncall": 2}))
    with pytest.raises(ValueError, match="lock the cluster"):
        rules.require_satisfiable(["m1", "m2", "m3", "m4"])


@pytest.mark.parametrize("every", [1, 3, 256])
def test_restart_restores_approvers_approvals_and_rules(monkeypatch: pytest.MonkeyPatch, every: int) -> None:
    monkeypatch.setattr("replication.storage.database.CHECKPOINT_BLOCKS", every)
    write = Store.write

    def summarize(store: Store) -> object:
        polls = [(item.approvals, item.poll.missing()) for item in store.state.open.values()]
        return (
            store.state.approvers,
            store.state.status_list.root,
            store.state.quota_used_until_ms,
            store.counts.executed,
            polls,
        )

    def write_and_start(store: Store, turn: Any) -> None:
        write(store, turn)
        assert summarize(Store.attach(store._connection, store.genesis)) == summarize(store)

    monkeypatch.setattr(Store, "write", write_and_start)
    approvers_book()


def test_verifier_rejects_approvals_forged_with_all_voter_keys() -> None:
    book = approvers_book()
    verify_export(book.export(), book.genesis)
    entry = book.entries("approval")[0]
    addition = book.entries("device")[0]
    approval = book.store.approval_of(entry.sequence)
    digest = approval.record.proposal
    anna, laptop, thief = (Phone(book.genesis.cluster, "anna", label=label) for label in ("phone", "laptop", "thief"))
    for original, forged, fragment in (
        (entry, thief.approval(digest, "reject"), "no device of anna"),
        (entry, replace(approval, signature=bytes(64)), "does not verify"),
        (book.entries("approval")[1], laptop.approval(digest), "not the first word"),
        (addition, anna.adds(laptop, 0), "have changed since"),
    ):
        forgery = Forgery.of(book)
        relay = Signed.by("m1", book.keys["m1"], Relay(book.genesis.cluster, 0, forged))
        forgery.swap(original.sequence, data=relay)
        with pytest.raises(VerificationError, match=fragment):
            verify_export(forgery.lines(), book.genesis)
    forgery = Forgery.of(book)
    tally = book.entries("tally")[-1]
    forgery.swap(tally.sequence, data=replace(tally.data, approvals={}))
    with pytest.raises(VerificationError, match="approvers have said otherwise"):
        verify_export(forgery.lines(), book.genesis)


# The approver policy.


def vote_of_policy(
    book: LedgerBuilder, policy: ApproverPolicy, *phones: Phone, value: str = "approve", **proposal_fields: Any
) -> str:
    """Return how a voter with the given policy votes at startup, after the given devices have voted."""
    proposal = book.proposal(**proposal_fields)
    book.block(book.batch(proposal), *(book.relay(phone.approval(proposal.digest, value)) for phone in phones))
    voter = LocalVoter("m2", book.keys["m2"], book.application, has_policy=False, approver_policy=policy)
    voter.restore(())
    ballot: Any = voter.ballot()
    book.block(book.close(proposal))
    return "silent" if ballot is None else ballot.body.votes[0].value


def test_approver_policy_requires_enough_approvers_and_trust_domains(book: LedgerBuilder) -> None:
    anna = enrolled(book, "anna", CONSOLE_A)
    bob = enrolled(book, "bob", CONSOLE_A)
    carl = enrolled(book, "carl", CONSOLE_B)
    policy = ApproverPolicy("oncall", min_approvals=2, min_rejections=3)
    assert vote_of_policy(book, policy, anna, carl) == "approve"
    assert (
        vote_of_policy(book, policy, anna, bob)
        == vote_of_policy(book, policy, anna, enrolled(book, "dora"))
        == "silent"
    )
    assert vote_of_policy(book, policy, anna, carl, value="reject") == "silent"
    assert vote_of_policy(book, policy, anna, bob, carl, value="reject") == "reject"
    change: dict[str, Any] = {"action": "governance", "target": "bob", "evidence": RemoveApprover("bob")}
    assert vote_of_policy(book, policy, anna, carl, **change) == "silent"
    assert (
        vote_of_policy(book, ApproverPolicy("oncall", 2, 2, vote_on_governance=True), anna, carl, **change) == "approve"
    )


def test_devices_added_through_one_console_count_as_one_trust_domain(book: LedgerBuilder) -> None:
    policy = ApproverPolicy("oncall", 2, 2)
    anna = enrolled(book, "anna", CONSOLE_A)
    bob = enrolled(book, "bob", CONSOLE_A)
    assert vote_of_policy(book, policy, add_device(book, anna), add_device(book, bob, origin=CONSOLE_B)) == "silent"
    anna = enrolled(book, "anna", label="file")
    bob = enrolled(book, "bob", label="file")
    assert vote_of_policy(book, policy, anna, bob) == "approve"
    assert (
        vote_of_policy(book, policy, add_device(book, anna, origin=CONSOLE_A), add_device(book, bob, origin=CONSOLE_A))
        == "silent"
    )


def test_two_consoles_on_one_host_count_as_one_trust_domain(book: LedgerBuilder) -> None:
    anna, bob, carl = (
        enrolled(book, *device)
        for device in (("anna", CONSOLE_A), ("bob", f"{CONSOLE_A}:8443"), ("carl", f"{CONSOLE_B}:8443"))
    )
    policy = ApproverPolicy("oncall", 2, 2)
    assert (vote_of_policy(book, policy, anna, bob), vote_of_policy(book, policy, bob, carl)) == ("silent", "approve")
