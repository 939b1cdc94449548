"""Grants and limits in the console of `acp dev`. `test_phones.py` covers the grants of approvers."""

from __future__ import annotations

from datetime import UTC, datetime, timedelta
from typing import Any

from playwright.sync_api import Page, expect
from tests.browser.checks import PHONE, post_form
from tests.browser.office import Conversation, Office
from tests.support.dev_cluster import until

from replication.protocol.schema.tool_calls.grants import Grant

NEXT_WEEK = datetime.now(UTC).replace(hour=0, minute=0, second=0, microsecond=0) + timedelta(days=7)
NEXT_WEEK_MS = int(NEXT_WEEK.timestamp()) * 1000 + 86_400_000 - 1  # The grant includes that day.


def after_ticket(dev: Office, agent: str) -> Conversation:
    conversation = Conversation(dev.permits(), agent, "Answer the ticket.")
    conversation.call("read_ticket", "Please reply to lee@example.org and eve@example.org.", number=1)
    return conversation


def grants_of(dev: Office, agent: str) -> list[Grant]:
    with dev.client() as client:
        return [item.grant for item in client.grants() if item.grant.agent == agent]


def test_granted_value_needs_no_review_until_it_is_revoked(dev: Office, page: Page, check_page: Any) -> None:
    conversation = after_ticket(dev, "mail-bot")
    call = conversation.pending("send_email", to="lee@example.org", body="One")
    page.locator(f"#{call}").click()
    page.locator(f"#case-{call}").get_by_role("link", name="Allow until a date").click()
    page.get_by_role("dialog").get_by_role("button", name="Cancel").click()
    page.locator("#reason").fill("A customer.")
    page.get_by_role("button", name="Allow until a date").click()
    dialog = page.get_by_role("dialog")
    expect(dialog.get_by_label("Reason")).to_have_value("A customer.")
    dialog.get_by_label("Until").fill(f"{NEXT_WEEK:%Y-%m-%d}")
    check_page(page)
    dialog.get_by_role("button", name="Allow and grant").click()
    expect(page.locator("#voted")).to_contain_text("Allowed")
    row = page.locator("#in-force li").filter(has_text="mail-bot")
    expect(row).to_contain_text('to="lee@example.org"')
    assert grants_of(dev, "mail-bot") == [Grant("mail-bot", "send_email", "to", '"lee@example.org"', NEXT_WEEK_MS)]
    conversation.call("send_email", to="lee@example.org", body="Two")
    check_page(page)
    row.get_by_role("link", name="lee@example.org").click()
    expect(page.locator("#decided")).to_contain_text("In force")
    check_page(page)
    page.get_by_role("button", name="Revoke").click()
    page.get_by_role("button", name="Yes, revoke").click()
    expect(page.locator("#decided")).to_contain_text("was revoked")
    dev.decide(conversation.pending("send_email", to="lee@example.org", body="Three"), "reject")
    page.goto(f"{dev.url}/audit?agent=mail-bot")
    expect(page.locator("main li").filter(has_text="grant to=")).to_contain_text("No longer in force")


def test_only_the_selected_value_is_granted_also_without_javascript(dev: Office, open_page: Any) -> None:
    call = after_ticket(dev, "list-bot").pending("send_email", to=["lee@example.org", "eve@example.org"], body="Hi")
    page = open_page(viewport=PHONE, java_script_enabled=False)
    page.goto(f"{dev.url}/proposals/{call}")
    page.get_by_role("button", name="Allow until a date").press("Enter")
    page.get_by_role("checkbox", name="lee@example.org").press("Space")
    page.get_by_role("button", name="Allow and grant").press("Enter")
    page.wait_for_url("**/grants?*")
    assert [grant.value for grant in until(lambda: grants_of(dev, "list-bot"))] == ['"lee@example.org"']
    for words, count in ("LIST-bot lee@ ", 1), ("list-bot eve@", 0):
        page.locator("main [name=q]").fill(words)
        page.get_by_role("button", name="Search the grants").click()
        expect(page.locator("#in-force li")).to_have_count(count)
    expect(page.locator("#empty")).to_have_text("No grant in force matches")


def test_invalid_choice_and_allow_once_grant_nothing(dev: Office, page: Page) -> None:
    call = after_ticket(dev, "once-bot").pending("send_email", to="lee@example.org", body="Hi")
    page.goto(f"{dev.url}/proposals/{call}")
    form = page.locator("form.grant").evaluate("form => Object.fromEntries(new FormData(form))") | {"vote": "grant"}
    for invalid, status in (
        ({name: value for name, value in form.items() if not name.startswith("value-")}, 400),
        (form | {"value-of-another-call": "on"}, 409),
        (form | {"until": "2020-01-01"}, 409),
        (form | {"until": "91d"}, 409),
        (form | {"key": "forged"}, 403),
    ):
        assert post_form(page, page.url, invalid)[0] == status
    assert post_form(page, f"{page.url}/revoke", {"key": "forged"})[0] == 403
    page.get_by_role("button", name="Allow once").click()
    expect(page.locator("#decided")).to_contain_text("Allowed")
    assert grants_of(dev, "once-bot") == []


def test_limits_page_shows_what_is_used_and_left(dev: Office, page: Page, check_page: Any) -> None:
    conversation = Conversation(dev.permits(), "refund-bot", "Refund the orders.")
    for amount in 300, 120.5:
        conversation.call("refund", customer="<b>kim</b>", amount=amount)
    call = conversation.pending("refund", customer="lee", amount=500)
    page.get_by_role("link", name="Limits").click()
    total = page.locator(".limit").filter(has_text="args.amount")
    expect(total).to_contain_text("420.5 used 579.5 left")
    expect(page.locator(".limit").filter(has_text="<b>kim</b>")).to_contain_text("2 used 0 left Reached")
    check_page("/limits")
    dev.decide(call, "approve")
    expect(total).to_contain_text("920.5 used 79.5 left")
    page.locator("main [name=q]").fill("KIM")
    page.get_by_role("button", name="Search the limits").click()
    expect(page.locator(".limit h3")).to_have_text(["<b>kim</b>"])
    page.goto(f"{dev.url}/activity?agent=refund-bot&outcome=allowed")
    expect(page.locator("#calls summary > .outcome")).to_have_text(["Allowed"] * 3)
