"""The pre-tool hook of Claude Code, Codex and Gemini CLI: `POST /v1/hooks/CLIENT`.

The caller is `hook_client`. The adapter never waits for approvers, because a client can run the tool when its hook
times out. It refuses a pending call, and the model's identical retry redeems the approval.

A call has no transcript, because a coding agent can write to the files in which its client keeps the conversation.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from http import HTTPStatus
from typing import Annotated, Any, Final

from msgspec import Meta, Struct, json, structs

from agent_consensus.calls import ToolCall
from agent_consensus.formats.names import descendant
from agent_consensus.protocol import Outcome
from agent_consensus.values import encode_arguments
from replication.enforcer.hooks.hook_client import DEADLINE_SECONDS, PATH_ARGUMENTS, PERMITTED_BODY
from replication.enforcer.hooks.hook_config import EVENTS, ClientName
from replication.enforcer.sidecar.adapter import (
    AdapterRequest,
    AdapterResponse,
    Route,
    describe,
    error_response,
    read_body,
)
from replication.enforcer.sidecar.callers import ANY_AGENT
from replication.errors import InvalidToolCallError, PermitError

_ADVICE: Final = {
    Outcome.DENIED: "Do not try to reach the same result in another way. Tell the user.",
    Outcome.PENDING: "Tell the user. After the approval, retry from the same directory with the same arguments.",
    Outcome.UNAVAILABLE: "This is not a denial. Tell the user if a retry fails too.",
    Outcome.INVALID: "Correct the call.",
}
"""The instruction for the model that follows each kind of refusal."""

_CAPTIONED_TOOLS: Final = {
    "claude-code": ("Bash", "Monitor", "Agent", "Task"),
    "codex": ("Bash",),
    "gemini-cli": ("run_shell_command",),
}
"""The built-in tools whose `description` is only a caption on the user's screen. Models reword it on each retry."""

_Text = Annotated[str, Meta(min_length=1)]
_Label = Annotated[str, Meta(max_length=1024)]
_Path = Annotated[str, Meta(pattern="^/", max_length=4096)]


class _McpContext(Struct, frozen=True):
    """The MCP server and tool of a call in Gemini CLI."""

    server_name: _Text
    tool_name: _Text


class _HookEvent(Struct, frozen=True):
    """The fields of a hook event that the adapter reads. The clients add others in most releases."""

    hook_event_name: str
    session_id: _Text
    tool_name: _Text
    tool_input: Any
    agent_id: _Label | None = None
    agent_type: _Label | None = None
    mcp_context: _McpContext | None = None

    @property
    def tool(self) -> str:
        """The name of the tool, which is `mcp__SERVER__TOOL` for an MCP tool in all clients."""
        if self.mcp_context is None:
            return self.tool_name
        return f"mcp__{self.mcp_context.server_name}__{self.mcp_context.tool_name}"

    @property
    def sub_agent(self) -> tuple[str, ...]:
        """The name parts of the calling sub-agent. The main agent can have a type too, but it has no ID."""
        return (self.agent_type or "subagent", self.agent_id) if self.agent_id else ()


class _Body(Struct, frozen=True, forbid_unknown_fields=True):
    """A hook event, with the paths that `hook_client` resolved. The keys of `paths` are names of arguments."""

    project: _Path
    cwd: _Path
    paths: Annotated[dict[_Label, _Path], Meta(max_length=len(PATH_ARGUMENTS))]
    event: _HookEvent


def read_call(raw: bytes, client: ClientName, agent: str, sidecar_dir: str) -> ToolCall:
    """Convert the body of a hook request to a tool call of `agent` or of one of its sub-agents.

    Raises:
        InvalidToolCallError: The body is malformed, or is not the client's pre-tool event.
    """
    body = read_body(raw, _Body)
    event = body.event
    if event.hook_event_name != EVENTS[client]:
        raise InvalidToolCallError(f"the hook must run on {EVENTS[client]}, not on {event.hook_event_name!r:.80}")
    if not isinstance(event.tool_input, dict):
        raise InvalidToolCallError("the arguments of a tool must be a JSON object")
    if event.tool in _CAPTIONED_TOOLS[client]:
        event.tool_input.pop("description", None)
    locations = {"project": body.project, "cwd": body.cwd, "paths": body.paths, "sidecar_dir": sidecar_dir}
    return ToolCall(
        agent=descendant(agent, *event.sub_agent),
        tool=event.tool,
        arguments=encode_arguments(event.tool_input),
        request=encode_arguments({"client": client, **locations}),
        conversation=event.session_id,
    )


async def _handle(client: ClientName, request: AdapterRequest) -> AdapterResponse:
    request.require_json()
    agent = request.caller.agent(client if request.caller == ANY_AGENT else "")  # A hook event names no agent.
    call = await request.parse(read_call, client, agent, request.sidecar_dir)
    await request.decide(call)
    return AdapterResponse(HTTPStatus.OK, PERMITTED_BODY)


def _refuse(error: PermitError) -> AdapterResponse:
    """Return the error of the native API, with a message that also tells the model how to continue."""
    refusal = describe(error)
    message = f"{refusal.message.rstrip('.')}. {_ADVICE[refusal.outcome]}"
    return replace(error_response(error), body=json.encode(structs.replace(refusal, message=message)))


ROUTES: Final = tuple(
    Route("POST", f"/v1/hooks/{client}", partial(_handle, client), _refuse, timeout_seconds=DEADLINE_SECONDS - 5)
    for client in EVENTS
)
