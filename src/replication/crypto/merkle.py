"""Merkle trees as in RFC 6962, section 2.1, with inclusion paths checked as in RFC 9162, section 2.1.3.2.

Leaves and inner nodes are hashed under different prefixes, so that an inner node can never be passed off as a
leaf. A tree of n leaves splits at the largest power of two below n; equivalently, and that is how it is
computed here, nodes are paired level by level and an odd last node moves up unchanged.

Functions take the *data* of leaves; a `Tree` takes their hashes, which records remember.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from hashlib import sha256
from typing import Final

HASH_SIZE: Final = 32
EMPTY_ROOT: Final = sha256(b"").digest()


def leaf_hash(data: bytes) -> bytes:
    """Hash of a leaf with this data: SHA-256(0x00 || data)."""
    return sha256(b"\x00" + data).digest()


def node_hash(left: bytes, right: bytes) -> bytes:
    """Hash of an inner node over its two children: SHA-256(0x01 || left || right)."""
    return sha256(b"\x01" + left + right).digest()


def merkle_root(leaves: Iterable[bytes]) -> bytes:
    """Root of the tree over `leaves` (their data, in order); `EMPTY_ROOT` if there are none."""
    return Tree([leaf_hash(leaf) for leaf in leaves]).root


class Tree:
    """A tree, hashed once, over the hashes of its leaves."""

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
        """The inclusion path of a leaf."""
        siblings = ((level, (index >> height) ^ 1) for height, level in enumerate(self._levels))
        return [level[sibling] for level, sibling in siblings if sibling < len(level)]

    def hex_paths(self) -> list[tuple[str, ...]]:
        """The paths of all leaves, in hex. Neighbors share all but the beginning, so this is quicker than `path`."""
        paths: list[tuple[str, ...]] = [()] * len(self._levels[-1])
        for level in reversed(self._levels[:-1]):
            above = paths
            size = len(level)
            paths = [(level[i ^ 1].hex(), *above[i >> 1]) if i ^ 1 < size else above[-1] for i in range(size)]
        return paths


def root_from_path(leaf_data: bytes, index: int, size: int, path: Sequence[bytes]) -> bytes:
    """Root that a tree of `size` leaves must have if `leaf_data` is its leaf `index`, by this `path`.

    The caller compares the answer with a root it trusts.

    Raises:
        ValueError: no tree of `size` leaves has such an index, or a path of such a shape.
    """
    if not 0 <= index < size:
        raise ValueError(f"leaf {index} does not exist in a tree of {size}")
    position = index
    last = size - 1
    root = leaf_hash(leaf_data)
    for sibling in path:
        if len(sibling) != HASH_SIZE:
            raise ValueError(f"a path holds hashes of {HASH_SIZE} bytes, not {len(sibling)}")
        if last == 0:
            raise ValueError(f"a path of {len(path)} hashes is too long for leaf {index} of {size}")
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
        raise ValueError(f"a path of {len(path)} hashes is too short for leaf {index} of {size}")
    return root
