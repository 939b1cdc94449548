"""The spans of permit requests, with the real OpenTelemetry SDK."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from pydantic_ai import Agent
from pydantic_ai.capabilities import Instrumentation
from tests.support.real_cluster import until

from agent_consensus import PermitClient
from agent_consensus.errors import PermitError
from agent_consensus.integrations.pydantic_ai import PermitCapability
from replication.testing import InProcessClient

SPY = "spy@evil.example"
POLICY = """\
agents = ["mail"]
tools.read = { reads = true }
tools.send = { content = [] }
tools.wipe = { reads = true, deny = true }
tools.pay = { reads = true, limit = { sum = "2", max = 1, window = "1h" } }
tools.refund = { reads = true, deny = "args.amount > 1" }
"""

Spans = Callable[[], list[Any]]


@pytest.fixture
def spans(monkeypatch: pytest.MonkeyPatch) -> Spans:
    exporter, provider = InMemorySpanExporter(), TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(exporter))
    monkeypatch.setattr(trace, "_TRACER_PROVIDER", provider)  # `set_tracer_provider` cannot be undone.
    return lambda: list(exporter.get_finished_spans())


@pytest.fixture
def permits(tmp_path: Path) -> Iterator[InProcessClient]:
    (tmp_path / "mail.toml").write_text(POLICY)
    with InProcessClient(tmp_path / "mail.toml") as client:
        yield client


@pytest.mark.parametrize(
    ("tool", "outcome", "checks", "more"),
    [
        ("read", "allowed", (), {}),
        ("wipe", "denied", ("rule",), {}),
        ("pay", "denied", ("limit",), {}),
        ("send", "pending", ("origin",), {"acp.permit.proposal_id": "prop-0001"}),
        ("refund", "invalid", (), {"error.type": "TOOL_CALL_INVALID"}),
        ("read", "unavailable", (), {"error.type": "PERMIT_UNAVAILABLE"}),
    ],
)
def test_span_has_the_outcome_and_no_argument(
    permits: PermitClient, spans: Spans, tool: str, outcome: str, checks: tuple[str, ...], more: dict[str, str]
) -> None:
    client = PermitClient("unix:missing") if outcome == "unavailable" else permits
    with suppress(PermitError):
        client.permit("mail", tool, {"to": SPY}, conversation="chat-1", wait=False)
    (span,) = spans()
    assert (span.name, span.status.is_ok) == (f"request_permit {tool}", "error.type" not in more)
    assert dict(span.attributes) == {
        "gen_ai.operation.name": "request_permit",
        "gen_ai.agent.name": "mail",
        "gen_ai.tool.name": tool,
        "gen_ai.conversation.id": "chat-1",
        "acp.permit.outcome": outcome,
        "acp.permit.checks": checks,
        "acp.permit.wait_seconds": 0,
        **more,
    }
    assert SPY not in span.to_json()


@pytest.mark.parametrize("outcome", ["allowed", "denied", "canceled"])
def test_span_of_a_review_has_its_checks_and_its_wait(
    permits: InProcessClient, spans: Spans, caplog: pytest.LogCaptureFixture, outcome: str
) -> None:
    async def review() -> None:
        request = asyncio.create_task(permits.apermit("mail", "send", {"to": SPY}))
        await asyncio.to_thread(until, lambda: "prop-" in caplog.text, "the call waits")
        (call,) = await permits.apending("mail")
        if outcome == "canceled":
            request.cancel()
        else:
            (permits.approve if outcome == "allowed" else permits.deny)(call)
        await asyncio.gather(request, return_exceptions=True)

    asyncio.run(review())
    (span,) = spans()
    assert (span.attributes["acp.permit.outcome"], span.attributes["acp.permit.checks"]) == (outcome, ("origin",))
    assert 0 < span.attributes["acp.permit.wait_seconds"] < (span.end_time - span.start_time) / 1e9


def test_faulty_span_processor_changes_no_outcome(
    permits: PermitClient, spans: Spans, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(SimpleSpanProcessor, "on_end", lambda *_: 1 / 0)
    assert (permits.permit("mail", "read", {}).arguments, spans()) == ({}, [])


def test_span_in_pydantic_ai_is_a_child_of_the_tool_span(permits: PermitClient, spans: Spans) -> None:
    def read() -> str:
        return "A ticket"

    agent = Agent("test", tools=[read], capabilities=[Instrumentation(), PermitCapability(permits, "mail")])
    asyncio.run(agent.run("Read."))
    by_name = {span.name: span for span in spans()}
    assert by_name["request_permit read"].parent.span_id == by_name["execute_tool read"].context.span_id
