"""Endpoints of voters that came later: learned from nodes, believed in nothing but time."""

from __future__ import annotations

from dataclasses import replace

import pytest

from replication.client import ClientConfig, Endpoint
from replication.client import transport as module
from replication.client.errors import UnknownNodeError
from replication.client.transport import Roster
from replication.schema.epochs import MAX_VOTERS, Epoch, Voter
from replication.schema.voting_rules import Rules

GIVEN = (Endpoint("a.example:7001", "node-1"), Endpoint("b.example:7001", "node-2"))
HANDLE = ClientConfig(GIVEN, b"", b"", b"")


def test_what_was_given_stays_and_comes_first() -> None:
    roster = Roster(HANDLE)
    roster.learn([("node-3", "c.example:7001"), ("node-1", "evil.example:1"), ("node-2", "b.example:7001")])
    later = (Endpoint("c.example:7001", "node-3"), Endpoint("evil.example:1", "node-1"))
    assert list(roster.endpoints) == [*GIVEN, *later]
    assert roster.endpoints_of("node-1") == (GIVEN[0], later[1])
    assert roster.endpoints_of("node-3") == (later[0],)
    roster.learn([("node-4", "d.example:7001")])
    assert list(roster.endpoints) == [*GIVEN, Endpoint("d.example:7001", "node-4")]


def test_no_node_makes_it_forget_whom_the_record_proves() -> None:
    roster = Roster(HANDLE)
    voters = [Voter(f"node-{n}", bytes([n] * 32), b"", address=f"{'abc'[n - 1]}.example:7001") for n in (1, 2, 3)]
    roster.know(Epoch(4, tuple(voters), Rules()))
    proven = Endpoint("c.example:7001", "node-3")
    for lie in ([], [("node-3", "evil.example:1")]):
        roster.learn(lie)
        assert list(roster.endpoints)[:3] == [*GIVEN, proven]
        assert roster.endpoints_of("node-3")[0] == proven
        assert not roster.lacks("node-3")


def test_what_is_no_address_is_left_out() -> None:
    roster = Roster(HANDLE)
    roster.learn([("", "c.example:7001"), ("x=y", "c:1"), ("node-3", "nowhere"), ("node-4", "d:0"), ("node-5", "")])
    assert list(roster.endpoints) == [*GIVEN]
    roster.learn((f"node-{number}", f"h{number}:1") for number in range(9, 9 + 10 * MAX_VOTERS))
    assert len(roster.endpoints) == 2 + MAX_VOTERS


def test_who_is_missing() -> None:
    roster = Roster(HANDLE)
    assert (roster.lacks("node-1"), roster.lacks("node-3")) == (False, True)
    with pytest.raises(UnknownNodeError, match="Known voters: node-1, node-2"):
        roster.endpoints_of("node-3")
    roster.learn([("node-3", "c.example:7001")])
    assert not roster.lacks("node-3")


def test_the_list_grows_old(monkeypatch: pytest.MonkeyPatch) -> None:
    roster = Roster(HANDLE)
    assert not roster.is_due
    monkeypatch.setattr(module, "LEARN_SECONDS", 0.0)
    assert roster.is_due


def test_a_client_of_one_voter_learns_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(module, "LEARN_SECONDS", 0.0)
    for handle in (HANDLE.only("node-1"), replace(HANDLE, may_learn=False)):
        roster = Roster(handle)
        roster.learn([("node-3", "c.example:7001")])
        roster.know(Epoch(0, (Voter("node-3", bytes(32), b"", address="c.example:7001"),), Rules()))
        assert roster.endpoints == handle.endpoints
        assert (roster.is_due, roster.lacks("node-3")) == (False, False)
