"""Reads, validates and writes the JSON-RPC messages of MCP's stdio transport.

The proxy never forwards a client's bytes. It parses each line strictly and writes the parsed value again, so the
server's parser cannot find another message in the line than the proxy did.
"""

from __future__ import annotations

import asyncio
import json
import unicodedata
from collections.abc import Mapping
from typing import Any, Final

from agent_consensus.errors import InvalidToolCallError, PermitError
from agent_consensus.formats.messages import MessageError, entries_of_tool
from agent_consensus.formats.transcripts import EntryKind, TranscriptEntry
from agent_consensus.integrations._mcp import (
    INPUT_ARGUMENT,
    METHOD_PREFIX,
    OUTCOME_KEY,
    REFUSED_CODE,
    final_refusal,
    meta_of,
    outcome,
    refusal_text,
)
from agent_consensus.values import parse_json

Message = dict[str, Any]

MAX_CLIENT_LINE_BYTES: Final = 16 * 1024 * 1024
MAX_SERVER_LINE_BYTES: Final = 256 * 1024 * 1024
INVALID_REQUEST: Final = -32600

_VERSION_KEY: Final = "io.modelcontextprotocol/protocolVersion"

_REQUEST_FIELDS: Final = frozenset({"jsonrpc", "id", "method", "params"})
_RESPONSE_FIELDS: Final = ({"jsonrpc", "id", "result"}, {"jsonrpc", "id", "error"})
_CALL_FIELDS: Final[Mapping[str, type]] = {
    "name": str,
    "arguments": dict,
    "_meta": dict,
    "task": dict,
    "inputResponses": dict,
    "requestState": str,
}


async def read_line(reader: asyncio.StreamReader) -> bytes | None:
    """Return the next line, an empty value at the end of the stream, or None for a line above the reader's limit.

    An oversized line is discarded in full, so that its tail is never taken for a message.
    """
    is_oversized = False
    while True:
        try:
            line = await reader.readuntil(b"\n")
        except asyncio.LimitOverrunError as error:
            await reader.readexactly(error.consumed)
            is_oversized = True
        except (asyncio.IncompleteReadError, ConnectionError):
            return b""
        else:
            return None if is_oversized else line


def encode_line(message: Message) -> bytes:
    """Return a message as one line of ASCII, which contains no character that any parser treats as a line break."""
    return json.dumps(message, separators=(",", ":")).encode() + b"\n"


def is_request_id(value: object) -> bool:
    """Return whether a value is a valid request ID."""
    return type(value) in (str, int)


def id_key(message: Message) -> str:
    """Return the key of a message's ID in the proxy's tables. The official SDKs treat 7 and "7" as the same ID."""
    return str(message.get("id"))


def parse_client_message(line: bytes) -> Message:
    """Parse a request, notification or response from the client.

    Raises:
        InvalidToolCallError: The line is not exactly one unambiguous JSON-RPC message.
    """
    message = parse_json(line)
    if not isinstance(message, dict):
        raise InvalidToolCallError("The message is not a JSON object. Send one message per line, and no batches.")
    if "method" in message:
        has_types = isinstance(message["method"], str) and isinstance(message.get("params", {}), dict)
        is_valid = has_types and message.keys() <= _REQUEST_FIELDS
    else:
        is_valid = set(message) in _RESPONSE_FIELDS
    if not is_valid or message.get("jsonrpc") != "2.0" or not is_request_id(message.get("id", 0)):
        raise InvalidToolCallError("The message has a missing, unknown or mistyped field. Send JSON-RPC 2.0.")
    return message


def parse_leniently(line: bytes) -> list[Message]:
    """Return the messages in a line or batch, or no messages if the line is not JSON."""
    try:
        value = json.loads(line)
    except (ValueError, RecursionError):
        return []
    return [item for item in (value if isinstance(value, list) else [value]) if isinstance(item, dict)]


def check_call(params: Message) -> None:
    """Check the parameters of a `tools/call` request.

    Raises:
        InvalidToolCallError: The parameters have an unknown field, a wrong type or a reserved name.
    """
    for name, value in params.items():
        if name not in _CALL_FIELDS or not (value is None or isinstance(value, _CALL_FIELDS[name])):
            raise InvalidToolCallError(f"The field {name[:64]!a} of tools/call is unknown or has the wrong type.")
    if not params.get("name") or params["name"].startswith(METHOD_PREFIX):
        raise InvalidToolCallError(f"The tool name is missing, or starts with the reserved prefix {METHOD_PREFIX!r}.")
    if INPUT_ARGUMENT in (params.get("arguments") or {}):
        raise InvalidToolCallError(f"The argument name {INPUT_ARGUMENT!r} is reserved. Remove the argument.")


def normalize_params(params: Message) -> Message:
    """Return parameters with sorted keys. Voters do not see the order of keys, so it must carry no value to the server.

    Raises:
        InvalidToolCallError: The parameters are ambiguous, or their `_meta` is not an object.
    """
    if not isinstance(params.get("_meta"), dict | None):
        raise InvalidToolCallError("The field _meta is not a JSON object. Send an object, or omit the field.")
    normalized: Message = sort_keys(params)
    return normalized


def declaration_of(tool: Message, name: str) -> TranscriptEntry:
    """Return the entry of a listed tool. It has every field, because a client can show any of them to the model."""
    other = {key: value for key, value in tool.items() if key != "name"}
    fields = {
        "name": name,
        "inputSchema": other.pop("inputSchema", None),
        "annotations": other.pop("annotations", None),
    }
    if isinstance(other.get("description"), str):
        fields["description"] = other.pop("description")
    try:
        return entries_of_tool(fields | {"other": other or None})[0]
    except MessageError:  # Otherwise an earlier, pinned declaration would stay in force.
        return TranscriptEntry(EntryKind.MCP_DECLARATION, "a declaration that the proxy could not read", name)


def sort_keys(value: Any) -> Any:
    """Return a JSON value with the keys of every object in sorted order.

    Raises:
        InvalidToolCallError: Two keys of an object differ only in case. Some parsers, such as Go's, merge such keys.
    """
    if isinstance(value, list):
        return [sort_keys(item) for item in value]
    if not isinstance(value, dict):
        return value
    if len({unicodedata.normalize("NFC", key.upper().casefold()) for key in value}) < len(value):
        raise InvalidToolCallError("An object has two keys that differ only in case. Remove one of them.")
    return {key: sort_keys(value[key]) for key in sorted(value)}


def error_response(request_id: object, code: int, text: str, data: Message | None = None) -> Message:
    """Return a JSON-RPC error response."""
    error = {"code": code, "message": text} | ({"data": data} if data else {})
    return {"jsonrpc": "2.0", "id": request_id, "error": error}


def continues_call(params: object) -> bool:
    """Return whether a request continues a tool that has started, with an earlier round's state or a task's input."""
    return isinstance(params, dict) and (
        params.get("requestState") is not None or params.keys() >= {"taskId", "inputResponses"}
    )


def refusal(request: Message, error: PermitError) -> Message:
    """Return the response to a refused request.

    A tool call gets a tool result, because clients show results to the model but often hide protocol errors. A call
    that asks for a task expects another type of result, so it gets a protocol error like every other request.
    """
    params = request.get("params")
    if continues_call(params):
        error = final_refusal(error)
    if request.get("method") != "tools/call" or not isinstance(params, dict) or params.get("task") is not None:
        return error_response(request["id"], REFUSED_CODE, refusal_text(error), outcome(error))
    result = {
        "content": [{"type": "text", "text": refusal_text(error)}],
        "isError": True,
        "_meta": {OUTCOME_KEY: outcome(error)},
    }
    if _VERSION_KEY in meta_of(params):
        result["resultType"] = "complete"  # required since protocol version 2026-07-28
    return {"jsonrpc": "2.0", "id": request["id"], "result": result}
