"""Redeeming permits: a permit is valid once, for one tool call and one audience, and for a short time."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from msgspec import Raw
from msgspec.structs import replace
from tests.support.ledger_builder import LedgerBuilder
from tests.support.permits import permit_for, request_for
from tests.support.status_lists import build_status_list_files, write_status_list

from replication.errors import AgentBlockedError, VerificationError
from replication.gate.gate import Gate
from replication.permits import client
from replication.permits.client import RedemptionStore
from replication.schema.epochs import Replace
from replication.schema.permits import Permit, PermitRequest


class Bank(LedgerBuilder):
    """A cluster with an enforcement point named "bank", which shares its clock and restarts before each redemption."""

    directory: Path

    def store_after_restart(self) -> RedemptionStore:
        write_status_list(build_status_list_files(self), self.directory / "gate")
        return RedemptionStore("bank", Gate(self.genesis, self.directory / "gate"), self.directory / "taken.db")

    def request(self, **other: Any) -> PermitRequest:
        self.now_ms += 1
        return request_for(self.genesis.cluster, self.now_ms, **{"audience": "bank", **other})

    def permit(self, granted_by: str, action: str = "permit", reject: bool = False, **other: Any) -> Permit:
        request = self.request(**other)
        if granted_by == "rules":
            return permit_for(self, request)
        self.decide(action, evidence=request.evidence, reject=reject)
        return Permit(request, {}, self.certificate(self.store.state.proposals).decode())

    def assert_rejects(self, permit: Permit, message: str) -> None:
        with pytest.raises((VerificationError, AgentBlockedError), match=message):
            self.store_after_restart().redeem(permit)


@pytest.fixture
def bank(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fast_signatures: None) -> Bank:
    bank = Bank()
    bank.directory = tmp_path
    monkeypatch.setattr(client, "_now_ms", lambda: bank.now_ms)
    bank.store_after_restart()
    return bank


both_permit_kinds = pytest.mark.parametrize("granted_by", ["rules", "review"])


@both_permit_kinds
def test_permit_is_redeemed_only_once_despite_restart_or_lost_store(bank: Bank, granted_by: str) -> None:
    permit = bank.permit(granted_by)
    bank.store_after_restart().redeem(permit)
    bank.assert_rejects(permit, "already been redeemed")
    bank.assert_rejects(
        replace(permit, request=replace(permit.request, requested_ms=1)), "already been redeemed|0 voters"
    )
    bank.assert_rejects(bank.permit("review", call_id=permit.request.call_id), "already been redeemed")
    (bank.directory / "taken.db").unlink()
    bank.assert_rejects(permit, "may already have been redeemed")


@both_permit_kinds
def test_redeem_rejects_permit_for_different_call_or_audience(bank: Bank, granted_by: str) -> None:
    permit = bank.permit(granted_by)
    for other in ({"arguments": Raw(b'{"amount":9000}')}, {"agent": "b"}, {"tool": "t"}, {"call_id": "again"}):
        bank.assert_rejects(replace(permit, request=replace(permit.request, **other)), "0 voters|another call")
    for audience in ("shop", None):
        theirs = bank.permit(granted_by, audience=audience)
        bank.assert_rejects(theirs, "audience is not bank")
        bank.assert_rejects(replace(theirs, request=replace(theirs.request, audience="bank")), "0 voters|another call")


@pytest.mark.parametrize(("granted_by", "life_ms"), [("rules", 30_000), ("review", 3_600_000)])
def test_redeem_rejects_expired_or_future_permit(bank: Bank, granted_by: str, life_ms: int) -> None:
    permit = bank.permit(granted_by)
    given_ms = bank.now_ms
    for bank.now_ms, message in ((given_ms - 5001, "future"), (given_ms + life_ms + 1, "expired")):
        bank.assert_rejects(permit, message)
    bank.now_ms -= 1
    bank.store_after_restart().redeem(permit)


@both_permit_kinds
def test_redeem_rejects_permit_of_quarantined_agent(bank: Bank, granted_by: str) -> None:
    permit = bank.permit(granted_by)
    bank.decide("quarantine")
    bank.assert_rejects(permit, "quarantine")


@both_permit_kinds
def test_redeem_ignores_signatures_of_replaced_voters(bank: Bank, granted_by: str) -> None:
    permit = bank.permit(granted_by)
    for old, new in (("m2", "x1"), ("m3", "x2")):
        bank.change(Replace(old, bank.voter(new)))
    bank.assert_rejects(permit, "1 voters|still voters")


def test_redeem_rejects_permit_that_the_cluster_did_not_approve_for_this_call(bank: Bank) -> None:
    for values in ("allow allow", "allow allow review review", "allow allow deny"):
        bank.assert_rejects(permit_for(bank, bank.request(), values), "2 voters")
    permit = bank.permit("rules")
    bank.assert_rejects(replace(permit, verdicts=dict.fromkeys(bank.epoch.ids, permit.verdicts["m1"])), "1 voters")
    bank.assert_rejects(bank.permit("rules", cluster="cd" * 32), "another cluster")
    bank.assert_rejects(bank.permit("review", reject=True), "rejected")
    bank.assert_rejects(bank.permit("review", action="restrict"), "another call")
