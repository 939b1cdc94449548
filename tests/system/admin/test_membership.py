"""Membership changes on a running cluster: no decision is lost, and every proof still verifies."""

from __future__ import annotations

import asyncio
from base64 import b64encode
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from threading import Thread
from typing import Any

import pytest
from tests.e2e.conftest import MakeCluster
from tests.support import acp_processes
from tests.support.admin.issuer import free_address, issuer_of
from tests.support.real_cluster import WAIT_SECONDS, Cluster, until, wait_for_proposal

from acp_harness.faults.kinds.hosts import add_host
from replication.admin.enrollment.provision import configure
from replication.api.client import AsyncClient, Client, ClientConfig, Endpoint
from replication.api.messages.cluster import ClusterStatus
from replication.cli.common.main import ExitCode
from replication.cli.operations.admin_voters import propose_change
from replication.consensus.model import Decision, ProposalStatus
from replication.errors import RemoteError
from replication.node.setup.config import read_config
from replication.node.setup.directory import check_node_dir
from replication.policy.settings import PolicyKind, PolicySettings
from replication.protocol.crypto.roles import Role
from replication.protocol.schema.epochs import Replace, Voter
from replication.verify import verify_certificate, verify_export

pytestmark = pytest.mark.cluster


class GrowingCluster:
    """A test cluster that also tracks the nodes that were added after genesis."""

    def __init__(self, cluster: Cluster) -> None:
        self.cluster = cluster
        self.endpoints = {voter.id: voter.address for voter in cluster.genesis.epoch.voters}

    def acp(self, *arguments: str) -> Any:
        """Run an `acp` command that must succeed, and return its JSON output."""
        result = self.cluster.acp(*arguments)
        assert result.code == ExitCode.OK, result.err
        return result.json

    def enroll(self, voter: str) -> Voter:
        """Create the node directory of a future voter, without a proposal."""
        address = self.endpoints[voter] = free_address()
        directory = self.cluster.directory
        policy = PolicySettings(PolicyKind.FILE, str(directory.with_name("approve.toml")), vote_on_governance=True)
        request = add_host(directory, directory / voter, Role.NODE, voter, address=address, policy=policy)
        return Voter(voter, request.public_key, request.possession, address=address)

    def join(self, voter: str, subdirectory: str = "") -> int:
        """Run `acp join`, wait until the voters have approved the node, and return the number of the new epoch.

        With `subdirectory`, the node replaces the voter of that name.
        """
        self.endpoints[voter] = free_address()
        directory = self.cluster.directory
        node_dir = directory / (subdirectory or voter)
        with issuer_of(directory) as issuer:
            token = issuer.token("node", voter, *(["--replace"] if subdirectory else []))
            options = ("--address", self.endpoints[voter], "--policy", directory.with_name("approve.toml"))
            joined = issuer.json("join", token, "--dir", node_dir, *options)
        configure(node_dir, policy=replace(read_config(node_dir / "config.toml").policy, vote_on_governance=True))
        with self.cluster.client() as client:
            until(lambda: client.get_proposal(joined["proposal_id"]).status is ProposalStatus.EXECUTED)
            return client.epoch().number

    def add(self, voter: str) -> None:
        """Let a node join, start it, and wait until it is a voter."""
        epoch = self.join(voter)
        self.cluster.start_node(voter)
        until(partial(self.follows, voter, epoch + 1), f"{voter} has joined")

    def change(self, *arguments: str) -> int:
        """Run an `acp admin voters` command, wait for its approval, and return the number of the new epoch."""
        epoch: int = self.acp("admin", "voters", *arguments, "--wait", "--json")["epoch"]
        return epoch

    def config(self, *nodes: str) -> ClientConfig:
        base = ClientConfig.from_directory(self.cluster.directory)
        return ClientConfig(
            tuple(Endpoint(self.endpoints[node], node) for node in nodes or self.endpoints),
            base.certificate,
            base.private_key,
            base.ca_certificate,
            base.genesis,
            discover_voters=not nodes,  # A test that names nodes is about those nodes.
            sockets=base.sockets,
        )

    def state(self, node: str) -> ClusterStatus | None:
        with Client(self.config(node), rounds=1) as client:
            return client.survey(timeout_seconds=1.0).get(node)

    def follows(self, node: str, epoch: int) -> bool:
        state = self.state(node)
        return state is not None and state.epoch == epoch

    def settle(self, *nodes: str) -> None:
        """Wait until the given nodes have the same audit log."""

        def same() -> bool:
            try:
                # With the genesis file, the client would reject the response of a removed voter.
                with Client(replace(self.config(*nodes), genesis=None), rounds=1) as client:
                    heads = [client.audit_head(node=node).audit_head for node in nodes]
            except RemoteError:
                return False
            return len(set(heads)) == 1

        until(same, "the audit logs converge")

    def verify(self, *nodes: str) -> None:
        """Wait until the nodes have the same audit log, and verify the last node's export against the genesis file."""
        self.settle(*nodes)

        def same() -> bool:
            with Client(self.config(*nodes)) as client:
                lines = (f"{line}\n".encode() for line in client.export_chain(node=nodes[-1]))
                report = verify_export(lines, self.cluster.genesis)
                return report.head == client.audit_head(node=nodes[0]).audit_head

        until(same, "the export has the same head as another node's audit log")

    def decide(self, target: str, node: str) -> str:
        with Client(self.config(node)) as client:
            proposal = client.propose(
                "restrict", target, deny=["shell"], wait_for_decision=True, timeout_seconds=WAIT_SECONDS
            )
            assert proposal.approved
            return proposal.id

    @contextmanager
    def load(self, *nodes: str) -> Iterator[dict[str, Decision]]:
        """Submit proposals in the background, and yield the acknowledged decisions.

        The rate is low because the test later verifies the whole audit log.
        """
        acknowledged: dict[str, Decision] = {}
        is_over = False

        async def work(node: str) -> None:
            async with AsyncClient(self.config(node), rounds=2) as client:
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

        async def run_workers() -> None:
            await asyncio.gather(*(work(node) for node in nodes))

        thread = Thread(target=lambda: asyncio.run(run_workers()))
        thread.start()
        try:
            until(lambda: len(acknowledged) > 2, "the first proposals are decided")
            yield acknowledged
            count = len(acknowledged)
            until(lambda: len(acknowledged) > count + 2, "proposals are still being decided")
        finally:
            is_over = True
            thread.join()

    def assert_known(self, node: str, decisions: dict[str, Decision]) -> None:
        with Client(replace(self.config(node), genesis=None)) as client:
            known = {item.id: item.decision for item in client.list_proposals(page_size=500)}
        lost = [key for key, decision in decisions.items() if known.get(key) is not decision]
        assert not lost, f"{node} lost acknowledged decisions"


@pytest.fixture
def growing(make_cluster: MakeCluster) -> GrowingCluster:
    return GrowingCluster(make_cluster(approving=True))


def test_added_voter_takes_the_place_of_a_killed_voter(growing: GrowingCluster) -> None:
    growing.add("node-5")
    growing.cluster.kill("node-2")  # Only four of five nodes remain, so the new node must sign and vote.
    number = growing.decide("agent-1", "node-5")
    with Client(growing.config("node-5")) as client:
        assert verify_certificate(client.certificate(number).text.encode(), growing.cluster.genesis).authorizes
    growing.verify("node-1", "node-5")


def test_removal_of_a_live_voter_is_not_approved_until_a_dead_voter_returns(growing: GrowingCluster) -> None:
    """The three voters that would remain must all sign, so they could not even undo the removal."""
    cluster, live = growing.cluster, ("node-1", "node-2", "node-3")
    cluster.kill("node-4")
    with cluster.client() as client:
        for node in live:
            until(lambda node=node: not client.status(node=node).voters[3].reachable, f"{node} misses node-4")
        removal = client.get_proposal(growing.acp("admin", "voters", "remove", "node-3", "--json")["id"])
        for node in live:
            wait_for_proposal(client, removal, node)
            refused = cluster.acp("vote", removal.id, "approve", "--node", node, "--yes")
            assert refused.code == ExitCode.CONFLICT
            assert "3 of 3 voters must sign, but node-4 is unreachable" in refused.err
        until(lambda: "node-4 is unreachable" in cluster.acp("doctor", "--json").out, "the doctor names the reason")
        growing.decide("agent-1", "node-1")
        assert not client.get_proposal(removal.id).votes

        cluster.start_node("node-4")  # The policies' approvals follow without a new proposal.
        until(lambda: client.epoch().ids == ("node-1", "node-2", "node-4"), "node-3 is removed")
    cluster.kill("node-3")
    growing.decide("agent-2", "node-4")


@pytest.mark.timeout(900)  # The test makes six membership changes.
@pytest.mark.slow
def test_resizing_cluster_under_load_loses_no_decisions(
    growing: GrowingCluster,
) -> None:
    cluster = growing.cluster
    early = growing.decide("agent-early", "node-1")
    later = ("node-5", "node-6", "node-7")
    with growing.load("node-1", "node-2") as decisions:
        for voter in later:
            growing.add(voter)
    all_nodes = tuple(growing.endpoints)

    def complete() -> bool:
        status = growing.acp("status", "--json")
        assert (status["n"], status["f"], status["commit_quorum"], status["epoch"]) == (7, 2, 5, 6)
        return all(voter["responded"] and not voter["signing_disabled_reason"] for voter in status["voters"])

    until(complete, "all seven nodes respond and sign")
    growing.verify(*all_nodes)
    middle = growing.decide("agent-middle", "node-7")
    cluster.kill("node-2", "node-3")  # Only five of seven nodes remain, so the new nodes must sign and vote.
    growing.decide("agent-needs-them", "node-6")
    for node in ("node-2", "node-3"):
        cluster.start_node(node)
    until(lambda: growing.follows("node-2", 6) and growing.follows("node-3", 6), "node-2 and node-3 have caught up")
    with growing.load("node-3", "node-4") as more:
        for voter in later:
            growing.change("remove", voter)

    def has_left(voter: str) -> bool:
        state = growing.state(voter)
        return state is not None and state.epoch == 9 and "not a voter" in state.signing_disabled_reason

    for voter in later:
        until(partial(has_left, voter), f"{voter} has committed its removal")
    last = growing.decide("agent-late", "node-1")
    growing.verify("node-1", "node-2", "node-3", "node-4")
    growing.settle(*growing.endpoints)  # Removed voters continue to replicate the audit log.
    for node in growing.endpoints:
        growing.assert_known(node, decisions | more)
    with cluster.client() as client:
        for number in (early, middle, last):
            text = client.certificate(number).text
            assert verify_certificate(text.encode(), cluster.genesis).authorizes


@pytest.mark.slow
def test_node_that_is_not_a_voter_replicates_but_rejects_writes(growing: GrowingCluster) -> None:
    growing.enroll("node-5")
    growing.cluster.start_node("node-5")
    number = growing.decide("agent-1", "node-1")

    def has_decision() -> bool:
        try:
            # A client with the genesis file accepts only a voter's response.
            with Client(replace(growing.config("node-5"), genesis=None), rounds=1) as client:
                return client.get_proposal(number).approved
        except RemoteError:
            return False

    until(has_decision, "node-5 replicates the decision without being a voter")
    with Client(growing.config("node-5"), rounds=1) as client:
        with pytest.raises(RemoteError) as caught:
            client.propose("restrict", "agent-2", deny=["shell"])
        assert caught.value.reason == "NOT_SIGNING"
        assert "not a voter in epoch 0" in str(caught.value)
        with pytest.raises(RemoteError) as caught:
            client.vote(number, "approve")


@pytest.mark.slow
def test_voter_weight_and_key_changes_take_effect_and_keep_certificates_valid(growing: GrowingCluster) -> None:
    cluster = growing.cluster
    assert growing.change("reweight", "node-2", "3") == 1
    weights = {voter["id"]: voter["weight"] for voter in growing.acp("admin", "voters", "list", "--json")["voters"]}
    assert weights["node-2"] == 3
    before = growing.decide("agent-before", "node-2")
    assert cluster.stop("node-4") == ExitCode.OK
    assert growing.join("node-4", "node-4-new") == 2
    growing.cluster.start_node("node-4-new")
    until(lambda: growing.follows("node-4", 2), "the new key's node has joined")
    keys = {voter["id"]: voter["public_key"] for voter in growing.acp("admin", "voters", "list", "--json")["voters"]}
    assert keys["node-4"] == b64encode(check_node_dir(cluster.node_dir("node-4-new")).signing_key.public_key).decode()
    cluster.kill("node-3")
    after = growing.decide("agent-after", "node-4")  # Only three nodes remain, so the new key must sign.
    cluster.start_node("node-3")
    growing.verify("node-1", "node-2", "node-3", "node-4")
    with cluster.client() as client:
        for number in (before, after):
            assert verify_certificate(client.certificate(number).text.encode(), cluster.genesis).authorizes
    growing.cluster.start_node("node-4")  # Start the old node directory, whose key has been replaced.
    until(
        lambda: "has a different key in epoch 2" in cluster.acp("status").out or _old_node_stopped_signing(growing),
        "the node with the old key reports that signing is disabled",
    )


def _old_node_stopped_signing(growing: GrowingCluster) -> bool:
    old = next(voter.address for voter in growing.cluster.genesis.epoch.voters if voter.id == "node-4")
    growing.endpoints["node-4"] = old
    state = growing.state("node-4")
    return state is not None and "has a different key" in state.signing_disabled_reason


@pytest.mark.slow
def test_removing_unknown_voter_fails_without_creating_proposal(growing: GrowingCluster) -> None:
    result = growing.cluster.acp("admin", "voters", "remove", "node-9")
    assert result.code == ExitCode.CONFLICT
    assert "would have no effect" in result.err
    assert growing.acp("proposal", "list", "--json") == []


@pytest.mark.slow
def test_approved_voter_that_never_joins_does_not_raise_quorum(growing: GrowingCluster) -> None:
    """If the absent fifth voter counted, a decision would need four of five voters instead of three of four."""
    assert growing.join("node-5") == 1
    growing.cluster.kill("node-4")
    growing.decide("agent-1", "node-1")
    assert "has not joined yet" in growing.cluster.acp("doctor").out
    refusal = growing.cluster.acp("admin", "voters", "replace", "node-5", "--address", "127.0.0.1:1").err
    assert "token node node-5 --replace" in " ".join(refusal.split())
    assert growing.change("remove", "node-5") == 2
    growing.cluster.start_node("node-5")
    growing.decide("agent-2", "node-1")
    state = until(lambda: (status := growing.state("node-5")) and status.epoch == 2 and status)
    assert "not a voter" in state.signing_disabled_reason
    listed = growing.acp("admin", "voters", "list", "--json")
    assert ([item["id"] for item in listed["voters"]], listed["pending_voters"]) == (
        ["node-1", "node-2", "node-3", "node-4"],
        [],
    )


@pytest.mark.slow
@pytest.mark.parametrize("command", ["admin voters remove node-4", "vote 1 approve"])
def test_command_that_waits_at_a_voter_succeeds_when_that_voter_is_removed(
    make_cluster: MakeCluster, command: str
) -> None:
    cluster = make_cluster()
    if command.startswith("vote"):
        proposed = cluster.acp("admin", "voters", "remove", "node-4", "--node", "node-4")
        assert (proposed.code, "tolerate no faulty voter" in proposed.err) == (ExitCode.OK, True)
    options = "--wait", "--node", "node-4", "--dir", str(cluster.directory)
    log = cluster.directory / "waiting.log"
    waiting = acp_processes.start(*command.split(), *options, log=log)
    try:
        until(lambda: "prop-0001 needs" in log.read_text(), "the command waits")
        with cluster.client() as client:
            cluster.approve(client.get_proposal("prop-0001", node="node-4"))
        assert waiting.wait(WAIT_SECONDS) == ExitCode.OK, log.read_text()
    finally:
        waiting.kill()


@pytest.mark.slow
def test_long_running_client_keeps_working_after_all_voters_are_replaced(growing: GrowingCluster) -> None:
    cluster = growing.cluster
    cluster.settle()
    first = cluster.ids
    with Client.from_directory(cluster.directory) as client:
        for old, new in zip(first, ("node-5", "node-6", "node-7", "node-8"), strict=True):
            voter = growing.enroll(new)
            growing.cluster.start_node(new)
            with Client(growing.config(*(node for node in growing.endpoints if node not in (old, new)))) as operator:
                propose_change(operator, old, Replace(old, voter), None, wait=True)
            until(partial(growing.follows, new, int(new[-1]) - 4), f"{new} has joined")
            cluster.kill(old)
            del growing.endpoints[old]
            decided = client.propose(
                "restrict", f"agent-{new}", deny=["shell"], wait_for_decision=True, timeout_seconds=WAIT_SECONDS
            )
            assert decided.decision is Decision.APPROVED
            assert client.endpoint_of(new).address == growing.endpoints[new]
            assert cluster.acp("proposal", "list", "--node", new).code == ExitCode.OK
        growing.settle(*growing.endpoints)
        assert client.get_proposal(decided.id, node="node-8").id == decided.id
        until(lambda: client.survey().keys() == growing.endpoints.keys())
    with Client(ClientConfig.from_directory(cluster.directory), rounds=1) as restarted:
        assert restarted.status().node_id in growing.endpoints
