"""Replays recorded tool calls through the voters' policies, so that `acp eval` can measure them without a cluster.

`replay` builds the request that an enforcement point would send, and evaluates it in a worker process, as a node does.
It returns every voter's verdict on every call that `traces` selected, from which `scores` computes the figures.

Each call is evaluated on its own: the agent has no holds, and the voters remember no earlier denials. A file in
shadow mode gives the verdicts that it would enforce. A limit counts the allowed calls of the same run.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import Callable, Hashable, Iterator, Sequence
from contextlib import AsyncExitStack, suppress
from dataclasses import dataclass, field, replace
from typing import Final

from msgspec import Raw

from agent_consensus.formats.canonical import canonical_json
from agent_consensus.formats.tools import tool_name
from agent_consensus.values import encode_arguments
from replication._util.errors import MalformedError
from replication._util.times import host_time_ms
from replication.errors import CanonicalJSONError, InvalidToolCallError
from replication.policy.checks.findings import Finding
from replication.policy.engine import EncodedCall
from replication.policy.evaluation.traces import ReplayedCall, Run
from replication.policy.evaluation.voters import EvaluatedVoter
from replication.policy.file.limits import AmountError, Limit
from replication.policy.file.loading import PolicySet
from replication.policy.judgment import judgment_of, manual_evaluation
from replication.policy.limits import Limits
from replication.policy.result import Answer, Evaluation
from replication.policy.worker import PolicyProcess
from replication.protocol.ledger.tool_calls.totals import Totals
from replication.protocol.schema.tool_calls.charges import Charge
from replication.protocol.schema.tool_calls.commands import VerdictCode
from replication.protocol.schema.tool_calls.permits import PermitRequest, VerdictValue, read_request, withdrawal_hash

CONCURRENT_CALLS: Final = 8
"""The number of calls that a policy evaluates at once if it has custom checks, which may wait for a service."""

_CLUSTER: Final = "0" * 64


@dataclass(frozen=True, slots=True)
class Verdict:
    """One voter's verdict on one call.

    Attributes:
        findings: The objections of the rules and checks.
        failure: The reason why the policy or one of its checks failed, or an empty string.
        invalid: The reason why the policy found the call invalid, or an empty string.
        seconds: The time of the evaluation, including the round trip to the policy's process.
        code: What caused the verdict.
    """

    value: VerdictValue
    reason: str = ""
    findings: tuple[Finding, ...] = ()
    failure: str = ""
    invalid: str = ""
    seconds: float = 0.0
    code: VerdictCode = VerdictCode.POLICY

    @property
    def checks(self) -> list[str]:
        """The name of the check of each finding."""
        return [finding.check for finding in self.findings]


@dataclass(slots=True)
class CallResult:
    """The verdicts on one call, in the order of the voters.

    `rejection` is the reason why an enforcement point would not send the call. Such a call has no verdicts.
    """

    call: ReplayedCall
    verdicts: tuple[Verdict, ...] = ()
    rejection: str = ""
    values: tuple[VerdictValue, ...] = field(init=False)

    def __post_init__(self) -> None:
        self.values = tuple(verdict.value for verdict in self.verdicts)


@dataclass(frozen=True, slots=True)
class RunResult:
    """A run with the verdicts on its scored calls."""

    run: Run
    calls: list[CallResult]


@dataclass(frozen=True, slots=True)
class Replay:
    """The verdicts on all runs. `checks` has the names of the checks that each voter runs."""

    voters: Sequence[EvaluatedVoter]
    checks: Sequence[tuple[str, ...]]
    results: Sequence[RunResult]


async def replay(
    runs: Sequence[Run],
    voters: Sequence[EvaluatedVoter],
    on_progress: Callable[[int, int], None] = lambda _done, _total: None,
) -> Replay:
    """Evaluate the scored calls of all runs. Voters with the same deterministic policy share one evaluation.

    Args:
        runs: The runs.
        voters: The voters.
        on_progress: A function that receives the numbers of finished and of all evaluations.

    Raises:
        PolicyError: A policy cannot be loaded.
    """
    calls = [(run, call, rejection_of(call)) for run in runs for call in run.calls]
    valid_calls = [call for _, call, rejection in calls if not rejection]
    behaviors = [voter.behavior for voter in voters]
    policies: dict[Hashable, _RunningPolicy] = {}
    finished = 0

    def advance() -> None:
        nonlocal finished
        finished += 1
        on_progress(finished, len(valid_calls) * len(policies))

    async with AsyncExitStack() as stack:
        for behavior, voter in zip(behaviors, voters, strict=True):
            if behavior not in policies:
                running = replace(voter, settings=stack.enter_context(voter.as_on_a_node()))
                policies[behavior] = await stack.enter_async_context(_RunningPolicy(running))
        async with asyncio.TaskGroup() as group:
            for policy in policies.values():
                group.create_task(policy.evaluate_all(valid_calls, advance))

    # Put the verdicts back into the order of the runs. A call that no enforcement point would send has none.
    by_voter = [policies[behavior] for behavior in behaviors]
    valid_runs = [run for run, _, rejection in calls if not rejection]
    by_policy = {policy: list(policy.verdicts(valid_runs, valid_calls)) for policy in policies.values()}
    verdicts = (tuple(by_policy[policy][index] for policy in by_voter) for index in range(len(valid_calls)))
    call_results = (CallResult(call, () if rejection else next(verdicts), rejection) for _, call, rejection in calls)
    results = [RunResult(run, [next(call_results) for _ in run.calls]) for run in runs]
    return Replay(voters, [policy.checks for policy in by_voter], results)


class _RunningPolicy:
    """The running policy of one voter, and its evaluations with their durations by the position of the call."""

    def __init__(self, voter: EvaluatedVoter) -> None:
        self._voter = voter
        self._process: PolicyProcess | None = None
        self.checks: tuple[str, ...] = ()
        self._evaluations: dict[int, tuple[Evaluation, float]] = {}

    async def __aenter__(self) -> _RunningPolicy:
        voter = self._voter
        if voter.settings.runs_in_worker:
            self._process = PolicyProcess(voter.settings, voter.node_dir).sibling(voter.timeout_seconds)
            await self._process.start()
            self.checks = self._process.checks
        return self

    async def __aexit__(self, *_details: object) -> None:
        if self._process is not None:
            await self._process.end()

    async def evaluate_all(self, calls: Sequence[ReplayedCall], advance: Callable[[], None]) -> None:
        async def take_from(remaining: Iterator[tuple[int, ReplayedCall]]) -> None:
            for index, call in remaining:
                self._evaluations[index] = await self._evaluate(call)
                advance()

        shared = enumerate(calls)
        count = CONCURRENT_CALLS if self._voter.policy_set.has_custom_checks else 1
        await asyncio.gather(*(take_from(shared) for _ in range(count)))

    async def _evaluate(self, call: ReplayedCall) -> tuple[Evaluation, float]:
        request = _request(call)
        started = time.perf_counter()
        if self._process is None:
            evaluation = manual_evaluation(request)
        else:
            [evaluation] = await self._process.evaluate([EncodedCall.of(request, self._voter.name, 0, call.transcript)])
        return evaluation, time.perf_counter() - started

    def verdicts(self, runs: Sequence[Run], calls: Sequence[ReplayedCall]) -> Iterator[Verdict]:
        """Apply the limits to the evaluated calls in their order. `runs` has the run of each call."""
        limits = ReplayedLimits(self._voter.policy_set)
        for index, call in enumerate(calls):
            if index and runs[index] is not runs[index - 1]:
                limits = ReplayedLimits(self._voter.policy_set)
            evaluation, seconds = self._evaluations[index]
            evaluation = limits.apply(call, evaluation)
            if evaluation.answer is Answer.ALLOW:
                limits.count(call)
            value, reason, code = judgment_of(evaluation)
            invalid = evaluation.reason if evaluation.answer is Answer.INVALID else ""
            yield Verdict(value.shown, reason, evaluation.findings, _failure(evaluation), invalid, seconds, code)


class ReplayedLimits:
    """The limits of policy files during one run or one test. Time passes only between recorded calls."""

    def __init__(self, policy_set: PolicySet) -> None:
        self._limits = Limits(policy_set)
        self._totals = Totals({}, {}, 0)

    def apply(self, call: ReplayedCall, evaluation: Evaluation) -> Evaluation:
        """Return the evaluation of a call, tightened by the limits."""
        if not self._limits.limits:
            return evaluation
        return self._limits.apply(_request(call), evaluation, self._totals_at(call))

    def count(self, call: ReplayedCall) -> None:
        """Count a call as approved. A call with an invalid amount adds nothing."""
        if self._limits.limits and not rejection_of(call):
            with suppress(AmountError):
                self._totals_at(call).add(charge for _, charge in self.charges(call))

    def charges(self, call: ReplayedCall) -> list[tuple[Limit, Charge]]:
        """Return each limit that covers a call with the call's charge, or raise `AmountError`."""
        return self._limits.charges(_request(call), self._totals)

    def _totals_at(self, call: ReplayedCall) -> Totals:
        recorded_ms = call.recorded.requested_ms if call.recorded else 0
        self._totals = self._totals._replace(time_ms=max(self._totals.time_ms, recorded_ms) or host_time_ms())
        return self._totals


def _failure(evaluation: Evaluation) -> str:
    """Describe the failure of a policy without quoting the call, or return an empty string."""
    if evaluation.answer is not Answer.ERROR:
        return ""
    return evaluation.diagnostics[0].summary if evaluation.diagnostics else evaluation.reason


def policy_input_of(call: ReplayedCall, voter: str, refusals: int = 0) -> EncodedCall:
    """Return the input that a node gives its policy for a call that has no `rejection_of`."""
    return EncodedCall.of(_request(call), voter, refusals, call.transcript)


def _request(call: ReplayedCall) -> PermitRequest:
    """Return the permit request that an enforcement point sends for a call. Oversize arguments become opaque."""
    recorded = call.recorded
    return PermitRequest(
        cluster=_CLUSTER,
        enforcer=call.enforcer,
        agent=call.agent,
        tool=call.tool if recorded else tool_name(call.tool),
        arguments=Raw(canonical_json(call.arguments) if recorded else encode_arguments(call.arguments)),
        context=Raw(canonical_json(call.context)),
        request=Raw(canonical_json(call.request)),
        fixed_parts=call.fixed_name.count("/") + 1,
        call_id=secrets.token_hex(16),
        requested_ms=recorded.requested_ms if recorded else host_time_ms(),
        withdrawal=withdrawal_hash(""),
        review=withdrawal_hash(""),
        transcript="" if call.transcript is None else call.transcript.head,
    )


def rejection_of(call: ReplayedCall) -> str:
    """Return the reason why an enforcement point would not send a call to the voters, or an empty string."""
    try:
        read_request(_request(call).line)
    except (InvalidToolCallError, MalformedError, CanonicalJSONError, UnicodeError) as error:
        return str(error)
    return ""
