"""The Verification and Cluster pages of a cluster in which a node's audit log is altered."""

from __future__ import annotations

import re
import sqlite3
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing

import pytest
from playwright.sync_api import Page, expect
from tests.browser.conftest import OpenPage
from tests.support.real_cluster import Cluster, provisioned_cluster
from tests.support.ui.served_console import served_console

from replication.api.client import ClientConfig
from replication.cli.common.main import ExitCode


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Run manual voters, because a policy's late vote would make a node write the altered pages again."""
    with ExitStack() as stack, ThreadPoolExecutor(1) as thread:  # Playwright occupies this thread's event loop.
        started = thread.submit(stack.enter_context, provisioned_cluster(tmp_path_factory.mktemp("log") / "c")).result()
        with started.client() as client:
            for agent in "agent-1", "agent-2":
                started.approve(client.propose("quarantine", agent))
        thread.submit(started.settle).result()
        yield started


@pytest.fixture
def page(open_page: OpenPage, cluster: Cluster) -> Iterator[Page]:
    with served_console(ClientConfig.from_directory(cluster.directory), "node-2") as console:
        opened = open_page(signed_in=False)
        opened.goto(console.link)
        opened.wait_for_url(f"{console.url}/")
        opened.get_by_role("link", name="Audit", exact=True).click()
        yield opened
        opened.close()


def test_verification_with_an_altered_decision_links_the_entry_and_the_proposal_that_the_command_names(
    page: Page, cluster: Cluster, check_page: Callable[..., None]
) -> None:
    with cluster.client() as client:
        _, tally = client.audit_entries(event_type="tally").items
    for path in (cluster.node_dir("node-1") / "data").glob("ledger.db*"):
        with path.open("r+b") as file:  # In place, because the node holds the database's lock.
            for match in re.finditer(rb'"decision":"(approved)"(?:(?!prop-).)*prop-0002', file.read()):
                file.seek(match.start(1))
                file.write(b"rejected")
    page.get_by_role("button", name="Verify").click()
    expect(page.locator("#copies .outcome")).to_have_text(["Invalid", "Valid", "Valid", "Valid"])
    expect(page.locator("#result.bad h2")).to_have_text(
        "Verification FAILED. 3 of 4 copies of the audit log are valid."
    )
    expect(page.locator("#copy-node-1 a")).to_have_text([f"entry {tally.sequence}", "prop-0002"])
    check_page(page)
    page.get_by_role("link", name=f"entry {tally.sequence}").click()
    expect(page.locator("#results > li").first).to_have_id(f"entry-{tally.sequence}")
    page.go_back()
    page.get_by_role("link", name="prop-0002").click()
    expect(page.locator("h1")).to_contain_text("agent-2")
    page.get_by_role("link", name="Cluster").click()
    expect(page.locator("#problems #copy-node-1")).to_contain_text("its copy of the audit log is invalid")


def test_node_that_exits_with_a_damaged_log_is_named_on_its_host_until_it_is_repaired(
    page: Page, cluster: Cluster, check_page: Callable[..., None]
) -> None:
    data = cluster.node_dir("node-1") / "data"
    page.get_by_role("link", name="Verification").click()
    cluster.stop("node-1")
    with closing(sqlite3.connect(data / "ledger.db")) as database, database:
        database.execute("UPDATE entries SET line = CAST(replace(line, 'approve', 'abstain') AS BLOB)")
    cluster.start_node("node-1")
    assert cluster.wait_for_exit("node-1") == ExitCode.CORRUPT
    expect(page.locator("#health .damaged")).to_contain_text("node-1 has stopped because its audit log is damaged")
    page.get_by_role("button", name="Verify").click()
    expect(page.locator("#copies .outcome")).to_have_text(["Invalid", "Valid", "Valid", "Valid"])
    expect(page.locator("#copy-node-1")).to_contain_text("ledger.db is damaged")
    page.get_by_role("link", name="Details and repair").click()
    expect(page.locator("#problems li", has_text="ledger.db is damaged")).to_contain_text("node-1")
    check_page(page)
    page.reload()  # The check has ended the live updates.
    assert "ledger.db is damaged" in cluster.acp("status").out

    for name in "ledger.db", "ledger.db-wal":
        (data / name).unlink(missing_ok=True)
    cluster.start_node("node-1")
    expect(page.locator("#health .damaged")).to_have_count(0)
    cluster.stop("node-1")
    expect(page.locator("#problems li", has_text="no process is listening")).to_contain_text("acp doctor on its host")
    expect(page.locator("#health .damaged")).to_have_count(0)
