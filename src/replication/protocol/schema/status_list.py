"""The format of the status list, which contains the holds, pending actions, turns and approvers after a block.

Sidecars learn from this list which agents are stopped, and executors learn which approved actions they must perform.
They need not trust the server that sent it, because the list's Merkle root is `Header.state`, which a quorum signs.

Items are distributed over 256 buckets by the first byte of the SHA-256 of their names. A bucket is the canonical JSON
of its items, sorted by `Key`, and the root is the RFC 6962 root over the bucket digests. One bucket therefore proves
which items exist for a name, and also that none exist. A *wide* hold is listed under the folded form of its target, so
one bucket has the wide holds on all spellings of a name.

An attacker can choose names that fall into one bucket. A bucket with more than `MAX_BUCKET_ITEMS` items is therefore
split into 16 branches by the next hex digit of the hash, and holds only their digests. No file exceeds the size that
readers accept, and no decision is rejected for lack of space.

This module defines only the format. The rules that add and remove items are in `protocol.ledger.apply` and
`protocol.verify.replay`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from hashlib import sha256
from typing import Annotated, Final, TypeVar

from msgspec import Meta, structs

from agent_consensus.formats.names import fold_name
from replication._util.codec import (
    CanonicalStruct,
    Digest,
    Name,
    Number,
    TaggedStruct,
    cached,
    decode,
    encode,
    type_tag,
)
from replication._util.grouping import group_by_key
from replication._util.limits import parse_proposal_id
from replication.consensus.holds import HOLD_ACTIONS
from replication.protocol.crypto.merkle import leaf_hash, node_hash
from replication.protocol.schema.approvers import Origin
from replication.protocol.schema.fields import PublicKey
from replication.protocol.schema.restrictions import Restriction
from replication.protocol.schema.turns import ActionNames, TurnStep

BUCKETS: Final = 256
BRANCHES: Final = 16

MAX_BUCKET_ITEMS: Final = 1024
"""The number of items above which a bucket is split. Ordinary names reach it at about 250,000 items in total."""

MAX_RESTRICTIONS: Final = 256
"""The maximum number of restrictions on one target.

All items with one name share a bucket, so splitting cannot bound their number.
"""

_MAX_WIDE: Final = {"terminate": 64, "quarantine": 64, "restrict": MAX_RESTRICTIONS}
"""The maximum number of wide holds on all spellings of one name, by action.

They share a bucket too. A further hold is exact instead of being refused, so no choice of names can block a stop.
"""


class _DecisionItem(TaggedStruct, frozen=True, tag="decision"):
    """Base class of status list items that result from an approved proposal.

    `proposal` is the proposal's digest. `sequence` and `time_ms` are the sequence number and block time of its tally.
    A clock repair lowers a later `time_ms` to its own time.
    """

    action: str
    target: str
    proposal_id: str
    proposal: Digest
    sequence: Number
    time_ms: Number

    @property
    def number(self) -> int:
        """The number of the item's proposal, counting all proposals from 1."""
        return parse_proposal_id(self.proposal_id)


class Hold(_DecisionItem, frozen=True, tag="hold"):
    """An approved quarantine, terminate or restrict that is in force.

    `restriction` has the tool patterns of a restrict. The status list has every restriction on a target, but only the
    highest-numbered quarantine and terminate, because a release that ends one of those also ends all lower-numbered
    ones. A wide hold and an exact one never replace each other.
    """

    proposer: Name
    restriction: Restriction | None = None
    height: Number = 0
    """The height of the block that approved the hold. A verdict with a lower height does not count for the target."""
    is_wide: bool = False
    """Whether the hold reaches every spelling of its target. Otherwise it is *exact*."""

    @property
    def slot(self) -> str:
        """The identifier that distinguishes this hold from other holds with the same `name`.

        It is part of the hold's `Key`: the proposal ID for a restriction, and the action for any other hold. For a wide
        hold, a blank and the target follow.
        """
        slot = self.proposal_id if self.action == "restrict" else self.action
        return f"{slot} {self.target}" if self.is_wide else slot

    @property
    def name(self) -> str:
        return fold_name(self.target) if self.is_wide else self.target


class PendingAction(_DecisionItem, frozen=True, tag="pendingaction"):
    """An approved decision that no executor has yet executed successfully."""

    @property
    def name(self) -> str:
        return self.proposal_id  # Keying by target would put all decisions about one agent in one bucket.


class ActionTurn(_DecisionItem, frozen=True, tag="turn"):
    """The newest step that an executor has taken on a pending action. `time_ms` is the time of that step."""

    executor: Name
    step: TurnStep

    @classmethod
    def on(cls, action: PendingAction | ActionTurn, executor: str, step: TurnStep, time_ms: int) -> ActionTurn:
        """Return the turn that results from a step."""
        decision = action.action, action.target, action.proposal_id, action.proposal, action.sequence
        return cls(*decision, time_ms, executor, step)

    @property
    def name(self) -> str:
        return self.proposal_id


class Duty(TaggedStruct, frozen=True, tag="duty"):
    """The actions that the executor `name` has declared to handle. `revision` counts its declarations."""

    name: Name
    revision: Number
    actions: ActionNames


class EnrolledDevice(CanonicalStruct, frozen=True):
    """An approver's device on the status list, identified by its Ed25519 key.

    `trust_domains` are the origins of the consoles that can use the key or could have created it (see
    `protocol.ledger.devices`).
    """

    key: PublicKey
    label: Name
    trust_domains: tuple[Origin, ...]


class Approver(TaggedStruct, frozen=True, tag="approver"):
    """An enrolled approver and the approver's devices, oldest first.

    `sequence` is the number of the audit entry that last changed the approver. `added` counts the devices added since
    enrollment.
    """

    name: Name
    devices: tuple[EnrolledDevice, ...]
    sequence: Number
    added: Number

    def device(self, key: bytes) -> EnrolledDevice | None:
        """Return the approver's device with this public key, or None."""
        return next((device for device in self.devices if device.key == key), None)


class Split(TaggedStruct, frozen=True, tag="split"):
    """The stored form of an oversized bucket that was split into 16 sub-buckets (branches).

    It contains only the digests of the branches.
    """

    branches: Annotated[tuple[Digest, ...], Meta(min_length=BRANCHES, max_length=BRANCHES)]


DecisionItem = Hold | PendingAction | ActionTurn
Item = DecisionItem | Approver | Duty
Key = tuple[str, str, str]
"""The name, type and slot that uniquely identify a status list item. Only holds have a slot."""

T = TypeVar("T", bound=Item)


def key_of(item: Item) -> Key:
    return item.name, type_tag(type(item)), item.slot if isinstance(item, Hold) else ""


def strictest_first(holds: Iterable[Hold]) -> tuple[Hold, ...]:
    """Sort holds from the strictest action to the mildest. Holds with the same action keep their order."""
    return tuple(sorted(holds, key=lambda hold: HOLD_ACTIONS.index(hold.action)))


def holds_reaching(name: str, listed: Callable[[str], Iterable[Hold]]) -> Iterable[Hold]:
    """Return the holds on a name and the wide holds on its other spellings, given the holds with each `Hold.name`."""
    folded = fold_name(name)
    if folded == name:
        return listed(name)
    return [*(hold for hold in listed(name) if not hold.is_wide), *(hold for hold in listed(folded) if hold.is_wide)]


@lru_cache(maxsize=BUCKETS)
def bucket_of(name: str) -> int:
    """Return the index of the top-level bucket for items with this name."""
    return sha256(name.encode()).digest()[0]


def branch_of(name: str, depth: int) -> int:
    """Return the index of the sub-bucket that holds `name` when a bucket at `depth` is split.

    `depth` is the number of levels below the top-level buckets.
    """
    return int(sha256(name.encode()).hexdigest()[2 + depth], BRANCHES)


def root_of(digests: tuple[str, ...]) -> str:
    """Return the hex Merkle root over the digests of all buckets."""
    return _subtree(digests).hex()


@lru_cache(maxsize=8 * BUCKETS)
def _subtree(digests: tuple[str, ...]) -> bytes:
    """Return the Merkle root over `digests`, whose number must be a power of two.

    The cache reduces the cost of changing one bucket from 511 hashes to 9.
    """
    if len(digests) == 1:
        return leaf_hash(bytes.fromhex(digests[0]))
    half = len(digests) // 2
    return node_hash(_subtree(digests[:half]), _subtree(digests[half:]))


class Bucket:
    """An immutable set of status list items whose name hashes share a prefix.

    Items are stored as canonical JSON in `lines`, or in `branches` if the bucket is split. The structure depends only
    on the items, not on the order in which they were added and removed.
    """

    def __init__(self, lines: Mapping[Key, bytes], branches: Sequence[Bucket] = ()) -> None:
        self.lines = lines
        self.branches = branches
        self.count: int = len(lines) + (sum(branch.count for branch in branches) if branches else 0)

    @classmethod
    def of(cls, lines: Mapping[Key, bytes], depth: int = 0) -> Bucket:
        """Build the bucket for these items at the given depth, splitting it if it is too large."""
        if len(lines) <= MAX_BUCKET_ITEMS:
            return cls(lines)
        shares: list[dict[Key, bytes]] = [{} for _ in range(BRANCHES)]
        for key, line in lines.items():
            shares[branch_of(key[0], depth)][key] = line
        return cls({}, [cls.of(share, depth + 1) for share in shares])

    @property
    def text(self) -> bytes:
        """The canonical JSON of the bucket."""
        if self.branches:
            return encode(Split(tuple(branch.digest for branch in self.branches)))
        return b"[%b]" % b",".join([self.lines[key] for key in sorted(self.lines)])

    @cached
    def digest(self) -> str:
        return sha256(self.text).hexdigest()

    @cached
    def hold_keys(self) -> Mapping[str, list[Key]]:
        """The sorted keys of the holds in `lines`, by name."""
        tag = type_tag(Hold)
        return group_by_key((key[0], key) for key in sorted(key for key in self.lines if key[1] == tag))

    def walk(self) -> Iterator[Bucket]:
        """Yield this bucket and all of its branches, recursively."""
        yield self
        for branch in self.branches:
            yield from branch.walk()

    def leaf_of(self, name: str, depth: int = 0) -> Bucket:
        """Return the leaf bucket to which `name` belongs."""
        return self.branches[branch_of(name, depth)].leaf_of(name, depth + 1) if self.branches else self

    def with_line(self, key: Key, line: bytes | None, depth: int = 0) -> Bucket:
        """Return a copy of the bucket with `key` set to `line`, or with `key` removed if `line` is None."""
        if not self.branches:
            lines = {**self.lines, key: line or b""}
            if line is None:
                del lines[key]
            return Bucket.of(lines, depth)
        branches = list(self.branches)
        number = branch_of(key[0], depth)
        branches[number] = branches[number].with_line(key, line, depth + 1)
        split = Bucket({}, branches)
        return split if split.count > MAX_BUCKET_ITEMS else Bucket(split._all_lines())

    def changes_since(self, earlier: Bucket) -> Iterator[tuple[Key, bytes | None]]:
        """Yield the items that differ from an earlier bucket, as in `StatusList.changes_since`."""
        if self.branches and earlier.branches:
            yield from _changes(earlier.branches, self.branches)
        else:
            old = earlier._all_lines()
            new = self._all_lines()
            for key in sorted({key for key, _ in old.items() ^ new.items()}):
                yield key, new.get(key)

    def _all_lines(self) -> Mapping[Key, bytes]:
        return (
            {key: line for bucket in self.walk() for key, line in bucket.lines.items()} if self.branches else self.lines
        )


def _changes(earlier: Sequence[Bucket], later: Sequence[Bucket]) -> Iterator[tuple[Key, bytes | None]]:
    for old, new in zip(earlier, later, strict=True):
        if old is not new:
            yield from new.changes_since(old)


class StatusList:
    """An immutable status list.

    A change copies only the buckets on the path to one item, and shares all others.
    """

    def __init__(self, buckets: list[Bucket]) -> None:
        self.buckets = buckets

    @classmethod
    def of(cls, items: Iterable[Item]) -> StatusList:
        """Build a status list from its items."""
        lines: list[dict[Key, bytes]] = [{} for _ in range(BUCKETS)]
        for item in items:
            lines[bucket_of(item.name)][key_of(item)] = encode(item)
        empty = Bucket({})
        return cls([Bucket.of(share) if share else empty for share in lines])

    @cached
    def digests(self) -> tuple[str, ...]:
        return tuple([bucket.digest for bucket in self.buckets])

    @cached
    def root(self) -> str:
        return root_of(self.digests)

    def walk(self) -> Iterator[Bucket]:
        """Iterate over all buckets, including the branches of split buckets."""
        return (descendant for bucket in self.buckets for descendant in bucket.walk())

    def items(self) -> Iterator[Item]:
        """Decode and yield every item."""
        lines = (line for bucket in self.walk() for line in bucket.lines.values())
        return (decode(line, Item) for line in lines)  # type: ignore[arg-type]  # a union

    def line(self, key: Key) -> bytes | None:
        """Return the canonical JSON of the item with this key, or None."""
        return self.buckets[bucket_of(key[0])].leaf_of(key[0]).lines.get(key)

    def get(self, kind: type[T], name: str, slot: str = "") -> T | None:
        """Return the item with this type and name, or None.

        `slot` selects among several holds with the same name.
        """
        line = self.line((name, type_tag(kind), slot))
        return None if line is None else decode(line, kind)

    def holds(self, target: str) -> list[Hold]:
        """Return the holds on exactly this target, by ascending proposal number. Holds on parents are not included."""
        return [hold for hold in self.reaching(target) if hold.target == target]

    def reaching(self, name: str) -> list[Hold]:
        """Return the holds on a name and the wide holds on its other spellings, by ascending proposal number."""
        return sorted(holds_reaching(name, self.listed), key=lambda hold: hold.number)

    def listed(self, name: str, slots: str | tuple[str, ...] = "") -> list[Hold]:
        """Return the holds with this `Hold.name` whose slot starts with one of `slots`."""
        leaf = self.buckets[bucket_of(name)].leaf_of(name)
        return [decode(leaf.lines[key], Hold) for key in leaf.hold_keys.get(name, ()) if key[2].startswith(slots)]

    def widened(self, hold: Hold) -> Hold:
        """Return the wide form of a hold, or the hold itself if its name has no room for another wide one."""
        wide = structs.replace(hold, is_wide=True)
        name = wide.name
        leaf = self.buckets[bucket_of(name)].leaf_of(name)
        if leaf.count < _MAX_WIDE[hold.action]:
            return wide
        kind = "prop-" if hold.action == "restrict" else hold.action
        keys = [key for key in leaf.lines if key[0] == name and key[1] == type_tag(Hold)]
        others = sum(slot.startswith(kind) and " " in slot and slot != wide.slot for _, _, slot in keys)
        return wide if others < _MAX_WIDE[hold.action] else hold

    def with_wide_holds(self) -> StatusList:
        """Return the status list in which every hold is wide, as far as there is room. Older holds go first."""
        items: list[Item] = [item for item in self.items() if not isinstance(item, Hold)]
        holds = sorted((item for item in self.items() if isinstance(item, Hold)), key=lambda hold: hold.number)
        for (_, action), group in group_by_key(((fold_name(it.target), it.action), it) for it in holds).items():
            items += (structs.replace(it, is_wide=index < _MAX_WIDE[action]) for index, it in enumerate(group))
        return StatusList.of(items)

    def with_item(self, item: Item) -> StatusList:
        """Return a copy of the status list that contains `item`, replacing any item with the same key."""
        return self._with_line(key_of(item), encode(item))

    def without(self, kind: type[Item], name: str, slot: str = "") -> StatusList:
        """Return the status list with one item removed.

        The item is identified by its type, name and slot, as in `get`.
        """
        key = name, type_tag(kind), slot
        return self if self.line(key) is None else self._with_line(key, None)

    def changes_since(self, earlier: StatusList) -> Iterator[tuple[Key, bytes | None]]:
        """Iterate over the items that differ from an earlier status list.

        Each key comes with the item's new canonical JSON, or with None if the item was removed.
        """
        return _changes(earlier.buckets, self.buckets)

    def _with_line(self, key: Key, line: bytes | None) -> StatusList:
        buckets = self.buckets.copy()
        number = bucket_of(key[0])
        buckets[number] = buckets[number].with_line(key, line)
        return StatusList(buckets)


EMPTY: Final = StatusList([Bucket({})] * BUCKETS)
"""The empty status list of a new cluster."""
