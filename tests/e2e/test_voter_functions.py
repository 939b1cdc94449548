"""Voter functions on real nodes: slow ones, failing ones, and ones that try to keep an agent running."""

from __future__ import annotations

import signal
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from itertools import count
from pathlib import Path

import pytest
from tests.support.protocol.approvers import Phone
from tests.support.real_cluster import Cluster, provisioned_cluster, until, wait_for_proposal

from agent_consensus.results import AgentStatus
from replication._util.codec import encode
from replication.admin.enrollment.enroll import DEFAULT_RULES
from replication.admin.enrollment.provision import parse_policy
from replication.api.client import Client
from replication.api.client.session import connect
from replication.api.messages.voting import ProposalInfo
from replication.cli.common.main import ExitCode
from replication.consensus import ConsensusProtocol
from replication.consensus.approval import ApprovalRules
from replication.enforcer.gate.gate import Gate
from replication.errors import PermitDeniedError, PermitPendingError
from replication.node.runtime.policy_queue import DEFAULT_CONCURRENCY
from replication.policy.settings import PolicyKind, PolicySettings
from replication.protocol.schema.proposals import STOP_PREFIX

pytestmark = pytest.mark.cluster

POLICY = """\
user = "trusted"
system = "trusted"
history = "complete"
protected_paths = ["/srv/keys"]
quarantine.threshold = 2
tools.note.reads = true

[voter]
entry = "scripted_voter:vote"
timeout_seconds = {timeout_seconds}
"""

VOTER = '''\
"""The target's first word selects the behavior. The evidence names the files through which a test steers it."""
import asyncio, os, time
from pathlib import Path

async def wait_for(path):
    while not os.path.exists(path):
        await asyncio.sleep(0.02)

async def dissent_later(proposal):
    await wait_for(proposal.evidence["decided"])
    return proposal.evidence[proposal.voter], "on second thought"

def vote(proposal):
    behavior = proposal.target.partition("-")[0]
    with open({calls!r}, "a") as calls:
        print(proposal.voter, proposal.target, file=calls)
    if behavior == "slow":
        return dissent_later(proposal) if proposal.voter == "node-4" else proposal.evidence[proposal.voter]
    if behavior == "once":
        time.sleep(0.12 * (proposal.target[-1] in "05"))  # This answer misses its block.
        return "approve", f"{{proposal.is_replay}} {{proposal.digest}}"
    if behavior == "stuck":
        return asyncio.sleep(3600)
    if behavior == "outage" and not os.path.exists(proposal.evidence["restored"]):
        if proposal.voter == "node-1":
            os._exit(3)
        if proposal.voter == "node-2":
            time.sleep(3600)
        if proposal.voter == "node-3":
            return True
        raise ConnectionError(proposal.evidence["secret"])
    if behavior == "hang":
        time.sleep(3600)
    return {{"outage": "approve", "unsure": None}}.get(behavior, "reject")
'''

_numbers = count()


def write_policy(directory: Path, timeout_seconds: int) -> str:
    (directory / "scripted_voter.py").write_text(VOTER.format(calls=str(directory / "calls.txt")))
    (directory / "policy.toml").write_text(POLICY.format(timeout_seconds=timeout_seconds))
    return str(directory / "policy.toml")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    directory = tmp_path_factory.mktemp("voters")
    policy = PolicySettings(PolicyKind.FILE, write_policy(directory, 600))
    with provisioned_cluster(directory / "c", policy=policy) as started:
        started.start_gate()
        yield started


@pytest.fixture
def client(cluster: Cluster) -> Iterator[Client]:
    with cluster.client() as opened:
        yield opened


def reload(cluster: Cluster, timeout_seconds: int) -> None:
    write_policy(cluster.directory.parent, timeout_seconds)
    result = cluster.acp("policy", "reload")
    assert result.code == ExitCode.OK, result


def callers(cluster: Cluster, target: str) -> list[str]:
    """Return the voter of each call of the function for a target."""
    file = cluster.directory.parent / "calls.txt"
    calls = (line.split() for line in (file.read_text().splitlines() if file.exists() else ()))
    return sorted(voter for voter, called in calls if called == target)


def with_all_votes(client: Client, proposal_id: str) -> ProposalInfo:
    def complete() -> ProposalInfo | None:
        proposal = client.get_proposal(proposal_id)
        return proposal if len(proposal.votes + proposal.late_votes) == 4 else None

    proposal: ProposalInfo = until(complete, f"{proposal_id} has four votes")
    return proposal


def test_cluster_with_slow_voter_has_the_history_agreement_and_blocs_of_the_library(
    cluster: Cluster, client: Client, tmp_path: Path
) -> None:
    library = ConsensusProtocol(cluster.ids)
    decided = tmp_path / "decided"
    ids = []
    for number in range(10):
        value = "reject" if number % 3 == 0 else "approve"
        votes = {**dict.fromkeys(cluster.ids, value), "node-4": "abstain" if number == 9 else "reject"}
        evidence = {**votes, "decided": str(decided)}
        ids.append(client.propose("quarantine", f"slow-{number}", evidence, wait_for_decision=True).id)
        local = library.propose("node-1", "quarantine", f"slow-{number}")
        for voter, vote in votes.items():
            library.vote(local, voter, vote, "on second thought" if voter == "node-4" else "decided by policy")
        library.tally(local)
    certificate = client.certificate(ids[1]).report
    with connect(cluster.directory) as session:
        assert [len(proposal.votes) for proposal in session.list_proposals()] == [3] * 10
        decided.touch()
        for proposal_id in ids:
            assert [(vote.voter_id, vote.late) for vote in with_all_votes(client, proposal_id).late_votes] == [
                ("node-4", True)
            ]
        cluster.verify()
        assert [len(proposal.votes) for proposal in session.list_proposals()] == [4] * 10
        for voter in cluster.ids:
            histories = (
                [(name, vote.value, vote.reason) for name, vote in source.get_voter_history(voter)]
                for source in (session, library)
            )
            assert next(histories) == next(histories)
        assert session.voter_agreement_matrix() == library.voter_agreement_matrix()
        assert session.detect_voting_blocs() == library.detect_voting_blocs() == [["node-1", "node-2", "node-3"]]
    assert client.certificate(ids[1]).report == certificate
    assert "Rejected (late)" in cluster.acp("show", ids[1]).out
    assert cluster.acp("vote", ids[1], "approve", "--node", "node-4", "--yes").code != ExitCode.OK


def test_function_is_asked_once_although_its_approval_misses_the_block_or_a_client_retries(cluster, client):
    def propose(number):
        return client.propose(
            "quarantine", f"once-{number // 2}", request_id=f"once-{number // 2}", node=nodes[number % 2]
        )

    nodes = cluster.ids[:2]
    with ThreadPoolExecutor(2) as threads:
        ids = {proposal.id for proposal in threads.map(propose, range(24))}
    until(lambda: all(client.get_proposal(name).decided for name in ids), "every proposal is decided")
    proposals = [with_all_votes(client, name) for name in ids]
    assert [proposal.approved for proposal in proposals] == [True] * 12
    for proposal in proposals:
        assert callers(cluster, proposal.target) == list(cluster.ids)
        assert {vote.reason for vote in proposal.votes} == {f"False {proposal.digest}"}


def test_human_votes_late_for_a_function_that_has_no_answer(cluster, client):
    votes = {**dict.fromkeys(cluster.ids, "approve"), "node-4": "none", "decided": str(cluster.directory)}
    proposal = client.propose("quarantine", "slow-human", votes, wait_for_decision=True)
    result = cluster.acp("vote", proposal.id, "reject", "--reason", "a false positive", "--node", "node-4", "--yes")
    assert result.code == ExitCode.OK
    assert "It was recorded, but not counted." in result.out + result.err
    voted = client.get_proposal(proposal.id)
    assert (voted.tally, [vote.reason for vote in voted.late_votes]) == (proposal.tally, ["a false positive"])


def test_voter_that_crashes_hangs_or_raises_is_reported_and_votes_after_the_outage(
    cluster: Cluster, client: Client, tmp_path: Path
) -> None:
    reload(cluster, timeout_seconds=1)
    unsure = client.propose("quarantine", "unsure-1")
    until(lambda: callers(cluster, "unsure-1") == list(cluster.ids), "every voter has answered")
    evidence = {"restored": str(tmp_path / "restored"), "secret": "a customer's name"}
    proposal = client.propose("quarantine", "outage-1", evidence)
    until(lambda: all(status.policy and status.policy.failed_votes for status in client.survey().values()))
    shown, doctor = (
        " ".join(cluster.acp(*words).out.split()) for words in (("show", proposal.id), ("doctor", "--json"))
    )
    for voter, cause in zip(
        cluster.ids,
        (
            "terminated its worker",
            "did not finish within 1 s",
            "returned an unsupported bool",
            "raised ConnectionError",
        ),
        strict=True,
    ):
        assert f"{voter} Failed the policy {cause}" in shown
        assert f"no vote on {proposal.id}, because the policy {cause}" in doctor
    assert "customer" not in doctor + "".join(map(cluster.log, cluster.ids))

    (tmp_path / "restored").touch()
    until(lambda: client.get_proposal(proposal.id).approved, "the voters have tried again")
    assert callers(cluster, "unsure-1") == list(cluster.ids), "an answer is never retried"
    assert not client.get_proposal(unsure.id).decided
    cluster.stop("node-4")
    cluster.start_node("node-4")
    cluster.wait_until_ready()
    [failure] = client.failed_votes("node-4")
    assert (failure.proposal_id, failure.error.startswith("raised ConnectionError")) == (proposal.id, True)


@pytest.mark.parametrize(
    "source", ["def vote(proposal:", "import no_such_module", "def decide(proposal): ...", "import os; os._exit(1)"]
)
def test_reload_of_unusable_voter_file_leaves_the_running_voter_in_force(
    cluster: Cluster, client: Client, tmp_path: Path, source: str
) -> None:
    (file := tmp_path / "broken_voter.py").write_text(source)
    result = cluster.acp("policy", "reload", "--policy", str(file), "--node", "node-1")
    assert (result.code, "POLICY_INVALID" in result.err) == (ExitCode.OPERATOR, True)
    proposal = client.propose("quarantine", f"other-{next(_numbers)}", wait_for_decision=True)
    assert client.status(node="node-1").policy.voter == "scripted_voter:vote"  # type: ignore[union-attr]
    until(lambda: "node-1" in callers(cluster, proposal.target), "the previous function votes")


def test_client_whose_proposals_hang_the_function_delays_no_other_client(cluster: Cluster, client: Client) -> None:
    reload(cluster, timeout_seconds=600)
    with cluster.client("operator") as attacker:
        for _ in range(DEFAULT_CONCURRENCY + 1):
            attacker.propose("quarantine", "stuck-agent", node="node-1")
    proposal = client.propose("quarantine", f"other-{next(_numbers)}", node="node-1")
    until(lambda: len(callers(cluster, proposal.target)) == 4, "every function has been called")


@pytest.mark.parametrize("behavior", ["reject", "hang"])
def test_hostile_voter_function_delays_no_stop_no_counted_quarantine_and_no_call(
    cluster: Cluster, client: Client, behavior: str
) -> None:
    """A function that hangs has ten minutes, which is longer than any wait of this test."""
    reload(cluster, timeout_seconds=600)
    stopped, counted = f"{behavior}-stopped", f"{behavior}-counted"
    ordinary = client.propose("quarantine", f"{behavior}-other")
    until(lambda: len(set(callers(cluster, ordinary.target))) == 4, "every function has been called")
    gate = Gate.from_directory(cluster.directory)

    with cluster.permits() as permits:
        assert permits.permit(counted, "note", {}, wait=False, messages=[{"role": "user", "content": "Take a note."}])

        def attack() -> bool:
            with pytest.raises(PermitDeniedError):
                permits.permit(counted, "wipe", {"path": f"/srv/keys/{time.time_ns()}"}, wait=False)
            return gate.check(counted).status is AgentStatus.QUARANTINED

        until(attack, "the voters' counts quarantine the agent")

    stop = client.propose("quarantine", stopped, request_id=f"{STOP_PREFIX}{behavior}")
    for node in cluster.ids[:3]:
        assert wait_for_proposal(client, stop, node).vote_of(node) is None
        client.vote(stop.id, "approve", node=node)
    until(lambda: gate.check(stopped).status is AgentStatus.QUARANTINED, "the stop is in force")
    assert callers(cluster, stopped) == callers(cluster, counted) == []


def test_voter_function_that_hangs_delays_no_call_that_approvers_have_approved(
    tmp_path: Path,
) -> None:
    """A voter that has missed a call evaluates it before it follows the approvers, and must use another worker."""
    rules = replace(DEFAULT_RULES, approval=ApprovalRules(groups={"oncall": frozenset({"@anna", "@bob"})}))
    policy = parse_policy(write_policy(tmp_path, 600), "oncall:2:2")
    with provisioned_cluster(tmp_path / "c", rules=rules, policy=policy) as cluster, cluster.client() as client:
        cluster.start_gate()
        phones = [Phone(cluster.genesis.cluster, name, f"https://{name}.example") for name in ("anna", "bob")]
        for phone, name in zip(phones, ("anna", "bob"), strict=True):
            cluster.approve(client.propose("governance", name, phone.enrollment))
        cluster.stop("node-4")
        with cluster.permits() as permits, pytest.raises(PermitPendingError):
            permits.permit("agent-7", "unlabeled", {}, wait=False)
        [call] = until(lambda: list(client.list_proposals(status="open")), "the call is in review")
        cluster.signal("gate", signal.SIGSTOP)  # The sidecar would ask the returning voter for its verdict.
        cluster.start()
        cluster.stop("node-3")
        client.propose("quarantine", "hang-1")
        until(lambda: "node-4" in callers(cluster, "hang-1"), "the function hangs")
        for phone in phones:
            client.submit_statement(encode(phone.approval(call.digest)))
        until(lambda: client.get_proposal(call.id).approved, "the call is approved")
