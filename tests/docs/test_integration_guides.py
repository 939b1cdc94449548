"""Check the guides to the integrations and to approvers, as far as that needs no agent framework."""

from __future__ import annotations

import re
from pathlib import Path
from textwrap import indent

import pytest
from msgspec import structs
from tests.docs.pages import DOCS, ROOT, code_blocks, code_spans
from tests.docs.test_tutorials import matches
from tests.support.dev_cluster import dev_cluster, until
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
        ("cluster/voter.md", "deploy/examples/voters/opa_voter.py"),
    ],
)
def test_guide_shows_the_text_of_its_example(page: str, example: str) -> None:
    shown = [HEADER.sub("", code) for _, code in code_blocks(DOCS / page)]
    assert HEADER.sub("", (ROOT / example).read_text()) in shown


EXCERPTS = {
    "agents/python.md": [
        "deploy/examples/agents/langgraph_agent.py",
        "deploy/examples/agents/langgraph_agent.py",
        "src/replication/policy/samples/shipped/sample-support.toml",
        "deploy/examples/agents/openai_agent.py",
        "deploy/examples/agents/pydantic_agent.py",
        "deploy/examples/recipes/crewai_recipe.py",
    ],
    "agents/typescript-mcp-http.md": ["deploy/examples/agents/ai_sdk_agent.mjs", "deploy/examples/mcp/files.toml"],
}
"""The source of each excerpt of a page, in order. The suites of the frameworks and the clients run these files."""


def is_excerpt(code: str, source: str) -> bool:
    """Return whether the paragraphs of a block are whole lines of a source, in order and at any indentation."""
    rest = f"\n{source}"
    for paragraph in code.strip().split("\n\n"):
        forms = (f"\n{indent(paragraph, ' ' * width)}\n" for width in (0, 4, 8))
        if (found := next((form for form in forms if form in rest), None)) is None:
            return False
        rest = "\n" + rest.partition(found)[2]
    return True


@pytest.mark.parametrize("page", EXCERPTS)
def test_guide_shows_only_excerpts_of_examples_that_run(page: str) -> None:
    blocks = [code for language, code in code_blocks(DOCS / page) if language in ("py", "js", "toml")]
    # A program that the reader saves is complete, and a test runs it from the page.
    excerpts = [HEADER.sub("", code) for code in blocks if not re.match(r"# \w+\.py\n", code)]
    for code, example in zip(excerpts, EXCERPTS[page], strict=True):
        assert is_excerpt(code, (ROOT / example).read_text()), example


@pytest.mark.parametrize(
    ("code", "expected"),
    [("a\n\nc\n", True), ("b\nc\n", True), ("a\nc\n", False), ("c\n\na\n", False), ("d\n", False)],
)
def test_excerpt_check_accepts_only_whole_lines_in_order(code: str, expected: bool) -> None:
    assert is_excerpt(code, "a\n    b\n    c\ndd\n") == expected


def test_http_reference_names_every_route_and_field() -> None:
    spans = {span.partition("?")[0] for span in code_spans(DOCS / "reference/http-api.md")}
    requests = (protocol.PermitBody, protocol.TranscriptIncrement, protocol.CallQuery, protocol.Confirmation)
    responses = (protocol.Allowed, protocol.Replaced, protocol.Refusal, protocol.CallList, Status)
    assert {f"{route.method} {route.path}" for route in ROUTES} - spans == set()
    assert {field.name for message in (*requests, *responses) for field in structs.fields(message)} - spans == set()


@pytest.mark.cluster
@pytest.mark.slow
def test_approvers_guide_refunds_only_after_both_leads_approve(tmp_path: Path) -> None:
    guide = Guide("agents/approvals.md", "Require two approvers")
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
    """tests/engines installs the notifier as the guide does. This test checks the guide's settings and its message."""
    port = str(pick_free_ports(1)[0])
    blocks = [code for _, code in code_blocks(DOCS / "agents/approvals.md")]
    with webhook() as channel:
        settings, message = (
            code.replace("https://console.example.com:8443", f"http://localhost:{port}")
            for code in blocks
            if code.startswith(("urls = ", "Decision needed"))
        )
        settings = settings.replace("slack://TOKEN-A/TOKEN-B/TOKEN-C/#approvals", channel.url)
        assert channel.url in settings
        (tmp_path / "notify.toml").touch(0o600)
        (tmp_path / "notify.toml").write_text(settings)
        with (
            dev_cluster(tmp_path, "--port", port) as dev,
            terminal(tmp_path, "acp service notify --config notify.toml") as notifier,
            terminal(tmp_path, "acp dev --sample"),
        ):
            notifier.wait_for("sent notification")
            text = "{title}\n{message}".format_map(channel.received[0])
            assert matches(message, text), text
            (call,) = PermitClient(dev.started["sidecar"]).pending("sample-billing")
            assert call.url == text.split()[-1]


@pytest.mark.cluster
@pytest.mark.slow
def test_confirmation_guide_sends_the_email_and_the_timeline_names_the_user(tmp_path: Path) -> None:
    guide = Guide("agents/approvals.md", "Ask the user to confirm")
    with guide.cluster(tmp_path) as dev:
        guide.follow(dev)
        with terminal(tmp_path, "acp permits --agent assistant --conversation chat-1") as reader:
            reader.finish("Asked the user ... Allowed ... the application reports: confirmed by ana")
