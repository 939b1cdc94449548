"""The Limits and Grants pages and their commands, on a cluster whose voters differ, restart and fail."""

from __future__ import annotations

import re
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from html import unescape

import pytest
from tests.support.enforcer.permits import bank_cluster
from tests.support.real_cluster import Cluster, until
from tests.support.ui.served_console import Visitor, served_console

from replication._util.limits import DAY_MS
from replication._util.times import host_time_ms
from replication.admin.enrollment.provision import configure
from replication.api.client import ClientConfig
from replication.node.setup.config import PermitSettings
from replication.policy.settings import PolicyKind, PolicySettings
from replication.protocol.schema.tool_calls.grants import Grant
from replication.ui.text.status import result_label

pytestmark = pytest.mark.slow

POLICY = """\
[tools]
"*".skip = ["origin"]
refund.limit = { sum = "args.amount", max = %d, window = "24h" }
ship.limit = { sum = "args.parcels", max = 50, per = "context.customer", window = "24h" }
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Provide a cluster in which node-1 has a higher maximum and node-4 keeps no arguments."""
    directory = tmp_path_factory.mktemp("limits")
    (directory / "generous.toml").write_text(POLICY % 5000)
    policies = {"node-1": PolicySettings(PolicyKind.FILE, str(directory / "generous.toml"))}
    with bank_cluster(directory, policy_text=POLICY % 1000, policies=policies) as started:
        started.stop("node-4")
        configure(started.node_dir("node-4"), permits=PermitSettings(log_arguments=False))
        started.start_node("node-4")
        started.settle()
        permits = started.permits()
        permits.permit("clerk", "refund", {"amount": 896.8})
        for number in range(1, 13):
            permits.permit("clerk", "ship", {"parcels": number}, context={"customer": f"Customer-{number:02}"})
        yield started


@pytest.fixture
def visitor(cluster: Cluster) -> Iterator[Visitor]:
    with served_console(ClientConfig.from_directory(cluster.directory), "node-1") as console:
        yield console.visitor()


def text_of(visitor: Visitor, path: str) -> str:
    return " ".join(unescape(re.sub(r"<[^>]*>", "", visitor.request(path).text)).split())


def test_page_and_command_show_what_the_quorum_permits(cluster: Cluster, visitor: Visitor) -> None:
    command = cluster.acp("policy", "limits")
    for shown in text_of(visitor, "/limits"), command.out + command.err:
        assert "103.2" in shown
        assert "The limits of node-1 differ" in shown
        assert not re.search("4,?103", shown)


def test_names_survive_a_crash_of_all_nodes_and_are_searched(cluster: Cluster, visitor: Visitor) -> None:
    cluster.kill(*cluster.ids)
    for node in cluster.ids:
        cluster.start_node(node)
    cluster.settle()
    until(lambda: "Customer-12 12 used" in text_of(visitor, "/limits"))
    assert "Customer-01" not in text_of(visitor, "/limits")
    assert "Customer-01 1 used 49 left" in text_of(visitor, "/limits?q=OMER-01+")
    assert "No total matches" in text_of(visitor, "/limits?q=nobody")
    [found] = cluster.acp("policy", "limits", "--search", "omer-02", "--json").json["limits"]
    assert (found["value"], found["left"]) == ("Customer-02", "48")
    with closing(sqlite3.connect(cluster.node_dir("node-4") / "data" / "verdicts.db")) as log:
        assert log.execute("SELECT * FROM limit_values").fetchall() == []


@pytest.mark.parametrize("path", ["/activity", "/limits", "/grants"])
def test_search_that_is_too_long_keeps_the_form(visitor: Visitor, path: str) -> None:
    response = visitor.request(f"{path}?q={'x' * 201}")
    assert response.status == 400
    assert f'value="{"x" * 201}"' in response.text
    assert 'id="hint"' in response.text


def test_limits_are_shown_while_the_own_node_is_down(cluster: Cluster, visitor: Visitor) -> None:
    cluster.stop("node-1")
    try:
        shown = text_of(visitor, "/limits")
    finally:
        cluster.start_node("node-1")
        cluster.settle()
    assert "896.8 used 103.2 left" in shown
    assert "too few" not in shown.lower()


def test_grant_is_found_and_its_revocation_is_reported_truly(cluster: Cluster, visitor: Visitor) -> None:
    with cluster.client() as client:
        ends_ms = host_time_ms() + DAY_MS
        grants = [client.propose_grant(Grant("clerk", "send", "to", f'"{name}@x.org"', ends_ms)) for name in "abc"]
        for proposal in grants:
            cluster.approve(proposal)
        wanted = grants[1].id
        for words in "B@X", wanted.upper():
            assert re.findall(r'id="grant-(prop-\d+)', visitor.request(f"/grants?q={words}").text) == [wanted]
        form = {"key": visitor.key("/grants")}
        cluster.kill("node-3", "node-4")
        try:
            failed = visitor.request(f"/proposals/{wanted}/revoke", form)
        finally:
            cluster.start_node("node-3")
            cluster.start_node("node-4")
            cluster.settle()
        assert failed.status == 503
        assert "request ID" not in failed.text
        assert visitor.request(f"/proposals/{wanted}/revoke", form).status == 303
        labels = [result_label(item) for item in client.list_proposals() if item.grant]
    assert labels == ["Approved", "No longer in force", "Approved"]
    until(lambda: "No longer in force" in text_of(visitor, "/"))
