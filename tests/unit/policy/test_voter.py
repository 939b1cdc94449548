"""Tests of how the result or the failure of a voter function becomes an evaluation."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Callable
from unittest.mock import Mock

import pytest

from replication._util.limits import MAX_TEXT
from replication.consensus import VoteValue
from replication.policy import ProposalInput, mask_text
from replication.policy.result import Answer, Evaluation
from replication.policy.voter import call_voter

PRIVATE = "DE00 PRIVATE 1234"
TOKEN = "ghp_" + "Z" * 36
PROPOSAL = ProposalInput(
    proposer="node-2",
    action="quarantine",
    target="agent-7",
    evidence={"x": PRIVATE},
    critical=False,
    window_ms=0,
    expiry_ms=0,
    created_ms=0,
    voter="node-1",
)

Function = Callable[[ProposalInput], object]
Vote = Callable[[Function], Evaluation]


def vote_now(function: Function) -> Evaluation:
    evaluation = call_voter(function, PROPOSAL)
    assert isinstance(evaluation, Evaluation)
    return evaluation


def vote_later(function: Function) -> Evaluation:
    async def waiting(proposal: ProposalInput) -> object:
        await asyncio.sleep(0)
        return function(proposal)

    # A plain function that returns a coroutine, as many decorators do, must work like an async function.
    pending = call_voter(lambda proposal: waiting(proposal), PROPOSAL)
    assert asyncio.iscoroutine(pending)
    evaluation: Evaluation = asyncio.run(pending)
    return evaluation


both_ways = pytest.mark.parametrize("vote", [vote_now, vote_later])


@both_ways
@pytest.mark.parametrize(
    ("result", "answer", "reason"),
    [
        *((word, word, "") for word in ("approve", "reject", "abstain", "none")),
        *(((word, "why"), word, "why") for word in ("approve", "reject", "abstain", "none")),
        (None, "none", ""),
        *((("reject", spoiled), "reject", "") for spoiled in (None, 1, {"from": "the evidence"})),
        (VoteValue.REJECT, "reject", ""),
        (["approve", "from JSON"], "approve", "from JSON"),
        pytest.param(("approve", "é" * MAX_TEXT), "approve", "é" * MAX_TEXT, id="longest"),
        pytest.param(("approve", "é" * (MAX_TEXT + 1)), "approve", "é" * (MAX_TEXT - 1) + "…", id="too long"),
        pytest.param(("approve", "a\ud800b"), "approve", "a?b", id="unencodable"),
    ],
)
def test_voter_function_with_supported_result_answers(vote: Vote, result: object, answer: str, reason: str) -> None:
    assert vote(lambda _: result) == Evaluation(Answer(answer), reason)


@both_ways
def test_voter_function_with_secret_in_reason_has_it_masked_before_it_is_shortened(vote: Vote) -> None:
    assert vote(lambda _: ("reject", f"found {TOKEN}")).reason == mask_text(f"found {TOKEN}") != f"found {TOKEN}"
    for padding in range(MAX_TEXT - len(TOKEN), MAX_TEXT, 5):
        assert "ZZZZ" not in vote(Mock(return_value=("reject", "." * padding + TOKEN))).reason


class Unprintable:
    def __repr__(self) -> str:
        raise RuntimeError


@both_ways
@pytest.mark.parametrize(
    "result",
    [
        *("allow", "deny", "review", "invalid", "error", "Approve", "", b"approve", True, False, 1),
        *(("allow", "why"), ("Approve", "why"), (None, "why"), (["approve"], "x")),
        *([], ("approve",), ("approve", "why", "more"), {"vote": "approve"}, Unprintable()),
        *(PRIVATE, (PRIVATE, "why"), {"approve": PRIVATE}),
    ],
)
def test_voter_function_with_unsupported_result_fails_and_names_only_its_type(vote: Vote, result: object) -> None:
    evaluation = vote(lambda _: result)
    [diagnostic] = evaluation.diagnostics
    assert evaluation.answer is Answer.ERROR
    assert type(result).__name__ in diagnostic.summary
    assert '"approve"' in diagnostic.summary, "the summary has the fix"
    assert "PRIVATE" not in evaluation.reason + diagnostic.summary


@pytest.mark.parametrize(
    ("vote", "error"),
    [
        *((vote, error) for vote in (vote_now, vote_later) for error in (ValueError, KeyError, RecursionError)),
        # For an async function, the worker's event loop catches these.
        *((vote_now, error) for error in (SystemExit, GeneratorExit)),
    ],
)
def test_voter_function_that_raises_fails_and_shows_the_text_only_in_the_details(
    vote: Vote, error: type[BaseException]
) -> None:
    def fail(proposal: ProposalInput) -> None:
        raise error(proposal.evidence["x"])

    evaluation = vote(fail)
    [diagnostic] = evaluation.diagnostics
    assert evaluation.answer is Answer.ERROR
    assert error.__name__ in diagnostic.summary
    assert "PRIVATE" not in evaluation.reason + diagnostic.summary
    assert PRIVATE in diagnostic.message


@both_ways
def test_voter_function_that_fails_inside_a_library_names_the_last_line_of_its_own_file(vote: Vote) -> None:
    def parse(proposal: ProposalInput) -> object:
        return json.loads(proposal.evidence["x"])

    line = parse.__code__.co_firstlineno + 1
    assert vote(lambda proposal: parse(proposal)).reason == f"the policy raised JSONDecodeError at test_voter.py:{line}"
