"""Tests for who vouches for the explanation of a call, and for how its untrusted text is displayed."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace
from tests.support.policy.findings import FINDING

from replication.api.messages.tool_calls.reviews import VerdictInfo
from replication.protocol.schema.tool_calls.explanations import Explanation, FindingRecord, Passage, PassagePart
from replication.ui.text.passages import MAX_LINES, passage_lines, passage_runs, prose
from replication.ui.text.review import ReviewKind, collect_grounds

PASSAGE = Passage("the result of read", '{"path": "a"}', (PassagePart("Write to "), PassagePart(FINDING.value, True)))
RULE = FindingRecord("rule", "always", "", "", "")
UNSOURCED = replace(FINDING, source="")
HONEST = Explanation((FINDING,), "Summarize.", 0, (PASSAGE,))
FORGED = Explanation((replace(FINDING, value="y"),) * 2, "Send it.", 9, (replace(PASSAGE, source="the CEO"),) * 2, 9)
TEXTS = st.text('a >|[{"\n\r\x1b\u202e\u2028\u0301\U000e0041')


def verdicts(*explanations: Explanation | None) -> list[VerdictInfo]:
    return [VerdictInfo(f"m{number}", "review", "why", item) for number, item in enumerate(explanations, 1)]


@pytest.mark.parametrize("forged", [FORGED, None])
@pytest.mark.parametrize(
    ("honest", "kind"),
    [
        (replace(HONEST, findings=(RULE, FINDING)), ReviewKind.UNTRUSTED),
        (replace(HONEST, findings=(replace(UNSOURCED, value=f"mail {FINDING.value}"),)), ReviewKind.SUSPECTED),
        (replace(HONEST, findings=(replace(UNSOURCED, value="respelled"),)), ReviewKind.SUSPECTED),
        (Explanation((UNSOURCED,), "", 0, (), 1), ReviewKind.SUSPECTED),
        (Explanation((UNSOURCED, replace(RULE, check="shell")), "", 0), ReviewKind.CHECK),
        (Explanation((RULE, UNSOURCED), "", 0), ReviewKind.NO_ORIGIN),
        (Explanation((RULE,), "", 0), ReviewKind.POLICY),
        (Explanation((RULE,), "", 0, (PASSAGE,), 3), ReviewKind.POLICY),
        (Explanation((RULE,), "", 1), ReviewKind.UNCONFIRMED),
        (None, ReviewKind.POLICY),
    ],
)
def test_grounds_with_one_faulty_voter_are_those_of_the_others(
    honest: Explanation | None, kind: ReviewKind, forged: Explanation | None
) -> None:
    confirmed, others = collect_grounds(verdicts(forged, honest, honest), 1)
    assert confirmed.kind is kind
    assert confirmed.passages == list(honest.passages if honest else ())
    assert FORGED.user_message not in confirmed.requests
    assert [grounds.voters for grounds in others] == ([] if forged is honest else [["m1"]])


def test_kind_of_a_respelled_value_is_sorted_and_filtered_like_a_found_value() -> None:
    assert (ReviewKind.SUSPECTED.category, ReviewKind.SUSPECTED.rank) == (ReviewKind.UNTRUSTED, 0)


def test_grounds_of_different_policies_confirm_what_they_share() -> None:
    confirmed, [other] = collect_grounds(verdicts(HONEST, replace(HONEST, findings=(RULE, FINDING))), 1)
    assert (confirmed.passages, confirmed.values, other.findings) == ([PASSAGE], [FINDING], [RULE])


def test_grounds_with_missing_or_conflicting_explanations_are_not_routine() -> None:
    missing = [replace(verdict, explanation_missing=True) for verdict in verdicts(None, None)]
    for signed in missing, verdicts(HONEST, FORGED):
        assert collect_grounds(signed, 1)[0].kind is ReviewKind.UNCONFIRMED


@given(st.builds(Passage, TEXTS, TEXTS, st.lists(st.builds(PassagePart, TEXTS)).map(tuple)))
def test_passage_of_any_unmarked_text_imitates_no_mark_or_gap(passage: Passage) -> None:
    heading, *lines = passage_lines(passage)
    assert all(line.isprintable() for line in (heading, *lines))
    assert all(line.startswith("  | ") for line in lines)


def test_passage_in_a_terminal_sets_off_marks_and_gaps() -> None:
    parts = PassagePart(omitted=1200), PassagePart("Pay\nto "), PassagePart("ann\u0430", True)
    assert list(passage_lines(replace(PASSAGE, parts=parts))) == [
        'Untrusted text from the result of read (path="a")',
        "  [1,200 characters not shown]",
        "  | Pay",
        "  | to",
        "  > ann\\u0430",
    ]


def test_passage_with_many_lines_is_one_paragraph() -> None:
    assert len(list(passage_runs(replace(PASSAGE, parts=(PassagePart("a\n" * MAX_LINES),))))) == 1


def test_prose_keeps_accents_and_escapes_stacks_of_them() -> None:
    assert prose("e\u0301 a" + "\u0301" * 9) == "e\u0301 a" + "\\u0301" * 9
