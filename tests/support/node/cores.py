"""A node's core, or its local voter alone, on the ledger of a `LedgerBuilder`."""

from __future__ import annotations

from tests.support.protocol.ledger_builder import LedgerBuilder

from replication.node.core.judge import Judge
from replication.node.core.local_voter import LocalVoter
from replication.node.core.state_machine import Core
from replication.protocol.ledger.application import VotingApplication


def started_core(ledger: LedgerBuilder) -> Core:
    """Start the core of m2 on the database of a ledger, which must get no further blocks."""
    store = ledger.store
    application = VotingApplication(store.state)
    core = Core("m2", ledger.keys["m2"], ledger.genesis, application, store.restored(""), disclosures=store.disclosures)
    core.start(ledger.now_ms)
    return core


def voter_and_judge(voter, key, application, **policy) -> tuple[LocalVoter, Judge]:
    judge = Judge(voter, application, **policy)
    return LocalVoter(voter, key, application, judge), judge
