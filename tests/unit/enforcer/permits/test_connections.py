"""Tests of the permits for connections, with a real enforcer and a real voter in this process."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import AsyncExitStack, closing
from pathlib import Path
from typing import Any
from unittest.mock import AsyncMock, Mock

import pytest

from agent_consensus.calls import ToolCall
from agent_consensus.pending import PendingCall
from replication._util.codec import encode
from replication.api import messages
from replication.enforcer.permits.connections import MAX_OPEN_REVIEWS, ConnectionPermits
from replication.enforcer.permits.store import Scope
from replication.errors import InvalidToolCallError, PermitDeniedError, PermitUnavailableError, ReviewExpiredError
from replication.protocol.schema.connections import CONNECT, DESTINATION, PRIVATE_ADDRESS, Destination
from replication.protocol.schema.restrictions import Restriction
from replication.testing._node import InProcessNode
from replication.testing._sidecar import _InProcessEnforcer
from replication.testing._thread import LoopThread

AGENT = "coder"
LISTED, NEW, PRIVATE = map(Destination.parse, ("listed.example:443", "new.example:443", "10.0.0.1:80"))
DAY_MS = 86_400_000


class Run:
    """One run of a program, with its voter and its enforcer."""

    def __init__(self, node: InProcessNode, enforcer: _InProcessEnforcer) -> None:
        self.node = node
        self.enforcer = enforcer
        self.reviews = asyncio.Queue[PendingCall]()
        self.permits = ConnectionPermits(enforcer, AGENT, lambda _, call: self.reviews.put_nowait(call))
        self.require = self.permits.require

    async def pending(self, destination: Destination = NEW) -> tuple[asyncio.Task[None], PendingCall]:
        """Start a connection that must go to review."""
        waiting = asyncio.create_task(self.require(destination))
        review = asyncio.create_task(self.reviews.get())
        await asyncio.wait([waiting, review], return_when=asyncio.FIRST_COMPLETED)
        assert not waiting.done()
        return waiting, review.result()

    async def approved(self) -> None:
        waiting, call = await self.pending()
        await self.node.decide_call(call, "approve", "")
        await waiting


Scenario = Callable[[Run], Coroutine[Any, Any, None]]
Play = Callable[..., None]


@pytest.fixture
def play(tmp_path: Path) -> Play:
    """Return a function that runs a scenario under a policy file that lists `LISTED`, and has further settings."""

    async def start(scenario: Scenario, cleanup: AsyncExitStack) -> None:
        node = InProcessNode(tmp_path, cleanup)
        await node.start()
        run = Run(node, _InProcessEnforcer(node))
        cleanup.push_async_callback(run.enforcer.close)
        cleanup.push_async_callback(run.permits.close)
        await asyncio.wait_for(scenario(run), 30)

    def play(scenario: Scenario, settings: str = "") -> None:
        (tmp_path / "policy.toml").write_text(f'hosts = ["{LISTED}"]\n{settings}')
        with closing(LoopThread()) as thread:
            thread.run(start(scenario, thread.cleanup))

    return play


@pytest.mark.parametrize(
    "settings",
    [
        'mode = "shadow"',
        'tools."*" = { reads = true, skip = ["origin"], known = { "*" = ["*"] } }',
        'context = ["user"]\nunlabeled = "deny"\ntools."*".deny = true',
        'tools."*" = { limit = { max = 1, window = "1h" }, approvers = { group = "finance", count = 2 } }',
    ],
)
def test_connection_under_any_other_setting_depends_only_on_hosts(play: Play, settings: str) -> None:
    async def scenario(run: Run) -> None:
        await run.require(LISTED)
        await run.require(LISTED)
        with pytest.raises(PermitDeniedError):
            await run.require(PRIVATE, listed_only=True)
        with pytest.raises(InvalidToolCallError):
            await run.require(Destination(f"ghp_{'a1' * 18}.example", 443))
        waiting, call = await run.pending()
        await run.node.decide_call(call, "approve", "")
        await waiting
        assert len((await run.node.call(messages.GetProposalRequest(call.proposal_id))).approvals) == 1

    play(scenario, settings)


def test_voter_that_judges_a_pending_connection_again_reads_only_hosts(play: Play) -> None:
    async def scenario(run: Run) -> None:
        waiting, call = await run.pending()
        (item,) = run.node.state.open.values()
        voter = run.node._driver.core.local_voter
        voter._request_policy(item.proposal)  # A voter does this if it has missed the request.
        run.node._driver.wake()
        while voter.awaiting_policy:
            await asyncio.sleep(0.001)
        await run.node.decide_call(call, "approve", "")
        await waiting

    play(scenario, 'unlabeled = "deny"')


def test_many_connections_share_one_review_that_lasts_for_one_run(play: Play) -> None:
    async def scenario(run: Run) -> None:
        others = asyncio.gather(*(run.require(NEW) for _ in range(20)))
        impatient, call = await run.pending()
        impatient.cancel()
        await run.node.decide_call(call, "approve", "")
        await others
        await run.node.advance(30 * DAY_MS)
        await run.require(NEW)
        assert run.reviews.empty()
        with pytest.raises(PermitDeniedError):
            await run.require(NEW, listed_only=True)
        await Run(run.node, run.enforcer).approved()

    play(scenario)


def test_denial_in_review_lasts_but_an_expiry_does_not(play: Play) -> None:
    async def scenario(run: Run) -> None:
        waiting, _ = await run.pending()
        await run.node.advance(run.node.state.epoch.rules.call_submission_ms + 1000)
        with pytest.raises(ReviewExpiredError):
            await waiting
        waiting, call = await run.pending()
        await run.node.decide_call(call, "reject", "unknown host")
        for attempt in waiting, run.require(NEW):
            with pytest.raises(PermitDeniedError, match=f"^no permit: {call.proposal_id} .*unknown host"):
                await attempt

    play(scenario)


def test_grant_ends_a_review_and_applies_until_its_end(play: Play) -> None:
    async def scenario(run: Run) -> None:
        waiting, call = await run.pending()
        (offer,) = (await run.node.call(messages.GetProposalRequest(call.proposal_id))).grant_offers
        assert offer.grant.key == (AGENT, AGENT, CONNECT, DESTINATION, f'"{NEW}"')
        await run.node.grant(AGENT, CONNECT, DESTINATION, str(NEW), DAY_MS)
        await run.require(NEW)
        await waiting
        assert not run.node.state.open
        await run.node.advance(DAY_MS)
        await run.approved()

    play(scenario)


def test_private_address_is_denied_despite_grants_and_never_counted(play: Play) -> None:
    async def scenario(run: Run) -> None:
        for argument in DESTINATION, PRIVATE_ADDRESS:
            await run.node.grant(AGENT, CONNECT, argument, str(PRIVATE), DAY_MS)
        with pytest.raises(PermitDeniedError):
            await run.require(PRIVATE, listed_only=True)
        await run.enforcer.admit(ToolCall(agent=AGENT, tool="read", arguments=b"{}"))

    play(scenario, 'quarantine.threshold = 1\ntools.read = { reads = true, deny = "refusals > 0" }')


@pytest.mark.parametrize("restriction", [None, Restriction(deny=(CONNECT,)), Restriction(deny=("*",))])
def test_hold_overrides_hosts_and_approvals(play: Play, restriction: Restriction | None) -> None:
    async def scenario(run: Run) -> None:
        await run.approved()
        action = "restrict" if restriction else "quarantine"
        await run.node.call(
            messages.ProposeRequest("1", action, AGENT, wait_for_decision=True, restriction=restriction)
        )
        for destination in LISTED, NEW:
            with pytest.raises(PermitDeniedError):
                await run.require(destination)

    play(scenario, 'proposal = [{ when = "true", vote = "approve", reason = "test" }]')


def test_open_reviews_are_bounded_and_withdrawn_at_exit(play: Play) -> None:
    async def scenario(run: Run) -> None:
        waiting = [(await run.pending(Destination(NEW.host, port + 1)))[0] for port in range(MAX_OPEN_REVIEWS)]
        with pytest.raises(PermitUnavailableError):
            await run.require(NEW)
        await run.require(LISTED)
        await run.permits.close()
        assert not run.node.state.open
        for attempt in *waiting, run.require(LISTED):
            with pytest.raises(PermitUnavailableError):
                await attempt

    play(scenario)


def test_connections_beyond_the_rate_wait(play: Play) -> None:
    async def scenario(run: Run) -> None:
        try_acquire = Mock(side_effect=[False, False, True])
        run.permits._rate = Mock(try_acquire=try_acquire)
        await run.require(LISTED)
        assert try_acquire.call_count == 3

    play(scenario)


def test_tool_call_cannot_request_see_withdraw_or_redeem_a_connection(play: Play) -> None:
    async def scenario(run: Run) -> None:
        waiting, call = await run.pending()
        twin = ToolCall(
            agent=AGENT, tool=CONNECT, arguments=encode(call.arguments), idempotency_key=call.idempotency_key
        )
        with pytest.raises(InvalidToolCallError):
            await run.enforcer.admit(twin)
        assert await run.enforcer.feed.calls(Scope(AGENT, AGENT), 0) == []
        await run.enforcer.pending.withdraw(twin)
        await run.enforcer.pending.abandon(Scope(AGENT, AGENT, request=call.id))
        await run.node.decide_call(call, "approve", "")
        await waiting

    play(scenario)


def test_connection_with_a_recorder_is_not_recorded(play: Play) -> None:
    async def scenario(run: Run) -> None:
        recorder = run.node._permits.pipeline._recorder = Mock(close=AsyncMock())
        await run.require(LISTED)
        recorder.add.assert_not_called()

    play(scenario)
