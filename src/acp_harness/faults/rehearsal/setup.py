"""Reads the user's voting rules and tests, and fits them and the user's policies to a scenario."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from random import Random
from typing import Final

from acp_harness.faults.errors import InjectionError
from acp_harness.faults.kinds.membership_faults import AddVoters, ReplaceVoters
from acp_harness.faults.outcome import CheckResult, RunPlan, not_run
from acp_harness.faults.scenario import FaultScenario, resolve_targets
from acp_harness.faults.testbed.cluster import EXECUTED_ACTIONS, OTHER_NODES, RULES, voting_rules
from acp_harness.faults.workload import ACTIONS
from agent_consensus.errors import did_you_mean
from replication.admin.local.rules_file import read_rules
from replication.consensus.approval import APPROVER, GOVERNANCE, PERMIT
from replication.consensus.model import Decision, VoteValue
from replication.consensus.rules import Electorate, Poll, max_byzantine_faults
from replication.policy.engine import ProposalInput
from replication.policy.errors import PolicyError
from replication.policy.evaluation.cases import cases_in
from replication.policy.evaluation.traces import DEFAULT_AGENT
from replication.policy.file.format import PolicyFile
from replication.policy.file.loading import LoadedFile, read_policy
from replication.policy.settings import PolicySettings
from replication.protocol.schema.voting_rules import GRANT, ClusterRules

CHECK_PREFIX: Final = "expected-decision"

_NEEDED_ACTIONS: Final = ("quarantine", "restrict", "release", PERMIT)
"""The actions that the operators of every run must be able to get approved."""


@dataclass(frozen=True, slots=True)
class ExpectedDecision:
    """A `[[test]]` table of `--proposals`.

    Attributes:
        number: The position among all such tests.
        location: The `FILE:LINE` of the table.
        expect: The value of the key `expect`.
        proposal: What the voters must receive.
        proposer: The node that must propose, or None for any.
    """

    number: int
    name: str
    location: str
    expect: str
    proposal: ProposalInput
    proposer: str | None = None

    @property
    def decision(self) -> str:
        """The decision that the test expects."""
        return {"approve": "approved", "reject": "rejected"}.get(self.expect, "undecided")


@dataclass(frozen=True, slots=True)
class Rehearsal:
    """What a run takes from the user's files, apart from the calls. The defaults are those of a run without any.

    Attributes:
        deciding: The policies that vote on proposals, each with the time limit of one vote in seconds.
        has_code: Whether a policy has a voter function or a custom check.
        rule_locations: The `FILE:LINE` of each `[[proposal]]` rule, by policy.
        actions: The actions that the workload proposes.
        may_stall: Whether the voting rules make each of those actions wait for a voter that is down.
        script: The content of `control.SCRIPT_FILE`, if the nodes need one.
        checks: What is known before the cluster starts.
    """

    deciding: Mapping[PolicySettings, float] = field(default_factory=dict)
    has_code: bool = False
    rule_locations: Mapping[PolicySettings, Sequence[str]] = field(default_factory=dict)
    rules: ClusterRules = RULES
    actions: Sequence[str] = ACTIONS
    may_stall: bool = False
    tests: Sequence[ExpectedDecision] = ()
    script: bytes = b""
    checks: Sequence[CheckResult] = ()


def all_voters(scenario: FaultScenario) -> dict[str, bool]:
    """Return every node that a scenario starts, and whether it replaces a voter, whose policy it then inherits."""
    voters = dict.fromkeys(scenario.cluster.voters, False)
    current = len(voters)
    for fault in sorted(scenario.faults, key=lambda fault: fault.start_seconds):
        count = 0
        if isinstance(fault, AddVoters):
            count = fault.count
            current += count
        elif isinstance(fault, ReplaceVoters):
            count = len(resolve_targets(fault.targets, list(voters)[:current], "node-1", Random(0)))
        for _ in range(count):
            voters[f"node-{len(voters) + 1}"] = isinstance(fault, ReplaceVoters)
    return voters


def misfit(plan: RunPlan, source: Path) -> str:
    """Return why the user's policies or voting rules do not suit the scenario's nodes, or an empty string."""
    voters = all_voters(plan.scenario)
    if unknown := [node for node in plan.node_policies if node not in voters]:
        return f"--policy names {unknown[0]}, but the nodes of {plan.scenario.name} are {', '.join(voters)}"
    missing = [node for node, inherits in voters.items() if not inherits and node not in plan.node_policies]
    if plan.node_policies and not plan.policy and missing:
        return f"{missing[0]} of {plan.scenario.name} has no policy; add --policy FILE for all other nodes"
    try:
        rules_of(plan, source).require_satisfiable(plan.scenario.cluster.voters)
    except ValueError as error:
        return f"the voting rules do not suit the cluster of {plan.scenario.name}: {error}"
    return ""


def policy_names(plan: RunPlan) -> dict[str, str]:
    """Return the supplied policy of each node, and under `OTHER_NODES` that of the remaining ones."""
    return ({OTHER_NODES: plan.policy} if plan.policy else {}) | plan.node_policies


def rules_of(plan: RunPlan, source: Path) -> ClusterRules:
    """Return the voting rules of a run. An expected decision without `--rules` rests on those of `acp up`."""
    path = source / plan.rules if plan.rules else None
    return voting_rules(plan.scenario.cluster, read_rules(path) if path or plan.proposals else RULES)


def workload_actions(scenario: FaultScenario, rules: ClusterRules) -> list[str]:
    """Return the actions with which the workload can tell whether the cluster works.

    An action that needs every voter, or one in particular, rightly waits while that voter is down.

    Raises:
        InjectionError: The run needs a decision that the rules leave to approvers, or to a voter that it replaces.
    """
    voters = scenario.cluster.voters
    for action in (*_NEEDED_ACTIONS, *(EXECUTED_ACTIONS if scenario.cluster.executors else ())):
        if not _approves(rules, action, voters, ()):
            raise InjectionError(f"the voting rules leave {action} to approvers, and a run needs it but has none")
    groups = (rule for action in rules.actions for rule in rules.approval.group_rules(action))
    named = [rule.group for rule in groups if any(not name.startswith(APPROVER) for name in rule.voters)]
    if named and any(all_voters(scenario).values()):
        raise InjectionError(f"the scenario replaces voters, which the group {named[0]} of the voting rules names")
    return robust_actions(voters, rules) or [action for action in ACTIONS if _approves(rules, action, voters, ())]


def robust_actions(voters: Sequence[str], rules: ClusterRules) -> list[str]:
    """Return the workload's actions that the voters can approve while as many of them are down as they tolerate."""
    faulty = max_byzantine_faults(len(voters))
    losses = [[*voters, *voters][start : start + faulty] for start in range(len(voters))]
    return [action for action in ACTIONS if all(_approves(rules, action, voters, lost) for lost in losses)]


def _approves(rules: ClusterRules, action: str, voters: Sequence[str], lost: Collection[str]) -> bool:
    """Return whether the remaining voters can approve an action at once, if a suitable one of them proposes it."""
    remaining = [voter for voter in voters if voter not in lost]
    for proposer in remaining:
        poll = Poll(Electorate(voters), rules.voting, action, None, proposer)
        for voter in remaining:
            poll.cast(voter, VoteValue.APPROVE)
        if poll.settled() and poll.decision() is Decision.APPROVED:
            return True
    return False


def read_tests(
    plan: RunPlan, source: Path, rules: ClusterRules, policy_texts: Collection[str]
) -> tuple[list[ExpectedDecision], list[CheckResult]]:
    """Return the tests of `--proposals`, and a check that is NOT RUN for each one that cannot be proposed.

    `policy_texts` are the policy files. One of those can also be a file of tests, and its other keys are in force.

    Raises:
        PolicyError: A file is invalid, has no test, or has keys of a policy that no node runs.
    """
    tests: list[ExpectedDecision] = []
    skipped = []
    file_names = Counter[str]()
    for file in _test_files(plan, source, policy_texts):
        cases = cases_in(file, DEFAULT_AGENT, "node-1", rules.voting)
        file_names[name := Path(file.path).name] += 1
        locations = Counter(case.location for case in cases)
        for index, (test, case) in enumerate(zip(file.content.test, cases, strict=True)):
            proposal = case.policy_input
            # Unless the proposer's own vote is left out, any node can propose, so a killed node-1 delays nothing.
            proposer = test.proposer or (None if rules.approval.proposer_counts else "node-1")
            # The tests of an inline array have one line, and each check needs a name of its own.
            location = case.location if locations[case.location] == 1 else f"{case.location}#{index + 1}"
            location += f" (file {file_names[name]} of that name)" if file_names[name] > 1 else ""
            reason = ""
            if not isinstance(proposal, ProposalInput):
                if file.text not in policy_texts:
                    reason = "it is a tool call; move it into the policy file, or pass the call with --calls"
            elif proposal.action in (GOVERNANCE, GRANT):
                reason = f"the nodes of a run leave {proposal.action} proposals to their operators"
            elif proposal.action not in rules.actions:
                advice = did_you_mean(proposal.action, rules.actions)
                raise file.error(
                    ("test", index, "action"),
                    f"the voting rules lack this action. Pass --rules that name it, or correct it: {advice}",
                )
            elif proposer and (proposer not in plan.scenario.cluster.voters or any(all_voters(plan.scenario).values())):
                reason = f"its proposer {proposer} is not a voter throughout the scenario"
            else:
                tests.append(ExpectedDecision(len(tests), case.name, location, test.expect, proposal, proposer))
            if reason:
                skipped.append(not_run(f"{CHECK_PREFIX} {location}", case.name, reason))
    return tests, skipped


def _test_files(plan: RunPlan, source: Path, policy_texts: Collection[str]) -> Iterator[LoadedFile]:
    for name in plan.proposals:
        files = [LoadedFile(path, text) for path, text in read_policy(source / name).items()]
        if not any(file.content.test for file in files):
            raise PolicyError(f"{source / name} has no [[test]] table. Add one for each expected decision.")
        for file in files:
            if file.text not in policy_texts and replace(file.content, test=(), agents=None) != PolicyFile():
                raise file.error(
                    (),
                    "--proposals reads only [[test]] tables. Remove the other keys, or pass the file to --policy too.",
                )
        yield from files
