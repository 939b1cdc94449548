"""Tests of Merkle trees against the RFC 6962 reference vectors, and of the rejection of invalid inclusion paths."""

from __future__ import annotations

import json
from hashlib import sha256
from pathlib import Path
from typing import Any

import pytest

from replication.protocol.crypto import merkle

VECTORS: dict[str, Any] = json.loads(
    (Path(__file__).parents[3] / "vectors" / "rfc6962_merkle.json").read_text(encoding="utf-8")
)
LEAVES = [bytes.fromhex(leaf) for leaf in VECTORS["leaves"]]


def tree_of(size: int) -> merkle.Tree:
    return merkle.Tree([merkle.leaf_hash(leaf) for leaf in LEAVES[:size]])


def test_merkle_root_of_empty_tree_matches_rfc_6962() -> None:
    assert merkle.EMPTY_ROOT.hex() == VECTORS["empty_root"]
    assert merkle.merkle_root([]) == merkle.EMPTY_ROOT


@pytest.mark.parametrize("size", range(1, 9))
def test_merkle_root_matches_reference_vectors(size: int) -> None:
    assert merkle.merkle_root(LEAVES[:size]).hex() == VECTORS["roots"][size - 1]


@pytest.mark.parametrize("case", VECTORS["paths"], ids=lambda case: f"{case['index']} of {case['size']}")
def test_inclusion_path_matches_reference_vectors(case: dict[str, Any]) -> None:
    path = tree_of(case["size"]).path(case["index"])
    assert [node.hex() for node in path] == case["path"]


def test_merkle_paths_computed_in_bulk_match_paths_computed_one_by_one() -> None:
    for size in range(70):
        tree = merkle.Tree([merkle.leaf_hash(b"%d" % number) for number in range(size)])
        assert tree.hex_paths() == [tuple(map(bytes.hex, tree.path(index))) for index in range(size)]


def test_leaf_and_inner_node_hashes_use_different_prefixes() -> None:
    left = merkle.leaf_hash(b"l")
    right = merkle.leaf_hash(b"r")
    assert left == sha256(b"\x00l").digest()
    assert merkle.node_hash(left, right) == sha256(b"\x01" + left + right).digest()
    # A second-preimage attack: a leaf that contains two child hashes must not have the hash of their parent.
    assert merkle.leaf_hash(left + right) != merkle.node_hash(left, right)


@pytest.mark.parametrize(("index", "size"), [(-1, 3), (3, 3), (0, 0), (0, -1), (8, 3)])
def test_root_from_path_with_index_out_of_range_raises(index: int, size: int) -> None:
    with pytest.raises(ValueError, match="does not exist"):
        merkle.root_from_path(b"", index, size, [])


@pytest.mark.parametrize("size", range(1, 9))
def test_root_from_path_with_wrong_path_length_raises(size: int) -> None:
    for index in range(size):
        path = tree_of(size).path(index)
        with pytest.raises(ValueError, match="too long"):
            merkle.root_from_path(LEAVES[index], index, size, [*path, bytes(32)])
        if path:
            with pytest.raises(ValueError, match="too short"):
                merkle.root_from_path(LEAVES[index], index, size, path[:-1])


@pytest.mark.parametrize("length", [0, 31, 33, 64])
def test_root_from_path_with_wrong_hash_size_raises(length: int) -> None:
    with pytest.raises(ValueError, match="hashes of 32 bytes"):
        merkle.root_from_path(LEAVES[0], 0, 2, [bytes(length)])
