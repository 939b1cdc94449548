"""The pre-tool hook of Claude Code, Codex and Gemini CLI: `POST /v1/hooks/CLIENT`.

The caller is `hook_client`. The adapter never waits for approvers, because a client can run the tool when its hook
times out. It refuses a pending call, and the model's identical retry redeems the approval.

The sidecar never opens a client's session files. The hook reads them with the agent's privileges, and first sends the
new lines to `POST /v1/hooks/CLIENT/transcript`.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from http import HTTPStatus
from typing import Annotated, Any, Final
from urllib.parse import parse_qsl

from msgspec import Meta, Struct, ValidationError, convert, json, structs

from agent_consensus.calls import ToolCall
from agent_consensus.formats.names import descendant
from agent_consensus.protocol import Outcome
from agent_consensus.values import encode_arguments
from replication._util.codec import encode
from replication.errors import InvalidToolCallError, PermitError
from replication.sidecar.adapter import Request, Response, Route, describe, error_response, json_response, read_body
from replication.sidecar.callers import ANY_AGENT
from replication.sidecar.hook_client import DEADLINE_SECONDS, PATH_ARGUMENTS, PERMITTED_BODY
from replication.sidecar.hook_config import EVENTS, ClientName
from replication.sidecar.session_files import Session, parse_lines

_ADVICE: Final = {
    Outcome.DENIED: "Do not try to reach the same result in another way. Tell the user.",
    Outcome.PENDING: (
        "Tell the user. After the approval, retry from the same directory with exactly the same arguments, including "
        "any description. A call that differs by one character needs a new approval."
    ),
    Outcome.UNAVAILABLE: "This is not a denial. Tell the user if a retry fails too.",
    Outcome.INVALID: "Correct the call.",
}
"""The instruction for the model that follows each kind of refusal."""

_Text = Annotated[str, Meta(min_length=1)]
_Label = Annotated[str, Meta(max_length=1024)]
_Path = Annotated[str, Meta(pattern="^/", max_length=4096)]


class _McpContext(Struct, frozen=True):
    """The MCP server and tool of a call in Gemini CLI."""

    server_name: _Text
    tool_name: _Text


class _Event(Struct, frozen=True):
    """The fields of a hook event that the adapter reads. The clients add others in most releases."""

    hook_event_name: str
    session_id: _Text
    tool_name: _Text
    tool_input: Any
    tool_use_id: _Label | None = None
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
    """A hook event, with the paths that `hook_client` resolved. The first path is the working directory."""

    project: _Path
    paths: Annotated[list[_Path], Meta(min_length=1, max_length=1 + len(PATH_ARGUMENTS))]
    event: _Event
    has_transcript: bool = False
    """Whether the hook has sent the lines of the session's files."""


class _Upload(Struct, frozen=True, forbid_unknown_fields=True):
    """The query of a request with lines of a session file.

    Attributes:
        session: The ID of the session.
        file: A name for the file. The sidecar uses it only as a key.
        call: The call whose hook is running: its ID, or its tool if the client reports no ID.
        offset: The position of the lines in the file. Lines at another position than the expected one are ignored.
        restart: Whether the file was rewritten before `offset`, so that the hook must send it again.
    """

    session: _Label
    file: Annotated[str, Meta(max_length=4096)]
    call: _Label
    offset: int = -1
    restart: bool = False


def read_call(raw: bytes, client: ClientName, agent: str, sidecar_dir: str) -> tuple[ToolCall, str | None]:
    """Convert the body of a hook request to a tool call of `agent` or of one of its sub-agents.

    Returns:
        The call, and its name in the session's files. The name is None if the hook has not sent those files.

    Raises:
        InvalidToolCallError: The body is malformed, or is not the client's pre-tool event.
    """
    body = read_body(raw, _Body)
    event = body.event
    if event.hook_event_name != EVENTS[client]:
        raise InvalidToolCallError(f"the hook must run on {EVENTS[client]}, not on {event.hook_event_name!r:.80}")
    if not isinstance(event.tool_input, dict):
        raise InvalidToolCallError("the arguments of a tool must be a JSON object")
    locations = {"project": body.project, "cwd": body.paths[0], "paths": body.paths, "sidecar_dir": sidecar_dir}
    context = encode({"client": client, **locations})
    call = ToolCall(
        agent=descendant(agent, *event.sub_agent),
        tool=event.tool,
        arguments=encode_arguments(event.tool_input),
        context=context,
        conversation=event.session_id,
    )
    name = event.tool_name if client == "gemini-cli" else event.tool_use_id
    return call, name if body.has_transcript else None


async def _handle(client: ClientName, request: Request) -> Response:
    request.require_json()
    agent = request.caller.agent(client if request.caller == ANY_AGENT else "")  # A hook event names no agent.
    call, name = await request.parse(read_call, client, agent, request.sidecar_dir)
    session = request.histories.get(request.caller.account, (client, call.conversation))
    if session is not None and name is not None:
        call = structs.replace(call, transcript=session.transcript(name))
    await request.decide(call)
    return Response(HTTPStatus.OK, PERMITTED_BODY)


async def _receive_lines(client: ClientName, request: Request) -> Response:
    """Add lines to a session, and return the position at which the hook must continue."""
    try:
        upload = convert(dict(parse_qsl(request.query, keep_blank_values=True)), _Upload, strict=False)
    except ValidationError as error:
        raise InvalidToolCallError(f"the query is invalid: {error!s:.200}") from None
    lines = await request.parse(parse_lines, client)
    account = request.caller.account
    session = request.histories.get(account, (client, upload.session)) or Session()
    if upload.offset == session.file(upload.file).offset:  # The hook of a parallel call may have been faster.
        if upload.restart:
            session.restart(upload.file)
        else:
            session.add(upload.file, lines)
    request.histories.put(account, (client, upload.session), session, session.weight)
    file = session.file(upload.file)
    state = {"offset": file.offset, "tail": file.tail.hex(), "is_current": session.is_current(upload.call)}
    return json_response(state | {"is_full": session.is_full})


def _refuse(error: PermitError) -> Response:
    """Return the error of the native API, with a message that also tells the model how to continue."""
    refusal = describe(error)
    message = f"{refusal.message.rstrip('.')}. {_ADVICE[refusal.outcome]}"
    return replace(error_response(error), body=json.encode(structs.replace(refusal, message=message)))


ROUTES: Final = tuple(
    Route("POST", f"/v1/hooks/{client}{suffix}", partial(handle, client), _refuse, timeout_seconds=DEADLINE_SECONDS - 5)
    for client in EVENTS
    for suffix, handle in (("", _handle), ("/transcript", _receive_lines))
)
