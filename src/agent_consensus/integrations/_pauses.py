"""What the integrations share about runs that pause for a review.

A **turn** is a part of a conversation that cannot end while one of its calls is paused. A model request in another turn
therefore shows that the conversation has moved on, and that no resume will ask for the call again. The call's step
names its turn, so any process can tell.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from hashlib import sha256
from typing import Any

import msgspec

from agent_consensus._http import logger
from agent_consensus.errors import PermitError, PermitPendingError
from agent_consensus.integrations._common import Enforcement
from agent_consensus.integrations._nesting import running_tool
from agent_consensus.pending import PendingCall
from agent_consensus.protocol import MAX_KEY_LENGTH


def conversation_of(name: object) -> str:
    """Return a framework's ID of a conversation unchanged, or its digest if the sidecar would not accept the ID."""
    text = str(name)
    return text if 0 < len(text) <= MAX_KEY_LENGTH and text.isprintable() else _digest(text)


def step_in(enforcement: Enforcement, turn: str, call: str) -> str:
    """Return the `ToolCall.step` for one call of a turn."""
    return f"{_digest(enforcement.agent)}/{_digest(turn)}/{_digest(call)}"


def payload_of(pending: PermitPendingError) -> dict[str, Any]:
    """Return a pending call and its message as JSON values, which every framework can save."""
    return {**msgspec.json.decode(msgspec.json.encode(pending.call)), "message": str(pending)}


def move_on(enforcement: Enforcement, conversation: str, turn: str = "") -> None:
    """Withdraw the calls that paused the other turns of a conversation. Call this before each model request."""
    client = enforcement.client
    if client is not None and conversation and running_tool.get() is None:
        with _logging_failure():
            for call in client.pending(enforcement.agent, conversation):
                if _is_abandoned(enforcement, call, turn):
                    client.withdraw(call)


async def amove_on(enforcement: Enforcement, conversation: str, turn: str = "") -> None:
    """Like `move_on`, without blocking the event loop."""
    client = enforcement.client
    if client is not None and conversation and running_tool.get() is None:
        with _logging_failure():
            for call in await client.apending(enforcement.agent, conversation):
                if _is_abandoned(enforcement, call, turn):
                    await client.awithdraw(call)


def _is_abandoned(enforcement: Enforcement, call: PendingCall, turn: str) -> bool:
    # Other code can have calls in the same conversation.
    owner, _, rest = call.step.partition("/")
    return owner == _digest(enforcement.agent) and not rest.startswith(_digest(turn))


@contextmanager
def _logging_failure() -> Iterator[None]:
    try:
        yield
    except PermitError as error:  # The next model request tries again.
        logger.warning("cannot withdraw the calls that a conversation has left pending: %s", error)


def _digest(text: str) -> str:
    return sha256(text.encode(errors="surrogatepass")).hexdigest()[:32]
