"""Tests of `verify_certificate` with forged decision certificates and retired keys."""

from __future__ import annotations

import json
from collections import Counter
from functools import cache
from typing import Any

import pytest
from msgspec.structs import replace
from tests.support.protocol.ledger_builder import LedgerBuilder, certify, sample_ledger
from tests.support.values import changed_at, leaves, other_values

from replication._util.codec import decode, encode
from replication._util.errors import MalformedError
from replication.errors import VerificationError
from replication.protocol.crypto.merkle import merkle_root
from replication.protocol.schema.blocks import Commit
from replication.protocol.schema.epochs import Add, Remove
from replication.protocol.schema.tally import Tally
from replication.protocol.verify.certificate import DecisionCertificate
from replication.verify import EpochChain, verify_certificate, verify_export

BESIDE = ("entry", "proposed_ms")
"""The tally fields that only the full audit log can prove."""


pytestmark = pytest.mark.usefixtures("fast_signatures")
"""Thousands of certificates are signed here."""


@cache
def builder() -> LedgerBuilder:
    return sample_ledger()


@cache
def certificates() -> list[DecisionCertificate]:
    numbers = range(1, builder().store.state.proposals + 1)
    return [decode(builder().certificate(number).strip(), DecisionCertificate) for number in numbers]


def passes(candidate: DecisionCertificate, known: EpochChain | None = None) -> bool:
    try:
        verify_certificate(encode(candidate), builder().genesis, known)
    except VerificationError:
        return False
    return True


def is_same(candidate: DecisionCertificate, original: DecisionCertificate) -> bool:
    """Return whether two certificates are equal, except for a removed disclosure that the report shows as None."""
    if candidate != original and candidate == replace(original, disclosure=None):
        return verify_certificate(encode(candidate), builder().genesis).evidence is None
    return candidate == original


def test_verify_certificate_with_genuine_certificate_reports_its_decision() -> None:
    for certificate in certificates():
        report = verify_certificate(encode(certificate), builder().genesis)
        tally = certificate.tally.data
        assert isinstance(tally, Tally)
        assert (report.decision, report.cause) == (tally.decision, tally.cause)
        assert isinstance(certificate.commit.record, Commit)
        assert report.height == certificate.commit.record.height
        assert report.authorizes == (tally.decision == "approved")


def test_verify_certificate_with_any_value_changed_fails() -> None:
    """No value in a decision certificate can be changed without the keys of a quorum."""
    tried: Counter[Any] = Counter()
    for certificate in certificates():
        document = json.loads(encode(certificate))
        for path, value in leaves(document):
            place = tuple(key for key in path if not isinstance(key, int))
            if not path or tried[place] >= 2:
                continue
            tried[place] += 1
            for new in other_values(value, set()):
                try:
                    forged = decode(encode(changed_at(document, path, new)), DecisionCertificate)
                except MalformedError:
                    continue
                assert is_same(forged, certificate) or not passes(forged), (path, value, new)
    print(f"places in a certificate: {len(tried)}")
    assert len(tried) > 100


@pytest.mark.slow
def test_verify_certificate_with_field_from_another_decision_fails() -> None:
    for first in certificates():
        for other in certificates():
            for name in DecisionCertificate.__struct_fields__:
                forged = replace(first, **{name: getattr(other, name)})
                assert is_same(forged, first) or name == "epochs" or not passes(forged), name


def test_verify_certificate_rejects_signed_tally_that_contradicts_votes() -> None:
    """Even a quorum of voters cannot certify a decision that the votes do not support."""
    for certificate in certificates():
        tally = certificate.tally.data
        header = certificate.commit.record.header
        assert isinstance(tally, Tally)
        for path, value in leaves(json.loads(encode(tally))):
            if not path:
                continue
            for new in other_values(value, {"approved", "rejected", "settled", "window"}):
                try:
                    forged_tally = decode(encode(changed_at(json.loads(encode(tally)), path, new)), Tally)
                except MalformedError:
                    continue
                if forged_tally == tally or path[-1] in BESIDE or path[0] == "excluded":
                    continue
                entry = replace(certificate.tally, data=forged_tally)
                root = merkle_root([bytes.fromhex(entry.hash)]).hex()
                signed = certify(replace(header, entries=root), builder().epochs[header.epoch], builder().keys)
                forged = replace(certificate, tally=entry, index=0, size=1, path=(), commit=signed)
                assert not passes(forged), (path, value, new)


def test_verify_certificate_with_fewer_signers_than_quorum_fails() -> None:
    certificate = certificates()[0]
    header = certificate.commit.record.header
    epoch = builder().epochs[header.epoch]
    for signers in (epoch.ids[: epoch.quorum - 1], ("x1", "x2", "x3", "m1"), epoch.ids[:1]):
        keys = {**builder().keys}
        assert not passes(replace(certificate, commit=certify(header, epoch, keys, signers)))
    assert passes(replace(certificate, commit=certify(header, epoch, builder().keys, epoch.ids)))


# -------------------------------------------------------------------------------------------------- voters that change


def test_verify_certificate_rejects_retired_keys_if_later_epoch_is_known() -> None:
    """The voters of epoch 0 are replaced one by one. Later an attacker holds all their old keys."""
    old = LedgerBuilder()
    first = old.decide()
    genesis = old.genesis
    keys = old.keys
    old.change(Add(old.voter("x1")))
    old.block(old.rejoin("x1"))
    old.change(Remove("m1"))
    last = old.decide("release", "agent-7", by="x1")
    known = EpochChain(genesis)
    assert verify_certificate(old.certificate(4), genesis, known).digest == last.digest
    assert known.latest.ids == ("m2", "m3", "m4", "x1")

    forged = LedgerBuilder()
    forged.keys = keys
    forged.now_ms = old.now_ms
    forged.decide("terminate", "agent-8")
    forged.decide("terminate", "agent-9")
    early = forged.certificate(1)
    late = forged.certificate(2)
    assert verify_certificate(late, genesis).authorizes, "the genesis file alone cannot reveal the forgery"
    forged_heights = [verify_certificate(raw, genesis).height for raw in (early, late)]
    assert forged_heights == [1, 2]
    with pytest.raises(VerificationError, match="retired keys"):
        verify_certificate(late, genesis, known)
    assert verify_certificate(old.certificate(1), genesis, known).digest == first.digest


def test_verifier_with_conflicting_epoch_histories_rejects_the_second() -> None:
    first = LedgerBuilder()
    other = LedgerBuilder()
    for book_, gone in ((first, "m1"), (other, "m2")):
        book_.change(Remove(gone))
        book_.decide(by="m3")
    known = EpochChain(first.genesis)
    verify_certificate(first.certificate(2), first.genesis, known)
    with pytest.raises(VerificationError, match=r"ended differently|retired keys"):
        verify_certificate(other.certificate(2), first.genesis, known)
    with pytest.raises(VerificationError, match=r"ended differently|retired keys"):
        verify_export(other.export(), first.genesis, known)


def test_epoch_chain_saved_to_file_is_restored_and_detects_corruption() -> None:
    known = EpochChain(builder().genesis)
    assert not known.learn(EpochChain(builder().genesis))
    verify_certificate(builder().certificate(builder().store.state.proposals), builder().genesis, known)
    again = EpochChain.read(known.text, builder().genesis)
    assert again.latest == known.latest == builder().epochs[known.latest.number]
    damaged = known.text.replace(b'"height":', b'"height":1', 1)
    with pytest.raises(VerificationError):
        EpochChain.read(damaged, builder().genesis)


def test_decision_certificate_does_not_grow_when_voter_rejoins_repeatedly() -> None:
    """Each rejoin ends an epoch, and a single voter could rejoin every minute."""
    builder = LedgerBuilder()
    builder.decide()
    before = len(builder.certificate(1))
    for number in range(20):
        builder.block(builder.rejoin("m1", f"{number:064x}"), after_ms=61_000)
    builder.decide()
    assert builder.epoch.number == 20
    known = EpochChain(builder.genesis)
    report = verify_certificate(builder.certificate(2), builder.genesis, known)
    assert (report.epoch, known.latest.number) == (20, 0)
    assert len(builder.certificate(2)) < 1.1 * before
    assert verify_export(builder.export(), builder.genesis).epoch == 20


def test_verify_certificate_with_missing_epoch_proof_fails() -> None:
    for certificate in certificates():
        for gone in range(len(certificate.epochs)):
            links = certificate.epochs[:gone] + certificate.epochs[gone + 1 :]
            assert not passes(replace(certificate, epochs=links))
