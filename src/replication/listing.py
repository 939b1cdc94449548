"""The list: what holds after a block, under the one root `Header.state`.

Its items are latches (who is stopped or restricted), decisions that are due, and people with their keys. They lie in
256 buckets, by the first byte of the SHA-256 of their names. A bucket is the canonical JSON of its items, sorted by
name and type, and the root is that of RFC 6962 over the digests of the buckets. So one bucket proves what is decided
about a name, and also that nothing is.

This module has the form only. What puts an item on the list is a rule: `ledger.rulebook` and `verify.replay`.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from functools import lru_cache
from hashlib import sha256
from typing import Final, TypeVar

from replication.forms import Digest, Form, Name, Number, Part, cached, decode, encode, name_of
from replication.identity.merkle import leaf_hash, node_hash
from replication.records import Inline, Place, PublicKey, SaltedDigest

BUCKETS: Final = 256


class _Listed(Form, frozen=True, tag="decision"):
    """An approved proposal, with its digest, and the sequence number and block time of its tally."""

    action: str
    target: str
    proposal_id: str
    proposal: Digest
    sequence: Number
    time_ms: Number


class Latch(_Listed, frozen=True, tag="latch"):
    """The quarantine, terminate or restrict that holds for a target. `restriction` names a restrict's evidence."""

    restriction: SaltedDigest | Inline | None = None

    @property
    def name(self) -> str:
        return self.target


class Due(_Listed, frozen=True, tag="due"):
    """A decision that is still to be carried out."""

    @property
    def name(self) -> str:
        return self.proposal_id  # not the target: many decisions about one agent would fill one bucket


class ListedDevice(Part, frozen=True):
    """A device's Ed25519 key. `places` are the consoles that can use it, or could have made it (`ledger.people`)."""

    key: PublicKey
    label: Name
    places: tuple[Place, ...]


class Person(Form, frozen=True, tag="person"):
    """A person with their devices, oldest first. `sequence` is that of the entry which last changed them; `added`
    counts the devices that they have added since their enrolment.
    """

    name: Name
    devices: tuple[ListedDevice, ...]
    sequence: Number
    added: Number

    def device(self, key: bytes) -> ListedDevice | None:
        """The device with this key."""
        return next((one for one in self.devices if one.key == key), None)


def count_places(devices: Iterable[tuple[str, ...]]) -> int:
    """How many places an attacker needs at least, to sign with devices of different people that have these `places`.

    Counts devices that have no place in common. Greedy, so it may count too few where devices have several places, but
    never too many. (The exact number is a minimum hitting set, which is NP-hard.)
    """
    taken: set[str] = set()
    count = 0
    for places in sorted(devices, key=lambda places: (len(places), places)):
        if taken.isdisjoint(places):
            taken.update(places)
            count += 1
    return count


Item = Latch | Due | Person
Key = tuple[str, str]
"""Name and type of an item. The list has at most one item for each key."""

T = TypeVar("T", bound=Item)


def key_of(item: Item) -> Key:
    return item.name, name_of(type(item))


def bucket_of(name: str) -> int:
    """The number of the bucket that holds the items with this name."""
    return sha256(name.encode()).digest()[0]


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
    """The items of one bucket, each as its canonical JSON. Immutable."""

    def __init__(self, lines: Mapping[Key, bytes]) -> None:
        self.lines = lines

    @property
    def text(self) -> bytes:
        """Its canonical JSON."""
        return b"[%b]" % b",".join([self.lines[key] for key in sorted(self.lines)])

    @cached
    def digest(self) -> str:
        return sha256(self.text).hexdigest()


class Listing:
    """The whole list. Immutable: a change copies one bucket and shares all others."""

    def __init__(self, buckets: list[Bucket]) -> None:
        self.buckets = buckets

    @classmethod
    def of(cls, items: Iterable[Item]) -> Listing:
        """The list of these items."""
        lines: list[dict[Key, bytes]] = [{} for _ in range(BUCKETS)]
        for item in items:
            lines[bucket_of(item.name)][key_of(item)] = encode(item)
        return cls(list(map(Bucket, lines)))

    @cached
    def digests(self) -> tuple[str, ...]:
        return tuple([bucket.digest for bucket in self.buckets])

    @cached
    def root(self) -> str:
        return root_of(self.digests)

    def get(self, kind: type[T], name: str) -> T | None:
        """The item of this kind and name."""
        line = self.buckets[bucket_of(name)].lines.get((name, name_of(kind)))
        return None if line is None else decode(line, kind)

    def with_item(self, item: Item) -> Listing:
        """This list with `item`, in place of one with the same key."""
        number = bucket_of(item.name)
        return self._with_bucket(number, {**self.buckets[number].lines, key_of(item): encode(item)})

    def without(self, kind: type[Item], name: str) -> Listing:
        """This list without the item of this kind and name, if it has one."""
        number = bucket_of(name)
        lines = dict(self.buckets[number].lines)
        return self._with_bucket(number, lines) if lines.pop((name, name_of(kind)), None) else self

    def changes_since(self, earlier: Listing) -> Iterator[tuple[Key, bytes | None]]:
        """The items that differ from those of an earlier list: their canonical JSON, or None if they are gone."""
        for old, new in zip(earlier.buckets, self.buckets, strict=True):
            if old is not new:
                for key in sorted({key for key, _ in old.lines.items() ^ new.lines.items()}):
                    yield key, new.lines.get(key)

    def _with_bucket(self, number: int, lines: Mapping[Key, bytes]) -> Listing:
        buckets = self.buckets.copy()
        buckets[number] = Bucket(lines)
        return Listing(buckets)


EMPTY: Final = Listing([Bucket({})] * BUCKETS)
"""The list of a new cluster."""
