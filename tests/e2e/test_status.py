"""Tests on real nodes that `acp status` reports what agents experience."""

from __future__ import annotations

import signal
import time
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import pytest
from tests.e2e.conftest import MakeCluster
from tests.support.policy.function_policies import function_policy
from tests.support.real_cluster import Cluster, until

from replication.admin.enrollment.enroll import DEFAULT_RULES
from replication.cli.common.main import ExitCode, main
from replication.errors import InvalidToolCallError, PermitPendingError, PermitUnavailableError, ReviewExpiredError
from replication.policy.settings import PolicyKind, PolicySettings

pytestmark = pytest.mark.cluster

CODES = {"Healthy": 0, "Degraded": 0, "Impaired": ExitCode.CONFLICT, "UNAVAILABLE": ExitCode.UNAVAILABLE}


def availability(cluster: Cluster) -> str:
    result = cluster.acp("status", "--json")
    word: str = result.json["availability"]
    assert result.code == CODES[word]
    return word


def assert_status(cluster: Cluster, word: str) -> None:
    text = cluster.acp("status")
    assert (text.out.partition(":")[0], text.code, availability(cluster)) == (word, CODES[word], word), text


def test_status_of_a_new_cluster_is_healthy_however_often_it_runs(make_cluster: MakeCluster) -> None:
    cluster = make_cluster()
    assert_status(cluster, "Healthy")
    assert {main(["status", "--dir", str(cluster.directory)]) for _ in range(25)} == {ExitCode.OK}
    cluster.signal("node-1", signal.SIGSTOP)
    until(lambda: availability(cluster) == "Degraded", "the status shows the suspended node")


def test_status_with_a_failing_policy_or_a_hold_on_all_agents_is_not_healthy(
    make_cluster: MakeCluster, tmp_path: Path
) -> None:
    cluster = make_cluster(
        nodes=1, policy=function_policy(tmp_path, check="tests.support.policy.scripted_policy:check")
    )
    cluster.start_gate()
    assert_status(cluster, "Healthy")
    with pytest.raises(PermitUnavailableError):
        cluster.permits().permit("agent", "convert", {"text": "x"})
    assert_status(cluster, "Impaired")
    cluster.decide("*")
    assert_status(cluster, "UNAVAILABLE")


@pytest.mark.parametrize(
    ("limits", "error"),
    [
        ([("1", 1000), ("1", 1000), ("1", 900), ("1", 800)], PermitUnavailableError),
        ([("args.amount / 0", 1000)] * 4, InvalidToolCallError),
    ],
)
def test_status_with_limits_under_which_every_call_fails_is_impaired(
    make_cluster: MakeCluster, tmp_path: Path, limits: list[tuple[str, int]], error: type[Exception]
) -> None:
    policies = {}
    for number, (amount, maximum) in enumerate(limits, 1):
        file = tmp_path / f"{number}.toml"
        file.write_text(
            f'tools.pay = {{ reads = true, limit = {{ sum = "{amount}", max = {maximum}, window = "1h" }} }}'
        )
        policies[f"node-{number}"] = PolicySettings(PolicyKind.FILE, str(file))
    cluster = make_cluster(policies=policies)
    cluster.start_gate()
    with pytest.raises(error):
        cluster.permits().permit("agent", "pay", {"amount": 1})
    assert_status(cluster, "Impaired")


@pytest.mark.parametrize("error_seconds", [-300, 300])
def test_status_with_a_wrong_clock_is_unavailable(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch, error_seconds: int
) -> None:
    cluster = make_cluster(nodes=1)
    real = time.time_ns
    monkeypatch.setattr(time, "time_ns", lambda: real() + error_seconds * 10**9)
    assert main(["status", "--dir", str(cluster.directory)]) == ExitCode.UNAVAILABLE


def test_status_with_a_stale_status_list_in_the_directory_is_impaired(make_cluster: MakeCluster) -> None:
    rules = replace(DEFAULT_RULES, max_clock_skew_ms=1000, max_status_list_age_ms=4000)
    cluster = make_cluster(nodes=1, rules=rules)
    gate = cluster.start_gate()
    cluster.stop("gate")
    until(lambda: not gate.check("agent").allowed, "the gate blocks all agents")
    assert_status(cluster, "Impaired")


def test_full_quota_impairs_only_reviews_and_a_restart_commits_the_verdicts(
    make_cluster: MakeCluster, tmp_path: Path
) -> None:
    def verdicts() -> set[str]:
        result = cluster.acp("permits", "--agent", "reader", "--json")
        assert result.code == ExitCode.OK
        return {item["status"] for item in result.json["verdicts"]}

    def is_impaired_by_more_reviews() -> bool:
        for _ in range(10):
            with suppress(PermitPendingError, PermitUnavailableError, ReviewExpiredError):
                permits.permit("flooder", "pay", {"n": time.time_ns() // 10**6}, wait=False)
        return availability(cluster) == "Impaired"

    (tmp_path / "policy.toml").write_text("tools.read.reads = true")
    policy = PolicySettings(PolicyKind.FILE, str(tmp_path / "policy.toml"))
    cluster = make_cluster(nodes=1, policy=policy, rules=replace(DEFAULT_RULES, audit_log_mib=2))
    cluster.start_gate()
    permits = cluster.permits()
    until(is_impaired_by_more_reviews, "the agent's quota is full")
    permits.permit("reader", "read", {})
    assert verdicts() == {"pending"}
    cluster.stop("node-1")
    cluster.start()
    until(lambda: verdicts() == {"committed"}, "the root is committed")
