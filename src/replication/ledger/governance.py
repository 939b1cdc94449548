"""TODO: describe this module (split from ledger/validate.py)."""

from __future__ import annotations

from typing import Final, cast

from replication._util.codec import MalformedError, decode
from replication.consensus.approval import MEMBERSHIP, PERSON
from replication.ledger import devices
from replication.ledger.state import State
from replication.schema.epochs import (
    Add,
    Amend,
    Approvable,
    ChangeError,
    Hire,
    Remove,
    Replace,
    apply_change,
)
from replication.schema.records import (
    Dismiss,
    Enrol,
    Inline,
    SignedProposal,
)


def _change_in(proposal: SignedProposal) -> bytes:
    """The evidence of a membership proposal, which is admitted only inline (§16)."""
    return bytes(cast("Inline", proposal.evidence).text)


def _read_change(proposal: SignedProposal) -> Approvable | Enrol | Dismiss:
    return decode(_change_in(proposal), Approvable | Enrol | Dismiss)  # type: ignore[arg-type,no-any-return]  # a union is no type


_REMOVAL: Final = "a removal"


def _subjects(proposal: SignedProposal) -> set[str]:
    """Members and executors by name, people by "@name", the rules as "".

    Of the proposal alone: a node that starts computes them again, perhaps in another epoch.
    """
    if proposal.action != MEMBERSHIP:
        return set()
    match change := _read_change(proposal):
        case Enrol() | Dismiss():
            return {PERSON + change.person}
        case Add(one) | Hire(one):
            return {one.id}
        case Replace(old, new):
            return {old, new.id}
        case Remove(gone):
            return {gone, _REMOVAL}  # each of two may leave enough members, and both too few
        case Amend():
            return {""}


def flaw_of_change(state: State, proposal: SignedProposal) -> str:
    """Why the change in a membership proposal cannot be made now; empty if it can. Never raises."""
    try:
        change = _read_change(proposal)
        if isinstance(change, Enrol | Dismiss) and proposal.target != change.person:  # lists show only the target
            return f"this change is about {change.person}, who has to be its target"
        if isinstance(change, Enrol):
            return devices.flaw_of_statement(change.device, state.genesis.cluster)
        if isinstance(change, Dismiss):
            return "" if change.person in state.people else f"nobody called {change.person} is enrolled"
        apply_change(state.epoch, change, state.genesis.nonce)
    except (MalformedError, ChangeError) as error:
        return str(error)
    except Exception as error:
        return f"this change cannot be judged ({type(error).__name__}), so it cannot be made"
    return ""
