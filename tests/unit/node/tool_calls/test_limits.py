"""Tests for the `limit` key, and for the verdicts and votes of a voter that has limits."""

from __future__ import annotations

from decimal import Decimal
from itertools import count
from typing import Any

import pytest
from msgspec import Raw
from tests.support.node.cores import voter_and_judge
from tests.support.protocol.approvers import enrolled
from tests.support.protocol.ledger_builder import LedgerBuilder, real_key
from tests.support.protocol.limits import charge, signed_verdict

from agent_consensus.values import encode_arguments
from replication.admin.doctor.checks import Severity
from replication.admin.doctor.outcomes import diagnose_refusals
from replication.api.messages.cluster import ApproverPolicy, FollowedGroup
from replication.consensus.approval import ApprovalRules
from replication.node.core.tool_calls.permit_evaluator import PermitEvaluator
from replication.policy.errors import PolicyError
from replication.policy.file.loading import PolicySet
from replication.policy.file.validation import validate_policy
from replication.policy.limits import Limits
from replication.policy.result import Answer, Evaluation
from replication.protocol.ledger.tool_calls.totals import Totals
from replication.protocol.schema.tool_calls.charges import MAX_CHARGES
from replication.protocol.schema.tool_calls.permits import Permit, PermitRequest, VerdictValue
from replication.protocol.schema.voting_rules import ClusterRules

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


class Voter:
    """A voter's limits, and the totals that a ledger would keep."""

    def __init__(self, policy_set: PolicySet) -> None:
        self.limits = Limits(policy_set)
        self.totals = Totals({}, {}, 0)

    def apply(self, request: PermitRequest, evaluation: Evaluation = ALLOWED, now_ms: int = 0) -> Evaluation:
        return self.limits.apply(request, evaluation, self.totals._replace(time_ms=now_ms))

    def spend(self, request: PermitRequest, now_ms: int = 0) -> bool:
        evaluation = self.apply(request, now_ms=now_ms)
        if evaluation.answer is Answer.ALLOW:
            self.totals._replace(time_ms=now_ms).add(evaluation.charges)
        return evaluation.answer is Answer.ALLOW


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


@pytest.mark.parametrize(
    "amount", [-1, -1e-30, True, None, "5", [5], 1e300, 10**30, float("inf"), float("nan"), Decimal("1." + "1" * 30)]
)
def test_invalid_amount_makes_the_call_invalid(amount: object) -> None:
    assert Voter(files()).apply(call(amount), Evaluation(Answer.REVIEW)).answer is Answer.INVALID


def test_size_of_an_opaque_argument_is_invalid() -> None:
    voter = Voter(files('{ sum = "size(args.amount)", max = 5, window = "1h" }'))
    assert voter.apply(call("x" * 100_000)).answer is Answer.INVALID


def test_call_under_more_limits_than_a_verdict_holds_is_invalid() -> None:
    most = f"[{', '.join([SUM] * 8)}]"
    tables = "".join(f'[tools."{name}"]\nlimit = {most}\n' for name in ("p*", "*y"))
    assert len(Voter(validate_policy({"p.toml": tables})).apply(call()).charges) == MAX_CHARGES
    assert Voter(files(top=tables)).apply(call()).answer is Answer.INVALID


def test_sums_are_exact_and_round_up_below_their_precision() -> None:
    voter = Voter(files('{ sum = "has(args.amount) ? args.amount : 0", max = 0.3, window = "1h" }'))
    assert [voter.spend(call(amount)) for amount in (0.1, Decimal("0.20"), 0, 5e-324)] == [True, True, True, False]


def test_limit_covers_all_matching_tools_and_all_agents_of_its_file_only() -> None:
    voter = Voter(files('{ max = 2, window = "1h" }', "pay*", other='agents = ["c"]'))
    assert all(map(voter.spend, (call(tool="mcp__bank__PAY"), call(1, "payout", "b/2"))))
    assert not voter.spend(call(agent="d"))
    assert set(map(voter.apply, (call(agent="c"), call(tool="read")))) == {ALLOWED}


def test_per_divides_one_limit_and_the_other_bounds_the_total() -> None:
    voter = Voter(files(f'[{{ max = 1, per = "args.to", window = "1h" }}, {SUM}]'))
    values = [7, "7", "x" * 99 + "a", "x" * 99 + "b", None, "new"]
    assert [voter.spend(call(300, to=value)) for value in values] == [True, False, True, True, False, False]
    assert [usage.left for usage in voter.limits.usage(voter.totals)] == ["0", "0", "0", "100"]
    assert [voter.spend(call(100, to=value)) for value in (7, 8)] == [False, True]


def test_usage_after_a_restart_shows_a_digest_until_the_value_of_per_returns() -> None:
    policy_set = files('{ max = 5, per = "args.to", window = "1h" }')
    voter = Voter(policy_set)
    voter.spend(call(to="kim"))
    voter.limits = Limits(policy_set)
    [usage] = voter.limits.usage(voter.totals)
    assert (usage.value, usage.used) == (f"#{usage.value_digest[:12]}", "1")
    voter.apply(call(to="kim"))
    assert [usage.value for usage in voter.limits.usage(voter.totals)] == ["kim"]


def test_denial_names_the_first_time_at_which_the_call_fits() -> None:
    voter = Voter(files())
    for minute in 1, 2, 3:
        voter.spend(call(300), 60_000 * minute - 5)
    assert voter.apply(call(700), now_ms=HOUR_MS + 119_995).answer is Answer.ALLOW
    assert "1970-01-01T01:02:00Z" in voter.apply(call(700), now_ms=HOUR_MS + 119_994).reason


@pytest.mark.parametrize(
    ("exceeded", "top", "answer", "amount", "expected"),
    [
        ("deny", "", "allow", 1000, ("limited", 1, ())),
        ("deny", "", "review", 1000, ("review", 1, ())),
        ("deny", "", "review", 1001, ("deny", 1, (0,))),
        ("review", "", "allow", 1001, ("review", 1, (0,))),
        ("review", "", "deny", 1001, ("deny", 0, ())),
        ("review", "", "error", 1001, ("error", 0, ())),
        ("review", 'mode = "shadow"', "allow", 1000, ("allow", 0, ())),
        ("review", 'mode = "shadow"', "allow", 1001, ("review", 0, (0,))),
    ],
)
def test_limit_only_tightens_the_verdict(exceeded: str, top: str, answer: str, amount: int, expected: object) -> None:
    voter = Voter(files(SUM.replace("}", f', exceeded = "{exceeded}" }}'), top=top))
    evaluator = PermitEvaluator("m1", CLUSTER, lambda _: "", lambda *_: None)
    request = call(amount)
    evaluation = voter.apply(request, Evaluation(Answer(answer)))
    assert (evaluator.verdict(request, evaluation, 0).value, len(evaluation.charges), evaluation.excess) == expected
    assert (evaluator.remembered(request, 1) is not None) == (answer == "deny")


def test_limit_that_denies_prevails_over_one_that_reviews() -> None:
    voter = Voter(files(f'[{{ sum = "args.amount", max = 9, window = "1h", exceeded = "review" }}, {SUM}]'))
    assert [voter.apply(call(amount)).answer for amount in (1000, 1001)] == [Answer.REVIEW, Answer.DENY]


def test_restriction_sends_a_call_within_a_limit_to_review() -> None:
    evaluator = PermitEvaluator("m1", CLUSTER, lambda _: "", lambda *_: (VerdictValue.REVIEW, "restricted"))
    assert evaluator.verdict(call(), Voter(files()).apply(call()), 0).value is VerdictValue.REVIEW


def test_late_verdict_does_not_count_its_own_call_twice() -> None:
    voter = Voter(files())
    request = call(1000)
    voter.spend(request)
    assert voter.limits.apply(request, ALLOWED, voter.totals, is_charged=True).answer is Answer.ALLOW


@pytest.mark.parametrize(
    ("edit", "keeps_total"),
    [
        ({"limit": SUM.replace("1000", "1001")}, True),
        ({"limit": SUM.replace("}", ', exceeded = "review" }')}, True),
        ({"limit": SUM.replace("1h", "60m")}, True),
        ({"top": 'user = "untrusted"', "other": 'agents = ["c"]'}, True),
        ({"top": 'agents = ["a"]'}, False),
        ({"table": "pay*"}, False),
        ({"limit": SUM.replace("args.amount", "args.amount * 1")}, False),
        ({"limit": SUM.replace("}", ', per = "agent" }')}, False),
        ({"limit": SUM.replace("1h", "2h")}, False),
    ],
)
def test_edit_starts_from_zero_only_if_it_changes_what_a_limit_counts(
    edit: dict[str, str], *, keeps_total: bool
) -> None:
    voter = Voter(files())
    voter.spend(call(1000))
    [before] = voter.limits.usage(voter.totals)
    voter.limits.configure(files(**edit))
    [after] = voter.limits.usage(voter.totals)
    assert (after.id == before.id, voter.spend(call(2))) == (keeps_total, not keeps_total)


def test_full_limit_denies_new_values_and_the_doctor_reports_it(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("replication.protocol.ledger.tool_calls.totals.MAX_BUCKETS", 16)
    voter = Voter(files('{ max = 2, per = "args.to", window = "1h", exceeded = "review" }'))
    assert not list(voter.limits.refusals(voter.totals))
    assert sum(voter.spend(call(to=number)) for number in range(20)) == 12
    assert (voter.apply(call(to=20)).answer, voter.spend(call(to=0))) == (Answer.DENY, True)
    [finding] = diagnose_refusals(dict.fromkeys("abc", tuple(voter.limits.refusals(voter.totals))), 3)
    assert finding.severity is Severity.CRITICAL
    assert voter.spend(call(to=20), HOUR_MS)


def test_values_of_denied_calls_do_not_accumulate(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("replication.policy.limits.MAX_BUCKETS", 4)
    voter = Voter(files(SUM.replace("}", ', per = "args.to" }')))
    voter.spend(call(to="kim"))
    assert not any(voter.spend(call(1001, to=number)) for number in range(50))
    assert len(voter.limits._values) <= 8
    assert [usage.value for usage in voter.limits.usage(voter.totals)] == ["kim"]


@pytest.mark.parametrize(("other_word", "vote"), [("review", "approve"), ("warn", "")])
def test_voter_approves_a_call_that_may_exceed_a_limit_only_after_its_approvers(
    other_word: str, vote: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The limit had room when m1 and m2 signed their verdicts."""
    monkeypatch.setattr("replication.protocol.schema.genesis.check_ca", lambda _pem: None)
    rules = ClusterRules(approval=ApprovalRules(groups={"oncall": frozenset({"@anna", "@bob"})}))
    builder = LedgerBuilder(rules=rules, key=real_key)
    phones = [enrolled(builder, name) for name in ("anna", "bob")]
    policy = ApproverPolicy(FollowedGroup("oncall", 2, 2))
    voter, _ = voter_and_judge("m2", builder.keys["m2"], builder.application, has_policy=True, approver_policy=policy)
    voter.restore(())

    def vote_after(*commands: Any) -> str:
        voter.committed(builder.block(*commands))
        ballot: Any = voter.ballot()
        return str(ballot.body.votes[0].value) if ballot else ""

    request = builder.request()
    words = {"m1": "limited", "m2": "limited", "m3": other_word, "m4": "warn"}
    charges = [charge(600, exceeded="review")]
    verdicts = {name: signed_verdict(builder, name, request, charges, word) for name, word in words.items()}
    proposal = builder.pending_call(Permit(request, verdicts))
    assert vote_after(builder.batch(proposal)) == vote
    approvals = (builder.relay(phone.approval(proposal.digest, "approve")) for phone in phones)
    assert (vote or vote_after(*approvals)) == "approve"


def test_search_lists_an_exact_value_first_and_finds_a_forgotten_one_by_its_name() -> None:
    policy_set = files('{ sum = "args.amount", max = 99, per = "args.to", window = "1h" }')
    voter = Voter(policy_set)
    for number in range(1, 30):
        voter.spend(call(number, to=f"Kim-{number}"))
    assert [usage.value for usage in voter.limits.usage(voter.totals, "kim-3")] == ["Kim-3"]
    assert [usage.value for usage in voter.limits.usage(voter.totals, "Kim-1")][:2] == ["Kim-1", "Kim-19"]
    [found] = Limits(policy_set).usage(voter.totals, "Kim-1")
    assert (found.value, found.used) == ("Kim-1", "1")
    assert list(voter.limits.usage(voter.totals, digests=[found.value_digest, "unknown"])) == [found]
