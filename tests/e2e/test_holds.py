"""Holds and releases on real nodes, through the command line, the client, a policy and the console."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
from tests.e2e.conftest import MakeCluster
from tests.support.real_cluster import APPROVE_ALL, Cluster, provisioned_cluster, until, wait_for_proposal
from tests.support.ui.served_console import served_console

from replication.api.client import ClientConfig
from replication.api.client.proposals import Proposals
from replication.api.messages.voting import ProposalInfo
from replication.cli.common.main import ExitCode
from replication.consensus.model import Decision
from replication.errors import InvalidArgumentError, RemoteError
from replication.policy.settings import PolicyKind, PolicySettings
from replication.protocol.schema.restrictions import Restriction

pytestmark = pytest.mark.cluster

POLICY = """
[[proposal]]
when = 'action == "release" && released_holds.exists(hold, hold.action == "terminate")'
vote = "reject"
reason = "a terminated agent stays terminated"

[[proposal]]
when = 'target == "aging" && released_holds.exists(hold, hold.age_ms > 0 && hold.age_ms < 600000)'
vote = "reject"
reason = "the hold is too young"
"""


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """Run four nodes that approve everything except the release of a terminated agent."""
    directory = tmp_path_factory.mktemp("holds")
    (directory / "policy.toml").write_text(POLICY + APPROVE_ALL)
    with provisioned_cluster(
        directory / "cluster", policy=PolicySettings(PolicyKind.FILE, str(directory / "policy.toml"))
    ) as running:
        yield running


def test_release_with_keep_option_ends_quarantine_but_keeps_restriction(cluster: Cluster) -> None:
    gate = cluster.start_gate()
    cluster.decide("mover")
    cluster.settle()
    restricted = cluster.acp("propose", "restrict", "mover", "--deny", "shell", "--wait")
    cluster.settle()
    with cluster.client() as client:
        _, restriction = client.holds("mover")
    assert f"acp propose release mover --keep {restriction.proposal_id}" in restricted.out + restricted.err
    until(lambda: len(gate.check("mover").holds) == 2)
    assert gate.check("mover").status == "quarantined"

    assert cluster.acp("propose", "release", "mover", "--keep", restriction.proposal_id, "--wait").code == ExitCode.OK
    until(lambda: gate.check("mover").status == "restricted")
    assert gate.require("mover").restrictions == (Restriction(deny=("shell",)),)


def test_release_with_keep_restrictions_renews_an_older_restriction_first(cluster: Cluster) -> None:
    assert cluster.acp("propose", "restrict", "keeper", "--deny", "shell", "--wait").code == ExitCode.OK
    cluster.decide("keeper")
    assert cluster.acp("propose", "release", "keeper", "--keep-restrictions", "--wait").code == ExitCode.OK
    with cluster.client() as client:
        (kept,) = client.holds("keeper")
        *_, renewal, release = client.list_proposals()
    assert (kept.proposal_id, kept.restriction.deny) == (renewal.id, ("shell",))
    assert renewal.decided_ms <= release.created_ms


def test_policy_input_for_release_lists_affected_holds(cluster: Cluster) -> None:
    quarantine = cluster.decide("ended")
    cluster.decide("ended", "terminate")
    cluster.settle()
    with cluster.client() as client:
        assert client.propose("release", "ended", wait_for_decision=True).decision is Decision.REJECTED
        seen = int(quarantine.id.removeprefix("prop-"))
        assert client.propose("release", "ended", seen=seen, wait_for_decision=True).approved
        assert [hold.action for hold in client.holds("ended")] == ["terminate"]
    policy = cluster.directory.parent / "policy.toml"
    replay = cluster.acp("policy", "test", "--from-cluster", "--last", "2", "--voter", "node-1", str(policy), "--json")
    assert [result["answer"] for result in replay.json["tests"]] == ["reject", "approve"]


def test_policy_input_for_release_has_the_age_of_each_hold(cluster: Cluster) -> None:
    cluster.decide("aging")
    cluster.settle()
    with cluster.client() as client:
        release = client.propose("release", "aging", wait_for_decision=True)
    assert {vote.reason for vote in release.votes} == {"the hold is too young"}
    policy = cluster.directory.parent / "policy.toml"
    replay = cluster.acp("policy", "test", "--from-cluster", "--last", "1", str(policy), "--json")
    assert [result["reason"] for result in replay.json["tests"]] == ["the hold is too young"]


def test_retried_release_does_not_end_newer_hold(cluster: Cluster) -> None:
    """With a new default for `seen`, the retry would end a hold that its caller has never seen."""
    cluster.decide("retried", node="node-1")
    with cluster.client() as client:
        first = client.propose("release", "retried", request_id="once", node="node-1", wait_for_decision=True)
        newer = cluster.decide("retried")
        cluster.settle()
        for node in ("node-1", "node-2"):
            assert client.propose("release", "retried", request_id="once", node=node).id == first.id
        assert [hold.proposal_id for hold in client.holds("retried")] == [newer.id]


def test_release_succeeds_despite_request_id_collision(cluster: Cluster) -> None:
    """Request ids clash only within one proposer, so node-4 must not choose which holds node-1's release ends."""
    cluster.decide("shared-id", node="node-1")
    with cluster.client() as client:
        for node, evidence, seen in (("node-4", {"other": 1}, 0), ("node-1", {"reviewed": 1}, None)):
            client.propose(
                "release", "shared-id", evidence, request_id="incident-42", seen=seen, node=node, wait_for_decision=True
            )
        assert client.holds("shared-id", node="node-1") == ()


@pytest.mark.parametrize("request_id", [None, "chosen-by-the-caller"])
def test_release_does_not_end_hold_approved_while_request_is_in_flight(
    cluster: Cluster, request_id: str | None, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The client chooses `seen` once. Otherwise each of its attempts could become another release."""
    target = f"racing-{request_id}"
    cluster.decide(target, node="node-1")
    send = Proposals.propose

    async def send_late(*arguments: Any, **options: Any) -> ProposalInfo:
        monkeypatch.undo()
        await client._client.propose("restrict", target, deny=["shell"], node="node-1", wait_for_decision=True)
        return await send(*arguments, **options)

    with cluster.client() as client:
        monkeypatch.setattr(Proposals, "propose", send_late)
        client.propose("release", target, request_id=request_id, node="node-1", wait_for_decision=True)
        assert [hold.action for hold in client.holds(target, node="node-1")] == ["restrict"]


@pytest.mark.parametrize("options", [(), ("--seen", "1")])
def test_release_of_agent_without_holds_is_refused_unless_it_may_be_a_retry(
    cluster: Cluster, options: tuple[str, ...]
) -> None:
    cluster.decide("spelled")
    cluster.settle()
    assert cluster.acp("propose", "release", "misspelled", *options).code == ExitCode.USAGE
    result = cluster.acp("propose", "release", "misspelled", f"--request-id=typo-{len(options)}", "--wait")
    assert "Warning: this release ends no holds" in result.out + result.err


def test_deduplicated_release_warns_about_remaining_hold(cluster: Cluster) -> None:
    """A node cannot tell a faulty voter's copy with a lower `seen` from the caller's earlier attempt."""
    hold = cluster.decide("copied")
    cluster.settle()
    request = ("propose", "release", "copied", "--request-id", "predictable", "--wait")
    cluster.acp(*request, "--seen", "0", "--node", "node-4")
    cluster.settle()
    result = cluster.acp(*request, "--node", "node-1")
    assert f"does not end quarantine {hold.id}" in " ".join((result.out + result.err).split())


def test_list_holds_on_node_without_quorum_fails(make_cluster: MakeCluster) -> None:
    """The node's list could be stale, and the client would use that list to propose a release on another node."""
    cluster = make_cluster(start=False)
    cluster.start_node("node-1")
    with cluster.client() as client, pytest.raises(RemoteError) as refused:
        client.holds("agent-7", node="node-1")
    assert refused.value.reason == "NO_QUORUM_OF_NODES"


@pytest.mark.parametrize(
    "arguments",
    [
        ("quarantine", "agent-7", "--seen", "1"),
        ("release", "agent-7", "--keep", "1", "--seen", "1"),
        ("release", "agent-7", "--keep", "9999"),
        ("quarantine", "agent-7", "--keep-restrictions"),
    ],
)
def test_propose_with_misused_release_options_fails(cluster: Cluster, arguments: tuple[str, ...]) -> None:
    assert cluster.acp("propose", *arguments).code == ExitCode.USAGE


def test_propose_rejects_invalid_seen_argument(cluster: Cluster) -> None:
    with cluster.client() as client:
        with pytest.raises(InvalidArgumentError) as misplaced:
            client.propose("quarantine", "agent-7", seen=1)
        with pytest.raises(RemoteError) as too_high:
            client.propose("release", "agent-7", seen=9_999, node="node-1")
    assert (misplaced.value.reason, too_high.value.reason) == ("INVALID_ARGUMENT", "SEEN_TOO_HIGH")
    assert list(dict(misplaced.value.fields)) == ["seen"]


def test_pending_release_shows_which_holds_it_would_end(manual_cluster: Cluster) -> None:
    with manual_cluster.client() as client:
        older = client.propose("quarantine", "crew/1", node="node-1")
        release = client.propose("release", "crew/1", node="node-1")
        newer = client.propose("terminate", "crew/1", node="node-1")
        parent = client.propose("restrict", "crew", deny=["shell"], node="node-1")
        manual_cluster.settle()
        shown = client.get_proposal(release.id)
        assert [(hold.proposal_id, hold.pending) for hold in shown.ends] == [(older.id, True)]
        assert [hold.proposal_id for hold in shown.remaining] == [newer.id, parent.id]
        assert f"quarantine {older.id} (pending)" in manual_cluster.acp("show", release.id).out

        with served_console(ClientConfig.from_directory(manual_cluster.directory), "node-2") as served:
            page = served.visitor().request(f"/proposals/{release.id}").text
        ends, remains = page.split("Holds that this release ends")[1].split("Holds that remain")
        assert (older.id in ends, newer.id in ends, newer.id in remains) == (True, False, True)

        for node in ("node-1", "node-2", "node-3"):
            wait_for_proposal(client, release, node)
            client.vote(release.id, "approve", node=node)
        manual_cluster.settle()
        tallies = [client.get_proposal(proposal.id).tally for proposal in (older, newer)]
        assert [tally and tally.cause for tally in tallies] == ["released", None]
