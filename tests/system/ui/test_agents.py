"""`acp agents` and a read-only console against a real cluster."""

from __future__ import annotations

import shlex
import signal
from collections.abc import Iterator
from typing import Any

import pytest
from tests.support.enforcer.permits import bank_cluster
from tests.support.real_cluster import Cluster, until
from tests.support.ui.served_console import served_console

from replication.api.client import ClientConfig
from replication.cli.common.main import ExitCode
from replication.errors import PermitDeniedError, PermitPendingError
from replication.ui.console.sessions import csrf_token

REASON = "It paid \x1b[2Jtwice."


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with bank_cluster(tmp_path_factory.mktemp("agents")) as running:
        permits = running.permits()
        for agent in ("bank", "bank/clerk", "crew/a", "crew/b"):
            permits.permit(agent, "pay", {"amount": 1})
        with pytest.raises(PermitDeniedError):
            permits.permit("bank", "pay", {"amount": 9000})
        with pytest.raises(PermitPendingError):
            permits.permit("bank/clerk", "pay", {"amount": 2000}, wait=False)
        with running.client() as client:
            client.propose("quarantine", "crew", {"reason": REASON}, wait_for_decision=True)
        running.settle()
        yield running


def listed(cluster: Cluster, *arguments: str) -> Any:
    result = cluster.acp("agents", *arguments, "--json", role="viewer")
    assert result.code == ExitCode.OK, result
    return result.json


def test_agents_without_options_starts_with_the_stopped_agent_and_its_reason(cluster: Cluster) -> None:
    lines = cluster.acp("agents").out.strip().splitlines()
    assert lines[2].split()[:2] == ["crew", "quarantined"]
    assert r'"It paid \u001b[2Jtwice."' in lines[2]
    assert sum("inherited from crew" in line for line in lines) == 2


def test_agents_with_a_limit_prints_the_command_for_the_next_page(cluster: Cluster) -> None:
    first = cluster.acp("agents", "--status", "quarantined", "--limit", "2")
    _, _, *arguments = shlex.split(first.err.splitlines()[-1])
    page = listed(cluster, *arguments)
    assert ([agent["name"] for agent in page["agents"]], page["next"]) == (["crew/b"], "")


def test_agents_with_a_name_shows_sub_agents_approvals_and_calls(cluster: Cluster) -> None:
    details = until(lambda: (document := listed(cluster, "bank"))["pending_calls"] and document)
    assert (details["agent"]["calls"]["allow"], details["agent"]["calls"]["deny"]) == (1, 1)
    assert [agent["name"] for agent in details["sub_agents"]] == ["bank/clerk"]
    assert [call["agent"] for call in details["pending_calls"]] == ["bank/clerk"]
    assert [call["outcome"] for call in details["recent_calls"]] == ["review", "denied", "allowed", "allowed"]


@pytest.mark.parametrize("arguments", ["--node node-1", "a --prefix b", "a//b", "--cursor x"])
def test_agents_with_an_ineffective_option_is_a_usage_error(cluster: Cluster, arguments: str) -> None:
    assert cluster.acp("agents", *arguments.split()).code == ExitCode.USAGE


def test_agents_with_a_paused_voter_lists_the_same_agents(cluster: Cluster) -> None:
    def statuses(page: Any) -> list[tuple[str, str, Any]]:
        return [(agent["name"], agent["status"], agent["holds"]) for agent in page["agents"]]

    expected = statuses(listed(cluster))
    cluster.signal("node-4", signal.SIGSTOP)
    try:
        page = listed(cluster)
    finally:
        cluster.signal("node-4", signal.SIGCONT)
    assert statuses(page) == expected
    assert "node-4" in page["problems"]


def test_console_for_a_viewer_shows_commands_and_refuses_proposals(cluster: Cluster) -> None:
    with served_console(ClientConfig.from_directory(cluster.directory, "viewer")) as console:
        visitor = console.visitor()
        page = visitor.request("/agent?name=crew").text
        form = {
            "key": csrf_token(visitor.cookie.partition("=")[2]),
            "nonce": "1",
            "action": "restrict",
            "deny": "pay",
            "reason": "x",
        }
        response = visitor.request("/agent?name=bank", form)
        assert visitor.request("/stop?name=bank", form).status == 403
    assert "acp propose release crew --seen" in page
    assert "<form" not in page.partition("<main")[2]
    assert response.status == 403
    assert "acp propose" in response.text


def test_printed_release_command_makes_a_sub_agent_active(cluster: Cluster) -> None:
    _, *arguments = shlex.split(cluster.acp("agents", "crew/a").out.splitlines()[-1])
    assert cluster.acp(*arguments, "--wait").code == ExitCode.OK
    until(lambda: listed(cluster, "crew/a")["agent"]["status"] == "active")
