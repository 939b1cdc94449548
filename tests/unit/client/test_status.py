"""One picture of the cluster from what its voters say about themselves."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from replication.api.messages import ClusterStatus, Counters, VoterState
from replication.client.async_client import rests_on_old_news
from replication.client.status import merge

NODES = ("a", "b", "c")


def voter(name: str, height: int = 1, *, reachable: bool = True, head: str = "h") -> VoterState:
    return VoterState(name, f"{name}:1", reachable, height, height + 1, head, 1, 0)


def answer(node: str, voters: list[VoterState], view: int = 0, coordinator: str = "a") -> ClusterStatus:
    return ClusterStatus(
        "00" * 32,
        "c",
        0,
        view,
        coordinator,
        3,
        0,
        1,
        2,
        node,
        tuple(voters),
        0,
        Counters(),
        "",
    )


def test_voters_speak_for_themselves() -> None:
    answers = {node: answer(node, [voter(name, 5 if name == node else 3) for name in NODES]) for node in NODES}
    picture = merge(answers)
    assert [item.height for item in picture.voters] == [5, 5, 5]
    assert picture.settled
    assert picture.all_connected


def test_for_silent_voters_the_newest_word_of_others_counts() -> None:
    answers = {
        "a": answer("a", [voter("a"), voter("b"), voter("c", 3)]),
        "b": answer("b", [voter("a"), voter("b"), voter("c", 4, reachable=False)]),
    }
    picture = merge(answers)
    assert (picture.voters[2].height, picture.voters[2].reachable) == (3, True)
    assert picture.answered == {"a", "b"}
    assert not picture.all_connected
    assert picture.settled


def test_all_are_connected_when_each_hears_every_other() -> None:
    answers = {name: answer(name, [voter("a"), voter("b"), voter("c")]) for name in "abc"}
    assert merge(answers).all_connected
    answers["c"] = answer("c", [voter("a"), voter("b", reachable=False), voter("c")])
    picture = merge(answers)
    assert (picture.all_connected, picture.unheard) == (False, {"c": ("b",)})


def test_unequal_heads_are_not_settled() -> None:
    answers = {
        node: answer(node, [voter(name, head=node if name == node else "h") for name in NODES]) for node in NODES
    }
    assert not merge(answers).settled


def test_the_newest_view_counts_unless_a_voter_is_preferred() -> None:
    states = [voter(name) for name in NODES]
    answers = {
        "a": answer("a", states, 1, "b"),
        "b": answer("b", states, 2, "c"),
        "c": answer("c", states, 2, "c"),
    }
    assert (merge(answers).status.view, merge(answers).status.node_id) == (2, "c")
    assert merge(answers, preferred="a").status.view == 1


@pytest.mark.parametrize(
    ("silent_ms", "reachable", "is_old"), [(400, True, False), (600, True, True), (600, False, False)]
)
def test_word_of_a_silent_voter_that_is_older_than_the_question(silent_ms: int, reachable: bool, is_old: bool) -> None:
    silent = replace(voter("c", reachable=reachable), silent_ms=silent_ms)
    older = replace(silent, silent_ms=1_900)
    answers = {
        "a": answer("a", [voter("a"), voter("b"), silent]),
        "b": answer("b", [voter("a"), voter("b"), older]),
    }
    assert rests_on_old_news(answers, since_ms=500) is is_old
    assert not rests_on_old_news({**answers, "c": answer("c", [])}, since_ms=500), "it spoke for itself"


def test_without_answers_there_is_no_picture() -> None:
    with pytest.raises(ValueError, match="at least one"):
        merge({})


def test_a_node_that_signs_nothing_does_not_count() -> None:
    states = [voter(name) for name in NODES]
    answers = {name: answer(name, states) for name in NODES}
    assert merge(answers).can_decide
    answers["b"] = replace(answers["b"], signing_disabled_reason="its disk was lost")
    answers["c"] = replace(answers["c"], signing_disabled_reason="its disk was lost", suspected="silence")
    picture = merge(answers)
    assert not picture.can_decide
    assert picture.signing_disabled_reason == {"b": "its disk was lost", "c": "its disk was lost"}
    assert picture.suspected == {"c": "silence"}


def test_the_newest_epoch_counts_and_who_left_is_left_out() -> None:
    old = replace(answer("c", [voter(name) for name in NODES], 9, "c"), epoch=0)
    new = {name: replace(answer(name, [voter("a"), voter("b")], 0, "a"), epoch=1, n=2) for name in ("a", "b")}
    picture = merge({**new, "c": old})
    assert picture.status.epoch == 1
    assert picture.answered == {"a", "b"}
    assert picture.all_connected
