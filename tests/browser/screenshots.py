"""The documentation's screenshots, which `make pictures` retakes."""

from __future__ import annotations

import io
import os
from pathlib import Path

import pytest
from PIL import Image
from playwright.sync_api import Locator, Page, expect

PICTURES = Path(__file__).parents[2] / "deploy" / "docs" / "images"
RENEW = os.environ.get("PICTURES") == "renew"

SCALE = 1.25
"""The device scale factor, which keeps the screenshots sharp in the README and the files small."""


def check_screenshot(page: Page, name: str, part: Locator | None = None) -> None:
    """Check that a stored screenshot has the size of the window, after retaking it if PICTURES is `renew`.

    A screenshot of one `part` of the page is compared only in width, because its height depends on the fonts.
    """
    path = PICTURES / f"{name}.png"
    assert page.evaluate("document.documentElement.scrollWidth <= innerWidth"), f"{name} is wider than the window"
    if RENEW:
        expect(page.get_by_role("main")).not_to_contain_text("have not responded yet")
        picture = (part or page).screenshot(animations="disabled")
        # A palette makes the file less than half as large.
        Image.open(io.BytesIO(picture)).quantize(method=Image.Quantize.MAXCOVERAGE).save(path, optimize=True)
    with Image.open(path) as image:
        size = image.size
    if part:
        assert size[0] == pytest.approx(SCALE * part.evaluate("part => part.offsetWidth"), abs=2)
    else:
        assert size == pytest.approx([SCALE * length for length in page.evaluate("[innerWidth, innerHeight]")], abs=1)
