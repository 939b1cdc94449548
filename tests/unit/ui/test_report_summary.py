"""What happened, told from entries: against sums made here from the same record."""

from __future__ import annotations

from fractions import Fraction
from itertools import product
from typing import Any

import pytest
from tests.support.ledger_builder import START_MS
from tests.support.recorder import Recorder, make_genesis, rich_record

from replication.api.messages import EntryInfo, VoteValue
from replication.client.errors import ResponseError
from replication.schema.epochs import Add, AddExecutor, Remove, Replace, UpdateRules
from replication.schema.records import Counted, Entry, Tally
from replication.schema.voting_rules import Rules
from replication.ui.report.summary import BLOC_PROPOSALS, MAX_PARTICIPANTS, ReportData, tell
from replication.ui.text.entries import ExportedEntries, read_entry
from replication.verify import VerificationError, verify_export

A = VoteValue.APPROVE
R = VoteValue.REJECT
N = VoteValue.ABSTAIN


def story_of(record: Recorder, last: int = 10_000) -> ReportData:
    entries = ExportedEntries(last)
    verify_export(entries.watch(record.book.export()), record.genesis)
    return tell(entries.found, record.genesis.epoch, entries.start, entries.evidence)


def states(story: ReportData) -> dict[str, str]:
    return {case.id.removeprefix("prop-000"): case.state for case in story.cases}


def test_every_way_in_which_a_proposal_can_go() -> None:
    story = story_of(rich_record())
    assert states(story) == {
        **{"1": "approved", "2": "rejected", "3": "expired", "4": "expired"},
        **{"5": "no_quorum", "6": "approved", "7": "open"},
    }
    assert [story.count(state) for state in ("approved", "rejected", "no_quorum", "expired", "open")] == [2, 1, 1, 2, 1]
    first = story.cases[0]
    assert (first.proposer, first.counts, first.threshold, first.cause) == ("node-1", (3, 0, 0), "1/2", "settled")
    assert (first.took_ms, first.proposed_ms) == (1000, START_MS + 1000)
    assert [(report.executor, report.outcome) for report in first.receipts] == [
        ("node-2", "failed"),
        ("node-3", "succeeded"),
        ("node-4", "partial"),
    ]
    assert [case.id for case in story.unconfirmed] == ["prop-0006"]
    assert (story.first, story.size, story.begin_ms) == (0, 32, START_MS)


def test_who_took_part() -> None:
    """Against the votes that `rich_record` casts."""
    story = story_of(rich_record())
    assert [voter.asked for voter in story.voters] == [6] * 4
    assert [(*(voter.votes[value] for value in (A, R, N)), voter.silent) for voter in story.voters] == [
        (4, 1, 0, 1),
        (2, 2, 1, 1),
        (2, 1, 0, 3),
        (1, 0, 0, 5),
    ]
    assert [voter.sided for voter in story.voters] == [5, 4, 3, 1]
    assert [voter.prevailed for voter in story.voters] == [3, 3, 3, 1]
    assert story.voters[0].median_delay_ms == 1000
    assert all(voter.is_voter for voter in story.voters)


def test_who_votes_like_whom() -> None:
    """node-1 and node-2 took sides together on 1, 2, 5 and 6, and differed on 5."""
    story = story_of(rich_record())
    assert story.common("node-1", "node-2") == story.common("node-2", "node-1") == 4
    assert Fraction(story.agreement["node-1"]["node-2"]) == Fraction(3, 4)
    assert story.common("node-3", "node-4") == 1
    assert story.agreement["node-2"]["node-4"] == 1.0


def test_a_bloc_has_agreed_often() -> None:
    record = Recorder()
    for number in range(BLOC_PROPOSALS):
        assert story_of(record).blocs == ([], True)
        record.decide("restrict", f"agent-{number}")
    assert len(story_of(record).blocs[0]) == 1


def test_the_newest_part_of_a_record() -> None:
    """Voters are known from the beginning; of older proposals only what came later."""
    record = rich_record()
    whole = story_of(record)
    part = story_of(record, last=19)
    assert (part.first, part.size) == (13, 32)
    assert states(part) == {key: state for key, state in states(whole).items() if key != "2"}
    older = next(case for case in part.cases if case.id == "prop-0001")
    assert (older.action, older.proposed_ms, older.took_ms, len(older.receipts)) == ("", None, None, 1)
    assert [case.id for case in part.unconfirmed] == ["prop-0006"], "nobody knows who has reported before"
    assert [voter.id for voter in part.voters] == [voter.id for voter in whole.voters]
    assert [voter.asked for voter in part.voters] == [4] * 4


def test_voters_rules_coordinators_and_liars() -> None:
    record = Recorder()
    record.lie("node-2")
    record.change(Replace("node-2", record.book.voter("node-6", address="f:1")))
    proposal = record.propose("restrict", "agent-7")
    record.vote(proposal, node_4="approve")
    record.book.block(record.ballot("node-4", proposal, "reject"))
    record.change(Add(record.book.voter("node-5", address="e:1")))
    record.rejoin("node-5", "ab" * 32)
    record.change(Remove("node-4"))
    record.rejoin("node-3", "cd" * 32)
    record.change(UpdateRules(Rules(max_active_proposals=50)))
    record.opened(2)
    story = story_of(record)
    assert [(item.who, item.what) for item in story.accusations] == [
        ("node-2", "has signed a prepare for two blocks at height 7 in view 1"),
        ("node-4", "voted approve and reject"),
    ]
    assert [(change.epoch, change.what) for change in story.changes] == [
        (1, "replace node-2 by node-6: a new key, address f:1"),
        (2, "add node-5 at e:1"),
        (3, "node-5 joins"),
        (4, "remove node-4"),
        (5, "node-3 is back with a new disk"),
        (6, "change the rules: default_window_ms from 0 to 3600000 (2 settings differ)"),
    ]
    assert [change.proposal_id != "" for change in story.changes] == [True, True, False, True, False, True]
    assert [(turn.epoch, turn.what, turn.who) for turn in story.turns] == [(6, "view 2", "node-3")]
    assert {voter.id for voter in story.voters if voter.is_voter} == {"node-1", "node-3", "node-5", "node-6"}
    assert story.unconfirmed == (), "nobody has to confirm a change of the epoch"
    # Four changes were decided. Who came later was not asked before, who went is not asked any more.
    assert {voter.id: voter.asked for voter in story.voters} == {
        **{"node-1": 4, "node-2": 1, "node-3": 4, "node-4": 3, "node-5": 2, "node-6": 3}
    }


def test_executors_are_no_voters() -> None:
    record = Recorder()
    first = record.decide("restrict", "agent-1")
    second = record.decide("restrict", "agent-2")
    record.report(first, "node-1")
    record.change(AddExecutor(record.book.executor("fence-1")))
    record.report(second, "fence-1")
    story = story_of(record)
    assert [voter.id for voter in story.voters] == list(record.ids)
    assert [change.what for change in story.changes] == ["add executor fence-1"]
    assert [case.receipts[0].by_executor for case in story.cases[:2]] == [False, True]


def test_what_is_to_be_carried_out_is_what_nodes_say() -> None:
    record = Recorder()
    for actions in product(("quarantine", "terminate", "restrict", "release"), repeat=3):
        for action in actions:
            record.decide(action, "-".join(actions))
    due = record.book.store.rows(0, 999, due=True)
    assert [case.id for case in story_of(record).unconfirmed] == [f"prop-{row.number:04d}" for row in due]


def test_an_empty_record() -> None:
    story = tell([], None)
    assert (story.cases, story.size, story.median_ms) == ((), 0, None)


@pytest.mark.parametrize(
    "data",
    [
        {},
        {"type": "weather", "rain": True},
        {"type": "tally", "decision": "approved"},
        {"type": "cast", "ballot": 1, "proposals": []},
        {"type": "founding", "cluster": "00"},
    ],
)
def test_a_node_that_shows_nonsense_is_found_out(data: dict[str, Any]) -> None:
    with pytest.raises(ResponseError, match="entry 2 is none"):
        read_entry(EntryInfo(2, "tally", "prop-0001", "cluster", data, 1, 1, "", "00" * 32))


def test_votes_that_are_none_and_voters_without_end() -> None:
    def counted(votes: dict[str, str]) -> Entry:
        cast = {who: Counted(value, 1) for who, value in votes.items()}
        facts = ("00" * 32, "approved", "settled", 1, 0, 0, 0, 4, 3, True, 0, 0, "1/2", False)
        return Entry(2, "tally", "prop-0001", "cluster", Tally(*facts, votes=cast), 1, "")

    with pytest.raises(ResponseError, match="has a vote that is none: 'asked'"):
        tell([counted({"node-1": "asked"})], None)
    with pytest.raises(ResponseError, match="more than"):
        tell([counted({f"m{number}": "approve" for number in range(MAX_PARTICIPANTS + 1)})], make_genesis().epoch)


def test_an_export_that_does_not_verify_gives_nothing() -> None:
    record = rich_record()
    with pytest.raises(VerificationError, match="breaks off"):
        verify_export(ExportedEntries(10).watch(record.book.export()[:-1]), record.genesis)


def test_what_a_later_decision_has_overtaken_waits_for_nobody() -> None:
    """As nodes have it: the story and the store agree on what is to be carried out."""
    record = Recorder()
    for line in ("terminate b", "terminate a", "terminate a", "release b", "escalate a", "quarantine c"):
        action, target = line.split(" ")
        record.decide(action, target)
    assert [case.id[-1] for case in story_of(record).unconfirmed] == ["3", "5"]
    record.report("prop-0003", "node-2", "failed")
    record.report("prop-0003", "node-2")
    left = [case.id[-1] for case in story_of(record).unconfirmed]
    assert left == ["5"]
    assert left == [str(row.number) for row in record.book.store.rows(0, 10, due=True)]
