"""`acp join` with a real issuer and real nodes: founding, later hosts, replacement and rotation."""

from __future__ import annotations

import datetime as dt
import re
import shutil
import signal
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.support.admin.issuer import SECONDS, IssuedCluster, free_address, issued_cluster, issuer_of, wait_for

from agent_consensus import PermitClient
from replication.admin.enrollment.provision import provision_cluster
from replication.admin.issuer.tokens import parse_token
from replication.cli.common.main import ExitCode
from replication.node.setup.config import read_config
from replication.protocol.crypto import pki

FOUNDERS = ("node-1", "node-2", "node-3", "node-4")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[IssuedCluster]:
    with issued_cluster(tmp_path_factory.mktemp("join"), executors=["executor-1"]) as founded:
        yield founded


def members(cluster: IssuedCluster, kind: str = "voters") -> dict[str, str]:
    """Return the key of each member, as a client that has just joined sees it."""
    listing = cluster.json("admin", "voters", "list", "--dir", cluster.issuer_dir, "--timeout", SECONDS / 2)
    return {member["id"]: member["public_key"] for member in listing.get(kind, ())}


def require_permit(cluster: IssuedCluster, name: str) -> None:
    """Join as an agent host, and get a permit through a sidecar that has no option but its directory."""
    directory = cluster.client("enforcer", name, ["crew"])
    address = free_address()
    cluster.start(name, "sidecar", "--dir", directory, "--listen", address, "--agent", "crew")
    wait_for(lambda: "is up to date" in cluster.log(name), "the status list")
    client = PermitClient(address)
    client.permit("crew", "read_file", {"path": "a"})
    cluster.stop(name)


@pytest.mark.slow
def test_join_founders_get_one_genesis_file_and_print_its_id(cluster: IssuedCluster) -> None:
    cluster_id = cluster.json("admin", "issuer", "list")["cluster_id"]

    assert all(f"Cluster ID: {cluster_id}" in cluster.log(f"join-{name}") for name in (*FOUNDERS, "executor-1"))
    assert tuple(members(cluster)) == FOUNDERS
    assert tuple(members(cluster, "executors")) == ("executor-1",)


def test_join_agent_host_gets_permits(cluster: IssuedCluster) -> None:
    require_permit(cluster, "crew-host")


@pytest.mark.slow
def test_join_lost_volume_needs_only_readmit_and_votes(cluster: IssuedCluster) -> None:
    old_key = members(cluster)["node-4"]
    directory = cluster.root / "node-4"
    cluster.stop("node-4")
    shutil.rmtree(directory)

    options = ("--dir", directory, *cluster.node_options("node-4"), "--wait")
    cluster_id = re.findall(r"Cluster ID: (\w+)", cluster.log("join-node-1"))[0]
    process = cluster.start("again", "join", cluster.tokens["node-4"], *options, "--cluster-id", cluster_id)
    command = wait_for(
        lambda: re.search(r"acp (admin issuer readmit \S+ --key \w{64})", cluster.log("again")), "a hint"
    )
    cluster.run(*command[1].split())
    assert process.wait(SECONDS) == 0

    log = cluster.log("again")
    proposal_id, key = re.findall(r"proposed it as (\S+)\.\nKey: (\S+)", log)[0]
    assert log.count("readmit") == 1
    assert "compromised" not in log
    assert key in cluster.run("show", proposal_id, "--node-dir", cluster.root / "node-1").stdout
    assert members(cluster)["node-4"] == old_key

    cluster.start_node("node-4")
    cluster.approve(proposal_id, *FOUNDERS[:3])
    cluster.wait_until_ready("node-4")
    assert members(cluster)["node-4"] != old_key
    assert read_config(directory / "config.toml").policy.kind == "file"


@pytest.mark.slow
def test_join_replaced_executor_is_removed_and_then_added(cluster: IssuedCluster) -> None:
    old_key = members(cluster, "executors")["executor-1"]
    token = cluster.token("executor", "executor-1", "--replace")

    process = cluster.start("executor", "join", token, "--dir", cluster.root / "executor-new")
    removal = wait_for(lambda: re.search(r"approve (prop-\d+), which removes", cluster.log("executor")), "the removal")
    cluster.approve(removal[1], *FOUNDERS[:3])
    assert process.wait(SECONDS) == 0, cluster.log("executor")
    cluster.approve(re.findall(r"proposed it as (\S+)\.", cluster.log("executor"))[0], *FOUNDERS[:3])

    wait_for(lambda: members(cluster, "executors").get("executor-1", old_key) != old_key, "the new executor")


@pytest.mark.slow
def test_rejoin_of_sitting_voter_after_stolen_replacement_token_supersedes_only_the_thief(
    cluster: IssuedCluster,
) -> None:
    thief = cluster.root / "thief"
    token = cluster.token("node", "node-2", "--replace")
    stolen = cluster.json("join", token, "--dir", thief, "--address", "127.0.0.1:9", "--policy", "manual")
    for voter in FOUNDERS[:3]:
        cluster.run("vote", stolen["proposal_id"], "reject", "--node-dir", cluster.root / voter, check=False)

    cluster.run("join", cluster.token("node", "node-2", "--replace"), "--dir", cluster.root / "node-2", "--rejoin")

    superseded = cluster.json("admin", "issuer", "list")["superseded_certificates"]["node-2"]
    assert superseded == [pki.fingerprint((thief / "tls" / "node.crt").read_bytes()).hex()]
    assert cluster.run("admin", "certs", "renew", thief, check=False).code != 0
    cluster.run("admin", "certs", "renew", cluster.root / "node-2")


@pytest.mark.slow
def test_join_replaced_member_renews_until_the_voters_remove_it_and_is_not_proposed_again(
    cluster: IssuedCluster,
) -> None:
    def renews() -> bool:
        return cluster.run("admin", "certs", "renew", cluster.root / "sitting", check=False).code == 0

    def join(token: str, host: str) -> str:
        return str(cluster.json("join", token, "--dir", cluster.root / host)["proposal_id"])

    token = cluster.token("executor", "executor-2")
    cluster.approve(join(token, "sitting"), *FOUNDERS[:3])
    wait_for(lambda: "executor-2" in members(cluster, "executors"), "the executor")
    token = cluster.token("executor", "executor-2", "--replace")
    process = cluster.start("successor", "join", token, "--dir", cluster.root / "successor")
    removal = wait_for(lambda: re.search(r"approve (prop-\d+), which removes", cluster.log("successor")), "the removal")
    assert renews()
    assert "executor-2" not in cluster.json("admin", "issuer", "list")["superseded_certificates"]

    cluster.approve(removal[1], *FOUNDERS[:3])
    assert process.wait(SECONDS) == 0
    assert not renews()
    assert len(cluster.json("admin", "issuer", "list")["superseded_certificates"]["executor-2"]) == 2

    cluster.approve(re.findall(r"proposed it as (\S+)\.", cluster.log("successor"))[0], *FOUNDERS[:3])
    wait_for(lambda: "executor-2" in members(cluster, "executors"), "the successor")
    proposed = cluster.run("admin", "voters", "remove", "executor-2", "--node-dir", cluster.root / "node-1", "--json")
    cluster.approve(re.findall(r"prop-\d+", proposed.stdout)[0], *FOUNDERS[:3])
    rejoin = ("join", token, "--dir", cluster.root / "successor", "--rejoin")
    wait_for(lambda: "[JOIN_CONFLICT]" in cluster.run(*rejoin, check=False).stderr, "the refusal")


@pytest.mark.slow
def test_join_repeated_by_a_candidate_makes_one_proposal_and_none_after_a_rejection(cluster: IssuedCluster) -> None:
    proposal_id = cluster.join("node", "node-9")["proposal_id"]
    rejoin = ("join", cluster.tokens["node-9"], "--dir", cluster.root / "node-9", "--rejoin")
    assert cluster.json(*rejoin)["proposal_id"] == proposal_id
    assert "[JOIN_CONFLICT]" in cluster.run(*rejoin, "--address", free_address(), check=False).stderr

    for voter in FOUNDERS:
        cluster.run("vote", proposal_id, "reject", "--reason", "no", "--node-dir", cluster.root / voter, check=False)

    assert "[JOIN_CONFLICT]" in cluster.run(*rejoin, check=False).stderr
    assert "node-9" not in members(cluster)


@pytest.mark.slow
def test_join_with_the_address_of_a_voter_is_refused_and_keeps_its_token(cluster: IssuedCluster) -> None:
    command = ("join", cluster.token("node", "node-8"), "--dir", cluster.root / "node-8", *cluster.policy)

    refused = cluster.run(*command, "--address", cluster.addresses["node-1"], check=False)
    shutil.rmtree(cluster.root / "node-8")

    assert "[JOIN_CONFLICT]" in refused.stderr
    assert cluster.json(*command, "--address", free_address())["proposal_id"]


@pytest.mark.slow
def test_join_waiting_for_a_token_file_ends_on_sigterm(cluster: IssuedCluster) -> None:
    options = ("--token-file", cluster.root / "missing", "--dir", cluster.root / "waiting", "--wait")
    process = cluster.start("waiting", "join", *options)
    wait_for(lambda: "Waiting" in cluster.log("waiting"), "the wait")

    process.send_signal(signal.SIGTERM)

    assert process.wait(SECONDS) == 130


@pytest.mark.slow
def test_join_after_all_founders_left_and_the_root_was_rotated_succeeds(tmp_path: Path) -> None:
    with issued_cluster(tmp_path, voters=1) as cluster:
        cluster.run("admin", "certs", "rotate", cluster.ca_dir)
        trust = ("admin", "certs", "trust")
        cluster.run(*trust, tmp_path / "node-1", cluster.ca_dir / "ca" / "ca.crt")
        wait_for(lambda: "reloaded trusted CAs: 2" in cluster.log("node-1"), "the node to trust the new root")
        cluster.run("admin", "issuer", "rotate", "--ca-dir", cluster.ca_dir)
        proposal_id = cluster.join("node", "node-2")["proposal_id"]
        assert len(parse_token(cluster.tokens["node-2"]).authorities) == 2
        cluster.start_node("node-2")
        cluster.approve(proposal_id, "node-1")
        cluster.wait_until_ready("node-2")
        removal = cluster.json("admin", "voters", "remove", "node-1", "--node-dir", tmp_path / "node-2")["id"]
        cluster.approve(removal, "node-1", "node-2")
        wait_for(lambda: list(members(cluster)) == ["node-2"], "the removal")
        cluster.stop("node-1")
        cluster.run("admin", "certs", "rotate", cluster.ca_dir, "--finish")
        cluster.run(*trust, tmp_path / "node-2", cluster.ca_dir / "ca" / "ca.crt")
        cluster.run("admin", "issuer", "rotate", "--ca-dir", cluster.ca_dir)

        require_permit(cluster, "late-host")
        joined = cluster.join("node", "node-3")
        cluster.start_node("node-3")
        cluster.approve(joined["proposal_id"], "node-2")
        cluster.wait_until_ready("node-3")

        assert not joined["epoch"].startswith("0:")
        assert len(pki.load_ca_bundle((tmp_path / "node-3" / "tls" / "ca.crt").read_bytes())) == 1
        assert cluster.json("status", "--dir", cluster.client("viewer", "late-viewer"))


@pytest.mark.slow
def test_join_adds_renewal_to_a_node_from_acp_init(tmp_path: Path) -> None:
    genesis = provision_cluster(tmp_path / "c", nodes=1)
    with issuer_of(tmp_path / "c") as cluster:
        node = (tmp_path / "c" / "node-1").rename(cluster.root / "node-1")
        cluster.addresses["node-1"] = genesis.epoch.voters[0].address
        cluster.start_node("node-1")
        assert cluster.run("admin", "certs", "renew", node, check=False).code == ExitCode.USAGE
        token = cluster.token("node", "node-1")

        stranger = cluster.run("join", token, "--dir", tmp_path / "other", *cluster.node_options("node-1"), check=False)
        joined = cluster.json("join", token, "--dir", node)
        first = (node / "tls" / "node.crt").read_bytes()
        cluster.run("admin", "certs", "renew", node)

        assert "[JOIN_CONFLICT]" in stranger.stderr
        assert joined["proposal_id"] is None
        assert (node / "tls" / "node.crt").read_bytes() != first
        assert "[ISSUER_STATE]" in cluster.run("admin", "issuer", "token", "admin", "admin", check=False).stderr
        cluster.wait_until_ready("node-1")


@pytest.mark.slow
def test_cluster_without_its_root_key_admits_hosts_and_renews_certificates(tmp_path: Path) -> None:
    with issued_cluster(tmp_path, voters=1, options=("--lifetime", "15s")) as cluster:
        root_key = (cluster.ca_dir / "ca" / "ca.key").read_bytes()
        cluster.stop("issuer")
        shutil.rmtree(cluster.ca_dir)
        assert not [file for file in tmp_path.rglob("*") if file.is_file() and root_key in file.read_bytes()]
        cluster.start_issuer()

        proposal_id = cluster.join("node", "node-2")["proposal_id"]
        cluster.start_node("node-2")
        cluster.approve(proposal_id, "node-1")
        cluster.wait_until_ready("node-2")
        viewer = cluster.client("viewer", "vera")
        first_expiry = pki.expiry((viewer / "clients" / "viewer.crt").read_bytes())
        wait_for(lambda: dt.datetime.now(dt.UTC) > first_expiry, "the expiry of every host's first certificate")

        assert cluster.json("status", "--dir", viewer)["n"] == 2
        require_permit(cluster, "crew-host")
