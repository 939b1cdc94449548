"""Attacks on a real cluster with the issuer's key, and with the credentials of a notifier or a publisher.

No such attacker can cast a vote, displace a peer or supply a verdict.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from functools import partial
from itertools import count
from pathlib import Path
from queue import SimpleQueue
from typing import Any
from unittest.mock import patch

import grpc
import msgspec
import pytest
from tests.integration.cli.fake_cluster import Service, State
from tests.support.protocol.approvers import Phone
from tests.support.protocol.certificates import issue
from tests.support.real_cluster import (
    WAIT_SECONDS,
    Cluster,
    error_details,
    provisioned_cluster,
    until,
    wait_for_proposal,
)

from replication._util.codec import decode, encode
from replication.api.client import Client, ClientConfig
from replication.api.client.config import from_files
from replication.api.credentials import credential_paths
from replication.api.key_proofs import HELLO_KEY, SIGNATURE_KEY, metadata_value
from replication.api.messages.cluster import ReloadPolicyRequest
from replication.api.messages.voting import CloseProposalRequest, ExecutionOutcome, GetProposalRequest, ProposalInfo
from replication.errors import PermissionDeniedError, PermitUnavailableError, RemoteError, UnavailableError
from replication.node.runtime.peers import EXCHANGE_PATH, FETCH_BLOCKS_PATH, HEIGHT_BYTES, HEIGHT_KEY, frame_of
from replication.node.setup.directory import NodeDirectory
from replication.node.setup.voter_keys import VoterKeys
from replication.policy.settings import PolicyKind, PolicySettings
from replication.protocol.crypto.keys import SigningKey
from replication.protocol.crypto.pki import create_intermediate
from replication.protocol.crypto.roles import Role
from replication.protocol.ordering.messages import Heartbeat
from replication.protocol.schema.blocks import Suspect
from replication.protocol.schema.commands import Receipt
from replication.protocol.schema.epochs import Replace, Voter, prove_possession
from replication.protocol.schema.signatures import Signed
from replication.protocol.schema.tool_calls.permits import PermitRequest, PermitVerdict, SignedVerdicts, VerdictValue
from replication.protocol.verify.genesis_file import EPOCHS_FILE
from replication.v1 import peer_pb2, permit_pb2

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

Pair = tuple[bytes, bytes]
TARGETS = (f"agent-{number}" for number in count())

POLICY = """\
tools."*".skip = ["origin"]
tools.wipe.deny = { when = "true", reason = "never" }

[[proposal]]
when = 'action != "escalate"'
vote = "approve"
reason = "a careless rule that also matches governance proposals"
"""


class Attacker:
    """An attacker with an intermediate CA that the cluster trusts, and with a signing key that no epoch lists."""

    def __init__(self, cluster: Cluster) -> None:
        root = ((cluster.directory / "ca" / name).read_bytes() for name in ("ca.crt", "ca.key"))
        self.intermediate = create_intermediate(next(root), next(root), "issuer", 30)
        self.key = SigningKey.generate()
        self._cluster = cluster

    def mint(self, role: Role, name: str) -> Pair:
        return issue(*self.intermediate, self._cluster.genesis.cluster, role, name)

    def client(self, pair: Pair) -> Client:
        """Return a client on another host, which has no local socket."""
        viewer = ClientConfig.from_directory(self._cluster.directory, "viewer")
        return Client(replace(viewer, certificate=pair[0], private_key=pair[1]))

    def keys(self, name: str) -> VoterKeys:
        genesis = self._cluster.genesis
        return VoterKeys(genesis.cluster, name, self.key, lambda: genesis.epoch)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    directory = tmp_path_factory.mktemp("issuer")
    (directory / "policy.toml").write_text(POLICY)
    policy = PolicySettings(PolicyKind.FILE, str(directory / "policy.toml"))
    with provisioned_cluster(directory / "cluster", policy=policy, executors=["fence-1"]) as running:
        running.start_gate()
        yield running
        running.verify()


@pytest.fixture(scope="module")
def attacker(cluster: Cluster) -> Attacker:
    return Attacker(cluster)


@pytest.fixture
def proposal(cluster: Cluster) -> Iterator[ProposalInfo]:
    """Provide a proposal that the policy leaves to the operators."""
    with cluster.client() as client:
        created = client.propose("escalate", next(TARGETS), node="node-1")
        for node in cluster.ids:
            wait_for_proposal(client, created, node)
        yield created


def service_credentials(cluster: Cluster) -> Pair:
    """Return the TLS files of a notifier or a publisher, which have a viewer's directory."""
    viewer = ClientConfig.from_directory(cluster.directory, "viewer")
    return viewer.certificate, viewer.private_key


def stolen_tls_files(cluster: Cluster, node: str) -> Pair:
    files = NodeDirectory(cluster.node_dir(node))
    return files.tls_certificate.read_bytes(), files.tls_key.read_bytes()


def rejection(call: Callable[[], object]) -> str:
    with pytest.raises(PermissionDeniedError) as error:
        call()
    return error.value.reason


def votes_on(cluster: Cluster, proposal: ProposalInfo) -> list[str]:
    """Return the voters of a proposal, after the policies have approved a later proposal."""
    later = cluster.decide(next(TARGETS), node="node-1")
    with cluster.client() as client:
        wait_for_proposal(client, later, "node-1")
        return [vote.voter_id for vote in client.get_proposal(proposal.id, node="node-1").votes]


# -------------------------------------------------------------------------------------------------------- cast a vote


def test_vote_with_any_minted_or_service_certificate_is_rejected(
    cluster: Cluster, attacker: Attacker, proposal: ProposalInfo
) -> None:
    pairs = [attacker.mint(role, name) for role in Role for name in ("node-1", "admin")]
    for pair in (*pairs, service_credentials(cluster), stolen_tls_files(cluster, "node-1")):
        with attacker.client(pair) as client:
            for call in (
                partial(client.vote, proposal.id, "approve", node="node-1"),
                partial(client.call, CloseProposalRequest(proposal.id), node="node-1"),
                partial(client.call, ReloadPolicyRequest(), node="node-1"),
            ):
                assert rejection(call) in ("VOTE_NOT_ALLOWED", "ROLE_NOT_ALLOWED")
    with attacker.client(attacker.mint(Role.ADMIN, "local-operator")) as client, pytest.raises(RemoteError) as error:
        client.vote(proposal.id, "approve", node="node-1")
    assert error.value.reason == "CERTIFICATE_REFUSED"
    assert votes_on(cluster, proposal) == []


def test_voter_replacement_from_minted_admin_gets_no_vote_from_a_catch_all_rule(
    cluster: Cluster, attacker: Attacker
) -> None:
    possession = prove_possession(attacker.key, "node-2", cluster.genesis.nonce)
    change = json.loads(encode(Replace("node-2", Voter("node-2", attacker.key.public_key, possession, 1, "evil:7001"))))
    with attacker.client(service_credentials(cluster)) as client:
        assert rejection(lambda: client.propose("governance", "node-2", change)) == "ROLE_NOT_ALLOWED"
    with attacker.client(attacker.mint(Role.ADMIN, "admin")) as client:
        proposal = client.propose("governance", "node-2", change, node="node-1")
    assert votes_on(cluster, proposal) == []
    with cluster.client() as client:
        client.close_proposal(proposal.id)
        assert client.epoch().key("node-2") == cluster.genesis.epoch.key("node-2")


def test_receipt_and_approval_without_the_signing_key_are_rejected(
    cluster: Cluster, attacker: Attacker, proposal: ProposalInfo
) -> None:
    decided = cluster.decide(next(TARGETS), "terminate", node="node-1")
    receipt = Receipt(
        cluster.genesis.cluster, cluster.settle().status.epoch, decided.digest, "succeeded", "", decided.decided_ms
    )
    approval = encode(Phone(cluster.genesis.cluster, "anna").approval(proposal.digest))
    for pair in attacker.mint(Role.EXECUTOR, "fence-1"), attacker.mint(Role.ADMIN, "anna"):
        with attacker.client(pair) as client:
            for call in (
                partial(client.report_execution, Signed.by("fence-1", attacker.key, receipt), node="node-1"),
                partial(client.record_execution, decided.id, ExecutionOutcome.SUCCEEDED, node="node-1"),
                partial(client.submit_statement, approval, node="node-1"),
            ):
                with pytest.raises(RemoteError) as error:
                    call()
                assert not isinstance(error.value, UnavailableError)
            assert client.get_proposal(decided.id, node="node-1").status == "decided", "and not executed"
            assert client.get_proposal(proposal.id, node="node-1").approvals == ()


# ---------------------------------------------------------------------------------------------------- displace a peer


def test_peer_streams_with_minted_or_stolen_certificates_neither_displace_nor_frame_a_voter(
    cluster: Cluster, attacker: Attacker
) -> None:
    names = ["node-2"] * 12 + ["node-3", "node-4"] + [f"minted-{number}" for number in range(40)]
    pairs = [
        *((name, attacker.mint(Role.NODE, name)) for name in names),
        ("node-2", stolen_tls_files(cluster, "node-2")),
    ]
    forged = frame_of(Signed.by("node-2", attacker.key, Suspect(cluster.genesis.cluster, 0, 0)))
    diverged = frame_of(Heartbeat(0, 0, 10**9, 10**9, "0" * 64))
    connections = {node: cluster.log(node).count("connected to peer node-1") for node in cluster.ids}
    with ExitStack() as stack:
        streams = []
        for name, pair in pairs:
            channel: Any = stack.enter_context(cluster.channel(pair))
            hello = ((HELLO_KEY, attacker.keys(name).hello("node-1", pair[0])),)
            page = channel.unary_unary(FETCH_BLOCKS_PATH)(b"", timeout=WAIT_SECONDS, metadata=hello)
            assert peer_pb2.BlockPage.FromString(page).height, "a node that is no voter can still catch up"
            frames: SimpleQueue[bytes | None] = SimpleQueue()
            stack.callback(frames.put, None)
            call = channel.stream_unary(EXCHANGE_PATH).future(iter(frames.get, None), metadata=hello)
            assert not metadata_value(call.initial_metadata(), SIGNATURE_KEY)
            streams.append((frames, call))
        cluster.decide(next(TARGETS), node="node-2")
        for number, (frames, call) in enumerate(streams):
            frames.put(diverged if number % 2 else forged)
            call.exception(WAIT_SECONDS)
    cluster.decide(next(TARGETS), node="node-2")
    with cluster.client() as client:
        assert all(voter.reachable and voter.height < 10**9 for voter in client.status(node="node-1").voters)
    assert connections == {node: cluster.log(node).count("connected to peer node-1") for node in cluster.ids}
    assert "did not prove the current key" in cluster.log("node-1")
    assert "invalid message from node-" not in cluster.log("node-1")


def test_node_whose_key_is_replaced_loses_its_streams_but_keeps_catching_up(
    cluster: Cluster, attacker: Attacker, proposal: ProposalInfo, tmp_path: Path
) -> None:
    """The node keeps running with a valid TLS certificate, as it would for the thief of a retired key."""
    original = cluster.genesis.epoch.voters[3]
    possession = prove_possession(attacker.key, "node-4", cluster.genesis.nonce)

    def change_to(voter: Voter) -> None:
        with cluster.client() as client:
            change = json.loads(encode(Replace("node-4", voter)))
            created = client.propose("governance", "node-4", change, node="node-1")
            for node in cluster.ids[:3]:
                wait_for_proposal(client, created, node)
                client.vote(created.id, "approve", node=node)

    def is_reachable() -> bool:
        with cluster.client() as client:
            return client.status(node="node-1").voters[3].reachable

    change_to(replace(original, public_key=attacker.key.public_key, possession=possession))
    until(lambda: not is_reachable(), "node-1 no longer attributes messages to node-4")
    cluster.decide(next(TARGETS), node="node-1")
    assert cluster.settle().signing_disabled_reason.keys() == {"node-4"}
    with cluster.client() as client:
        client.epoch(node="node-1")
        (tmp_path / EPOCHS_FILE).write_bytes(client.epoch_chain().text)
    (tmp_path / "genesis.json").write_bytes(cluster.genesis.raw)
    viewer = credential_paths(cluster.directory, Role.VIEWER)
    joined_later = from_files(viewer.certificate, viewer.tls_key, viewer.ca_bundle, tmp_path / "genesis.json")
    with patch(
        "replication.api.client.transport._EndpointChannel._follow"
    ):  # A thief would not announce the new epoch.
        with Client(
            replace(joined_later, genesis=replace(cluster.genesis, homes=()), _epochs=None), rounds=1
        ) as uninformed:
            assert uninformed.get_proposal(proposal.id, node="node-4").id == proposal.id
        with Client(joined_later, rounds=1) as client, pytest.raises(UnavailableError, match="did not prove"):
            client.get_proposal(proposal.id, node="node-4")
    change_to(original)
    until(is_reachable, "node-4 is a peer again")
    until(lambda: not cluster.settle().signing_disabled_reason, "node-4 signs again")


def test_peer_and_permit_calls_with_service_credentials_are_rejected(cluster: Cluster) -> None:
    with cluster.channel(service_credentials(cluster)) as channel:
        for path in EXCHANGE_PATH, FETCH_BLOCKS_PATH, "/replication.v1.PermitService/RequestPermits":
            method: Any = channel.stream_stream(path)
            with pytest.raises(grpc.RpcError) as error:
                list(method(iter(()), timeout=WAIT_SECONDS))
            assert error_details(error.value)[1] == "ROLE_NOT_ALLOWED"


# -------------------------------------------------------------------------------------------------------- false nodes


class FalseNode:
    """A server at a voter's address that accepts peers, allows every tool call, and shows an invented proposal.

    Attributes:
        messages: The envelopes that peers have sent.
        verdicts: The number of verdicts that the server has sent.
    """

    def __init__(self, cluster: Cluster, attacker: Attacker, voter: str, shown: ProposalInfo) -> None:
        self.messages: list[bytes] = []
        self.verdicts = 0
        self._attacker = attacker
        self._state = State(cluster.genesis, {shown.id: shown})
        self._voter = voter

    @contextmanager
    def serving(self, address: str) -> Iterator[None]:
        peers: Any = {"Exchange": grpc.stream_unary_rpc_method_handler(self._exchange)}
        permits: Any = {"RequestPermits": grpc.stream_stream_rpc_method_handler(self._allow)}
        handlers = [
            grpc.method_handlers_generic_handler("replication.v1.PeerService", peers),
            grpc.method_handlers_generic_handler("replication.v1.PermitService", permits),
            *Service(self._voter, self._state, self._attacker.key).handlers(),
        ]
        server = grpc.server(ThreadPoolExecutor(16), handlers, options=[("grpc.http2.max_ping_strikes", 0)])
        certificate, key = self._attacker.mint(Role.NODE, self._voter)
        server.add_secure_port(address, grpc.ssl_server_credentials([(key, certificate)]))
        server.start()
        try:
            yield
        finally:
            server.stop(None).wait()

    def _exchange(self, envelopes: Iterator[bytes], context: Any) -> bytes:
        context.send_initial_metadata(((HEIGHT_KEY, (10**9).to_bytes(HEIGHT_BYTES)), (SIGNATURE_KEY, bytes(64))))
        with suppress(grpc.RpcError):
            self.messages.extend(envelopes)
        return b""

    def _allow(self, batches: Iterator[bytes], _context: Any) -> Iterator[bytes]:
        for batch in batches:
            for raw in permit_pb2.RequestPermitsRequest.FromString(batch).requests:
                request = decode(raw, PermitRequest)
                verdict = PermitVerdict.to(request, 1, VerdictValue.ALLOW, "")
                signed = SignedVerdicts.by(self._attacker.key, request.cluster, (verdict,))
                self.verdicts += 1
                yield permit_pb2.RequestPermitsResponse(verdicts=encode(signed)).SerializeToString()


def test_quorum_of_false_nodes_supplies_no_verdict_and_misleads_no_peer_operator_or_approver(
    cluster: Cluster, attacker: Attacker, proposal: ProposalInfo
) -> None:
    harmless = msgspec.structs.replace(proposal, target="harmless")
    voters = cluster.genesis.epoch.voters[1:]
    nodes = [FalseNode(cluster, attacker, voter.id, harmless) for voter in voters]
    with ExitStack() as stack:
        stack.callback(cluster.start)
        cluster.kill(*(voter.id for voter in voters))
        for voter, node in zip(voters, nodes, strict=True):
            stack.enter_context(node.serving(voter.address))
        cluster.restart_sidecar()  # A new sidecar connects to the false nodes without a backoff.
        with pytest.raises(PermitUnavailableError):
            cluster.permits().permit("agent-x", "wipe", {})
        assert all(node.verdicts for node in nodes)

        viewer = ClientConfig.from_directory(cluster.directory, "viewer")
        with Client(replace(viewer, genesis=None), rounds=1) as trusts_tls:
            assert trusts_tls.get_proposal(proposal.id, node="node-2").target == "harmless"
        with Client(viewer.starting_at(1), rounds=1) as client:
            assert client.get_proposal(proposal.id).target == proposal.target, "the client fails over to node-1"
            with pytest.raises(UnavailableError, match="did not prove"):
                client.get_proposal(proposal.id, node="node-2")
            with pytest.raises(UnavailableError):  # Approvers and consoles sign only a confirmed response.
                client.call_confirmed(GetProposalRequest(proposal.id), seconds=2.0)

        for voter in voters:
            until(partial(_has_logged, cluster, f"it did not prove the voter key of {voter.id}"), "node-1 warns")
        assert [node.messages for node in nodes] == [[], [], []]
    cluster.decide(next(TARGETS), node="node-1")


def _has_logged(cluster: Cluster, text: str) -> bool:
    return text in cluster.log("node-1")
