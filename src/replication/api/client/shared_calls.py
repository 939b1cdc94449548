"""Sends concurrent proposals in one gRPC call, because a call costs as much as a third of a decision.

The call is only an envelope. Each caller checks its own reply, and sends its request again by itself if it gets none,
so all errors, all failover and all long waits come from `Propose`.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Final, NamedTuple

from replication._util.tasks import keep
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
    """The outcome of a shared call to `voter` for one request. `reply` is None if the request must be sent again."""

    voter: str
    reply: NodeReply | None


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
        self._tasks: set[asyncio.Task[None]] = set()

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
        return await member.outcome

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
                call = self._call(members[: len(encoded)], ProposeManyRequest(tuple(encoded)), node)
                keep(self._tasks, asyncio.create_task(call))
                del members[: len(encoded)]
            for member in members:
                member.outcome.set_result(None)

    async def _call(self, members: list[_Member], request: ProposeManyRequest, node: str | None) -> None:
        transport = self._transport
        seconds = min(member.seconds for member in members)
        turn = CallTurn(is_brief=True, share=0.5 if members[0].request.wait_for_decision else 1.0)
        responses: dict[int, bytes] = {}
        try:
            with suppress(ReplicationError):
                sending = transport.reply(request, seconds, node, CallTerms(transport.height, PROOF_ALONE), turn)
                if reply := await within_patience(transport, sending, turn, seconds / 2):
                    responses = dict(enumerate(reply.value.responses))
        finally:
            for index, member in enumerate(members):
                if not member.outcome.done():
                    own = NodeReply(turn.voter, _PROPOSE, responses[index]) if responses.get(index) else None
                    member.outcome.set_result(SharedReply(turn.voter, own))
