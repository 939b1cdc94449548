"""Collects the transcript of a run of the OpenAI Agents SDK. The agents that a run hands off to share it.

The SDK shows no single hook everything that the model reads, so `openai_agents` reports each turn in three parts: the
offered tools to `before_turn`, the prompt and the input to `before_model`, and the response to `after_model`. A
`_ModelTurn` on the run's context carries the facts from one part to the next. Only the input with which the run began
can be the user's, so a user message that appears later is recorded as untrusted text. Whatever the model reads but this
module cannot see is recorded as a *gap*, an entry that tells the voters that something is missing.
"""

from __future__ import annotations

import ast
from collections.abc import Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Any, Final, NamedTuple

from agents import ApplyPatchTool, FunctionTool, Handoff, LocalShellTool, ShellTool
from agents.handoffs import get_conversation_history_wrappers

from agent_consensus.collection.content import as_text, declaration, gap, responses_item, untrusted, with_defaults
from agent_consensus.collection.history import SERVER_STATE, UNSEEN_REQUEST, History
from agent_consensus.formats.transcripts import EntryKind, TranscriptEntry
from agent_consensus.integrations import _openai_tools as tools
from agent_consensus.integrations._collector import FAILED, Collector, convert_or_gap

STORED_PROMPT: Final = gap("the prompt that the model provider stores")

MAX_LITERAL_CHARACTERS: Final = 2**18
"""The length of the longest output that is converted to JSON. A syntax tree is far larger than its text."""

_CALL_TYPES: Final = {ShellTool: "shell_call", LocalShellTool: "local_shell_call", ApplyPatchTool: "apply_patch_call"}
_TURN: Final = "_acp_turn"
"""The attribute of the run's context that holds its `_ModelTurn`."""


class _ModelTurn(NamedTuple):
    """The facts about a model request that the hooks do not receive.

    Attributes:
        declarations: The entries of the offered tools and handoffs.
        names: The tool's name for each type of call that contains none.
        missing: The gaps with which the history must begin if this is the first request that it sees.
        items: The input of the request, once it is known.
    """

    declarations: Sequence[TranscriptEntry] = ()
    names: Mapping[str, str] = {}
    missing: Sequence[TranscriptEntry] = (FAILED,)
    items: Sequence[Any] = ()


class OpenAICollector:
    """The transcripts of protected agents. A run without a `conversation` has none."""

    def __init__(self, collector: Collector) -> None:
        self._collector = collector

    def before_turn(self, conversation: str, context: Any, agent: Any, offered: list[Any]) -> None:
        """Note the tools of a turn, and restore the history of a run that another process has interrupted."""
        runner = tools.runner_variables() if self._collector.is_enabled else {}
        if "server_conversation_tracker" not in runner:  # Collection is off, or the SDK's run loop has changed.
            return
        tracker = runner["server_conversation_tracker"]
        is_stored = tracker is not None and bool(tracker.conversation_id or tracker.previous_response_id)
        turn = _ModelTurn(
            [entry for tool in (*offered, *agent.handoffs) for entry in convert_or_gap(_declare, tool)],
            {name: tool.name for tool in offered for kind, name in _CALL_TYPES.items() if isinstance(tool, kind)},
            [SERVER_STATE] if is_stored else [],
        )
        setattr(context, _TURN, turn)
        if conversation and (state := runner.get("run_state")) and self._collector.find(conversation) is None:
            if runner["run_config"].call_model_input_filter and state.get_interruptions():
                turn = turn._replace(missing=[*turn.missing, UNSEEN_REQUEST])
            self._collector.update(
                conversation, lambda history: self._begin(history, turn, agent, tools.items_of(state))
            )

    def before_model(self, conversation: str, context: Any, agent: Any, prompt: str | None, items: list[Any]) -> None:
        """Record a model request. Input filters have already run, so the messages that they add are not the user's."""
        if not conversation or not self._collector.is_enabled:
            return
        turn = getattr(context, _TURN, _ModelTurn())
        setattr(context, _TURN, turn._replace(items=list(items)))

        def change(history: History) -> History:
            history = self._begin(history, turn, agent, context.turn_input)
            return self._observe(history.instruct(prompt or ""), turn, items)

        self._collector.update(conversation, change)

    def after_model(self, conversation: str, context: Any, response: Any) -> None:
        """Record the calls of a response, and the results of hosted tools."""
        if conversation and self._collector.find(conversation) is not None:
            turn = getattr(context, _TURN, _ModelTurn())
            self._collector.update(
                conversation, lambda history: self._observe(history, turn, [*turn.items, *response.to_input_items()])
            )

    def _begin(self, history: History, turn: _ModelTurn, agent: Any, run_input: list[Any]) -> History:
        """Add what an agent brings to a turn, and the run's input if the history is new."""
        entries = [*turn.declarations, *([STORED_PROMPT] if agent.prompt else [])]
        if isinstance(agent.instructions, str) and agent.instructions:
            entries.insert(0, TranscriptEntry(EntryKind.SYSTEM, agent.instructions))
            history = history.with_instruction_lines(agent.instructions.splitlines())
        if history.view is not None:
            return history.include(entries)
        return self._observe(history.include([*turn.missing, *entries]), turn, run_input)

    def _observe(self, history: History, turn: _ModelTurn, items: Sequence[Any]) -> History:
        view = self._collector.view(history, items, partial(_entries_of, turn.names))
        return history.observe(view, may_have_prompt=False)


def _declare(tool: Any) -> list[TranscriptEntry]:
    if isinstance(tool, Handoff):
        return [declaration(tool.tool_name, tool.tool_description, tool.input_json_schema)]
    if isinstance(tool, FunctionTool):
        # A strict schema omits a default of None.
        schema = with_defaults(tool.params_json_schema, getattr(tool.on_invoke_tool, "defaults", {}))
        is_mcp = tools.is_from_mcp(tool)
        return [declaration(tool.qualified_name, tool.description, schema, tool.mcp_annotations, is_mcp=is_mcp)]
    return [declaration(tool.name, getattr(tool, "description", None), None)]


def _entries_of(names: Mapping[str, str], item: Any) -> list[TranscriptEntry]:
    fields = item if isinstance(item, dict) else item.model_dump(exclude_unset=True)
    if "role" in fields and get_conversation_history_wrappers()[0] in (text := as_text(fields.get("content"))):
        return [untrusted(text)]  # A handoff has put the earlier results into one message.
    if fields.get("type") == "function_call_output" and isinstance(output := fields.get("output"), str):
        if tools.is_error(fields["call_id"], output):
            return [untrusted(output)]
        return responses_item({**fields, "output": _as_json(output)})
    return responses_item(fields, names.get(fields.get("type", ""), ""))


def _as_json(output: str) -> str:
    """Return the JSON of a dict or list that the SDK has converted with `str`, so that labels can name its fields."""
    if output.startswith(("{'", "[")) and len(output) <= MAX_LITERAL_CHARACTERS:
        with suppress(ValueError, TypeError, SyntaxError, MemoryError, RecursionError):
            if repr(value := ast.literal_eval(output)) == output:
                return as_text(value)
    return output
