"""The Cluster and Activity pages of a cluster in which one voter dissents, and which then develops faults."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from typing import NamedTuple

import pytest
from playwright.sync_api import Page, expect
from tests.browser.conftest import OpenPage
from tests.support.enforcer.permits import bank_cluster, make_logged_calls
from tests.support.real_cluster import Cluster
from tests.support.ui.served_console import RunningConsole, served_console

from replication.api.client import ClientConfig
from replication.policy.settings import PolicyKind, PolicySettings

EVIL = "<img src=x onerror=alert(1)>"
POLICY = f"""\
[tools."*"]
skip = ["origin"]

[tools.wipe_disk]
deny = {{ when = "true", reason = "Disks are never wiped. {EVIL} {"x" * 140}" }}

[[proposal]]
when = 'true'
vote = "approve"
reason = "No rule objects."
"""
DISSENT = '[tools.export_customers]\ndeny = { when = "true", reason = "Customer data must not leave the company." }'


class Divided(NamedTuple):
    """A cluster in which node-4 objects to exports, with its console."""

    cluster: Cluster
    console: RunningConsole

    def call(self, agent: str, *tools: str) -> None:
        make_logged_calls(self.cluster, agent, *tools)


@pytest.fixture(scope="module")
def divided(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Divided]:
    directory = tmp_path_factory.mktemp("divided")
    (directory / "dissent.toml").write_text(POLICY + DISSENT)
    policies = {"node-4": PolicySettings(PolicyKind.FILE, str(directory / "dissent.toml"))}
    started = bank_cluster(directory, policy_text=POLICY, policies=policies)
    with ExitStack() as stack, ThreadPoolExecutor(1) as thread:  # Playwright occupies this thread's event loop.
        cluster = thread.submit(stack.enter_context, started).result()
        console = stack.enter_context(served_console(ClientConfig.from_directory(cluster.directory)))
        result = Divided(cluster, console)
        result.call("crm-bot", *["read_customer"] * 8, *["export_customers"] * 4)
        result.call(EVIL + "w" * 200, "wipe_disk", EVIL)
        with cluster.client() as client:
            proposals = [client.propose("escalate", f"bot-{number}", wait_for_decision=True) for number in range(12)]
        thread.submit(cluster.wait_for_all_votes, *proposals).result()
        yield result


@pytest.fixture
def visit(open_page: OpenPage, divided: Divided) -> Callable[[str], Page]:
    def open_path(path: str) -> Page:
        page = open_page(signed_in=False)
        page.goto(divided.console.link)
        page.wait_for_url(f"{divided.console.url}/")
        page.goto(divided.console.url + path)
        return page

    return open_path


def test_cluster_with_dissenting_voter_marks_it_in_the_matrix(
    visit: Callable[[str], Page], check_page: Callable[..., None]
) -> None:
    page = visit("/cluster")
    expect(page.locator("#summary")).to_contain_text("Tolerates 1 more fault")
    expect(page.locator("#problems")).to_contain_text("The voters run different policies")
    expect(page.locator("#voters .tag")).to_have_text(["Coordinator"])
    expect(page.locator("#call-agreement .outlier")).to_contain_text(["node-4 differs from the rest"])
    check_page(page)


def test_cluster_with_unanimous_voters_shows_the_matrix_and_the_bloc_of_the_report(
    visit: Callable[[str], Page], divided: Divided
) -> None:
    page = visit("/cluster")
    expect(page.locator("#proposal-agreement td b")).to_have_text(["100%"] * 12)
    expect(page.locator("#proposal-agreement")).to_contain_text("No two voters have disagreed.")
    [bloc] = divided.cluster.acp("audit", "report", "--json").json["blocs"]
    assert len(bloc) == 4
    expect(page.locator("#proposal-agreement .bloc b")).to_have_text([", ".join(bloc)])


def test_activity_with_outvoted_objections_and_hostile_names_marks_and_escapes_them(
    visit: Callable[[str], Page], check_page: Callable[..., None]
) -> None:
    page = visit("/activity")
    expect(page.locator("#calls > .outvoted")).to_have_count(4)
    expect(page.locator("#calls")).to_contain_text(EVIL)
    expect(page.locator("main img")).to_have_count(0)
    page.locator("#calls summary", has_text="wipe_disk").click()
    check_page(page)
    page.get_by_role("link", name="Outvoted objections").click()
    expect(page.locator("#calls .why")).to_contain_text(["Outvoted: node-4 rule: Customer data must not leave"] * 4)
    expect(page.locator("#calls > details")).to_have_count(4)


def test_cluster_after_policy_edit_shows_it_as_not_active(visit: Callable[[str], Page], divided: Divided) -> None:
    page = visit("/cluster")
    [file] = (path for path in divided.cluster.node_dir("node-2").rglob("*.toml") if path.read_text() == POLICY)
    file.write_text(POLICY.replace("No rule objects.", "Fine."))
    try:
        expect(page.locator("#problems li", has_text="is not active")).to_contain_text("node-2")
    finally:
        file.write_text(POLICY)
    expect(page.locator("#problems")).not_to_contain_text("is not active")


def test_activity_in_shadow_mode_shows_what_would_have_happened(visit: Callable[[str], Page], divided: Divided) -> None:
    cluster = divided.cluster
    file = cluster.directory.with_name("shadow.toml")
    file.write_text(f'mode = "shadow"\n{POLICY}')
    result = cluster.acp("policy", "reload", "--policy", str(file))
    assert result.code == 0, result
    divided.call("trial-bot", "wipe_disk")
    page = visit("/activity?agent=trial-bot")
    expect(page.locator("#calls summary")).to_contain_text("Would deny")
    expect(page.locator("#calls summary")).to_contain_text("Shadow mode")


WATCH_STATES = """() => {
  const text = (selector) => document.querySelector(selector)?.innerText ?? "";
  window.states = [];
  const record = () => window.states.push(["#health", "#summary", "#problems", "#voters"].map(text));
  new MutationObserver(record).observe(document.body, { subtree: true, childList: true, characterData: true });
}"""


def assert_one_state(banner: str, summary: str, problems: str, voters: str) -> None:
    shown = banner, summary, problems, voters
    if "Healthy" in summary:
        assert not re.search("No quorum|is down|are down|[Uu]nreachable|Unverified", " ".join(shown)), shown
    if "Unavailable" in summary:
        assert "Tolerates" not in summary, shown
    assert ("No quorum" in banner) == ("No quorum" in summary), shown
    assert ("Checking" in summary) == ("Checking" in problems), shown
    if "Checking" not in summary:
        assert problems.count("The node is unreachable") >= voters.count("Unreachable"), shown
        assert problems.count("The node is unreachable") <= 4 - voters.count("Online"), shown


def test_pages_with_crashed_and_restarted_voters_show_one_state_at_a_time(
    visit: Callable[[str], Page], divided: Divided, check_page: Callable[..., None]
) -> None:
    page = visit("/cluster")
    expect(page.locator("#summary")).to_contain_text("Healthy")
    expect(page.locator("#down, #unverified")).to_have_count(0)
    page.evaluate(WATCH_STATES)
    divided.cluster.kill("node-3")
    expect(page.locator("#voter-node-3")).to_contain_text("Unreachable")
    expect(page.locator("#summary")).to_contain_text("Tolerates no more faults")
    expect(page.locator("#problems li", has_text="no process is listening on")).to_contain_text("node-3")
    agents = visit("/agents")
    expect(agents.locator("#down")).to_contain_text("node-3 is down")
    agents.close()
    activity = visit("/activity")
    expect(activity.locator("#problems")).to_contain_text("node-3")
    expect(activity.locator("#calls > details").first).to_contain_text("node-3 No verdict")
    divided.cluster.kill("node-2", "node-4")
    expect(page.locator("#voters")).to_contain_text("Unconfirmed")
    expect(page.locator("#summary")).to_contain_text("No quorum")
    expect(page.locator("#summary")).to_contain_text("Unavailable")
    expect(activity.locator("#calls > details").first).to_contain_text("Reported only by node-1")
    check_page(visit("/cluster"))  # The check ends a page's live updates.
    agents = visit("/agents")
    expect(agents.locator("#unverified")).to_be_visible()
    check_page(agents)
    agents.close()
    activity.close()
    for node in "node-2", "node-3", "node-4":
        divided.cluster.start_node(node)
    expect(page.locator("#summary")).to_contain_text("Healthy")
    states = page.evaluate("window.states")
    assert any("Unavailable" in summary for _, summary, _, _ in states)
    for state in states:
        assert_one_state(*state)
