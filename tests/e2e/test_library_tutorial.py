"""Run the documented library program, and two more, in one process and on a real cluster, and compare the outcomes."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack, nullcontext, redirect_stdout
from dataclasses import replace
from io import StringIO
from typing import Any
from unittest.mock import patch

import pytest
from tests.docs.pages import DOCS, code_blocks
from tests.e2e.conftest import MakeCluster

from replication.admin.enrollment.enroll import DEFAULT_RULES
from replication.api.client import ClusterSession, connect
from replication.consensus import ConsensusConfig, ConsensusProtocol

pytestmark = pytest.mark.cluster

DECIDE, DECIDE_OUTPUT = [code for _, code in code_blocks(DOCS / "cluster/admin-client.md")][-2:]
THRESHOLDS = """
from replication.consensus import ConsensusConfig, ConsensusProtocol, VoteValue

voters = ["node-1", "node-2", "node-3", "node-4"]
protocol = ConsensusProtocol(voters, config=ConsensusConfig(supermajority_threshold=1.0))
proposal_id = protocol.propose("node-1", "terminate", target="agent-7")
for voter in voters[:3]:
    protocol.vote(proposal_id, voter, VoteValue.APPROVE)
protocol.vote(proposal_id, "node-4", VoteValue.REJECT)
print(protocol.tally(proposal_id).decision)
"""
CONNECT = """
from replication import connect
from replication.consensus import VoteValue

with connect("demo") as protocol:
    proposal_id = protocol.propose("node-1", "quarantine", target="agent-7", evidence={"score": 0.97})
    for voter in ("node-1", "node-2", "node-3"):
        protocol.vote(proposal_id, voter, VoteValue.APPROVE)
    print(protocol.tally(proposal_id).decision)
"""
VOTERS = ["node-1", "node-2", "node-3", "node-4"]


def run(program: str, open_session: Callable[..., ConsensusProtocol | ClusterSession]) -> tuple[str, list[Any]]:
    """Run a program with `open_session` in place of both `ConsensusProtocol` and `connect`.

    Returns:
        The program's output, and the content, votes and tally of each of its proposals.
    """
    variables: dict[str, Any] = {}
    with (
        patch("replication.consensus.ConsensusProtocol", open_session),
        patch("replication.connect", lambda _: nullcontext(open_session(VOTERS))),
        redirect_stdout(StringIO()) as output,
    ):
        exec(program, variables)
    session = variables["protocol"]
    proposals = [
        (
            (proposal.id, proposal.proposer_id, proposal.action, proposal.target, proposal.evidence),
            {voter: (vote.value, vote.reason) for voter, vote in proposal.votes.items()},
            proposal.result,
        )
        for proposal in session.list_proposals()
    ]
    return output.getvalue(), proposals


@pytest.mark.parametrize(
    ("program", "documented"),
    [(DECIDE, DECIDE_OUTPUT), (THRESHOLDS, "rejected\n"), (CONNECT, "approved\n")],
    ids=["decide", "thresholds", "connect"],
)
def test_tutorial_program_on_a_cluster_has_the_outcome_of_the_library(
    program: str, documented: str, make_cluster: MakeCluster
) -> None:
    with ExitStack() as stack:

        def open_cluster(voters: list[str], config: ConsensusConfig | None = None) -> ClusterSession:
            threshold = (config or ConsensusConfig()).rules().supermajority_threshold
            cluster = make_cluster(nodes=len(voters), rules=replace(DEFAULT_RULES, supermajority_threshold=threshold))
            return stack.enter_context(connect(cluster.directory))

        on_cluster = run(program, open_cluster)
    output, proposals = run(program, ConsensusProtocol)
    assert (output, len(proposals)) == (documented, 1)
    assert on_cluster == (output, proposals)
