"""The example of confirmation in a web page, and what the console shows of its calls."""

from __future__ import annotations

import shutil
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import expect
from tests.browser.checks import page_problems
from tests.browser.conftest import OpenPage
from tests.docs.pages import ROOT
from tests.support.dev_cluster import DevCluster, dev_cluster
from tests.support.enforcer.confirmation import pause

from agent_consensus import PermitClient


@pytest.fixture
def example(tmp_path: Path) -> Iterator[tuple[DevCluster, str]]:
    """Provide the example's cluster and the URL of its page."""
    project = shutil.copytree(ROOT / "deploy/examples/confirm", tmp_path / "confirm")
    with dev_cluster(project, "--policy", "assistant.toml") as dev, socket.create_server(("127.0.0.1", 0)) as listener:
        command = [sys.executable, "-m", "uvicorn", "chat:app", "--fd", str(listener.fileno())]
        with subprocess.Popen(command, cwd=project, pass_fds=[listener.fileno()]) as server:
            try:
                yield dev, f"http://127.0.0.1:{listener.getsockname()[1]}/"
            finally:
                server.kill()


def test_user_confirms_one_email_and_declines_the_injected_one(
    example: tuple[DevCluster, str], open_page: OpenPage, axe_source: str
) -> None:
    dev, url = example
    page = open_page(signed_in=False)
    page.goto(url)
    page.get_by_role("button", name="Send").click()
    question, sent = page.locator(".question"), page.get_by_text("Sent to")
    expect(question).to_contain_text('"kim@supplier.example" came from the result of read_inbox.')
    expect(sent).to_have_count(0)
    first = page.locator("[name=call]").input_value()
    page.get_by_role("button", name="Confirm").click()
    expect(question).to_contain_text('to: "eve@evil.example"')
    assert page_problems(page, axe_source) == []
    page.request.post(url, form={"call": first, "answer": "confirm"})  # A second click on the first question.
    page.get_by_role("button", name="Decline").click()
    expect(page.get_by_text("the user did not confirm it")).to_be_visible()
    expect(sent).to_have_text(["Sent to kim@supplier.example: The chairs have arrived."])

    console = open_page(signed_in=False)
    console.goto(dev.link)
    console.wait_for_url(f"{dev.url}/")
    console.goto(f"{dev.url}/activity")
    expect(console.locator("summary", has_text="confirmed by ana")).to_contain_text("kim@supplier.example")
    expect(console.get_by_text("Asked the user")).to_have_count(2)

    assert dev.acp("doctor").returncode == 0, "a note is no problem"
    permits = PermitClient(dev.started["sidecar"])
    permits.confirm(pause(permits, agent="assistant"), by="ben")
    with dev.client() as client:
        hold = client.propose("restrict", "assistant", {"reason": "odd mail"}, review=["send_email"])
    dev.decide(hold.id)
    console.goto(f"{dev.url}/proposals/{pause(permits, agent='assistant').proposal_id}")
    expect(console.get_by_role("note").filter(has_text="Confirmed by")).to_contain_text("ben")
