"""Merkle trees (RFC 6962, section 2.1) and the verification of inclusion paths (RFC 9162, section 2.1.3.2).

Leaves and inner nodes are hashed with different prefixes, so an inner node cannot be passed off as a leaf. A tree of n
leaves splits at the largest power of two below n. This module computes the same tree by pairing nodes level by level,
and moving an odd last node up unchanged.

The functions take the *data* of the leaves. `Tree` takes their hashes, which callers usually have cached.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from hashlib import sha256
from typing import Final

HASH_SIZE: Final = 32
EMPTY_ROOT: Final = sha256(b"").digest()


def leaf_hash(data: bytes) -> bytes:
    """Return the hash of a leaf: SHA-256(0x00 || data)."""
    return sha256(b"\x00" + data).digest()


def node_hash(left: bytes, right: bytes) -> bytes:
    """Return the hash of an inner node: SHA-256(0x01 || left || right)."""
    return sha256(b"\x01" + left + right).digest()


def merkle_root(leaves: Iterable[bytes]) -> bytes:
    """Return the root of the Merkle tree over the data in `leaves`, or `EMPTY_ROOT` if there are no leaves."""
    return Tree([leaf_hash(leaf) for leaf in leaves]).root


class Tree:
    """A Merkle tree that is built from leaf hashes and stores all of its levels."""

    def __init__(self, leaves: list[bytes]) -> None:
        self._levels = [leaves]
        while len(level := self._levels[-1]) > 1:
            paired = [
                sha256(b"\x01" + left + right).digest() for left, right in zip(level[::2], level[1::2], strict=False)
            ]
            self._levels.append([*paired, level[-1]] if len(level) % 2 else paired)

    @property
    def root(self) -> bytes:
        top = self._levels[-1]
        return top[0] if top else EMPTY_ROOT

    def path(self, index: int) -> list[bytes]:
        """Return the inclusion path of the leaf at `index`."""
        siblings = ((level, (index >> height) ^ 1) for height, level in enumerate(self._levels))
        return [level[sibling] for level, sibling in siblings if sibling < len(level)]

    def hex_paths(self) -> list[tuple[str, ...]]:
        """Return the inclusion paths of all leaves in hex, which is faster than calling `path` for each leaf."""
        paths: list[tuple[str, ...]] = [()] * len(self._levels[-1])
        for level in reversed(self._levels[:-1]):
            above = paths
            size = len(level)
            paths = [(level[i ^ 1].hex(), *above[i >> 1]) if i ^ 1 < size else above[-1] for i in range(size)]
        return paths


def root_from_path(leaf_data: bytes, index: int, size: int, path: Sequence[bytes]) -> bytes:
    """Compute the Merkle root from the data of a leaf, its index, the number of leaves and its inclusion path.

    The caller compares the result with a trusted root.

    Raises:
        ValueError: The index is out of range, or the path has the wrong shape for this index and size.
    """
    if not 0 <= index < size:
        raise ValueError(f"leaf {index} does not exist in a Merkle tree with {size} leaves")
    position = index
    last = size - 1
    root = leaf_hash(leaf_data)
    for sibling in path:
        if len(sibling) != HASH_SIZE:
            raise ValueError(f"an inclusion path must consist of hashes of {HASH_SIZE} bytes, not {len(sibling)}")
        if last == 0:
            raise ValueError(f"an inclusion path of {len(path)} hashes is too long for leaf {index} of {size}")
        if position & 1 or position == last:
            root = node_hash(sibling, root)
            while not position & 1 and position:
                # An odd last node moved up through these levels without a sibling.
                position = position >> 1
                last = last >> 1
        else:
            root = node_hash(root, sibling)
        position = position >> 1
        last = last >> 1
    if last:
        raise ValueError(f"an inclusion path of {len(path)} hashes is too short for leaf {index} of {size}")
    return root
