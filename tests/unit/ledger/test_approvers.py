"""Approvers on the list: how their words count, what they can change alone, and what a voter makes of them."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
from msgspec.structs import replace
from tests.support.approvers import Phone, approvers_book, enrolled
from tests.support.ledger_builder import Forgery, LedgerBuilder, real_key

from acp_harness.simulation.approvers import needing
from replication.consensus.approval import ApprovalRules
from replication.ledger.devices import MAX_ADDITIONS, MAX_DEVICES, MAX_PLACES
from replication.ledger.results import TAKES_EFFECT
from replication.node.local_voter import LocalVoter
from replication.ordering.application import CommandError
from replication.policy.approvers import ApproverPolicy
from replication.schema.epochs import UpdateRules
from replication.schema.records import EnrollApprover, Relay, RemoveApprover, Signed
from replication.schema.voting_rules import Rules
from replication.storage.database import Store
from replication.storage.scrubber import audit
from replication.verify import VerificationError, verify_certificate, verify_export

ONE = "https://one.example"
TWO = "https://two.example"


@pytest.fixture(autouse=True)
def _no_authority(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("replication.schema.genesis.check_authority", lambda _pem: None)


@pytest.fixture
def book() -> Iterator[LedgerBuilder]:
    """Terminate needs two of anna, bob and carl. The verifier has to agree with whatever the test puts on record."""
    made = LedgerBuilder(rules=Rules(approval=needing(2)), key=real_key)
    yield made
    verify_export(made.export(), made.genesis)
    list(audit(made.store))


def reason(book: LedgerBuilder, command: Any) -> str:
    [[outcome]] = book.block(command).outcomes.values()
    return outcome.reason


def say(book: LedgerBuilder, statement: Any) -> str:
    return reason(book, book.relay(statement))


def now(book: LedgerBuilder, approver: str = "anna") -> int:
    return book.store.state.approvers[approver].sequence


def added(book: LedgerBuilder, by: Phone, label: str = "laptop", place: str = "") -> Phone:
    new = Phone(by.cluster, by.approver, place, label)
    assert say(book, by.adds(new, now(book, by.approver))) == ""
    return new


def result(book: LedgerBuilder, digest: str) -> str:
    finished = book.store.state.finished(digest)
    return "open" if finished is None else finished.decision.value


def test_two_approvers_count_as_two_and_two_devices_as_one(book: LedgerBuilder) -> None:
    digest = book.decide("terminate").digest  # all voters approve, before anybody is enrolled
    anna, bob, outsider = (enrolled(book, name) for name in ("anna", "bob", "m1"))
    laptop = added(book, anna)
    words = anna.approval(digest), laptop.approval(digest), laptop.approval(digest, "reject"), outsider.approval(digest)
    assert [say(book, word) for word in words] == ["", "DUPLICATE", "ALREADY_VOTED", ""]
    [missing] = book.store.state.open[digest].poll.missing()
    assert (missing.count, missing.voters) == (1, ("@bob", "@carl"))
    assert [say(book, bob.approval(digest)) for _ in range(2)] == ["", "DUPLICATE"]
    report = verify_certificate(book.certificate(1), book.genesis)
    assert (report.authorizes, sorted(report.approvals), book.epoch.number) == (True, ["anna", "bob", "m1"], 0)


def test_it_is_rejected_when_too_few_are_left_or_the_window_closes(book: LedgerBuilder) -> None:
    anna = enrolled(book, "anna")
    bob = enrolled(book, "bob")
    window_ms = book.epoch.rules.window_ms("terminate")
    refused = book.decide("terminate").digest
    ignored = book.decide("terminate", window_ms=window_ms).digest
    say(book, anna.approval(refused, "reject"))
    assert result(book, refused) == "open"
    say(book, bob.approval(refused, "reject"))
    book.block(after_ms=window_ms)
    assert result(book, refused) == result(book, ignored) == "rejected"
    assert say(book, bob.approval(ignored)) == "PROPOSAL_NOT_OPEN"


def test_words_and_rules_of_a_proposal_outlive_epochs(book: LedgerBuilder) -> None:
    anna = enrolled(book, "anna")
    bob = enrolled(book, "bob")
    digest = book.decide("terminate").digest
    early = bob.approval(digest)
    say(book, anna.approval(digest))
    book.change(UpdateRules(Rules(approval=needing(1))))
    book.block(book.rejoin("m4"))
    book.change(UpdateRules(Rules(approval=ApprovalRules(reason_required=True))))
    book.block()
    assert result(book, digest) == "open"
    assert (say(book, early), result(book, digest)) == ("", "approved")
    assert say(book, anna.approval(book.decide().digest)) == "REASON_REQUIRED"


def test_a_held_back_vote_cannot_bring_old_rules_back(book: LedgerBuilder) -> None:
    """Two voters approve what looks like a trifle. The faulty one waits until the rules are stricter."""
    trifle = book.proposal("governance", "", evidence=UpdateRules(Rules(approval=needing(2), max_active_proposals=7)))
    book.block(book.batch(trifle), *book.votes(trifle, "m2 m3"))
    book.change(UpdateRules(Rules(approval=needing(3))))
    book.block(*book.votes(trifle, "m1"))
    assert (result(book, trifle.digest), book.epoch.rules) == ("no_quorum", Rules(approval=needing(3)))


@pytest.mark.parametrize("in_one_block", [False, True])
def test_a_held_back_vote_cannot_bring_a_dismissed_approver_back(book: LedgerBuilder, in_one_block: bool) -> None:
    enrolled(book, "anna")
    again, other = (
        book.proposal("governance", name, evidence=Phone(book.genesis.cluster, name, ONE, "new").enrollment)
        for name in ("anna", "bob")
    )
    dismissal = book.proposal("governance", "anna", evidence=RemoveApprover("anna"))
    book.block(book.batch(again, other, dismissal), *book.votes(again, "m2 m3"))
    book.block(*book.votes(dismissal, "m2 m3 m4"), *book.votes(again, "m1" * in_one_block))
    book.block(*book.votes(again, "m1"))
    assert [result(book, one.digest) for one in (again, other)] == ["no_quorum", "open"]
    assert not book.store.state.approvers


@pytest.mark.parametrize("how", ["removed", "replaced", "dismissed"])
def test_a_stolen_device_takes_its_word_with_it(book: LedgerBuilder, how: str) -> None:
    stolen = enrolled(book, "anna")
    bob = enrolled(book, "bob")
    digest = book.decide("terminate").digest
    own = added(book, stolen)
    say(book, stolen.approval(digest))
    if how == "dismissed":
        book.decide("governance", "anna", evidence=RemoveApprover("anna"))
    if how == "removed":
        say(book, own.removes(stolen, now(book)))
    else:
        own = enrolled(book, "anna", label="new")
    say(book, bob.approval(digest))
    assert (say(book, stolen.approval(digest)), result(book, digest)) == ("UNKNOWN_DEVICE", "open")
    assert say(book, own.approval(digest, "reject")) == ""


def test_a_voter_cannot_speak_for_a_approver(book: LedgerBuilder) -> None:
    anna = enrolled(book, "anna")
    bob = enrolled(book, "bob")
    digest = book.decide("terminate").digest
    made_up = Phone(anna.cluster, "anna", label="made-up")
    assert say(book, made_up.approval(digest)) == say(book, made_up.adds(made_up, now(book))) == "UNKNOWN_DEVICE"
    made_up.claim = replace(made_up.claim, key=bob.claim.key)
    for forged in (
        replace(made_up.approval(digest), key=anna.claim.key),
        Phone("0" * 64, "anna").approval(digest),
        anna.adds(bob, now(book)),
        anna.adds(made_up, now(book)),
    ):
        with pytest.raises(CommandError):
            say(book, forged)
    for target, change in (
        ("anna", EnrollApprover(made_up.claim)),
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
def test_device_request_outside_its_lifetime_is_refused(
    book: LedgerBuilder, kind: str, left_ms: int, expected: str
) -> None:
    """Otherwise a faulty voter could withhold the request, and submit it after the device has been stolen."""
    anna = enrolled(book, "anna")
    other = added(book, anna) if kind == "removes" else Phone(anna.cluster, "anna", label="laptop")
    next_block_ms = book.now_ms + 10
    assert say(book, getattr(anna, kind)(other, now(book), next_block_ms + left_ms)) == expected


@pytest.mark.parametrize("left_ms", [-1, 3_600_001])
def test_verifier_with_a_device_request_outside_its_lifetime_fails(
    left_ms: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("replication.ledger.validate._rule_devices", lambda *_: TAKES_EFFECT)
    book = LedgerBuilder(key=real_key)
    anna = enrolled(book, "anna")
    say(book, anna.adds(Phone(anna.cluster, "anna", label="laptop"), now(book), book.now_ms + 10 + left_ms))
    with pytest.raises(VerificationError, match="expire"):
        verify_export(book.export(), book.genesis)


def test_a_change_of_devices_counts_once_and_leaves_one(book: LedgerBuilder) -> None:
    anna = enrolled(book, "anna")
    before = now(book)
    laptop = added(book, anna)
    removal = laptop.removes(laptop, now(book))
    assert [say(book, removal) for _ in range(2)] == ["", "DUPLICATE"]
    for refused in anna.adds(laptop, before), anna.removes(anna, now(book)), anna.removes(laptop, now(book)):
        assert say(book, refused) == "DEVICE_REFUSED"


@pytest.mark.parametrize(("most", "kind"), [(MAX_DEVICES - 1, "kept"), (MAX_ADDITIONS, "gone"), (MAX_PLACES, "far")])
def test_what_a_approver_changes_alone_is_finite(book: LedgerBuilder, most: int, kind: str) -> None:
    last = enrolled(book, "anna")
    for number in range(most):
        before = last
        last = added(book, last, f"d{number}", f"https://c{number}" if kind == "far" else "")
        if kind == "gone":
            say(book, last.removes(before, now(book)))
    assert say(book, last.adds(Phone(last.cluster, "anna", ONE, "more"), now(book))) == "DEVICE_REFUSED"


def test_long_reasons_use_up_only_their_authors_share(book: LedgerBuilder) -> None:
    anna = enrolled(book, "anna")
    bob = enrolled(book, "bob")
    book.change(UpdateRules(Rules(approval=needing(2), audit_log_mib_per_day=1)))
    digests = [book.decide("terminate", by="m2").digest for _ in range(20)]
    before = book.store.state.quota_used_until_ms["m1"]
    reasons = [say(book, anna.approval(digest, reason="\0" * 1024)) for digest in digests]
    assert (reasons[0], reasons[-1]) == ("", "RECORD_GROWS_TOO_FAST")
    assert (say(book, bob.approval(digests[-1])), book.store.state.quota_used_until_ms["m1"]) == ("", before)


def test_no_rules_make_enrollment_depend_on_approvers() -> None:
    rules = Rules(approval=ApprovalRules(groups={"oncall": frozenset({"@anna", "m1"})}, requires={"oncall": 2}))
    with pytest.raises(ValueError, match="lock the cluster"):
        rules.require_satisfiable(["m1", "m2", "m3", "m4"])


@pytest.mark.parametrize("every", [1, 3, 256])
def test_a_start_finds_approvers_words_and_rules_again(monkeypatch: pytest.MonkeyPatch, every: int) -> None:
    monkeypatch.setattr("replication.storage.database.CHECKPOINT_BLOCKS", every)
    write = Store.write

    def facts(store: Store) -> object:
        polls = [(item.approvals, item.poll.missing()) for item in store.state.open.values()]
        return (
            store.state.approvers,
            store.state.listing.root,
            store.state.quota_used_until_ms,
            store.counts.executed,
            polls,
        )

    def write_and_start(store: Store, turn: Any) -> None:
        write(store, turn)
        assert facts(Store.attach(store._connection, store.genesis)) == facts(store)

    monkeypatch.setattr(Store, "write", write_and_start)
    approvers_book()


def test_the_keys_of_all_voters_forge_no_word_in_an_export() -> None:
    book = approvers_book()
    verify_export(book.export(), book.genesis)
    entry = book.entries("approval")[0]
    addition = book.entries("device")[0]
    said = book.store.approval_of(entry.sequence)
    digest = said.record.proposal
    anna, laptop, thief = (Phone(book.genesis.cluster, "anna", label=label) for label in ("phone", "laptop", "thief"))
    for where, forged, why in (
        (entry, thief.approval(digest, "reject"), "no device of anna"),
        (entry, replace(said, signature=bytes(64)), "does not verify"),
        (book.entries("approval")[1], laptop.approval(digest), "not the first word"),
        (addition, anna.adds(laptop, 0), "have changed since"),
    ):
        forgery = Forgery.of(book)
        relay = Signed.by("m1", book.keys["m1"], Relay(book.genesis.cluster, 0, forged))
        forgery.swap(where.sequence, data=relay)
        with pytest.raises(VerificationError, match=why):
            verify_export(forgery.lines(), book.genesis)
    forgery = Forgery.of(book)
    tally = book.entries("tally")[-1]
    forgery.swap(tally.sequence, data=replace(tally.data, approvals={}))
    with pytest.raises(VerificationError, match="approvers have said otherwise"):
        verify_export(forgery.lines(), book.genesis)


# ----------------------------------------------------------------------------------------------------------- the policy


def follow(book: LedgerBuilder, policy: ApproverPolicy, *phones: Phone, value: str = "approve", **about: Any) -> str:
    """How a voter with this policy votes when it starts, after these devices have spoken."""
    proposal = book.proposal(**about)
    book.block(book.batch(proposal), *(book.relay(phone.approval(proposal.digest, value)) for phone in phones))
    voter = LocalVoter("m2", book.keys["m2"], book.application, has_policy=False, follows=policy)
    voter.restore(())
    ballot: Any = voter.ballot()
    book.block(book.close(proposal))
    return "silent" if ballot is None else ballot.body.votes[0].value


def test_a_voter_follows_enough_approvers_of_enough_places(book: LedgerBuilder) -> None:
    anna = enrolled(book, "anna", ONE)
    bob = enrolled(book, "bob", ONE)
    carl = enrolled(book, "carl", TWO)
    policy = ApproverPolicy("oncall", approve=2, reject=3)
    assert follow(book, policy, anna, carl) == "approve"
    assert follow(book, policy, anna, bob) == follow(book, policy, anna, enrolled(book, "dora")) == "silent"
    assert follow(book, policy, anna, carl, value="reject") == "silent"
    assert follow(book, policy, anna, bob, carl, value="reject") == "reject"
    change: dict[str, Any] = {"action": "governance", "target": "bob", "evidence": RemoveApprover("bob")}
    assert follow(book, policy, anna, carl, **change) == "silent"
    assert follow(book, ApproverPolicy("oncall", 2, 2, changes=True), anna, carl, **change) == "approve"


def test_one_console_does_not_become_two_places(book: LedgerBuilder) -> None:
    policy = ApproverPolicy("oncall", 2, 2)
    anna = enrolled(book, "anna", ONE)
    bob = enrolled(book, "bob", ONE)
    assert follow(book, policy, added(book, anna), added(book, bob, place=TWO)) == "silent"
    anna = enrolled(book, "anna", label="file")
    bob = enrolled(book, "bob", label="file")
    assert follow(book, policy, anna, bob) == "approve"
    assert follow(book, policy, added(book, anna, place=ONE), added(book, bob, place=ONE)) == "silent"


def test_two_consoles_on_one_host_are_one_place(book: LedgerBuilder) -> None:
    anna, bob, carl = (enrolled(book, *one) for one in (("anna", ONE), ("bob", f"{ONE}:8443"), ("carl", f"{TWO}:8443")))
    policy = ApproverPolicy("oncall", 2, 2)
    assert (follow(book, policy, anna, bob), follow(book, policy, bob, carl)) == ("silent", "approve")
