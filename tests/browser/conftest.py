"""Fixtures for testing the console in Chromium, against one real `acp dev`. Run the tests with `make browser`.

axe-core is in `.venv-browser`, or in the directory that `BROWSER_DIR` names. A test reports NOT RUN if it needs
Chromium or axe-core and that program is missing.
"""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from playwright.sync_api import Browser, Page, StorageState, expect, sync_playwright
from tests.browser.checks import DESKTOP, PageErrors, page_problems, status_of
from tests.browser.office import POLICY, Office
from tests.support.dev_cluster import dev_process
from tests.support.environment import NOT_RUN, find_program, program

DIRECTORY = Path(__file__).resolve().parent
BROWSER_DIR = Path(os.environ.get("BROWSER_DIR") or DIRECTORY.parents[1] / ".venv-browser")
TIMEOUT_MS = 60_000

OpenPage = Callable[..., Page]


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Run the test that looks for unchecked pages last."""
    items.sort(key=lambda item: item.path == DIRECTORY / "test_coverage.py")


@pytest.fixture(scope="session")
def browser() -> Iterator[Browser]:
    """Launch Chromium. Playwright then occupies this thread's event loop, so `asyncio.run` needs another thread."""
    # The headless shell has the same engine, and opens a page about twice as fast.
    path = find_program("chromium-headless-shell") or program("chromium")
    expect.set_options(timeout=TIMEOUT_MS)
    with sync_playwright() as playwright, playwright.chromium.launch(executable_path=path) as launched:
        yield launched


@pytest.fixture(scope="session")
def axe_source() -> str:
    """Return the script of axe-core."""
    script = BROWSER_DIR / "node_modules" / "axe-core" / "axe.min.js"
    if not script.exists():
        pytest.skip(f"{NOT_RUN}axe-core not found. Install npm, and run `make browser`")
    return script.read_text(encoding="utf-8")


@pytest.fixture(scope="session")
def dev(browser: Browser, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Office]:
    """Run `acp dev` with the agents, calls, holds and pending approvals that `office.py` describes."""
    project = tmp_path_factory.mktemp("office")
    (project / "policy.toml").write_text(POLICY)
    with dev_process(project, "--json", "--policy", "policy.toml") as process:
        office = Office(project, process)
        office.seed()
        yield office


@pytest.fixture(scope="session")
def sign_in(browser: Browser, dev: Office) -> Callable[[], StorageState]:
    """Return a function that provides the cookies of a session. It signs in again if the session has ended."""
    state = StorageState()

    def cookies() -> StorageState:
        nonlocal state
        with browser.new_context(storage_state=state, java_script_enabled=False) as context:
            page = context.new_page()
            if status_of(page, f"{dev.url}/") != 200:
                page.goto(dev.new_link())
                page.get_by_role("button").click()
                page.wait_for_url(f"{dev.url}/")
                state = context.storage_state()
        return state

    return cookies


@pytest.fixture
def page_errors() -> Iterator[dict[Page, PageErrors]]:
    """Collect the errors of each page of a test, and fail the test if any remain."""
    errors: dict[Page, PageErrors] = {}
    yield errors
    assert [error for collected in errors.values() for error in collected.take()] == []


@pytest.fixture
def open_page(
    browser: Browser, page_errors: dict[Page, PageErrors], request: pytest.FixtureRequest
) -> Iterator[OpenPage]:
    """Return a function that opens an empty page, as in `open_page(viewport=PHONE, java_script_enabled=False)`.

    The page has the session of `dev` unless `signed_in=False`. Other arguments are options of the browser context. The
    test fails if the page raises an exception, logs an error, opens a dialog or loads a resource from another origin.
    """
    with ExitStack() as contexts:

        def open_one(*, signed_in: bool = True, **options: Any) -> Page:
            state = request.getfixturevalue("sign_in")() if signed_in else None
            settings: dict[str, Any] = {"viewport": DESKTOP, "reduced_motion": "reduce", "storage_state": state}
            context = contexts.enter_context(browser.new_context(**settings | options))
            context.set_default_timeout(TIMEOUT_MS)
            page = context.new_page()
            page_errors[page] = PageErrors(page)
            return page

        yield open_one


@pytest.fixture
def page(open_page: OpenPage, dev: Office) -> Page:
    """Return a signed-in page at desktop width that shows the Inbox."""
    opened = open_page()
    opened.goto(f"{dev.url}/")
    return opened


@pytest.fixture(scope="session")
def checked_urls() -> set[str]:
    """Return the URLs that `check_page` has checked so far."""
    return set()


@pytest.fixture
def check_page(
    axe_source: str,
    open_page: OpenPage,
    page_errors: dict[Page, PageErrors],
    checked_urls: set[str],
    request: pytest.FixtureRequest,
) -> Callable[..., None]:
    """Return a function that checks a page at desktop and phone width, in light and dark mode.

    `check_page("/agents")` opens a path of `dev` and expects the `status` 200. `check_page(page)` checks the current
    state of a page from `open_page`. The check fails on any axe-core violation, horizontal overflow,
    a console or CSP error, or a control that Tab does not reach or that shows no focus.
    """

    def check(target: str | Page, *, status: int = 200) -> None:
        page = open_page() if isinstance(target, str) else target
        if isinstance(target, str):
            response = page.goto(request.getfixturevalue("dev").url + target)
            assert response is not None
            assert response.status == status, page.inner_text("body")
        if status == 200:
            checked_urls.add(page.url)
        problems = page_problems(page, axe_source) + page_errors[page].take()
        assert not problems, "\n".join([page.url, *problems])
        if isinstance(target, str):
            page.close()

    return check
