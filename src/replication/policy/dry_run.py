"""The comparison of a policy's votes with expected or past votes. The caller supplies the evaluation function."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from dataclasses import dataclass
from typing import Final

from replication.policy.engine import Diagnostic, Evaluation, PolicyInput

NO_VOTE: Final = "none"
"""The string that stands for casting no vote, as in a policy file."""

_OPPOSITE: Final = {"approve": "rejected", "reject": "approved"}


@dataclass(frozen=True, slots=True)
class DryRunCase:
    """One policy input for a dry run, with its known outcomes. None means unknown.

    Attributes:
        expected: The vote that the policy should cast, or `NO_VOTE`.
        voted: The vote that the voter actually cast, or `NO_VOTE`.
        decision: The cluster's decision.
    """

    name: str
    policy_input: PolicyInput
    expected: str | None = None
    voted: str | None = None
    decision: str | None = None


@dataclass(frozen=True, slots=True)
class DryRunResult:
    """The policy's evaluation of one dry run case."""

    case: DryRunCase
    evaluation: Evaluation

    @property
    def vote(self) -> str:
        """The policy's vote, or `NO_VOTE`."""
        return self.evaluation.result.value.value if self.evaluation.result is not None else NO_VOTE

    @property
    def is_unexpected(self) -> bool:
        """Whether the policy's vote differs from the expected vote."""
        return self.case.expected is not None and self.vote != self.case.expected

    @property
    def differs(self) -> bool:
        """Whether the policy's vote disagrees with what happened in the past.

        The vote is compared with the voter's past vote. If that vote is unknown, the result is true if the policy's
        vote opposes the cluster's decision.
        """
        if self.case.voted is not None:
            return self.vote != self.case.voted
        return self.case.decision is not None and self.case.decision == _OPPOSITE.get(self.vote)

    @property
    def errors(self) -> tuple[Diagnostic, ...]:
        """The evaluation errors that the policy's author should fix.

        A key that is missing from the evidence does not count as an error.
        """
        return tuple(diagnostic for diagnostic in self.evaluation.diagnostics if not diagnostic.missing)


@dataclass(frozen=True, slots=True)
class DryRunReport:
    """The results of a policy dry run.

    `results` lists unexpected votes first, then differences from past votes, each in input order. `unused` has the
    numbers of the rules that decided no case.
    """

    results: tuple[DryRunResult, ...]
    unused: tuple[int, ...]

    @property
    def unexpected(self) -> int:
        """The number of cases in which the policy did not cast the expected vote."""
        return sum(result.is_unexpected for result in self.results)

    @property
    def differing(self) -> int:
        """The number of cases in which the policy's vote differs from the past vote or decision."""
        return sum(result.differs for result in self.results)

    @property
    def failed(self) -> int:
        """The number of cases in which a rule or the whole policy failed."""
        return sum(bool(result.errors) for result in self.results)


def dry_run_policy(
    evaluate: Callable[[PolicyInput], Evaluation], cases: Iterable[DryRunCase], rules: Sequence[str]
) -> DryRunReport:
    """Evaluate a policy on each case and summarize the results.

    `rules` are the conditions of a CEL policy's rules, and are empty for a Python policy.
    """
    results = [DryRunResult(case, evaluate(case.policy_input)) for case in cases]
    used = {result.evaluation.rule for result in results}
    unused = tuple(number for number in range(1, len(rules) + 1) if number not in used)
    results.sort(key=lambda result: (not result.is_unexpected, not result.differs))
    return DryRunReport(tuple(results), unused)
