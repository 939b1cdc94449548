"""Check the guides to the integrations and to approvers, as far as that needs no agent framework."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from msgspec import structs
from tests.docs.pages import DOCS, ROOT, code_blocks, code_spans
from tests.docs.test_tutorials import matches
from tests.support.dev_cluster import until
from tests.support.guides import Guide, terminal
from tests.support.ui.webhooks import webhook

from agent_consensus import PermitClient, protocol
from replication.admin.enrollment.addresses import pick_free_ports
from replication.enforcer.sidecar.native import ROUTES, Status

HEADER = re.compile(r'\A(""".*?"""\n\n|(#[^\n]*\n|\n)*)', re.DOTALL)
"""The docstring or the comment at the top of an example, which a page can leave out."""


@pytest.mark.parametrize(
    ("page", "example"),
    [
        ("integrations/langchain.md", "deploy/examples/agents/langgraph_agent.py"),
        ("integrations/langchain.md", "src/replication/policy/samples/shipped/sample-support.toml"),
        ("integrations/openai-agents.md", "deploy/examples/agents/openai_agent.py"),
        ("integrations/pydantic-ai.md", "deploy/examples/agents/pydantic_agent.py"),
        ("integrations/typescript.md", "deploy/examples/agents/ai_sdk_agent.mjs"),
        ("integrations/python.md", "deploy/examples/agents/protected_function.py"),
        ("integrations/recipes.md", "deploy/examples/recipes/responses_recipe.py"),
        ("integrations/recipes.md", "deploy/examples/recipes/adk_recipe.py"),
        ("integrations/recipes.md", "deploy/examples/recipes/crewai_recipe.py"),
        ("integrations/recipes.md", "deploy/examples/recipes/agent_framework_recipe.py"),
        ("integrations/mcp.md", "deploy/examples/agents/mcp_server.py"),
        ("integrations/mcp.md", "deploy/examples/mcp/files.toml"),
        ("integrations/gateways.md", "deploy/examples/gateways/traefik-routes.yaml"),
        ("integrations/gateways.md", "deploy/examples/policies/gateway.toml"),
        ("integrations/sidecar.md", "deploy/examples/web/nginx.conf"),
        ("guides/support-agent.md", "deploy/examples/support/support.toml"),
        ("guides/voter.md", "deploy/examples/voters/threshold_voter.py"),
        ("guides/voter.md", "deploy/examples/voters/opa_voter.py"),
        ("guides/voter.md", "deploy/examples/voters/voter.rego"),
        ("guides/voter.md", "deploy/examples/voters/model_voter.py"),
    ],
)
def test_guide_shows_the_text_of_its_example(page: str, example: str) -> None:
    shown = [HEADER.sub("", code) for _, code in code_blocks(DOCS / page)]
    assert HEADER.sub("", (ROOT / example).read_text()) in shown


def test_http_reference_names_every_route_and_field() -> None:
    spans = {span.partition("?")[0] for span in code_spans(DOCS / "reference/http-api.md")}
    requests = (protocol.PermitBody, protocol.TranscriptIncrement, protocol.CallQuery, protocol.Confirmation)
    responses = (protocol.Allowed, protocol.Replaced, protocol.Refusal, protocol.CallList, Status)
    assert {f"{route.method} {route.path}" for route in ROUTES} - spans == set()
    assert {field.name for message in (*requests, *responses) for field in structs.fields(message)} - spans == set()


@pytest.mark.cluster
@pytest.mark.slow
def test_approvers_guide_refunds_only_after_both_leads_approve(tmp_path: Path) -> None:
    guide = Guide("operate/approvers.md", "Require two approvers")
    enroll, refund, approvals = guide.commands
    with guide.cluster(tmp_path) as dev, dev.client() as client:
        with terminal(tmp_path, enroll, ACP_DIR=str(dev.directory)) as operator:
            operator.finish()
        with terminal(tmp_path, refund) as agent:
            agent.wait_for("waiting for human approval")
            (call,) = until(lambda: [proposal for proposal in client.list_proposals("open") if proposal.tool])
            for approve in approvals.splitlines():
                assert not client.get_proposal(call.id).decided
                # Only an interactive terminal offers the waiting calls, so a script has to name the call.
                with terminal(tmp_path, f"{approve} {call.id}", ACP_DIR=str(dev.directory)) as lead:
                    lead.finish()
            agent.finish(*guide.outputs)


@pytest.mark.cluster
@pytest.mark.slow
def test_notifier_guide_sends_the_documented_message_with_the_link_of_the_pending_call(tmp_path: Path) -> None:
    port = str(pick_free_ports(1)[0])
    with webhook() as channel:
        local = {"8080": port, "slack://TOKEN-A/TOKEN-B/TOKEN-C/#approvals": channel.url}
        guide = Guide("operate/approvers.md", "Send notifications", local)
        with (
            guide.cluster(tmp_path) as dev,
            terminal(tmp_path, *guide.commands) as notifier,
            terminal(tmp_path, "acp dev --sample"),
        ):
            notifier.wait_for("sent notification")
            text = "{title}\n{message}".format_map(channel.received[0])
            assert matches(guide.outputs[0].replace("8080", port), text), text
            (call,) = PermitClient(dev.started["sidecar"]).pending("sample-billing")
            assert call.url == text.split()[-1]
