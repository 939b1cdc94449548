"""The header's search and its page of results, in a browser."""

from __future__ import annotations

from collections.abc import Callable
from urllib.parse import quote

import pytest
from playwright.sync_api import Page, expect
from tests.browser.checks import DESKTOP, PHONE, status_of
from tests.browser.conftest import OpenPage
from tests.browser.office import Office

from replication._util.search import MAX_SEARCH_LENGTH


def test_search_pages_pass_the_page_checks(check_page: Callable[..., None]) -> None:
    check_page("/search?q=bot")
    check_page(f"/search?q={'x' * (MAX_SEARCH_LENGTH + 1)}", status=400)


@pytest.mark.parametrize("viewport", [DESKTOP, PHONE], ids=["desktop", "phone"])
def test_header_search_finds_a_pending_call_and_triggers_no_shortcut(
    open_page: OpenPage, dev: Office, viewport: dict[str, int]
) -> None:
    page = open_page(viewport=viewport)
    page.goto(f"{dev.url}/")
    posts: list[str] = []
    page.on("request", lambda request: posts.append(request.url) if request.method == "POST" else None)
    box = page.get_by_role("searchbox", name="Find anything")
    box.press_sequentially("acme ltd 4200 ")
    expect(box).to_have_value("acme ltd 4200 ")
    box.press("Enter")
    expect(page.locator(f"#found-proposals #decided-{dev.transfer}")).to_contain_text("transfer_funds")
    expect(page.locator("#found-calls")).to_contain_text("ACME Ltd")
    assert posts == []


def test_search_sections_link_to_their_pages_with_the_same_words(page: Page, dev: Office) -> None:
    for section in "proposals", "calls", "limits", "grants":
        page.goto(f"{dev.url}/search?q=+refund++1%2C000+")
        page.locator(f"#found-{section} .heading a").click()
        expect(page).not_to_have_title("Search · Agent Consensus")
        expect(page.locator("#q")).to_have_value("refund 1,000")
    page.goto(f"{dev.url}/search?q=refund")
    expect(page.locator("#found-limits .limit").first).to_contain_text("refund")


def test_search_for_an_id_in_capitals_finds_an_open_or_a_decided_proposal_once(page: Page, dev: Office) -> None:
    for name in dev.open_restriction, dev.restriction:
        page.goto(f"{dev.url}/search?q={name.upper()}+")
        expect(page.locator("#found-proposals li")).to_contain_text([name])
        expect(page.locator("#found-proposals li")).to_have_count(1)


def test_search_keeps_what_was_typed_as_text(page: Page, dev: Office) -> None:
    typed = '"><img/src=x> c:\\new %27'
    page.goto(f"{dev.url}/search?q={quote(typed)}")
    expect(page.locator("#q")).to_have_value(typed)
    expect(page.locator(".nothing")).to_have_count(4)
    too_long = typed + "x" * MAX_SEARCH_LENGTH
    assert status_of(page, f"{dev.url}/search?q={quote(too_long)}") == 400
    expect(page.locator("#q")).to_have_value(too_long)
    expect(page.locator("#hint")).to_be_visible()
