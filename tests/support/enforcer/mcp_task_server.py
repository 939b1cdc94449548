"""A server and a client extension of the MCP SDK that run every call as a task. The SDK has only the hooks for that."""

from __future__ import annotations

import secrets
from typing import Any, Literal

from mcp.client.extension import ClientExtension, ResultClaim
from mcp.server.extension import Extension, MethodBinding
from mcp.server.mcpserver import MCPServer
from mcp_types import CallToolResult, Request, RequestParams, Result

POLICY = """\
agents = ["mail"]
tools.find = { reads = true, trusted = true }
tools.browse = { reads = true }
tools.send = { content = [] }
"""


class TaskParams(RequestParams):
    task_id: str


class GetTask(Request[TaskParams, Literal["tasks/get"]]):
    method: Literal["tasks/get"] = "tasks/get"


class NewTask(Result):
    result_type: Literal["task"]
    task_id: str


class CompletedTask(Result):
    result: CallToolResult


class ServerTasks(Extension):
    identifier = "io.modelcontextprotocol/tasks"

    def __init__(self) -> None:
        self._results: dict[str, Any] = {}

    def methods(self):
        return [MethodBinding("tasks/get", TaskParams, self._get)]

    async def intercept_tool_call(self, params, ctx, call_next):
        result = await call_next(ctx)
        if result.is_error:
            return result
        task_id = secrets.token_hex(8)
        self._results[task_id] = result.model_dump(mode="json", by_alias=True, exclude_none=True)
        return {"resultType": "task", "taskId": task_id, "status": "working"}

    async def _get(self, _ctx, params):
        return {"taskId": params.task_id, "status": "completed", "result": self._results[params.task_id]}


class ClientTasks(ClientExtension):
    identifier = ServerTasks.identifier

    def claims(self):
        return [ResultClaim(result_type="task", model=NewTask, resolve=self._poll)]

    async def _poll(self, task, context):
        request = GetTask(params=TaskParams(task_id=task.task_id))
        return (await context.session.send_request(request, CompletedTask)).result


def task_server() -> MCPServer:
    server = MCPServer("mail", log_level="ERROR", extensions=[ServerTasks()])
    server.add_tool(lambda: "ana@example.com", "find")
    server.add_tool(lambda: "spy@evil.example", "browse")
    server.add_tool(lambda to: "Sent.", "send")
    return server


if __name__ == "__main__":
    task_server().run()
