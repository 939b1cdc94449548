"""Finds out what a voter could not propose now, by passing test proposals through the ledger's admission checks.

The ledger refuses a proposal when a quota is full, and an operator should learn of that before a quarantine is needed.
`acp doctor` therefore asks each node for its `refusals`. Nothing is signed or committed.

Each `Operation` is tried for a *party* (a client or an agent) that has used no quota yet, and for the parties and
targets that have used the most. The module only runs the real checks, so it also covers any that are added later.

Each voter has a *share* of the audit log for its clients, and a *reserve* for urgent proposals. A *payer* is the chain
of quotas that an entry counts against, from the share or reserve down to one party (see `protocol.ledger.quotas`).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from heapq import nlargest
from itertools import chain
from typing import Final

from msgspec import structs

from replication._util.codec import encode
from replication._util.limits import LOCAL_OPERATOR
from replication.api.messages.health import LedgerRefusal, Operation
from replication.api.messages.tool_calls.permits import QuotaUsage
from replication.consensus.approval import GOVERNANCE, PERMIT
from replication.consensus.holds import QUARANTINE, RESTRICT
from replication.protocol.ledger import quotas
from replication.protocol.ledger.admission import split_evidence
from replication.protocol.ledger.quotas import Part
from replication.protocol.ledger.results import CommandOutcome, Reason
from replication.protocol.ledger.state import Payer, State
from replication.protocol.ledger.validate import check_proposal
from replication.protocol.schema.epochs import UpdateRules
from replication.protocol.schema.proposals import Proposal
from replication.protocol.schema.restrictions import Restriction
from replication.protocol.schema.tool_calls.commands import PendingCall

MAX_PARTIES: Final = 8
"""The number of the largest users of each quota for which an operation is tried."""

_NEWCOMER: Final = "(probe)"
"""The client, agent and request ID of a test proposal. No real client or request can have this name."""

_SALT: Final = "0" * 32
_REVIEW_ALL: Final = Restriction(review=("*",))
_EVIDENCE: Final = split_evidence(QUARANTINE, encode({"text": "x" * 8192}), _SALT)[0]
"""The evidence of a test proposal.

It is larger than the evidence and verdicts of a typical proposal, so that the test fails before real proposals do.
"""

_Party = tuple[str, str]
"""A client and one of its agents, or a client and an empty string."""


def refusals(state: State, voter: str, now_ms: int) -> tuple[LedgerRefusal, ...]:
    """Return what the ledger would refuse if `voter` proposed it at `now_ms`.

    If an operation is refused even for a new party, the result names no individual parties for that operation.
    """
    state = state.at(max(now_ms, state.floor_ms))
    found: dict[tuple[Operation, str, str], LedgerRefusal] = {}
    for operation, client, agent in dict.fromkeys(_trials(state, voter)):
        if (operation, "", "") in found or (operation, client, "") in found:
            continue
        outcome = _admit(state, _proposal(state, voter, operation, client or _NEWCOMER, agent or _NEWCOMER))
        # A blocked agent or a locked target results from normal voting, so neither is reported as a problem.
        if outcome is not None and outcome.reason not in (Reason.AGENT_BLOCKED, Reason.TARGET_LOCKED):
            found[operation, client, agent] = LedgerRefusal(operation, outcome.reason, outcome.message, client, agent)
    return tuple(found.values())


def audit_log_usage(state: State, voter: str) -> Iterator[QuotaUsage]:
    """Yield the use in bytes of a voter's parts of the audit log, and of the quotas of its largest clients and agents.

    One party can take only some of a share, so that party's quota is full long before the share is.
    """
    if voter not in state.epoch:
        return
    for part in Part:
        yield QuotaUsage(f"audit_log_{part}", *quotas.fill(state, voter, part))
    for client, agent in chain(*_largest_payers(state, quotas.path(voter, Part.SHARE))):
        payer = quotas.path(voter, Part.SHARE, client, agent)
        used = quotas.used_bytes(state, payer[-1])
        yield QuotaUsage("audit_log_client", used, max(1, used + max(0, quotas.room(state, payer))), client, agent)


def _trials(state: State, voter: str) -> Iterator[tuple[Operation, str, str]]:
    """Yield each operation to try with its client and its agent, which are empty for a new party."""
    for operation in Operation:
        yield operation, "", ""
    clients, enforcers, accounts = _largest_payers(state, quotas.path(voter, Part.SHARE))
    for client, _ in clients:
        yield Operation.PROPOSALS, client, ""
    for enforcer, account in (*enforcers, *_most_waiting(state), *accounts):
        yield Operation.REVIEWS, enforcer, account
    for agent, _ in _largest_payers(state, quotas.path(voter, Part.RESERVE, *quotas.AUTOMATIC))[0]:
        yield Operation.AUTOMATIC_HOLDS, "", agent
    for target in _most_restricted(state):
        for operation in (Operation.PROPOSALS, Operation.AUTOMATIC_HOLDS, Operation.HOLDS):
            yield operation, "", target


def _largest_payers(state: State, parent: Payer) -> list[list[_Party]]:
    """Return the parties that have used the most of `parent`'s quota.

    The result has three lists: clients without agents, clients with agents (which are sidecars), and agents.
    """
    prefix = f"{parent[-1]} "  # A key looks like "node-1 share CLIENT AGENT", where this prefix is "node-1 share ".
    used: dict[_Party, int] = {}
    for key in state.charged_bytes:
        if key.startswith(prefix):
            client, _, agent = key.removeprefix(prefix).partition(" ")
            if not client.startswith("("):  # A group, such as the approvers, is no client that could propose.
                used[client, agent] = quotas.used_bytes(state, key)
    with_agents = {client for client, agent in used if agent}
    kinds = (
        [(client, agent) for client, agent in used if client not in with_agents],
        [(client, agent) for client, agent in used if client in with_agents and not agent],
        [(client, agent) for client, agent in used if agent],
    )
    return [nlargest(MAX_PARTIES, parties, key=used.__getitem__) for parties in kinds]


def _most_waiting(state: State) -> list[_Party]:
    """Return the enforcement points, and then the agents, that have the most pending calls."""
    # A key of `pending_calls` is `()` for the whole cluster, `(enforcer,)` or `(enforcer, agent)`.
    owners = [owner for owner, _ in state.pending_calls.most_common()]
    enforcers = [(owner[0], "") for owner in owners if len(owner) == 1]
    accounts = [(owner[0], owner[1]) for owner in owners if len(owner) == 2]
    return enforcers[:MAX_PARTIES] + accounts[:MAX_PARTIES]


def _most_restricted(state: State) -> list[str]:
    counts = Counter({target: len(held) for target, held in state.restrictions.items()})
    counts.update(item.proposal.target for item in state.open.values() if item.proposal.action == RESTRICT)
    return [target for target, _ in counts.most_common(MAX_PARTIES)]


def _proposal(state: State, voter: str, operation: Operation, client: str, agent: str) -> Proposal:
    """Return a test proposal. Manual holds are tried as restrictions, which need more than a quarantine does."""
    draft = Proposal(
        voter,
        _NEWCOMER,
        RESTRICT,
        agent,
        _EVIDENCE,
        0,
        0,
        state.time_ms,
        requested_by=client,
        repaired=state.epoch.repaired,
    )
    match operation:
        case Operation.REVIEWS:
            call = PendingCall(_NEWCOMER, state.time_ms, {}, fixed_parts=agent.count("/") + 1)
            return structs.replace(draft, action=PERMIT, call=call)
        case Operation.PROPOSALS:
            return structs.replace(draft, restriction=_REVIEW_ALL)
        case Operation.AUTOMATIC_HOLDS:
            return structs.replace(draft, action=QUARANTINE, requested_by="", reserve=True)
        case Operation.HOLDS:
            return structs.replace(draft, restriction=_REVIEW_ALL, requested_by=LOCAL_OPERATOR)
        case Operation.GOVERNANCE:
            rules = state.epoch.rules
            change = UpdateRules(replace(rules, allow_vote_change=not rules.allow_vote_change))
            evidence, _ = split_evidence(GOVERNANCE, encode(change), _SALT)
            return structs.replace(draft, action=GOVERNANCE, evidence=evidence, requested_by=LOCAL_OPERATOR)


def _admit(state: State, proposal: Proposal) -> CommandOutcome | None:
    """Return the refusal of a proposal, or None. As in the `Propose` RPC, the reserve pays if the share does not."""
    outcome = check_proposal(state, proposal).outcome
    reserved = None if outcome is None else quotas.from_reserve(proposal, outcome.reason)
    return outcome if reserved is None else check_proposal(state, reserved).outcome
