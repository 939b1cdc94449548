"""Builds the API's descriptions of grants from a node's store.

An approver who reviews a call sees why each voter objected. If the voters objected to a value, such as an unknown email
address, the approver is also offered a *grant*, which approves that value for later calls.

The audit log has only the hash of a grant's value. The text is in the proposal's *disclosure*, which is missing once it
has been erased. These functions read the database, so a handler calls them inside `Driver.read`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from itertools import islice
from typing import Final

from replication._util.grouping import group_by_key
from replication._util.limits import format_proposal_id
from replication.api.messages.tool_calls.reviews import GrantInfo, GrantOffer, VerdictInfo
from replication.consensus.model import VoteValue
from replication.node.storage.store import Store
from replication.protocol.ledger.state import OpenProposal
from replication.protocol.ledger.tool_calls.grant_table import ApprovedGrant
from replication.protocol.schema.tool_calls.commands import PendingCall
from replication.protocol.schema.tool_calls.grants import Grant, GrantScope, grantable_value

MAX_PROPOSALS_READ: Final = 256
"""The number of open proposals whose values are read for one response."""


def grant_info(store: Store, number: int, agent: str, scope: GrantScope) -> GrantInfo:
    """Describe the grant in a proposal."""
    disclosure = store.disclosures.get(number)
    evidence = None if disclosure is None else bytes(disclosure.evidence)
    return GrantInfo(format_proposal_id(number), Grant.of(agent, scope, evidence))


def grants_after(
    store: Store, now_ms: int, after: int, count: int, is_wanted: Callable[[ApprovedGrant], bool] | None = None
) -> list[tuple[int, GrantInfo]]:
    """Return up to `count` wanted grants in force whose proposal numbers are above `after`, each with that number."""
    grants = store.state.grants.at(now_ms).by_number
    chosen = islice(filter(is_wanted, (grants[number] for number in sorted(grants) if number > after)), count)
    return [(item.number, grant_info(store, item.number, item.agent, item.scope)) for item in chosen]


def grants_in_force(store: Store, agent: str, tool: str, now_ms: int) -> list[GrantInfo]:
    """Return the grants for one tool of one agent."""
    matching = (item for item in store.state.grants.at(now_ms).items if (item.agent, item.scope.tool) == (agent, tool))
    return [grant_info(store, item.number, agent, item.scope) for item in matching]


def proposed_grants(store: Store, agent: str, tool: str) -> list[GrantInfo]:
    """Return the open grant proposals for one tool of one agent.

    Those with the most approvals come first, so that a faulty voter's proposals do not hide an approver's.
    """
    matching = [
        (item, scope)
        for item in store.state.open.values()
        if (scope := item.proposal.grant) is not None and (item.proposal.target, scope.tool) == (agent, tool)
    ]
    matching.sort(key=lambda pair: (-_support(pair[0]), pair[0].number))
    return [grant_info(store, item.number, agent, scope) for item, scope in matching[:MAX_PROPOSALS_READ]]


def _support(item: OpenProposal) -> int:
    by_approvers = sum(approval.value == VoteValue.APPROVE for approval in item.approvals.values())
    return 2 * by_approvers + item.poll.counts.approve  # One approver outweighs the proposer's own vote.


def grant_offers(
    store: Store, agent: str, call: PendingCall, verdicts: Iterable[VerdictInfo]
) -> tuple[GrantOffer, ...]:
    """Return the values of a pending call that approvers can grant.

    f + 1 voters must have objected to a value. Otherwise a faulty voter could add an attacker's address.
    """
    objections = Counter[tuple[str, str]]()
    for verdict in verdicts:
        findings = () if verdict.explanation is None else verdict.explanation.findings
        objections.update({(finding.argument, grantable_value(finding)) for finding in findings})
    grants = [
        Grant(agent, call.tool, argument, value, fixed_parts=call.fixed_parts)
        for (argument, value), count in sorted(objections.items())
        if value and count > store.state.epoch.max_faulty
    ]
    if not grants:
        return ()
    granted = {info.grant.key for info in grants_in_force(store, agent, call.tool, store.state.time_ms)}
    proposed = group_by_key((info.grant.key, info) for info in proposed_grants(store, agent, call.tool))
    return tuple(GrantOffer(grant, tuple(proposed.get(grant.key, ()))) for grant in grants if grant.key not in granted)
