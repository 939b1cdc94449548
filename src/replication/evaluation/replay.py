"""Gets every voter's verdict on every scored call, through the code that an enforcement point and a node run.

Each call is evaluated on its own: the agent has no holds, and the voters remember no earlier denials. A file in
shadow mode gives the verdicts that it would enforce.
"""

from __future__ import annotations

import asyncio
import secrets
import time
from collections.abc import Callable, Hashable, Iterator, Sequence
from contextlib import AsyncExitStack
from dataclasses import dataclass, field
from typing import Final

from msgspec import Raw

from agent_consensus.formats.canonical import canonical_json
from agent_consensus.formats.tools import tool_name
from agent_consensus.values import encode_arguments
from replication._util.codec import MalformedError
from replication.errors import CanonicalJSONError, InvalidToolCallError
from replication.evaluation.traces import ReplayedCall, Run
from replication.evaluation.voters import Voter
from replication.node.core.permit_evaluator import call_input, judgment_of, manual_evaluation
from replication.policy.checks.findings import Finding
from replication.policy.engine import PolicyInput
from replication.policy.evaluation import Answer, Evaluation
from replication.policy.worker import PolicyProcess
from replication.schema.permits import PermitRequest, VerdictValue, read_request, withdrawal_hash

CONCURRENT_CALLS: Final = 8
"""The number of calls that a policy evaluates at once if it waits for a server or an LLM judge."""

_CLUSTER: Final = "0" * 64


@dataclass(frozen=True, slots=True)
class Verdict:
    """One voter's verdict on one call.

    Attributes:
        findings: The objections of the rules and checks.
        failure: The reason why the policy or one of its checks failed, or an empty string.
        invalid: The reason why the policy found the call invalid, or an empty string.
        seconds: The time of the evaluation, including the round trip to the policy's process.
    """

    value: VerdictValue
    reason: str = ""
    findings: tuple[Finding, ...] = ()
    failure: str = ""
    invalid: str = ""
    seconds: float = 0.0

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

    voters: Sequence[Voter]
    checks: Sequence[tuple[str, ...]]
    results: Sequence[RunResult]


async def replay(
    runs: Sequence[Run], voters: Sequence[Voter], on_progress: Callable[[int, int], None] = lambda _done, _total: None
) -> Replay:
    """Evaluate the scored calls of all runs. Voters with the same deterministic policy share one evaluation.

    Args:
        runs: The runs.
        voters: The voters.
        on_progress: A function that receives the numbers of finished and of all evaluations.

    Raises:
        PolicyError: A policy cannot be loaded.
    """
    calls = [call for run in runs for call in run.calls]
    rejections = [rejection_of(call) for call in calls]
    valid_calls = [call for call, rejection in zip(calls, rejections, strict=True) if not rejection]
    behaviors = [voter.behavior for voter in voters]
    policies: dict[Hashable, _Policy] = {}
    finished = 0

    def advance() -> None:
        nonlocal finished
        finished += 1
        on_progress(finished, len(valid_calls) * len(policies))

    async with AsyncExitStack() as stack:
        for behavior, voter in zip(behaviors, voters, strict=True):
            if behavior not in policies:
                policies[behavior] = await stack.enter_async_context(_Policy(voter))
        async with asyncio.TaskGroup() as group:
            for policy in policies.values():
                group.create_task(policy.evaluate_all(valid_calls, advance))
    by_voter = [policies[behavior] for behavior in behaviors]
    verdicts = (tuple(policy.verdicts[index] for policy in by_voter) for index in range(len(valid_calls)))
    call_results = (
        CallResult(call, () if rejection else next(verdicts), rejection)
        for call, rejection in zip(calls, rejections, strict=True)
    )
    results = [RunResult(run, [next(call_results) for _ in run.calls]) for run in runs]
    return Replay(voters, [policy.checks for policy in by_voter], results)


class _Policy:
    """The running policy of one voter, and its verdicts by the position of the call."""

    def __init__(self, voter: Voter) -> None:
        self._voter = voter
        self._process: PolicyProcess | None = None
        self.checks: tuple[str, ...] = ()
        self.verdicts: dict[int, Verdict] = {}

    async def __aenter__(self) -> _Policy:
        voter = self._voter
        if voter.settings.runs_in_worker:
            self._process = PolicyProcess(voter.settings, voter.node_dir, timeout_seconds=voter.timeout_seconds)
            await self._process.start()
        return self

    async def __aexit__(self, *_details: object) -> None:
        if self._process is not None:
            self.checks = self._process.checks  # A policy server names its checks only in its responses.
            await self._process.end()

    async def evaluate_all(self, calls: Sequence[ReplayedCall], advance: Callable[[], None]) -> None:
        async def take_from(remaining: Iterator[tuple[int, ReplayedCall]]) -> None:
            for index, call in remaining:
                self.verdicts[index] = await self._evaluate(call)
                advance()

        shared = enumerate(calls)
        await asyncio.gather(*(take_from(shared) for _ in range(CONCURRENT_CALLS if self._voter.uses_network else 1)))

    async def _evaluate(self, call: ReplayedCall) -> Verdict:
        request = _request(call)
        transcript = call.transcript if self._voter.settings.reads_transcripts else None
        started = time.perf_counter()
        if self._process is None:
            evaluation = manual_evaluation(request)
        else:
            [evaluation] = await self._process.evaluate([call_input(request, self._voter.name, 0, transcript)])
        seconds = time.perf_counter() - started
        judgment = judgment_of(evaluation)
        invalid = evaluation.reason if evaluation.answer is Answer.INVALID else ""
        return Verdict(judgment.value, judgment.reason, evaluation.findings, _failure(evaluation), invalid, seconds)


def _failure(evaluation: Evaluation) -> str:
    """Describe the failure of a policy without quoting the call, or return an empty string."""
    if evaluation.answer is not Answer.ERROR:
        return ""
    return evaluation.diagnostics[0].summary if evaluation.diagnostics else evaluation.reason


def policy_input_of(call: ReplayedCall, voter: str, refusals: int = 0) -> PolicyInput:
    """Return the input that a node gives its policy for a call that has no `rejection_of`."""
    return call_input(_request(call), voter, refusals, call.transcript)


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
        requested_ms=recorded.requested_ms if recorded else time.time_ns() // 1_000_000,
        withdrawal=withdrawal_hash(""),
        transcript="" if call.transcript is None else call.transcript.head,
    )


def rejection_of(call: ReplayedCall) -> str:
    """Return the reason why an enforcement point would not send a call to the voters, or an empty string."""
    try:
        read_request(_request(call).line)
    except (InvalidToolCallError, MalformedError, CanonicalJSONError, UnicodeError) as error:
        return str(error)
    return ""
