"""Stops that approvers request through a viewer's TLS certificate, and that operators start in their own consoles."""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path

import pytest
from msgspec.structs import replace
from tests.support.protocol.approvers import Phone
from tests.support.real_cluster import Cluster, provisioned_cluster, until
from tests.support.ui.served_console import Visitor, served_console

from replication._util.codec import encode
from replication.api.client import Client, ClientConfig
from replication.errors import RemoteError
from replication.protocol.schema.approvers import DEVICE_REQUEST_TTL_MS, DeviceSigned, RequestStop
from replication.protocol.schema.proposals import STOP_PREFIX

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    with provisioned_cluster(tmp_path / "c") as started:
        yield started


def approve(cluster: Cluster, client: Client, proposal_id: str) -> None:
    cluster.settle()
    for node in cluster.ids[:3]:
        client.vote(proposal_id, "approve", node=node)
    cluster.settle()


def press(visitor: Visitor, agent: str, result: str) -> None:
    page = f"/agent?name={agent}"
    until(lambda: visitor.request(page).status == 200)
    response = visitor.request(f"/stop?name={agent}", {"key": visitor.key(page)})
    assert response.status == 303, response.text
    until(lambda: result in visitor.request(page).text)


def test_request_to_stop_needs_a_fresh_signature_of_an_enrolled_device(cluster: Cluster) -> None:
    anna = Phone(cluster.genesis.cluster, "anna")
    with cluster.client() as admin, cluster.client("viewer") as viewer:
        approve(cluster, admin, admin.propose("governance", "anna", anna.enrollment).id)
        now_ms = time.time_ns() // 1_000_000
        request = RequestStop(
            anna.cluster, "anna", "a", admin.summary().total_proposals, now_ms + DEVICE_REQUEST_TTL_MS
        )

        def submit(record: RequestStop, phone: Phone = anna, node: str = "node-1") -> str:
            try:
                return viewer.submit_statement(encode(DeviceSigned.by(phone.key, record)), node=node).proposal_id
            except RemoteError as error:
                return error.reason

        assert submit(request, Phone(anna.cluster, "anna", label="forged")) == "UNKNOWN_DEVICE"
        assert submit(replace(request, agent="a//b")) == "INVALID_ARGUMENT"
        for expires_ms in (now_ms - 1000, 2 * now_ms):
            assert submit(replace(request, expires_ms=expires_ms)) == "INVALID_STATEMENT"
        [stop_id] = {submit(request, node=node) for node in cluster.ids}
        stop = admin.get_proposal(stop_id)
        assert (stop.is_stop, stop.requested_by, stop.votes, stop.approvals) == (True, "@anna", (), ())
        approve(cluster, admin, stop_id)
        approve(cluster, admin, admin.propose("release", "a").id)
        withheld = replace(request, expires_ms=request.expires_ms + 1)
        assert [submit(request), submit(withheld)] == ["INVALID_STATEMENT"] * 2
        assert admin.holds("a") == ()
        assert submit(replace(request, seen=admin.summary().total_proposals)).startswith("prop-")


def test_operators_with_a_decoy_and_a_dead_node_join_one_stop(cluster: Cluster) -> None:
    config = ClientConfig.from_directory(cluster.directory)
    with cluster.client() as client:
        client.propose("quarantine", "b", request_id=f"{STOP_PREFIX}decoy", window_ms=3_000_000, node="node-1")
        cluster.settle()
        cluster.kill("node-1")
        results = "Still running: 2 more approvals needed", "Still running: 1 more approval needed", ">Quarantined<"
        for voter, result in zip(cluster.ids[1:], results, strict=True):
            with served_console(config, voter) as console:
                visitor = console.visitor()
                press(visitor, "b", result)
                press(visitor, "b", result)
        assert [hold.pending for hold in client.holds("b", node="node-4")] == [True, False]
    with served_console(config, *cluster.ids) as console:
        visitor = console.visitor()
        assert visitor.request("/stop?name=c", {"key": "forged"}).status == 403
        press(visitor, "c", ">Quarantined<")
