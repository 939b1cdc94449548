"""Divides the space in the audit log among the voters and their clients (PROTOCOL.md §17.3).

Every node stores the whole audit log, so without quotas one agent or one faulty voter could fill it and keep the others
from proposing a quarantine. `validate` therefore asks for `room` before it accepts a command, and `apply` calls
`charge` for the resulting audit entry.

The voting rule `audit_log_mib` sets the size of the log, and each voter gets two *parts* of it. The *share* pays for
what the voter's clients propose, and the *reserve* pays for urgent proposals when the share is full.

Quotas nest like directories. When the agent `support` at the sidecar `gateway` sends a call to review through node-1,
the bytes count against the share of node-1, against that sidecar and against that agent. A *payer* lists these keys:

    ("node-1 share", "node-1 share gateway", "node-1 share gateway support")

Below a part, no quota has a fixed size. Instead, `allowance` lets each *party*, such as that sidecar or that agent,
take at most three quarters of what the others on its level have left. These are the dynamic thresholds of Choudhury and
Hahne (1998), which need no list of the parties. The same rule divides the *slots*, which limit how many proposals can
be open and how many restrictions can be in force.

A reserve has two levels of fixed groups, so that floods under `(other)` can never use up the room of `(operator)`:

    (operator)  (socket)       what the operator proposes on the node's local socket: governance changes, and
                               holds and releases, which have a further level named (holds)
                (checkpoints)  the node's proposals to archive old blocks
    (other)     (automatic)    the holds that the node proposes by itself
                (clients)      clients' quarantines, approvers' votes and receipts that do not fit the share
                (rejoins)      the voter's requests to rejoin after it has lost its disk

Entries that are never refused are charged to `COMMON`, which has no size of its own and makes the shares smaller.

Quotas do not refill with time. Only an approved checkpoint returns space, through `refund`.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from enum import StrEnum
from functools import lru_cache, partial
from itertools import accumulate
from typing import Final

from msgspec.structs import replace

from agent_consensus.formats.names import account_of
from replication._util.limits import LOCAL_OPERATOR
from replication.consensus.approval import APPROVER, GOVERNANCE
from replication.consensus.holds import BLOCKING_ACTIONS, RELEASE, STATUS_ACTIONS
from replication.protocol.ledger import sizes
from replication.protocol.ledger.results import Reason
from replication.protocol.ledger.state import Payer, State
from replication.protocol.schema.approvers import RemoveDevice
from replication.protocol.schema.commands import Receipt, Rejoin, Relay
from replication.protocol.schema.proposals import Proposal
from replication.protocol.schema.signatures import Signed
from replication.protocol.schema.tool_calls.commands import ChargedCall, ChargeRequest, VerdictRoot
from replication.protocol.schema.turns import Turns


class Part(StrEnum):
    """A part of the audit log's total size."""

    SHARE = "share"
    """A voter's share, from which its clients propose."""
    RESERVE = "reserve"
    """A voter's reserve, which keeps holds, governance changes and checkpoints possible when the share is full."""


_QUARTERS: Final = {Part.SHARE: 3, Part.RESERVE: 1}
"""The size of all shares and of all reserves, in quarters of the total."""

_OPERATOR: Final = "(operator)"
_OTHER: Final = "(other)"
_CLIENTS: Final = "(clients)"

AUTOMATIC: Final = (_OTHER, "(automatic)")
"""The group in a reserve that pays for automatic holds."""

_APPROVERS: Final = "(approvers)"
"""The group of all approvers. A console can sign for all of its approvers, so together they count as one client."""

MAX_PARTIES: Final = 4096
"""The number of keys in `State.charged_bytes` above which the smallest parties are forgotten."""

MAX_LISTED_CLIENTS: Final = 32
"""The number of clients for which a checkpoint can state an exact refund. See `refundable`."""

# ------------------------------------------------------------------------------------------------------------ payers


@lru_cache(maxsize=1024)
def path(voter: str, part: Part, *names: str) -> Payer:
    """Return the payer for a party within a part. Groups have names in parentheses, which no client can have."""
    return tuple(accumulate(filter(None, names), "{} {}".format, initial=f"{voter} {part}"))


COMMON: Final = path("*", Part.SHARE)
"""The payer of the entries that are never refused, such as view changes. Like a former voter, it has no room."""


def payer(proposal: Proposal) -> Payer:
    """Return who pays for a proposal, in bytes and in slots.

    The proposer could lie about `requested_by` and `reserve`, but a false value affects only that voter's own parts.

    An agent can invent sub-agents, such as `crew/writer`, to get more quotas. `account_of` therefore shortens the name:
    for a tool call to the `fixed_parts` that the agent cannot choose, and for an automatic hold to the first part.
    """
    voter = proposal.proposer
    client = proposal.requested_by
    if proposal.call is not None:
        return path(voter, Part.SHARE, client, account_of(proposal.target, proposal.call.fixed_parts))
    group = _APPROVERS if client.startswith(APPROVER) else ""
    if not proposal.reserve:
        return path(voter, Part.SHARE, group, client)
    is_change = proposal.kind.is_change
    if client == LOCAL_OPERATOR:
        return path(voter, Part.RESERVE, _OPERATOR, "(socket)", "" if is_change else "(holds)")
    if is_change:  # A checkpoint is the only change that a node proposes by itself.
        return path(voter, Part.RESERVE, _OPERATOR, "(checkpoints)")
    if client:
        return path(voter, Part.RESERVE, _OTHER, _CLIENTS, group, client)
    return path(voter, Part.RESERVE, *AUTOMATIC, account_of(proposal.target, 1))


def slot_payer(proposal: Proposal) -> Payer:
    """Return the keys under which a proposal counts toward the limit on open proposals.

    That limit can be small, so the groups of a reserve do not share it. Each group has its own slots.
    """
    return payer(proposal)[1:] if proposal.reserve else payer(proposal)


def uses_lock(proposal: Proposal) -> bool:
    """Return whether a proposal takes and respects a lock on its target, if the voting rules lock targets.

    A *stop* is a quarantine that its proposer cannot close early, so its lock would keep the requester from proposing
    to terminate the agent. A governance change from the reserve, such as a checkpoint, is exempt too. Otherwise an
    agent that is named like the change's target could block the change by provoking a hold on itself. So is the report
    of an incident, because its sender's weak evidence would lock out its strong evidence.
    """
    is_report = proposal.report is not None and proposal.action != RELEASE
    is_exempt = proposal.is_stop or is_report or (proposal.reserve and proposal.kind.is_change)
    return proposal.kind.takes_lock and bool(proposal.target) and not is_exempt


def lock_key(proposal: Proposal) -> tuple[str, str, str]:
    """Return the key of a proposal's lock on its target.

    The lock blocks only further proposals from the same client through the same voter.
    """
    return proposal.proposer, proposal.requested_by, proposal.target


def from_reserve(proposal: Proposal, reason: str) -> Proposal | None:
    """Return a copy of a refused proposal that the voter's reserve pays for, or None if the reserve may not be used.

    `reason` is the reason for which the ledger refused the proposal.
    """
    if proposal.requested_by == LOCAL_OPERATOR:
        is_quota = reason in (Reason.AUDIT_LOG_QUOTA_EXCEEDED, Reason.TOO_MANY_PROPOSALS, Reason.TOO_MANY_RESTRICTIONS)
        has_reserve = is_quota and proposal.action in (GOVERNANCE, *STATUS_ACTIONS)
    else:
        has_reserve = reason == Reason.AUDIT_LOG_QUOTA_EXCEEDED and proposal.action in BLOCKING_ACTIONS
    return replace(proposal, reserve=True) if has_reserve and not proposal.reserve else None


def call_payer(voter: str, call: ChargeRequest | ChargedCall) -> Payer:
    """Return who pays for a limited call that a voter submits."""
    return path(voter, Part.SHARE, call.enforcer, account_of(call.agent, call.fixed_parts))


def ballot_payer(voter: str) -> Payer:
    """Return the payer of a voter's changed and uncounted votes, which no proposal has paid for in advance."""
    return path(voter, Part.SHARE, "(ballots)")


def record_payer(state: State, signed: Signed, size: int) -> Payer:
    """Return who pays `size` bytes for a command that consists of one signed record. `COMMON` needs no room."""
    signer = signed.signer
    match record := signed.record:
        case VerdictRoot():
            return path(signer, Part.SHARE)
        case ChargeRequest():
            return call_payer(signer, record)
        case Rejoin() if signer in state.rejoined_ms:
            return path(signer, Part.RESERVE, _OTHER, "(rejoins)")
        case Receipt() if signer in state.epoch:
            return path(signer, Part.SHARE, record.requested_by)
        # An executor signs for itself, so a voter whose parts are full must not be able to block it.
        case Receipt() | Turns():
            return _first_with_room(state, state.epoch.ids, size, "(executors)", signer)
        case Relay() if not isinstance(statement := record.statement.record, RemoveDevice):
            return _first_with_room(state, [signer], size, _APPROVERS, APPROVER + statement.approver)
    return COMMON


def _first_with_room(state: State, voters: Sequence[str], size: int, *names: str) -> Payer:
    """Return a client's payer in the first of the voters' shares that has room, or else in one of their reserves."""
    payers = [path(voter, Part.SHARE, *names) for voter in voters]
    payers += [path(voter, Part.RESERVE, _OTHER, _CLIENTS, *names) for voter in voters]
    return next((who for who in payers if size <= room(state, who)), payers[0])


@lru_cache(maxsize=1024)
def split_key(key: str) -> tuple[str, Part]:
    """Return the voter and the part to which a key belongs."""
    voter, part, *_ = key.split(" ", 2)
    return voter, Part(part)


def pools(key: str) -> Payer:
    """Return the levels of a key that a checkpoint refunds exactly: the part, and the groups of a reserve.

    Otherwise, the holds that stay in force would become charged to the checkpoints, and use up their room.
    """
    voter, part = split_key(key)
    return path(voter, part, *key.split(" ")[2:4]) if part is Part.RESERVE else path(voter, part)


def owner(key: str) -> str:
    """Return the level of a key that pays for what survives a checkpoint: a share's client, or a reserve's group."""
    return " ".join(key.split(" ")[:3]) if split_key(key)[1] is Part.SHARE else pools(key)[-1]


def describe(who: Payer) -> str:
    """Return the name of a payer's quota for a message, such as "the quota of alice in the share of voter node-1"."""
    voter, part, *names = (name for name in who[-1].split(" ") if name not in (_OPERATOR, _OTHER, _CLIENTS))
    whole = f"the {part} of voter {voter}"
    return f"the quota of {' at '.join(reversed(names))} in {whole}" if names else whole


# ------------------------------------------------------------------------------------------------------------- sizes


def allowance(who: Payer, size: int, used: Callable[[str], int]) -> int:
    """Return how much more of a resource a payer may take. The result is negative if the payer has too much.

    Args:
        who: The payer.
        size: The amount of the resource that the payer's part has.
        used: A function that returns the amount that is taken under a key.
    """
    own = used(who[0])
    for key in who[1:]:
        parent, own = own, used(key)
        left_by_others = max(0, size - (parent - own))
        size = left_by_others - left_by_others // 4
    return size - own


def room(state: State, who: Payer) -> int:
    """Return the number of bytes that a payer may still add to the audit log."""
    return allowance(who, part_size(state, who[0]), partial(used_bytes, state))


def used_bytes(state: State, key: str) -> int:
    """Return the bytes that are charged to a key, together with the deposits of its open proposals."""
    return state.charged_bytes.get(key, 0) + state.deposits.get(key, 0) * sizes.deposit_bytes(state.epoch.n)


def part_size(state: State, key: str) -> int:
    """Return the size in bytes of the part to which a key belongs, or 0 for a part of a former voter."""
    voter, part = split_key(key)
    if voter not in state.epoch:
        return 0
    size = nominal_size(state.epoch.rules.audit_log_mib, state.epoch.n, part)
    return size - state.share_cut if part is Part.SHARE else size


@lru_cache
def nominal_size(audit_log_mib: int, n: int, part: Part) -> int:
    """Return the size in bytes that the voting rules give to one part, in a cluster of `n` voters."""
    return audit_log_mib * 2**20 * _QUARTERS[part] // 4 // n


def fill(state: State, voter: str, part: Part) -> tuple[int, int]:
    """Return the bytes of a voter's part that are taken, and its nominal size.

    The bytes by which a share has shrunk count as taken, because a checkpoint returns them too.
    """
    size = nominal_size(state.epoch.rules.audit_log_mib, state.epoch.n, part)
    return size - room(state, path(voter, part)), size


def usage(state: State) -> dict[str, int]:
    """Return the bytes that are charged to each part, including the parts of former voters, by the part's key."""
    return {key: size for key, size in state.charged_bytes.items() if key.count(" ") == 1}


def longest_ballot(state: State, voter: str) -> int:
    """Return the `sizes.ballot_length` up to which a voter can afford a ballot even if only one vote counts.

    A faulty coordinator chooses which votes count, so a correct voter risks only 1/32 of its share on such ballots.
    """
    share, own = ballot_payer(voter)
    spare = min(room(state, (share, own)), part_size(state, share) // 32 - used_bytes(state, own))
    return sizes.LONGEST_VOTE_ENTRY + max(0, spare) // 3  # Each further byte is charged a little more than twice.


# ----------------------------------------------------------------------------------------------------------- changes


def charge(state: State, who: Payer, size: int) -> None:
    """Add `size` bytes to each key of a payer, in a draft of the state."""
    state.recent_bytes += size
    charged = state.charged_bytes
    for key in who:
        charged[key] = charged.get(key, 0) + size
    if who == COMMON:
        resize_shares(state)


def forget_small_parties(state: State) -> None:
    """Forget the smaller half of the parties if there are too many. Their bytes stay charged to the levels above.

    A faulty voter can invent clients, and a sidecar can invent agents. The table must stay small all the same, because
    every block copies it and every snapshot saves it.
    """
    charged = state.charged_bytes
    if len(charged) > MAX_PARTIES:
        cutoff = sorted(charged.values())[-MAX_PARTIES // 2]
        state.charged_bytes = {key: size for key, size in charged.items() if size > cutoff or key in pools(key)}


def refundable(state: State, surviving: Mapping[str, int]) -> dict[str, int]:
    """Return the bytes that a checkpoint frees in each of the `pools`, given what stays charged to each key.

    The result also lists the clients that keep an eighth of a share. Otherwise, each checkpoint would move a part of
    their bytes to the other clients, until those have no room.
    """
    kept = Counter[str]()
    for key, size in surviving.items():
        kept.update(dict.fromkeys((*pools(key), owner(key)), size))
    share = nominal_size(state.epoch.rules.audit_log_mib, state.epoch.n, Part.SHARE)
    large = sorted((size, key) for key, size in kept.items() if 8 * size >= share and key not in pools(key))
    listed = {key for _, key in large[-MAX_LISTED_CLIENTS:]}
    return {
        key: max(0, size - kept[key]) for key, size in state.charged_bytes.items() if key in listed or key in pools(key)
    }


def refund(state: State, freed: Mapping[str, int]) -> None:
    """Return the space that a checkpoint frees, which is given as `refundable` computes it.

    The parties that the checkpoint does not list share the rest of their pool's refund in proportion. A party that has
    less than a page left is forgotten.
    """
    before = state.charged_bytes
    listed = [key for key in before if key in freed and key not in pools(key)]
    charged = {}
    for key, size in before.items():
        pool = owner(key) if owner(key) in listed else pools(key)[-1]
        apart = [client for client in listed if key != pool and client.startswith(f"{pool} ")]
        total = before.get(pool, 0) - sum(before[client] for client in apart)
        returned = max(0, freed.get(pool, 0) - sum(freed[client] for client in apart))
        left = size * max(0, total - returned) // max(1, total)
        if left >= (1 if key == pool else sizes.PAGE_BYTES):
            charged[key] = left
    state.charged_bytes = charged


def resize_shares(state: State) -> None:
    """Shrink the shares as far as needed to keep the total, after the voters, the rules or the charges have changed.

    The shares pay for `COMMON`, for the entries of a former voter, and for the entries that exceed a part that became
    smaller. None of these can therefore take a reserve away.
    """
    epoch = state.epoch
    shares = {path(voter, Part.SHARE)[0] for voter in epoch.ids}
    excess = sum(max(0, used_bytes(state, key) - part_size(state, key)) for key in usage(state) if key not in shares)
    nominal = nominal_size(epoch.rules.audit_log_mib, epoch.n, Part.SHARE)
    state.share_cut = nominal - _level(epoch.n * nominal - excess, (used_bytes(state, key) for key in shares))


def _level(total: int, amounts: Iterable[int]) -> int:
    """Divide `total` into equal shares, and return the size of one share.

    `amounts` has what each party already uses. A party that uses more than a share keeps its amount, and the others
    divide the rest. For example, a total of 100 with the amounts 10, 10 and 60 gives shares of 20.
    """
    remaining = sorted(amounts)
    while remaining and remaining[-1] * len(remaining) > total:
        total -= remaining.pop()
    return total // len(remaining) if remaining else 0
