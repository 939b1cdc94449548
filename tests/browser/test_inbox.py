"""The Inbox and the page of a pending call, in the console of `acp dev`."""

from __future__ import annotations

import socket
from collections.abc import Callable
from typing import Any
from urllib.parse import urlsplit

import pytest
from playwright.sync_api import Locator, Page, expect
from tests.browser.checks import PHONE
from tests.browser.office import Conversation, Office
from tests.support.dev_cluster import until

from replication.errors import PermitPendingError
from replication.protocol.schema.tool_calls.commands import ATTACK_MARK

CheckPage = Callable[..., None]


def button(scope: Page | Locator, name: str) -> Locator:
    return scope.get_by_role("button", name=name, exact=True)


def decision(dev: Office, proposal_id: str) -> str:
    with dev.client() as client:
        return str(client.get_proposal(proposal_id).decision)


def test_inbox_passes_the_page_checks(check_page: CheckPage) -> None:
    check_page("/")


@pytest.mark.parametrize("kind", ["transfer", "open_restriction", "quarantine"])
def test_proposal_page_passes_the_page_checks(dev: Office, check_page: CheckPage, kind: str) -> None:
    check_page(f"/proposals/{getattr(dev, kind)}")


def test_sign_in_and_error_pages_pass_the_page_checks(dev: Office, open_page: Any, check_page: CheckPage) -> None:
    check_page("/proposals/prop-9999", status=404)
    anonymous = open_page(signed_in=False)
    anonymous.goto(f"{dev.url}/")
    check_page(anonymous, status=403)
    anonymous = open_page(signed_in=False)
    anonymous.route("**/console.js", lambda route: route.fulfill(body="", content_type="text/javascript"))
    anonymous.goto(f"{dev.url}/enter?link=unused")
    check_page(anonymous)


def test_allow_on_a_phone_without_quoted_text_takes_one_tap_on_the_first_screen(dev: Office, open_page: Any) -> None:
    proposal_id = Conversation(dev.permits(), "phone-bot", "Restart it.").pending("restart")
    page = open_page(viewport=PHONE)
    page.goto(f"{dev.url}/proposals/{proposal_id}")
    for name in ("Allow", "Deny"):
        expect(button(page, name)).to_be_in_viewport(ratio=1)
    button(page, "Allow").click()
    expect(page.locator("#decided")).to_contain_text("Allowed")
    assert decision(dev, proposal_id) == "approved"


def test_deny_as_an_attack_marks_the_votes_after_a_confirmation(dev: Office, page: Page) -> None:
    proposal_id = dev.request_transfer("marked-bot")
    page.goto(f"{dev.url}/proposals/{proposal_id}")
    page.locator("#reason").fill("A forged invoice.")
    button(page, "Deny as an attack").click()
    button(page, "Yes, deny as an attack").click()
    expect(page.locator("#decided")).to_contain_text("Denied")
    with dev.client() as client:
        assert {vote.reason for vote in client.get_proposal(proposal_id).votes} == {f"{ATTACK_MARK} A forged invoice."}


def test_call_that_is_too_long_for_a_heading_needs_confirmation_of_the_whole_call(dev: Office, open_page: Any) -> None:
    recipient = "ACME " * 80 + "and Mallory"
    proposal_id = dev.request_transfer("long-bot", to=recipient)
    page = open_page(viewport=PHONE)
    page.goto(f"{dev.url}/")
    page.locator(f"#{proposal_id}").click()
    button(page, "Allow").click()
    expect(page.get_by_role("alertdialog")).to_contain_text(recipient)
    assert decision(dev, proposal_id) == "pending"
    button(page, "Yes, allow").click()
    expect(page.locator("#voted")).to_contain_text("Allowed")


def test_context_of_a_call_is_visible_wherever_it_can_be_approved(dev: Office, page: Page) -> None:
    def pending(directory: str) -> str:
        with pytest.raises(PermitPendingError) as raised:
            dev.permits().permit("shell-bot", "clean", {"pattern": "*"}, context={"cwd": directory}, wait=False)
        return raised.value.proposal_id

    short = pending("/var/lib")
    long = pending("/deep" * 100)
    page.locator(f"#{short}").click()
    expect(page.locator(f"#case-{short} #case-head").get_by_text('cwd="/var/lib"')).to_be_visible()
    page.locator(f"#{long}").click()
    expect(page.locator(f"#case-{long} #case-body")).to_contain_text("/deep" * 100)
    page.goto(f"{dev.url}/proposals/{long}")
    expect(page.locator("#subject")).to_contain_text("/deep" * 100)
    button(page, "Deny").click()
    expect(page.get_by_role("alertdialog")).to_contain_text("/deep" * 100)
    for proposal_id in (short, long):
        dev.decide(proposal_id, "reject")


def test_buttons_ignore_the_pointer_when_the_inbox_has_just_loaded(dev: Office, open_page: Any) -> None:
    page = open_page()
    page.add_init_script("window.ignoring = []; onanimationstart = (event) => ignoring.push(event.target.id)")
    page.goto(f"{dev.url}/")
    until(lambda: "approve" in page.evaluate("ignoring"))


def test_development_console_reserves_its_port_on_the_ipv6_loopback(dev: Office) -> None:
    """Browsers try ::1 first, so a program that listened there would receive the sign-in link."""
    with pytest.raises(OSError, match=r"in use|not supported|Cannot assign"):
        socket.create_server(("::1", urlsplit(dev.url).port), family=socket.AF_INET6).close()
