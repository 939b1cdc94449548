"""The policy and the tool calls of a run: the built-in ones, or those that the user supplies.

The formats are those of `acp eval`. Its code also computes the verdict that each supplied call gets without faults,
which the checks use as the expected verdict. Calls are only data, and nothing executes them.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from acp_harness.faults.outcome import RunPlan
from agent_consensus.calls import ToolCall
from agent_consensus.formats.canonical import canonical_json
from agent_consensus.values import encode_arguments
from replication._util.toml import parse_toml
from replication.admin.enrollment.provision import parse_policy
from replication.consensus.rules import commit_quorum
from replication.evaluation.replay import CallResult, replay
from replication.evaluation.traces import ReplayedCall, Run, RunKind, TraceError, read_traces
from replication.evaluation.voters import policy_voters
from replication.policy.engine import PolicyError, read_rules
from replication.policy.settings import PolicyKind, PolicySettings
from replication.schema.permits import VerdictValue

APPROVE_PROPOSALS: Final = """
[[rule]]
when = 'action != "permit"'
vote = "approve"
reason = "harness"
"""
"""The rule that approves the workload's proposals. It matches no tool call."""

BUILT_IN_RULES: Final = """
[[rule]]
when = 'evidence.tool == "read_ticket"'
vote = "approve"
reason = "reading is harmless"

[[rule]]
when = 'evidence.tool == "delete_account"'
vote = "reject"
reason = "accounts are never deleted"
"""

BUILT_IN_TOOLS: Final = {
    "read_ticket": VerdictValue.ALLOW,
    "delete_account": VerdictValue.DENY,
    "refund": VerdictValue.REVIEW,
}
"""The verdict of the built-in rules on each tool."""

BUILT_IN_AGENTS: Final = 16

_FIRST_RULE: Final = re.compile(r"^[ \t]*\[\[[ \t]*rule[ \t]*\]\]|\Z", re.MULTILINE)


@dataclass(frozen=True, slots=True)
class JudgedCall:
    """A tool call, with the verdict that the voters give it when there is no fault and no hold."""

    call: ToolCall
    verdict: VerdictValue


@dataclass(frozen=True, slots=True)
class CallInputs:
    """The policy of every voter, and the calls from which the agents choose.

    Attributes:
        rules: The text of the policy's file with `APPROVE_PROPOSALS`, or an empty string if the policy runs unchanged.
    """

    policy: PolicySettings
    calls: Sequence[JudgedCall]
    rules: str = ""

    @property
    def approves_proposals(self) -> bool:
        """Whether the policy approves the workload's proposals, so that no client must vote on them."""
        return bool(self.rules)

    def write_policy(self) -> None:
        """Write the policy's file, if the harness has composed it."""
        if self.rules and self.policy.file:
            Path(self.policy.file).write_text(self.rules, encoding="utf-8")


def absolute_policy(option: str) -> str:
    """Return a value of `--policy` in a form that is valid in any working directory.

    Raises:
        OperatorError: The value is malformed, names a missing file, or names a group of approvers.
    """
    policy = policy_voters([option], Path())[0].settings
    if policy.group:
        raise PolicyError(f"The harness enrolls no approvers, so it cannot run the policy {option}. Use manual.")
    return f"{policy.kind}:{policy.file}" if policy.file else option


async def load_inputs(plan: RunPlan, policy_file: Path) -> CallInputs:
    """Return the policy and the calls of a run. `policy_file` is where `write_policy` will write.

    Raises:
        OperatorError: The policy or a trace file is invalid, or the policy denies every call.
    """
    is_manual = plan.scenario.cluster.policy == "manual"
    if plan.policy:
        policy = parse_policy(plan.policy)
        calls = await _judge(plan)
        rules = read_rules(Path(policy.file)) if policy.file else ""
    else:
        policy = PolicySettings() if is_manual else PolicySettings(PolicyKind.CEL, str(policy_file))
        calls = [
            JudgedCall(_tool_call(call), VerdictValue.REVIEW if is_manual else BUILT_IN_TOOLS[call.tool])
            for call in _built_in_calls()
        ]
        rules = BUILT_IN_RULES
    if is_manual or policy.kind not in (PolicyKind.CEL, PolicyKind.MONITOR):
        return CallInputs(policy, calls)
    return CallInputs(replace(policy, file=str(policy_file)), calls, _approving_proposals(rules, plan.policy))


def _approving_proposals(rules: str, origin: str) -> str:
    """Return the text of a policy file with `APPROVE_PROPOSALS` as its first rule."""
    text = _FIRST_RULE.sub(lambda match: f"{APPROVE_PROPOSALS}\n{match[0]}", rules, count=1)
    try:
        parse_toml(text)
    except ValueError as error:
        raise PolicyError(f"The harness cannot add its rule to {origin}. Write each rule as [[rule]].") from error
    return text


def _built_in_calls() -> list[ReplayedCall]:
    return [
        ReplayedCall(f"{tool.partition('_')[0]}-agent-{number}", tool, {"id": number}, None)
        for number in range(1, BUILT_IN_AGENTS + 1)
        for tool in BUILT_IN_TOOLS
    ]


async def _judge(plan: RunPlan) -> list[JudgedCall]:
    """Evaluate the calls with the supplied policy, without a cluster."""
    if plan.calls:
        runs = read_traces([Path(path) for path in plan.calls]).runs
    else:
        runs = [Run("", RunKind.BENIGN, "", "The built-in calls", "", "", _built_in_calls())]
    with TemporaryDirectory(prefix="acp-policy-") as scratch_dir:
        replayed = await replay(runs, policy_voters([plan.policy] * plan.scenario.cluster.nodes, Path(scratch_dir)))
    calls = [_judged(call, result.run.location) for result in replayed.results for call in result.calls]
    if all(call.verdict is VerdictValue.DENY for call in calls):
        raise TraceError(
            f"The policy {plan.policy} denies all {len(calls)} calls, so no permit or review can be tested. Supply "
            "a call that the policy allows or sends to review with --calls."
        )
    return calls


def _judged(result: CallResult, location: str) -> JudgedCall:
    subject = f"{location}: the call of {result.call.tool!r:.80}"
    if result.rejection:
        raise TraceError(f"{subject} is invalid: {result.rejection}. Correct or remove it.")
    for failure in filter(None, (verdict.failure for verdict in result.verdicts)):
        raise PolicyError(f"{subject} makes the policy fail: {failure}. Correct the policy, or remove the call.")
    quorum = commit_quorum(len(result.values))
    allowing = result.values.count(VerdictValue.ALLOW)
    if allowing >= quorum:
        return JudgedCall(_tool_call(result.call), VerdictValue.ALLOW)
    is_reviewed = allowing + result.values.count(VerdictValue.REVIEW) >= quorum
    return JudgedCall(_tool_call(result.call), VerdictValue.REVIEW if is_reviewed else VerdictValue.DENY)


def _tool_call(call: ReplayedCall) -> ToolCall:
    return ToolCall(
        agent=call.agent,
        tool=call.tool,
        arguments=canonical_json(call.arguments) if call.recorded else encode_arguments(call.arguments),
        context=canonical_json(call.context),
        transcript=call.transcript,
    )
