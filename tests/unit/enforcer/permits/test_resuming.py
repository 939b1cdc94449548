"""Resuming a pending call after time has passed, on the real sidecar and one voter in this process."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from tests.support.protocol.sample_secrets import TOKEN

from agent_consensus import Permit, PermitClient
from agent_consensus.errors import AlreadyResumedError, PermitPendingError, ReviewExpiredError
from replication.protocol.schema.masks import mask_id
from replication.testing import InProcessClient

ADDRESS = "carrier@example.com"


@pytest.fixture
def permits(tmp_path: Path) -> Iterator[InProcessClient]:
    policy = tmp_path / "policy.toml"
    policy.write_text('[tools.send]\ncontent = ["body"]\n')
    with InProcessClient(policy) as client:
        with pytest.raises(PermitPendingError):
            send(client)
        yield client


def send(permits: PermitClient, **options: Any) -> Permit:
    return permits.permit("clerk", "send", {"to": ADDRESS}, **{"idempotency_key": "k", "wait": False, **options})


def test_expired_review_is_delivered_until_it_is_resumed_and_starts_no_other(permits: InProcessClient) -> None:
    for downtime in ("23h", "1m"):
        permits.advance(downtime)
        assert [call.status for call in permits.decisions("clerk", wait=False)] == ["expired"]
    for _ in range(2):
        with pytest.raises(ReviewExpiredError):
            send(permits)
    assert permits.pending("clerk") == []


def test_resumes_after_a_lapsed_approval_run_a_now_allowed_call_once(permits: InProcessClient) -> None:
    permits.approve(*permits.pending("clerk"))
    permits.grant("clerk", "send", "to", ADDRESS)
    permits.advance("2h")
    send(permits)
    with pytest.raises(AlreadyResumedError):
        send(permits)


def test_decision_is_withheld_between_the_requests_of_a_waiting_caller(
    permits: InProcessClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("replication.enforcer.permits.feed.RECHECK_SECONDS", 3600)
    with pytest.raises(PermitPendingError) as pending:
        send(permits, wait=0.1)
    permits.approve(pending.value.call)
    assert list(permits.decisions("clerk", wait=False)) == []


def test_resume_that_another_overtakes_opens_no_review(
    permits: InProcessClient, monkeypatch: pytest.MonkeyPatch
) -> None:
    permits.approve(*permits.pending("clerk"))
    send(permits)
    # The slower request looked for the call before the faster one had stored it.
    monkeypatch.setattr("replication.testing._sidecar._MemoryStore.may_contain", lambda *_: False)
    with pytest.raises(AlreadyResumedError):
        send(permits)
    assert permits.pending("clerk") == []


@pytest.mark.parametrize("name", [TOKEN, mask_id(TOKEN)], ids=["secret", "mask"])
def test_ids_with_a_secret_are_masked_and_still_find_the_call(permits: InProcessClient, name: str) -> None:
    with pytest.raises(PermitPendingError):
        send(permits, conversation=TOKEN, idempotency_key=TOKEN)
    [call] = permits.pending("clerk", name)
    assert TOKEN not in repr(call)
    permits.approve(call)
    send(permits, conversation=name, idempotency_key=name)
    with pytest.raises(AlreadyResumedError):
        send(permits, conversation=TOKEN, idempotency_key=TOKEN)
