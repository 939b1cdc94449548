"""The list: what holds after a block, under the one root `Header.state`.

Its items are holds, decisions that are due, and approvers with their keys. They lie in 256 buckets, by the first byte of
the SHA-256 of their names. A bucket is the canonical JSON of its items, sorted by `Key`, and the root is that of RFC
6962 over the digests of the buckets. So one bucket proves what is decided about a name, and also that nothing is.

Names can be chosen to fall into one bucket. So one with more than `MAX_BUCKET_ITEMS` is split into 16 by the next hex
digit of the hash, and holds only their digests: no file outgrows its readers, and no decision is refused for room.

This module has the form only. What puts an item on the list is a rule: `ledger.rulebook` and `verify.replay`.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import lru_cache
from hashlib import sha256
from typing import Annotated, Final, TypeVar

from msgspec import Meta

from replication._util.codec import Digest, Form, Name, Number, Part, cached, decode, encode, name_of
from replication._util.limits import number_of
from replication.consensus.holds import HOLD_ACTIONS
from replication.crypto.merkle import leaf_hash, node_hash
from replication.schema.records import Inline, Place, PublicKey, SaltedDigest

BUCKETS: Final = 256
BRANCHES: Final = 16

MAX_BUCKET_ITEMS: Final = 1024
"""Ordinary names reach this in a list of a quarter of a million."""

MAX_RESTRICTIONS: Final = 256
"""Restrictions on one target. All items of a name share a bucket, which no split can make smaller."""


class _Listed(Form, frozen=True, tag="decision"):
    """An approved proposal, with its digest, and the sequence number and block time of its tally."""

    action: str
    target: str
    proposal_id: str
    proposal: Digest
    sequence: Number
    time_ms: Number

    @property
    def number(self) -> int:
        """The position of its proposal among all proposals, from 1."""
        return number_of(self.proposal_id)


class Hold(_Listed, frozen=True, tag="hold"):
    """A quarantine, terminate or restrict that is in force. `restriction` identifies the evidence of a restrict.

    The list has every restriction on a target, but only its highest-numbered quarantine and terminate: a release that
    ends one of those also ends all with lower numbers.
    """

    proposer: Name
    restriction: SaltedDigest | Inline | None = None

    @property
    def slot(self) -> str:
        """The part of the `Key` that distinguishes the holds on one target."""
        return self.proposal_id if self.action == "restrict" else self.action

    @property
    def name(self) -> str:
        return self.target


class PendingAction(_Listed, frozen=True, tag="pendingaction"):
    """A decision that is still to be carried out."""

    @property
    def name(self) -> str:
        return self.proposal_id  # not the target: many decisions about one agent would fill one bucket


class ListedDevice(Part, frozen=True):
    """A device's Ed25519 key. `places` are the consoles that can use it, or could have made it (`ledger.approvers`)."""

    key: PublicKey
    label: Name
    places: tuple[Place, ...]


class Approver(Form, frozen=True, tag="approver"):
    """An approver with their devices, oldest first. `sequence` is that of the entry which last changed them; `added`
    counts the devices that they have added since their enrollment.
    """

    name: Name
    devices: tuple[ListedDevice, ...]
    sequence: Number
    added: Number

    def device(self, key: bytes) -> ListedDevice | None:
        """The device with this key."""
        return next((one for one in self.devices if one.key == key), None)


def count_places(devices: Iterable[tuple[str, ...]]) -> int:
    """How many places an attacker needs at least, to sign with devices of different approvers that have these `places`.

    Counts devices that have no place in common. Greedy, so it may count too few where devices have several places, but
    never too many. (The exact number is a minimum hitting set, which is NP-hard.) Ports of one host are one place.
    """
    taken: set[str] = set()
    count = 0
    hosts = (sorted({re.sub(r"^\w+://|:\d*$", "", place) for place in places}) for places in devices)
    for places in sorted(hosts, key=lambda places: (len(places), places)):
        if taken.isdisjoint(places):
            taken.update(places)
            count += 1
    return count


class Split(Form, frozen=True, tag="split"):
    """The text of a bucket that is split: the digests of its branches."""

    branches: Annotated[tuple[Digest, ...], Meta(min_length=BRANCHES, max_length=BRANCHES)]


Item = Hold | PendingAction | Approver
Key = tuple[str, str, str]
"""Name, type and slot of an item. Only a hold has a slot. The list has at most one item for each key."""

T = TypeVar("T", bound=Item)


def key_of(item: Item) -> Key:
    return item.name, name_of(type(item)), item.slot if isinstance(item, Hold) else ""


def strictest_first(holds: Iterable[Hold]) -> tuple[Hold, ...]:
    """Sort holds from the strictest action to the mildest. Holds with the same action keep their order."""
    return tuple(sorted(holds, key=lambda hold: HOLD_ACTIONS.index(hold.action)))


def bucket_of(name: str) -> int:
    """The number of the bucket that holds the items with this name."""
    return sha256(name.encode()).digest()[0]


def branch_of(name: str, depth: int) -> int:
    """The branch that holds this name, of a split bucket with `depth` others above it."""
    return int(sha256(name.encode()).hexdigest()[2 + depth], BRANCHES)


def root_of(digests: tuple[str, ...]) -> str:
    """The root over the digests of all buckets."""
    return _subtree(digests).hex()


@lru_cache(maxsize=8 * BUCKETS)
def _subtree(digests: tuple[str, ...]) -> bytes:
    """Cached, so that a change of one bucket costs 9 hashes and not 511. The length is a power of two."""
    if len(digests) == 1:
        return leaf_hash(bytes.fromhex(digests[0]))
    half = len(digests) // 2
    return node_hash(_subtree(digests[:half]), _subtree(digests[half:]))


class Bucket:
    """The items whose names' hashes begin alike, each as its canonical JSON: in `lines`, or else in `branches`.
    Immutable. Its form follows from its items alone, in whatever order they came and went.
    """

    def __init__(self, lines: Mapping[Key, bytes], branches: Sequence[Bucket] = ()) -> None:
        self.lines = lines
        self.branches = branches
        self.count: int = len(lines) + sum(branch.count for branch in branches)

    @classmethod
    def of(cls, lines: Mapping[Key, bytes], depth: int = 0) -> Bucket:
        """The bucket of these items, below `depth` others that are split."""
        if len(lines) <= MAX_BUCKET_ITEMS:
            return cls(lines)
        shares: list[dict[Key, bytes]] = [{} for _ in range(BRANCHES)]
        for key, line in lines.items():
            shares[branch_of(key[0], depth)][key] = line
        return cls({}, [cls.of(share, depth + 1) for share in shares])

    @property
    def text(self) -> bytes:
        """Its canonical JSON."""
        if self.branches:
            return encode(Split(tuple(branch.digest for branch in self.branches)))
        return b"[%b]" % b",".join([self.lines[key] for key in sorted(self.lines)])

    @cached
    def digest(self) -> str:
        return sha256(self.text).hexdigest()

    def walk(self) -> Iterator[Bucket]:
        """This bucket and all below it."""
        yield self
        for branch in self.branches:
            yield from branch.walk()

    def lines_near(self, name: str, depth: int = 0) -> Mapping[Key, bytes]:
        """Return the items of the unsplit bucket that contains all items with this name."""
        return self.branches[branch_of(name, depth)].lines_near(name, depth + 1) if self.branches else self.lines

    def with_line(self, key: Key, line: bytes | None, depth: int = 0) -> Bucket:
        """This bucket with another item under a key, or with none."""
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
        """See `StatusList.changes_since`."""
        if self.branches and earlier.branches:
            yield from _changes(earlier.branches, self.branches)
        else:
            old = earlier._all_lines()
            new = self._all_lines()
            for key in sorted({key for key, _ in old.items() ^ new.items()}):
                yield key, new.get(key)

    def _all_lines(self) -> Mapping[Key, bytes]:
        return {key: line for one in self.walk() for key, line in one.lines.items()} if self.branches else self.lines


def _changes(earlier: Sequence[Bucket], later: Sequence[Bucket]) -> Iterator[tuple[Key, bytes | None]]:
    for old, new in zip(earlier, later, strict=True):
        if old is not new:
            yield from new.changes_since(old)


class StatusList:
    """The whole list. Immutable: a change copies the buckets on the way to one item and shares all others."""

    def __init__(self, buckets: list[Bucket]) -> None:
        self.buckets = buckets

    @classmethod
    def of(cls, items: Iterable[Item]) -> StatusList:
        """The list of these items."""
        lines: list[dict[Key, bytes]] = [{} for _ in range(BUCKETS)]
        for item in items:
            lines[bucket_of(item.name)][key_of(item)] = encode(item)
        return cls(list(map(Bucket.of, lines)))

    @cached
    def digests(self) -> tuple[str, ...]:
        return tuple([bucket.digest for bucket in self.buckets])

    @cached
    def root(self) -> str:
        return root_of(self.digests)

    def walk(self) -> Iterator[Bucket]:
        """All buckets, with the branches of those that are split."""
        return (one for bucket in self.buckets for one in bucket.walk())

    def line(self, key: Key) -> bytes | None:
        """The canonical JSON of the item with this key."""
        return self.buckets[bucket_of(key[0])].lines_near(key[0]).get(key)

    def get(self, kind: type[T], name: str, slot: str = "") -> T | None:
        """The item of this kind, name and slot."""
        line = self.line((name, name_of(kind), slot))
        return None if line is None else decode(line, kind)

    def holds(self, target: str) -> list[Hold]:
        """Return the holds on exactly this target, by ascending proposal number. Holds on parents are not included."""
        lines = self.buckets[bucket_of(target)].lines_near(target)
        wanted = (target, name_of(Hold))
        holds = (decode(line, Hold) for key, line in lines.items() if key[:2] == wanted)
        return sorted(holds, key=lambda hold: hold.number)

    def with_item(self, item: Item) -> StatusList:
        """This list with `item`, in place of one with the same key."""
        return self._with_line(key_of(item), encode(item))

    def without(self, kind: type[Item], name: str, slot: str = "") -> StatusList:
        """This list without the item of this kind, name and slot, if it has one."""
        key = name, name_of(kind), slot
        return self if self.line(key) is None else self._with_line(key, None)

    def changes_since(self, earlier: StatusList) -> Iterator[tuple[Key, bytes | None]]:
        """The items that differ from those of an earlier list: their canonical JSON, or None if they are gone."""
        return _changes(earlier.buckets, self.buckets)

    def _with_line(self, key: Key, line: bytes | None) -> StatusList:
        buckets = self.buckets.copy()
        number = bucket_of(key[0])
        buckets[number] = buckets[number].with_line(key, line)
        return StatusList(buckets)


EMPTY: Final = StatusList([Bucket({})] * BUCKETS)
"""The list of a new cluster."""
