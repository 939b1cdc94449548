"""Pydantic AI: `Agent(model, capabilities=[GateCapability(gate, "agent-7")])`.

If the gate denies the agent, the run ends with `AgentBlockedError`. Provider-hosted tools run during a model request
and have no hook, so the gate is also checked before each model request.

If a permit is denied, the model receives the reason. A call that needs human approval is deferred, so the agent needs
`DeferredToolRequests` among its output types, or `wait=True`. You can approve the deferred call at any time. That
grants nothing: the call then waits for the approvers' decision.
"""

from __future__ import annotations

from typing import Any, Unpack

from pydantic_ai.capabilities import AbstractCapability
from pydantic_ai.exceptions import ApprovalRequired, ToolFailed
from pydantic_core import to_jsonable_python

from replication.errors import PermitDeniedError, PermitPendingError
from replication.gate.gate import Gate
from replication.integrations._common import PermitOptions, ToolFilter, normalize_arguments

__all__ = ["GateCapability"]


class GateCapability(AbstractCapability[Any]):
    """A Pydantic AI capability that continues a run only while the gate allows `agent`."""

    def __init__(self, gate: Gate, agent: str, **options: Unpack[PermitOptions]) -> None:
        """Create the capability for an agent."""
        self._gate = gate
        self._filter = ToolFilter(**options)
        self._agent = agent

    async def before_model_request(self, ctx: Any, request_context: Any) -> Any:
        """Check the gate before a model request."""
        self._gate.require(self._agent)
        return request_context

    async def before_tool_execute(self, ctx: Any, *, call: Any, tool_def: Any, args: Any) -> Any:
        """Check the gate and any required permit before a tool call."""
        self._gate.require(self._agent)
        if permits := self._filter.client_for(call.tool_name):
            tool = call.tool_name
            wait = self._filter.wait or ctx.tool_call_approved
            try:
                arguments = to_jsonable_python(args)  # validated, as the tool gets them
                # MCP arguments are not validated here, and the server converts them.
                if arguments == call.args_as_dict():
                    arguments = normalize_arguments(self._agent, tool, arguments, tool_def.parameters_json_schema)
                await permits.apermit(
                    self._agent, tool, arguments, wait=wait, call_id=call.tool_call_id, context=self._filter.context
                )
            except PermitPendingError as pending:
                raise ApprovalRequired({"proposal_id": pending.proposal_id}) from pending
            except PermitDeniedError as error:
                raise ToolFailed(str(error)) from error
        return args
