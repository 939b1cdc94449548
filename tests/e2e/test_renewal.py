"""Transport certificates, and their authority, are renewed while clients go on deciding."""

from __future__ import annotations

import datetime as dt
import signal
import time
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest
from tests.e2e.conftest import MakeCluster
from tests.support.real_cluster import Cluster, until

from replication._util.files import read_private, write_private
from replication.admin.ca import renew_clients, rotate, trust
from replication.admin.enrollment import finish, renew, sign
from replication.admin.health import ask_health
from replication.cli.main import ExitCode
from replication.client import Client, open_directory
from replication.client.errors import UnauthenticatedError, UnavailableError
from replication.crypto.roles import Role
from replication.node.directory import check_node_dir

pytestmark = pytest.mark.cluster

OLD_SECONDS = 10.0
"""How long the certificates are good that run out; longer on a slow machine."""

RENEWED = "certificate is renewed"


def reload(cluster: Cluster, voter: str, words: str, step: Callable[[], object]) -> None:
    """Take a step, and have the node read its files again, until its log has the words once more."""
    before = cluster.log(voter).count(words)
    step()
    cluster.signal(voter, signal.SIGHUP)
    until(lambda: cluster.log(voter).count(words) > before, f"{words} at {voter}")


def test_all_certificates_are_renewed_without_downtime(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(approving=True, start=False)
    began = time.monotonic()
    cluster.start()
    seconds = max(OLD_SECONDS, 4 * (time.monotonic() - began))
    first = dt.datetime.now(dt.UTC)
    expiry = first.replace(microsecond=0) + dt.timedelta(seconds=seconds)

    def shorten(voter: str) -> None:
        """A certificate that soon runs out."""
        certificate, key = cluster.issue(Role.NODE, voter, days=seconds / 86_400, not_before=first)
        (cluster.node_dir(voter) / "tls" / "node.crt").write_bytes(certificate)
        write_private(cluster.node_dir(voter) / "tls" / "node.key", key)

    for voter in cluster.ids:
        reload(cluster, voter, RENEWED, lambda: shorten(voter))  # noqa: B023
    cluster.settle()
    old = {voter: (cluster.node_dir(voter) / "tls" / "node.crt").read_bytes() for voter in cluster.ids}
    old_key = read_private(cluster.node_dir("node-1") / "tls" / "node.key")
    # By the program, which has the node find out by itself; the others by a signal.
    answer = cluster.acp("certs", "renew", str(cluster.node_dir("node-1")), "--authority", str(cluster.directory))
    assert answer.code == ExitCode.OK, answer.err
    cluster.decide()
    for voter in cluster.ids[1:]:
        _, bundle = sign(cluster.directory, renew(cluster.node_dir(voter)), Role.NODE)
        reload(cluster, voter, RENEWED, lambda: finish(cluster.node_dir(voter), bundle))  # noqa: B023
        cluster.decide()
    until(lambda: cluster.log("node-1").count(RENEWED) == 2)
    while dt.datetime.now(dt.UTC) <= expiry + dt.timedelta(seconds=1):
        cluster.decide()
        time.sleep(0.2)  # that others get something done, too
    cluster.decide()
    assert len(cluster.settle().answered) == 4
    for voter in cluster.ids:
        assert "level=error" not in cluster.log(voter)
        assert (cluster.node_dir(voter) / "tls" / "node.crt").read_bytes() != old[voter]
    # The old certificate opens nothing any more: other nodes refuse it, and its own does not start with it.
    other = check_node_dir(cluster.node_dir("node-2"))
    assert ask_health(other, "", 5.0) == "SERVING"
    stale = replace(other, tls=replace(other.tls, certificate=old["node-1"], key=old_key))
    assert ask_health(stale, "", 2.0) in ("UNAVAILABLE", "DEADLINE_EXCEEDED", "UNAUTHENTICATED")
    cluster.stop("node-1")
    (cluster.node_dir("node-1") / "tls" / "node.crt").write_bytes(old["node-1"])
    cluster.start_one("node-1")
    assert cluster.wait_for_end("node-1") == ExitCode.OPERATOR
    assert "expired" in cluster.log("node-1")


def test_the_authority_is_replaced_without_downtime(make_cluster: MakeCluster) -> None:
    """Its key was stolen: in the end, what the thief issues opens nothing."""
    cluster = make_cluster(approving=True)
    directory = cluster.directory
    authority = (directory / "ca" / "ca.crt").read_bytes()
    (forged, key) = cluster.issue(Role.ADMIN, "thief")

    def everywhere(step: Callable[[Path], object], words: str) -> None:
        """Each node in turn takes a step while the cluster decides."""
        for voter in cluster.ids:
            reload(cluster, voter, words, lambda: step(cluster.node_dir(voter)))  # noqa: B023
            cluster.decide()  # by a client that trusts what the directory trusts

    thief = replace(open_directory(directory), certificate=forged, private_key=key, authority=authority)
    connected = Client(thief)
    until(lambda: len(connected.survey()) == 4, "before, the thief is anybody")
    file = rotate(directory)
    everywhere(lambda node_dir: trust(node_dir, file), "authorities that are trusted from now on: 2")
    everywhere(lambda node_dir: finish(node_dir, sign(directory, renew(node_dir), Role.NODE)[1]), RENEWED)
    renew_clients(directory, 1)
    rotate(directory, finish=True)
    everywhere(lambda node_dir: trust(node_dir, file), "authorities that are trusted from now on: 1")
    assert len(cluster.settle().answered) == 4
    both = authority + (directory / "ca" / "ca.crt").read_bytes()  # they need not refuse the nodes
    with cluster.client() as honest, Client(replace(thief, authority=both)) as caught:
        until(lambda: len(honest.survey()) == 4)
        assert caught.survey() == {}
        with connected:
            assert connected.survey() == {}, "connections from before open nothing either"
    assert not any("level=error" in cluster.log(voter) for voter in cluster.ids)
    cluster.stop("node-1")
    cluster.start_one("node-1")
    cluster.verify()  # a node starts with it, too


def test_a_refused_certificate_opens_nothing_and_its_streams_end(make_cluster: MakeCluster) -> None:
    """An operator's key was stolen. Nobody else needs a new certificate."""
    cluster = make_cluster()
    stolen = str(cluster.directory / "clients" / "operator.crt")
    with cluster.client("operator") as thief, cluster.client() as admin:
        proposal = thief.propose("release", "agent-7")
        watching = [thief.watch(node=voter) for voter in cluster.ids]
        assert [next(entries).sequence for entries in watching] == [0] * 4
        for voter in cluster.ids:
            assert cluster.acp("certs", "refuse", str(cluster.node_dir(voter)), stolen).code == 0
            until(lambda: "refused from now on: 1" in cluster.log(voter), f"{voter} has read it")  # noqa: B023
        for voter, entries in zip(cluster.ids, watching, strict=True):
            with pytest.raises((UnauthenticatedError, UnavailableError)):
                list(entries)  # the node may hang up before it has said why
            with pytest.raises(UnauthenticatedError) as caught:
                thief.status(node=voter)
            assert caught.value.reason == "CERTIFICATE_REFUSED"
        with pytest.raises(UnauthenticatedError):
            thief.vote(proposal.id, "approve", node="node-1")
        assert admin.vote(proposal.id, "reject", node="node-1").vote_of("node-1")
