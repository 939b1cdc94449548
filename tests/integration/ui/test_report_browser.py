"""Tests that open the HTML report in a real browser."""

from __future__ import annotations

import shutil
import subprocess
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import NoReturn

from tests.support.html_page import Page
from tests.support.recorder import Recorder
from tests.unit.ui.test_report_page import EVIL, report_input_of

from replication.ui.console.report.page import render

BROWSERS = ("chromium", "chromium-browser", "google-chrome")
QUIET = (
    *("--headless", "--no-sandbox", "--disable-gpu", "--disable-quic", "--no-first-run", "--disable-sync"),
    *("--disable-background-networking", "--disable-component-update", "--enable-logging=stderr"),
)


def test_report_in_browser_runs_no_script_and_loads_no_resource(
    tmp_path: Path, not_run: Callable[[str], NoReturn]
) -> None:
    browser = next(filter(None, map(shutil.which, BROWSERS)), None)
    if browser is None:
        not_run(f"none of {', '.join(BROWSERS)} is installed")
    recorder = Recorder()
    for target in ("<script>console.error('it ran')</script>", "<img src='http://127.0.0.1:9/x'>"):
        recorder.propose("escalate", target)
    html = render(replace(report_input_of(recorder), source=EVIL))
    file = tmp_path / "page.html"

    def opened(text: str) -> tuple[Page, str]:
        file.write_text(text, encoding="utf-8")
        command = [browser, *QUIET, f"--user-data-dir={tmp_path}/browser", "--dump-dom", file.as_uri()]
        run = subprocess.run(command, capture_output=True, text=True, check=True, timeout=60)
        return Page(run.stdout), run.stderr

    shown, output = opened(html)
    page = Page(html)
    assert shown.tags.count("details") == page.tags.count("details") == 2
    assert {"script", "img"}.isdisjoint(shown.tags)
    assert "CONSOLE" not in output, output
    # Positive control: an injected script is blocked, and the browser logs the violation.
    _, output = opened(html.replace("</body>", "<script>console.error('it ran')</script></body>"))
    assert "Content Security Policy" in output
    assert "it ran" not in output.replace("console.error('it ran')", "")
