"""Runs the body of a tool so that no call inside it escapes enforcement, whichever integration sees that call.

A permit covers one tool body. A tool call that the body starts is a nested call, and follows three rules:

* It needs its own permit. If it has no integration of its own, it inherits the enforcement of the running tool.
* It stops when any of the agents that led to it is blocked.
* It waits for approvers and does not pause its run, because resuming would repeat the body of the running tool.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import TypeVar

from agent_consensus.integrations._common import RunningTool, running_tool, running_tools

T = TypeVar("T")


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
    return all(tool.is_resumable for tool in running_tools())
