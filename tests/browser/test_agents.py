"""The list of agents, and the page of one agent with its forms."""

from __future__ import annotations

import re
from collections.abc import Callable
from urllib.parse import quote

import pytest
from playwright.sync_api import Page, expect
from tests.browser.checks import PageErrors, post_form, status_of
from tests.browser.office import Conversation, Office
from tests.support.dev_cluster import until

CheckPage = Callable[..., None]
OpenPage = Callable[..., Page]
PROPOSAL_URL = re.compile(r"/proposals/(prop-\d+)$")


def open_form(page: Page, dev: Office, name: str, action: str, reason: str = "A test.") -> None:
    page.goto(f"{dev.url}/agent?name={quote(name, safe='')}")
    page.locator(f"#{action} summary").click()
    page.locator(f"#{action}").get_by_label("Reason").fill(reason)


def submit(page: Page) -> str:
    """Submit the open form, and return the ID of the proposal whose page follows."""
    page.get_by_role("button", name="Propose").click()
    page.wait_for_url(PROPOSAL_URL)
    return page.url.rpartition("/")[2]


def place_hold(dev: Office, action: str, name: str, reason: str = "A test.") -> str:
    with dev.client() as client:
        deny = ["x"] * (action == "restrict")
        proposal_id = client.propose(action, name, {"reason": reason}, deny=deny, literal=True).id
    dev.decide(proposal_id)
    until(lambda: proposal_id in dev.acp("agents", name, "--json").stdout.partition('"pending_holds"')[0])
    return proposal_id


def post(page: Page, dev: Office, name: str, **fields: str) -> tuple[int, str]:
    """Submit a form without the browser's validation, and return the status and the redirect."""
    form = {field: page.locator(f"[name={field}]").first.input_value() for field in ("key", "nonce")}
    return post_form(page, f"{dev.url}/agent?name={name}", form | fields)


@pytest.mark.parametrize("path", ["/agents", "/agent?name=research-crew", "/agent?name=billing-bot"])
def test_agent_pages_pass_the_checks(check_page: CheckPage, path: str) -> None:
    check_page(path)


def test_list_starts_with_stopped_agents_and_their_reasons(page: Page, dev: Office) -> None:
    page.get_by_role("link", name="Agents").click()
    row = page.locator("#held").get_by_role("row", name="support-bot")
    expect(row).to_contain_text(re.compile(r"Quarantined.*5 attacks in 10 min.*send_email.*automatic", re.DOTALL))
    expect(page.locator("#others tr.depth-1", has_text="research-crew/reader")).to_be_visible()
    page.get_by_label("Name starts with").fill("deploy")
    page.get_by_label("Status").select_option("Restricted")
    page.get_by_role("button", name="Filter").click()
    expect(page.locator("#agents").get_by_role("rowheader")).to_have_text(["deploy-bot"])
    page.get_by_role("link", name="deploy-bot").click()
    expect(page.locator("#holds")).to_contain_text(dev.restriction)


def test_list_with_many_sub_agents_folds_and_pages_them(page: Page, dev: Office) -> None:
    permits = dev.permits()
    for number in range(55):
        Conversation(permits, f"swarm/{number:02}", "Read the page.").call("read_page")
    page.goto(f"{dev.url}/agents?name=swarm")
    page.get_by_role("link", name="More sub-agents of swarm").click()
    page.get_by_role("link", name="Next page").click()
    expect(page.get_by_role("rowheader")).to_have_text([f"swarm/{number}" for number in range(50, 55)])


def test_stop_of_an_unseen_name_works_without_javascript(open_page: OpenPage, dev: Office) -> None:
    page = open_page(java_script_enabled=False)
    page.goto(f"{dev.url}/agents")
    page.get_by_label("Agent name").fill("unseen-bot")
    page.get_by_role("button", name="Open").click()
    page.get_by_role("button", name="Stop agent", exact=True).click()
    page.get_by_role("alertdialog").get_by_label("Reason").fill("Its key leaked.")
    page.keyboard.press("Enter")
    dev.wait_for_status("unseen-bot/child", "quarantined")
    page.goto(f"{dev.url}/agents?name=unseen-bot")
    expect(page.locator("#held .remark")).to_have_text(re.compile(r"node-\d.*\(on behalf of .+\): Its key leaked\.$"))
    assert '): "Its key leaked."' in dev.acp("agents", "--prefix", "unseen-bot").stdout


def test_restriction_with_a_bad_pattern_keeps_the_input(
    page: Page, dev: Office, page_errors: dict[Page, PageErrors]
) -> None:
    open_form(page, dev, "limited-bot", "restrict")
    page.get_by_label("Tools to deny").fill("send_(mail|sms)")
    page.get_by_role("button", name="Propose").click()
    expect(page.get_by_role("alert")).to_contain_text("the only special character is *")
    for _ in range(2):  # The second update starts after the first has been applied.
        page.wait_for_event("requestfinished", lambda request: "x-live-update" in request.headers)
    expect(page.get_by_label("Tools to deny")).to_have_value("send_(mail|sms)")
    page.get_by_label("Tools to deny").clear()
    page.get_by_role("button", name="Propose").click()
    expect(page.get_by_role("alert")).to_contain_text("Enter a tool to deny")
    assert all("400" in error for error in page_errors[page].take())
    page.get_by_label("Tools to deny").fill("send_*, pay")
    page.get_by_label("Tools that need approval").fill("*")
    with dev.client() as client:
        proposal = client.get_proposal(submit(page))
    assert {vote.reason for vote in proposal.votes} == {"A test."}
    assert proposal.restriction is not None
    assert (proposal.restriction.deny, proposal.restriction.review) == (("send_*", "pay"), ("*",))
    assert proposal.evidence == {"reason": "A test."}


def test_release_form_spares_a_hold_that_was_approved_meanwhile(page: Page, dev: Office) -> None:
    shown = place_hold(dev, "quarantine", "racing-bot")
    open_form(page, dev, "racing-bot", "release")
    newer = place_hold(dev, "restrict", "racing-bot")
    expect(page.locator("#holds")).to_contain_text(newer)
    expect(page.locator("#release .changed")).to_be_visible()
    expect(page.locator("#release ul").first).to_have_text(f"quarantine {shown}")
    page.get_by_role("button", name="Yes, release").click()
    dev.wait_for_status("racing-bot", "restricted")


def test_release_on_a_page_from_before_a_newer_stop_says_that_it_remains(open_page: OpenPage, dev: Office) -> None:
    for name, action, noun in ("stale-1", "quarantine", "quarantine"), ("stale-2", "terminate", "termination"):
        place_hold(dev, "quarantine", name)
        page = open_page(java_script_enabled=False)
        open_form(page, dev, name, "release")
        newer = place_hold(dev, action, name)
        page.get_by_role("button", name="Yes, release").click()
        result = f"{newer}. This newer {noun} remains, and keeps the agent stopped."
        expect(page.locator("#result")).to_contain_text(result)
        if action == "quarantine":  # It has replaced the one that the form listed, so nothing was left to release.
            expect(page.locator("#release-reason")).to_have_value("A test.")
    page.locator("#releases a").click()
    expect(page.locator("#agent-status")).to_contain_text(result)


def test_buttons_follow_the_status_and_keep_the_typed_text(page: Page, dev: Office) -> None:
    page.goto(f"{dev.url}/agent?name=live-bot")
    stop, release = page.get_by_role("button", name="Stop agent", exact=True), page.locator("#release")
    expect(release).to_be_hidden()
    first = place_hold(dev, "quarantine", "live-bot")
    release.locator("summary").click()
    expect(stop).to_have_count(0)
    release.get_by_label("Reason").fill("It is fixed.\nReally.")
    with dev.client() as client:
        dev.decide(client.propose("release", "live-bot").id)
    expect(stop).to_be_visible()
    expect(release.get_by_role("button")).to_have_count(0)

    second = place_hold(dev, "quarantine", "live-bot")
    expect(release.locator(".changed")).to_be_visible()
    expect(release.get_by_role("button", name="Yes, release")).to_have_count(0)
    release.get_by_role("button", name="Show the current holds").click()
    expect(release.locator("li")).to_have_text([f"quarantine {second}"])
    release.get_by_role("button", name="Yes, release").click()
    expect(page.locator("#result")).to_contain_text("live-bot is active.")
    expect(page.locator("#releases")).not_to_contain_text(first)
    assert page.locator("#releases q").inner_text() == "It is fixed.\nReally."


def test_stop_after_that_of_a_colleague_keeps_its_dialog_and_says_so(page: Page, dev: Office) -> None:
    page.goto(f"{dev.url}/agent?name=second-bot")
    page.get_by_role("button", name="Stop agent", exact=True).click()
    page.get_by_role("alertdialog").get_by_label("Reason").fill("Too late.")
    hold = place_hold(dev, "quarantine", "second-bot")
    expect(page.locator("#standing .result")).to_contain_text("Quarantined")
    expect(page.get_by_role("alertdialog").get_by_label("Reason")).to_have_value("Too late.")
    page.get_by_role("button", name="Yes, stop agent").click()
    expect(page.locator("#result")).to_contain_text(f"proposed. second-bot is quarantined by quarantine {hold}.")


@pytest.mark.parametrize(
    ("name", "holds", "button", "status"),
    [
        ("soon-active", "quarantine restrict", "Yes, release", "active"),
        ("keeps-newer", "quarantine restrict", "Yes, release, but keep the restrictions", "restricted"),
        ("keeps-older", "restrict quarantine", "Yes, release, but keep the restrictions", "restricted"),
    ],
)
def test_release_takes_two_clicks(page: Page, dev: Office, name: str, holds: str, button: str, status: str) -> None:
    for action in holds.split():
        place_hold(dev, action, name)
    page.goto(f"{dev.url}/agent?name={name}")
    page.get_by_text("Release", exact=True).click()
    page.get_by_role("button", name=button, exact=True).click()
    expect(page.locator("#standing .result")).to_contain_text(status.capitalize())
    dev.wait_for_status(name, status)


def test_form_submitted_twice_creates_one_proposal(page: Page, dev: Office) -> None:
    page.goto(f"{dev.url}/agent?name=twice-bot")
    first = post(page, dev, "twice-bot", action="restrict", deny="x", reason="Twice.")
    assert first[0] == 303
    assert post(page, dev, "twice-bot", action="restrict", deny="x", reason="Twice.") == first


def test_tampered_form_creates_no_proposal(page: Page, dev: Office) -> None:
    page.goto(f"{dev.url}/agent?name=support-bot")
    with dev.client() as client:
        before = client.summary().total_proposals
        for expected, fields in (
            (400, {"action": "release"}),
            (400, {"action": "release", "seen": "99999"}),
            (400, {"action": "terminate"}),
            (400, {"action": "restrict"}),
            (400, {"action": "release", "keep": "0"}),
            (400, {"action": "restrict", "deny": "x", "reason": " "}),
            (400, {"action": "restrict", "deny": "x", "nonce": ""}),
            (403, {"action": "restrict", "deny": "x", "key": "wrong"}),
        ):
            assert post(page, dev, "support-bot", **{"reason": "A test."} | fields)[0] == expected, fields
        assert client.summary().total_proposals == before


@pytest.mark.parametrize("path", ["/agents?cursor=x", "/agents?status=unverifiable", "/agent?name=a//b", "/agent"])
def test_invalid_query_is_a_bad_request(page: Page, dev: Office, path: str) -> None:
    assert status_of(page, dev.url + path) == 400


@pytest.mark.parametrize("name", ["agent-*", "a//b", "a" * 400])
def test_bad_name_keeps_the_form_and_gets_a_hint(page, dev, page_errors, name):
    page.goto(f"{dev.url}/agents")
    page.get_by_label("Agent name").fill(name)
    page.get_by_role("button", name="Open").click()
    expect(page.locator("#hint")).to_contain_text("Enter")
    expect(page.get_by_label("Agent name")).to_have_value(name)
    assert all("400" in error for error in page_errors[page].take())


def test_hostile_name_and_reason_are_shown_as_text(page: Page, dev: Office, check_page: CheckPage) -> None:
    name = "<img src=x>&name=y#" + "W" * 200
    place_hold(dev, "quarantine", name, "<script>alert(1)</script>\u202e" + "W" * 400)
    place_hold(dev, "restrict", name)
    page.goto(f"{dev.url}/agents?name=%3C")
    check_page(page)
    page.locator("#held th a").click()
    expect(page.locator("#holds")).to_contain_text(r"<script>alert(1)</script>\u202e")
    page.locator("#release summary").click()
    check_page(page)
    page.locator("#release").get_by_label("Reason").fill("The test is over.")
    page.get_by_role("button", name="Yes, release", exact=True).click()
    expect(page.locator("#standing .result")).to_contain_text("Active")
