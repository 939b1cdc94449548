"""Pydantic AI: `Agent(model, capabilities=[GateCapability(gate, "agent-7")])`.

The run ends with GateClosedError. Tools that the provider hosts run while the model answers, without a hook of their
own: so the gate is asked before each answer too.

The model is told why a permit was refused. A call that waits for approvers is deferred, so the agent needs
`DeferredToolRequests` among its output types (or `wait=True`). Approve it at any time: that allows nothing, and the
call then waits for their decision.
"""

from __future__ import annotations

from typing import Any, Unpack

from pydantic_ai.capabilities import AbstractCapability
from pydantic_ai.exceptions import ApprovalRequired, ToolFailed
from pydantic_core import to_jsonable_python

from replication.gate.gate import Gate
from replication.integrations._common import AskOptions, ToolFilter, as_declared
from replication.schema.permits import PermitDeniedError, PermitPendingError


class GateCapability(AbstractCapability[Any]):
    """Lets a run go on only while the gate is open for `agent`."""

    def __init__(self, gate: Gate, agent: str, **options: Unpack[AskOptions]) -> None:
        self._gate = gate
        self._asking = ToolFilter(**options)
        self._agent = agent

    async def before_model_request(self, ctx: Any, request_context: Any) -> Any:
        """Before the model is asked."""
        self._gate.require(self._agent)
        return request_context

    async def before_tool_execute(self, ctx: Any, *, call: Any, tool_def: Any, args: Any) -> Any:
        """Before a tool call."""
        self._gate.require(self._agent)
        if monitors := self._asking.monitors_for(call.tool_name):
            tool = call.tool_name
            wait = self._asking.wait or ctx.tool_call_approved
            try:
                shown = to_jsonable_python(args)  # validated, as the tool gets them
                if shown == call.args_as_dict():  # or not: those for an MCP server are converted there
                    shown = as_declared(self._agent, tool, shown, tool_def.parameters_json_schema)
                await monitors.apermit(
                    self._agent, tool, shown, wait=wait, call_id=call.tool_call_id, context=self._asking.context
                )
            except PermitPendingError as pending:
                raise ApprovalRequired({"proposal_id": pending.proposal_id}) from pending
            except PermitDeniedError as error:
                raise ToolFailed(str(error)) from error
        return args
