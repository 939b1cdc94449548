"""TLS certificates that renew themselves through a real issuer, while a sidecar requests permits."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from urllib.request import urlopen

import pytest
from tests.support.admin.issuer import IssuedCluster, free_address, issued_cluster, wait_for

from agent_consensus import PermitClient
from replication._util.files import write_private
from replication.admin.enrollment import ca
from replication.admin.issuer.directory import IssuerDirectory
from replication.admin.local.local_cluster import sidecar_address
from replication.api.client import Client, ClientConfig
from replication.errors import PermitError, UnauthenticatedError, UnavailableError
from replication.protocol.crypto import pki
from replication.protocol.crypto.roles import Identity, Role

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

VOTERS = ("node-1", "node-2", "node-3", "node-4")
CLIENTS = ("crew", "alice", "publisher", "fence")
SHORT_LIFETIME = "27s"
"""A renewal has 8 seconds to reach every connection, which is enough on a busy machine."""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[IssuedCluster]:
    with issued_cluster(tmp_path_factory.mktemp("renewal"), executors=["fence"]) as cluster:
        directory = cluster.client("enforcer", "crew", ["crew"])
        cluster.start("sidecar", "sidecar", "--dir", directory, "--agent", f"crew={sidecar_address(directory)}")
        cluster.client("operator", "alice")
        cluster.client("viewer", "publisher")
        yield cluster


def certificate(cluster: IssuedCluster, name: str) -> bytes:
    files = [file for file in (cluster.root / name).rglob("*.crt") if file.name != "ca.crt"]
    return files[0].read_bytes()


def renew(cluster: IssuedCluster, *names: str) -> None:
    for name in names:
        ca.renew_through_issuer(cluster.root / name)


def has_expired(pem: bytes) -> bool:
    return time.time() > pki.expiry(pem).timestamp() + 2  # A node closes the connections within 2 seconds.


def wait_until_loaded(cluster: IssuedCluster, message: str, step: Callable[[str], object]) -> None:
    """Run a step for each node, and wait until each node logs `message` again."""
    before = {voter: cluster.log(voter).count(message) for voter in VOTERS}
    for voter in VOTERS:
        step(voter)
    wait_for(lambda: all(cluster.log(voter).count(message) > before[voter] for voter in VOTERS), message)


def is_granted(permits: PermitClient) -> bool:
    try:
        permits.permit("crew", "read_file", {})
    except PermitError:
        return False
    return True


@contextmanager
def permit_load(directory: Path) -> Iterator[None]:
    """Request permits from several threads during the block, and fail if any request is refused."""
    stopped = threading.Event()

    def request() -> int:
        count = 0
        while not stopped.wait(0.005):
            permits.permit("crew", "read_file", {"count": count})
            count += 1
        permits.permit("crew", "read_file", {})
        return count

    permits = PermitClient(sidecar_address(directory))
    with ThreadPoolExecutor(3) as threads:
        wait_for(lambda: is_granted(permits), "the first permit")
        workers = [threads.submit(request) for _ in range(3)]
        try:
            yield
        finally:
            stopped.set()
        assert all(worker.result() for worker in workers)


def rotate_issuer(cluster: IssuedCluster) -> None:
    cluster.run("admin", "issuer", "rotate", "--ca-dir", cluster.ca_dir)
    cluster.start_issuer()  # The service would switch within a second, which the test cannot observe.


def test_revoking_the_intermediate_rejects_the_attacker_and_renews_every_host(cluster: IssuedCluster) -> None:
    directory = cluster.root / "alice"
    config = ClientConfig.from_directory(directory)
    stolen = IssuerDirectory(cluster.issuer_dir).intermediate()
    forged, key = stolen.issue(Identity(pki.identity_from_certificate(config.certificate).cluster, Role.ADMIN, "eve"))
    old_chain = cluster.root / "old-chain.crt"
    old_chain.write_bytes(config.certificate)
    permits = PermitClient(sidecar_address(cluster.root / "crew"))
    with Client(replace(config, certificate=forged, private_key=key)) as attacker:
        assert attacker.status()
        wait_for(lambda: is_granted(permits), "a permit")
        rotate_issuer(cluster)
        wait_until_loaded(
            cluster,
            "reloaded the TLS certificate",
            lambda voter: cluster.run("admin", "certs", "revoke", cluster.root / voter, old_chain, "--intermediate"),
        )
        for voter in VOTERS:
            with pytest.raises(UnauthenticatedError):
                attacker.status(node=voter)
        wait_for(lambda: is_granted(permits), "the enforcer to renew its certificate by itself")
    renew(cluster, "alice", "publisher", "fence")
    cluster.wait_until_ready(*VOTERS)


def test_root_rotation_with_an_issuer_refuses_no_permit(cluster: IssuedCluster) -> None:
    online = (*VOTERS, "crew", "alice")
    with permit_load(cluster.root / "crew"), Client.from_directory(cluster.root / "alice") as alice:
        alice.status()
        bundle = ca.rotate(cluster.ca_dir)
        for name in online[4:]:
            ca.trust(cluster.root / name, bundle)
        wait_until_loaded(cluster, "reloaded trusted CAs: 2", lambda voter: ca.trust(cluster.root / voter, bundle))
        rotate_issuer(cluster)
        renew(cluster, *online[4:])
        wait_until_loaded(cluster, "reloaded the TLS certificate", lambda voter: renew(cluster, voter))
        ca.rotate(cluster.ca_dir, finish=True)
        for name in CLIENTS:  # The publisher and the executor missed the earlier steps.
            ca.trust(cluster.root / name, bundle)
        wait_until_loaded(cluster, "reloaded trusted CAs: 1", lambda voter: ca.trust(cluster.root / voter, bundle))
        assert all(alice.status(node=voter) for voter in VOTERS)
    for name in (*VOTERS, *CLIENTS):
        assert pki.issuing_ca(certificate(cluster, name), bundle.read_bytes())


def test_node_with_mismatched_key_waits_for_the_issuer_and_keeps_its_membership(cluster: IssuedCluster) -> None:
    cluster.stop("issuer")
    cluster.stop("node-4")
    write_private(cluster.root / "node-4" / "tls" / "node.key", pki.create_csr("lost")[1])
    cluster.start("node-4", "node", "run", "--node-dir", cluster.root / "node-4")
    wait_for(lambda: "waiting for the issuer" in cluster.log("node-4"), "node-4 to report the wait")
    cluster.start_issuer()
    cluster.wait_until_ready("node-4")


def test_short_lifetimes_fail_no_permit_or_stream_and_an_expired_node_recovers(cluster: IssuedCluster) -> None:
    """node-4 is down, so a single failed stream to any other voter refuses a permit."""
    root = cluster.root
    metrics = free_address()
    cluster.stop("node-4")
    cluster.start("publisher", "service", "publish", root / "www", "--dir", root / "publisher", "--metrics", metrics)
    executor = cluster.start("fence", "service", "execute", "--node-dir", root / "fence", "--command", "true")
    sleeper = cluster.client("viewer", "sleeper")
    cluster.start_issuer("--lifetime", SHORT_LIFETIME)
    with Client.from_directory(root / "alice") as alice:
        renew(cluster, "sleeper", *VOTERS, *CLIENTS)
        first = {name: certificate(cluster, name) for name in (*VOTERS, *CLIENTS)}
        with permit_load(root / "crew"):
            entries = alice.watch()
            assert next(entries).sequence == 0
            wait_for(lambda: all(map(has_expired, first.values())), "the first certificates to expire")
            proposal = alice.propose("terminate", "crew/agent-7")
            assert any(entry.proposal_id == proposal.id for entry in entries)
        assert [name for name in first if certificate(cluster, name) == first[name]] == ["node-4"]
        cluster.approve(proposal.id, *VOTERS[:3])
        wait_for(lambda: alice.get_proposal(proposal.id).status == "executed", "the executor's receipt")
    assert executor.poll() is None
    with urlopen(f"http://{metrics}/metrics") as response:
        assert b"acp_tls_renewal_failing 0.0" in response.read()
    with urlopen(f"http://{metrics}/healthz") as response:
        assert response.read() == b"ok\n"

    cluster.stop("issuer")
    node_dir = root / "node-4"
    cluster.run("node", "backup", root / "stopped.backup", "--node-dir", node_dir, "--data-only")
    cluster.run("join", cluster.tokens["node-4"], "--dir", node_dir)  # A container does this at every start.
    cluster.start_node("node-4")
    cluster.run("node", "backup", root / "running.backup", "--node-dir", node_dir, "--data-only")
    doctor = ("doctor", "--node-dir", node_dir)
    wait_for(lambda: "cannot renew itself" in cluster.run(*doctor, check=False).stdout, "the doctor's finding")
    assert cluster.run("node", "health", "--service=ready", "--node-dir", node_dir, check=False).code != 0
    assert f"The issuer at {cluster.address} cannot be reached" in cluster.log("node-4")
    with Client(ClientConfig.from_directory(sleeper), rounds=1) as client:
        with pytest.raises(UnavailableError) as caught:
            client.status()
        assert caught.value.reason == "RENEWAL_FAILED"
        cluster.start_issuer()
        cluster.wait_until_ready(*VOTERS)
        wait_for(lambda: len(client.survey()) == 4, "the expired client to recover")
        assert client.epoch().number == 0
