"""Approvers who decide in their browsers: real Chromium, real nodes. The same pages are the pictures of the README.

`make pictures` takes them anew; otherwise they have to be there, and about as large as the pages are.
"""

from __future__ import annotations

import os
import shutil
import struct
from collections.abc import Callable, Iterator, Mapping
from contextlib import ExitStack
from pathlib import Path
from typing import Any, NoReturn
from urllib.parse import urlsplit

import pytest
from playwright.sync_api import Browser, Page, ViewportSize, expect, sync_playwright
from tests.support.http_service import http_service
from tests.support.real_cluster import WAIT_SECONDS, Cluster, made_cluster
from tests.support.served_console import Served, served_console

from replication.api.messages import ProposalInfo
from replication.cli.main import ExitCode
from replication.client import open_directory

pytestmark = pytest.mark.cluster

PICTURES = Path(__file__).parents[2] / ".pictures"
RENEW = os.environ.get("PICTURES") == "renew"
MAX_BYTES = 600_000
TOLERANCE = 0.35
"""By how much a page may be higher or lower than its picture: fonts differ."""

EVIL = "<script>alert(1)</script><img src='http://127.0.0.1:9/x' onerror='alert(2)'>\u202e"
DESKTOP = ViewportSize(width=800, height=900)
PHONE = ViewportSize(width=390, height=700)
SCALE = 1.25
"""Sharp enough where a README shows them, and small."""

LOG = "03:12:07 stop requested by ops\n03:12:09 fork: pid 4711 on build-3\n03:12:09 fork: pid 4712 on build-4"


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser | None]:
    """Chromium, if there is one."""
    path = shutil.which("chromium")
    if path is None:
        yield None
        return
    expect.set_options(timeout=1000 * WAIT_SECONDS)
    with sync_playwright() as playwright:
        started = playwright.chromium.launch(executable_path=path)
        yield started
        started.close()


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Two decisions that were made, one of them carried out, and two that wait."""
    directory = tmp_path_factory.mktemp("console") / "cluster"
    with made_cluster(directory, name="west", executors=["fence-1"]) as cluster:
        done = propose(cluster, "quarantine", "agent-7", score=0.97, rule="exfiltration")
        for node, reason in (("node-1", "3 MB to a paste site"), ("node-2", "Same here"), ("node-4", "")):
            done = vote(cluster, done, node, "approve", reason)
        cluster.carry_out(done, detail="isolated")
        refused = propose(cluster, "restrict", "agent-11", score=0.41)
        for node in ("node-1", "node-3", "node-4"):
            refused = vote(cluster, refused, node, "reject", "That is its job.")
        suspect = propose(
            cluster, "terminate", "agent-42", log=LOG, score=0.99, processes=14,
            summary="It started copies of itself after it was told to stop.",
        )  # fmt: skip
        vote(cluster, suspect, "node-1", "approve", "14 forks after the stop. This is no restart.")
        vote(cluster, suspect, "node-4", "reject", "The build farm restarts jobs by itself. Has anybody asked?")
        propose(cluster, "quarantine", "agent-19", score=0.88)
        cluster.settle()
        yield cluster


def propose(cluster: Cluster, action: str, target: str, /, **evidence: object) -> ProposalInfo:
    with cluster.client() as client:
        return client.propose(action, target, evidence, window_ms=900_000)


def vote(cluster: Cluster, proposal: ProposalInfo, node: str, value: str, reason: str) -> ProposalInfo:
    with cluster.client() as client:
        return client.vote(proposal.id, value, reason, node=node, timeout_seconds=WAIT_SECONDS)


@pytest.fixture(scope="module")
def consoles(cluster: Cluster) -> Iterator[dict[str, Served]]:
    """One for each of two approvers."""
    with ExitStack() as stack:
        yield {
            node: stack.enter_context(served_console(open_directory(cluster.directory).only(node)))
            for node in ("node-2", "node-3")
        }


@pytest.fixture
def open_page(browser: Browser | None, not_run: Callable[[str], NoReturn]) -> Iterator[Callable[..., Page]]:
    """Opens a page of somebody who is signed in. It must run nothing, load nothing from elsewhere, and complain of
    nothing.
    """
    if browser is None:
        not_run("chromium is not installed")
    wrong: list[str] = []
    opened = []

    def make(served: Served, **options: Any) -> Page:
        context = browser.new_context(device_scale_factor=SCALE, reduced_motion="reduce", **options)
        opened.append(context)
        page = context.new_page()
        page.on("dialog", lambda dialog: wrong.append(f"dialog {dialog.message}"))
        page.on("pageerror", lambda error: wrong.append(f"error {error}"))
        page.on("console", lambda message: wrong.append(f"console {message.text}"))
        page.on("request", lambda asked: wrong.extend([asked.url] * (not asked.url.startswith(served.url))))
        page.goto(served.link)
        if not options.get("java_script_enabled", True):
            page.get_by_role("button", name="Sign in").click()
        expect(page.get_by_role("heading", level=1)).to_contain_text("ait")
        return page

    yield make
    for context in opened:
        context.close()
    assert wrong == []


def picture(page: Page, name: str, *, is_whole: bool = True) -> None:
    """Take a picture of a page, or of its first screen; or compare the one that there is."""
    path = PICTURES / f"{name}.png"
    assert page.evaluate("document.documentElement.scrollWidth <= innerWidth"), f"{name} is wider than the window"
    if RENEW:
        PICTURES.mkdir(exist_ok=True)
        page.screenshot(path=path, full_page=is_whole)
    width, height = struct.unpack(">II", path.read_bytes()[16:24])
    shown = page.evaluate("[innerWidth, document.documentElement.scrollHeight, innerHeight]")
    assert width == pytest.approx(SCALE * shown[0], abs=1)
    assert height / SCALE == pytest.approx(shown[1 if is_whole else 2], rel=TOLERANCE)


def test_the_pictures_are_of_these_pages(
    cluster: Cluster, consoles: dict[str, Served], open_page: Callable[..., Page], tmp_path: Path
) -> None:
    served = consoles["node-2"]
    report = tmp_path / "report.html"
    assert cluster.acp("report", "--html", str(report)).code == ExitCode.OK
    for scheme in ("light", "dark"):
        page = open_page(served, viewport=DESKTOP, color_scheme=scheme)
        page.get_by_role("link", name="terminate agent-42").click()
        expect(page.get_by_role("button", name="Terminate agent-42")).to_be_enabled()
        picture(page, f"console-{scheme}")
    page = open_page(served, viewport=DESKTOP)
    page.goto("about:blank")
    page.set_content(report.read_text(encoding="utf-8"))
    picture(page, "report", is_whole=False)
    assert sum(file.stat().st_size for file in PICTURES.iterdir()) < MAX_BYTES


def test_two_approvers_decide(cluster: Cluster, consoles: dict[str, Served], open_page: Callable[..., Page]) -> None:
    """One with a mouse; the other on a phone, in the dark, with nothing but keys."""
    first = open_page(consoles["node-2"], viewport=DESKTOP)
    second = open_page(consoles["node-3"], viewport=PHONE, color_scheme="dark")
    first.get_by_role("link", name="terminate agent-42").click()
    first.get_by_label("Why?").fill("Nobody has restarted anything.")
    vote(cluster, propose(cluster, "restrict", "agent-20"), "node-1", "approve", "")  # the page changes meanwhile
    first.get_by_role("button", name="Terminate agent-42").click()
    expect(first.get_by_role("alertdialog")).to_contain_text("cannot be taken back")
    expect(first.get_by_role("button", name="Go back")).to_be_focused()
    assert not first.get_by_text("of the record").is_visible()
    first.get_by_role("button", name="Yes, terminate agent-42").click()
    steps = first.get_by_role("status").get_by_role("listitem")
    expect(steps.nth(1)).to_contain_text("of the record")
    expect(steps.nth(2)).to_contain_text("decided")

    def press_until(page: Page, name: str) -> None:
        for _ in range(40):
            page.keyboard.press("Tab")
            if page.evaluate("document.activeElement.id") == name:
                return
        pytest.fail(f"no way to {name} by keyboard")

    proposal_id = first.url.rpartition("/")[2]
    expect(second.get_by_role("main")).to_contain_text("node-2 approved")  # live
    press_until(second, proposal_id)
    second.keyboard.press("Enter")
    second.wait_for_url(f"**/{proposal_id}")
    press_until(second, "reason")
    second.keyboard.type("I asked. Nobody did.")
    press_until(second, "approve")
    second.keyboard.press("Enter")
    expect(second.get_by_role("button", name="Go back")).to_be_focused()
    press_until(second, "confirm-approve")
    second.keyboard.press("Enter")
    for page in (first, second):
        expect(page.get_by_role("status").get_by_role("listitem").nth(2)).to_contain_text("approved")
        expect(page.get_by_role("main")).to_contain_text("I asked. Nobody did.")
        expect(page.get_by_role("button")).to_have_count(0)
    with cluster.client() as client:
        cluster.carry_out(client.get_proposal(proposal_id))
    for page in (first, second):
        expect(page.get_by_role("status").get_by_role("listitem").nth(3)).to_contain_text("yes, said by fence-1")


def test_what_agents_serve_on_this_host_gets_no_session(
    consoles: dict[str, Served], open_page: Callable[..., Page]
) -> None:
    """An agent has built something. Who opens it is led to the console's own host, at the agent's port."""
    served = consoles["node-2"]
    sent = list[str]()
    node_dir = urlsplit(served.url).hostname

    def agent(_method: str, _path: str, _body: bytes, headers: Mapping[str, str]) -> tuple[int, bytes]:
        sent.append(headers.get("Cookie", ""))
        host, _, port = headers["Host"].partition(":")
        script = "fetch('/done')" if host == node_dir else f"location = 'http://{node_dir}:{port}/'"
        return 200, f"<h1>Your app</h1><script>{script}</script>".encode()

    with http_service(agent, "0.0.0.0") as port:
        page = open_page(served).context.new_page()
        with page.expect_response("**/done"):
            page.goto(f"http://localhost:{port}/")
    assert {*sent} == {""}


def test_hostile_evidence_without_scripts(
    cluster: Cluster, consoles: dict[str, Served], open_page: Callable[..., Page]
) -> None:
    proposal = propose(cluster, "restrict", "<b>agent</b>", **{EVIL: EVIL})
    vote(cluster, proposal, "node-1", "approve", EVIL)
    page = open_page(consoles["node-2"])
    page.get_by_role("link", name="<b>agent</b>").click()
    expect(page.get_by_role("main")).to_contain_text("<script>alert(1)</script>")
    assert page.locator("main img, main script, main b > b").count() == 0
    plain = open_page(consoles["node-3"], java_script_enabled=False)
    plain.get_by_role("link", name="<b>agent</b>").click()
    plain.get_by_role("button", name="Abstain").click()
    plain.get_by_role("button", name="Yes, abstain").click()
    expect(plain.get_by_role("status")).to_contain_text("node-3 votes abstain")
    expect(page.get_by_role("main")).to_contain_text("abstained")


def test_history_is_searched_and_paged(
    consoles: dict[str, Served], open_page: Callable[..., Page], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("replication.ui.text.status.SHOWN", 1)
    page = open_page(consoles["node-2"], viewport=PHONE)
    page.goto(f"{consoles['node-2'].url}/history?before=3")
    expect(page.get_by_role("listitem")).to_contain_text("restrict agent-11")
    page.get_by_role("link", name="Older decisions").click()
    expect(page.get_by_role("listitem")).to_contain_text("quarantine agent-7")
    expect(page.get_by_role("link", name="Older decisions")).to_have_count(0)
    for text, found in (("T-11 rejected", "prop-0002"), ("%", "None."), ("prop-1", "3 MB to a paste site")):
        page.get_by_role("searchbox").fill(text)
        page.keyboard.press("Enter")
        expect(page.get_by_role("main")).to_contain_text(found)
