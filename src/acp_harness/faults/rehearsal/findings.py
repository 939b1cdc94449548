"""The checks of a user's own voters and expected decisions."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Final

from acp_harness.faults.outcome import CheckResult, check_result, not_run
from acp_harness.faults.rehearsal.decisions import AFTER, BEFORE, TRIAL, Attempt, DecisionHistory
from acp_harness.faults.rehearsal.node_side import PolicyAnswer
from acp_harness.faults.rehearsal.setup import CHECK_PREFIX, ExpectedDecision
from replication._util.grouping import group_by_key
from replication._util.plural import pluralize
from replication.consensus.model import VoteValue

VOTER_FUNCTION: Final = "voter-function"
VOTER_FUNCTION_PROPERTY: Final = "No voter function, proposal rule or custom check fails."

_NO_NETWORK: Final = re.compile(r"raised \w*(Connect|URLError|gaierror|OSError|Transport|RpcError)")


def check_voters(
    answers: Mapping[str, Sequence[PolicyAnswer]],
    deciding: Collection[Sequence[str]],
    disturbances: Mapping[str, Sequence[tuple[float, float]]],
    *,
    has_tests: bool,
) -> CheckResult:
    """Return the check `voter-function`.

    Args:
        answers: The answers of each node's policy.
        deciding: For each policy that votes on proposals, the nodes that have run it.
        disturbances: For each node, the start and end of whatever could hold up its policy, in monotonic seconds.
        has_tests: Whether the voters got the user's own proposals, which they may rightly leave without a vote.
    """

    def is_failure(node: str, answer: PolicyAnswer) -> bool:
        return bool(answer.error) and not any(answer.may_be_due_to(*period) for period in disturbances.get(node, ()))

    named = [(node, answer) for node, items in answers.items() for answer in items]
    failures = group_by_key((answer.error, (node, answer)) for node, answer in named if is_failure(node, answer))
    violations = [
        describe_failures(items[0][1].details, [node for node, _ in items])
        for items in sorted(failures.values(), key=len, reverse=True)
    ]
    votes = sum(answer.answer in tuple(VoteValue) for _, answer in named)
    detail = f"{len(named)} answers, {votes} votes, {sum(map(len, failures.values()))} failures"
    if excused := sum(bool(answer.error) and not is_failure(node, answer) for node, answer in named):
        detail += f", {pluralize(excused, 'timeout')} during a fault of the same node"
    for nodes in () if violations else deciding:
        own = [answer for node in nodes for answer in answers.get(node, ()) if not answer.error]
        if not any(has_tests or answer.answer in tuple(VoteValue) for answer in own):
            problem = "cast no vote on the harness's samples; pass proposals that suit it with --proposals"
            reason = f"the policy of {', '.join(nodes)} {problem if own else 'never answered'}"
            return not_run(VOTER_FUNCTION, VOTER_FUNCTION_PROPERTY, reason)
    return check_result(VOTER_FUNCTION, VOTER_FUNCTION_PROPERTY, detail, violations)


def unmatched_rules(locations: Sequence[str], answers: Iterable[PolicyAnswer]) -> list[str]:
    """Return the locations of a policy's `[[proposal]]` rules that decided none of its answers."""
    matched = {rule for answer in answers for rule in answer.rules}
    return [location for location in locations if location not in matched]


def describe_failures(details: str, nodes: Sequence[str]) -> str:
    """Describe the failures of one kind. `nodes` has the node of each."""
    return f"{pluralize(len(nodes), 'failure')} on {', '.join(sorted(set(nodes)))}: {details}"


def lacks_network(answers: Mapping[str, Sequence[PolicyAnswer]]) -> bool:
    """Return whether a policy has failed to reach a service."""
    return any(_NO_NETWORK.search(answer.error) for items in answers.values() for answer in items)


def check_decisions(
    tests: Sequence[ExpectedDecision], history: DecisionHistory, *, has_faults: bool
) -> Iterator[CheckResult]:
    """Yield a check for each test. `has_faults` says whether there was a fault during which to propose it."""
    by_test = group_by_key((attempt.test, attempt) for attempt in history.attempts if attempt.when != TRIAL)
    for test in tests:
        attempts = by_test.get(test.number, [])
        name, description = f"{CHECK_PREFIX} {test.location}", f"{test.name} is {test.decision}."
        violations = [_describe_wrong(test, attempt) for attempt in attempts if attempt.outcome != test.decision]
        exposed = sum(attempt.when not in (BEFORE, AFTER) for attempt in attempts)
        detail = f"{pluralize(len(attempts), 'proposal')}, {exposed} of them during faults"
        if test.proposal.target in history.renamed:
            detail += "; the voters remember targets, so each round had its own"
        if any(attempt.is_at_window_end for attempt in attempts):
            detail += "; decided only by the end of the voting window"
        if not violations and test.proposal.target in history.unrepeatable:
            reason = "even without faults, the voters decide differently when the tests of this target are repeated"
            yield not_run(name, description, reason)
        elif not violations and has_faults and not exposed:
            reason = "the faults ended before its turn; give it a target of its own, or lengthen the scenario"
            yield not_run(name, description, reason)
        else:
            yield check_result(name, description, detail, violations)


def _describe_wrong(test: ExpectedDecision, attempt: Attempt) -> str:
    proposal = " ".join(filter(None, (attempt.proposal_id, test.proposal.action, attempt.target)))
    outcome = (
        f"would be {attempt.outcome} when its window ends" if attempt.is_at_window_end else f"was {attempt.outcome}"
    )
    votes = "".join(f"; {voter}: {vote}" for voter, vote in attempt.votes.items())
    return f'"{test.name}" must be {test.decision}, but {attempt.when}, {proposal} {outcome}{votes}'
