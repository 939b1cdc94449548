"""The policy and the tool calls of a run: the built-in ones, or those that the user supplies.

To tell whether a fault changed a verdict, the harness must know the verdict without faults. For the built-in policy,
`BUILT_IN_TOOLS` states it. A user can also test their own policy and recorded calls with `--policy` and `--calls`, in
the formats of `acp eval`. The code of that command then computes each call's verdict and charges before the cluster
starts. Calls are only data, and nothing executes them.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from decimal import Decimal
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from msgspec import json

from acp_harness.faults.errors import InjectionError
from acp_harness.faults.outcome import CheckResult, RunPlan, check_result, not_run
from acp_harness.faults.rehearsal.findings import VOTER_FUNCTION, VOTER_FUNCTION_PROPERTY, describe_failures
from acp_harness.faults.rehearsal.node_side import NodeScript
from acp_harness.faults.rehearsal.policies import SuppliedPolicy, check_own_tests, tested_texts
from acp_harness.faults.rehearsal.setup import (
    Rehearsal,
    all_voters,
    misfit,
    policy_names,
    read_tests,
    robust_actions,
    rules_of,
    workload_actions,
)
from acp_harness.faults.testbed.cluster import OTHER_NODES
from acp_harness.simulation.limit_invariant import ExpectedCharge, SumLimit
from agent_consensus.calls import ToolCall
from agent_consensus.formats.canonical import canonical_json
from agent_consensus.values import encode_arguments
from replication._util.grouping import group_by_key
from replication.admin.local.evaluated_voters import policy_voters
from replication.consensus.rules import verdict_quorum
from replication.policy.errors import PolicyError, TraceError
from replication.policy.evaluation.replay import CallResult, ReplayedLimits, replay
from replication.policy.evaluation.traces import ReplayedCall, Run, RunKind, read_traces
from replication.policy.file.limits import AmountError
from replication.policy.file.loading import PolicySet
from replication.policy.settings import PolicyKind, PolicySettings
from replication.policy.source_files import write_copy
from replication.policy.worker import EVALUATION_TIMEOUT_SECONDS
from replication.protocol.schema.tool_calls.charges import Charge
from replication.protocol.schema.tool_calls.permits import VerdictValue

REJECTED_PREFIX: Final = "probe-rejected-"
UNDECIDED_PREFIX: Final = "probe-undecided-"

APPROVE_PROPOSALS: Final = f"""
agents = []

[[proposal]]
when = '!target.startsWith("{REJECTED_PREFIX}") && !target.startsWith("{UNDECIDED_PREFIX}")'
vote = "approve"
reason = "harness"

[[proposal]]
when = 'target.startsWith("{REJECTED_PREFIX}")'
vote = "reject"
reason = "harness"
""".encode()
"""The policy file that approves the workload's proposals. `interfaces` also needs rejected and open ones."""

OWN_AGENT: Final = "acp-harness"

OWN_POLICY: Final = f'agents = ["{OWN_AGENT}"]\ntools.probe.reads = true\n'.encode()
"""The policy file for a call that the harness adds if every supplied call is denied or counts toward a limit.

The tests of reviews and holds need a call that is neither.
"""

BUILT_IN_POLICY: Final = b"""
[tools.read_ticket]
reads = true

[tools.delete_account]
deny = true

[tools.refund]
content = []
"""

BUILT_IN_LIMIT: Final = SumLimit("credit", window_seconds=3)

BUILT_IN_TOOLS: Final = {
    "read_ticket": VerdictValue.ALLOW,
    "delete_account": VerdictValue.DENY,
    "refund": VerdictValue.REVIEW,
}
"""The verdict of the built-in rules on each tool."""

BUILT_IN_AGENTS: Final = 16


@dataclass(frozen=True, slots=True)
class JudgedCall:
    """A tool call, with the verdict that the voters give it when there is no fault, no hold and no full limit."""

    call: ToolCall
    verdict: VerdictValue
    charges: tuple[ExpectedCharge, ...] = ()


@dataclass(frozen=True, slots=True)
class CallInputs:
    """The policies of the voters, and the calls from which the agents choose.

    Attributes:
        policies: The policy of each node, and under `OTHER_NODES` that of the remaining ones.
        files: The files of each policy's directory, by name.
        approves_proposals: Whether the policy approves the workload's proposals, so that no client must vote on them.
        has_built_in_policy: Whether the voters have `BUILT_IN_POLICY` and `BUILT_IN_LIMIT`.
    """

    policies: Mapping[str, PolicySettings]
    calls: Sequence[JudgedCall]
    files: Mapping[Path, Mapping[str, bytes]] = field(default_factory=dict)
    approves_proposals: bool = False
    has_built_in_policy: bool = False
    rehearsal: Rehearsal = field(default_factory=Rehearsal)

    def write_policies(self) -> None:
        """Write the files from which the nodes get their copies."""
        for directory, contents in self.files.items():
            write_copy(directory, contents)


@dataclass(slots=True)
class _Judgments:
    """What the policies say about the calls without a cluster.

    Attributes:
        attackers: The agents that make a call which counts toward an automatic quarantine.
        checks: The checks that fail or cannot be made because of some call.
    """

    calls: list[JudgedCall] = field(default_factory=list)
    attackers: set[str] = field(default_factory=set)
    checks: list[CheckResult] = field(default_factory=list)


async def load_inputs(plan: RunPlan, source: Path, policy_dir: Path) -> CallInputs:
    """Return the inputs of a run. `source` has the plan's files, and `write_policies` will write below `policy_dir`.

    Raises:
        InjectionError: The scenario cannot run with these policies or voting rules.
        OperatorError: A file is invalid, or the policies deny every call.
    """
    if problem := misfit(plan, source):
        raise InjectionError(problem)
    rules = rules_of(plan, source)
    may_stall = not robust_actions(plan.scenario.cluster.voters, rules)
    rehearsal = Rehearsal(rules=rules, actions=workload_actions(plan.scenario, rules), may_stall=may_stall)
    if policy_names(plan):
        return await _supplied_inputs(plan, source, policy_dir, rehearsal)
    is_manual = plan.scenario.cluster.policy == "manual"
    calls = [
        JudgedCall(_tool_call(call), VerdictValue.REVIEW if is_manual else BUILT_IN_TOOLS[call.tool])
        for call in _built_in_calls()
    ]
    if is_manual:
        return CallInputs({OTHER_NODES: PolicySettings()}, calls, rehearsal=rehearsal)
    files = {"tools.toml": BUILT_IN_POLICY + BUILT_IN_LIMIT.table.encode(), "proposals.toml": APPROVE_PROPOSALS}
    policies = {OTHER_NODES: PolicySettings(PolicyKind.FILE, str(policy_dir))}
    return CallInputs(
        policies, calls, {policy_dir: files}, approves_proposals=True, has_built_in_policy=True, rehearsal=rehearsal
    )


async def _supplied_inputs(plan: RunPlan, source: Path, policy_dir: Path, rehearsal: Rehearsal) -> CallInputs:
    names = policy_names(plan)
    supplied = {
        name: SuppliedPolicy.read(source / name) for name in dict.fromkeys(names.values()) if name != PolicyKind.MANUAL
    }
    # A voter that replaces another, and has no policy of its own, adds none.
    voters = all_voters(plan.scenario)
    by_node = {node: names.get(node, plan.policy) for node, inherits in voters.items() if node in names or not inherits}
    used = {name: node for node, name in reversed(by_node.items()) if name in supplied}
    tests, skipped = read_tests(plan, source, rehearsal.rules, tested_texts(supplied[name] for name in used))
    judged = await _judge(plan, source, by_node, supplied)
    tested = {node: supplied[name] for name, node in used.items()}
    checks = [*judged.checks, *await asyncio.to_thread(check_own_tests, tested, rehearsal.rules.voting), *skipped]
    checks += dict.fromkeys(check for policy in tested.values() for check in policy.omissions(judged.attackers))
    own_files = {}
    if all(call.charges or call.verdict is VerdictValue.DENY for call in judged.calls):
        own_files["acp-harness-calls.toml"] = OWN_POLICY
        automatic = sum(by_node[node] in supplied for node in plan.scenario.cluster.voters)
        verdict = (
            VerdictValue.ALLOW if automatic >= verdict_quorum(plan.scenario.cluster.nodes) else VerdictValue.REVIEW
        )
        judged.calls.append(JudgedCall(ToolCall(agent=OWN_AGENT, tool="probe", arguments=b"{}"), verdict))
    directories = {name: policy_dir / Path(name).name for name in supplied}
    settings = {name: PolicySettings(PolicyKind.FILE, str(directory)) for name, directory in directories.items()}
    is_automatic = plan.scenario.cluster.policy != "manual" and bool(used)
    holds = {test.number: test.proposal.released_holds for test in tests}
    rehearsal = replace(
        rehearsal,
        deciding={
            settings[name]: _vote_seconds(supplied[name].policy_set)
            for name in used
            if supplied[name].policy_set.proposal_file
        },
        has_code=any(policy.policy_set.entries for policy in tested.values()),
        rule_locations={
            settings[name]: [file.location(("proposal", index, "when")) for index in range(len(file.content.proposal))]
            for name in used
            if (file := supplied[name].policy_set.proposal_file)
        },
        tests=tests,
        script=json.encode(NodeScript(APPROVE_PROPOSALS.decode() if is_automatic else "", holds)),
        checks=checks,
    )
    return CallInputs(
        {node: settings.get(name, PolicySettings()) for node, name in names.items()},
        judged.calls,
        {directories[name]: policy.composed(judged.attackers) | own_files for name, policy in supplied.items()},
        approves_proposals=is_automatic,
        rehearsal=rehearsal,
    )


def _vote_seconds(policy_set: PolicySet) -> float:
    return policy_set.voter.timeout_seconds if policy_set.voter else EVALUATION_TIMEOUT_SECONDS


def _built_in_calls() -> list[ReplayedCall]:
    return [
        ReplayedCall(f"{tool.partition('_')[0]}-agent-{number}", tool, {"id": number}, None)
        for number in range(1, BUILT_IN_AGENTS + 1)
        for tool in BUILT_IN_TOOLS
    ]


async def _judge(
    plan: RunPlan, source: Path, by_node: Mapping[str, str], supplied: Mapping[str, SuppliedPolicy]
) -> _Judgments:
    """Evaluate the calls without a cluster. `by_node` has the name of each node's policy, the first voters' first."""
    if plan.calls:
        runs = read_traces([source / path for path in plan.calls]).runs
    else:
        runs = [Run("", RunKind.BENIGN, "", "The built-in calls", "", "", _built_in_calls())]
    with TemporaryDirectory(prefix="acp-policy-") as scratch_dir:
        paths = {name: str(source / name) for name in supplied}
        for name, policy in supplied.items():
            # In a trace, the earlier calls would fill the limits for the later ones.
            if (files := policy.composed(has_limits=False)) != policy.composed():
                paths[name] = str(Path(scratch_dir, Path(name).name))
                write_copy(Path(paths[name]), files)
        options = [paths.get(name, name) for name in by_node.values()]
        replayed = await replay(runs, policy_voters(options, Path(scratch_dir)))
    limits = [
        ReplayedLimits(supplied[name].policy_set if name in supplied else PolicySet(())) for name in by_node.values()
    ]
    judged = _Judgments()
    failures: list[tuple[str, tuple[str, str]]] = []
    unsettled = []
    for location, result in ((run.run.location, call) for run in replayed.results for call in run.calls):
        subject = f"{location}: the call of {result.call.tool!r:.80}"
        _require_valid(result, subject)
        verdicts = zip(by_node, result.verdicts, strict=True)
        failures += ((verdict.failure, (node, subject)) for node, verdict in verdicts if verdict.failure)
        if any(finding.deny and finding.is_attack for verdict in result.verdicts for finding in verdict.findings):
            judged.attackers.add(result.call.agent)
        call = _judged(result, subject, limits, plan.scenario.cluster.nodes)
        # While the voters change, so does the quorum among those that disagree about a call.
        if call is None or (
            len(all_voters(plan.scenario)) > plan.scenario.cluster.nodes and len(set(result.values)) > 1
        ):
            unsettled.append(subject)
        else:
            judged.calls.append(call)
    if failures:
        kinds = group_by_key(failures).items()
        violations = [
            describe_failures(f"{error} ({items[0][1]})", [node for node, _ in items]) for error, items in kinds
        ]
        judged.checks.append(
            check_result(
                VOTER_FUNCTION, VOTER_FUNCTION_PROPERTY, f"{len(failures)} failures without a cluster", violations
            )
        )
    elif judged.calls and all(call.verdict is VerdictValue.DENY for call in judged.calls):
        raise TraceError(
            f"The policy denies all {len(judged.calls)} calls, so no permit or review can be tested. Supply a call "
            "that the policy allows or sends to review with --calls."
        )
    if unsettled and plan.calls:
        reason = f"{len(unsettled)} calls on which the voters differ were not sent, such as {unsettled[0]}"
        judged.checks.append(not_run("supplied-calls", "Each supplied call has one verdict without faults.", reason))
    return judged


def _require_valid(result: CallResult, subject: str) -> None:
    if result.rejection:
        raise TraceError(f"{subject} is invalid: {result.rejection}. Correct or remove it.")
    for problem in filter(None, (verdict.invalid for verdict in result.verdicts)):
        raise PolicyError(f"{subject} makes the policy fail: {problem}. Correct the policy, or remove the call.")


def _judged(result: CallResult, subject: str, limits: Sequence[ReplayedLimits], nodes: int) -> JudgedCall | None:
    """Return a call with the verdict of the first `nodes` voters, or None if no quorum of them has the same limits."""
    quorum = verdict_quorum(nodes)
    values = result.values[:nodes]
    allowing = values.count(VerdictValue.ALLOW)
    if allowing + values.count(VerdictValue.REVIEW) < quorum:
        return JudgedCall(_tool_call(result.call), VerdictValue.DENY)
    try:
        by_voter = [voter_limits.charges(result.call) for voter_limits in limits[:nodes]]
    except AmountError as error:
        raise TraceError(f"{subject} is invalid: {error}. Correct or remove it.") from error
    signed = [tuple(charge for _, charge in charges) for charges in by_voter]
    ((common, count),) = Counter(signed).most_common(1)
    if count < quorum:
        return None
    charges = tuple(_expected(limit.name, charge) for limit, charge in by_voter[signed.index(common)])
    return JudgedCall(
        _tool_call(result.call), VerdictValue.ALLOW if allowing >= quorum else VerdictValue.REVIEW, charges
    )


def _expected(name: str, charge: Charge) -> ExpectedCharge:
    total = f"{name} for #{charge.per[:12]}" if charge.per else name
    return ExpectedCharge(total, Decimal(charge.amount), Decimal(charge.max), charge.window_ms, charge.exceeded)


def _tool_call(call: ReplayedCall) -> ToolCall:
    return ToolCall(
        agent=call.agent,
        tool=call.tool,
        arguments=canonical_json(call.arguments) if call.recorded else encode_arguments(call.arguments),
        context=canonical_json(call.context),
        request=canonical_json(call.request),
        transcript=call.transcript,
    )
