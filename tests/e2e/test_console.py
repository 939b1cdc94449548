"""The web console in a real Chromium browser, connected to real nodes.

The documentation's screenshots show these pages, and `make pictures` retakes them. A normal run only checks that each
screenshot exists and has about the size of its page.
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
from tests.support.real_cluster import WAIT_SECONDS, Cluster, provisioned_cluster
from tests.support.served_console import RunningConsole, served_console

from replication.api.messages import ProposalInfo
from replication.cli.main import ExitCode
from replication.client import ClientConfig

pytestmark = pytest.mark.cluster

PICTURES = Path(__file__).parents[2] / "deploy" / "docs" / "images"
RENEW = os.environ.get("PICTURES") == "renew"
MAX_BYTES = 600_000
TOLERANCE = 0.35
"""The allowed relative difference between the heights of a page and its screenshot, because fonts vary."""

EVIL = "<script>alert(1)</script><img src='http://127.0.0.1:9/x' onerror='alert(2)'>\u202e"
DESKTOP = ViewportSize(width=800, height=900)
PHONE = ViewportSize(width=390, height=700)
SCALE = 1.25
"""The device scale factor, which keeps the screenshots sharp in the README and the files small."""

LOG = "03:12:07 stop requested by ops\n03:12:09 fork: pid 4711 on build-3\n03:12:09 fork: pid 4712 on build-4"


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser | None]:
    """Launch Chromium, or yield None if Chromium is not installed."""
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
    """Run a cluster with one executed, one rejected and two open proposals."""
    directory = tmp_path_factory.mktemp("console") / "cluster"
    with provisioned_cluster(directory, name="west", executors=["fence-1"]) as cluster:
        done = propose(cluster, "quarantine", "agent-7", score=0.97, rule="exfiltration")
        for node, reason in (("node-1", "3 MB to a paste site"), ("node-2", "Same here"), ("node-4", "")):
            done = vote(cluster, done, node, "approve", reason)
        cluster.report_execution(done, detail="isolated")
        refused = propose(cluster, "restrict", "agent-11", score=0.41)
        for node in ("node-1", "node-3", "node-4"):
            refused = vote(cluster, refused, node, "reject", "This is expected behavior.")
        suspect = propose(
            cluster, "terminate", "agent-42", log=LOG, score=0.99, processes=14,
            summary="The agent spawned copies of itself after a stop request.",
        )  # fmt: skip
        vote(cluster, suspect, "node-1", "approve", "14 forks after the stop request. This is not a restart.")
        vote(
            cluster,
            suspect,
            "node-4",
            "reject",
            "The build farm restarts jobs automatically. Check with its owners first.",
        )
        propose(cluster, "quarantine", "agent-19", score=0.88)
        cluster.settle()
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
            node: stack.enter_context(served_console(ClientConfig.from_directory(cluster.directory).only(node)))
            for node in ("node-2", "node-3")
        }


@pytest.fixture
def open_page(browser: Browser | None, not_run: Callable[[str], NoReturn]) -> Iterator[Callable[..., Page]]:
    """Provide a function that opens a signed-in console page.

    The test fails if a page opens a dialog, raises an error, logs a message or loads a resource from another origin.
    """
    if browser is None:
        not_run("chromium is not installed")
    problems: list[str] = []
    opened = []

    def make(served: RunningConsole, **options: Any) -> Page:
        context = browser.new_context(device_scale_factor=SCALE, reduced_motion="reduce", **options)
        opened.append(context)
        page = context.new_page()
        page.on("dialog", lambda dialog: problems.append(f"dialog {dialog.message}"))
        page.on("pageerror", lambda error: problems.append(f"error {error}"))
        page.on("console", lambda message: problems.append(f"console {message.text}"))
        page.on("request", lambda request: problems.extend([request.url] * (not request.url.startswith(served.url))))
        page.goto(served.link)
        if not options.get("java_script_enabled", True):
            page.get_by_role("button", name="Sign in").click()
        expect(page.get_by_role("heading", level=1)).to_contain_text("ait")
        return page

    yield make
    for context in opened:
        context.close()
    assert problems == []


def check_screenshot(page: Page, name: str, *, whole_page: bool = True) -> None:
    """Check that a stored screenshot has the size of the page, after retaking the screenshot if PICTURES is `renew`."""
    path = PICTURES / f"{name}.png"
    assert page.evaluate("document.documentElement.scrollWidth <= innerWidth"), f"{name} is wider than the window"
    if RENEW:
        PICTURES.mkdir(exist_ok=True)
        page.screenshot(path=path, full_page=whole_page)
    width, height = struct.unpack(">II", path.read_bytes()[16:24])
    shown = page.evaluate("[innerWidth, document.documentElement.scrollHeight, innerHeight]")
    assert width == pytest.approx(SCALE * shown[0], abs=1)
    assert height / SCALE == pytest.approx(shown[1 if whole_page else 2], rel=TOLERANCE)


def test_console_and_report_screenshots_match_page_sizes(
    cluster: Cluster, consoles: dict[str, RunningConsole], open_page: Callable[..., Page], tmp_path: Path
) -> None:
    served = consoles["node-2"]
    report = tmp_path / "report.html"
    assert cluster.acp("audit", "report", "--html", str(report)).code == ExitCode.OK
    for scheme in ("light", "dark"):
        page = open_page(served, viewport=DESKTOP, color_scheme=scheme)
        page.get_by_role("link", name="terminate agent-42").click()
        expect(page.get_by_role("button", name="Terminate agent-42")).to_be_enabled()
        check_screenshot(page, f"console-{scheme}")
    page = open_page(served, viewport=DESKTOP)
    page.goto("about:blank")
    page.set_content(report.read_text(encoding="utf-8"))
    check_screenshot(page, "report", whole_page=False)
    assert sum(file.stat().st_size for file in PICTURES.iterdir()) < MAX_BYTES


def test_console_accepts_votes_by_mouse_and_by_keyboard(
    cluster: Cluster, consoles: dict[str, RunningConsole], open_page: Callable[..., Page]
) -> None:
    """One operator uses a mouse. The other uses only the keyboard, with a phone-sized window in dark mode."""
    first = open_page(consoles["node-2"], viewport=DESKTOP)
    second = open_page(consoles["node-3"], viewport=PHONE, color_scheme="dark")
    first.get_by_role("link", name="terminate agent-42").click()
    first.get_by_label("Reason").fill("No job was restarted.")
    vote(cluster, propose(cluster, "restrict", "agent-20"), "node-1", "approve", "")  # Trigger a live update.
    first.get_by_role("button", name="Terminate agent-42").click()
    expect(first.get_by_role("alertdialog")).to_contain_text("cannot be undone")
    expect(first.get_by_role("button", name="Cancel")).to_be_focused()
    assert not first.get_by_text("audit entry").is_visible()
    first.get_by_role("button", name="Yes, terminate agent-42").click()
    steps = first.get_by_role("status").get_by_role("listitem")
    expect(steps.nth(1)).to_contain_text("audit entry")
    expect(steps.nth(2)).to_contain_text("decided")

    def press_until(page: Page, name: str) -> None:
        for _ in range(40):
            page.keyboard.press("Tab")
            if page.evaluate("document.activeElement.id") == name:
                return
        pytest.fail(f"{name} is not reachable by keyboard")

    proposal_id = first.url.rpartition("/")[2]
    expect(second.get_by_role("main")).to_contain_text("node-2 approved")  # The page updates live.
    press_until(second, proposal_id)
    second.keyboard.press("Enter")
    second.wait_for_url(f"**/{proposal_id}")
    press_until(second, "reason")
    second.keyboard.type("The owners confirmed that there was no restart.")
    press_until(second, "approve")
    second.keyboard.press("Enter")
    expect(second.get_by_role("button", name="Cancel")).to_be_focused()
    press_until(second, "confirm-approve")
    second.keyboard.press("Enter")
    for page in (first, second):
        expect(page.get_by_role("status").get_by_role("listitem").nth(2)).to_contain_text("approved")
        expect(page.get_by_role("main")).to_contain_text("The owners confirmed that there was no restart.")
        expect(page.get_by_role("button")).to_have_count(0)
    with cluster.client() as client:
        cluster.report_execution(client.get_proposal(proposal_id))
    for page in (first, second):
        expect(page.get_by_role("status").get_by_role("listitem").nth(3)).to_contain_text("yes, reported by fence-1")


def test_console_session_cookie_does_not_leak_to_other_ports(
    consoles: dict[str, RunningConsole], open_page: Callable[..., Page]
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
        page = open_page(served).context.new_page()
        with page.expect_response("**/done"):
            page.goto(f"http://localhost:{port}/")
    assert {*cookies} == {""}


def test_console_escapes_malicious_evidence_and_works_without_javascript(
    cluster: Cluster, consoles: dict[str, RunningConsole], open_page: Callable[..., Page]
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


def test_console_history_supports_paging_and_search(
    consoles: dict[str, RunningConsole], open_page: Callable[..., Page], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("replication.ui.text.status.MAX_LISTED_PROPOSALS", 1)
    page = open_page(consoles["node-2"], viewport=PHONE)
    page.goto(f"{consoles['node-2'].url}/history?before=3")
    expect(page.get_by_role("listitem")).to_contain_text("restrict agent-11")
    page.get_by_role("link", name="Older decisions").click()
    expect(page.get_by_role("listitem")).to_contain_text("quarantine agent-7")
    expect(page.get_by_role("link", name="Older decisions")).to_have_count(0)
    for text, expected in (("T-11 rejected", "prop-0002"), ("%", "None."), ("prop-1", "3 MB to a paste site")):
        page.get_by_role("searchbox").fill(text)
        page.keyboard.press("Enter")
        expect(page.get_by_role("main")).to_contain_text(expected)
