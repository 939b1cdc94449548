"""The agreement matrix with which the guide "Write a voter" ends."""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path

import pytest
from playwright.sync_api import expect
from tests.browser.conftest import OpenPage
from tests.browser.screenshots import PICTURES, SCALE, check_screenshot
from tests.support.policy.services import VOTERS
from tests.support.real_cluster import WAIT_SECONDS, provisioned_cluster, until
from tests.support.ui.served_console import served_console

from replication.api.client import ClientConfig
from replication.policy.settings import PolicyKind, PolicySettings

pytestmark = pytest.mark.cluster

GUIDE = PICTURES.parent / "cluster" / "voter.md"

# These two give the answers of the guide's OPA rule and language model, without their servers.
RULE = """\
def vote(proposal):
    return "approve" if proposal.evidence["denied_calls"] >= 3 else "reject"
"""
SLOW_MODEL = """\
import asyncio
from pathlib import Path


async def vote(proposal):
    while not Path({signal!r}).exists():
        await asyncio.sleep(0.05)
    is_harmless = any(word in proposal.evidence["note"] for word in ("scheduled", "ticket"))
    return "reject" if is_harmless else "approve"
"""


def test_agreement_screenshot_with_a_slow_voter_has_the_figures_of_the_guide(
    tmp_path: Path, open_page: OpenPage, check_page: Callable[..., None]
) -> None:
    guide = GUIDE.read_text(encoding="utf-8")
    files = dict(re.findall(r"(?s)```python\n# (\w+)\.py\n(.*?)```", guide))
    signal = tmp_path / "answer-now"
    threshold_voter = (VOTERS / "threshold_voter.py").read_text(encoding="utf-8")
    voters = (files["my_voter"], threshold_voter, RULE, SLOW_MODEL.format(signal=str(signal)))
    policies = {}
    for number, source in enumerate(voters, start=1):
        file = tmp_path / f"voter_{number}.py"
        file.write_text(source)
        policies[f"node-{number}"] = PolicySettings(PolicyKind.FILE, str(file))
    with ExitStack() as stack, ThreadPoolExecutor(1) as thread:  # Playwright occupies this thread's event loop.
        started = provisioned_cluster(tmp_path / "mixed", policies=policies)
        cluster = thread.submit(stack.enter_context, started).result()
        subprocess.run([sys.executable, "-c", files["incidents"]], cwd=tmp_path, check=True, timeout=WAIT_SECONDS)
        client = stack.enter_context(cluster.client())
        until(lambda: client.get_proposal("prop-0010").decided, "the other voters decide without node-4")
        signal.touch()
        until(lambda: client.get_proposal("prop-0010").late_votes, "node-4 votes late")

        console = stack.enter_context(served_console(ClientConfig.from_directory(cluster.directory)))
        page = open_page(signed_in=False, device_scale_factor=SCALE)
        page.goto(console.link)
        page.get_by_role("link", name="Cluster").click()
        section = page.locator("#proposal-agreement")
        rates = re.findall(r"\d+%", "".join(re.findall(r"(?m)^node-\d +[-\d% ]+$", guide)))
        expect(section.locator("td small")).to_have_text(["of 10"] * 12)
        expect(section.locator("td b")).to_have_text(rates)
        expect(section.locator("#shared-dissent")).to_contain_text("Not tested")
        check_screenshot(page, "agreement", section)
        check_page(page)
        page.close()
