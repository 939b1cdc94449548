"""A permit holds for one call, for one audience, for a short time, once."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from msgspec import Raw
from msgspec.structs import replace
from tests.support.ledger_builder import LedgerBuilder
from tests.support.permits import permit_for, request_for
from tests.support.status_lists import files_of, write_list

from replication.gate.gate import Gate, GateClosedError
from replication.permits import client
from replication.permits.client import RedemptionStore
from replication.schema.epochs import Replace
from replication.schema.permits import Permit, PermitRequest
from replication.verify import VerificationError


class Bank(LedgerBuilder):
    """A cluster, and an audience on its clock, who restarts before each permit."""

    directory: Path

    def audience(self) -> RedemptionStore:
        write_list(files_of(self), self.directory / "gate")
        return RedemptionStore("bank", Gate(self.genesis, self.directory / "gate"), self.directory / "taken.db")

    def request(self, **other: Any) -> PermitRequest:
        self.now_ms += 1
        return request_for(self.genesis.cluster, self.now_ms, **{"audience": "bank", **other})

    def permit(self, by: str, action: str = "permit", reject: bool = False, **other: Any) -> Permit:
        request = self.request(**other)
        if by == "rules":
            return permit_for(self, request)
        self.decide(action, evidence=request.evidence, reject=reject)
        return Permit(request, {}, self.certificate(self.store.state.proposals).decode())

    def refuses(self, permit: Permit, why: str) -> None:
        with pytest.raises((VerificationError, GateClosedError), match=why):
            self.audience().take(permit)


@pytest.fixture
def bank(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fast_signatures: None) -> Bank:
    made = Bank()
    made.directory = tmp_path
    monkeypatch.setattr(client, "_now_ms", lambda: made.now_ms)
    made.audience()
    return made


either = pytest.mark.parametrize("by", ["rules", "review"])


@either
def test_it_is_taken_once_whatever_becomes_of_the_audience(bank: Bank, by: str) -> None:
    permit = bank.permit(by)
    bank.audience().take(permit)
    bank.refuses(permit, "taken before")
    bank.refuses(replace(permit, request=replace(permit.request, requested_ms=1)), "taken before|0 voters")
    bank.refuses(bank.permit("review", call_id=permit.request.call_id), "taken before")
    (bank.directory / "taken.db").unlink()
    bank.refuses(permit, "may have been taken")


@either
def test_it_is_for_one_call_and_one_audience(bank: Bank, by: str) -> None:
    permit = bank.permit(by)
    for other in ({"arguments": Raw(b'{"amount":9000}')}, {"agent": "b"}, {"tool": "t"}, {"call_id": "again"}):
        bank.refuses(replace(permit, request=replace(permit.request, **other)), "0 voters|another call")
    for audience in ("shop", None):
        theirs = bank.permit(by, audience=audience)
        bank.refuses(theirs, "not for bank")
        bank.refuses(replace(theirs, request=replace(theirs.request, audience="bank")), "0 voters|another call")


@pytest.mark.parametrize(("by", "life_ms"), [("rules", 30_000), ("review", 3_600_000)])
def test_it_has_a_short_life(bank: Bank, by: str, life_ms: int) -> None:
    permit = bank.permit(by)
    given_ms = bank.now_ms
    for bank.now_ms, why in ((given_ms - 5001, "future"), (given_ms + life_ms + 1, "expired")):
        bank.refuses(permit, why)
    bank.now_ms -= 1
    bank.audience().take(permit)


@either
def test_it_ends_with_a_quarantine(bank: Bank, by: str) -> None:
    permit = bank.permit(by)
    bank.decide("quarantine")
    bank.refuses(permit, "quarantine")


@either
def test_only_voters_of_now_count(bank: Bank, by: str) -> None:
    permit = bank.permit(by)
    for old, new in (("m2", "x1"), ("m3", "x2")):
        bank.change(Replace(old, bank.voter(new)))
    bank.refuses(permit, "1 voters|still voters")


def test_less_than_a_quorum_of_yes_is_no_permit(bank: Bank) -> None:
    for values in ("yes yes", "yes yes approvers approvers", "yes yes no"):
        bank.refuses(permit_for(bank, bank.request(), values), "2 voters")
    permit = bank.permit("rules")
    bank.refuses(replace(permit, verdicts=dict.fromkeys(bank.epoch.ids, permit.verdicts["m1"])), "1 voters")
    bank.refuses(bank.permit("rules", cluster="cd" * 32), "another cluster")
    bank.refuses(bank.permit("review", reject=True), "rejected")
    bank.refuses(bank.permit("review", action="restrict"), "another call")
