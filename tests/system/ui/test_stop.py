"""Stops that approvers request through a viewer's TLS certificate, and that operators start in their own consoles."""

from __future__ import annotations

import re
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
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
from replication.protocol.schema.restrictions import Restriction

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


def test_operators_at_their_own_consoles_share_a_renewal_and_a_release(cluster: Cluster) -> None:
    config = ClientConfig.from_directory(cluster.directory)
    page = "/agent?name=a"
    with cluster.client() as client, ExitStack() as consoles:
        approve(cluster, client, client.propose("restrict", "a", deny=["send_*"]).id)
        visitors = [consoles.enter_context(served_console(config, voter)).visitor() for voter in cluster.ids[:3]]

        def submit(visitor: Visitor, path: str, **fields: str) -> str:
            response = visitor.request(path, {"key": visitor.key(page), "nonce": "1", "action": "release"} | fields)
            assert response.status == 303, response.text
            return response.headers["location"].rpartition("/")[2]

        for number, visitor in enumerate(visitors):
            submit(visitor, "/stop?name=a", reason=f"Stop {number}.")
        until(lambda: re.search(r'node-2 \(on behalf of [^)]+\): "Stop 1."', cluster.acp("agents", "a").out))

        with ThreadPoolExecutor(2) as pool:
            results = list(pool.map(lambda visitor: submit(visitor, page, keep="2"), visitors[:2]))
        assert all("after=renewal" in result for result in results)
        assert all(item.action == "restrict" for item in client.list_proposals("open"))
        release = submit(visitors[2], page, keep="2", reason="It is fixed.")
        assert release.startswith("prop-")
        until(lambda: re.search("It is fixed.*Needs 2 more approvals", visitors[0].request(page).text, re.DOTALL))
        assert re.search("Needs 2 more approvals.*It is fixed", cluster.acp("agents", "a").out, re.DOTALL)
        assert submit(visitors[0], page, keep="2") == release
        assert "after=release" in submit(visitors[1], page, keep="2")
        (kept,) = (hold for hold in client.holds("a") if not hold.pending)
        assert kept.restriction == Restriction(("send_*",))
        assert sum(item.action == "release" for item in client.list_proposals()) == 1


def test_operators_share_a_restriction_and_finish_a_quarantine_without_a_second_one(cluster):
    config = ClientConfig.from_directory(cluster.directory)
    with ExitStack() as stack:
        client = stack.enter_context(cluster.client())
        visitors = [stack.enter_context(served_console(config, node)).visitor() for node in cluster.ids[:3]]
        for visitor, tools in zip(visitors, ("send_*, pay", "pay send_*", "send_*,pay"), strict=True):
            form = {"key": visitor.key("/agent?name=a"), "nonce": tools, "action": "restrict", "reason": tools}
            response = visitor.request("/agent?name=a", form | {"deny": tools})
            assert response.headers["location"].endswith("/proposals/prop-0001")
        assert client.get_proposal("prop-0001").approved

        report = client.propose("quarantine", "a", {"score": 1}, incident="leak").id
        cluster.settle()
        for node in cluster.ids[:2]:
            client.vote(report, "approve", node=node)
        until(lambda: "1 more approval needed" in visitors[2].request("/agent?name=a").text)
        press(visitors[2], "a", ">Quarantined<")
        assert (client.get_proposal(report).approved, client.summary().total_proposals) == (True, 2)


def test_stop_without_a_quorum_keeps_the_reason_and_says_to_press_again(cluster):
    with served_console(ClientConfig.from_directory(cluster.directory), "node-1") as console:
        visitor = console.visitor()
        form = {"key": visitor.key("/agent?name=a"), "reason": "It leaks."}
        cluster.kill("node-3", "node-4")
        until(lambda: "No quorum" in visitor.request("/agent?name=a").text)
        response = visitor.request("/stop?name=a", form)
        assert response.status == 503
        assert 'value="It leaks."' in response.text
        assert "Press the button again" in response.text
        cluster.start_node("node-3")
        until(lambda: "Still running" in visitor.request("/agent?name=a").text)
        assert visitor.request("/stop?name=a", form).status == 303
        with cluster.client() as client:
            [stop] = client.list_proposals("open")
        assert [vote.reason for vote in stop.votes] == ["It leaks."]
