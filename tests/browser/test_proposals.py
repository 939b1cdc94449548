"""Proposals other than tool calls in the Inbox, and the votes that are late or missing on their pages."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import pytest
from playwright.sync_api import Browser, Page, expect
from tests.browser.checks import PHONE, wait_for_calls
from tests.browser.conftest import OpenPage
from tests.support.real_cluster import Cluster, provisioned_cluster, until
from tests.support.ui.served_console import RunningConsole, served_console

from replication.api.client import Client, ClientConfig
from replication.policy.settings import PolicyKind, PolicySettings

pytestmark = pytest.mark.cluster

EVIL = "<img src=x onerror=alert(1)>"
VOTER = f"""\
import asyncio
from pathlib import Path


async def vote(proposal):
    if "broken" in proposal.evidence:
        raise ConnectionError
    if "wait_for" in proposal.evidence:
        while not Path(proposal.evidence["wait_for"]).exists():
            await asyncio.sleep(0.05)
        return "reject", "It is only a test run. {EVIL}"
"""
"""The function of node-4. It leaves a proposal to humans, unless the evidence tells it to fail or to wait."""


@pytest.fixture(scope="module")
def cluster(browser: Browser, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    directory = tmp_path_factory.mktemp("proposals")
    (directory / "voter.py").write_text(VOTER)
    policies = {"node-4": PolicySettings(PolicyKind.FILE, str(directory / "voter.py"))}
    with ExitStack() as stack, ThreadPoolExecutor(1) as thread:  # Playwright occupies this thread's event loop.
        yield thread.submit(stack.enter_context, provisioned_cluster(directory / "cluster", policies=policies)).result()


@pytest.fixture(scope="module")
def console(cluster: Cluster) -> Iterator[RunningConsole]:
    """Serve a console whose operator votes for the three manual voters, and so decides alone."""
    with served_console(ClientConfig.from_directory(cluster.directory), *cluster.ids[:3]) as served:
        yield served


@pytest.fixture
def client(cluster: Cluster) -> Iterator[Client]:
    with cluster.client() as connected:
        yield connected


@pytest.fixture
def page(open_page: OpenPage, console: RunningConsole) -> Page:
    """Return a page that shows the empty Inbox. Every test decides the proposals that it creates."""
    opened = open_page(signed_in=False)
    opened.goto(console.link)
    opened.wait_for_url(f"{console.url}/")
    until(lambda: opened.reload() and opened.locator("#empty").is_visible())
    return opened


def test_inbox_with_only_proposals_opens_each_in_turn_and_decides_it(
    page: Page, console: RunningConsole, client: Client, check_page: Callable[..., None]
) -> None:
    expect(page.locator("#empty")).to_contain_text("Proposals and tool calls")
    first = client.propose("quarantine", "agent-7", {"summary": f"It copied itself. {EVIL}"}).id
    wait_for_calls(page, first)
    expect(page.locator(".case")).to_contain_text(f"It copied itself. {EVIL}")
    page.locator("#reason").fill("I saw the copies.")
    urgent = client.propose("quarantine", "agent-8", {"summary": "It opened a shell."}, window_ms=600_000).id
    expect(page.locator("#proposals li").first).to_have_id(f"row-{urgent}")
    assert page.get_attribute(".case", "data-calls") == first, "an update must not replace what the user is reading"
    page.keyboard.press("Escape")
    wait_for_calls(page, first)
    page.keyboard.press("a")
    expect(page.get_by_role("alertdialog")).to_contain_text("Approve: quarantine agent-7")
    page.keyboard.press("y")
    wait_for_calls(page, urgent)
    expect(page.locator("#voted")).to_have_text("Approved quarantine agent-7")
    assert {vote.reason for vote in client.get_proposal(first).votes} == {"I saw the copies."}
    expect(page.locator("#case-body")).to_contain_text("It opened a shell.")
    expect(page.locator("#reason")).to_have_value("")
    page.keyboard.type("dy")
    expect(page.locator("#empty")).to_be_visible()
    expect(page.locator("#voted")).to_contain_text("Rejected quarantine agent-8")

    release = client.propose("release", "agent-7", {"summary": "It is fixed."}).id
    page.goto(f"{console.url}/")
    wait_for_calls(page, release)
    expect(page.locator("#case-body")).to_contain_text(f"{first}: quarantine agent-7")
    expect(page.locator("#case-body")).to_contain_text("Critical action")
    page.set_viewport_size(PHONE)
    page.locator(f"#{release}").click()
    expect(page.locator("#queue")).to_be_hidden()
    check_page(page)
    page.reload()
    for name in ("Approve", "Reject"):
        expect(page.get_by_role("button", name=name, exact=True)).to_be_in_viewport(ratio=1)
    page.locator("#approve").click()
    page.locator("#confirm-approve").click()
    expect(page.locator("#voted")).to_contain_text("Approved release agent-7")


def test_proposal_page_that_is_open_when_a_late_vote_arrives_marks_it(
    page: Page, console: RunningConsole, cluster: Cluster, client: Client, check_page: Callable[..., None]
) -> None:
    signal = cluster.directory.with_name("answer-now")
    proposal = client.propose("quarantine", "agent-9", {"wait_for": str(signal)})
    wait_for_calls(page, proposal.id)
    page.keyboard.type("ay")
    expect(page.locator("#voted")).to_contain_text("Approved")
    page.locator("#voted a").click()
    row = page.locator(".voters li", has_text="node-4")
    expect(row).to_contain_text("No vote yet")
    expect(page.locator("#late-note")).to_have_count(0)
    signal.touch()
    expect(row).to_contain_text(f"It is only a test run. {EVIL}")
    expect(row.locator(".outcome")).to_have_text("Rejected")
    expect(page.locator(".voters li", has_text="Late vote").locator("b")).to_have_text(["node-4"])
    expect(page.locator("#late-note")).to_contain_text("changed no tally")
    expect(page.locator("#decided")).to_contain_text("Approved")
    check_page(page)

    page.goto(f"{console.url}/audit/entries")
    entry = page.locator("#results li", has_text="late: reject")
    expect(entry).to_contain_text("It is only a test run.")
    expect(entry.get_by_role("link")).to_have_text(proposal.id)
    expect(page.locator("#late-note")).to_be_visible()
    page.goto(f"{console.url}/audit/entries?type=tally")
    expect(page.locator("#results li", has_text=proposal.id)).to_have_count(1)
    expect(page.locator("#late-note")).to_have_count(0)


def test_voter_whose_function_fails_shows_why_before_and_after_the_decision(page: Page, client: Client) -> None:
    proposal = client.propose("quarantine", "agent-10", {"broken": True})
    row = page.locator(".voters li", has_text="raised ConnectionError").locator("b")
    expect(row).to_have_text("node-4")
    wait_for_calls(page, proposal.id)
    page.locator("#approve").click()  # Unlike a key, a click waits while an update of the page disables the buttons.
    page.locator("#confirm-approve").click()
    page.locator("#voted a").click()
    expect(page.locator("#decided")).to_contain_text("Approved")
    expect(row).to_have_text("node-4")


def test_contested_quarantine_asks_for_the_approvals_that_decide_it_and_then_shows_the_tally(
    page, console, cluster, client
):
    proposal = client.propose("quarantine", "agent-11", {"summary": "It is slow."}).id
    client.vote(proposal, "approve", node="node-1")
    client.vote(proposal, "reject", node="node-2")
    needs = "2 more approvals from node-3 and node-4 to be approved now"
    for path, place in ("/agent?name=agent-11", "#awaited"), (f"/proposals/{proposal}", "#pending"):
        page.goto(console.url + path)
        expect(page.locator(place)).to_contain_text(needs)
    assert needs in " ".join(cluster.acp("show", proposal).out.split())
    client.vote(proposal, "approve", node="node-3")
    expect(page.locator("#pending")).to_contain_text("Needs 1 more approval from node-4 to be approved now")
    client.vote(proposal, "approve", node="node-4")
    tally = "3 approve, 1 reject, 0 abstain of 4; requires 3 votes for or against, with a majority in favor"
    expect(page.locator("#tally")).to_have_text(f"{tally}.")
    assert tally in " ".join(cluster.acp("show", proposal).out.split())


def test_incident_is_one_item_with_its_reports_and_what_followed(page, console, cluster, client, check_page):
    def report(score):
        return client.propose("quarantine", "agent-12", {"score": score, "alert": EVIL}, incident="leak").id

    first, second = report(61), report(74)
    row = page.locator("#proposals li")
    expect(row).to_contain_text(["2 reports from admin"])
    expect(page).to_have_title("(1) Inbox · Agent Consensus")
    expect(page.locator("#navigation .count")).to_contain_text("1")
    row.locator("a").click()
    expect(page.locator(".report .evidence")).to_contain_text([f"{EVIL}score61", f"{EVIL}score74"])
    page.locator("#reason").fill("Both alerts are real.")
    third = report(99)
    expect(page.locator(f"#incident-{third}")).to_contain_text("Pending")
    expect(page.locator("#reason")).to_have_value("Both alerts are real.")
    check_page(page)
    page.reload()
    page.locator("#approve").click()
    page.locator("#confirm-approve").click()
    expect(page.locator("#voted")).to_have_text("Approved quarantine agent-12")
    expect(page.locator("#empty")).to_be_visible()
    [approved] = [name for name in (first, second, third) if client.get_proposal(name).approved]
    expect(page.locator("#recent li", has_text="agent-12")).to_contain_text([f"{approved}, "])
    expect(page.locator(f"#decided-{approved}")).to_contain_text("3 reports")

    page.locator(f"#decided-{approved} a").click()
    expect(page.locator("#agent-status")).to_contain_text("agent-12 is quarantined")
    expect(page.locator(f"#incident-{third}")).to_contain_text("Superseded")
    expect(page.locator("#execution")).to_contain_text("Executed: yes")
    assert "another report of this incident" in " ".join(cluster.acp("show", third).out.split())
    release = client.propose("release", "agent-12")
    cluster.approve(release)
    expect(page.locator(f"#incident-{release.id}")).to_contain_text("release agent-12")
    expect(page.locator("#agent-status")).to_have_text("agent-12 is active.")


def test_rejection_of_an_incident_covers_its_reports(page, client):
    reports = [client.propose("escalate", "agent-13", {"score": score}, incident="noise").id for score in (1, 2, 3)]
    expect(page.locator("#proposals li")).to_contain_text(["3 reports"])
    page.locator("#proposals li a").click()
    expect(page.locator(".report")).to_have_count(3)
    page.locator("#reject").click()
    page.locator("#confirm-reject").click()
    expect(page.locator("#voted")).to_have_text("Rejected 3 of 3 reports")
    assert {client.get_proposal(name).decision for name in reports} == {"rejected"}


def test_notice_of_a_vote_without_a_quorum_becomes_its_result(open_page, cluster, client):
    proposal = client.propose("quarantine", "agent-14", {"summary": "It left the sandbox."})
    with served_console(ClientConfig.from_directory(cluster.directory), "node-1") as console:
        page = open_page(signed_in=False)
        page.goto(console.link)
        wait_for_calls(page, proposal.id)
        cluster.kill("node-3", "node-4")
        expect(page.locator("#health")).to_contain_text("No quorum")
        page.locator("#approve").click()
        page.locator("#confirm-approve").click()
        expect(page.locator("#voted")).to_contain_text("is not in the audit log yet")
        with ThreadPoolExecutor(1) as thread:
            list(thread.map(cluster.start_node, ("node-3", "node-4")))
        expect(page.locator("#voted")).to_have_text("Voted to approve quarantine agent-14")
        expect(page.locator("#closed")).to_contain_text("has already voted")
