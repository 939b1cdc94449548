"""Tests of partition topologies and of the set of proxies in a cluster."""

from __future__ import annotations

import asyncio
import random
from itertools import permutations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from acp_harness.faults.testbed.proxy import Impairment, Links, links_touching, partition_links

VOTERS = tuple(f"node-{number}" for number in range(1, 8))
SHAPES = ("isolate", "halves", "ring", "bridge", "chain")
sizes = st.integers(2, 7)
seeds = st.integers()


def open_links(shape: str, nodes: int, selected: tuple[str, ...], seed: int) -> set[tuple[str, str]]:
    voters = VOTERS[:nodes]
    return set(permutations(voters, 2)) - set(partition_links(shape, voters, selected, random.Random(seed)))


def reach(start: str, links: set[tuple[str, str]]) -> set[str]:
    """Return the voters that are reachable from `start` over one or more links."""
    reached = {start}
    waiting = [start]
    while waiting:
        source = waiting.pop()
        new = {target for origin, target in links if origin == source} - reached
        reached |= new
        waiting += new
    return reached


@given(st.sampled_from(SHAPES), sizes, seeds)
def test_partition_cuts_links_in_both_directions(shape: str, nodes: int, seed: int) -> None:
    cuts = set(partition_links(shape, VOTERS[:nodes], VOTERS[:1], random.Random(seed)))
    assert cuts == {(target, source) for source, target in cuts}
    assert all(source != target for source, target in cuts)


@given(sizes, seeds)
def test_isolating_partition_separates_target_from_other_voters(nodes: int, seed: int) -> None:
    links = open_links("isolate", nodes, ("node-2",), seed)
    assert reach("node-2", links) == {"node-2"}
    assert reach("node-1", links) == set(VOTERS[:nodes]) - {"node-2"}


@given(sizes, seeds)
def test_partition_into_halves_puts_target_in_smaller_half(nodes: int, seed: int) -> None:
    side = reach("node-1", open_links("halves", nodes, ("node-1",), seed))
    assert len(side) == nodes // 2


@given(st.integers(4, 7), seeds)
def test_ring_partition_leaves_each_voter_two_neighbors(nodes: int, seed: int) -> None:
    links = open_links("ring", nodes, (), seed)
    assert reach("node-1", links) == set(VOTERS[:nodes])
    assert all(sum(source == voter for source, _ in links) == 2 for voter in VOTERS[:nodes])


@given(st.integers(3, 7), seeds)
def test_chain_partition_connects_all_voters_in_a_line(nodes: int, seed: int) -> None:
    links = open_links("chain", nodes, (), seed)
    assert reach("node-1", links) == set(VOTERS[:nodes])
    assert sorted(sum(source == voter for source, _ in links) for voter in VOTERS[:nodes])[:2] == [1, 1]


@given(st.integers(3, 7), seeds)
def test_bridge_partition_connects_groups_only_through_target(nodes: int, seed: int) -> None:
    links = open_links("bridge", nodes, ("node-3",), seed)
    assert {target for source, target in links if source == "node-3"} == set(VOTERS[:nodes]) - {"node-3"}
    without = {(source, target) for source, target in links if "node-3" not in (source, target)}
    assert len(reach("node-1", without)) < nodes - 1 or nodes == 3


def test_links_of_a_node_can_be_selected_by_direction() -> None:
    voters = VOTERS[:3]
    assert links_touching(voters, ["node-1"], "outgoing") == [("node-1", "node-2"), ("node-1", "node-3")]
    assert links_touching(voters, ["node-1"], "incoming") == [("node-2", "node-1"), ("node-3", "node-1")]
    assert len(links_touching(voters, ["node-1"], "both")) == 4
    assert len(links_touching(voters, voters, "both")) == 6


def test_each_directed_link_has_own_port_and_impairment() -> None:
    async def work() -> None:
        async with Links(dict.fromkeys(VOTERS[:4], "127.0.0.1:1"), seed=1) as links:
            peers = {voter: links.peers_of(voter) for voter in VOTERS[:4]}
            assert all(set(peers[voter]) == set(VOTERS[:4]) - {voter} for voter in peers)
            assert len({address for table in peers.values() for address in table.values()}) == 12
            pairs = [("node-1", "node-2"), ("node-3", "node-2")]
            links.impair("x", pairs, Impairment(refuse=True))
            assert links.proxies["node-3", "node-2"].state.refuse
            assert not links.proxies["node-2", "node-3"].state.refuse
            links.restore("x")
            assert not links.proxies["node-3", "node-2"].state.refuse
            assert links.counts(pairs).total() == 0

    asyncio.run(work())


@pytest.mark.parametrize("shape", SHAPES)
def test_partition_with_same_seed_cuts_same_links(shape: str) -> None:
    first = partition_links(shape, VOTERS, VOTERS[:1], random.Random(5))
    assert first == partition_links(shape, VOTERS, VOTERS[:1], random.Random(5))
