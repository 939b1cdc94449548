"""Voting in the consoles of two operators, each of whom has one voter."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from typing import Any
from urllib.parse import urlsplit

import pytest
from playwright.sync_api import Browser, Page, expect
from tests.browser.checks import PHONE
from tests.support.http_service import http_service
from tests.support.real_cluster import WAIT_SECONDS, Cluster, provisioned_cluster
from tests.support.ui.served_console import RunningConsole, served_console

from replication.api.client import ClientConfig
from replication.api.messages.voting import ProposalInfo

pytestmark = pytest.mark.cluster

EVIL = "<script>alert(1)</script><img src='http://127.0.0.1:9/x' onerror='alert(2)'>\u202e"


@pytest.fixture(scope="module")
def cluster(browser: Browser, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Run a cluster with manual voters, and a proposal that has one vote for it and one against it."""
    directory = tmp_path_factory.mktemp("console") / "cluster"
    with ExitStack() as stack, ThreadPoolExecutor(1) as thread:  # Playwright occupies this thread's event loop.
        cluster = thread.submit(stack.enter_context, provisioned_cluster(directory, executors=["fence-1"])).result()
        suspect = propose(cluster, "terminate", "agent-42", summary="The agent spawned copies of itself.")
        vote(cluster, suspect, "node-1", "approve", "14 forks after the stop request.")
        vote(cluster, suspect, "node-4", "reject", "The build farm restarts jobs automatically.")
        thread.submit(cluster.settle).result()
        yield cluster


def propose(cluster: Cluster, action: str, target: str, /, **evidence: object) -> ProposalInfo:
    with cluster.client() as client:
        return client.propose(action, target, evidence, deny=["shell"] * (action == "restrict"), window_ms=900_000)


def vote(cluster: Cluster, proposal: ProposalInfo, node: str, value: str, reason: str) -> ProposalInfo:
    with cluster.client() as client:
        return client.vote(proposal.id, value, reason, node=node, timeout_seconds=WAIT_SECONDS)


@pytest.fixture(scope="module")
def consoles(cluster: Cluster) -> Iterator[dict[str, RunningConsole]]:
    """Serve one console each for node-2 and node-3."""
    with ExitStack() as stack:
        yield {
            node: stack.enter_context(served_console(ClientConfig.from_directory(cluster.directory), node))
            for node in ("node-2", "node-3")
        }


@pytest.fixture
def sign_in_at(open_page: Any) -> Callable[..., Page]:
    """Provide a function that opens the Inbox of a console through a new sign-in link."""

    def sign_in(served: RunningConsole, **options: Any) -> Page:
        page: Page = open_page(signed_in=False, **options)
        page.goto(served.link)
        if not options.get("java_script_enabled", True):
            page.get_by_role("button", name="Sign in").click()
        expect(page.get_by_role("heading", level=1)).to_have_text("Inbox")
        return page

    return sign_in


def test_console_accepts_votes_by_mouse_and_by_keyboard(
    cluster: Cluster, consoles: dict[str, RunningConsole], sign_in_at: Callable[..., Page]
) -> None:
    """One operator uses a mouse. The other uses only the keyboard, with a phone-sized window in dark mode."""
    first = sign_in_at(consoles["node-2"])
    second = sign_in_at(consoles["node-3"], viewport=PHONE, color_scheme="dark")
    first.get_by_role("link", name="Details").click()
    first.wait_for_url("**/proposals/*")
    first.get_by_label("Reason").fill("No job was restarted.")
    with first.expect_response(lambda response: "x-live-update" in response.request.headers):
        pass  # A live update must keep the typed text.
    first.get_by_role("button", name="Approve", exact=True).click()
    expect(first.get_by_role("alertdialog")).to_contain_text("cannot change your vote")
    expect(first.get_by_role("button", name="Cancel")).to_be_focused()
    assert not first.get_by_text("audit entry").is_visible()
    first.get_by_role("button", name="Yes, approve").click()
    steps = first.get_by_role("status").get_by_role("listitem")
    expect(steps.nth(1)).to_contain_text("audit entry")
    expect(steps.nth(2)).to_contain_text("Decided")

    def press_until(page: Page, name: str) -> None:
        for _ in range(40):
            page.keyboard.press("Tab")
            if page.evaluate("document.activeElement.id") == name:
                return
        pytest.fail(f"{name} is not reachable by keyboard")

    proposal_id = first.url.rpartition("/")[2]
    expect(second.get_by_role("main")).to_contain_text("Approved by node-1, node-2")  # The page updates live.
    press_until(second, proposal_id)
    second.keyboard.press("Enter")
    expect(second.locator(".case")).to_be_focused()
    press_until(second, "reason")
    second.keyboard.type("The owners confirmed that there was no restart.")
    press_until(second, "approve")
    second.keyboard.press("Enter")
    expect(second.get_by_role("button", name="Cancel")).to_be_focused()
    press_until(second, "confirm-approve")
    second.keyboard.press("Enter")
    second.locator("#voted a").press("Enter")
    for page in (first, second):
        expect(page.get_by_role("status").get_by_role("listitem").nth(2)).to_contain_text("Approved")
        expect(page.get_by_role("main")).to_contain_text("The owners confirmed that there was no restart.")
        expect(page.get_by_role("main")).to_contain_text("No job was restarted.")
        expect(page.get_by_role("main").get_by_role("button")).to_have_count(0)
    with cluster.client() as client:
        cluster.report_execution(client.get_proposal(proposal_id))
    for page in (first, second):
        expect(page.get_by_role("status").get_by_role("listitem").nth(3)).to_contain_text("yes, reported by fence-1")
        expect(page.locator("#decided")).to_contain_text("fence-1 reported succeeded")


def test_operator_who_reads_too_long_still_votes_and_learns_that_it_did_not_count(cluster, consoles, sign_in_at):
    page = sign_in_at(consoles["node-2"])
    for path, result in ("/?call=", "#voted"), ("/proposals/", "#progress"):
        proposal = propose(cluster, "quarantine", f"agent-{len(path)}")
        page.goto(consoles["node-2"].url.rstrip("/") + path + proposal.id)
        page.get_by_label("Reason").fill("It was a drill.")
        for node in ("node-1", "node-3", "node-4"):
            vote(cluster, proposal, node, "approve", "")
        expect(page.locator("#late")).to_contain_text("your vote will be recorded, but not counted")
        page.get_by_role("button", name="Reject", exact=True).click()
        page.get_by_role("button", name="Yes, reject").click()
        expect(page.locator(result)).to_contain_text("recorded, but not counted")
        with cluster.client() as client:
            [late] = client.get_proposal(proposal.id).late_votes
        assert (late.voter_id, late.value, late.reason) == ("node-2", "reject", "It was a drill.")


def test_console_session_cookie_does_not_leak_to_other_ports(
    consoles: dict[str, RunningConsole], sign_in_at: Callable[..., Page]
) -> None:
    """An agent's web page redirects the browser to the console's host name, at the agent's own port."""
    served = consoles["node-2"]
    cookies = list[str]()
    console_host = urlsplit(served.url).hostname

    def agent(_method: str, _path: str, _body: bytes, headers: Mapping[str, str]) -> tuple[int, bytes]:
        cookies.append(headers.get("Cookie", ""))
        host, _, port = headers["Host"].partition(":")
        script = "fetch('/done')" if host == console_host else f"location = 'http://{console_host}:{port}/'"
        return 200, f"<h1>Your app</h1><script>{script}</script>".encode()

    with http_service(agent, "0.0.0.0") as port:
        page = sign_in_at(served).context.new_page()
        with page.expect_response("**/done"):
            page.goto(f"http://localhost:{port}/")
    assert {*cookies} == {""}


def test_console_escapes_malicious_evidence_and_works_without_javascript(
    cluster: Cluster, consoles: dict[str, RunningConsole], sign_in_at: Callable[..., Page]
) -> None:
    proposal = propose(cluster, "restrict", "<b>agent</b>", **{EVIL: EVIL})
    vote(cluster, proposal, "node-1", "approve", EVIL)
    page = sign_in_at(consoles["node-2"])
    page.locator(f"#{proposal.id}").click()
    expect(page.get_by_role("main")).to_contain_text("<script>alert(1)</script>")
    assert page.locator("main img, main script, main b > b").count() == 0
    plain = sign_in_at(consoles["node-3"], java_script_enabled=False)
    plain.locator(f"#{proposal.id}").click()
    plain.get_by_role("button", name="Abstain", exact=True).click()
    plain.get_by_role("button", name="Yes, abstain").click()
    expect(plain.locator("#voted")).to_contain_text("Voted to abstain")
    plain.locator("#voted a").click()
    expect(plain.locator("#progress")).to_contain_text("node-3 votes abstain")
    assert plain.locator("main img, main script, main b > b").count() == 0
    expect(page.get_by_role("main")).to_contain_text("Abstained")
