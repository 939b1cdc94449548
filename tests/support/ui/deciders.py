"""What the console and the commands would read from the nodes of a `LedgerBuilder`."""

from __future__ import annotations

from tests.support.protocol.ledger_builder import known_epochs

from replication.node.rpc import cluster_responses
from replication.node.rpc.proposal_responses import proposal_info
from replication.policy.needs import Deciders


def deciders_of(builder, policies=None):
    membership = cluster_responses.membership(builder.store, {})
    approvers = cluster_responses.approvers(builder.store.state).items
    return Deciders(known_epochs(builder), membership, policies or {}, approvers)


def info_of(builder, proposal):
    state = builder.store.state
    number = (state.open.get(proposal.digest) or state.finished(proposal.digest)).number
    [row] = builder.store.proposals.rows(number - 1, 1)
    return proposal_info(builder.store, row)
