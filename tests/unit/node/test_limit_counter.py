"""Tests for the `limit` key and for the counter, without a ledger."""

from __future__ import annotations

import random
import tracemalloc
from decimal import Decimal
from itertools import count
from typing import Any

import pytest
from msgspec import Raw

from agent_consensus.values import encode_arguments
from replication.admin.doctor.checks import Severity
from replication.admin.doctor.doctor_outcomes import diagnose_refusals
from replication.node.core.dry_run import limit_refusals
from replication.node.core.limit_counter import CallKind, LimitCounter
from replication.node.core.permit_evaluator import PermitEvaluator
from replication.node.core.sliding_window import SlidingWindow
from replication.policy.engine import PolicyError
from replication.policy.evaluation import Answer, Evaluation
from replication.policy.file.limits import MAX_VALUE_BYTES, ONE, Charge, require_windows
from replication.policy.file.loading import PolicySet
from replication.policy.file.policy import validate_policy
from replication.schema.permits import PermitRequest, VerdictValue
from replication.schema.voting_rules import ClusterRules

CLUSTER = "0" * 64
HOUR_MS = 3_600_000
ALLOWED = Evaluation(Answer.ALLOW)
SUM = '{ sum = "args.amount", max = 1000, window = "1h" }'
_ids = count()


def files(limit: str = SUM, table: str = "pay", top: str = "", **others: str) -> PolicySet:
    return validate_policy({"p.toml": f'{top}\n[tools."{table}"]\nlimit = {limit}', **others})


def call(amount: Any = 1, tool: str = "pay", agent: str = "a", **arguments: Any) -> PermitRequest:
    encoded = Raw(encode_arguments({"amount": amount, **arguments}))
    return PermitRequest(CLUSTER, "host", agent, tool, encoded, Raw(b"{}"), f"c{next(_ids)}", 0)


def fits(counter: LimitCounter, request: PermitRequest, now_ms: int = 0, kind: CallKind = CallKind.AUTOMATIC) -> bool:
    counter.open(request, now_ms, kind)
    return not counter.rejection(request.digest)


def spend(counter: LimitCounter, request: PermitRequest, now_ms: int = 0) -> bool:
    is_within = fits(counter, request, now_ms)
    counter.close(request.digest, now_ms, is_approved=is_within)
    return is_within


@pytest.mark.parametrize(
    "keys",
    [
        "max = 1",
        *(f'max = {value}, window = "1h"' for value in ("0", "-1", "1.5", "nan", "inf", "true", '"5"')),
        *(f"max = 1, window = {value}" for value in ('"0s"', '"day"', '"367d"', "24")),
        *(f'max = 1, window = "1h", sum = "{text}"' for text in ("", "amount", "refusals", "size(args.a.map(x, x))")),
        'max = 1, window = "1h", per = "untrusted"',
        'max = 1, window = "1h", exceeded = "allow"',
    ],
)
def test_invalid_limit_is_refused_with_its_line(keys: str) -> None:
    with pytest.raises(PolicyError, match=r"^p\.toml:3: "):
        files(f"{{ {keys} }}")


def test_window_beyond_the_voting_rule_is_refused_unless_it_is_in_force() -> None:
    long = files('{ max = 1, window = "7d1s" }')
    require_windows(files('{ max = 1, window = "7d" }'), ClusterRules(), ())
    require_windows(long, ClusterRules(), long.files[0].content.tools["pay"].limits)
    with pytest.raises(PolicyError):
        require_windows(long, ClusterRules(), ())


@pytest.mark.parametrize(
    "amount", [-1, -1e-30, True, None, "5", [5], 1e300, 10**30, float("inf"), float("nan"), Decimal("1." + "1" * 30)]
)
def test_invalid_amount_makes_the_call_invalid_and_unapprovable(amount: object) -> None:
    counter = LimitCounter(files())
    assert counter.apply(call(amount), ALLOWED, 0).answer is Answer.INVALID
    assert not fits(counter, call(amount), kind=CallKind.EXCESS)


def test_size_of_an_opaque_argument_is_invalid() -> None:
    counter = LimitCounter(files('{ sum = "size(args.amount)", max = 5, window = "1h" }'))
    assert counter.apply(call("x" * 100_000), ALLOWED, 0).answer is Answer.INVALID


def test_sums_are_exact_and_round_up_below_their_precision() -> None:
    counter = LimitCounter(files('{ sum = "has(args.amount) ? args.amount : 0", max = 0.3, window = "1h" }'))
    assert [spend(counter, call(amount)) for amount in (0.1, Decimal("0.20"), 0, 5e-324)] == [True, True, True, False]


def test_limit_covers_all_matching_tools_and_all_agents_of_its_file_only() -> None:
    counter = LimitCounter(files('{ max = 2, window = "1h" }', "pay*", other='agents = ["c"]'))
    assert all(spend(counter, request) for request in (call(tool="mcp__bank__PAY"), call(1, "payout", "b/2")))
    assert not spend(counter, call(agent="d"))
    assert {counter.apply(request, ALLOWED, 0) for request in (call(agent="c"), call(tool="read"))} == {ALLOWED}


def test_per_divides_one_limit_and_the_other_bounds_the_total() -> None:
    counter = LimitCounter(files(f'[{{ max = 1, per = "args.to", window = "1h" }}, {SUM}]'))
    values = [7, "7", "x" * 99 + "a", "x" * 99 + "b", None, "new"]
    assert [spend(counter, call(300, to=value)) for value in values] == [True, False, True, True, False, False]
    assert [usage.left for usage in counter.usage(0)] == ["0", "0", "0", "100"]
    assert not fits(counter, call(100, to=7))
    assert counter.apply(call(100, to=8), ALLOWED, 0).answer is Answer.ALLOW


def test_denial_names_the_first_time_at_which_the_call_fits() -> None:
    counter = LimitCounter(files())
    for minute in 1, 2, 3:
        spend(counter, call(300), 60_000 * minute)
    assert counter.apply(call(700), ALLOWED, HOUR_MS + 120_000).answer is Answer.ALLOW
    assert "1970-01-01T01:02:00Z" in counter.apply(call(700), ALLOWED, HOUR_MS + 119_999).reason
    assert not fits(counter, call(101), 180_000)  # The host's clock has not moved the window.


@pytest.mark.parametrize(
    ("exceeded", "top", "answer", "amount", "expected"),
    [
        ("deny", "", "allow", 1000, ("limited", False)),
        ("deny", "", "review", 1000, ("review", False)),
        ("deny", "", "review", 1001, ("deny", False)),
        ("review", "", "allow", 1001, ("review", True)),
        ("review", "", "deny", 1001, ("deny", False)),
        ("review", "", "error", 1001, ("error", False)),
        ("review", 'mode = "shadow"', "allow", 1000, ("allow", False)),
        ("review", 'mode = "shadow"', "allow", 1001, ("review", False)),
    ],
)
def test_limit_only_tightens_the_verdict(exceeded: str, top: str, answer: str, amount: int, expected: object) -> None:
    counter = LimitCounter(files(SUM.replace("}", f', exceeded = "{exceeded}" }}'), top=top))
    evaluator = PermitEvaluator("m1", CLUSTER, lambda _: "", lambda *_: None)
    request = call(amount)
    evaluation = counter.apply(request, Evaluation(Answer(answer)), 0)
    assert (evaluator.verdict(request, evaluation, 0).value, evaluation.is_excess) == expected
    assert (evaluator.remembered(request, 1) is not None) == (answer == "deny")


def test_restriction_sends_a_call_within_a_limit_to_review() -> None:
    evaluator = PermitEvaluator("m1", CLUSTER, lambda _: "", lambda *_: (VerdictValue.REVIEW, "restricted"))
    assert evaluator.verdict(call(), LimitCounter(files()).apply(call(), ALLOWED, 0), 0).value is VerdictValue.REVIEW


def test_late_verdict_does_not_count_its_own_call_twice() -> None:
    counter = LimitCounter(files())
    request = call(1000)
    fits(counter, request)
    assert counter.apply(request, ALLOWED, 0).answer is Answer.ALLOW
    counter.close(request.digest, 0, is_approved=True)
    assert counter.apply(request, ALLOWED, 0).answer is Answer.ALLOW


def test_excess_over_a_limit_that_reviews_still_reserves_under_a_limit_that_denies() -> None:
    counter = LimitCounter(files(f'[{SUM}, {{ sum = "args.amount", max = 9, window = "1h", exceeded = "review" }}]'))
    assert [fits(counter, call(600), kind=CallKind.EXCESS) for _ in range(2)] == [True, False]


def test_excess_takes_no_room_from_later_calls() -> None:
    counter = LimitCounter(files())
    assert [fits(counter, call(amount)) for amount in (600, 600, 400, 1)] == [True, False, True, False]


def test_reload_counts_again_only_if_other_calls_count() -> None:
    counter = LimitCounter(files())
    spend(counter, call(1000))
    counter.configure(files(top='user = "untrusted"'), is_loading=True)
    assert counter.apply(call(), ALLOWED, 0).answer is Answer.DENY
    counter.configure(files(SUM.replace("1000", "1001")), is_loading=True)
    assert [fits(counter, call()) for _ in range(2)] == [True, False]
    counter.configure(files(other='agents = ["c"]'), is_loading=True)
    assert counter.apply(call(), ALLOWED, 0).answer is Answer.ERROR


def test_full_memory_stops_only_the_largest_limit_until_it_shrinks() -> None:
    other = f'agents = ["c"]\n[tools.pay]\nlimit = {SUM}'
    counter = LimitCounter(files('{ max = 1, per = "args.to", window = "1h" }', other=other), max_bytes=8192)
    assert sum(spend(counter, call(to=number)) for number in range(20)) == 10
    assert all(spend(counter, call(agent="c")) for _ in range(5))
    assert not spend(counter, call(to=0))
    [finding] = diagnose_refusals(dict.fromkeys("abc", limit_refusals(counter, 0)), 3)
    assert finding.severity is Severity.CRITICAL
    assert spend(counter, call(to=0), HOUR_MS)


@pytest.mark.parametrize("values", [1, 100, 10**6])
def test_window_stays_below_the_memory_that_it_reports(values: int) -> None:
    tracemalloc.start()
    try:
        window = SlidingWindow(1000)
        for number in range(3000):
            window.expire(number)
            window.add(Charge("\U0001f600" + str(number % values).zfill(MAX_VALUE_BYTES - 4), ONE * ONE), number)
        assert tracemalloc.get_traced_memory()[1] <= window.size_bytes
    finally:
        tracemalloc.stop()


@pytest.mark.parametrize("seed", range(3))
def test_voters_that_restart_at_any_time_never_find_more_than_the_limit_within_it(seed: int) -> None:
    """One correct voter's approval suffices here, which is far weaker than a quorum."""
    rng = random.Random(seed)
    policy_set = files()
    voters = [LimitCounter(policy_set) for _ in range(2)]
    opened: dict[str, tuple[PermitRequest, int, CallKind]] = {}
    approved: list[tuple[int, int]] = []
    endorsed = set[str]()
    now_ms = 0
    for _ in range(600):
        step = rng.choice(["open", "open", "open", "close", "close", "close", "restart", "wait"])
        if step == "open" and len(opened) < 5:
            amount, kind = rng.choice([250, 500, 750, 1001]), rng.choice([CallKind.AUTOMATIC, CallKind.REVIEW])
            request = call(amount)
            opened[request.digest] = request, amount, kind
            for voter in voters:
                voter.open(request, now_ms, kind)
        elif step == "close" and opened:
            request, amount, _ = opened.pop(rng.choice(list(opened)))
            is_approved = request.digest in endorsed and rng.random() < 0.5
            approved += [(now_ms, amount)] * is_approved
            for voter in voters:
                voter.close(request.digest, now_ms, is_approved=is_approved)
        elif step == "restart":
            voter = voters[rng.randrange(2)] = LimitCounter(policy_set)
            for time_ms, amount in approved:
                voter.count(call(amount), time_ms, voter.totals)
            for request, _, kind in opened.values():
                voter.open(request, now_ms, kind, is_late=True)
        elif step == "wait":
            now_ms += HOUR_MS // 2
            approved = [item for item in approved if item[0] + HOUR_MS > now_ms]
        endorsed |= {digest for digest in opened if any(not voter.rejection(digest) for voter in voters)}
        approvable = sum(opened[digest][1] for digest in endorsed & opened.keys())
        assert approvable + sum(amount for _, amount in approved) <= 1000
    assert len(endorsed) > 10
