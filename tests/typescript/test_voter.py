"""The example voter in TypeScript, on the cluster of its guide: it votes for node-4, beside three Python voters."""

from __future__ import annotations

import json
import os
import secrets
import shutil
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest
from tests.docs.pages import DOCS, ROOT, code_blocks
from tests.support.environment import require_programs
from tests.support.guides import Guide, terminal
from tests.support.real_cluster import Cluster, run_acp, until, wait_for_proposal
from tests.typescript.conftest import TOOLS
from tests.typescript.project import Program

from agent_consensus.errors import PermitPendingError
from replication._util.limits import LATE_VOTE_MS
from replication.admin.local.local_cluster import running_pid
from replication.protocol.schema.proposals import AUTOMATIC_PREFIX, STOP_PREFIX
from replication.protocol.schema.tool_calls.grants import Grant
from replication.protocol.verify.genesis_file import load_genesis

pytestmark = pytest.mark.cluster

PAGE = "cluster/voter-typescript.md"
GUIDE = Guide(PAGE, replace={"CLONE/": ""})
BUILD, START, DISSENT, STOP = GUIDE.commands
NODE = "node-4"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory, not_run) -> Iterator[Cluster]:
    """Follow the guide's first steps, which include the type check. Then add a copy with a scripted function."""
    modules = TOOLS / "voter" / "node_modules"
    if not modules.is_dir():
        not_run("the packages of the example voter are not installed. Run make typescript")
    require_programs("node", "npm")
    project = tmp_path_factory.mktemp("voter")
    (project / "node_modules").symlink_to(modules)
    GUIDE.save_files(project)
    try:
        with terminal(project, BUILD + START) as reader:
            reader.finish()
        scripted = shutil.copytree(project / "voter", project / "scripted")
        (scripted / "vote.js").rename(scripted / "example_vote.js")
        shutil.copy(Path(__file__).with_name("scripted_vote.mjs"), scripted / "vote.js")
        yield Cluster(project / "demo", load_genesis(project / "demo" / "genesis.json"))
    finally:
        run_acp("down", directory=project / "demo")


@pytest.fixture(scope="module")
def client(cluster):
    with cluster.client() as client:
        yield client


@contextmanager
def running_voter(cluster, **variables) -> Iterator[Program]:
    """Run the voter with the scripted function, and end it with SIGKILL."""
    require_programs("node")
    project = cluster.directory.parent
    log = project / f"{secrets.token_hex(4)}.log"
    command = ["node", "scripted/main.js", "demo", NODE, cluster.genesis.epoch.get(NODE).address]
    with (
        log.open("w") as output,
        subprocess.Popen(command, cwd=project, env=os.environ | variables, stdout=output, stderr=output) as process,
    ):
        try:
            voter = Program(process, log)
            voter.wait_for_log(f"Voting for {NODE}")
            yield voter
        finally:
            process.kill()


def printed(voter, label):
    lines = voter.log.read_text().splitlines()
    return [json.loads(line.removeprefix(label)) for line in lines if line.startswith(label)]


def times_asked(proposal, *voters):
    return sum(question["id"] == proposal.id for voter in voters for question in printed(voter, "asked "))


def propose(client, **evidence):
    """Propose a quarantine that the example rejects. Without a score, the Python voters leave it open."""
    target = f"agent-{secrets.token_hex(4)}"
    proposal = client.propose(
        "quarantine", target, {"denied_calls": 1} | evidence, wait_for_decision="score" in evidence
    )
    return wait_for_proposal(client, proposal, NODE)


def votes_of_node(client, proposal):
    current = client.get_proposal(proposal.id, node=NODE)
    return [vote for vote in (*current.votes, *current.late_votes) if vote.voter_id == NODE]


def await_vote(client, proposal):
    (vote,) = until(lambda: votes_of_node(client, proposal), f"{NODE} has voted on {proposal.id}")
    return vote


def await_earlier_proposals(client):
    """Wait until the voter has got past every proposal so far."""
    await_vote(client, propose(client, score=1))


def test_guide_shows_the_function_of_the_example():
    assert ("ts", (ROOT / "deploy/examples/voters/typescript/vote.ts").read_text()) in code_blocks(DOCS / PAGE)


def test_guide_records_a_late_dissent(cluster):
    require_programs("node")
    script = DISSENT + STOP.replace("acp down\n", "")
    with terminal(cluster.directory.parent, script, ACP_DIR="demo") as reader:
        reader.finish(*GUIDE.outputs)


def test_voter_beside_three_fast_voters_has_all_eight_dissents_in_the_report(cluster, client):
    with running_voter(cluster) as voter:
        # The function waits until the others have decided, so that every vote is late on any machine.
        decided = cluster.directory.parent / "decided"
        proposals = [propose(client, score=0.97, wait_for=str(decided)) for _ in range(8)]
        decided.touch()
        votes = [await_vote(client, proposal) for proposal in proposals]
    assert all(proposal.approved for proposal in proposals)
    assert [(vote.value, vote.late, vote.requested_by) for vote in votes] == [("reject", True, "typescript")] * 8
    assert [times_asked(proposal, voter) for proposal in proposals] == [1] * 8
    digests = {call["proposalId"]: call["digest"] for call in printed(voter, "call VotingService/CastVote ")}
    assert {proposal.id: proposal.digest for proposal in proposals}.items() <= digests.items()

    cluster.settle()
    reported = {item["id"]: item for item in cluster.acp("audit", "report", "--json").json["proposals"]}
    for proposal in proposals:
        assert reported[proposal.id]["votes"] == dict.fromkeys(cluster.ids, "approve") | {NODE: "reject"}
        assert reported[proposal.id]["late_voters"] == [NODE]


def test_voter_after_sigkill_votes_on_what_it_missed_and_repeats_no_question(cluster, client):
    with running_voter(cluster) as first:
        earlier = [propose(client), propose(client, score=1)]
        for proposal in earlier:
            await_vote(client, proposal)
    expiring = client.propose("quarantine", "expiring", {"denied_calls": 1}, expiry_ms=200)
    missed = [propose(client), propose(client, score=1), expiring]
    until(lambda: client.get_proposal(expiring.id, node=NODE).status == "expired", "the proposal expires")
    with running_voter(cluster) as second:
        assert [await_vote(client, proposal).late for proposal in missed] == [False, True, True]
        await_earlier_proposals(client)
    assert [times_asked(proposal, first, second) for proposal in earlier + missed] == [1] * 5


def test_voter_at_start_reads_only_proposals_that_still_take_a_vote_however_old(cluster, client):
    still_open, just_decided = propose(client), propose(client)
    too_old = propose(client, score=1)
    for node in ("node-1", "node-2", "node-3"):
        wait_for_proposal(client, just_decided, node)
        client.vote(just_decided.id, "approve", node=node)
    wait_for_proposal(client, client.get_proposal(just_decided.id, node="node-3"), NODE)

    with running_voter(cluster, NOW_MS=str(too_old.decided_ms + LATE_VOTE_MS + 1)) as voter:
        assert [await_vote(client, proposal).late for proposal in (still_open, just_decided)] == [False, True]
    read = {call["proposalId"] for call in printed(voter, "call VotingService/GetProposal ")}
    assert too_old.id not in read
    lists = printed(voter, "call VotingService/ListProposals ")
    assert {call["after"] for call in lists if "status" not in call} == {int(too_old.id.removeprefix("prop-"))}


def test_voter_killed_before_its_vote_was_accepted_casts_the_saved_answer(cluster, client):
    node_dir = ("--node-dir", str(cluster.node_dir(NODE)))
    assert run_acp("node", "unpin", "typescript", *node_dir).code == 0
    try:
        with running_voter(cluster) as first:
            proposal = propose(client, first={"vote": "abstain", "reason": "the first answer"})
            first.wait_for_log(f"{proposal.id}: Error: 7 PERMISSION_DENIED")
    finally:
        run_acp("node", "pin", "typescript", str(cluster.directory / "clients/operator.crt"), *node_dir)
    with running_voter(cluster) as second:
        assert await_vote(client, proposal).reason == "the first answer"
        until(lambda: not (cluster.directory / "answers" / NODE / proposal.digest).exists(), "the answer is deleted")
    assert times_asked(proposal, first, second) == 1


def test_voter_loses_no_proposal_to_a_failed_call_or_a_failed_function(cluster, client):
    healthy = propose(client, score=1)
    methods = "VotingService/ListProposals,VotingService/GetProposal,VotingService/CastVote"
    failing = [propose(client, score=1, first=first) for first in ("throw", "approve", {"vote": "yes", "reason": ""})]
    with running_voter(cluster, FAIL_ONCE=methods) as voter:
        assert [await_vote(client, proposal).value for proposal in (healthy, *failing)] == ["reject"] * 4
    assert voter.log.read_text().count("the call was lost") == 3
    assert [times_asked(proposal, voter) for proposal in (healthy, *failing)] == [1, 2, 2, 2]


def test_voter_fits_any_reason_into_a_vote(cluster, client):
    with running_voter(cluster):
        proposals = [propose(client, answer={"vote": "reject", "reason": text}) for text in ("a" + "😀" * 2000, " ")]
        assert [await_vote(client, item).reason for item in proposals] == ["a" + "😀" * 1023, "no reason given"]


def test_voter_keeps_a_vote_that_a_human_cast_while_the_function_was_working(cluster, client):
    voted = cluster.directory.parent / "voted"
    with running_voter(cluster) as voter:
        proposal = propose(client, wait_for=str(voted))
        until(lambda: times_asked(proposal, voter), "the function is asked")
        client.vote(proposal.id, "approve", node=NODE)
        voted.touch()
        await_earlier_proposals(client)
    assert proposal.id not in {call["proposalId"] for call in printed(voter, "call VotingService/CastVote ")}


def test_voter_function_sees_only_what_a_python_function_sees(cluster, client):
    with running_voter(cluster, AUTOMATIC_PREFIX=AUTOMATIC_PREFIX) as voter:
        with pytest.raises(PermitPendingError):
            cluster.permits().permit("support", "pay", {}, wait=False)
        (call,) = [proposal for proposal in client.list_proposals("open") if proposal.tool]
        hidden = [
            call,
            client.propose_grant(Grant("support", "pay", "to", '"ann"', call.created_ms + 3_600_000)),
            client.propose("governance", "", {"type": "repairclock"}),
            client.propose("quarantine", "stopped", request_id=f"{STOP_PREFIX}1"),
            client.propose("quarantine", "counted", {"denied_calls": 1}, request_id="automatic-1"),
        ]
        with_evidence = client.propose("quarantine", "judged", {"denied_calls": 1}, request_id=f"{STOP_PREFIX}2")
        await_earlier_proposals(client)
        await_vote(client, with_evidence)
    assert [times_asked(proposal, voter) for proposal in hidden] == [0] * len(hidden)


def test_voter_gives_up_a_late_vote_that_a_change_of_the_voters_has_ruled_out(cluster, client):
    proposal = propose(client, score=1)
    cluster.approve_command("voters", "reweight", "node-1", "2")
    until(lambda: client.voters(node=NODE).epoch, "the new epoch has begun")
    with running_voter(cluster) as voter:
        voter.wait_for_log("(giving up)")
        await_earlier_proposals(client)
    assert not (cluster.directory / "answers" / NODE / proposal.digest).exists()


def test_voter_goes_on_after_its_node_was_killed(cluster, client):
    with running_voter(cluster) as voter:
        left_to_humans = propose(client, denied_calls="many")
        await_earlier_proposals(client)
        os.kill(running_pid(cluster.node_dir(NODE)), signal.SIGKILL)
        voter.wait_for_log("connecting again")
        missed = client.propose("quarantine", "missed", {"score": 1, "denied_calls": 1}, wait_for_decision=True)
        assert cluster.acp("up", "--detach").code == 0
        wait_for_proposal(client, missed, NODE)
        assert await_vote(client, missed).late
        assert not await_vote(client, propose(client)).late
    assert [times_asked(proposal, voter) for proposal in (left_to_humans, missed)] == [1, 1]
    assert votes_of_node(client, left_to_humans) == []
