"""The `acp policy test` command, which evaluates a policy without casting votes."""

from __future__ import annotations

import time
from collections import defaultdict, deque
from pathlib import Path
from typing import Annotated, Any

import msgspec
import typer
from msgspec.structs import replace

from replication._util.plural import pluralize
from replication.api.messages import ProposalInfo
from replication.cli.agents.incidents import EXAMPLES, IncidentCase, load_incidents
from replication.cli.common.main import ExitCode
from replication.cli.common.options import ConnectionOptions, entered_connection_options, reject_options, voter_ids
from replication.cli.common.output import CommandResult, table
from replication.client import Client
from replication.consensus.holds import RELEASE, STATUS_ACTIONS
from replication.consensus.rules import VotingRules
from replication.errors import CallerError, OperatorError
from replication.node.setup.config import read_config
from replication.node.setup.directory import NodeDirectory
from replication.policy import engine as policies
from replication.policy.cel import has_unconverted_arithmetic
from replication.policy.dry_run import NO_VOTE, DryRunCase, DryRunResult, dry_run_policy
from replication.policy.settings import PolicyKind, PolicySettings
from replication.policy.worker import EVALUATION_TIMEOUT_SECONDS, policy_evaluator
from replication.schema.voting_rules import ClusterRules
from replication.ui.text.holds import holds_ended_when_proposed
from replication.verify.genesis_file import load_genesis

DEFAULT_LAST = 100

DEFAULT_VOTER_ID = "voter"
"""The voter ID that the policy receives if neither --voter nor --node-dir is specified."""


def run_policy_test(
    options: ConnectionOptions,
    ctx: typer.Context,
    incidents: Annotated[
        list[Path] | None,
        typer.Argument(metavar="INCIDENTS", help="Incident files with one JSON object per line. Use - for stdin."),
    ] = None,
    file: Annotated[Path | None, "CEL policy file (TOML) to test."] = None,
    monitor: Annotated[Path | None, typer.Option(help="Monitor file (TOML) to test.", metavar="FILE")] = None,
    entry: Annotated[
        str | None, typer.Option(help="Entry point of the Python policy to test.", metavar="MODULE:CALLABLE")
    ] = None,
    voter: Annotated[
        str | None,
        typer.Option(
            help="Evaluate the policy as this voter. Default: the voter of --node-dir.",
            metavar="ID",
            autocompletion=voter_ids,
        ),
    ] = None,
    examples: Annotated[bool, "Include the built-in example incidents."] = False,
    from_cluster: Annotated[bool, "Include the cluster's past proposals."] = False,
    last: Annotated[
        int | None,
        typer.Option(
            help="Number of recent proposals to include with --from-cluster. Default: 100.", min=1, max=10_000
        ),
    ] = None,
    policy_timeout: Annotated[
        float | None,
        typer.Option(
            help=(
                "Timeout in seconds for a Python policy or the monitor, per incident. Default: "
                f"{EVALUATION_TIMEOUT_SECONDS:g}, the same timeout that nodes use."
            ),
            min=0.1,
        ),
    ] = None,
    strict: Annotated[bool, "Fail if a rule cannot be evaluated."] = False,
) -> CommandResult:
    """Evaluate a policy against example incidents or past proposals.

    Select the policy with --monitor, --file, --entry or --node-dir. The output shows the policy's vote on each incident
    and lists the rules that decided no incident. With --from-cluster, it also shows the cluster's decision and the
    actual vote of --voter, with differences first.

    An incident with the action `permit` is a tool call. It can have a conversation under `messages`, in the OpenAI chat
    format. The vote `none` sends a call to review.

    An incident can specify its expected vote. The command exits with code 7 if a vote differs from the expected vote,
    and with code 8 if the policy cannot be loaded.

    The policy variable `released_holds` is read from the incident. With --from-cluster, it is derived from earlier
    proposals.

    Examples:
        acp policy test incidents.jsonl --file policy.toml
        acp policy test calls.jsonl --monitor cluster/monitor.toml
        acp policy test --entry my_policy:decide --examples
        acp policy test --file policy.toml --from-cluster --voter node-1
    """
    node_dir = options.node_dir if file is None and monitor is None and entry is None else None
    if sum(item is not None for item in (file, monitor, entry, node_dir)) != 1:
        raise CallerError(
            "Specify the policy with exactly one of --monitor FILE, --file FILE, --entry MODULE:CALLABLE and "
            "--node-dir DIR."
        )
    if not (incidents or examples or from_cluster):
        raise CallerError("No incidents were specified. Pass an incident file, --examples or --from-cluster.")
    if not from_cluster:
        unused = entered_connection_options(ctx)
        if node_dir is not None:
            unused.pop("node_dir", None)
        reject_options("only --from-cluster contacts the cluster", last=last, **unused)
    settings, owner, voting = _load_policy(file, monitor, entry, node_dir)
    name = voter or owner or DEFAULT_VOTER_ID
    with policy_evaluator(settings, node_dir or Path(), policy_timeout or EVALUATION_TIMEOUT_SECONDS) as (
        evaluate,
        rules,
    ):
        loaded = [incident for path in incidents or () for incident in load_incidents(path)]
        if examples:  # the expected votes in the examples apply only to the policies of the project's tests
            loaded += [replace(example, votes={}) for example in load_incidents(EXAMPLES / "incidents.jsonl")]
        cases = [_case_from_incident(incident, name, voting) for incident in loaded]
        if from_cluster:
            with options.open() as client:
                cases += _cases_from_cluster(client, last or DEFAULT_LAST, name, named=bool(voter or owner))
        dry_run = dry_run_policy(evaluate, cases, rules)
    items = [
        _result_document(result, has_rules=settings.kind == PolicyKind.CEL and bool(rules))
        for result in dry_run.results
    ]
    unused_rules = [{"rule": number, "when": rules[number - 1].strip()} for number in dry_run.unused]
    unconverted = [
        {"rule": number, "when": when.strip()}
        for number, when in enumerate(rules, 1)
        if has_unconverted_arithmetic(when)
    ]
    expected = sum(item["expected"] is not None for item in items)
    columns = ("incident", "vote", "rule", "reason", "expected", "voted", "decided", "")
    return CommandResult(
        {
            "voter": name,
            "incidents": items,
            "unused_rules": unused_rules,
            "unconverted_arithmetic": unconverted,
            "unexpected": dry_run.unexpected,
            "differing": dry_run.differing,
            "failed": dry_run.failed,
        },
        table("", columns, map(_row, dry_run.results, items)),
        table("Unused rules", (">rule", "when"), [tuple(rule.values()) for rule in unused_rules]),
        table(
            (
                "Rules with arithmetic on unconverted numbers (1.0 arrives as the integer 1, so wrap each number "
                "in double(...))"
            ),
            (">rule", "when"),
            [tuple(rule.values()) for rule in unconverted],
        ),
        messages=(
            f"{pluralize(len(items), 'incident')}; {expected - dry_run.unexpected} of {expected} expectations "
            f"met, {pluralize(dry_run.differing, 'difference')}, {dry_run.failed} with errors, "
            f"{pluralize(len(unused_rules), 'rule')} unused."
        ),
        code=ExitCode.VERIFICATION if dry_run.unexpected or (strict and dry_run.failed) else ExitCode.OK,
    )


def _load_policy(
    file: Path | None, monitor: Path | None, entry: str | None, node_dir: Path | None
) -> tuple[PolicySettings, str, VotingRules]:
    """Return the policy settings, the voter ID and the voting rules for a test.

    The voter ID is empty if no node directory is given.

    Raises:
        OperatorError: The node directory is invalid, or its policy cannot be evaluated offline.
    """
    if monitor is not None:
        return PolicySettings(PolicyKind.MONITOR, file=str(monitor)), "", ClusterRules().voting
    if node_dir is None:
        chosen = (
            PolicySettings(PolicyKind.PYTHON, entry=entry) if entry else PolicySettings(PolicyKind.CEL, file=str(file))
        )
        return chosen, "", ClusterRules().voting
    files = NodeDirectory(node_dir)
    config = read_config(files.config)
    if not config.policy.runs_in_worker:
        raise OperatorError(
            f"{files.config}: {config.id} uses the {config.policy.kind} policy, which relies on human votes "
            "and cannot be tested. Specify --monitor, --file or --entry."
        )
    return config.policy, config.id, load_genesis(files.genesis).epoch.voting


def _case_from_incident(incident: IncidentCase, voter: str, voting: VotingRules) -> DryRunCase:
    """Convert an incident to a test case for `voter`, including the expected vote if the incident specifies one."""
    policy_input = policies.PolicyInput(
        proposer=incident.proposer,
        action=incident.action,
        target=incident.target,
        evidence=incident.evidence,
        critical=voting.is_critical(incident.action, incident.target),
        window_ms=incident.window_ms,
        expiry_ms=incident.expiry_ms,
        created_ms=time.time_ns() // 1_000_000,
        voter=voter,
        released_holds=[{"deny": [], "review": [], **hold} for hold in incident.ends],
        restriction={"deny": incident.deny, "review": incident.review},
        transcript=incident.transcript,
    )
    expected = incident.expect if isinstance(incident.expect, str) else None
    return DryRunCase(incident.name, policy_input, expected=incident.votes.get(voter, expected))


def _cases_from_cluster(client: Client, last: int, voter: str, *, named: bool) -> list[DryRunCase]:
    """Convert the cluster's most recent proposals to test cases.

    If `named` is true and the cluster has no such voter, the request fails with `NotFoundError`.
    """
    if named:
        next(iter(client.history(voter)), None)
    newest = deque[str](maxlen=last)
    by_target = defaultdict[str, list[ProposalInfo]](list)
    for listed in client.list_proposals():
        newest.append(listed.id)
        if listed.action in STATUS_ACTIONS:
            by_target[listed.target].append(listed)
    proposals = [client.get_proposal(id) for id in newest]
    for index, proposal in enumerate(proposals):
        if proposal.action == RELEASE:
            ends = holds_ended_when_proposed(proposal, by_target[proposal.target])
            proposals[index] = msgspec.structs.replace(proposal, ends=tuple(ends))
    has_genesis = client.config.genesis is not None
    voting = client.epoch().voting if has_genesis else ClusterRules().voting
    return [
        _case_from_proposal(proposal, voter, voting, named=named)
        for proposal in proposals
        if proposal.evidence is not None
    ]


def _case_from_proposal(proposal: ProposalInfo, voter: str, voting: VotingRules, *, named: bool) -> DryRunCase:
    """Convert a proposal to a test case for `voter`.

    A decided proposal takes its critical flag from its tally, because the voting rules may have changed since the
    decision.
    """
    vote = proposal.vote_of(voter)
    tally = proposal.tally
    incident = policies.PolicyInput(
        proposer=proposal.proposer_id,
        action=proposal.action,
        target=proposal.target,
        evidence=proposal.evidence or {},
        critical=tally.is_critical if tally else voting.is_critical(proposal.action, proposal.target),
        window_ms=proposal.closes_ms and proposal.closes_ms - proposal.created_ms,
        expiry_ms=proposal.expires_ms and proposal.expires_ms - proposal.created_ms,
        created_ms=proposal.created_ms,
        voter=voter,
        released_holds=[
            policies.released_hold(hold.proposal_id, hold.action, hold.pending, hold.restriction)
            for hold in proposal.ends
        ],
        restriction=policies.tool_patterns(proposal.restriction),
    )
    voted = None if not named else NO_VOTE if vote is None else vote.value.value
    return DryRunCase(proposal.id, incident, voted=voted, decision=proposal.decision.value)


def _result_document(result: DryRunResult, *, has_rules: bool) -> dict[str, Any]:
    """Convert a test result to a JSON object.

    The ``rule`` key is the number of the deciding rule, "default", or None.
    """
    case = result.case
    evaluation = result.evaluation
    return {
        "name": case.name,
        "action": case.policy_input.action,
        "target": case.policy_input.target,
        "vote": result.vote,
        "rule": evaluation.rule or ("default" if has_rules and evaluation.result is not None else None),
        "reason": evaluation.result.reason if evaluation.result else evaluation.cause if evaluation.checks else "",
        "checks": evaluation.checks,
        "problems": [
            {"rule": diagnostic.rule, "message": diagnostic.message, "missing_key": diagnostic.missing}
            for diagnostic in evaluation.diagnostics
        ],
        "expected": case.expected,
        "unexpected": result.is_unexpected,
        "voted": case.voted,
        "decided": case.decision,
        "differs": result.differs,
    }


def _row(result: DryRunResult, item: dict[str, Any]) -> tuple[object, ...]:
    mark = "UNEXPECTED" if result.is_unexpected else "differs" if result.differs else ""
    incident = [item["name"], f"{item['action']} {item['target']}".strip()]
    reasons = [*filter(None, [item["reason"]]), *map(str, result.errors)]
    return incident, item["vote"], item["rule"], reasons, item["expected"], item["voted"], item["decided"], mark
