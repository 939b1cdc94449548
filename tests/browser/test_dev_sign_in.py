"""Signing in to and out of the console of `acp dev`."""

from __future__ import annotations

import webbrowser
from collections.abc import Callable
from pathlib import Path
from urllib.parse import urlsplit

import pytest
from playwright.sync_api import expect
from tests.browser.conftest import OpenPage
from tests.browser.office import Office
from tests.support.dev_cluster import until
from tests.support.http_service import http_service

from replication.cli.common.sign_in import open_in_browser

pytestmark = pytest.mark.cluster


def test_redirect_file_opened_in_browser_signs_in(
    dev: Office, open_page: OpenPage, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    opened: list[str] = []

    def launch(url: str) -> bool:
        opened.append(url)
        return True

    monkeypatch.setattr(webbrowser, "open", launch)
    open_in_browser(dev.new_link(), tmp_path / "sign-in.html")
    page = open_page(signed_in=False)
    page.goto(until(lambda: opened)[0], wait_until="commit")
    page.wait_for_url(f"{dev.url}/")
    expect(page.get_by_text("billing-bot").filter(visible=True).first).to_be_visible()


def test_sign_in_form_before_it_is_submitted_passes_page_checks(
    dev: Office, open_page: OpenPage, check_page: Callable[..., None]
) -> None:
    page = open_page(signed_in=False)
    page.route("**/*.js", lambda route: route.fulfill(body="", content_type="text/javascript"))
    page.goto(f"{dev.url}/enter?link=unused")
    check_page(page)


def test_proposal_link_from_another_site_opens_only_after_sign_in(dev: Office, open_page: OpenPage) -> None:
    link = f"http://localhost:{urlsplit(dev.url).port}/proposals/{dev.transfer}"
    page = open_page(signed_in=False).context.new_page()  # The fixture's own page must stay on one origin.
    page.goto(link)
    expect(page.get_by_text("Sign in with the link")).to_be_visible()
    assert urlsplit(dev.url).path not in page.url + page.content(), "the agent has the link too"
    page.goto(dev.new_link(), wait_until="commit")
    page.wait_for_url(f"{dev.url}/")
    with http_service(lambda *_: (200, f'<p><a href="{link}">Decide</a>'.encode())) as chat:
        page.goto(f"http://127.0.0.1:{chat}/")
        page.get_by_role("link").click()
    page.wait_for_url(f"{dev.url}/proposals/{dev.transfer}")
    expect(page.get_by_role("main")).to_contain_text("ACME Ltd")


def test_sign_out_reaches_every_tab_and_its_advice_signs_them_in_again(dev: Office, open_page: OpenPage) -> None:
    page = open_page(signed_in=False).context.new_page()  # The fixture's own page must log no status 403.
    page.goto(dev.new_link(), wait_until="commit")
    page.wait_for_url(f"{dev.url}/")
    unused = dev.new_link()
    tab = page.context.new_page()
    tab.goto(f"{dev.url}/agent?name=billing-bot")
    expect(tab.get_by_role("heading", level=1)).to_contain_text("billing-bot")

    page.get_by_role("button", name="Sign out").click()
    for each in (page, tab):
        expect(each.get_by_role("heading", level=1)).to_have_text("Sign in")
        expect(each.get_by_role("alert")).to_contain_text("press Enter in the terminal of acp dev")
    assert page.context.cookies() == []

    page.goto(unused, wait_until="commit")
    expect(tab.get_by_role("heading", level=1)).to_contain_text("billing-bot")


def test_open_page_whose_session_has_ended_says_how_to_sign_in(dev: Office, open_page: OpenPage) -> None:
    page = open_page().context.new_page()
    page.goto(f"{dev.url}/")
    page.context.clear_cookies()
    expect(page.locator("#health")).to_contain_text("You are signed out. To sign in, press Enter")
