"""The rules for proposing and revoking grants (PROTOCOL.md §17.13).

A grant is a remembered approval of one value, such as an email address, until a date. It begins as a proposal, which
a node builds with `grant_proposal`. `admission` checks its form with `grant_error`, and `validate` checks it against
the state with `check_grant`. A revocation needs no vote. None of the checks here reads a grant's value.
"""

from __future__ import annotations

from msgspec import Raw

from agent_consensus.formats.names import is_agent
from replication._util.limits import parse_proposal_id
from replication.protocol.ledger.results import TAKES_EFFECT, CheckResult, CommandOutcome, Reason, refused
from replication.protocol.ledger.state import State
from replication.protocol.ledger.tool_calls.grant_table import MAX_GRANTS, MAX_GRANTS_PER_AGENT
from replication.protocol.schema.evidence import Disclosure, SaltedDigest
from replication.protocol.schema.proposals import Proposal
from replication.protocol.schema.tool_calls.grants import MAX_GRANT_DAYS, MAX_GRANT_MS, Grant, GrantScope
from replication.protocol.schema.voting_rules import GRANT


def grant_proposal(
    grant: Grant, state: State, proposer: str, request_id: str, salt: str, now_ms: int, requested_by: str = ""
) -> tuple[Proposal, Disclosure]:
    """Build the proposal for a grant, and its evidence."""
    disclosure = Disclosure(Raw(grant.evidence), salt)
    proposal = Proposal(
        proposer=proposer,
        request_id=request_id,
        action=GRANT,
        target=grant.agent,
        evidence=disclosure.salted,
        window_ms=state.epoch.rules.window_ms(GRANT),
        expiry_ms=state.epoch.rules.expiry_ms(GRANT),
        created_ms=max(now_ms, state.floor_ms),
        requested_by=requested_by,
        repaired=state.epoch.repaired,
        grant=GrantScope(grant.tool, grant.argument, grant.ends_ms, grant.fixed_parts),
    )
    return proposal, disclosure


def grant_error(proposal: Proposal) -> str:
    """Return why a proposal is not a well-formed grant, or "" if it is one or has another action."""
    if (proposal.grant is not None) != (proposal.action == GRANT):
        return "a proposal must have the scope of a grant exactly if its action is grant"
    if proposal.grant is None:
        return ""
    if not is_agent(proposal.target):
        return f"the target of a grant must be a single agent, not {proposal.target!r:.80}"
    return "" if isinstance(proposal.evidence, SaltedDigest) else "a grant must have its value as evidence"


def check_grant(state: State, proposal: Proposal) -> CheckResult | None:
    """Reject a grant that has ended, would last too long, or exceeds the number of grants for its agent or cluster.

    Only grants in force count toward those numbers. If open proposals counted too, a faulty voter could keep an agent
    from getting any grant.
    """
    if proposal.grant is None:
        return None
    life_ms = proposal.grant.ends_ms - state.time_ms
    if not 0 < life_ms <= MAX_GRANT_MS:
        message = f"a grant must end within the next {MAX_GRANT_DAYS} days. Choose another date"
        # An end in the past is refused for good, whereas a distant end becomes valid as time passes.
        return CheckResult(refused(Reason.GRANT_REFUSED, message), final=life_ms <= 0)
    if not state.grants.has_room(proposal.target):
        message = (
            f"an agent can have {MAX_GRANTS_PER_AGENT} grants, and a cluster {MAX_GRANTS}. Revoke one with `acp grants "
            "--revoke`, or list the values under known in the policy file"
        )
        return CheckResult(refused(Reason.GRANT_REFUSED, message))
    return None


def check_revocation(state: State, proposal_id: str) -> CheckResult:
    """Check whether a revocation would end a grant.

    The ledger keeps no list of ended grants, so revoking a finished proposal that is not in force is a duplicate.
    """
    number = parse_proposal_id(proposal_id)
    if number in state.grants.by_number:
        return TAKES_EFFECT
    if number > state.proposals or any(item.number == number for item in state.open.values()):
        return CheckResult(refused(Reason.GRANT_REFUSED, f"{proposal_id} is not decided yet", proposal_id))
    return CheckResult(
        CommandOutcome(True, Reason.DUPLICATE.value, f"{proposal_id} is not in force", proposal_id), final=True
    )
