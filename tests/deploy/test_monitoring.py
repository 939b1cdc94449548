"""Alert rules and dashboard: every metric in them is one that nodes have, with its labels; and each alert fires on the
series that it is for, and is silent on those beside them. promtool judges.
"""

from __future__ import annotations

import json
import re
import shutil
import subprocess
from functools import cache
from pathlib import Path
from typing import Any, Final

import pytest
import yaml
from prometheus_client import CollectorRegistry, ProcessCollector
from tests.support.recorder import make_genesis
from tests.support.snapshots import snapshot

from replication.cli.status_list import StatusListMetrics
from replication.gate.sources import StatusListSource
from replication.gate.sync import Progress, StatusListSync
from replication.node.metrics import node_metrics

DIRECTORY = Path(__file__).parents[2] / "deploy" / "monitoring"
ALERTS = DIRECTORY / "alerts.yaml"
ADDED_BY_PROMETHEUS = {"cluster", "instance", "job"}
FUNCTIONS = {
    *("sum", "max", "min", "count", "by", "rate", "increase", "time", "floor", "and", "or", "bool", "vector"),
    *("label_values", "histogram_quantile", "predict_linear", "ignoring", "group_left"),
}
NODES = ("a", "b", "c", "d")

Series = dict[str, str]


@cache
def known() -> dict[str, set[str]]:
    """Labels by the name of a sample, as nodes and followers have them."""
    registry = CollectorRegistry()
    ProcessCollector(registry=registry)
    follower = StatusListSync(make_genesis())
    follower.sources["a"] = Progress(StatusListSource())
    registry.register(StatusListMetrics({"gate": follower}))
    samples = [sample for metric in (*node_metrics(snapshot()), *registry.collect()) for sample in metric.samples]
    return {sample.name: set(sample.labels) for sample in samples} | {"up": set()}


def rules() -> list[dict[str, Any]]:
    (group,) = yaml.safe_load(ALERTS.read_text())["groups"]
    return list(group["rules"])


def expressions() -> dict[str, str]:
    """Every expression by where it stands."""
    dashboard = json.loads((DIRECTORY / "dashboard.json").read_text())
    found = {
        f"panel {panel['title']}": "; ".join(target["expr"] for target in panel["targets"])
        for panel in dashboard["panels"]
    }
    return found | {rule["alert"]: rule["expr"] for rule in rules()}


def check(expression: str) -> None:
    """Names and labels are known, and brackets are closed."""
    bare = re.sub(r'"[^"]*"|\[[0-9]+[smhd]\]', "", expression)
    for opening, closing in ("()", "{}", "[]"):
        assert bare.count(opening) == bare.count(closing), expression
    metrics = known()
    labels = {name for names in metrics.values() for name in names} | ADDED_BY_PROMETHEUS
    for word in re.findall(r"[a-z_]+", re.sub(r"\{[^}]*\}", "", bare)):
        assert word in metrics or word in labels or word in FUNCTIONS, f"{word} in {expression}"
    for inside in re.findall(r"\{([^}]*)\}", expression):
        for label in re.findall(r"(\w+)\s*=", inside):
            assert label in labels, f"{label} in {expression}"


@pytest.mark.parametrize("where", sorted(expressions()))
def test_every_name_is_one_that_nodes_have(where: str) -> None:
    check(expressions()[where])


def test_a_name_that_is_none_is_noticed() -> None:
    for wrong in ("acp_hight > 1", "sum by (membr) (acp_view)", "rate(acp_blocks_total[5m]", 'acp_view{clustr="a"}'):
        with pytest.raises(AssertionError):
            check(wrong)


# ------------------------------------------------------------------------------------------------------- when they fire

UP: Final = {f'up{{job="agent-consensus",cluster="x",instance="{node}"}}': "1x60" for node in NODES}


def each(name: str, values: str, nodes: tuple[str, ...] = NODES, **labels: str) -> Series:
    """The same series of several nodes. `values` are in promtool's notation, one a minute."""
    more = "".join(f',{label}="{value}"' for label, value in labels.items())
    return {f'{name}{{cluster="x",instance="{node}"{more}}}': values for node in nodes}


def cluster(signing: tuple[str, ...], progress: str = "1x60") -> Series:
    """Four nodes; those that are not signing are gone."""
    return {
        **each("acp_has_quorum", progress, signing),
        **each("acp_signing_enabled", "1x60", signing),
        **each("acp_commit_quorum", "3x60", signing),
        **each("acp_voters", "4x60", signing),
    }


def writes(fast_us: str) -> Series:
    """A hundred writes a minute: so many of them within 0.25 s, all within 0.5 s."""
    return {
        **each("acp_write_duration_seconds_bucket", fast_us, le="0.25"),
        **each("acp_write_duration_seconds_bucket", "0+100x60", le="0.5"),
        **each("acp_write_duration_seconds_bucket", "0+100x60", le="+Inf"),
    }


def executions(unconfirmed: str, executors: str) -> Series:
    return {**each("acp_executions_pending", unconfirmed), **each("acp_executors", executors)}


def commands(pending: str, blocks: str) -> Series:
    return {**each("acp_pending_commands", pending), **each("acp_blocks_total", blocks)}


def list_aged(seconds: str) -> Series:
    return {
        **each("acp_status_list_source_age_seconds", seconds, source="a"),
        **each("acp_status_list_max_age_seconds", "60x60"),
    }


def node_list_aged(seconds: str) -> Series:
    return {
        **each("acp_node_status_list_age_seconds", seconds),
        **each("acp_node_status_list_max_age_seconds", "60x60"),
    }


DAY: Final = 86_400

# For each alert: series at whose end, after half an hour, it fires, and series at whose end it does not.
CASES: Final[dict[str, tuple[Series, Series]]] = {
    "AcpQuorumAtRisk": (cluster(NODES[:3]), cluster(NODES)),
    "AcpNoQuorum": ({**UP, **cluster(NODES[:2], progress="0x60")}, {**UP, **cluster(NODES[:3])}),
    "AcpNodeNotReady": (cluster(NODES, progress="1 0x60"), cluster(NODES, progress="1x28 0 1")),
    "AcpNodeDown": ({'up{job="agent-consensus",instance="a"}': "0x60"}, {**UP, 'up{job="other"}': "0x60"}),
    "AcpDivergence": (
        each("acp_voter_diverged", "0x20 1x40", voter="node-2"),
        each("acp_voter_diverged", "0x20 1 0x40", voter="node-2"),
    ),
    "AcpEquivocation": (
        each("acp_voter_faulty", "0x29 1x40", ("a",), voter="node-2"),
        each("acp_voter_faulty", "0x60", voter="node-2"),
    ),
    "AcpVoteMissing": (
        each("acp_vote_midpoint_timestamp_seconds", "1740x60", ("a",)),  # at 29 minutes
        {
            **each("acp_vote_midpoint_timestamp_seconds", "1740x28 stale", ("a",)),  # it was voted on
            **each("acp_vote_midpoint_timestamp_seconds", "1860x60", ("b",)),
        },
    ),
    "AcpVotesNotRecorded": (
        each("acp_unrecorded_vote_age_seconds", "0x27 30+60x9", ("a",)),
        each("acp_unrecorded_vote_age_seconds", "2x60"),
    ),
    "AcpEvidenceMissing": (
        each("acp_missing_evidence_age_seconds", "0x27 30+60x9", ("a",)),
        each("acp_missing_evidence_age_seconds", "2x60"),
    ),
    "AcpNodeListStale": (node_list_aged("5x28 31x9"), node_list_aged("17x60")),
    "AcpUnconfirmedExecution": (executions("0x20 2x40", "1x60"), executions("0x26 2x40", "1x60")),
    "AcpSlowCoordinator": (commands("3x60", "7x60"), commands("3x60", "0+2x60")),
    "AcpCoordinatorChanges": (
        each("acp_view_changes_total", "0x20 0+2x40"),
        each("acp_view_changes_total", "0x20 0 1 2 3x40"),
    ),
    "AcpCertificateExpires": (
        each("acp_tls_certificate_expiry_timestamp_seconds", f"{13 * DAY}x60", certificate="node"),
        each("acp_tls_certificate_expiry_timestamp_seconds", f"{15 * DAY}x60", certificate="node"),
    ),
    "AcpGatesClosed": (
        each("acp_status_list_unusable", "0x28 1x9", cause="stale"),
        each("acp_status_list_unusable", "0x60"),
    ),
    "AcpListGrowsOld": (list_aged("5x28 31x9"), list_aged("17x60")),
    "AcpListNotFollowed": ({'up{job="agent-consensus-list"}': "0x60"}, {'up{job="agent-consensus-list"}': "1x60"}),
    "AcpSlowDisk": (writes("0+97x60"), writes("0+100x60")),
    "AcpDiskFills": (  # 100 GB: in three and a half days, and in seven
        each("acp_disk_free_bytes", "100000000000-20000000x60", ("a",)),
        each("acp_disk_free_bytes", "100000000000-10000000x60", ("a",)),
    ),
    "AcpVoterReadsSlowly": (
        each("acp_voter_queue_messages", "0x20 900x40", ("a",), voter="node-2"),
        # As many as are kept for a voter that is away: another alert is for that.
        each("acp_voter_queue_messages", "256x60", ("a",), voter="node-2"),
    ),
    "AcpInternalErrors": (
        each("acp_rpcs_total", "0x28 1x40", ("a",), method="VotingService.Propose", code="INTERNAL"),
        {
            **each("acp_rpcs_total", "0+9x60", ("a",), method="VotingService.Propose", code="NOT_FOUND"),
            **each("acp_rpcs_total", "1x60", ("a",), method="VotingService.Propose", code="INTERNAL"),
        },
    ),
    "AcpClientsTurnedAway": (
        each("acp_rpcs_total", "0+90x60", ("a",), method="AuditService.GetHead", code="RESOURCE_EXHAUSTED"),
        {
            **each("acp_rpcs_total", "0+9x60", ("a",), method="AuditService.GetHead", code="RESOURCE_EXHAUSTED"),
            **each("acp_rpcs_total", "0+900x60", ("a",), method="AuditService.GetHead", code="OK"),
        },
    ),
}


def test_every_alert_says_what_to_do() -> None:
    assert {rule["alert"] for rule in rules()} == set(CASES)
    for rule in rules():
        assert set(rule["annotations"]) == {"summary", "description", "runbook"}, rule["alert"]
        assert rule["labels"]["severity"] in ("warning", "critical")


@pytest.mark.parametrize("fires", [True, False], ids=["fires", "is silent"])
@pytest.mark.parametrize("alert", sorted(CASES))
def test_when_it_fires(alert: str, fires: bool, tmp_path: Path, not_run: Any) -> None:
    promtool = shutil.which("promtool")
    if promtool is None:
        not_run("promtool is not installed")
    series = CASES[alert][0 if fires else 1]
    firing = f'max(ALERTS{{alertname="{alert}", alertstate="firing"}})'
    case = {
        "rule_files": [str(ALERTS)],
        "evaluation_interval": "15s",
        "tests": [
            {
                "interval": "1m",
                "input_series": [{"series": name, "values": values} for name, values in series.items()],
                "promql_expr_test": [
                    {"expr": firing, "eval_time": "30m", "exp_samples": [{"labels": "{}", "value": 1}] if fires else []}
                ],
            }
        ],
    }
    file = tmp_path / "case.yaml"
    file.write_text(json.dumps(case))  # JSON is YAML
    done = subprocess.run([str(promtool), "test", "rules", str(file)], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
