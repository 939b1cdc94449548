"""The screenshots in the README and the guides. They come first, before other tests add their own agents."""

from __future__ import annotations

from typing import Any

from playwright.sync_api import ViewportSize
from tests.browser.checks import PHONE
from tests.browser.office import Office
from tests.browser.screenshots import PICTURES, SCALE, check_screenshot

MAX_BYTES = 600_000
WINDOW = ViewportSize(width=1100, height=760)


def test_screenshots_match_the_pages(dev: Office, open_page: Any) -> None:
    for name, path, viewport, scheme in (
        ("console-light", "/", WINDOW, "light"),
        ("console-dark", "/", WINDOW, "dark"),
        ("console-call", f"/proposals/{dev.transfer}", WINDOW, "light"),
        ("console-phone", f"/proposals/{dev.transfer}", PHONE, "light"),
        ("console-agents", "/agents", WINDOW, "light"),
        ("console-activity", "/activity", WINDOW, "light"),
        ("console-cluster", "/cluster", WINDOW, "light"),
    ):
        page = open_page(viewport=viewport, color_scheme=scheme, device_scale_factor=SCALE)
        assert page.goto(dev.url + path).ok
        check_screenshot(page, name)
        page.close()
    assert sum(file.stat().st_size for file in PICTURES.iterdir()) < MAX_BYTES
