"""Confirmation with the TypeScript client, the real Vercel AI SDK and a real cluster."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from tests.support.dev_cluster import until
from tests.support.enforcer.confirmation import POLICY
from tests.support.enforcer.permits import running_sidecar
from tests.support.policy.transcript_policy import file_cluster
from tests.typescript.project import Node, call

pytestmark = pytest.mark.cluster

READ, PAY = ["readInbox", {}], ["pay", {"amount": 700}]
PAID = {"amount": 700, "currency": "EUR"}


@pytest.fixture(scope="module")
def node(project: Path, sockets: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Node]:
    policy = POLICY.replace("read_inbox", "readInbox").replace("send_email", "pay")
    with (
        file_cluster(tmp_path_factory.mktemp("confirm"), policy) as cluster,
        running_sidecar(cluster, "--agent", "*", address=f"unix:{sockets}/confirm.sock") as sidecar,
    ):
        yield Node(project, sidecar.address)


def question(node: Node, agent: str) -> Any:
    def unanswered() -> list[Any]:
        return [item for item in node.result("calls.js", [call("pending", agent)])[0] if item["needsConfirmation"]]

    [pending] = until(unanswered)
    assert "amount: 700" in pending["text"]
    return pending


def test_repeated_run_pays_only_after_a_confirmation_and_only_once(node: Node, agent: str) -> None:
    script = {"agent": agent, "calls": [READ, PAY, PAY], "options": {"conversation": "chat", "waitSeconds": 0}}
    assert [node.result("agent.js", script)["ran"] for _ in range(2)] == [[], []]
    pending = question(node, agent)
    assert node.result("calls.js", [call("confirm", agent, pending)])[0]["error"] == "InvalidToolCallError"
    assert node.result("calls.js", [call("confirm", agent, pending, by="ana")]) == [{}]
    assert node.result("agent.js", script)["ran"] == [PAID]


@pytest.mark.parametrize("api", ["generateText", "streamText"])
def test_waiting_run_continues_with_each_answer(node: Node, agent: str, api: str) -> None:
    script = {"agent": agent, "api": api, "calls": [READ, PAY, PAY], "options": {"conversation": "chat"}}
    with node.start("agent.js", script) as program:
        program.wait_for_log("confirm()")
        node.result("calls.js", [call("confirm", agent, question(node, agent), by="ana")])
        node.result("calls.js", [call("withdraw", agent, question(node, agent))])
        result = program.result()
    assert (result["error"], result["ran"]) == ("", [PAID])
    assert "did not confirm" in str(result["read"][-1])
