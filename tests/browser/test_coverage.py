"""Every page of the console must pass `check_page` in some test. `conftest.py` runs this module last."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import NoReturn
from unittest.mock import MagicMock
from urllib.parse import urlsplit

import pytest
from starlette.routing import Route

from replication.ui.console.app import page_routes
from replication.ui.console.devices import DeviceSignIn
from replication.ui.console.links import LinkSignIn

DOWNLOADS = {"/proposals/{name}/certificate", "/audit/decisions.csv"}
"""The GET routes that return a file instead of a page."""

SECRET_PATH = re.compile(r"^/[\w-]{22}(?=/)")


def get_routes() -> list[Route]:
    """Return the GET routes of the console, with both ways to sign in."""
    routes = [*page_routes(MagicMock()), *LinkSignIn.routes(MagicMock()), *DeviceSignIn.routes(MagicMock())]
    return [route for route in routes if route.methods is None or "GET" in route.methods]


def unchecked_pages(urls: Iterable[str]) -> set[str]:
    """Return the paths of the page routes that none of the URLs matches."""
    paths = {SECRET_PATH.sub("", urlsplit(url).path) for url in urls}
    return {route.path for route in get_routes() if not any(map(route.path_regex.match, paths))} - DOWNLOADS


def test_unchecked_pages_with_some_urls_returns_the_other_routes() -> None:
    console = f"http://127.0.0.1:8000/{'s' * 22}"
    unchecked = unchecked_pages([f"{console}/", f"{console}/proposals/prop-0001", f"{console}/agent?name=a"])
    assert {"/agents", "/activity", "/cluster", "/audit", "/enter", "/devices"} <= unchecked
    assert not {"/", "/proposals/{name}", "/agent"} & unchecked
    assert {route.path for route in get_routes()} >= DOWNLOADS


@pytest.mark.usefixtures("browser", "axe_source")
def test_console_pages_after_whole_suite_are_all_checked(
    checked_urls: set[str], request: pytest.FixtureRequest, not_run: Callable[[str], NoReturn]
) -> None:
    options = request.config.option
    is_filtered = options.keyword or options.markexpr or options.deselect or hasattr(request.config, "workerinput")
    if is_filtered or not set(Path(__file__).parent.glob("test_*.py")) <= {item.path for item in request.session.items}:
        not_run("the coverage of pages needs all of tests/browser in one process")
    assert unchecked_pages(checked_urls) == set(), "call check_page for these routes, or add them to DOWNLOADS"
