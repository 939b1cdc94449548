"""The screenshots in the guides. They come first, before other tests add their own agents."""

from __future__ import annotations

from typing import Any

from playwright.sync_api import ViewportSize, expect
from tests.browser.office import Office
from tests.browser.screenshots import PICTURES, SCALE, check_screenshot

MAX_BYTES = 600_000
WINDOW = ViewportSize(width=1100, height=760)


def test_screenshots_match_the_pages(dev: Office, open_page: Any) -> None:
    for name, path in (
        ("console-call", f"/proposals/{dev.transfer}"),
        ("console-activity", "/activity"),
    ):
        page = open_page(viewport=WINDOW, device_scale_factor=SCALE)
        assert page.goto(dev.url + path).ok
        check_screenshot(page, name)
        page.close()
    with dev.client() as client:
        alerts = "It read 412 files in one minute.", "It sent 38 MB to an unknown host."
        reports = [client.propose("quarantine", "export-bot", {"summary": text}, incident="leak").id for text in alerts]
    page = open_page(viewport=WINDOW, device_scale_factor=SCALE)
    assert page.goto(f"{dev.url}/?call={reports[0]}&call={reports[1]}").ok
    expect(page.locator(f"#row-{reports[0]}")).to_contain_text("2 reports")
    check_screenshot(page, "console-incident")
    for report in reports:
        dev.decide(report, "reject")
    assert sum(file.stat().st_size for file in PICTURES.iterdir()) < MAX_BYTES
