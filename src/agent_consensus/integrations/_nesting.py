"""The tool call in progress, which every integration shares so that no call inside a tool escapes enforcement.

A permit covers one tool body. A tool call that the body starts is a nested call, and follows three rules:

* It needs its own permit. If it has no integration of its own, it inherits the enforcement of the running tool.
* It stops when any of the agents that led to it is blocked.
* It waits for approvers and does not pause its run, because resuming would repeat the body of the running tool.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Final, TypeVar

from agent_consensus.collection.content import gap
from agent_consensus.collection.history import History
from agent_consensus.formats.names import covers
from agent_consensus.formats.transcripts import EntryKind, Transcript

if TYPE_CHECKING:
    from agent_consensus.integrations._common import Enforcement

T = TypeVar("T")

UNSEEN_RESULTS: Final = gap("the results of the earlier calls inside the running tool")

running_tool: Final[ContextVar[RunningTool | None]] = ContextVar("running_tool", default=None)


@dataclass(frozen=True, eq=False)
class RunningTool:
    """A tool call in progress. An agent that the tool starts is a sub-agent, in any framework.

    Attributes:
        enforcement: The enforcement that admitted the call.
        agent: The agent that made the call.
        tool: The tool's qualified name.
        conversation: The ID of the call's conversation, or an empty string.
        transcript: The conversation that led to the call, or None if it is unknown.
        context: The encoded context of the call.
        is_resumable: Whether the framework can continue the tool after a pause without repeating any of its work.
        caller: The tool that was running when this object was created.
        finished: The tools of the nested calls that have returned, yielded or raised something to this tool's body.
    """

    enforcement: Enforcement
    agent: str
    tool: str
    conversation: str
    transcript: Transcript | None
    context: bytes
    is_resumable: bool = False
    caller: RunningTool | None = field(default_factory=running_tool.get)
    finished: list[str] = field(default_factory=list)

    def for_direct_call(self, history: History) -> History:
        """Return the history for a call that this tool's code makes. `history` continues this tool's transcript.

        The code can pass one call's result to the next call, so a missing result counts as untrusted text. The gap must
        precede the later calls, or a trusted tool that repeats that text would give it an origin.
        """
        added = history.log.since(len(self.transcript or ()))
        recorded = sum(entry.kind == EntryKind.CALL for entry in added)
        return history.include([UNSEEN_RESULTS]) if len(self.finished) > recorded else history


@contextmanager
def assigned(variable: ContextVar[T], value: T) -> Iterator[None]:
    """Set a context variable for the duration of a `with` statement."""
    token = variable.set(value)
    try:
        yield
    finally:
        variable.reset(token)


@contextmanager
def running(tool: RunningTool) -> Iterator[None]:
    """Run the body of a tool. The calls that start inside the `with` statement are nested calls."""
    try:
        with assigned(running_tool, tool):
            yield
    finally:
        if tool.caller is not None:
            tool.caller.finished.append(tool.tool)


def may_pause() -> bool:
    """Return whether a call that starts now can pause its run without making the body of another tool run twice."""
    return all(tool.is_resumable for tool in _running_tools())


def unrelated_callers(agent: str) -> Iterator[RunningTool]:
    """Yield the running tools of the agents whose holds a check of the name `agent` would miss."""
    checked = [agent]
    for tool in _running_tools():
        if not any(covers(tool.agent, name) for name in checked):
            checked.append(tool.agent)
            yield tool


def _running_tools() -> Iterator[RunningTool]:
    tool = running_tool.get()
    while tool is not None:
        yield tool
        tool = tool.caller
