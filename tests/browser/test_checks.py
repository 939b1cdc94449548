"""Proof that `check_page` passes a sound page, and fails for each kind of defect."""

from __future__ import annotations

from collections.abc import Callable

import pytest
from tests.browser.conftest import OpenPage

Check = Callable[..., None]

URL = "http://127.0.0.1:9/page"
PAGE = """<!doctype html><html lang="en"><title>Example</title>
<style>
  body {{ background: white; color: black }}
  button, input {{ min-width: 30px; min-height: 30px }}
  {style}
</style>
<main><h1>Example</h1>
<button id="first">Approve</button> <label>Reason <input></label> <button>Deny</button>{body}</main>
"""
TRAP = "<script>first.onkeydown = (event) => event.preventDefault()</script>"

DEFECTS = {
    "unnamed-button": ("", "<button></button>", "axe button-name"),
    "dark-contrast": ("@media (prefers-color-scheme: dark) { h1 { color: #eee } }", "", "dark: axe color-contrast"),
    "phone-overflow": ("h1 { width: 500px }", "", "390 px, light: overflow"),
    "exception": ("", "<script>missing()</script>", "exception: missing is not defined"),
    "csp": ("", '<img alt="" src="/picture">', "console: .*Content Security Policy"),
    "unreachable": ("", '<button tabindex="-1">Abstain</button>', "Tab does not reach.*Abstain"),
    "keyboard-trap": ("", TRAP, "Tab does not reach"),
    "no-focus-ring": ("#first:focus { outline: none }", "", "no visible focus.*Approve"),
    "focus-off-screen": ("#first { position: fixed; top: -99px }", "", "no visible focus.*Approve"),
}


@pytest.fixture
def check_example(open_page: OpenPage, check_page: Check) -> Callable[[str, str], None]:
    def check(style: str, body: str) -> None:
        page = open_page(signed_in=False)
        headers = {"content-type": "text/html", "content-security-policy": "img-src 'none'"}
        page.route(URL, lambda route: route.fulfill(body=PAGE.format(style=style, body=body), headers=headers))
        page.goto(URL)
        check_page(page)

    return check


def test_check_page_with_sound_page_passes(check_example: Check) -> None:
    check_example("", "")


@pytest.mark.parametrize(("style", "body", "problem"), DEFECTS.values(), ids=DEFECTS)
def test_check_page_with_defect_fails(check_example: Check, style: str, body: str, problem: str) -> None:
    with pytest.raises(AssertionError, match=problem):
        check_example(style, body)


@pytest.mark.cluster
def test_check_page_with_missing_page_fails(check_page: Check) -> None:
    with pytest.raises(AssertionError):
        check_page("/no-such-page")
