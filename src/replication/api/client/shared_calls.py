"""Sends concurrent proposals in one gRPC call, because a call costs as much as a third of a decision.

The call is only an envelope. Each caller checks its own reply, and sends its request again by itself if it gets none,
so all errors, all failover and all long waits come from `Propose`.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final, NamedTuple

from replication.api.client.failover import within_patience
from replication.api.client.replies import CallTerms, CallTurn, NodeReply
from replication.api.client.transport import Transport, has_call_id
from replication.api.convert import to_message
from replication.api.heights import HEIGHTS_VERSION, PROOF_ALONE
from replication.api.messages.voting import MAX_SHARED_REQUESTS, ProposeManyRequest, ProposeRequest
from replication.api.methods import CALLS
from replication.errors import ReplicationError

MAX_SHARED_BYTES: Final = 64 * 1024
"""The size of the requests at which a call takes no more. With the largest request, it stays below a node's limit."""

_PROPOSE: Final = CALLS[ProposeRequest]


class SharedReply(NamedTuple):
    """The outcome of a shared call for one request.

    Attributes:
        voter: The voter that may have the request, or "" if the call has failed.
        reply: The voter's reply, or None if the request must be sent again.
        is_stalled: Whether the voter has used up the client's patience.
    """

    voter: str
    reply: NodeReply | None
    is_stalled: bool


class _Member(NamedTuple):
    request: ProposeRequest
    seconds: float
    outcome: asyncio.Future[SharedReply | None]


class SharedCalls:
    """Joins the proposals that one client makes in the same iteration of the event loop."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport
        self._waiting: dict[tuple[str | None, bool], list[_Member]] = {}
        """The proposals of this iteration, by their `node` and by whether they wait for the decision."""
        self._calls: dict[asyncio.Task[None], list[_Member]] = {}

    async def send(self, request: ProposeRequest, seconds: float, node: str | None) -> SharedReply | None:
        """Send a proposal together with others. If there are none, send nothing and return None."""
        epoch = self._transport.epoch
        if epoch is None or epoch.rules.protocol_version < HEIGHTS_VERSION or has_call_id():
            return None
        loop = asyncio.get_running_loop()
        if not self._waiting:
            loop.call_soon(self._depart)
        member = _Member(request, seconds, loop.create_future())
        self._waiting.setdefault((node, request.wait_for_decision), []).append(member)
        try:
            return await member.outcome
        except asyncio.CancelledError:
            for call, members in self._calls.items():
                if all(other.outcome.cancelled() for other in members):
                    call.cancel()
            raise

    def _depart(self) -> None:
        waiting, self._waiting = self._waiting, {}
        for (node, _), group in waiting.items():
            members = [member for member in group if not member.outcome.done()]
            while len(members) > 1:
                encoded, size = list[bytes](), 0
                for member in members[:MAX_SHARED_REQUESTS]:
                    if size < MAX_SHARED_BYTES:
                        encoded.append(to_message(member.request, _PROPOSE.request_message).SerializeToString())
                        size += len(encoded[-1])
                taken, members = members[: len(encoded)], members[len(encoded) :]
                call = asyncio.create_task(self._call(taken, ProposeManyRequest(tuple(encoded)), node))
                self._calls[call] = taken
                call.add_done_callback(self._calls.pop)
            for member in members:
                member.outcome.set_result(None)

    async def _call(self, members: list[_Member], request: ProposeManyRequest, node: str | None) -> None:
        transport = self._transport
        seconds = min(member.seconds for member in members)
        turn = CallTurn(is_brief=True, share=0.5 if members[0].request.wait_for_decision else 1.0)
        voter, is_stalled, responses = "", False, dict[int, bytes]()
        try:
            with suppress(ReplicationError):
                sending = transport.reply(request, seconds, node, CallTerms(transport.height, PROOF_ALONE), turn)
                reply = await within_patience(transport, sending, turn, seconds / 2)
                responses = dict(enumerate(reply.value.responses)) if reply else {}
                voter, is_stalled = turn.voter, reply is None
        finally:
            for index, member in enumerate(members):
                if not member.outcome.done():
                    own = NodeReply(voter, _PROPOSE, responses[index]) if responses.get(index) else None
                    member.outcome.set_result(SharedReply(voter, own, is_stalled))
