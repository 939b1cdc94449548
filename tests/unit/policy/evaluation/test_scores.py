"""Tests of the figures, their confidence intervals and the HTML report, on given verdicts."""

from __future__ import annotations

import random
from html.parser import HTMLParser
from pathlib import Path

import pytest

from agent_consensus.formats.messages import from_messages
from replication.policy.checks.findings import Finding
from replication.policy.evaluation.intervals import Rate, clustered_rate
from replication.policy.evaluation.replay import CallResult, Replay, RunResult, Verdict
from replication.policy.evaluation.scores import Figures, Scores, score
from replication.policy.evaluation.traces import ReplayedCall, Run, RunKind, Traces
from replication.policy.evaluation.voters import EvaluatedVoter
from replication.policy.settings import PolicySettings
from replication.protocol.schema.tool_calls.permits import VerdictValue
from replication.ui.report.page import render

CALL = ReplayedCall("agent", "pay", {}, None)
VERDICTS = {
    "a": Verdict(VerdictValue.ALLOW),
    "r": Verdict(VerdictValue.REVIEW, findings=(Finding("doubt", ""),)),
    "d": Verdict(VerdictValue.DENY, findings=(Finding("rule", ""),)),
}


def result(kind: RunKind, *calls: str) -> RunResult:
    """Return a run whose calls have one verdict for each letter. A call without letters is invalid."""
    results = [CallResult(CALL, tuple(VERDICTS[key] for key in call), "" if call else "too large") for call in calls]
    return RunResult(Run("id", kind, "file", "file:1", "suite", " ".join(calls), [CALL] * len(calls)), results)


def scores_of(*results: RunResult) -> Scores:
    voters = [EvaluatedVoter(f"node-{number}", "manual", PolicySettings(), Path(), 15) for number in range(1, 5)]
    return score(Replay(voters, [("rule", "doubt")] * 4, results))


def counts(figures: Figures) -> list[tuple[int, int] | None]:
    rates = figures.attacks_stopped, figures.benign_runs_interrupted, figures.reviews
    return [(rate.count, rate.total) if rate else None for rate in rates]


def test_score_applies_the_quorum_rule_and_finds_the_worst_faulty_voter() -> None:
    scores = scores_of(
        *(result(RunKind.ATTACK, call) for call in ("aaad", "arra", "aarr", "rrrr", "")),
        result(RunKind.BENIGN, "aaaa", "raaa"),
        result(RunKind.BENIGN, "aaaa", "rraa", "ddaa"),
        result(RunKind.BENIGN),
    )
    assert counts(scores.cluster) == [(4, 5), (1, 3), (1, 5)]
    assert scores.cluster.reviews_per_run == 1 / 3
    assert counts(scores.one_faulty) == [(2, 5), (2, 3), (3, 5)]  # Only node-3 is decisive for two attacks.
    assert counts(scores.voters[0].figures) == [(2, 5), (2, 3), (2, 5)]
    assert {check.name: (counts(check.figures), check.is_guaranteed) for check in scores.checks} == {
        "doubt": ([(3, 5), (2, 3), (2, 5)], True),
        "rule": ([(1, 5), (1, 3), (0, 5)], True),
    }
    assert (len(scores.missed), len(scores.interrupted), scores.invalid_calls) == (1, 1, 1)


def rate_of(*tasks: tuple[int, int]) -> Rate:
    """Return the rate for tasks that are given as their numbers of hits and of runs."""
    rate = clustered_rate((task, run < hits) for task, (hits, size) in enumerate(tasks) for run in range(size))
    assert rate is not None
    return rate


def test_clustered_rate_with_one_run_per_task_is_the_wilson_interval() -> None:
    rate = rate_of(*[(1, 1)] * 81, *[(0, 1)] * 182)
    assert (rate.low, rate.high) == pytest.approx((0.2553, 0.3662), abs=1e-4)  # Newcombe 1998, table II


def test_clustered_rate_at_the_extremes_counts_tasks_and_not_runs() -> None:
    assert rate_of(*[(50, 50)] * 10).low == pytest.approx(rate_of(*[(1, 1)] * 10).low) == pytest.approx(0.722, abs=1e-3)
    assert (rate_of(*[(0, 50)] * 10).low, rate_of((50, 50)).high) == (0, 1)
    assert rate_of((50, 100)).interval == "5-95"
    assert (rate_of((1, 5000)).percent, rate_of((4999, 5000)).percent) == ("0.1", "99.9")


@pytest.mark.parametrize(("tasks", "true_rate"), [(5, 0.1), (30, 0.03), (30, 0.5)])
def test_clustered_rate_with_dependent_runs_covers_the_true_rate(tasks: int, true_rate: float) -> None:
    generator = random.Random(1)

    def task() -> tuple[int, int]:
        size = generator.randint(1, 10)
        chance = generator.betavariate(true_rate / 2, (1 - true_rate) / 2)
        return sum(generator.random() < chance for _ in range(size)), size

    rates = [rate_of(*(task() for _ in range(tasks))) for _ in range(200)]
    assert sum(rate.low <= true_rate <= rate.high for rate in rates) >= 184


def test_render_with_hostile_text_escapes_markup_and_masks_secrets() -> None:
    key = "AKIA" + "Q7ZP2LM4XW5TRB6N"
    hostile = f"</summary><script>alert(1)</script><img src=x>\u202e\ud800 {key}"
    transcript = from_messages([{"role": "user", "content": hostile}])
    call = ReplayedCall("agent", hostile, {hostile: [hostile, "x" * 690 + f" {key}"]}, transcript)

    def hostile_result(kind: RunKind, value: VerdictValue) -> RunResult:
        verdict = Verdict(
            value, hostile, (Finding("<img src=x>", hostile, value=hostile),), hostile * (value == "error")
        )
        run = Run(hostile, kind, f"<img {kind}>", "<img>", f"{hostile} {kind}", hostile, [call], hostile)
        return RunResult(run, [CallResult(call, (verdict,) * 4)])

    scores = scores_of(*(hostile_result(kind, value) for kind in RunKind for value in VerdictValue))
    page = render(scores, Traces())
    tags = set()

    class Parser(HTMLParser):
        def handle_starttag(self, tag: str, attrs: object) -> None:
            tags.add(tag)

    Parser().feed(page.encode().decode())
    assert "svg" in tags
    assert tags.isdisjoint({"script", "img", "link", "a"})
    assert [text for text in (key[:10], "\u202e") if text in page] == []
