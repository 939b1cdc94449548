"""Metrics and health of a node, from what it knows."""

from __future__ import annotations

import json
import socket
import threading
from collections.abc import Iterator
from contextlib import suppress
from typing import Any

import pytest
from msgspec.structs import replace
from tests.support.served_http import ServedHttp
from tests.support.snapshots import snapshot, status, summary

from replication._util.listener import Listener
from replication.node import metrics
from replication.node.metrics import MAX_CONNECTIONS, Monitoring, Snapshot, node_metrics, why_not_ready


def value(found: Snapshot, name: str, **labels: str) -> float:
    (sample,) = [
        sample
        for metric in node_metrics(found)
        for sample in metric.samples
        if sample.name == name and sample.labels == labels
    ]
    return sample.value


def test_what_a_scrape_shows() -> None:
    found = snapshot()
    assert value(found, "acp_view") == 3
    assert value(found, "acp_is_coordinator") == 0
    assert value(found, "acp_decisions_total", decision="approved") == 5
    assert value(found, "acp_executions_unconfirmed") == 1
    assert value(found, "acp_votes_awaited") == 2
    assert value(found, "acp_vote_half_time_timestamp_seconds") == 75
    assert value(found, "acp_vote_deadline_timestamp_seconds") == 120
    assert value(found, "acp_voter_faulty", voter="node-3") == 1
    assert value(found, "acp_voter_silent_seconds", voter="node-2") == 0.05
    assert value(found, "acp_voter_refused_messages_total", voter="node-4") == 4
    assert value(found, "acp_voter_queue_messages", voter="node-2") == 1
    assert value(found, "acp_votes_cast_total", value="approve") == 3
    assert value(found, "acp_votes_recorded_total", value="abstain") == 0
    assert value(found, "acp_evidence_total") == 1
    assert value(found, "acp_rpcs_total", method="VotingService.Propose", code="OK") == 1
    assert value(found, "acp_rpcs_in_flight", method="VotingService.Watch") == 2
    assert value(found, "acp_write_seconds_bucket", le="0.0025") == 1
    assert value(found, "acp_write_seconds_bucket", le="0.05") == value(found, "acp_write_seconds_count") == 2
    assert value(found, "acp_write_seconds_sum") == 0.042
    assert value(found, "acp_decision_seconds_bucket", le="60.0") == 1
    assert value(found, "acp_rpc_seconds_count", method="VotingService.Propose") == 1
    assert value(found, "acp_certificate_expiry_timestamp_seconds", certificate="authority") > 1e9


@pytest.mark.parametrize(
    ("size", "head", "diverges"), [(20, 1, 0), (20, 2, 1), (19, 2, 0)], ids=["same", "other", "behind"]
)
def test_divergence_is_another_head_at_the_same_length(size: int, head: int, diverges: int) -> None:
    found = snapshot(summary(size, f"0{head}" * 32))
    assert value(found, "acp_voter_diverges", voter="node-2") == diverges


def test_names_keep_to_the_conventions() -> None:
    for metric in node_metrics(snapshot()):
        assert metric.name.startswith("acp_")
        assert metric.documentation.endswith(".")
        assert (metric.type == "counter") == all(sample.name.endswith("_total") for sample in metric.samples)


def test_ready() -> None:
    assert why_not_ready(status()) == ""
    assert "quorum" in why_not_ready(status(can_progress=False))
    assert "lost its disk" in why_not_ready(status(signing_disabled_reason="lost its disk"))


class Watched:
    """A node that is watched: its pages, and how often it was looked at for them."""

    def __init__(self) -> None:
        self.status: dict[str, Any] = {}
        self.looks = 0

    async def look(self) -> Snapshot:
        self.looks += 1
        return snapshot(**self.status)

    async def serve(self, place: socket.socket) -> None:
        pages = Monitoring(self.look, lambda: status(**self.status), ["Node-1", "vote.example"])
        await Listener(pages.protocol, MAX_CONNECTIONS).serve(place)


@pytest.fixture
def node() -> Watched:
    return Watched()


@pytest.fixture
def listener(node: Watched) -> Iterator[ServedHttp]:
    with ServedHttp(node.serve) as served:
        yield served


def test_pages(listener: ServedHttp, node: Watched) -> None:
    status, text = listener.get("/metrics")
    assert status == 200
    assert b'acp_decisions_total{decision="approved"} 5.0' in text
    assert b"process_cpu_seconds_total" in text
    assert listener.get("/livez") == (200, b'{"live": true}\n')
    assert json.loads(listener.get("/readyz")[1]) == {"ready": True, "why": ""}
    node.status = {"can_progress": False}
    code, why = listener.get("/readyz")
    assert (code, json.loads(why)["ready"]) == (503, False)
    assert listener.get("/livez")[0] == 200
    assert listener.get("/other")[0] == 404


def test_a_loop_that_hangs_is_not_alive(listener: ServedHttp) -> None:
    released = threading.Event()
    listener.loop.call_soon_threadsafe(released.wait)
    try:
        with pytest.raises(TimeoutError):
            listener.get("/livez", timeout=0.2)
    finally:
        released.set()
    assert listener.get("/livez")[0] == 200


def test_whoever_holds_all_connections_keeps_no_probe_out(listener: ServedHttp) -> None:
    """The oldest goes: a kubelet would restart a healthy node whose probe is not answered."""
    idle = [listener.connect() for _ in range(2 * MAX_CONNECTIONS)]
    for _ in range(MAX_CONNECTIONS):
        assert listener.get("/livez")[0] == 200
    for connection in idle:
        connection.close()


def test_nonsense_is_no_request(listener: ServedHttp) -> None:
    for said in (b"x" * 100_000, b"\r\n\r\n", b"\xff\x00 \xff\r\n\r\n"):
        answer = b""
        with listener.connect() as connection, suppress(OSError):
            connection.sendall(said)
            while more := connection.recv(65536):
                answer += more
        assert answer == b"" or answer.startswith(b"HTTP/1.1 404 Not Found")
    assert listener.get("/livez")[0] == 200


def test_the_text_is_made_once_a_second_for_all_who_ask(
    listener: ServedHttp, node: Watched, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each would cost the node as much as some votes, and the asker next to nothing."""
    monkeypatch.setattr(metrics, "MAKE_SECONDS", 3600)
    texts = {listener.get("/metrics") for _ in range(20)}
    assert (len(texts), node.looks) == (1, 1)
    monkeypatch.setattr(metrics, "MAKE_SECONDS", 0)
    assert listener.get("/metrics")[0] == 200
    assert node.looks == 2


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({"Host": "node-1:9101"}, 200),
        ({"Host": "VOTE.example"}, 200),
        ({"Host": "[::1]:9101"}, 200),
        ({"Host": "192.0.2.7:9101"}, 200),
        ({"Host": "evil.example:9101"}, 403),  # a domain that was made to lead here
        ({"Host": "node-1.evil.example"}, 403),
        ({"Host": "[::1"}, 403),
        ({"Origin": "http://127.0.0.1:3000"}, 403),
        ({"Origin": "null"}, 403),
    ],
)
def test_web_pages_get_no_metrics(listener: ServedHttp, node: Watched, headers: dict[str, str], status: int) -> None:
    found, text = listener.get("/metrics", headers)
    assert (found, node.looks) == (status, int(status == 200))
    assert (b"by its address" in text or b"IP address" in text) == (status == 403)


@pytest.mark.parametrize(
    ("claims", "is_ready"),
    [((7, 7, 7), True), ((9_000, 7, 7), True), ((57, 57, 7), True), ((58, 58, 7), False)],
)
def test_a_node_that_catches_up_is_not_ready_and_one_liar_cannot_say_so(
    claims: tuple[int, ...], is_ready: bool
) -> None:
    own, *others = status().voters
    voters = (own, *(replace(other, height=height) for other, height in zip(others, claims, strict=True)))
    why = why_not_ready(status(voters=voters))
    assert ("catching up" not in why, not why) == (is_ready, is_ready)
