"""The alerts fire for a target that has left service discovery or never entered it, and for no other."""

from __future__ import annotations

import json
import subprocess
from functools import cache

import pytest
import yaml
from tests.support.admin.chart import CHART, ISSUER, TRIAL, VOTER, RejectedValuesError, render
from tests.support.environment import program

pytestmark = pytest.mark.external

RULE_KIND = "monitoring.coreos.com/v1/PrometheusRule"
JOBS = {
    "agent-consensus": "AcpNodeDown",
    "agent-consensus-issuer": "AcpIssuerDown",
    "agent-consensus-intake": "AcpIntakeDown",
    "agent-consensus-backup": "AcpBackupOverdue",
    "agent-consensus-list": "AcpStatusListServiceDown",
}
NODE, ISSUER_JOB, INTAKE, BACKUP, LIST = JOBS
ALWAYS, GONE, LATE = "1x60", "1x5 stale", "_x6 1x60"


def up(job, instance, values=ALWAYS, cluster="x", **labels):
    labels |= {"job": job, "instance": instance, "cluster": cluster}
    return {"up{" + ",".join(f'{name}="{value}"' for name, value in labels.items()) + "}": values}


def ready(statefulset, values=ALWAYS, namespace="security"):
    return {f'kube_statefulset_status_replicas_ready{{namespace="{namespace}",statefulset="{statefulset}"}}': values}


@pytest.fixture
def expect(tmp_path):
    """A function that asserts which alerts fire after 30 samples, as (alert, cluster, instance or StatefulSet)."""

    def check(groups, series, alerts, interval=1):
        # Of the other alerts, none reads `up`, and they would take most of the time.
        wanted = {None, "AcpNoQuorum", "AcpWorkloadDown", *JOBS.values()}
        groups = [
            {"name": str(number), "rules": [rule for rule in group["rules"] if rule.get("alert") in wanted]}
            for number, group in enumerate(groups)
        ]
        (tmp_path / "rules.yaml").write_text(json.dumps({"groups": groups}))
        firing = 'label_join(ALERTS{alertstate="firing"}, "what", "", "instance", "statefulset")'
        samples = [
            {
                "labels": f'{{alertname="{alert}",cluster="{cluster}"' + (f',what="{what}"}}' if what else "}"),
                "value": 1,
            }
            for alert, cluster, what in alerts
        ]
        query = f"count by (alertname, cluster, what) ({firing})"
        test = {
            "interval": f"{interval}m",
            "input_series": [{"series": name, "values": values} for name, values in series.items()],
            "promql_expr_test": [{"expr": query, "eval_time": f"{30 * interval}m", "exp_samples": samples}],
        }
        case = {"rule_files": ["rules.yaml"], "evaluation_interval": f"{interval}m", "tests": [test]}
        case["group_eval_order"] = [group["name"] for group in reversed(groups)]  # Declarations last for five minutes.
        (tmp_path / "case.yaml").write_text(json.dumps(case))
        command = [program("promtool"), "test", "rules", str(tmp_path / "case.yaml")]
        result = subprocess.run(command, capture_output=True, text=True, check=False)
        assert result.returncode == 0, result.stdout + result.stderr

    return check


@cache
def plain_rules():
    return yaml.safe_load((CHART / "files/alerts.yaml").read_text(encoding="utf-8"))["groups"]


@pytest.mark.parametrize("job", [NODE, ISSUER_JOB, INTAKE, BACKUP])
def test_one_vanished_target_raises_its_alert_only_in_its_cluster(expect, job):
    series = up(job, "a", GONE) | up(job, "b") | up(job, "a", cluster="y")
    expect(plain_rules(), series, [(JOBS[job], "x", "a")])


def test_all_vanished_targets_raise_what_unreachable_ones_do(expect):
    series = {}
    for job in JOBS:
        series |= up(job, "a", GONE) | up(job, "a", cluster="y")
    alerts = [(alert, "x", "every address" if job == LIST else "a") for job, alert in JOBS.items()]
    expect(plain_rules(), series, [*alerts, ("AcpNoQuorum", "x", "")])


@pytest.mark.parametrize(
    "series",
    [up(NODE, "a", GONE) | up(NODE, "b", LATE), up(LIST, "a", GONE) | up(LIST, "b"), up("other", "a", GONE)],
    ids=["replaced node", "fewer sidecars", "other job"],
)
def test_ordinary_change_of_targets_raises_nothing(expect, series):
    expect(plain_rules(), series, [])


def test_undeclared_target_is_forgotten_after_a_day(expect):
    expect(plain_rules(), up(INTAKE, "a", "1 stale"), [(JOBS[INTAKE], "x", "a")], interval=45)
    expect(plain_rules(), up(INTAKE, "a", "1 stale"), [], interval=60)


MONITOR = {"serviceMonitor": {"enabled": True, "cluster": "x", "labels": {"release": "a"}}}
WITH_ALERTS = MONITOR | {"prometheusRule": {"enabled": True}}
OPTIONAL = {"intake": {"configSecret": "intake", "tlsSecret": "tls"}, "notifier": {"configSecret": "notify"}}
TARGETS = [
    *((job, f"security/acp-node-{number}") for job in (NODE, BACKUP) for number in (1, 2, 3, 4)),
    (ISSUER_JOB, "security/acp-issuer-0"),
    (LIST, "security/acp-publisher-0"),
]
INTAKES = [(INTAKE, "security/acp-intake-0"), (INTAKE, "security/acp-intake-1")]


def groups_of(values, release="acp"):
    return render(values, release, [RULE_KIND])[f"PrometheusRule/{release}-alerts"]["spec"]["groups"]


def running(targets, cluster="x"):
    return {name: ALWAYS for job, instance in targets for name in up(job, instance, cluster=cluster)}


def test_chart_misses_every_workload_that_never_appeared(expect):
    alerts = [(JOBS[job], "x", instance) for job, instance in TARGETS + INTAKES] + [("AcpNoQuorum", "x", "")]
    alerts += [("AcpWorkloadDown", "x", name) for name in ("acp-console", "acp-notifier")]
    elsewhere = running(TARGETS + INTAKES, "y") | ready("acp-notifier", namespace="other")
    expect(groups_of(TRIAL | WITH_ALERTS | OPTIONAL), elsewhere | ready("acp-console", "0x60"), alerts)


def test_chart_misses_one_voter_and_a_publisher_among_sidecars_for_more_than_a_day(expect):
    lost = [TARGETS[1], TARGETS[-1]]
    series = running(TARGETS) | up(LIST, "sidecar") | up(*lost[0], "1 stale") | up(*lost[1], "1 stale")
    expect(groups_of(TRIAL | WITH_ALERTS), series, [(JOBS[job], "x", name) for job, name in lost], interval=60)


def test_chart_misses_nothing_that_runs_was_relabeled_or_was_uninstalled(expect):
    series = running(TARGETS[1:]) | up(NODE, "renamed", namespace="security", pod="acp-node-1") | ready("acp-console")
    uninstalled = up(*INTAKES[0], GONE)
    uninstalled |= {name.replace("up", "acp_target_expected", 1): "1x4 stale" for name in uninstalled}
    expect(groups_of(TRIAL | WITH_ALERTS), series | uninstalled, [])


def test_alerts_of_one_release_miss_the_pods_of_another(expect):
    groups = groups_of(ISSUER | WITH_ALERTS) + groups_of(VOTER | MONITOR | {"backup": {"enabled": False}}, "b")
    alerts = [("AcpNodeDown", "x", "security/b-node-1"), ("AcpNoQuorum", "x", "")]
    expect(groups, up(ISSUER_JOB, "security/acp-issuer-0"), alerts)


def test_declared_voters_do_not_hide_the_loss_of_an_undeclared_one(expect):
    series = running(TARGETS) | up(NODE, "outside", GONE)
    expect(groups_of(TRIAL | WITH_ALERTS), series, [("AcpNodeDown", "x", "outside")])


def test_relabeling_can_name_the_cluster_but_not_compute_it(expect):
    def relabeled(**item):
        return TRIAL | WITH_ALERTS | {"serviceMonitor": MONITOR["serviceMonitor"] | {"relabelings": [item]}}

    expect(groups_of(relabeled(targetLabel="cluster", replacement="y")), running(TARGETS, "y"), [])
    with pytest.raises(RejectedValuesError, match=r"set serviceMonitor\.cluster"):
        render(relabeled(targetLabel="cluster", sourceLabels=["namespace"]))


def test_release_without_alerts_declares_its_pods_where_prometheus_can_select_them():
    def label(values, kinds):
        rule = render(VOTER | values, kinds=kinds).get("PrometheusRule/acp-alerts")
        return rule and rule["metadata"]["labels"]["release"]

    assert label(MONITOR, [RULE_KIND]) == "a"
    assert label(MONITOR | {"prometheusRule": {"labels": {"release": "b"}}}, []) == "b"
    assert label(MONITOR, []) is None
    assert label({}, [RULE_KIND]) is None
