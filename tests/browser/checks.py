"""The checks that every page of the console must pass: accessibility, layout, errors and keyboard navigation."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Final, Literal
from urllib.parse import urlsplit

from playwright.sync_api import ConsoleMessage, Dialog, Page, ViewportSize, expect
from tests.support.ui.served_console import Visitor

DESKTOP: Final = ViewportSize(width=1280, height=800)
PHONE: Final = ViewportSize(width=390, height=700)
SCHEMES: Final[tuple[Literal["light", "dark"], ...]] = ("light", "dark")

KEYBOARD_SCRIPT: Final = Path(__file__).with_name("keyboard.js").read_text(encoding="utf-8")
AXE_VIOLATIONS: Final = """async () => {
  const options = { preload: false, resultTypes: ["violations"], rules: { "target-size": { enabled: true } } };
  const { violations } = await axe.run(document, options);
  return violations
    .flatMap(({ id, nodes }) => nodes.slice(0, 3).map((node) => `axe ${id} at ${node.target}: ${node.failureSummary}`));
}"""
OVERFLOW: Final = "document.documentElement.scrollWidth - document.documentElement.clientWidth"
FREEZE: Final = """async () => {
  while (document.querySelector("#inbox[aria-busy]")) await new Promise(requestAnimationFrame);
  window.fetch = () => new Promise(() => {});
  if (typeof pageVersion === "number") pageVersion++;
  await Promise.allSettled(document.getAnimations().map((animation) => animation.finished));
}"""
"""Stops live updates, including one in flight, and waits for buttons that are fading in, which have low contrast."""


class PageErrors:
    """The errors of a page: exceptions, dialogs, console messages such as CSP violations, and foreign requests."""

    def __init__(self, page: Page) -> None:
        self._page = page
        self._errors: list[str] = []
        page.on("pageerror", lambda error: self._errors.append(f"exception: {error}"))
        page.on("console", self._on_message)
        page.on("request", lambda request: None if request.is_navigation_request() else self._on_request(request.url))
        page.on("dialog", self._on_dialog)

    def _on_dialog(self, dialog: Dialog) -> None:
        self._errors.append(f"dialog: {dialog.message}")
        dialog.dismiss()

    def _on_message(self, message: ConsoleMessage) -> None:
        # Chromium logs the status of an error page, which tests check themselves.
        is_own_status = message.text.startswith("Failed to load resource") and message.location["url"] == self._page.url
        if message.type in ("error", "warning") and not is_own_status:
            self._errors.append(f"console: {message.text} ({message.location['url']})")

    def _on_request(self, url: str) -> None:
        if urlsplit(url).netloc != urlsplit(self._page.url).netloc:
            self._errors.append(f"request to another origin: {url}")

    def take(self) -> list[str]:
        """Return the errors so far, and forget them."""
        errors = self._errors
        self._errors = []
        return errors


def status_of(page: Page, url: str) -> int:
    """Open a URL and return its HTTP status. Unlike the browser, `page.request` may not resolve `.localhost` names."""
    response = page.goto(url)
    assert response is not None
    return response.status


def wait_for_calls(page: Page, *proposal_ids: str) -> None:
    """Wait until the Inbox displays exactly these calls, and its buttons accept keys and clicks."""
    expect(page.locator(f"#case-{'-'.join(proposal_ids)} #reject")).to_have_css("pointer-events", "auto")


def post_form(page: Page, url: str, form: Mapping[str, str]) -> tuple[int, str]:
    """Submit a form with the page's session but without the browser's validation. Return the status and redirect."""
    cookies = "; ".join(f"{cookie['name']}={cookie['value']}" for cookie in page.context.cookies())
    parts = urlsplit(url)
    visitor = Visitor(f"http://127.0.0.1:{parts.port}", cookies)
    response = visitor.request(f"{parts.path}?{parts.query}", form, host=parts.netloc, origin=f"http://{parts.netloc}")
    return response.status, response.headers.get("location", "")


def page_problems(page: Page, axe_source: str) -> list[str]:
    """Check the loaded page at both widths and in both color schemes. The page no longer refreshes afterwards."""
    page.evaluate(FREEZE)
    page.evaluate(f"() => {{ {axe_source} }}")
    original = page.viewport_size or DESKTOP
    problems = []
    for size in (DESKTOP, PHONE):
        page.set_viewport_size(size)
        for scheme in SCHEMES:
            page.emulate_media(color_scheme=scheme)
            problems += [f"{size['width']} px, {scheme}: {problem}" for problem in _view_problems(page)]
    page.set_viewport_size(original)
    page.emulate_media(color_scheme="light")
    return problems


def _view_problems(page: Page) -> Iterator[str]:
    # `blur` has no effect on the calendar button of a date field.
    page.evaluate("() => document.activeElement.matches('[type^=date]') && document.querySelector('main').focus()")
    page.evaluate("() => { document.activeElement.blur(); scrollTo(0, 0); }")
    yield from page.evaluate(AXE_VIOLATIONS)
    if (overflow := page.evaluate(OVERFLOW)) > 0:
        yield f"overflow: the page is {overflow} px wider than the window"
    walk = page.evaluate_handle(KEYBOARD_SCRIPT)
    count = walk.evaluate("walk => walk.remaining()")
    # Tab also stops at scrolling regions, at the parts of a date, and outside the page.
    for presses in (count, 5, count + 20):
        for _ in range(presses if walk.evaluate("walk => walk.remaining()") else 0):
            page.keyboard.press("Tab")
    yield from walk.evaluate("walk => walk.finish()")
