"""TODO: describe this module (split from ledger/validate.py)."""

from __future__ import annotations

from typing import Final, cast

from replication._util.codec import MalformedError, decode
from replication.consensus.approval import APPROVER, GOVERNANCE
from replication.ledger import devices
from replication.ledger.state import State
from replication.schema.epochs import (
    Add,
    AddExecutor,
    Approvable,
    ChangeError,
    Remove,
    Replace,
    UpdateRules,
    apply_change,
)
from replication.schema.records import (
    EnrollApprover,
    Inline,
    Proposal,
    RemoveApprover,
)


def _change_in(proposal: Proposal) -> bytes:
    """The evidence of a membership proposal, which is admitted only inline (§16)."""
    return bytes(cast("Inline", proposal.evidence).text)


def _read_change(proposal: Proposal) -> Approvable | EnrollApprover | RemoveApprover:
    return decode(_change_in(proposal), Approvable | EnrollApprover | RemoveApprover)  # type: ignore[arg-type,no-any-return]  # a union is no type


_REMOVAL: Final = "a removal"


def _subjects(proposal: Proposal) -> set[str]:
    """Voters and executors by name, approvers by "@name", the rules as "".

    Of the proposal alone: a node that starts computes them again, perhaps in another epoch.
    """
    if proposal.action != GOVERNANCE:
        return set()
    match change := _read_change(proposal):
        case EnrollApprover() | RemoveApprover():
            return {APPROVER + change.approver}
        case Add(one) | AddExecutor(one):
            return {one.id}
        case Replace(old, new):
            return {old, new.id}
        case Remove(gone):
            return {gone, _REMOVAL}  # each of two may leave enough voters, and both too few
        case UpdateRules():
            return {""}


def flaw_of_change(state: State, proposal: Proposal) -> str:
    """Why the change in a membership proposal cannot be made now; empty if it can. Never raises."""
    try:
        change = _read_change(proposal)
        if (
            isinstance(change, EnrollApprover | RemoveApprover) and proposal.target != change.approver
        ):  # lists show only the target
            return f"this change is about {change.approver}, who has to be its target"
        if isinstance(change, EnrollApprover):
            return devices.flaw_of_statement(change.device, state.genesis.cluster)
        if isinstance(change, RemoveApprover):
            return "" if change.approver in state.approvers else f"nobody called {change.approver} is enrolled"
        apply_change(state.epoch, change, state.genesis.nonce)
    except (MalformedError, ChangeError) as error:
        return str(error)
    except Exception as error:
        return f"this change cannot be judged ({type(error).__name__}), so it cannot be made"
    return ""
