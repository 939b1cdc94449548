"""The documentation's screenshots, which `make pictures` retakes."""

from __future__ import annotations

import io
import os
from pathlib import Path

import pytest
from PIL import Image
from playwright.sync_api import Page

PICTURES = Path(__file__).parents[2] / "deploy" / "docs" / "images"
RENEW = os.environ.get("PICTURES") == "renew"

SCALE = 1.25
"""The device scale factor, which keeps the screenshots sharp in the README and the files small."""


def check_screenshot(page: Page, name: str) -> None:
    """Check that a stored screenshot has the size of the window, after retaking it if PICTURES is `renew`."""
    path = PICTURES / f"{name}.png"
    assert page.evaluate("document.documentElement.scrollWidth <= innerWidth"), f"{name} is wider than the window"
    if RENEW:
        # A palette makes the file less than half as large.
        Image.open(io.BytesIO(page.screenshot())).quantize(method=Image.Quantize.MAXCOVERAGE).save(path, optimize=True)
    with Image.open(path) as image:
        size = image.size
    assert size == pytest.approx([SCALE * length for length in page.evaluate("[innerWidth, innerHeight]")], abs=1)
