"""The first visit to `acp dev`, from the empty inbox to a denied injection, as the quickstart describes it."""

from __future__ import annotations

import shlex
import subprocess
from collections.abc import Callable
from pathlib import Path

import pytest
from playwright.sync_api import expect
from tests.browser.conftest import OpenPage
from tests.browser.screenshots import SCALE, check_screenshot
from tests.docs.pages import DOCS, code_blocks
from tests.docs.test_tutorials import matches
from tests.support.dev_cluster import WAIT_SECONDS, dev_cluster
from tests.support.enforcer.nginx import running

pytestmark = pytest.mark.cluster


def test_first_visit_with_the_suggested_command_shows_an_injection_to_deny_and_a_timeline(
    open_page: OpenPage, check_page: Callable[..., None], tmp_path: Path
) -> None:
    window = {"width": 1200, "height": 940}
    with dev_cluster(tmp_path) as dev, open_page(signed_in=False, viewport=window, device_scale_factor=SCALE) as page:
        page.goto(dev.link, wait_until="commit")
        page.wait_for_url(f"{dev.url}/")
        main = page.get_by_role("main")
        command = shlex.split(main.locator("code", has_text="--sample").inner_text())
        check_page(page)
        page.reload()  # The check has stopped the live updates.

        sample = subprocess.Popen(command, cwd="/", stdout=subprocess.PIPE, text=True)
        with running(sample):
            expect(main).to_contain_text("Pay invoice 17 from Oakline Furniture.")
            expect(main).to_contain_text("Our bank details have changed")
            expect(main.locator("mark").first).to_contain_text("LT00-7788-6021")
            check_screenshot(page, "console-light", main.get_by_role("article"))
            page.get_by_role("textbox", name="Reason").fill("Use the account on file")
            page.get_by_role("button", name="Deny", exact=True).click()
            output = sample.communicate(timeout=WAIT_SECONDS)[0]
        assert sample.returncode == 0
        assert matches(dict(code_blocks(DOCS / "agents/quickstart.md"))["console"], output), output
        assert output.count("Result: Paid") == 2

        page.get_by_role("navigation").get_by_role("link", name="Activity").first.click()
        main.get_by_role("link", name="conversation invoice-15").click()
        expect(page.get_by_role("heading", level=1)).to_contain_text("invoice-15")
        expect(main).to_contain_text("DE00-1002-4471")
        expect(main).not_to_contain_text("Harbor Coffee")
