"""`acp doctor` on a real cluster: well, without its coordinator, without a quorum, with careless files."""

from __future__ import annotations

import shutil

import pytest
from tests.e2e.conftest import MakeCluster
from tests.support.real_cluster import Answer, Cluster, until

from replication.cli.main import ExitCode
from replication.client import merge

pytestmark = pytest.mark.cluster


def test_the_doctor_sees_what_happens(make_cluster: MakeCluster) -> None:
    cluster = make_cluster()
    cluster.settle()
    well = until(lambda: finds_nothing(cluster), "nothing is wrong")
    assert (well.out, "4 nodes answered" in well.err) == ("", True)

    leader = cluster.coordinator()
    other = next(node for node in cluster.ids if node != leader)
    cluster.kill(leader)
    hurt = cluster.acp("doctor", "--json")
    assert hurt.code == ExitCode.CONFLICT
    assert any(
        (item["severity"], item["subject"]) == ("warning", leader) and "nothing listens at" in item["what"]
        for item in hurt.json
    )
    with cluster.client() as client:
        client.survey()
        cluster.kill(other)
        picture = merge(client.survey(up_to_date=True))
        assert not picture.can_decide, "the others take it for reachable for two seconds more"
    assert "2 of 4 voters reachable: CANNOT DECIDE" in cluster.acp("status").out
    assert cluster.acp("doctor", "--json", "--timeout", "8").code == ExitCode.CONFLICT
    cluster.start_one(leader)
    cluster.start_one(other)
    until(lambda: finds_nothing(cluster), "both are back, and sign")

    keys = [cluster.node_dir(leader) / "tls" / "node.key", cluster.node_dir(leader) / "keys" / "signing.pem"]
    keys += [cluster.directory / "ca" / "ca.key", cluster.directory / "clients" / "viewer.key"]
    for key in keys:
        key.chmod(0o644)

    def careless() -> bool:
        found = {(item["severity"], item["subject"]) for item in cluster.acp("doctor", "--json").json}
        return found == {("critical", str(key)) for key in keys}

    until(careless, "these keys are found, and nothing else")


def test_a_shorter_record_that_is_another_one_is_found(make_cluster: MakeCluster) -> None:
    """The same voters live twice: one of them comes back with the shorter record of the other life."""
    cluster = make_cluster(approving=True, start=False)
    lives = cluster.directory.parent
    node_dirs = {node: cluster.node_dir(node) / "data" for node in cluster.ids}
    for node, data in node_dirs.items():
        shutil.copytree(data, lives / f"new-{node}")
    cluster.start()
    cluster.decide("one-life")
    cluster.settle()
    cluster.local.stop()
    other_life = node_dirs["node-4"].rename(lives / "other-life")
    for node, data in node_dirs.items():
        shutil.rmtree(data, ignore_errors=True)
        shutil.copytree(lives / f"new-{node}", data)
    cluster.start()
    for number in range(3):
        cluster.decide(f"another-life-{number}")
    cluster.settle()
    cluster.kill("node-4")
    shutil.rmtree(node_dirs["node-4"])
    other_life.rename(node_dirs["node-4"])
    cluster.start_one("node-4")

    def divergence() -> list[str]:
        found = [item["what"] for item in cluster.acp("doctor", "--json").json]
        return [what for what in found if "records diverge" in what and all(node in what for node in node_dirs)]

    (what,) = until(divergence, "the doctor compares the records")
    assert "node-1, node-2, node-3: " in what
    assert "; node-4: " in what


def finds_nothing(cluster: Cluster) -> Answer | None:
    """What the doctor says of a cluster with which nothing is wrong. A node that did not answer in time, on a
    machine that stood still, is a finding.
    """
    answer = cluster.acp("doctor")
    return answer if answer.code == ExitCode.OK else None
