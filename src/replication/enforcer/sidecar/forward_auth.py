"""Forward authentication for HTTP gateways, such as Traefik, Caddy and nginx.

The gateway asks before it forwards an agent's request, and forwards the request on any 2xx response. The adapter
therefore has a listener of its own, on which 200 has no other meaning. The gateway's configuration sets the path:

* `/TOKEN/permit/TOOL` requires a permit for a call whose arguments are the JSON body.
* `/TOKEN/gate/TOOL` checks only the agent's holds and restrictions, for gateways that send no body. A gateway that
  does not know the tool passes `*`, which every restriction matches.

The check and the tool are in the path because an agent can set or remove headers. The token precedes them to prove that
the gateway wrote them: a gateway that passes on the agent's own path gets no 200.
"""

from __future__ import annotations

import logging
import re
import secrets
from dataclasses import replace
from http import HTTPStatus
from typing import Final
from urllib.parse import unquote

from agent_consensus.calls import ToolCall
from agent_consensus.protocol import outcome_of
from agent_consensus.values import encode_arguments, parse_json
from replication._util.logs import LimitedLog
from replication.enforcer.gate.gate import MAX_NAMED_HOLDS, GateResult
from replication.enforcer.sidecar.adapter import (
    AdapterRequest,
    AdapterResponse,
    Route,
    error_response,
    json_response,
    require_allowed,
)
from replication.errors import InvalidToolCallError, PermitError, PermitPendingError

_PATH: Final = re.compile(r"/[^/]+/(?P<check>permit|gate)/(?P<tool>[^/]+)(?P<appended>/.*)?")
"""The path of a request. Some gateways append the agent's path to the configured one."""

_FORWARDED_TARGETS: Final = ("X-Forwarded-Uri", "X-Original-Uri", "X-Original-Url")
"""The headers in which gateways pass the agent's original URL."""

_REINTERPRETING_HEADERS: Final = ("Content-Encoding", "X-Http-Method-Override", "X-Http-Method", "X-Method-Override")
"""The headers that make a server read a request differently than the voters did."""

MAX_TARGET_LENGTH: Final = 2048

_log = logging.getLogger(__name__)
_logged_refusals = LimitedLog(_log, 60)


async def _authorize(request: AdapterRequest) -> AdapterResponse:
    route = _PATH.fullmatch(request.path)
    if route is None:
        raise InvalidToolCallError("the gateway must name the tool in the path: /TOKEN/permit/TOOL or /TOKEN/gate/TOOL")
    tool = unquote(route["tool"])[:MAX_TARGET_LENGTH]
    if route["check"] == "gate":
        return _check_gate(request.check(), tool)
    key = request.header("Idempotency-Key") or secrets.token_hex(16)  # The caller needs it to retry a pending call.
    call = await _read_call(request, tool, route["appended"], key)
    try:
        await request.decide(call)
    except PermitPendingError as error:
        return _refuse(error, key)
    return _allowed()


def _check_gate(result: GateResult, tool: str) -> AdapterResponse:
    try:
        require_allowed(result, tool)
        response = _allowed()
    except PermitError as error:
        response = _refuse(error)
        # No voter sees this call, so the sidecar's log is the only record.
        _logged_refusals.warning("refused at the gate: %s", error, topic=result.agent.partition("/")[0])
    decisions = ", ".join(hold.proposal_id for hold in result.holds[:MAX_NAMED_HOLDS])
    return replace(response, headers={**response.headers, "X-Acp-Decision": decisions}) if decisions else response


async def _read_call(request: AdapterRequest, tool: str, appended_path: str | None, key: str) -> ToolCall:
    agent = request.caller.agent()
    target = _original_target(request, appended_path)
    _require_plain_body(request)
    return ToolCall(
        agent=agent,
        tool=tool,
        arguments=await request.parse(_read_arguments),
        request=encode_arguments(target),
        idempotency_key=key,
    )


def _original_target(request: AdapterRequest, appended_path: str | None) -> dict[str, str]:
    """Return the method and path of the agent's request, which must have no query."""
    targets = [target for target in (appended_path, *map(request.header, _FORWARDED_TARGETS)) if target]
    if not targets:
        raise InvalidToolCallError("the gateway must pass the agent's URL in the header X-Forwarded-Uri")
    if request.query or any("?" in target for target in targets):
        raise InvalidToolCallError("all arguments must be in the body, not in the query string")
    method = request.method if appended_path else request.header("X-Forwarded-Method") or request.method
    if len(method) + len(targets[0]) > MAX_TARGET_LENGTH:
        raise InvalidToolCallError(f"the URL must have at most {MAX_TARGET_LENGTH} characters")
    return {"method": method, "path": targets[0]}


def _require_plain_body(request: AdapterRequest) -> None:
    """Raise `InvalidToolCallError` unless the tool's server will read the same JSON body as the voters."""
    if not request.body or request.header("X-Envoy-Auth-Partial-Body") not in (None, "false"):
        raise InvalidToolCallError(
            "the gateway must forward the complete JSON body. In Traefik, set forwardBody. Caddy and nginx send no "
            "body, so they can only use /TOKEN/gate/TOOL"
        )
    request.require_json()  # Read as a form, {"note":"&amount=9000&"} has an amount.
    for name in _REINTERPRETING_HEADERS:
        if request.header(name) is not None:
            raise InvalidToolCallError(f"the request must not have the header {name}")


def _read_arguments(body: bytes) -> bytes:
    arguments = parse_json(body)
    if not isinstance(arguments, dict):
        raise InvalidToolCallError("the body must be a JSON object with the tool's arguments")
    values: list[object] = [arguments]
    for value in values:
        if isinstance(value, dict):
            # Go and .NET ignore the case of keys.
            if len({key.upper().casefold() for key in value}) < len(value):
                raise InvalidToolCallError("keys in the body must not differ only in case")
            values += value.values()
        elif isinstance(value, list):
            values += value
    return encode_arguments(arguments)


def _allowed() -> AdapterResponse:
    return json_response({"outcome": "allowed"}, headers={"X-Acp-Outcome": "allowed"})


def _refuse(error: PermitError, idempotency_key: str = "") -> AdapterResponse:
    response = error_response(error, idempotency_key)
    # Some gateways can be set to forward a request after a 5xx, and an agent can cause one by exceeding its quota.
    is_outage = response.status == HTTPStatus.SERVICE_UNAVAILABLE
    status = HTTPStatus.FAILED_DEPENDENCY if is_outage else response.status
    return AdapterResponse(status, response.body, {**response.headers, "X-Acp-Outcome": outcome_of(error)})


ROUTE: Final = Route("*", "*", _authorize, _refuse)
"""The route for every request on a forward authentication listener."""
