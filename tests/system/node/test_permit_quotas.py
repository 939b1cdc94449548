"""The permit quotas, verdict log limit, probe and logs of a real node, tested over raw streams."""

from __future__ import annotations

import json
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import grpc
import pytest
from msgspec import Raw
from tests.support.node.permit_streams import Stream, as_enforcer, stream_to
from tests.support.policy.function_policies import function_policy
from tests.support.real_cluster import WAIT_SECONDS, Cluster, provisioned_cluster, until

from replication._util.codec import encode
from replication.admin.enrollment.provision import configure
from replication.api import methods
from replication.api.convert import from_message, to_message
from replication.api.messages.tool_calls.permits import PermitHealth, PermitProbe, ProbePermitRequest
from replication.api.messages.tool_calls.verdicts import ListVerdictsRequest, ProveVerdictsRequest
from replication.node.setup.config import PermitSettings
from replication.node.tool_calls.permit_quotas import MAX_ACCOUNT_BYTES, MAX_ENFORCER_BYTES
from replication.protocol.crypto.roles import Role
from replication.protocol.schema.tool_calls.permits import PermitVerdict
from replication.v1.permit_pb2 import RequestPermitsRequest

pytestmark = pytest.mark.cluster

LARGE = {"text": "x" * 59_000}
SECRET = "DE00 SECRET 1234"  # Not a credential.

SHIFTED_NODE = """\
import pathlib, sys, time
real, offset = time.time_ns, pathlib.Path(sys.argv.pop(1))
time.time_ns = lambda: real() + 3600 * 10**9 * offset.exists()
time.time = lambda: time.time_ns() / 1e9
from replication.node.server import run
run(pathlib.Path(sys.argv[1]))
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    directory = tmp_path_factory.mktemp("quotas")
    policy = function_policy(directory, check="tests.support.policy.scripted_policy:check")
    with provisioned_cluster(directory / "c", start=False, nodes=1, policy=policy) as single:
        configure(single.node_dir("node-1"), permits=PermitSettings(workers=2, timeout_seconds=120))
        single.start()
        yield single


@contextmanager
def blocked_workers(stream: Stream, directory: Path) -> Iterator[None]:
    """Keep both policy processes busy."""
    markers = [directory / "first", directory / "second"]
    for marker in markers:
        stream.send("slow", "block", {"path": str(marker)})
    until(lambda: all(marker.exists() for marker in markers), "both policy processes are busy")
    try:
        yield
    finally:
        for marker in markers:
            marker.unlink()


def health(cluster: Cluster) -> PermitHealth:
    """Return the permit health of node-1. The probe has the wrong time, so that it does not wait for the policy."""
    with cluster.channel(cluster.issue(Role.VIEWER, f"viewer-{time.time_ns()}")) as channel:
        call = methods.CALLS[ProbePermitRequest]
        request = to_message(ProbePermitRequest("nonce", 1), call.request_message)
        send: Any = channel.unary_unary(call.path)
        raw = send(request.SerializeToString(), timeout=WAIT_SECONDS)
    probe: PermitProbe = from_message(call.response_message.FromString(raw), call.response)
    return probe.health


def used(cluster: Cluster, quota: str) -> int:
    return next(usage.used for usage in health(cluster).quotas if usage.quota == quota)


def outcomes(verdicts: list[PermitVerdict]) -> Counter[str]:
    """Count verdicts by value, and errors by cause."""
    return Counter(item.code if item.value == "error" else item.value for item in verdicts)


def doctor(cluster: Cluster, role: str = "viewer") -> list[str]:
    findings = cluster.acp("doctor", "--json", role=role).json
    return [f"{item['severity']}: {item['message']}" for item in findings if item["severity"] != "note"]


def test_doctor_probe_authorizes_nothing_and_reports_crashing_policy(cluster: Cluster) -> None:
    until(lambda: not doctor(cluster), "the doctor reports no findings")
    with cluster.client() as client, stream_to(cluster) as stream:
        probe = client.call(ProbePermitRequest("nonce", time.time_ns() // 1_000_000))
        [verdict] = json.loads(probe.verdicts)["verdicts"]
        [excerpt] = client.call(ProveVerdictsRequest((verdict["number"],))).excerpts
        assert [logged["value"] for logged, _ in json.loads(excerpt)["verdicts"]] == ["deny"]
        assert not client.list_verdicts(ListVerdictsRequest(agent="acp-doctor")).verdicts
        assert client.summary().total_proposals == 0
        assert stream.ask("agent", "crash_next").value == "allow"
    critical, warning = doctor(cluster)
    assert critical.startswith("critical: no permit can be issued")
    assert "policy_failed" in warning


def test_account_over_its_queue_quota_gets_errors_and_neighbor_is_served_first(
    cluster: Cluster, tmp_path: Path
) -> None:
    with stream_to(cluster) as stream:
        with blocked_workers(stream, tmp_path):
            flood = [request for number in range(50) for request in stream.send(f"flood/{number}", "pay", LARGE, 2)]
            neighbor = stream.send("neighbor")
            assert stream.ask("reader", "pay", [1]).value == "error", "the node still reads the stream"
            assert 0.9 * MAX_ACCOUNT_BYTES < used(cluster, "account_queue") <= MAX_ACCOUNT_BYTES
        [served] = stream.verdicts(neighbor)
        verdicts = stream.verdicts(flood)
    assert served.value == "allow"
    assert outcomes(verdicts).keys() == {"allow", "queue_quota"}
    assert served.number < max(verdict.number for verdict in verdicts if verdict.value == "allow")
    assert any("flood at enforcer" in finding for finding in doctor(cluster))


def test_enforcer_quota_spans_streams_and_accounts_and_is_freed_when_streams_end(
    cluster: Cluster, tmp_path: Path
) -> None:
    with stream_to(cluster) as stream:
        with blocked_workers(stream, tmp_path):
            with stream_to(cluster) as first, stream_to(cluster) as second:
                for number in range(100):
                    (first, second)[number % 2].send(f"fresh-{number}", "pay", LARGE, 2)
                assert [flooder.ask("reader", "pay", [1]).value for flooder in (first, second)] == ["error"] * 2
                neighbor = stream.send("neighbor")
                stream.ask("reader", "pay", [1])
                assert 0.9 * MAX_ENFORCER_BYTES < used(cluster, "enforcer_queue") <= MAX_ENFORCER_BYTES
            until(lambda: used(cluster, "enforcer_queue") < 20_000, "the closed streams are freed", 20)
        assert stream.verdicts(neighbor)[0].value == "allow"


def test_enforcer_over_its_policy_time_waits_while_another_is_served(cluster: Cluster) -> None:
    with stream_to(cluster) as stream, stream_to(cluster, "other") as other:
        other.ask("neighbor")
        assert stream.ask("spinner", "spin", {"seconds": 1.8}).value == "allow"
        waiting = stream.send("fresh-name")
        assert stream.ask("reader", "pay", [1]).value == "error", "the node has read the waiting request"
        served = other.ask("neighbor")
        [late] = stream.verdicts(waiting)
    assert (served.value, late.value) == ("allow", "allow")
    assert served.number < late.number


def test_hold_answers_queued_requests_of_family(cluster: Cluster, tmp_path: Path) -> None:
    with stream_to(cluster) as stream, cluster.client() as client:
        for _ in range(4):
            stream.verdicts(stream.send("crew/a", "forbidden", count=260))
        assert outcomes([stream.ask(agent) for agent in ("crew/a", "crew", "crew/b")]) == {"allow": 3}
        before = stream.ask("neighbor")
        with blocked_workers(stream, tmp_path):
            queued = stream.send("crew/b", count=5)
            stream.ask("reader", "pay", [1])
            hold = client.propose("quarantine", "crew", wait_for_decision=True)
            verdicts = stream.verdicts(queued)
        assert {(verdict.value, hold.id in verdict.reason) for verdict in verdicts} == {("deny", True)}
        report = client.certificate(hold.id).report
        assert report is not None
        assert before.height < report.height <= verdicts[0].height
        assert stream.ask("crew/a").value == "deny"
        client.propose("release", "crew", wait_for_decision=True)
        assert stream.ask("crew/a").value == "allow"


def test_node_log_has_no_argument_values_and_few_policy_errors(cluster: Cluster) -> None:
    with stream_to(cluster) as stream:
        assert outcomes(stream.verdicts(stream.send("agent", "convert", {"text": SECRET}, 200))) == {
            "policy_failed": 200
        }
        malformed = stream.ask("agent", "pay", {SECRET: Raw(b"12345678901234567891")})
        assert (outcomes([malformed]), SECRET in malformed.reason) == ({"invalid_request": 1}, False)
    with as_enforcer(cluster) as channel:
        message = RequestPermitsRequest(requests=[encode({SECRET: 1})]).SerializeToString()
        with pytest.raises(grpc.RpcError, match="SECRET"):
            next(channel.stream_stream(methods.REQUEST_PERMITS_PATH)(iter([message]), timeout=WAIT_SECONDS))
    until(lambda: "INVALID_ARGUMENT" in cluster.log("node-1"), "the node logs the malformed request")
    log = cluster.log("node-1")
    assert "SECRET" not in log
    assert "1234567890123456789" not in log
    assert 0 < log.count("raised ValueError at") < 30
    assert "scripted_policy.py" in log


@pytest.mark.slow
def test_full_verdict_log_keeps_serving_stops_growing_and_keeps_neighbors_provable(tmp_path: Path) -> None:
    def statuses(agent: str) -> list[str]:
        return [item["status"] for item in single.acp("permits", "--agent", agent, "--json").json["verdicts"]]

    with provisioned_cluster(tmp_path / "c", start=False, nodes=1, approving=True) as single:
        configure(single.node_dir("node-1"), permits=PermitSettings(max_log_mib=16, commit_interval_seconds=1))
        single.start()
        with stream_to(single) as stream:
            stream.ask("neighbor")
            for number in range(4):  # Each round writes more than the whole quota.
                for _ in range(80):
                    requests = stream.send(f"flood/{number}", arguments={"text": "x" * 2000}, count=50)
                    assert outcomes(stream.verdicts(requests)) == {"allow": 50}
                until(lambda: used(single, "verdict_log") <= 16 * 2**20, "the log is within its quota")
            assert stream.ask("neighbor").value == "allow"
        until(lambda: statuses("neighbor") == ["committed"] * 2, "the neighbor's verdicts are committed")
        assert statuses("flood/0") == []
        assert any("dropped early" in finding and "flood at enforcer" in finding for finding in doctor(single))
        single.stop("node-1")
        assert (single.node_dir("node-1") / "data" / "verdicts.db").stat().st_size < 16 * 2**20


@pytest.mark.slow
def test_node_after_forward_clock_step_signs_and_commits_verdicts_again(tmp_path: Path) -> None:
    is_ahead = tmp_path / "ahead"
    with provisioned_cluster(tmp_path / "c", start=False, approving=True) as four:
        configure(four.node_dir("node-1"), permits=PermitSettings(commit_interval_seconds=1))
        with subprocess.Popen([sys.executable, "-c", SHIFTED_NODE, is_ahead, four.node_dir("node-1")]) as node:
            try:
                for other in four.ids[1:]:
                    four.start_node(other)
                until(lambda: not doctor(four), "the doctor reports no findings")
                is_ahead.touch()
                until(lambda: any("probe failed" in finding for finding in doctor(four)), "the probe fails")
                is_ahead.unlink()
                with stream_to(four) as stream:
                    assert stream.ask("agent").value == "allow"
                until(
                    lambda: "committed" in four.acp("permits", "--wide", "--agent", "agent").out,
                    "the verdict is committed",
                )
                until(lambda: not doctor(four), "the doctor reports no findings without a restart")
            finally:
                node.kill()
