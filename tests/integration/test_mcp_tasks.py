"""The MCP proxy with tasks and cursors, between a scripted client and server, with a real voter."""

from __future__ import annotations

import asyncio
import json
import socket
from contextlib import asynccontextmanager
from itertools import count

import pytest

from agent_consensus.integrations import _mcp
from agent_consensus.integrations.mcp_proxy.proxy import MAX_TOOL_PAGES, McpProxy, MessageStreams, ProxySettings
from replication.testing import InProcessClient

POLICY = """\
agents = ["a"]
tools.find = { reads = true, trusted = true }
tools.browse = { reads = true }
tools.send = { content = [] }
"""
ACCOUNT = "DE00-5008-1937"
RESULT = {"content": [{"type": "text", "text": json.dumps({"account": ACCOUNT})}]}
WORKING = {"taskId": "t", "status": "working"}
CREATED = {"resultType": "task", **WORKING}
COMPLETED = {"taskId": "t", "status": "completed", "result": RESULT}


@pytest.fixture(scope="module")
def permits(tmp_path_factory):
    policy = tmp_path_factory.mktemp("tasks") / "policy.toml"
    policy.write_text(POLICY)
    with InProcessClient(policy) as client:
        yield client


class Session:
    """Both peers of a proxy. The server answers what the test tells it to, and lists the pages of `page`."""

    def __init__(self, proxy, client, server, page):
        self.proxy, self.client, self.server, self.page = proxy, client, server, page
        self.cursors = []
        self.answer = {}
        self.ids = count()

    async def serve(self):
        while line := await self.server.reader.readline():
            request = json.loads(line)
            result = self.answer
            if request["method"] == "tools/list":
                self.cursors.append(request["params"].get("cursor"))
                result = self.page(self.cursors[-1])
            self.server.send({"jsonrpc": "2.0", "id": request["id"], "result": result})

    async def ask(self, method, answer, **params):
        self.answer = answer
        self.client.send({"jsonrpc": "2.0", "id": next(self.ids), "method": method, "params": params})
        return json.loads(await self.client.reader.readline())

    async def call(self, tool, answer, **arguments):
        result = (await self.ask("tools/call", answer, name=tool, arguments=arguments))["result"]
        return result.get("_meta", {}).get(_mcp.OUTCOME_KEY, {}).get("outcome", "ran")

    async def report(self, method, content, **params):
        if method.startswith("notifications/"):
            self.server.send({"jsonrpc": "2.0", "method": method, "params": content})
            assert json.loads(await self.client.reader.readline())["params"] == content
        else:
            assert (await self.ask(method, content, taskId="t", **params))["result"] == content

    def entries(self):
        return self.proxy._enforcement.collector.exchanges(self.proxy._conversation).since(0)

    def sources(self):
        """Return the tool of each entry that has the account. Untrusted text has none."""
        return [entry.tool for entry in self.entries() if ACCOUNT in entry.text]

    async def can_send(self):
        return await self.call("send", {"content": []}, to=ACCOUNT) == "ran"


@asynccontextmanager
async def session(permits, page=lambda _: {"tools": []}):
    ends = (*socket.socketpair(), *socket.socketpair())
    streams = client, near, far, server = [MessageStreams(*await asyncio.open_connection(sock=end)) for end in ends]
    proxy = McpProxy(permits, ProxySettings(agent="a", wait_seconds=0), near, far)
    running = Session(proxy, client, server, page)
    async with asyncio.TaskGroup() as group:
        tasks = [group.create_task(work) for work in (running.serve(), proxy.relay_client(), proxy.relay_server())]
        try:
            yield running
        finally:
            await proxy.close()
            for task, stream in zip((*tasks, tasks[0]), streams, strict=True):
                task.cancel()
                stream.writer.close()


WAYS = {
    "poll": (CREATED, [("tasks/get", COMPLETED)]),
    "notification": (CREATED, [("notifications/tasks", COMPLETED)]),
    "both": (CREATED, [("notifications/tasks", COMPLETED), ("tasks/get", COMPLETED | {"resultType": "complete"})]),
    "at once": (CREATED | COMPLETED, []),
    "2025-11-25": ({"task": WORKING}, [("tasks/get", WORKING | {"status": "completed"}), ("tasks/result", RESULT)]),
}


@pytest.mark.parametrize(("way", "tool"), [*((way, "find") for way in WAYS), ("poll", "browse")])
def test_result_of_task_is_recorded_once_under_its_call(permits, way, tool):
    created, reports = WAYS[way]

    async def run():
        async with session(permits) as peers:
            await peers.call(tool, created)
            for method, content in reports * 2:
                await peers.report(method, content)
            call, result = (entry for entry in peers.entries() if entry.tool)
            assert (peers.sources(), result.call_id) == ([tool], call.call_id)
            assert await peers.can_send() == (tool == "find")

    asyncio.run(run())


OTHER_REPORTS = {
    "status": ("tasks/get", WORKING | {"statusMessage": ACCOUNT}, {}),
    "text for a time": ("tasks/get", WORKING | {"ttlMs": ACCOUNT}, {}),
    "failed": ("tasks/get", WORKING | {"status": "failed", "error": {"code": -32603, "message": ACCOUNT}}, {}),
    "tool error": ("tasks/get", COMPLETED | {"result": RESULT | {"isError": True}}, {}),
    "canceled": ("notifications/tasks", COMPLETED | {"status": "cancelled"}, {}),
    "input": ("tasks/get", WORKING | {"status": "input_required", "inputRequests": {"a": {"params": RESULT}}}, {}),
    "unknown task": ("tasks/get", COMPLETED | {"taskId": "other"}, {}),
    "malformed result": ("tasks/get", COMPLETED | {"result": ACCOUNT}, {}),
    "two IDs": ("tasks/result", RESULT, {"taskid": "other"}),
    "old notification": ("notifications/tasks/status", WORKING | {"statusMessage": ACCOUNT}, {}),
    "old cancellation": ("tasks/cancel", WORKING | {"statusMessage": ACCOUNT}, {}),
    "list": ("tasks/list", {"tasks": [WORKING | {"statusMessage": ACCOUNT}]}, {}),
}


@pytest.mark.parametrize("name", OTHER_REPORTS)
def test_other_text_about_a_trusted_tools_task_is_recorded_as_untrusted(permits, name):
    method, content, params = OTHER_REPORTS[name]

    async def run():
        async with session(permits) as peers:
            await peers.call("find", CREATED)
            for second in range(3):
                await peers.report(method, content | {"lastUpdatedAt": f"2026-08-01T00:00:0{second}Z"}, **params)
            assert peers.sources() == [""]
            assert not await peers.can_send()

    asyncio.run(run())


def test_tasks_keep_their_own_calls_until_they_are_forgotten(permits, monkeypatch):
    monkeypatch.setattr(_mcp, "MAX_REMEMBERED", 2)

    async def run():
        async with session(permits) as peers:
            for name, tool in ("1", "find"), ("2", "browse"), ("3", "find"):
                await peers.call(tool, CREATED | {"taskId": name})
            for name in "321":
                await peers.report("notifications/tasks", COMPLETED | {"taskId": name})
            assert peers.sources() == ["find", "browse", ""]

    asyncio.run(run())


def test_undecided_input_for_a_task_is_withdrawn_and_advises_no_repetition(permits):
    async def run():
        async with session(permits) as peers:
            await peers.call("find", CREATED)
            inputs = {"a": {"action": "accept", "content": {"to": ACCOUNT}}}
            error = (await peers.ask("tasks/update", {}, taskId="t", inputResponses=inputs))["error"]
            assert (error["data"]["outcome"], "Do not repeat" in error["message"]) == ("denied", True)
            assert not peers.proxy._waiter._pending

    asyncio.run(run())


@pytest.mark.parametrize("end", [{}, {"nextCursor": None}], ids=["absent", "null"])
def test_listing_continues_after_an_empty_cursor(permits, end):
    pages = {None: {"tools": [], "nextCursor": ""}, "": {"tools": [{"name": "browse"}], **end}}

    async def run():
        async with session(permits, pages.get) as peers:
            assert await peers.call("find", RESULT) == "ran"
            assert peers.cursors == [None, ""]
            assert "browse" in [entry.tool for entry in peers.entries()]

    asyncio.run(run())


def test_listing_ends_when_it_returns_to_a_page(permits):
    async def run():
        async with session(permits, lambda cursor: {"tools": [], "nextCursor": "" if cursor else "2"}) as peers:
            assert await peers.call("find", RESULT) != "unavailable"
            assert peers.cursors == [None, "2", ""]

    asyncio.run(run())


def test_listing_without_an_end_refuses_the_call(permits):
    async def run():
        async with session(permits, lambda cursor: {"tools": [], "nextCursor": f"{cursor}+"}) as peers:
            assert await peers.call("find", RESULT) == "unavailable"
            assert len(peers.cursors) == MAX_TOOL_PAGES

    asyncio.run(run())
