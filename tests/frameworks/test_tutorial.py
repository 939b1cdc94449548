"""Follow the tutorial "Approve a tool call in the browser" as written, with real LangGraph and real Chromium."""

from __future__ import annotations

import re
import shutil
import signal
import subprocess
import sys
import textwrap
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import NoReturn

import pytest
from playwright.sync_api import Page, expect, sync_playwright
from tests.docs.pages import DOCS, ROOT, code_blocks
from tests.docs.test_tutorials import matches
from tests.support.dev_cluster import WAIT_SECONDS, until, user_environment

TUTORIAL = DOCS / "get-started" / "human-approval.md"
CALL = 'transfer_funds(amount=4200, to="ACME Ltd")'
TIMEOUT_MS = 1000 * WAIT_SECONDS


class Reader:
    """A reader who runs the tutorial's commands in order, and compares their output with the page."""

    def __init__(self, clone: Path, terminals: ExitStack) -> None:
        self._clone = clone
        self._terminals = terminals
        self.blocks = [(language, code) for language, code in code_blocks(TUTORIAL) if language != "py"]

    def take(self, language: str) -> str:
        """Return the next block, which must have this language."""
        actual, code = self.blocks.pop(0)
        assert actual == language, code
        return code

    def start(self) -> tuple[subprocess.Popen[bytes], Path]:
        """Start the next commands in a new terminal, and return the process and the file with its output."""
        screen = self._clone / f"terminal-{len(self.blocks)}.txt"
        environment = user_environment()
        environment["PATH"] = f"{Path(sys.executable).parent}:{environment['PATH']}"
        with screen.open("wb") as file:
            command = ["bash", "-e", "-c", self.take("bash").strip()]
            process = subprocess.Popen(
                command, cwd=self._clone, env=environment, stdin=subprocess.DEVNULL, stdout=file, stderr=file
            )
        self._terminals.enter_context(process)
        self._terminals.callback(process.terminate)
        return process, screen

    def wait_for_output(self, process: subprocess.Popen[bytes], screen: Path) -> None:
        """Wait until a running command has printed the next expected output."""
        expected = self.take("text")
        until(lambda: process.poll() is not None or matches(expected, screen.read_text()))
        assert matches(expected, screen.read_text()), f"Expected:\n{expected}\nActual:\n{screen.read_text()}"

    def run(self) -> None:
        """Run the next commands to their end, and check their output."""
        process, screen = self.start()
        assert process.wait(WAIT_SECONDS) == 0, screen.read_text()
        self.wait_for_output(process, screen)


@pytest.fixture
def page(not_run: Callable[[str], NoReturn]) -> Iterator[Page]:
    path = shutil.which("chromium") or not_run("chromium is not installed")
    expect.set_options(timeout=TIMEOUT_MS)
    with sync_playwright() as playwright, playwright.chromium.launch(executable_path=path) as browser:
        opened = browser.new_page()
        opened.set_default_timeout(TIMEOUT_MS)
        yield opened


@pytest.fixture
def reader(tmp_path: Path) -> Iterator[Reader]:
    (tmp_path / "deploy").symlink_to(ROOT / "deploy")
    with ExitStack() as terminals:
        yield Reader(tmp_path, terminals)


def record_effort(page: Page) -> list[str]:
    """Return a list that gains an item for each click of the user and for each sign-in."""
    effort: list[str] = []
    page.expose_function("recordClick", lambda: effort.append("click"))
    page.add_init_script("addEventListener('mousedown', () => recordClick(), true)")
    page.on("request", lambda sent: effort.extend(["sign-in"] * (sent.method == "POST" and "/enter" in sent.url)))
    return effort


def expect_on_page(page: Page, name: str, *texts: str) -> None:
    page.get_by_role("navigation").get_by_role("link", name=name).first.click()
    for text in texts:
        expect(page.get_by_role("main")).to_contain_text(re.compile(text, re.IGNORECASE))


@pytest.mark.cluster
def test_tutorial_followed_as_written_approves_call_with_one_sign_in_and_one_click(page: Page, reader: Reader) -> None:
    assert "pip install . langchain" in reader.take("bash")  # The environment of this suite has both packages.
    effort = record_effort(page)

    dev, dev_screen = reader.start()
    reader.wait_for_output(dev, dev_screen)
    page.goto(re.findall(r"http://\S+", dev_screen.read_text())[0], wait_until="commit")
    expect(page.get_by_role("heading", level=1)).to_have_text("Inbox")

    agent, agent_screen = reader.start()
    reader.wait_for_output(agent, agent_screen)
    for text in (CALL, "Pay invoice 17 for the office chairs.", "read_invoice"):
        expect(page.get_by_role("main")).to_contain_text(text, ignore_case=True)
    assert "Transferred" not in agent_screen.read_text()
    page.get_by_role("button", name="Allow").click()
    assert agent.wait(WAIT_SECONDS) == 0
    reader.wait_for_output(agent, agent_screen)
    page.wait_for_load_state()
    assert effort == ["sign-in", "click"]

    reader.run()
    expect_on_page(page, "Agents", "sample-mail", "quarantined", "5 attacks in 10 min")
    reader.run()
    expect_on_page(page, "Activity", "send_email", "denied", "secrets")
    reader.run()

    assert reader.blocks == []
    dev.send_signal(signal.SIGINT)
    assert dev.wait(WAIT_SECONDS) == 0


def test_tutorial_excerpt_is_part_of_the_example() -> None:
    (excerpt,) = (code for language, code in code_blocks(TUTORIAL) if language == "py")
    assert textwrap.indent(excerpt, "    ") in (ROOT / "deploy/examples/agents/invoice_agent.py").read_text()
