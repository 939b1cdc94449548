"""Four real nodes over mTLS decide together: one chain on all of them, and proofs that verify offline."""

from __future__ import annotations

import asyncio
import itertools
import re
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial

import pytest
from tests.e2e.conftest import MakeCluster
from tests.support.real_cluster import WAIT_SECONDS, Cluster, known, until

from replication.admin.provision import DEFAULT_RULES
from replication.api.messages import Decision, EntryInfo, ProposalInfo, ProposalStatus
from replication.cli.bench import measure
from replication.client import Client, call_id, open_directory
from replication.client.errors import ConflictError, NotFoundError
from replication.consensus.approval import ActionRules, ApprovalRules
from replication.verify import verify_certificate, verify_export

pytestmark = pytest.mark.cluster

TARGETS = (f"agent-{number}" for number in itertools.count(1))


def propose(client: Client, action: str = "restrict", node: str | None = None, window_ms: int = 0) -> ProposalInfo:
    """On a target of its own."""
    return client.propose(action, next(TARGETS), {"score": 0.97}, window_ms=window_ms, node=node)


def vote(client: Client, proposal: ProposalInfo, value: str = "approve") -> ProposalInfo:
    """The first three nodes vote the same; the last answer."""
    for node in ("node-1", "node-2", "node-3"):
        known(client, proposal, node)
        proposal = client.vote(proposal.id, value, "seen it", node=node)
    return proposal


def test_all_four_nodes_hold_one_chain_and_every_proof_verifies(manual_cluster: Cluster, client: Client) -> None:
    proposal = vote(client, propose(client, "quarantine"))
    exports = manual_cluster.verify()
    assert len({tuple(lines) for lines in exports.values()}) == 1
    for node in manual_cluster.ids:
        report = verify_certificate(client.certificate(proposal.id, node=node).text, manual_cluster.genesis)
        assert (report.proposal_id, report.decision, report.authorizes) == (proposal.id, "approved", True)
        assert report.digest == proposal.digest
        assert client.verify_chain(node=node).valid


def test_a_client_reads_its_own_writes_at_the_node_it_asked(manual_cluster: Cluster, client: Client) -> None:
    for node in manual_cluster.ids:
        proposal = propose(client, node=node)
        assert proposal.proposer_id == node
        assert client.get_proposal(proposal.id, node=node) == proposal
        cast = client.vote(proposal.id, "reject", node=node)
        assert client.get_proposal(proposal.id, node=node).votes == cast.votes
        assert client.close(proposal.id, node=node).decision == "no_quorum"


def test_window_of_the_rules_closes_by_itself_and_decides(make_cluster: MakeCluster) -> None:
    approval = ApprovalRules(actions={"release": ActionRules(window_ms=500)})
    with make_cluster(rules=replace(DEFAULT_RULES, approval=approval)).client() as client:
        decided = client.propose("release", next(TARGETS), wait_for_decision=True)
    assert decided.tally is not None
    assert (decided.status, decided.decision, decided.tally.cause) == ("decided", "no_quorum", "window")


def test_a_window_and_an_expiry_end_by_themselves(client: Client) -> None:
    """These windows are shorter than that of the voting rules, so they act as expiries."""
    windowed = propose(client, window_ms=400)
    expiring = client.propose("release", next(TARGETS), window_ms=0, expiry_ms=400)
    decided = client.propose("release", next(TARGETS), window_ms=500, wait_for_decision=True)
    assert (decided.status, decided.decision) == ("expired", "no_quorum")
    assert decided.tally is not None
    assert decided.tally.cause == "expired"
    assert client.get_proposal(windowed.id).tally is not None, "it closed before the other one"
    until(lambda: client.get_proposal(expiring.id).status is ProposalStatus.EXPIRED)
    assert client.get_proposal(expiring.id).decision is Decision.NO_QUORUM
    assert client.certificate(expiring.id).text != ""


def test_waiting_for_a_decision_answers_when_it_is_taken(client: Client) -> None:
    target = next(TARGETS)

    def listed() -> ProposalInfo | None:
        return next((item for item in client.list_proposals("open", node="node-3") if item.target == target), None)

    with ThreadPoolExecutor() as pool:
        waiting = pool.submit(
            client.propose,
            *("restrict", target),
            window_ms=0,
            wait_for_decision=True,
            node="node-3",
            timeout_seconds=WAIT_SECONDS,
        )
        found = until(listed)
        assert not waiting.done()
        vote(client, found)
        assert (waiting.result().id, waiting.result().approved) == (found.id, True)


def test_watchers_see_every_entry_once_and_in_order(client: Client) -> None:
    head = client.audit_head()
    entries = client.watch(head.audit_size, node="node-4")
    proposal = vote(client, propose(client, "escalate"))
    seen: list[EntryInfo] = []
    while not seen or seen[-1].event_type != "tally":
        seen.append(next(entries))
    entries.close()  # type: ignore[attr-defined]  # it is a generator
    assert [entry.sequence for entry in seen] == list(range(head.audit_size, head.audit_size + len(seen)))
    own = [entry.event_type for entry in seen if entry.proposal_id == proposal.id]
    assert own == ["propose", "vote", "vote", "vote", "tally"]
    assert seen[0].prev_hash == head.audit_head


def test_lists_history_and_statistics(manual_cluster: Cluster, client: Client) -> None:
    first = vote(client, propose(client, "escalate"))
    second = vote(client, propose(client), "reject")
    still_open = propose(client)
    manual_cluster.settle()
    decided = {item.id for item in client.list_proposals("decided", page_size=2)}
    assert {first.id, second.id} <= decided
    assert still_open.id not in decided
    listed = [item.id for item in client.list_proposals(page_size=3)]
    assert listed == sorted(listed)
    assert still_open.id in [item.id for item in client.list_proposals("open")]
    history = {item.proposal_id: item.vote.value for item in client.history("node-2", page_size=2)}
    assert (history[first.id], history[second.id]) == ("approve", "reject")
    assert client.agreement().rows[0].rates[1] > 0.5
    assert client.agreement().rows[0].rates[0] == 1.0
    assert any({"node-1", "node-2"} <= set(bloc.voter_ids) for bloc in client.blocs(0.5).blocs)
    summary = client.summary()
    assert summary.total_proposals == len(listed)
    assert summary.open + summary.approved + summary.rejected + summary.no_quorum + summary.expired >= len(listed)
    assert (summary.voter_count, summary.max_byzantine_faults, summary.bft_quorum) == (4, 1, 3)
    client.close(still_open.id)


def test_requests_are_idempotent(client: Client) -> None:
    """Also at another node: what a client does whose node went away after it had passed the proposal on."""
    first = client.propose("restrict", "agent-x", {"a": 1}, window_ms=0, request_id="once", node="node-2")
    assert client.propose("restrict", "agent-x", {"a": 1}, window_ms=0, request_id="once", node="node-2") == first
    elsewhere = client.propose("restrict", "agent-x", {"a": 1}, window_ms=0, request_id="once", node="node-3")
    assert elsewhere.id == first.id
    with pytest.raises(ConflictError) as reused:
        client.propose("restrict", "agent-y", {"a": 1}, window_ms=0, request_id="once", node="node-2")
    assert reused.value.reason == "REQUEST_ID_REUSED"
    known(client, first, "node-1")
    cast = client.vote(first.id, "approve", request_id="vote-1", node="node-1")
    assert client.vote(first.id, "approve", request_id="vote-1", node="node-1").votes == cast.votes
    with pytest.raises(ConflictError) as changed:
        client.vote(first.id, "reject", request_id="vote-1", node="node-1")
    assert changed.value.reason == "REQUEST_ID_REUSED"

    def proposers() -> list[str]:
        return [item.proposer_id for item in client.list_proposals(node="node-2") if item.target == "agent-x"]

    assert proposers() == ["node-2"]
    closed = client.close(first.id)
    assert client.close(first.id) == closed
    # node-2 withdraws only what is its own. node-3 was asked too, and cannot know that the same caller closed it.
    until(lambda: proposers() == ["node-2", "node-3"], "node-3 proposes what it was asked for")


def test_receipts_and_execution(client: Client) -> None:
    proposal = vote(client, propose(client, "terminate"))
    partly = client.record_execution(proposal.id, "partial", "half of it")
    assert partly.status is ProposalStatus.DECIDED
    until(lambda: client.get_proposal(proposal.id, node="node-4").receipts)
    done = client.record_execution(proposal.id, "succeeded", "all of it", node="node-4", request_id="done")
    assert done.status is ProposalStatus.EXECUTED
    assert [receipt.outcome for receipt in done.receipts] == ["partial", "succeeded"]
    assert client.record_execution(proposal.id, "succeeded", "all of it", node="node-4", request_id="done") == done
    with pytest.raises(ConflictError) as again:
        client.record_execution(proposal.id, "succeeded", "once more", node="node-4")
    assert again.value.reason == "ALREADY_EXECUTED"


def test_what_became_of_a_call_is_in_the_log_of_its_node(manual_cluster: Cluster, client: Client) -> None:
    """The client's error names the call, and so does the node's log; gRPC carries the id both ways."""

    def has_logged(node: str, pattern: str) -> bool:
        return re.search(pattern, manual_cluster.log(node)) is not None

    with pytest.raises(NotFoundError) as caught, call_id("web-4711"):
        client.get_proposal("prop-0404", node="node-2")
    assert caught.value.call_id == "web-4711"
    answer = manual_cluster.acp("show", "prop-0404", "--node", "node-2")
    found = re.search(r"^  call ([0-9a-f]{16})$", answer.err, re.MULTILINE)
    assert found is not None
    for call in ("web-4711", found[1]):
        refused = rf'call={call} msg="VotingService.GetProposal of .* NOT_FOUND: there is no proposal'
        until(partial(has_logged, "node-2", refused))
    client.set_log_level("debug", node="node-3")
    with call_id("web-4712"):
        client.close(propose(client, node="node-3").id, node="node-3")
    client.set_log_level("info", node="node-3")
    until(lambda: has_logged("node-3", r"call=web-4712 msg=.*Propose of admin ended .* OK"))
    assert "web-4712" not in manual_cluster.log("node-1"), "only the node that was asked knows the call"


def test_policies_decide_without_anybody(approving_cluster: Cluster) -> None:
    proposal = approving_cluster.decide("agent-7", "terminate")
    with approving_cluster.client() as client:
        assert verify_certificate(client.certificate(proposal.id).text, approving_cluster.genesis).authorizes


def test_load_from_many_clients_is_complete_on_every_node(approving_cluster: Cluster) -> None:
    decisions: dict[str, Decision] = {}
    while len(decisions) <= 50:
        handle = open_directory(approving_cluster.directory)
        measured = asyncio.run(measure(handle, clients=16, seconds=1.0, spread=True))
        assert measured.complete
        assert not measured.load.errors
        decisions |= measured.load.decisions
    assert set(decisions.values()) == {Decision.APPROVED}
    with approving_cluster.client() as client:
        lines = (f"{line}\n".encode() for line in client.export_chain(node="node-2"))
        assert verify_export(lines, approving_cluster.genesis).decisions["approved"] >= len(decisions)
