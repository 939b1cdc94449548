"""Decides which messages pass between an MCP client and an MCP server.

`McpProxy` relays JSON-RPC messages in both directions, so that a server needs no change to be protected. Checking *the
gate* means asking the sidecar whether a hold blocks the agent. A message that also needs a permit waits in its own
task. The proxy records the tools, calls and results that pass, because they are the only transcript that it can offer.

| Message | Check |
|---|---|
| `tools/call`, and any request that this module does not know | The gate and a permit |
| The client's response to a request for values, such as an elicitation | The gate and a permit |
| `ping`, cancellations, and the server's responses to forwarded requests | None |
| Every other request, response and notification | The gate |
"""

from __future__ import annotations

import asyncio
import logging
import secrets
from collections.abc import Coroutine
from contextlib import suppress
from dataclasses import dataclass
from functools import partial
from hashlib import sha256
from typing import Any, Final, NamedTuple

from agent_consensus.calls import ToolCall
from agent_consensus.client import PermitClient
from agent_consensus.collection.content import untrusted
from agent_consensus.errors import InvalidToolCallError, PermitError, PermitUnavailableError
from agent_consensus.integrations import _mcp
from agent_consensus.integrations._common import Enforcement
from agent_consensus.integrations._mcp import WITHDRAW_TIMEOUT_SECONDS
from agent_consensus.integrations.mcp_proxy import messages
from agent_consensus.integrations.mcp_proxy.messages import Message

logger = logging.getLogger(__name__)

MAX_WAITING: Final = 256
"""The maximum number of messages that wait for a permit at the same time."""

MAX_TOOL_PAGES: Final = 100
SERVER_TIMEOUT_SECONDS: Final = 30.0

GATE_ONLY_METHODS: Final = frozenset({
    "initialize", "server/discover", "logging/setLevel", "completion/complete", "subscriptions/listen", "tools/list",
    "prompts/list", "prompts/get", "resources/list", "resources/templates/list", "resources/read",
    "resources/subscribe", "resources/unsubscribe", "tasks/list", "tasks/get", "tasks/result",
})  # fmt: skip
"""The client's requests that, according to the MCP specification, only read data or configure the connection."""

_UNJUDGED_SERVER_METHODS: Final = frozenset({"ping", "roots/list", "tasks/list", "tasks/get", "tasks/cancel"})
"""The server's requests whose responses carry no values for a tool."""


class MessageStreams(NamedTuple):
    """The two directions of the connection to the client or to the server."""

    reader: asyncio.StreamReader
    writer: asyncio.StreamWriter

    def send(self, message: Message) -> None:
        """Queue a message."""
        self.write(messages.encode_line(message))

    def write(self, line: bytes) -> None:
        """Queue a line, unless the peer has gone."""
        if not self.writer.is_closing():
            self.writer.write(line)

    async def drain(self) -> None:
        """Wait until the peer has read most of the queued messages."""
        with suppress(ConnectionError):
            await self.writer.drain()


@dataclass(frozen=True, kw_only=True)
class ProxySettings:
    """The settings of one proxy.

    Attributes:
        agent: The agent that the client runs as.
        namespace: The name that qualifies the server's tools as `NAMESPACE.TOOL`, or an empty string.
        conversation: The conversation of all calls. If it is empty, the conversation ends with the proxy.
        wait_seconds: How long a request waits for approvers.
        transcript: Whether voters receive the declarations, calls and results that have passed through the proxy.
    """

    agent: str
    namespace: str = ""
    conversation: str = ""
    wait_seconds: float = _mcp.DEFAULT_WAIT_SECONDS
    transcript: bool = True


@dataclass
class _WaitingMessage:
    """A message that waits for a permit."""

    task: asyncio.Task[None]
    call: ToolCall | None = None


class _InputRound(NamedTuple):
    """One attempt at a tool call. A server can answer by asking for input, and the client then repeats the call.

    Attributes:
        call_digest: The hash of the tool's name and arguments, which is the same in every round.
        inputs: The input that the client has supplied in this round and in earlier ones.
    """

    call_digest: bytes
    inputs: list[Message]


class McpProxy:
    """Relays the messages of one client and one server, and enforces holds and permits."""

    def __init__(
        self, permits: PermitClient, settings: ProxySettings, client: MessageStreams, server: MessageStreams
    ) -> None:
        self._settings = settings
        self._client = client
        self._server = server
        self._enforcement = Enforcement(permits, settings.agent, transcript=settings.transcript)
        self._waiter = _mcp.CallWaiter(permits, settings.wait_seconds)
        self._results = _mcp.ResultRecorder(self._enforcement.collector)
        self._conversation = settings.conversation or secrets.token_hex(16)
        self._tasks = asyncio.TaskGroup()
        self._waiting: dict[str, _WaitingMessage] = {}
        self._forwarded: dict[str, tuple[Message, _InputRound | None, str]] = {}
        """Each request that the server has not answered, with its round of input and its ID in the transcript."""
        self._inputs_by_state: dict[bytes, list[Message]] = {}
        """The client's input so far, by the `_state_key` of each `requestState` that the server has returned."""
        self._server_requests: dict[str, Message] = {}
        """The server's requests that the client has not answered."""
        self._own_requests: dict[str, asyncio.Future[Message]] = {}
        """The awaited responses to the requests with which the proxy itself lists the server's tools."""
        self._list_version = 0
        """The number of times that the server has announced a change of its tools."""
        self._recorded_version: int | None = None
        """The `_list_version` at which the proxy last added the server's tools to the transcript."""
        self._listing = asyncio.Lock()

    async def relay_client(self) -> None:
        """Handle the client's messages until the client closes the connection."""
        async with self._tasks:
            while (line := await messages.read_line(self._client.reader)) != b"":
                await self._from_client(line)
                await self._server.drain()
                await self._client.drain()
            self._waiter.stop_waiting()

    async def relay_server(self) -> None:
        """Handle the server's messages until the server closes the connection."""
        while (line := await messages.read_line(self._server.reader)) != b"":
            batch = messages.parse_leniently(line or b"")
            if not batch:
                logger.warning("Dropped a line from the server that is too long or is not a JSON-RPC message.")
            for message in batch:
                if await self._passes_to_client(message):
                    is_single = line is not None and line.startswith(b"{")
                    self._client.write(line if line and is_single else messages.encode_line(message))
            await self._client.drain()

    async def close(self) -> None:
        """Withdraw the pending calls, unless a later proxy can continue the conversation."""
        with suppress(TimeoutError):
            async with asyncio.timeout(WITHDRAW_TIMEOUT_SECONDS):
                await asyncio.gather(*(waiting.task for waiting in self._waiting.values()), return_exceptions=True)
                await self._waiter.finish_lookups()
                if not self._settings.conversation:
                    await self._waiter.withdraw_conversation(self._conversation)

    # Messages from the client

    async def _from_client(self, line: bytes | None) -> None:
        if line is None:
            limit = messages.MAX_CLIENT_LINE_BYTES
            self._reject(None, f"The message is longer than {limit} bytes. Send a shorter message.")
            return
        if line.isspace():
            return
        try:
            message = messages.parse_client_message(line)
        except InvalidToolCallError as error:
            self._reject_line(line, error)
            return
        if "method" not in message:
            await self._client_response(message)
        elif "id" in message:
            await self._client_request(message)
        else:
            await self._client_notification(message)

    def _reject_line(self, line: bytes, error: InvalidToolCallError) -> None:
        """Send an error for each message in an invalid line, so that neither peer waits until its timeout."""
        batch = messages.parse_leniently(line)[:MAX_WAITING]
        for message in [item for item in batch if messages.is_request_id(item.get("id"))] or [{}]:
            key = messages.id_key(message)
            if message and "method" not in message and key in self._server_requests:
                self._server.send(messages.refusal(self._server_requests.pop(key), error))
            else:
                is_new_request = "method" in message and not self._is_in_use(key)
                self._reject(message["id"] if is_new_request else None, str(error))

    def _reject(self, request_id: object, text: str) -> None:
        self._client.send(messages.error_response(request_id, messages.INVALID_REQUEST, text))

    def _refuse_server(self, request: Message, error: PermitError) -> None:
        """Refuse a request of the server. It can come from a running tool, which passes the error on to the model."""
        self._server.send(messages.refusal(request, _mcp.final_refusal(error)))

    def _is_in_use(self, key: str) -> bool:
        return key in self._forwarded or f"client:{key}" in self._waiting or key in self._own_requests

    async def _client_request(self, request: Message) -> None:
        method = request["method"]
        key = messages.id_key(request)
        if self._is_in_use(key):
            self._reject(None, "The request's ID is already in use. Send each request with a new ID.")
            return
        try:
            if method in _mcp.UNGATED_METHODS:
                self._forward(request)
                return
            await _mcp.require(self._enforcement)
            if method in GATE_ONLY_METHODS:
                self._forward(request)
            else:
                self._start(f"client:{key}", self._judge_request(request))
        except PermitError as error:
            self._client.send(messages.refusal(request, error))

    async def _client_notification(self, notification: Message) -> None:
        method = notification["method"]
        if not method.startswith("notifications/"):
            logger.warning("Dropped a request without an ID: %r", method[:64])
        elif method == "notifications/cancelled" and self._cancel("client", notification):
            return
        elif method == "notifications/initialized" or await self._gate_allows(method):
            self._server.send(notification)

    async def _client_response(self, response: Message) -> None:
        key = messages.id_key(response)
        if (request := self._server_requests.pop(key, None)) is None:
            logger.warning("Dropped a response to a request that the server did not send.")
            return
        try:
            if request["method"] not in _mcp.UNGATED_METHODS:
                await _mcp.require(self._enforcement)
            is_refusal = "error" in response or response["result"] in ({"action": "decline"}, {"action": "cancel"})
            if is_refusal or request["method"] in _UNJUDGED_SERVER_METHODS:
                self._server.send(response)
            else:
                self._start(f"server:{key}", self._judge_response(request, response))
        except PermitError as error:
            self._refuse_server(request, error)

    def _forward(self, request: Message, this_round: _InputRound | None = None) -> None:
        # A server does not respond to a canceled request, so a request that can act is recorded before it is sent.
        call_id = "" if request["method"] in GATE_ONLY_METHODS | _mcp.UNGATED_METHODS else self._record_call(request)
        _mcp.remember(self._forwarded, messages.id_key(request), (request, this_round, call_id))
        self._server.send(request)

    # Permits

    def _start(self, key: str, work: Coroutine[Any, Any, None]) -> None:
        """Judge a message in its own task, so that it delays no other message."""
        if len(self._waiting) >= MAX_WAITING or key in self._waiting:
            work.close()
            raise PermitUnavailableError(f"{MAX_WAITING} requests are already waiting for permits. Try again later.")
        task = self._tasks.create_task(work, name=key)
        self._waiting[key] = _WaitingMessage(task)
        task.add_done_callback(lambda _: self._waiting.pop(key))

    def _cancel(self, sender: str, notification: Message) -> bool:
        """Stop waiting for the request that a notification cancels, and return whether the request was waiting."""
        params = notification.get("params")
        if not isinstance(params, dict):
            return False
        waiting = self._waiting.get(f"{sender}:{params.get('requestId')}")
        if waiting is None or not waiting.task.cancel():
            return False
        if waiting.call is not None and _mcp.is_deliberate(params.get("reason")):
            self._tasks.create_task(self._withdraw_after(waiting.task, waiting.call))
        return True

    async def _withdraw_after(self, task: asyncio.Task[None], call: ToolCall) -> None:
        await asyncio.wait([task])
        await self._waiter.withdraw(call)

    async def _judge_request(self, request: Message) -> None:
        params = request.get("params", {})
        try:
            if request["method"] == "tools/call":
                await self._judge_tool_call(request)
            else:
                params = messages.normalize_params(params)
                values = {name: value for name, value in params.items() if name != "_meta"}
                has_started = messages.continues_call(params)
                await self._admit(_mcp.METHOD_PREFIX + request["method"], values, params, has_started=has_started)
                self._forward(request | {"params": params})
        except PermitError as error:
            self._client.send(messages.refusal(request, error))

    async def _judge_tool_call(self, request: Message) -> None:
        params = request.get("params", {})
        messages.check_call(params)
        params = messages.normalize_params(params)
        arguments = params.get("arguments") or {}
        this_round = self._round(params)
        inputs = {_mcp.INPUT_ARGUMENT: this_round.inputs} if this_round.inputs else {}
        await self._list_tools(params)
        await self._admit(params["name"], arguments | inputs, params, has_started=messages.continues_call(params))
        self._forward(request | {"params": params}, this_round)

    def _round(self, params: Message) -> _InputRound:
        """Return the input that the client has supplied for a call, in this round and in earlier rounds.

        The server keeps earlier input in `requestState`, which voters cannot read. The proxy therefore accepts only a
        state that the server returned for the same call.
        """
        call = {"name": params["name"], "arguments": params.get("arguments") or {}}
        call_digest = sha256(messages.encode_line(call)).digest()
        earlier: list[Message] | None = []
        if params.get("requestState") is not None:
            earlier = self._inputs_by_state.get(_state_key(call_digest, params["requestState"]))
        if earlier is None:
            raise InvalidToolCallError("The server did not return this requestState for this call.")
        responses = params.get("inputResponses")
        return _InputRound(call_digest, [*earlier, responses] if responses else earlier)

    async def _judge_response(self, request: Message, response: Message) -> None:
        params = request.get("params")
        question = {name: params[name] for name in params if name != "_meta"} if isinstance(params, dict) else {}
        try:
            if not isinstance(response["result"], dict):
                raise InvalidToolCallError("The result of the client's response is not a JSON object.")
            result = messages.normalize_params(response["result"])
            answer = {name: value for name, value in result.items() if name != "_meta"}
            values = {"request": question, "response": answer}
            await self._admit(_mcp.METHOD_PREFIX + request["method"], values, result, has_started=True)
            self._server.send(response | {"result": result})
        except PermitError as error:
            self._refuse_server(request, error)

    async def _admit(self, name: str, values: Message, params: Message, *, has_started: bool = False) -> None:
        call = self._enforcement.prepare(
            self._qualified(name),
            values,
            request=_mcp.request_of(params),
            conversation=self._conversation,
            transcript=self._enforcement.collector.exchanges(self._conversation),
        ).call
        task = asyncio.current_task()
        if task is not None:
            self._waiting[task.get_name()].call = call
        token = _mcp.meta_of(params).get("progressToken")
        try:
            await self._waiter.admit(call, partial(self._report_progress, token))
        except PermitError as error:
            logger.info("No permit for %.256r: %s %s", call.tool, _mcp.outcome(error)["outcome"], error.proposal_id)
            raise
        finally:
            if has_started:  # Only a repetition of the tool could use a later approval.
                await self._waiter.withdraw(call)

    async def _report_progress(self, token: object, progress: float, text: str) -> None:
        if messages.is_request_id(token):
            params = {"progressToken": token, "progress": progress, "message": text}
            self._client.send({"jsonrpc": "2.0", "method": "notifications/progress", "params": params})

    def _qualified(self, name: str) -> str:
        return f"{self._settings.namespace}.{name}" if self._settings.namespace else name

    # Declarations

    async def _list_tools(self, params: Message) -> None:
        """Record the server's current declarations, which a client need not list before it calls a tool."""
        async with self._listing:
            version = self._list_version
            if self._settings.transcript and self._recorded_version != version:
                envelope = {key: value for key, value in _mcp.meta_of(params).items() if key in _mcp.ENVELOPE_KEYS}
                await self._fetch_tools({"_meta": envelope} if envelope else {})
                self._recorded_version = version

    async def _fetch_tools(self, params: Message) -> None:
        cursors: list[object] = [None]  # An empty string is a cursor like any other.
        with suppress(TimeoutError, LookupError, TypeError):
            for _ in range(MAX_TOOL_PAGES):
                page = (await self._ask_server("tools/list", params))["result"]
                self._declare(page["tools"])
                if page.get("nextCursor") in cursors:  # Some servers end with "", and take it for the start.
                    return
                cursors.append(page["nextCursor"])
                params = params | {"cursor": page["nextCursor"]}
        raise PermitUnavailableError("The MCP server did not list its tools. Check the server's log, and try again.")

    def _declare(self, tools: list[Any]) -> None:
        named = (tool for tool in tools if isinstance(tool, dict) and isinstance(tool.get("name"), str))
        entries = [messages.declaration_of(tool, self._qualified(tool["name"])) for tool in named]
        self._enforcement.collector.exchanges(self._conversation, entries)

    async def _ask_server(self, method: str, params: Message) -> Message:
        key = f"acp-{secrets.token_hex(16)}"
        response: asyncio.Future[Message] = asyncio.get_running_loop().create_future()
        _mcp.remember(self._own_requests, key, response)
        self._server.send({"jsonrpc": "2.0", "id": key, "method": method, "params": params})
        async with asyncio.timeout(SERVER_TIMEOUT_SECONDS):
            return await response

    # Messages from the server

    async def _passes_to_client(self, message: Message) -> bool:
        method = message.get("method")
        if not isinstance(method, str):
            return self._server_response(message)
        if "id" in message:
            return await self._server_request(message)
        if method == "notifications/cancelled":
            return not self._cancel("server", message)
        if method == "notifications/tools/list_changed":
            self._list_version += 1
        # A list_changed notification has no content, and a client that misses one keeps an outdated list.
        passes = method.endswith("/list_changed") or await self._gate_allows(method)
        if passes and method in _mcp.TASK_METHODS and isinstance(message.get("params"), dict):
            self._results.add_report(self._conversation, message["params"])
        return passes

    async def _server_request(self, request: Message) -> bool:
        try:
            if request["method"] not in _mcp.UNGATED_METHODS:
                await _mcp.require(self._enforcement)
        except PermitError as error:
            self._refuse_server(request, error)
            return False
        _mcp.remember(self._server_requests, messages.id_key(request), request)
        return True

    def _server_response(self, response: Message) -> bool:
        key = messages.id_key(response)
        if (own := self._own_requests.pop(key, None)) is not None:
            if not own.done():
                own.set_result(response)
            return False
        request, this_round, call_id = self._forwarded.pop(key, ({}, None, ""))
        self._record(request, response, call_id)
        result = response.get("result")
        if this_round and isinstance(result, dict) and isinstance(state := result.get("requestState"), str):
            _mcp.remember(self._inputs_by_state, _state_key(this_round.call_digest, state), this_round.inputs)
        return True

    def _record_call(self, request: Message) -> str:
        tool, arguments = _mcp.call_of(request.get("method", "unknown"), request.get("params"))
        return self._enforcement.collector.add_call(self._conversation, self._qualified(tool), arguments)

    def _record(self, request: Message, response: Message, call_id: str) -> None:
        """Add the content that the client receives to the transcript."""
        method = request.get("method", "unknown")
        content = response.get("result", response)
        fields = content if isinstance(content, dict) else {"error": content}
        # The method is not checked, because a client may pair a response with another request than the proxy does.
        if isinstance(fields.get("tools"), list):
            self._declare(fields["tools"])
        if fields.get("instructions"):
            self._enforcement.collector.exchanges(self._conversation, [untrusted(fields["instructions"])])
        if method in _mcp.TASK_METHODS:
            self._results.add_report(self._conversation, fields, method, request.get("params"))
        elif method in _mcp.CONTENT_METHODS or method not in GATE_ONLY_METHODS | _mcp.UNGATED_METHODS:
            tool, _ = _mcp.call_of(method, request.get("params"))
            call_id = call_id or self._record_call(request)
            self._results.add_response(self._conversation, fields, self._qualified(tool), call_id)

    async def _gate_allows(self, method: str) -> bool:
        try:
            if method not in _mcp.UNGATED_METHODS:
                await _mcp.require(self._enforcement)
        except PermitError:
            return False
        return True


def _state_key(call_digest: bytes, state: str) -> bytes:
    return sha256(call_digest + state.encode(errors="surrogatepass")).digest()
