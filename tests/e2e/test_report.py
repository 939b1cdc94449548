"""`acp audit report` on a real cluster whose coordinator has crashed."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from tests.e2e.conftest import MakeCluster
from tests.support.real_cluster import WAIT_SECONDS, until

from replication.cli.common.main import ExitCode

pytestmark = pytest.mark.cluster

EVIL = "<script>console.error('it ran')</script><img src='http://127.0.0.1:9/x'>"


def test_report_after_coordinator_crash_shows_view_change_and_unreachable_node(
    make_cluster: MakeCluster, tmp_path: Path
) -> None:
    cluster = make_cluster(approving=True)
    with cluster.client() as client:
        confirmed = client.propose("escalate", EVIL, {"score": 1.0}, wait_for_decision=True)
        client.record_execution(confirmed.id, "succeeded", "by hand")
        unconfirmed = client.propose("terminate", "agent-8", wait_for_decision=True)
    cluster.wait_for_all_votes(confirmed, unconfirmed)  # The reports below must have the same votes and last entries.

    def healthy_report() -> Any:
        """Return the report once its only finding is the decision that was not executed."""
        result = cluster.acp("audit", "report", "--json")
        if result.code != ExitCode.OK or not result.json["can_decide"]:
            return None
        messages = [item["message"] for item in result.json["findings"]]
        return result.json if len(messages) == 1 and "no successful execution" in messages[0] else None

    before = until(healthy_report)
    view_changes = len(before["view_changes"])
    assert [item["confirmed"] for item in before["proposals"]] == [True, False]
    leader = cluster.settle().status.coordinator
    cluster.kill(leader)
    others = [node for node in cluster.ids if node != leader]
    with cluster.client() as client:
        client.propose("escalate", "agent-9", wait_for_decision=True, node=others[0], timeout_seconds=WAIT_SECONDS)

    def report_after_failover() -> Any:
        """Return the report once it shows a new coordinator and the silence of the old coordinator."""
        result = cluster.acp("audit", "report", "--json")
        if result.code != ExitCode.OK:
            return None
        shows_outage = any("no process is listening on" in item["message"] for item in result.json["findings"])
        return result if shows_outage and len(result.json["view_changes"]) > view_changes else None

    shown = until(report_after_failover, "the report shows the failover")
    assert shown.json["view_changes"][-1]["actor"] in others
    assert shown.json["can_decide"] is True
    assert leader in {item["subject"] for item in shown.json["findings"]}
    assert {voter["id"]: voter["eligible"] for voter in shown.json["voters"]} == dict.fromkeys(cluster.ids, 3)
    part = cluster.acp("audit", "report", "--json", "--last", "4").json
    assert (part["first_entry"], len(part["proposals"])) == (part["audit_size"] - 4, 1)
    assert len(part["voters"]) == 4  # The voters come from the start of the audit log.

    assert [(item["target"], item["confirmed"]) for item in shown.json["proposals"][:2]] == [
        (EVIL, True),
        ("agent-8", False),
    ]
    export = tmp_path / "export.jsonl"
    assert cluster.acp("audit", "export", "-o", str(export), "--node", others[0]).code == ExitCode.OK
    offline = cluster.acp("audit", "report", "--from", str(export), "--json").json
    assert offline["proposals"] == [{**item, "missing": []} for item in shown.json["proposals"]]
