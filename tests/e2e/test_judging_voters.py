"""The report, the session and the console judge five real voters, of which two collude and one fails."""

import pytest
from tests.support.real_cluster import WAIT_SECONDS, until
from tests.support.ui.served_console import served_console

from replication import connect
from replication.api.client import ClientConfig
from replication.policy.settings import PolicyKind, PolicySettings

pytestmark = pytest.mark.cluster

VOTER = """\
def vote(proposal):
    if proposal.target == "broken" and proposal.voter == "node-3":
        raise ConnectionError
    return "reject" if proposal.target.startswith("friend") and proposal.voter > "node-3" else "approve"
"""
TARGETS = [*(f"agent-{number}" for number in range(19)), *(f"friend-{number}" for number in range(6))]


def test_colluding_and_failing_voters_are_named_by_every_interface(make_cluster, tmp_path):
    (tmp_path / "voter.py").write_text(VOTER)
    cluster = make_cluster(nodes=5, policy=PolicySettings(PolicyKind.FILE, str(tmp_path / "voter.py")))
    with connect(cluster.directory) as session:
        assert session.detect_shared_dissent().untested
        client = session.client
        for target in TARGETS:
            client.propose("quarantine", target)
        broken = client.propose("restrict", "broken", deny=["*"], wait_for_decision=True, timeout_seconds=WAIT_SECONDS)
        until(lambda: session.detect_shared_dissent().proposals == len(TARGETS), "all votes are in the audit log")
        until(lambda: client.failed_votes("node-3"))
        [pair] = session.detect_shared_dissent().pairs
        assert (pair.voters, pair.shared) == (("node-4", "node-5"), 6)

    with served_console(ClientConfig.from_directory(cluster.directory)) as console:
        visitor = console.visitor()
        page = until(lambda: "dissent together" in (text := visitor.request("/cluster").text) and text)
        assert (page.count("dissent together"), "node-4 and node-5 dissent" in page, "6 of 25" in page) == (
            1,
            True,
            True,
        )

    cluster.kill("node-2")
    (tmp_path / "labels.csv").write_text(f"prop-0025,approve\n{broken.id},reject\n")
    report = cluster.acp("audit", "report", "--json", "--labels", str(tmp_path / "labels.csv")).json
    assert [voter["failures"] for voter in report["voters"]] == [0, None, 1, 0, 0]
    assert [voter["wrong_rejections"] for voter in report["voters"]] == [0, 0, 0, 1, 1]
    assert [item["id"] for item in report["wrong_decisions"]] == [broken.id]
    assert report["shared_dissent"]["pairs"][0]["p_value"] == pair.p_value
    filtered = cluster.acp("audit", "report", "--json", "--action", "quarantine").json
    assert filtered["voters"][2]["failures"] == 0
