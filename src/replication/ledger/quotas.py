"""Divides the audit log, and the slots for open proposals and restrictions, among those who use them (§17.3).

The voting rule `audit_log_mib` is split into `Part`s. Each voter has a share and three reserves, and all voters have
one common part. A *payer* is a path into a part, with one key for each level:

    ("node-1 share", "node-1 share gateway", "node-1 share gateway support")

One rule, `allowance`, applies to every level and every resource: a party can take at most three quarters of what the
others have left. These are the dynamic thresholds of Choudhury and Hahne (1998), which need no list of the parties.

Quotas do not refill with time. Only an approved checkpoint returns space, through `refund`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from enum import StrEnum
from functools import lru_cache
from itertools import accumulate, pairwise
from typing import Final

from msgspec.structs import replace

from agent_consensus.formats.names import account_of
from replication._util.limits import LOCAL_OPERATOR
from replication.consensus.approval import APPROVER, GOVERNANCE
from replication.consensus.holds import BLOCKING_ACTIONS, STATUS_ACTIONS
from replication.ledger import charges
from replication.ledger.results import Reason
from replication.ledger.state import DAY_MS, Payer, State
from replication.schema.records import Approval, Proposal, Receipt, Rejoin, Relay, Signed, VerdictRoot

RESERVE_DAYS: Final = 30
"""The time for which a voter makes its reserve for verdict roots last."""


class Part(StrEnum):
    """A part of the audit log's total size."""

    SHARE = "share"
    """A voter's share, from which its clients propose."""
    HOLDS = "holds"
    """A voter's reserve for automatic holds, and for the quarantines and terminates that the share refuses."""
    ROOTS = "roots"
    """A voter's reserve for rejoins, and for the verdict roots that the share refuses."""
    OPERATOR = "operator"
    """A voter's reserve for the governance changes, holds and releases that are proposed on its local socket."""
    COMMON = "common"
    """The part for entries that no voter pays for, such as view changes and the receipts of executors."""


_WEIGHTS: Final = {Part.SHARE: 18, Part.HOLDS: 2, Part.ROOTS: 9, Part.OPERATOR: 2, Part.COMMON: 1}
"""The size of each part, in units of 1/32 of the total."""


AUTOMATIC: Final = "(automatic)"
"""The group that pays for automatic holds."""

APPROVERS: Final = "(approvers)"
"""The group that pays for the stops that approvers request."""

MAX_PARTIES: Final = 4096
"""The number of keys in `State.charged_bytes` above which the smallest parties are forgotten."""

_NO_VOTER: Final = "*"

# ------------------------------------------------------------------------------------------------------------ payers


@lru_cache(maxsize=1024)
def path(voter: str, part: Part, *names: str) -> Payer:
    """Return the payer for a party within a part. Groups have names in parentheses, which no client can have."""
    return tuple(accumulate(filter(None, names), "{} {}".format, initial=f"{voter} {part}"))


COMMON: Final = path(_NO_VOTER, Part.COMMON)


def payer(proposal: Proposal) -> Payer:
    """Return who pays for a proposal, in bytes and in slots.

    Only the proposer vouches for `requested_by` and `reserve`. A false value affects only that voter's own parts.
    """
    voter = proposal.proposer
    client = proposal.requested_by
    if proposal.call is not None:
        return path(voter, Part.SHARE, client, account_of(proposal.target, proposal.call.fixed_parts))
    # A console can sign for all of its approvers, so together they get no more than one client.
    group = APPROVERS if client.startswith(APPROVER) else ""
    if not proposal.reserve:
        return path(voter, Part.SHARE, group, client)
    if client == LOCAL_OPERATOR:
        # Holds get only a part of the reserve, so that the operator can still propose a checkpoint to free space.
        return path(voter, Part.OPERATOR, "" if proposal.action == GOVERNANCE else "(holds)")
    if client:
        return path(voter, Part.HOLDS, "(clients)", group, client)
    return path(voter, Part.HOLDS, AUTOMATIC, account_of(proposal.target, 1))


def uses_lock(proposal: Proposal) -> bool:
    """Return whether a proposal takes and respects a lock on its target, if the voting rules lock targets.

    A stop cannot be closed, so its lock would keep the requester from proposing to terminate the agent.
    """
    return bool(proposal.target) and proposal.call is None and proposal.grant is None and not proposal.is_stop


def lock_key(proposal: Proposal) -> tuple[str, str, str]:
    """Return the key of a proposal's lock on its target.

    The lock blocks only further proposals from the same client through the same voter.
    """
    return proposal.proposer, proposal.requested_by, proposal.target


def from_reserve(proposal: Proposal, reason: str) -> Proposal | None:
    """Return the proposal that a voter submits after its share refused one for `reason`, or None if it has none."""
    if proposal.requested_by == LOCAL_OPERATOR:
        is_quota = reason in (Reason.AUDIT_LOG_QUOTA_EXCEEDED, Reason.TOO_MANY_PROPOSALS, Reason.TOO_MANY_RESTRICTIONS)
        has_reserve = is_quota and proposal.action in (GOVERNANCE, *STATUS_ACTIONS)
    else:
        has_reserve = reason == Reason.AUDIT_LOG_QUOTA_EXCEEDED and proposal.action in BLOCKING_ACTIONS
    return replace(proposal, reserve=True) if has_reserve and not proposal.reserve else None


def ballot_payer(voter: str) -> Payer:
    """Return who pays for what no proposal has prepaid in a voter's ballots: changed and uncounted votes."""
    return path(voter, Part.SHARE, "(ballots)")


def record_payer(state: State, signed: Signed, size: int) -> Payer:
    """Return who pays `size` bytes for a command that consists of one signed record."""
    signer = signed.signer
    match record := signed.record:
        case VerdictRoot():
            return _root_payer(state, signer, size)
        case Rejoin():
            return path(signer, Part.ROOTS)
        case Receipt() if signer in state.epoch:
            return path(signer, Part.SHARE, record.requested_by)
        case Receipt():
            return path(_NO_VOTER, Part.COMMON, signer)
        case Relay():
            statement = record.statement.record
            name = APPROVER + statement.approver
            if isinstance(statement, Approval):
                own = path(*split_key(state.open[statement.proposal].payer[0]), name)
                # A faulty proposer must not be able to block approvers by filling its own part.
                if size <= room(state, own):
                    return own
            return path(_NO_VOTER, Part.COMMON, name)
    return COMMON


def _root_payer(state: State, voter: str, size: int) -> Payer:
    share = path(voter, Part.SHARE)
    return share if size <= room(state, share) else path(voter, Part.ROOTS)


@lru_cache(maxsize=1024)
def split_key(key: str) -> tuple[str, Part]:
    """Return the voter and the part to which a key belongs."""
    voter, part, *_ = key.split(" ", 2)
    return voter, Part(part)


def describe(who: Payer) -> str:
    """Return the name of a payer's quota for a message, such as "the quota of alice in the share of voter node-1"."""
    voter, part, *names = who[-1].split(" ", 3)
    whole = f"the {part} reserve of voter {voter}"
    if part in (Part.SHARE, Part.COMMON):
        whole = f"the share of voter {voter}" if part == Part.SHARE else "the common part"
    return f"the quota of {' at '.join(reversed(names))} in {whole}" if names else whole


# ------------------------------------------------------------------------------------------------------------- sizes


def allowance(who: Payer, size: int, used: Callable[[str], int]) -> int:
    """Return how much more of a resource a payer may take. The result is negative if the payer has too much.

    Args:
        who: The payer.
        size: The amount of the resource that the payer's part has.
        used: A function that returns the amount that is taken under a key.
    """
    amounts = [used(key) for key in who]
    for parent, own in pairwise(amounts):
        left_by_others = max(0, size - (parent - own))
        size = left_by_others - left_by_others // 4
    return size - amounts[-1]


def room(state: State, who: Payer) -> int:
    """Return the number of bytes that a payer may still add to the audit log."""
    return allowance(who, part_size(state, who[0]), lambda key: used_bytes(state, key))


def used_bytes(state: State, key: str) -> int:
    """Return the bytes that are charged to a key, together with the deposits of its open proposals."""
    return state.charged_bytes.get(key, 0) + state.deposits.get(key, 0) * charges.deposit_bytes(state.epoch.n)


def part_size(state: State, key: str) -> int:
    """Return the size in bytes of the part to which a key belongs, or 0 for a part of a former voter."""
    voter, part = split_key(key)
    if part is not Part.COMMON and voter not in state.epoch:
        return 0
    size = nominal_size(state.epoch.rules.audit_log_mib, state.epoch.n, part)
    return size - state.share_cut if part is Part.SHARE else size


def nominal_size(audit_log_mib: int, n: int, part: Part) -> int:
    """Return the size in bytes that the voting rules give to one part, in a cluster of `n` voters."""
    return audit_log_mib * 2**20 * _WEIGHTS[part] // 32 // (1 if part is Part.COMMON else n)


def usage(state: State) -> dict[str, int]:
    """Return the bytes that are charged to each part, including the parts of former voters, by the part's key."""
    return {key: size for key, size in state.charged_bytes.items() if key.count(" ") == 1}


def longest_ballot(state: State, voter: str) -> int:
    """Return the `charges.ballot_length` up to which a voter can afford a ballot even if only one vote counts.

    A faulty coordinator chooses which votes count, so a correct voter risks only 1/32 of its share on such ballots.
    """
    share, own = ballot_payer(voter)
    spare = min(room(state, (share, own)), part_size(state, share) // 32 - used_bytes(state, own))
    return charges.LONGEST_VOTE_ENTRY + max(0, spare) // 3  # Each further byte is charged a little more than twice.


def roots_left(state: State, voter: str) -> int:
    """Return a lower bound on the number of verdict roots that still fit into a voter's reserve."""
    return max(0, room(state, path(voter, Part.ROOTS))) // charges.alone_bytes(charges.ROOT_ENTRY, state.epoch.n)


def root_interval_ms(state: State, voter: str) -> int:
    """Return the time between verdict roots at which a voter's reserve lasts `RESERVE_DAYS`.

    The result is 0 while the voter's share pays for its roots.
    """
    size = charges.alone_bytes(charges.ROOT_ENTRY, state.epoch.n)
    reserve = path(voter, Part.ROOTS)
    if _root_payer(state, voter, size) != reserve:
        return 0
    return RESERVE_DAYS * DAY_MS // max(1, part_size(state, reserve[0]) // size) + 1


# ----------------------------------------------------------------------------------------------------------- changes


def charge(state: State, who: Payer, size: int) -> None:
    """Add `size` bytes to each key of a payer, in a draft of the state."""
    charged = state.charged_bytes
    for key in who:
        charged[key] = charged.get(key, 0) + size


def forget_small_parties(state: State) -> None:
    """Forget the smaller half of the parties if there are too many. Their bytes stay charged to the levels above.

    A faulty voter can invent clients, and an enforcement point accounts. Every block copies the table, and every
    snapshot saves it.
    """
    charged = state.charged_bytes
    if len(charged) > MAX_PARTIES:
        cutoff = sorted(charged.values())[-MAX_PARTIES // 2]
        state.charged_bytes = usage(state) | {key: size for key, size in charged.items() if size > cutoff}


def refund(state: State, freed: Mapping[str, int]) -> None:
    """Return the space that a checkpoint frees, which is given in bytes by the keys of `usage`.

    The parties within a part get the same fraction back, so a checkpoint needs no list of them. A party that has less
    than a page left is forgotten.
    """
    before = usage(state)
    charged = {}
    for key, size in state.charged_bytes.items():
        (part,) = path(*split_key(key))
        left = size * max(0, before[part] - freed.get(part, 0)) // max(1, before[part])
        if left >= (1 if key == part else charges.PAGE_BYTES):
            charged[key] = left
    state.charged_bytes = charged


def resize_shares(state: State) -> None:
    """Shrink the shares as far as needed to keep the total, after the voters, the rules or the charges have changed.

    The entries of a former voter stay on disk, and so do the entries that exceed a part that became smaller. The
    shares pay for them, so that a change of voters never takes a reserve away.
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
