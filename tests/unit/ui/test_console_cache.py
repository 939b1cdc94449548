"""Tests for the console's cache: cached calls, votes and the shutdown."""

from __future__ import annotations

import asyncio
import contextlib
import time
from collections.abc import AsyncIterator
from types import SimpleNamespace
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest
from msgspec import structs
from tests.support.protocol.recorder import make_genesis

from replication.api.messages.audit import AuditHead
from replication.api.messages.cluster import PinnedKey
from replication.api.messages.voting import GetProposalRequest, ProposalInfo
from replication.consensus.model import Decision, ProposalStatus, VoteValue
from replication.errors import RemoteError, UnavailableError
from replication.protocol.verify.epochs import EpochChain
from replication.ui.console.cache import ConsoleCache

EPOCHS = EpochChain(make_genesis())


class CancellationSwallowingClient:
    """A fake client whose calls swallow the first cancellation, as a call that completes at that moment can."""

    def epoch_chain(self) -> EpochChain:
        return EPOCHS

    def __getattr__(self, name: str) -> Any:
        async def call(*_: object, **__: object) -> AuditHead:
            with contextlib.suppress(asyncio.CancelledError):
                await asyncio.sleep(600)
            await asyncio.sleep(600)
            raise AssertionError

        return call


def test_console_cache_shuts_down_despite_swallowed_cancellation() -> None:
    async def work() -> None:
        async with asyncio.timeout(60), ConsoleCache(CancellationSwallowingClient(), "node-1").running():  # type: ignore[arg-type]  # a stand-in
            await asyncio.sleep(0)

    asyncio.run(work())


def test_shadow_mode_claimed_by_one_node_is_not_shown() -> None:
    cache = ConsoleCache(CancellationSwallowingClient(), "node-1")  # type: ignore[arg-type]  # a stand-in
    claim: Any = SimpleNamespace(policy=SimpleNamespace(shadow_agents=("support",)))
    cache.statuses = {"node-1": claim}
    assert not cache.shadow_agents
    cache.statuses = {"node-1": claim, "node-4": claim}
    assert cache.shadow_agents


CALL = ProposalInfo("prop-0001", "node-1", "permit", "a", {}, ProposalStatus.OPEN, Decision.PENDING, "", "", 0, 0, 0, 0)


def test_with_calls_after_erasure_omits_the_arguments(monkeypatch: pytest.MonkeyPatch) -> None:
    approved = structs.replace(CALL, status=ProposalStatus.DECIDED, decision=Decision.APPROVED, verified=True)
    listed = structs.replace(approved, evidence=None, created_ms=time.time_ns() // 10**6)
    stored = [structs.replace(listed, evidence={"to": "ACME"})]

    async def call(*_: object, **__: object) -> ProposalInfo:
        return stored[-1]

    client: Any = SimpleNamespace(epoch_chain=lambda: EPOCHS, read=call)
    cache = ConsoleCache(client, "node-1")
    assert asyncio.run(cache.with_calls([listed]))[0].evidence == {"to": "ACME"}
    stored.append(listed)
    a_day_later = time.time_ns() + 86_400 * 10**9
    monkeypatch.setattr(time, "time_ns", lambda: a_day_later)
    assert asyncio.run(cache.with_calls([listed]))[0].evidence is None


@pytest.mark.parametrize(
    ("own_node", "targets", "shown", "allows_vote"),
    [
        (None, "forged true true", "true", True),
        (None, "forged true", "forged", False),
        ("node-2", "forged true", "true", True),
        ("node-4", "forged", "forged", False),
    ],
)
def test_ask_without_a_quorum_allows_a_vote_only_on_the_word_of_the_own_node_or_enough_voters(
    own_node: str | None, targets: str, shown: str, *, allows_vote: bool
) -> None:
    answers = {f"node-{number}": structs.replace(CALL, target=name) for number, name in enumerate(targets.split(), 1)}

    async def read(_request: object, node: str = "node-1", **_: object) -> ProposalInfo:
        return answers[node]

    client: Any = SimpleNamespace(epoch_chain=lambda: EPOCHS, read=read)
    cache = ConsoleCache(client, own_node)
    cache.statuses = dict.fromkeys(answers, SimpleNamespace())
    started = time.monotonic()
    proposal = asyncio.run(cache.ask(GetProposalRequest(CALL.id)))
    assert (proposal.target, proposal.verified, cache.is_verified(started)) == (shown, allows_vote, False)


def test_submit_vote_for_a_node_that_is_down_reports_it_and_does_not_retry() -> None:
    instructed = list[str]()

    async def vote(_id: str, _value: VoteValue, _reason: str, digest: str, node: str) -> ProposalInfo:
        assert digest == CALL.digest
        instructed.append(node)
        if node == "node-2":
            raise UnavailableError("down")
        return CALL

    async def work() -> None:
        client: Any = SimpleNamespace(epoch_chain=lambda: EPOCHS, vote=vote)
        cache = ConsoleCache(client, None)
        cache.open = (CALL,)
        await cache.submit_vote(CALL, ["node-1", "node-2"], VoteValue.APPROVE, "")
        submitted = cache.submitted_vote(CALL)
        assert submitted is not None
        assert (instructed, list(submitted.problems)) == (["node-1", "node-2"], ["node-2"])
        assert asyncio.all_tasks() == {asyncio.current_task()}

    asyncio.run(work())


def refused_vote(error: Exception) -> ConsoleCache:
    """Return a cache through which an approval of `CALL` for node-1 and node-2 has failed."""
    client: Any = Mock(epoch_chain=lambda: EPOCHS, vote=AsyncMock(side_effect=error))
    cache = ConsoleCache(client, None)
    asyncio.run(cache.submit_vote(CALL, ["node-1", "node-2"], VoteValue.APPROVE, ""))
    return cache


def test_problem_of_a_vote_lasts_until_the_audit_log_has_that_voters_vote() -> None:
    cache = refused_vote(UnavailableError("down"))

    def problems(**values: str) -> list[str] | None:
        votes = tuple(Mock(voter_id=name.replace("_", "-"), value=value) for name, value in values.items())
        submitted = cache.submitted_vote(structs.replace(CALL, votes=votes))
        return submitted and list(submitted.problems)

    assert problems(node_3="approve") == ["node-1", "node-2"]
    assert problems(node_1="approve") == ["node-2"]
    assert problems(node_1="approve", node_2="reject") is None, "node-2 was given a final vote in another way"


def test_refusal_of_the_consoles_key_lasts_until_the_node_pins_another_key(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("_matches_epoch", "merge", "set_absent"):
        monkeypatch.setattr(f"replication.ui.console.cache.{name}", Mock())
    cache = refused_vote(RemoteError("not pinned", reason="VOTE_NOT_ALLOWED"))
    cache._set_statuses({"node-1": Mock(pinned_keys=())})
    assert (cache.forbidden_reason, cache.submitted_vote(CALL).problem) == ("not pinned", "not pinned")
    cache._set_statuses({"node-1": Mock(pinned_keys=(PinnedKey("carol", "0" * 64),))})
    assert (cache.forbidden_reason, cache.submitted_vote(CALL)) == ("", None)


def test_entries_of_ordinary_tool_calls_do_not_make_the_cache_read_the_proposals_again() -> None:
    stale = dict[str, bool]()

    async def watch(_size: int) -> AsyncIterator[object]:
        for event_type in ("charge", "vote", "verdicts", "tally"):
            cache._is_stale.clear()
            yield SimpleNamespace(event_type=event_type, proposal_id="prop-0001", data={})
            stale[event_type] = cache._is_stale.is_set()
        raise asyncio.CancelledError

    client: Any = SimpleNamespace(epoch_chain=lambda: EPOCHS, audit_head=AsyncMock(), watch=watch)
    cache = ConsoleCache(client, None)
    with pytest.raises(asyncio.CancelledError):
        asyncio.run(cache._watch_audit_log())
    assert stale == {"charge": False, "vote": True, "verdicts": False, "tally": True}
