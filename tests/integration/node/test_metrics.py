"""Tests of a node's Prometheus metrics and health checks."""

from __future__ import annotations

import asyncio
import json
import re
import select
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from typing import Any

import h11
import pytest
from msgspec.structs import replace
from prometheus_client import PlatformCollector, ProcessCollector
from prometheus_client.parser import text_string_to_metric_families
from tests.docs.reference.metrics import NODE_METRICS
from tests.support.node.snapshots import snapshot, status, summary
from tests.support.served_http import WAIT_SECONDS, ServedHttp

from replication._util.metrics import MetricDescription
from replication._util.monitoring import MAX_CONNECTIONS, HttpResponse, metrics_and_checks, serve_monitoring
from replication.api.messages.cluster import PolicyInfo
from replication.node.metrics import exporter as metrics
from replication.node.metrics.exporter import (
    MetricsSnapshot,
    MonitoringServer,
    node_metrics,
    not_ready_reason,
)
from replication.node.metrics.hold_counts import HoldCounts
from replication.protocol.schema.status_list import Hold, PendingAction, StatusList

LIVEZ = b"GET /livez HTTP/1.0\r\n\r\n"


def value(state: MetricsSnapshot, name: str, /, **labels: str) -> float:
    (sample,) = [
        sample
        for metric in node_metrics(state)
        for sample in metric.samples
        if sample.name == name and sample.labels == labels
    ]
    return sample.value


def test_node_metrics_report_the_values_of_the_snapshot() -> None:
    state = snapshot()
    assert value(state, "acp_view") == 3
    assert value(state, "acp_limit_amount", limit="p.toml:pay", state="left") == 0.5
    assert value(state, "acp_is_coordinator") == 0
    assert value(state, "acp_decisions_total", decision="approved") == 5
    assert value(state, "acp_executions_pending") == 1
    assert value(state, "acp_proposals_awaiting_vote") == 2
    assert value(state, "acp_vote_midpoint_timestamp_seconds") == 75
    assert value(state, "acp_voter_faulty", voter="node-3") == 1
    assert value(state, "acp_voter_last_contact_seconds", voter="node-2") == 0.05
    assert value(state, "acp_voter_invalid_messages_total", voter="node-4") == 4
    assert value(state, "acp_voter_queue_messages", voter="node-2") == 1
    assert value(state, "acp_votes_recorded_total", value="abstain") == 0
    assert value(state, "acp_rpcs_total", method="VotingService.Propose", code="OK") == 1
    assert value(state, "acp_rpcs_in_flight", method="VotingService.Watch") == 2
    assert value(state, "acp_write_duration_seconds_bucket", le="0.0025") == 1
    assert (
        value(state, "acp_write_duration_seconds_bucket", le="0.05")
        == value(state, "acp_write_duration_seconds_count")
        == 2
    )
    assert value(state, "acp_write_duration_seconds_sum") == 0.042
    assert value(state, "acp_decision_duration_seconds_bucket", le="60.0") == 1
    assert value(state, "acp_rpc_duration_seconds_count", method="VotingService.Propose") == 1
    assert value(state, "acp_tls_certificate_expiry_timestamp_seconds", certificate="ca") > 1e9


@pytest.mark.parametrize(
    ("size", "head", "diverges"), [(20, 1, 0), (20, 2, 1), (19, 2, 0)], ids=["same", "other", "behind"]
)
def test_diverged_metric_flags_conflicting_audit_logs_of_equal_length(size: int, head: int, diverges: int) -> None:
    state = snapshot(summary(size, f"0{head}" * 32))
    assert value(state, "acp_voter_diverged", voter="node-2") == diverges


def test_policy_metrics_report_the_active_policy_and_its_problems() -> None:
    policy = PolicyInfo("file", digest="ab12", loaded_ms=5000, pending_change=True, load_error="bad", recent_errors=4)
    state = snapshot(policy=policy)
    assert value(state, "acp_policy_info", kind="file", digest="ab12") == 1
    assert value(state, "acp_policy_change_pending") == value(state, "acp_policy_reload_failed") == 1
    assert value(state, "acp_policy_recent_errors") == 4


def test_verdict_metrics_before_the_first_call_exist_at_zero() -> None:
    state = snapshot(policy=PolicyInfo("file", checks=("egress",)))
    assert value(state, "acp_permit_verdicts_total", value="deny") == 0
    assert value(state, "acp_permit_checks_fired_total", check="egress", value="deny") == 0
    assert value(state, "acp_permit_checks_fired_total", check="other", value="review") == 0
    assert value(state, "acp_agents_held", status="quarantined") == 0


def test_hold_counts_count_each_target_once_by_its_strictest_hold() -> None:
    holds = [("a", "restrict"), ("a", "restrict"), ("b", "terminate"), ("b", "quarantine"), ("c", "quarantine")]
    status_list = StatusList.of(
        Hold(action, target, f"prop-000{number}", "ab" * 32, number, 0, "node-1")
        for number, (target, action) in enumerate(holds, 1)
    ).with_item(PendingAction("terminate", "b", "prop-0003", "ab" * 32, 3, 0))
    counts = HoldCounts()
    assert counts.count(status_list) == {"restricted": 1, "quarantined": 1, "terminated": 1}
    assert counts.count(status_list.without(Hold, "b", "terminate")) == {"restricted": 1, "quarantined": 2}


def test_metric_names_follow_prometheus_conventions() -> None:
    for metric in node_metrics(snapshot()):
        assert metric.name.startswith("acp_")
        assert metric.documentation.endswith(".")
        assert (metric.type == "counter") == all(sample.name.endswith("_total") for sample in metric.samples)


def test_not_ready_reason_reports_lost_quorum_and_disabled_signing() -> None:
    assert not_ready_reason(status()) is None
    assert "quorum" in str(not_ready_reason(status(can_progress=False)))
    assert "expired" in str(not_ready_reason(status(certificate_expires_ms=1, clock_ms=2)))
    assert "lost its disk" in str(not_ready_reason(status(signing_disabled_reason="lost its disk")))


class FakeNode:
    """A fake node that serves the monitoring endpoints and counts the snapshots that it takes."""

    def __init__(self) -> None:
        self.status: dict[str, Any] = {}
        self.snapshots = 0

    async def take_snapshot(self) -> MetricsSnapshot:
        self.snapshots += 1
        return snapshot(**self.status)

    async def serve(self, listening_socket: socket.socket) -> None:
        names = ["Node-1", "vote.example"]
        pages = MonitoringServer(self.take_snapshot, lambda: not_ready_reason(status(**self.status)), names)
        await serve_monitoring(listening_socket, pages.handle)


@pytest.fixture
def node() -> FakeNode:
    return FakeNode()


@pytest.fixture
def listener(node: FakeNode) -> Iterator[ServedHttp]:
    with ServedHttp(node.serve) as served:
        yield served


def test_monitoring_endpoints_return_metrics_liveness_and_readiness(listener: ServedHttp, node: FakeNode) -> None:
    status, text = listener.get("/metrics")
    assert status == 200
    assert b'acp_decisions_total{decision="approved"} 5.0' in text
    assert b"process_cpu_seconds_total" in text
    assert listener.get("/livez") == (200, b'{"live": true}\n')
    assert json.loads(listener.get("/readyz")[1]) == {"ready": True, "reason": ""}
    node.status = {"can_progress": False}
    code, reason = listener.get("/readyz")
    assert (code, json.loads(reason)["ready"]) == (503, False)
    assert listener.get("/livez")[0] == 200
    assert listener.get("/other")[0] == 404


def test_scrape_exports_exactly_the_described_metrics(listener: ServedHttp) -> None:
    """The metrics reference is generated from `NODE_METRICS`."""
    text = listener.get("/metrics")[1].decode()
    descriptions = list(NODE_METRICS)
    for family in (*ProcessCollector(registry=None).collect(), *PlatformCollector(registry=None).collect()):
        sample = family.samples[0]
        descriptions.append(MetricDescription(sample.name, family.type, tuple(sample.labels), family.documentation))
    assert sorted(re.findall(r"^# TYPE (\S+) (\S+)$", text, re.MULTILINE)) == sorted(
        (description.name, description.type) for description in descriptions
    )
    families = {family.name: family for family in text_string_to_metric_families(text)}
    for description in descriptions:
        family = families[description.name.removesuffix("_total")]
        assert family.documentation == description.help
        assert {frozenset(sample.labels) - {"le"} for sample in family.samples} == {frozenset(description.labels)}


def test_livez_with_blocked_event_loop_times_out(listener: ServedHttp) -> None:
    released = threading.Event()
    listener.loop.call_soon_threadsafe(released.wait)
    try:
        with pytest.raises(TimeoutError):
            listener.get("/livez", timeout=0.2)
    finally:
        released.set()
    assert listener.get("/livez")[0] == 200


def test_livez_responds_even_if_idle_clients_occupy_all_connections(listener: ServedHttp) -> None:
    """The oldest connection is evicted. Otherwise a kubelet would restart a healthy node."""
    idle = [listener.connect() for _ in range(2 * MAX_CONNECTIONS)]
    for _ in range(MAX_CONNECTIONS):
        assert listener.get("/livez")[0] == 200
    for connection in idle:
        connection.close()


@pytest.mark.parametrize("sent", [b"G", b"G" * 20_000, LIVEZ], ids=["idle", "long", "finished"])
def test_livez_in_the_middle_of_a_flood_is_answered_before_it_is_evicted(listener: ServedHttp, sent: bytes) -> None:
    released = threading.Event()
    listener.loop.call_soon_threadsafe(released.wait)  # The server then finds all connections at once.
    with ExitStack() as stack:
        stack.callback(released.set)
        connections = [stack.enter_context(listener.connect()) for _ in range(6 * MAX_CONNECTIONS)]
        probes = connections[::5]
        for connection in connections:
            connection.sendall(LIVEZ if connection in probes else sent)
        released.set()
        assert all(probe.recv(65536).startswith(b"HTTP/1.1 200") for probe in probes)


def test_livez_does_not_wait_for_the_turns_of_other_connections(listener: ServedHttp) -> None:
    """A flood evicts a connection after about ten iterations of the event loop, so it has no time for a queue."""

    async def count_answers(connections: list[socket.socket]) -> int:
        for connection in connections:
            connection.sendall(LIVEZ)
        for _ in range(4):
            await asyncio.sleep(0)
        return len(select.select(connections, [], [], 0)[0])

    with ExitStack() as stack:
        connections = [stack.enter_context(listener.connect()) for _ in range(10)]
        assert listener.get("/livez")[0] == 200, "the server has accepted the earlier connections"
        assert asyncio.run_coroutine_threadsafe(count_answers(connections), listener.loop).result() == 10


def test_monitoring_server_refuses_connect_without_logging(
    listener: ServedHttp, caplog: pytest.LogCaptureFixture
) -> None:
    with listener.connect() as connection:
        connection.sendall(b"CONNECT /livez HTTP/1.1\r\nHost: a\r\n\r\n")
        assert connection.makefile("rb").read().startswith(b"HTTP/1.1 400")
    assert listener.get("/livez")[0] == 200
    assert not caplog.records


@pytest.mark.parametrize("iterations", range(1, 8))
def test_monitoring_server_that_stops_leaves_no_accepted_probe_waiting(iterations: int) -> None:
    """A starting node stops one server, and passes the listening socket to another."""

    async def serve_briefly(listening: socket.socket) -> asyncio.Task[None]:
        serving = asyncio.create_task(serve_monitoring(listening, metrics_and_checks(PlatformCollector(None), {})))
        for _ in range(iterations):
            await asyncio.sleep(0)
        serving.cancel()
        await asyncio.wait([serving])
        return serving  # Its traceback keeps the garbage collector from closing a forgotten connection.

    with (
        socket.create_server(("127.0.0.1", 0)) as listening,
        socket.create_connection(listening.getsockname()) as probe,
    ):
        probe.sendall(LIVEZ)
        _serving = asyncio.run(serve_briefly(listening))
        # The probe has an answer, was closed, or is still in the queue of the listening socket.
        assert select.select([probe, listening], [], [], WAIT_SECONDS)[0]


def test_startup_probes_load_their_server_before_the_node_continues_to_start() -> None:
    """Beside a starting node, the thread would still be importing uvicorn when the node takes its socket away."""
    program = (
        "import sys; from replication.node.metrics.probes import StartupProbes\n"
        "assert 'uvicorn' not in sys.modules\n"
        "with StartupProbes('127.0.0.1:0'): assert hasattr(sys.modules.get('replication._util.http'), 'serve_http')"
    )
    subprocess.run([sys.executable, "-c", program], check=True)


def test_monitoring_server_survives_malformed_requests(listener: ServedHttp) -> None:
    for request in (b"x" * 100_000, b"\r\n\r\n", b"\xff\x00 \xff\r\n\r\n"):
        answer = b""
        with listener.connect() as connection, suppress(OSError):
            connection.sendall(request)
            while more := connection.recv(65536):
                answer += more
        assert answer == b"" or answer.startswith(b"HTTP/1.1 400 Bad Request")
    assert listener.get("/livez")[0] == 200


@pytest.mark.parametrize(
    "rest",
    [
        b"\r\n" + b"GET /livez HTTP/1.1\r\nHost: a\r\n\r\n" * 400,
        b"Transfer-Encoding: chunked\r\n\r\n0\r\n" + b"a:\n" * 5000,
    ],
    ids=["pipeline", "trailers"],
)
def test_monitoring_server_answers_one_request_and_parses_little_of_what_follows(
    listener: ServedHttp, rest: bytes, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Parsing 5,000 trailers would stop the node's event loop for more than 10 ms."""
    received = []
    receive = h11.Connection.receive_data

    def record(parser: h11.Connection, data: bytes) -> None:
        received.append(len(data))
        receive(parser, data)

    monkeypatch.setattr(h11.Connection, "receive_data", record)
    answer = b""
    with listener.connect() as connection, suppress(ConnectionResetError):
        connection.sendall(b"GET /livez HTTP/1.1\r\nHost: a\r\n" + rest + b"\r\n")
        while more := connection.recv(65536):
            answer += more
    assert answer.count(b"HTTP/1.1 200") == 1
    assert sum(received) <= 8 * 1024


def test_monitoring_request_behind_a_stalled_node_ends_with_its_connection(caplog: pytest.LogCaptureFixture) -> None:
    begun, ended = threading.Event(), threading.Event()

    async def stall(*_: object) -> HttpResponse:
        begun.set()
        try:
            return await asyncio.Future[HttpResponse]()
        finally:
            ended.set()

    with ServedHttp(lambda listening_socket: serve_monitoring(listening_socket, stall)) as served:
        with served.connect() as connection:
            connection.sendall(b"GET /metrics HTTP/1.0\r\n\r\n")
            assert begun.wait(WAIT_SECONDS)
        assert ended.wait(WAIT_SECONDS)
    assert not caplog.records


def test_metrics_are_rendered_once_per_cache_period(
    listener: ServedHttp, node: FakeNode, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Rendering costs the node as much as several votes, while a request costs the client almost nothing."""
    monkeypatch.setattr(metrics, "CACHE_SECONDS", 3600)
    texts = {listener.get("/metrics") for _ in range(20)}
    assert (len(texts), node.snapshots) == (1, 1)
    monkeypatch.setattr(metrics, "CACHE_SECONDS", 0)
    assert listener.get("/metrics")[0] == 200
    assert node.snapshots == 2


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({"Host": "node-1:9101"}, 200),
        ({"Host": "VOTE.example"}, 200),
        ({"Host": "[::1]:9101"}, 200),
        ({"Host": "192.0.2.7:9101"}, 200),
        ({"Host": "evil.example:9101"}, 403),  # DNS rebinding.
        ({"Host": "node-1.evil.example"}, 403),
        ({"Host": "[::1"}, 403),
        ({"Origin": "http://127.0.0.1:3000"}, 403),
        ({"Origin": "null"}, 403),
    ],
)
def test_metrics_request_with_origin_or_unknown_host_is_forbidden(
    listener: ServedHttp, node: FakeNode, headers: dict[str, str], status: int
) -> None:
    code, text = listener.get("/metrics", headers)
    assert (code, node.snapshots) == (status, int(status == 200))
    assert (b"IP address" in text) == (status == 403)


@pytest.mark.parametrize(
    ("claims", "is_ready"),
    [((7, 7, 7), True), ((9_000, 7, 7), True), ((57, 57, 7), True), ((58, 58, 7), False)],
)
def test_readiness_reports_catching_up_when_node_lags_its_peers(claims: tuple[int, ...], is_ready: bool) -> None:
    own, *others = status().voters
    voters = (own, *(replace(other, height=height) for other, height in zip(others, claims, strict=True)))
    reason = not_ready_reason(status(voters=voters))
    assert ("catching up" not in str(reason), not reason) == (is_ready, is_ready)
