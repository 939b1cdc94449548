"""Check the alerting rules and the dashboard in deploy/monitoring.

Every expression must use existing metrics and labels. promtool checks that each alert fires on a matching time series
and stays silent on a similar, healthy one.
"""

from __future__ import annotations

import json
import re
import subprocess
from functools import cache
from pathlib import Path
from typing import Any, Final

import pytest
import yaml
from prometheus_client import CollectorRegistry, ProcessCollector
from tests.support.environment import program
from tests.support.node.snapshots import snapshot
from tests.support.protocol.recorder import make_genesis

from replication.admin.hosts.backup_metrics import METRICS as BACKUP_METRICS
from replication.admin.intake.metrics import METRICS as INTAKE_METRICS
from replication.admin.issuer.metrics import METRICS as ISSUER_METRICS
from replication.cli.agents.status_list import StatusListMetrics
from replication.enforcer.gate.sources import StatusListSource
from replication.enforcer.gate.sync import Progress, StatusListSync
from replication.node.metrics.exporter import node_metrics

DIRECTORY = Path(__file__).parents[2] / "deploy" / "monitoring"
ALERTS = DIRECTORY.parent / "helm/agent-consensus/files/alerts.yaml"
ADDED_BY_PROMETHEUS = {"cluster", "instance", "job"}
OTHER_SERIES: dict[str, set[str]] = {
    "up": set(),
    "acp_target_missing": set(),
    "acp_workload_expected": {"namespace", "statefulset"},
    "kube_statefulset_status_replicas_ready": {"namespace", "statefulset"},
}
"""The series that come from Prometheus, recording rules and kube-state-metrics. See test_missing_targets.py."""
FUNCTIONS = {
    *("sum", "max", "min", "count", "by", "rate", "increase", "time", "floor", "and", "or", "bool", "vector"),
    *("label_values", "histogram_quantile", "predict_linear", "ignoring", "group_left"),
    *("quantile", "scalar", "topk", "abs", "clamp_max", "clamp_min", "unless", "on", "offset", "min_over_time"),
}
NODES = ("a", "b", "c", "d")

Series = dict[str, str]


@cache
def exported_labels() -> dict[str, set[str]]:
    """Return the label names of each sample that nodes and status list followers export."""
    registry = CollectorRegistry()
    ProcessCollector(registry=registry)
    follower = StatusListSync(make_genesis())
    follower.sources["a"] = Progress(StatusListSource())
    registry.register(StatusListMetrics({"gate": follower}.copy))
    samples = [sample for metric in (*node_metrics(snapshot()), *registry.collect()) for sample in metric.samples]
    declared = {metric.name: set(metric.labels) for metric in (*ISSUER_METRICS, *BACKUP_METRICS, *INTAKE_METRICS)}
    return {sample.name: set(sample.labels) for sample in samples} | declared | OTHER_SERIES


@cache
def rules() -> list[dict[str, Any]]:
    (group,) = yaml.safe_load(ALERTS.read_text())["groups"]
    return [rule for rule in group["rules"] if "alert" in rule]


def expressions() -> dict[str, str]:
    """Return every PromQL expression, keyed by its dashboard panel or alert."""
    dashboard = json.loads((DIRECTORY / "dashboard.json").read_text())
    panels = {
        f"panel {panel['title']}": "; ".join(target["expr"] for target in panel["targets"])
        for panel in dashboard["panels"]
        if panel["type"] != "row"
    }
    return panels | {rule["alert"]: rule["expr"] for rule in rules()}


def check(expression: str) -> None:
    """Assert that an expression has balanced brackets and uses only known metrics, labels and functions."""
    bare = re.sub(r'"[^"]*"|\[(?:[0-9]+[smhd]|\$__\w+)\]|(?<=offset )[0-9]+m', "", expression)
    for opening, closing in ("()", "{}", "[]"):
        assert bare.count(opening) == bare.count(closing), expression
    metrics = exported_labels()
    labels = {name for names in metrics.values() for name in names} | ADDED_BY_PROMETHEUS
    for word in re.findall(r"[a-z_]+", re.sub(r"\{[^}]*\}", "", bare)):
        assert word in metrics or word in labels or word in FUNCTIONS, f"{word} in {expression}"
    for inside in re.findall(r"\{([^}]*)\}", expression):
        for label in re.findall(r"(\w+)\s*=", inside):
            assert label in labels, f"{label} in {expression}"


@pytest.mark.parametrize("where", sorted(expressions()))
def test_promql_expression_uses_only_exported_metrics_and_labels(where: str) -> None:
    check(expressions()[where])


def test_promql_check_detects_unknown_name_or_unclosed_bracket() -> None:
    for wrong in ("acp_hight > 1", "sum by (membr) (acp_view)", "rate(acp_blocks_total[5m]", 'acp_view{clustr="a"}'):
        with pytest.raises(AssertionError):
            check(wrong)


# --------------------------------------------------------------------------------------------------- alert conditions

UP: Final = {f'up{{job="agent-consensus",cluster="x",instance="{node}"}}': "1x60" for node in NODES}


def per_node(name: str, values: str, nodes: tuple[str, ...] = NODES, **labels: str) -> Series:
    """Return the same time series for several nodes. `values` uses promtool's notation, with one sample per minute."""
    more = "".join(f',{label}="{value}"' for label, value in labels.items())
    return {f'{name}{{cluster="x",instance="{node}"{more}}}': values for node in nodes}


def cluster(signing: tuple[str, ...], progress: str = "1x60") -> Series:
    """Return the time series of a four-node cluster in which only the `signing` nodes are online."""
    return {
        **per_node("acp_has_quorum", progress, signing),
        **per_node("acp_signing_enabled", "1x60", signing),
        **per_node("acp_commit_quorum", "3x60", signing),
        **per_node("acp_voters", "4x60", signing),
    }


def writes(fast_writes: str) -> Series:
    """Return a histogram of 100 writes per minute: `fast_writes` within 0.25 s, and all within 0.5 s."""
    return {
        **per_node("acp_write_duration_seconds_bucket", fast_writes, le="0.25"),
        **per_node("acp_write_duration_seconds_bucket", "0+100x60", le="0.5"),
        **per_node("acp_write_duration_seconds_bucket", "0+100x60", le="+Inf"),
    }


def executions(unconfirmed: str, executors: str) -> Series:
    return {**per_node("acp_executions_pending", unconfirmed), **per_node("acp_executors", executors)}


def commands(pending: str, blocks: str) -> Series:
    return {**per_node("acp_pending_commands", pending), **per_node("acp_blocks_total", blocks)}


def certificate_series(days_left: int, lifetime_days: int) -> Series:
    return {
        **per_node("acp_tls_certificate_expiry_timestamp_seconds", f"{days_left * DAY}x60", certificate="node"),
        **per_node("acp_tls_certificate_lifetime_seconds", f"{lifetime_days * DAY}x60", certificate="node"),
    }


def source_age_series(seconds: str) -> Series:
    return {
        **per_node("acp_status_list_source_age_seconds", seconds, source="a"),
        **per_node("acp_status_list_max_age_seconds", "60x60"),
    }


def node_status_list_age_series(seconds: str) -> Series:
    return {
        **per_node("acp_node_status_list_age_seconds", seconds),
        **per_node("acp_node_status_list_max_age_seconds", "60x60"),
    }


def denials(values: str, nodes: tuple[str, ...] = NODES, **labels: str) -> Series:
    return per_node("acp_permit_verdicts_total", values, nodes, value="deny", **labels)


def policies(kind: str, digest: str, nodes: tuple[str, ...], values: str = "1x60") -> Series:
    return per_node("acp_policy_info", values, nodes, kind=kind, digest=digest)


def reports(values: str, result: str) -> Series:
    return per_node("acp_intake_alerts_total", values, ("a",), source="falco", rule="shell", result=result)


def console(ready: str) -> Series:
    labels = '{namespace="n",statefulset="acp-console"}'
    return {f"acp_workload_expected{labels}": "1x60", f"kube_statefulset_status_replicas_ready{labels}": ready}


MAJORITY: Final = NODES[:3]
MINORITY: Final = NODES[3:]
DAY: Final = 86_400

# Each alert has two sets of time series. After 30 minutes, the alert must fire on the first set and not on the second.
CASES: Final[dict[str, tuple[Series, Series]]] = {
    "AcpQuorumAtRisk": (cluster(NODES[:3]), cluster(NODES)),
    "AcpNoQuorum": ({**UP, **cluster(NODES[:2], progress="0x60")}, {**UP, **cluster(NODES[:3])}),
    "AcpNodeNotReady": (cluster(NODES, progress="1 0x60"), cluster(NODES, progress="1x28 0 1")),
    "AcpNodeDown": ({'up{job="agent-consensus",instance="a"}': "0x60"}, {**UP, 'up{job="other"}': "0x60"}),
    "AcpDivergence": (
        per_node("acp_voter_diverged", "0x20 1x40", voter="node-2"),
        per_node("acp_voter_diverged", "0x20 1 0x40", voter="node-2"),
    ),
    "AcpEquivocation": (
        per_node("acp_voter_faulty", "0x29 1x40", ("a",), voter="node-2"),
        per_node("acp_voter_faulty", "0x60", voter="node-2"),
    ),
    "AcpVoteMissing": (
        per_node("acp_vote_midpoint_timestamp_seconds", "1740x60", ("a",)),  # The midpoint is at 29 minutes.
        {
            **per_node("acp_vote_midpoint_timestamp_seconds", "1740x28 stale", ("a",)),  # The vote was cast.
            **per_node("acp_vote_midpoint_timestamp_seconds", "1860x60", ("b",)),
        },
    ),
    "AcpVotesNotRecorded": (
        per_node("acp_unrecorded_vote_age_seconds", "0x27 30+60x9", ("a",)),
        per_node("acp_unrecorded_vote_age_seconds", "2x60"),
    ),
    "AcpEvidenceMissing": (
        per_node("acp_missing_evidence_age_seconds", "0x27 30+60x9", ("a",)),
        per_node("acp_missing_evidence_age_seconds", "2x60"),
    ),
    "AcpPermitRequestsRefused": (
        per_node("acp_permit_problems_total", "0+5x60", cause="queue_quota"),
        per_node("acp_permit_problems_total", "0+5x60", cause="invalid_request"),
    ),
    "AcpDenialSpike": (  # One node can neither hide a spike nor invent one, even with many series.
        denials("0+1x26 46+20x30", MAJORITY) | denials("0x60", MINORITY),
        denials("0+1x60", MAJORITY)
        | {name: values for copy in "12345" for name, values in denials("0x26 0+900x30", MINORITY, copy=copy).items()},
    ),
    "AcpReviewBacklog": (
        per_node("acp_pending_calls", "0x20 30x40", MAJORITY) | per_node("acp_pending_calls", "0x60", MINORITY),
        per_node("acp_pending_calls", "3x60", MAJORITY) | per_node("acp_pending_calls", "900x60", MINORITY),
    ),
    "AcpPolicyFailing": (
        per_node("acp_policy_recent_errors", "0x26 5x30", MINORITY),
        per_node("acp_policy_recent_errors", "1x60"),
    ),
    "AcpPolicyEditNotActive": (
        per_node("acp_policy_change_pending", "0x10 1x50") | per_node("acp_policy_reload_failed", "0x60"),
        per_node("acp_policy_change_pending", "0x20 1x40") | per_node("acp_policy_reload_failed", "0x60"),
    ),
    "AcpPoliciesDiffer": (
        policies("file", "aa", MAJORITY) | policies("file", "bb", MINORITY),
        policies("file", "aa", MAJORITY) | policies("manual", "bb", MINORITY),
    ),
    "AcpVoterDisagrees": (  # One voter allows everything. The silent case has a node that was down for five minutes.
        denials("0+2x60", MAJORITY) | denials("0x60", MINORITY),
        denials("0+9x60", MAJORITY) | denials("0+9x15 _x5 0+9x40", MINORITY),
    ),
    "AcpPermitQuotaNearlyFull": (
        per_node("acp_permit_quota_used_ratio", "0.9x60", quota="account_pending_calls"),
        per_node("acp_permit_quota_used_ratio", "0.5x60", quota="account_pending_calls"),
    ),
    "AcpAuditLogNearlyFull": (
        per_node("acp_permit_quota_used_ratio", "0.9x60", quota="audit_log_client"),
        per_node("acp_permit_quota_used_ratio", "0.5x60", quota="audit_log_client"),
    ),
    "AcpBlockTimeAhead": (node_status_list_age_series("5x20 -86400x40"), node_status_list_age_series("-4x60")),
    "AcpVerdictLogFull": (
        per_node("acp_permit_problems_total", "0x20 100x40", cause="verdicts_dropped"),
        per_node("acp_permit_quota_used_ratio", "0.5x60", quota="verdict_log"),
    ),
    "AcpShadowMode": (per_node("acp_shadow_mode", "0x20 1x40"), per_node("acp_shadow_mode", "0x60")),
    "AcpNodeStatusListStale": (node_status_list_age_series("5x28 31x9"), node_status_list_age_series("17x60")),
    "AcpUnconfirmedExecution": (executions("0x20 2x40", "1x60"), executions("0x26 2x40", "1x60")),
    "AcpSlowCoordinator": (commands("3x60", "7x60"), commands("3x60", "0+2x60")),
    "AcpCoordinatorChanges": (
        per_node("acp_view_changes_total", "0x20 0+2x40"),
        per_node("acp_view_changes_total", "0x20 0 1 2 3x40"),
    ),
    "AcpCertificateExpiring": (
        certificate_series(13, 365),
        certificate_series(13, 40),
    ),
    "AcpCertificateRenewalFailing": (
        per_node("acp_tls_renewal_failing", "1x60"),
        per_node("acp_tls_renewal_failing", "0x20 1x10"),
    ),
    "AcpBackupOverdue": (
        per_node("acp_backup_overdue_seconds", "3600+60x60"),
        per_node("acp_backup_overdue_seconds", "0+60x60"),
    ),
    "AcpIssuerDown": (
        {'up{job="agent-consensus-issuer"}': "0x60"},
        {'up{job="agent-consensus-issuer"}': "1x60"},
    ),
    "AcpIssuerExpiring": (
        {"acp_issuer_expiry_timestamp_seconds": f"{89 * 86400}x60"},
        {"acp_issuer_expiry_timestamp_seconds": f"{91 * 86400}x60"},
    ),
    "AcpIntakeDroppedAlerts": (
        reports("0x28 1x9", "dropped"),
        reports("0 7x60", "dropped") | reports("0+9x60", "proposed"),
    ),
    "AcpIntakeUnusableAlerts": (reports("0x28 1x9", "invalid"), reports("0+9x60", "ignored")),
    "AcpIntakeQueueNotDraining": (  # The silent case has an outage of three minutes, and a queue that is merely busy.
        per_node("acp_intake_queue_age_seconds", "0x25 0+60x9", ("a",), source="falco"),
        per_node("acp_intake_queue_age_seconds", "0x24 0+60x3 0x9", ("a",), source="falco")
        | per_node("acp_intake_queue_age_seconds", "20x60", ("b",), source="falco"),
    ),
    "AcpIntakeDown": (
        {'up{job="agent-consensus-intake"}': "0x60"},
        {'up{job="agent-consensus-intake"}': "1x60"},
    ),
    "AcpWorkloadDown": (console("1x20 0x40"), console("1x24 0 1x40")),
    "AcpStatusListUnusable": (
        per_node("acp_status_list_unusable", "0x28 1x9", cause="stale"),
        per_node("acp_status_list_unusable", "0x60"),
    ),
    "AcpStatusListSourceStale": (source_age_series("5x28 31x9"), source_age_series("17x60")),
    "AcpStatusListServiceDown": (
        {'up{job="agent-consensus-list"}': "0x60"},
        {'up{job="agent-consensus-list"}': "1x60"},
    ),
    "AcpSlowDisk": (writes("0+97x60"), writes("0+100x60")),
    "AcpDiskFillingUp": (  # 100 GB fill up in 3.5 days and in 7 days, respectively.
        per_node("acp_disk_free_bytes", "100000000000-20000000x60", ("a",)),
        per_node("acp_disk_free_bytes", "100000000000-10000000x60", ("a",)),
    ),
    "AcpPeerQueueBacklog": (
        per_node("acp_voter_queue_messages", "0x20 900x40", ("a",), voter="node-2"),
        # The queue size for an offline voter, which has its own alert.
        per_node("acp_voter_queue_messages", "256x60", ("a",), voter="node-2"),
    ),
    "AcpInternalErrors": (
        per_node("acp_rpcs_total", "0x28 1x40", ("a",), method="VotingService.Propose", code="INTERNAL"),
        {
            **per_node("acp_rpcs_total", "0+9x60", ("a",), method="VotingService.Propose", code="NOT_FOUND"),
            **per_node("acp_rpcs_total", "1x60", ("a",), method="VotingService.Propose", code="INTERNAL"),
        },
    ),
    "AcpClientsRateLimited": (
        per_node("acp_rpcs_total", "0+90x60", ("a",), method="AuditService.GetHead", code="RESOURCE_EXHAUSTED"),
        {
            **per_node("acp_rpcs_total", "0+9x60", ("a",), method="AuditService.GetHead", code="RESOURCE_EXHAUSTED"),
            **per_node("acp_rpcs_total", "0+900x60", ("a",), method="AuditService.GetHead", code="OK"),
        },
    ),
}


MORE_CASES: Final[dict[str, tuple[str, bool, Series]]] = {
    "only voter": ("AcpQuorumAtRisk", False, dict.fromkeys(cluster(NODES[:1]), "1x60")),
    "refused report": ("AcpIntakeUnusableAlerts", True, reports("0x28 1x9", "refused")),
    "drop after a restart": ("AcpIntakeDroppedAlerts", True, reports("7x27 _ 2x9", "dropped")),
    "crash loop": ("AcpWorkloadDown", True, console("1 0 " * 30)),
    "first error": ("AcpInternalErrors", True, UP | per_node("acp_rpcs_total", "_x28 1x9", code="INTERNAL")),
    "old error": ("AcpInternalErrors", False, UP | per_node("acp_rpcs_total", "_x15 1x40", code="INTERNAL")),
    "error before the first scrape": (
        "AcpInternalErrors",
        False,
        dict.fromkeys(UP, "_x28 1x9") | per_node("acp_rpcs_total", "_x28 1x9", code="INTERNAL"),
    ),
    "steady denials": ("AcpDenialSpike", False, denials("0+50x60")),
    "first denials": ("AcpDenialSpike", True, denials("_x26 0+20x30")),
    "one old call": ("AcpReviewBacklog", True, per_node("acp_pending_call_age_seconds", "0+60x60")),
    "stricter voter": ("AcpVoterDisagrees", True, denials("0x60", MAJORITY) | denials("0+2x60", MINORITY)),
    "manual voter": (
        "AcpVoterDisagrees",
        False,
        denials("0+2x60", MAJORITY) | denials("0x60", MINORITY) | policies("manual", "", MINORITY),
    ),
}
"""Further time series for the alerts that have several conditions, each with its alert and whether the alert fires."""


def test_every_alert_has_severity_summary_description_and_runbook() -> None:
    assert {rule["alert"] for rule in rules()} == set(CASES)
    for rule in rules():
        assert set(rule["annotations"]) == {"summary", "description", "runbook"}, rule["alert"]
        assert rule["labels"]["severity"] in ("warning", "critical")


@pytest.mark.parametrize(
    ("alert", "fires", "series"),
    [
        *(pytest.param(alert, True, cases[0], id=f"{alert}-fires") for alert, cases in CASES.items()),
        *(pytest.param(alert, False, cases[1], id=f"{alert}-is silent") for alert, cases in CASES.items()),
        *(pytest.param(*case, id=name) for name, case in MORE_CASES.items()),
    ],
)
@pytest.mark.external
def test_alert_fires_only_on_unhealthy_time_series(alert: str, fires: bool, series: Series, tmp_path: Path) -> None:
    firing = f'max(ALERTS{{alertname="{alert}", alertstate="firing"}})'
    rule_file = tmp_path / "rule.yaml"  # Evaluating the other rules too would take most of the test's time.
    group = {"name": "test", "rules": [rule for rule in rules() if rule["alert"] == alert]}
    rule_file.write_text(json.dumps({"groups": [group]}))
    case = {
        "rule_files": [str(rule_file)],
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
    file.write_text(json.dumps(case))  # JSON is valid YAML.
    result = subprocess.run(
        [program("promtool"), "test", "rules", str(file)], capture_output=True, text=True, check=False
    )
    assert result.returncode == 0, result.stdout + result.stderr
