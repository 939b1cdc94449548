"""The Inbox as a queue: shortcuts, filters, votes on several calls, and the keys that must decide nothing."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import pytest
from playwright.sync_api import Page, Route, expect
from tests.browser.checks import PHONE, post_form, wait_for_calls
from tests.browser.office import Conversation, Office
from tests.support.dev_cluster import until

from replication.errors import PermitDeniedError

EVIL = '</a><img src=x onerror=alert(1)><button id="approve">\u202e'

RECORD_VOTES = "window.votes = []; onsubmit = ({ target }) => target.calls && votes.push(target.calls.value)"
PRESS_ON_ARRIVAL = """id => new MutationObserver((_, observer) => {
  if (!document.getElementById(id)) return;
  observer.disconnect();
  document.body.dispatchEvent(new KeyboardEvent("keydown", { key: "a", bubbles: true }));
}).observe(document.body, { childList: true, subtree: true })"""
MOVE_BUTTONS = """() => {
  show(null, false); // The notice about stopped updates pushes the page down.
  return getComputedStyle(document.getElementById("approve")).pointerEvents;
}"""

Queue = Callable[..., list[str]]


@pytest.fixture
def page(open_page: Callable[[], Page]) -> Page:
    """Return an empty page, which `queue` then loads."""
    return open_page()


@pytest.fixture
def queue(dev: Office, page: Page) -> Iterator[Queue]:
    """Provide a function that makes one pending call for each service, and opens the Inbox of their agent."""
    calls: list[str] = []

    def fill(agent: str, *services: str) -> list[str]:
        for number, service in enumerate(services):
            calls.append(Conversation(dev.permits(), agent, f"Fix outage {number}.").pending("restart", name=service))
        page.goto(f"{dev.url}/?agent={agent}")
        page.evaluate(f"() => {{ {RECORD_VOTES} }}")
        expect(page.locator("#rows [name=call]")).to_have_count(len(calls))
        wait_for_calls(page, calls[0])
        return calls

    yield fill
    for call, decision in zip(calls, decisions(dev, calls), strict=True):
        if decision == "pending":
            dev.decide(call, "reject")


def decisions(dev: Office, calls: list[str]) -> list[str]:
    with dev.client() as client:
        return [str(client.get_proposal(call).decision) for call in calls]


def hold_next(page: Page, pattern: str) -> Callable[[], Route]:
    """Delay the next request that matches a pattern. The returned function waits for that request."""
    held: list[Route] = []
    page.route(pattern, lambda route: route.continue_() if held else held.extend([route]))
    return lambda: until(lambda: page.evaluate("true") and held)[0]


def test_one_key_decides_a_call_and_shows_the_next_without_a_page_load(dev: Office, page: Page, queue: Queue) -> None:
    first, second, third = calls = queue("key-bot", "web", "mail", "db")
    page.keyboard.type("jjk")
    wait_for_calls(page, second)
    page.evaluate(PRESS_ON_ARRIVAL, f"case-{third}")
    page.keyboard.down("a")
    wait_for_calls(page, third)
    expect(page.locator(".case")).to_be_focused()
    expect(page.locator("#voted")).to_have_text('Allowed restart(name="mail")')
    page.keyboard.down("a")  # The key is still down, so it repeats.
    page.keyboard.up("a")
    assert page.evaluate("votes") == [second]
    page.keyboard.press("d")
    wait_for_calls(page, first)
    page.keyboard.type("radd a ticket instead")
    expect(page.get_by_label("the agent's model reads it")).to_have_value("add a ticket instead")
    page.keyboard.press("Escape")
    page.keyboard.press("d")
    expect(page.locator("#empty")).to_be_focused()
    assert page.evaluate("votes") == [second, third, first]
    expect(page.locator("#recent li").first).to_have_id(f"decided-{first}")
    assert decisions(dev, calls) == ["rejected", "approved", "rejected"]
    with pytest.raises(PermitDeniedError, match="add a ticket instead"):
        Conversation(dev.permits(), "key-bot", "Fix outage 0.").call("restart", name="web")


def test_keys_when_typing_turned_off_or_out_of_sight_decide_nothing(page: Page, queue: Queue) -> None:
    queue("typing-bot", "web")
    page.keyboard.press("Control+a")
    page.keyboard.type("bad")
    page.keyboard.press("Escape")
    page.locator("#reason").press("a")
    page.keyboard.press("Escape")
    page.get_by_role("button", name="Stop agent").press("Enter")
    page.keyboard.type("ay")
    page.keyboard.press("Escape")
    page.get_by_text("Shortcuts", exact=True).press("Enter")
    switch = page.get_by_label("Use keyboard shortcuts")
    switch.press("Space")
    page.keyboard.press("a")
    switch.press("Space")
    page.set_viewport_size(PHONE)  # Only the list is visible.
    page.keyboard.press("a")
    assert page.evaluate("votes") == []
    switch.press("Space")
    page.reload()
    expect(switch).not_to_be_checked()


def test_displayed_call_that_ends_is_not_replaced_by_the_next(dev: Office, page: Page, queue: Queue) -> None:
    first, second = queue("ending-bot", "web", "db")
    page.keyboard.type("rNot now")
    dev.decide(first, "reject")
    expect(page.locator(f"#row-{first}")).to_have_count(0)
    assert page.get_attribute(".case", "data-calls") == first
    expect(page.locator("#closed")).to_contain_text("Voting has ended")
    expect(page.locator("#reason")).to_be_focused()
    page.keyboard.press("Escape")
    page.keyboard.type("aj")
    wait_for_calls(page, second)
    expect(page.locator("#reason")).to_have_value("")
    assert page.evaluate("votes") == []
    page.set_viewport_size({"width": 1280, "height": 1200})
    assert page.evaluate(MOVE_BUTTONS) == "none"


def test_slow_responses_neither_accept_a_key_nor_bring_back_an_earlier_call(page: Page, queue: Queue) -> None:
    first, second, third = queue("slow-bot", "web", "mail", "db")
    update = hold_next(page, f"**/*preview={first}*")()
    skipped = hold_next(page, f"**/*call={second}*")
    page.keyboard.type("jaj")
    wait_for_calls(page, third)
    with page.expect_request_finished(lambda request: second in request.url):
        skipped().continue_()
    with page.expect_request(lambda request: "x-live-update" in request.headers):
        update.continue_()
    assert (page.get_attribute(".case", "data-calls"), page.evaluate("votes")) == (third, [])


def test_different_calls_are_denied_at_once_with_a_result_for_each(
    dev: Office, page: Page, queue: Queue, check_page: Any
) -> None:
    calls = queue("bulk-bot", EVIL, "mail", EVIL * 9)
    page.keyboard.type("xjxjx")
    wait_for_calls(page, calls[2])
    page.keyboard.press("a")  # With a selection, the key only displays the selected calls.
    wait_for_calls(page, *calls)
    expect(page.locator("#approve, main img")).to_have_count(0)
    form = {"key": page.input_value("#decide [name=key]"), "calls": " ".join(calls), "vote": "approve"}
    assert post_form(page, f"{dev.url}/", form)[0] == 409
    assert post_form(page, f"{dev.url}/", form | {"calls": f"{calls[0]} {dev.open_restriction}"})[0] == 400
    assert post_form(page, f"{dev.url}/", form | {"key": "wrong", "vote": "reject"})[0] == 403
    page.keyboard.press("d")
    dev.decide(calls[0])
    page.keyboard.press("y")
    expect(page.locator("#voted")).to_contain_text("Denied 2 of 3 calls")
    expect(page.locator(f"#failed-{calls[0]}")).to_contain_text("Allowed")
    assert decisions(dev, calls) == ["approved", "rejected", "rejected"]
    check_page(page)


def test_identical_calls_show_each_conversation_and_are_allowed_at_once(
    dev: Office, page: Page, queue: Queue, check_page: Any
) -> None:
    first, other, twin = calls = queue("twin-bot", EVIL, "db", EVIL)
    page.get_by_role("link", name="Select 2 identical calls").press("Enter")
    wait_for_calls(page, first, twin)
    expect(page.locator(".case .user-message")).to_have_text(["Fix outage 0.", "Fix outage 2."])
    check_page(page)
    page.reload()
    wait_for_calls(page, first, twin)
    page.keyboard.type("ay")
    expect(page.locator(f"#case-{other}")).to_be_visible()
    assert decisions(dev, calls) == ["approved", "pending", "approved"]


def test_filters_narrow_the_calls_but_hide_no_proposal(dev: Office, page: Page, queue: Queue) -> None:
    (restart,) = queue("filter-bot", "web")
    page.locator("#filter-agent").select_option("")
    expect(page.locator(f"#row-{dev.transfer}")).to_be_visible()
    page.locator("#filter-kind").select_option("untrusted")
    expect(page.locator(f"#row-{restart}")).to_have_count(0)
    expect(page.locator(f"#row-{dev.transfer}")).to_be_visible()
    page.locator("#filter-tool").select_option("restart")
    expect(page.locator("#empty")).to_be_visible()
    expect(page.locator(f"#row-{dev.open_restriction}")).to_be_visible()


def test_inbox_on_a_phone_without_javascript_decides_a_call(dev: Office, open_page: Any) -> None:
    call = dev.request_transfer("plain-bot")
    page = open_page(viewport=PHONE, java_script_enabled=False)
    page.goto(f"{dev.url}/?call={call}")
    expect(page.locator("#queue")).to_be_hidden()
    page.locator("#reject").press("Enter")
    expect(page.locator("#voted")).to_contain_text("Denied")
