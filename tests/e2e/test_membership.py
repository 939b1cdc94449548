"""Voters come, go and change while the cluster works: nothing is lost, and every proof still verifies."""

from __future__ import annotations

import asyncio
from base64 import b64encode
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from threading import Thread
from typing import Any

import pytest
from tests.e2e.conftest import MakeCluster
from tests.support.real_cluster import WAIT_SECONDS, Cluster, until

from replication.admin.addresses import pick_free_ports
from replication.admin.enrollment import read_request
from replication.api.messages import ClusterStatus, Decision
from replication.cli.main import ExitCode
from replication.client import AsyncClient, Client, ClientConfig, Endpoint, open_directory
from replication.client.errors import RemoteError
from replication.verify import verify_certificate, verify_export

pytestmark = pytest.mark.cluster


class Growing:
    """A cluster to which nodes are added, beside those of its genesis file."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.endpoints = {voter.id: voter.address for voter in cluster.genesis.epoch.voters}

    def acp(self, *arguments: str) -> Any:
        """Run `acp` with this cluster; its JSON answer."""
        answer = self.cluster.acp(*arguments)
        assert answer.code == ExitCode.OK, answer.err
        return answer.json

    def enroll(self, voter: str, subdirectory: str = "") -> Path:
        """A node_dir for a voter to be; its request, which is all that travels."""
        [port] = pick_free_ports(1)
        self.endpoints[voter] = f"127.0.0.1:{port}"
        directory = self.cluster.directory
        node_dir = self.cluster.directory / (subdirectory or voter)
        asked = self.acp(
            *("enroll", "key", str(node_dir), "--name", voter, "--address", self.endpoints[voter], "--json"),
            *("--invitation", str(directory / "genesis.json")),
        )
        authority = ("--role", "node", "--authority", str(directory), "--new-key", "--json")
        signed = self.acp("enroll", "sign", asked["request"], *authority)
        assert signed["digest"] == asked["digest"]
        policy = f"cel:{directory.with_name('approve.toml')}"
        self.acp("enroll", "install", str(node_dir), signed["bundle"], "--policy", policy, "--json")
        return Path(asked["request"])

    def add(self, voter: str) -> None:
        """Make a node directory, start its node, and have it approved: it joins by itself."""
        request = self.enroll(voter)
        self.cluster.start_one(voter)
        epoch = self.change("add", str(request))
        until(partial(self.follows, voter, epoch + 1), f"{voter} is in")

    def change(self, *arguments: str) -> int:
        """A change of voters that is proposed, and takes effect when it is approved; the epoch that it
        began.
        """
        epoch: int = self.acp("voters", *arguments, "--wait", "--json")["epoch"]
        return epoch

    def handle(self, *nodes: str) -> ClientConfig:
        directory = open_directory(self.cluster.directory)
        return ClientConfig(
            tuple(Endpoint(self.endpoints[node], node) for node in nodes or self.endpoints),
            directory.certificate,
            directory.private_key,
            directory.authority,
            directory.genesis,
        )

    def state(self, node: str) -> ClusterStatus | None:
        with Client(self.handle(node), rounds=1) as client:
            return client.survey(timeout_seconds=1.0).get(node)

    def follows(self, node: str, epoch: int) -> bool:
        state = self.state(node)
        return state is not None and state.epoch == epoch

    def settle(self, *nodes: str) -> None:
        """Wait until these nodes have one record."""

        def same() -> bool:
            try:
                with Client(self.handle(*nodes), rounds=1) as client:
                    heads = [client.audit_head(node=node).audit_head for node in nodes]
            except RemoteError:
                return False
            return len(set(heads)) == 1

        until(same, "one record")

    def verify(self, *nodes: str) -> None:
        """These nodes have one record; the last one's export verifies with the genesis file."""
        self.settle(*nodes)

        def same() -> bool:
            with Client(self.handle(*nodes)) as client:
                lines = (f"{line}\n".encode() for line in client.export_chain(node=nodes[-1]))
                report = verify_export(lines, self.cluster.genesis)
                return report.head == client.audit_head(node=nodes[0]).audit_head

        until(same, "the export ends as another node's record does")

    def decide(self, target: str, node: str) -> str:
        with Client(self.handle(node)) as client:
            proposal = client.propose("restrict", target, wait_for_decision=True, timeout_seconds=WAIT_SECONDS)
            assert proposal.approved
            return proposal.id

    @contextmanager
    def load(self, *nodes: str) -> Iterator[dict[str, Decision]]:
        """Clients that propose all the while, at a leisurely pace, since every record is verified after;
        their acknowledged decisions.
        """
        acknowledged: dict[str, Decision] = {}
        is_over = False

        async def work(node: str) -> None:
            async with AsyncClient(self.handle(node), rounds=2) as client:
                while not is_over:
                    try:
                        proposal = await client.propose(
                            "quarantine", "agent-load", wait_for_decision=True, timeout_seconds=15.0
                        )
                    except RemoteError:
                        await asyncio.sleep(0.1)
                        continue
                    acknowledged[proposal.id] = proposal.decision
                    await asyncio.sleep(0.1)

        async def all_of_them() -> None:
            await asyncio.gather(*(work(node) for node in nodes))

        thread = Thread(target=lambda: asyncio.run(all_of_them()))
        thread.start()
        try:
            until(lambda: len(acknowledged) > 2, "the load works")
            yield acknowledged
            count = len(acknowledged)
            until(lambda: len(acknowledged) > count + 2, "the load still works")
        finally:
            is_over = True
            thread.join()

    def assert_known(self, node: str, decisions: dict[str, Decision]) -> None:
        with Client(self.handle(node)) as client:
            known = {item.id: item.decision for item in client.list_proposals(page_size=500)}
        lost = [key for key, decision in decisions.items() if known.get(key) is not decision]
        assert not lost, f"{node} lost acknowledged decisions"


@pytest.fixture
def growing(make_cluster: MakeCluster) -> Growing:
    return Growing(make_cluster(approving=True))


@pytest.mark.timeout(900)  # six changes, each proposed, voted on and carried out
def test_four_become_seven_and_four_again_under_load(growing: Growing) -> None:
    cluster = growing.cluster
    early = growing.decide("agent-early", "node-1")
    later = ("node-5", "node-6", "node-7")
    with growing.load("node-1", "node-2") as decisions:
        for voter in later:
            growing.add(voter)
    everybody = tuple(growing.endpoints)

    def complete() -> bool:
        status = growing.acp("status", "--json")
        assert (status["n"], status["f"], status["commit_quorum"], status["epoch"]) == (7, 2, 5, 6)
        return all(voter["answered"] and not voter["signing_disabled_reason"] for voter in status["voters"])

    until(complete, "all seven answer and sign")
    growing.verify(*everybody)
    middle = growing.decide("agent-middle", "node-7")
    cluster.kill("node-2", "node-3")  # five of seven are left: the new ones must sign and vote
    growing.decide("agent-needs-them", "node-6")
    for node in ("node-2", "node-3"):
        cluster.start_one(node)
    until(lambda: growing.follows("node-2", 6) and growing.follows("node-3", 6), "they are back")
    with growing.load("node-3", "node-4") as more:
        for voter in later:
            growing.change("remove", voter)

    def has_left(voter: str) -> bool:
        state = growing.state(voter)
        return state is not None and state.epoch == 9 and "not a voter" in state.signing_disabled_reason

    for voter in later:
        until(partial(has_left, voter), f"{voter} learns how its epoch ended")
    last = growing.decide("agent-late", "node-1")
    growing.verify("node-1", "node-2", "node-3", "node-4")
    growing.settle(*growing.endpoints)  # who is no voter any more goes on following
    for node in growing.endpoints:
        growing.assert_known(node, decisions | more)
    with cluster.client() as client:
        for number in (early, middle, last):
            text = client.certificate(number).text
            assert verify_certificate(text.encode(), cluster.genesis).authorizes


def test_one_who_is_no_voter_follows_and_says_so(growing: Growing) -> None:
    growing.enroll("node-5")
    growing.cluster.start_one("node-5")
    number = growing.decide("agent-1", "node-1")

    def has_it() -> bool:
        try:
            with Client(growing.handle("node-5"), rounds=1) as client:
                return client.get_proposal(number).approved
        except RemoteError:
            return False

    until(has_it, "it follows the record without being a voter")
    with Client(growing.handle("node-5"), rounds=1) as client:
        with pytest.raises(RemoteError) as caught:
            client.propose("restrict", "agent-2")
        assert caught.value.reason == "NOT_SIGNING"
        assert "not a voter in epoch 0" in str(caught.value)
        with pytest.raises(RemoteError) as caught:
            client.vote(number, "approve")


def test_weights_and_keys_change(growing: Growing) -> None:
    cluster = growing.cluster
    assert growing.change("reweight", "node-2", "3") == 1
    weights = {m["id"]: m["weight"] for m in growing.acp("voters", "list", "--json")["voters"]}
    assert weights["node-2"] == 3
    before = growing.decide("agent-before", "node-2")
    request = growing.enroll("node-4", "node-4-new")
    assert cluster.stop("node-4") == ExitCode.OK
    growing.cluster.start_one("node-4-new")
    assert growing.change("replace", "node-4", str(request)) == 2
    until(lambda: growing.follows("node-4", 2), "the new key's node is in")
    keys = {m["id"]: m["public_key"] for m in growing.acp("voters", "list", "--json")["voters"]}
    assert keys["node-4"] == b64encode(read_request(request).public_key).decode()
    cluster.kill("node-3")
    after = growing.decide("agent-after", "node-4")  # three are left, so that the new key must sign
    cluster.start_one("node-3")
    growing.verify("node-1", "node-2", "node-3", "node-4")
    with cluster.client() as client:
        for number in (before, after):
            assert verify_certificate(client.certificate(number).text.encode(), cluster.genesis).authorizes
    growing.cluster.start_one("node-4")  # the old node_dir: its key is nobody's any more
    until(
        lambda: "has another key in epoch 2" in cluster.acp("status").out or _old_is_muted(growing),
        "signing_disabled_reason",
    )


def _old_is_muted(growing: Growing) -> bool:
    old = next(m.address for m in growing.cluster.genesis.epoch.voters if m.id == "node-4")
    growing.endpoints["node-4"] = old
    state = growing.state("node-4")
    return state is not None and "has another key" in state.signing_disabled_reason


def test_what_cannot_be_changed_is_refused_before_anybody_votes(growing: Growing) -> None:
    answer = growing.cluster.acp("voters", "remove", "node-9")
    assert answer.code == ExitCode.CONFLICT
    assert "this would change nothing" in answer.err
    assert growing.acp("proposals", "--json") == []


def test_who_was_approved_and_does_not_come_costs_nothing(growing: Growing) -> None:
    """With a fifth voter that is silent, four of five would be needed; as it is, three of four decide."""
    request = growing.enroll("node-5")
    assert growing.change("add", str(request)) == 1
    growing.cluster.kill("node-4")
    growing.decide("agent-1", "node-1")
    assert "it was approved as a voter, and has not joined yet" in growing.cluster.acp("doctor").out
    assert growing.change("remove", "node-5") == 2
    growing.cluster.start_one("node-5")
    growing.decide("agent-2", "node-1")
    state = until(lambda: (found := growing.state("node-5")) and found.epoch == 2 and found)
    assert "not a voter" in state.signing_disabled_reason
    listed = growing.acp("voters", "list", "--json")
    assert ([item["id"] for item in listed["voters"]], listed["newcomers"]) == (
        ["node-1", "node-2", "node-3", "node-4"],
        [],
    )


def ends_with(code: int, cluster: Cluster, node: str) -> bool:
    return cluster.acp("proposals", "--node", node).code == code


def test_a_client_outlives_all_voters_that_it_was_told_of(growing: Growing, monkeypatch: pytest.MonkeyPatch) -> None:
    """One voter after another is replaced and stopped. A client that works all the while knows the new ones
    by then; another one, with the genesis file alone, has nobody left to ask.
    """
    monkeypatch.setattr("replication.client.transport.LEARN_SECONDS", 0.0)
    cluster = growing.cluster
    cluster.settle()
    first = cluster.ids
    with Client(open_directory(cluster.directory)) as client:
        for old, new in zip(first, ("node-5", "node-6", "node-7", "node-8"), strict=True):
            request = growing.enroll(new)
            growing.cluster.start_one(new)
            some = next(voter for voter in growing.endpoints if voter != old)
            growing.acp("voters", "replace", old, str(request), "--wait", "--node", some, "--json")
            until(partial(growing.follows, new, int(new[-1]) - 4), f"{new} is in")
            cluster.kill(old)
            del growing.endpoints[old]
            decided = client.propose("restrict", f"agent-{new}", wait_for_decision=True, timeout_seconds=WAIT_SECONDS)
            assert decided.decision is Decision.APPROVED
            assert client.endpoint_of(new).address == growing.endpoints[new]
            expected = ExitCode.OK if old != first[-1] else ExitCode.USAGE
            until(partial(ends_with, expected, cluster, new))  # the genesis file does not name it
        growing.settle(*growing.endpoints)
        assert client.get_proposal(decided.id, node="node-8").id == decided.id
        until(lambda: client.survey().keys() == growing.endpoints.keys())
    with Client(open_directory(cluster.directory), rounds=1) as late, pytest.raises(RemoteError):
        late.summary()
    assert cluster.acp("proposals", "--endpoint", f"node-8={growing.endpoints['node-8']}").code == ExitCode.OK
