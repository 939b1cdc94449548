"""The `acp policy test` command, which shows how a policy would vote before any voter uses it.

Each input to the policy is a `Case`. It comes from a `[[test]]` table, which states the expected answer, or with
--from-cluster from a past proposal. A case *fails* if the answer is not the expected one, which fails the command. It
*differs* if the answer departs from what happened in the cluster, which is only reported.
"""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Annotated, Any, NamedTuple

import msgspec
import typer

from replication._util.plural import pluralize
from replication.admin.doctor.policy_status import describe_new_limits
from replication.admin.local.copied_files import CopiedFiles
from replication.admin.local.evaluated_voters import node_voter, policy_voters
from replication.api.client import Client
from replication.api.messages.voting import ProposalInfo
from replication.cli.common.completion import voter_ids
from replication.cli.common.connection import ConnectionOptions, entered_connection_options
from replication.cli.common.host_service import NODE_USER, switch_to_service
from replication.cli.common.main import ExitCode
from replication.cli.common.options import reject_options
from replication.cli.common.output import CommandResult, table
from replication.consensus.holds import STATUS_ACTIONS
from replication.consensus.rules import VotingRules
from replication.errors import CallerError, OperatorError
from replication.node.setup.directory import NodeDirectory
from replication.policy import engine as policies
from replication.policy.cel import has_unconverted_arithmetic
from replication.policy.evaluation.cases import Case, cases_in, read_without_pins
from replication.policy.evaluation.voters import EvaluatedVoter, default_agent
from replication.policy.file.loading import LoadedFile, read_policy
from replication.policy.file.proposal_rules import ProposalRules
from replication.policy.file.tool_rules import compile_rules
from replication.policy.limits import Limits
from replication.policy.result import Answer, Evaluation
from replication.policy.worker import policy_evaluator
from replication.protocol.schema.kinds import ProposalKind
from replication.protocol.schema.secrets import map_texts, mask_text
from replication.protocol.schema.voting_rules import ClusterRules
from replication.protocol.verify.genesis_file import known_epochs, load_genesis
from replication.ui.text.findings import describe_finding
from replication.ui.text.holds import holds_ended_when_proposed

DEFAULT_LAST = 100

DEFAULT_VOTER_ID = "voter"
"""The voter ID that the policy receives if neither --voter nor --node-dir is specified."""


class _TestResult(NamedTuple):
    case: Case
    evaluation: Evaluation
    has_failed: bool
    differs: bool


class _RuleCoverage(NamedTuple):
    location: str
    when: str


def run_policy_test(
    options: ConnectionOptions,
    ctx: typer.Context,
    path: Annotated[
        Path | None,
        typer.Argument(
            metavar="PATH", help="Policy file, directory of policy files, voter's Python file, or file of tests."
        ),
    ] = None,
    policy: Annotated[
        str | None,
        typer.Option(
            help="Policy to test instead of PATH: a policy file, a directory or a voter's Python file.", metavar="PATH"
        ),
    ] = None,
    voter: Annotated[
        str | None,
        typer.Option(
            help="Evaluate the policy as this voter. Default: the voter of --node-dir.",
            metavar="ID",
            autocompletion=voter_ids,
        ),
    ] = None,
    from_cluster: Annotated[bool, "Include the cluster's past proposals."] = False,
    last: Annotated[
        int | None,
        typer.Option(
            help="Number of recent proposals to include with --from-cluster. Default: 100.", min=1, max=10_000
        ),
    ] = None,
) -> CommandResult:
    """Run a policy's tests, or try the policy on past proposals.

    A test is a `[[test]]` table with a tool call or a proposal, and the expected answer. The command runs the tests in
    PATH and in the policy's files. The policy is PATH itself, unless --policy or --node-dir selects another. The output
    has the findings of each failed test, and the rules that no test matched.

    Only --from-cluster needs a cluster. It adds the past proposals other than tool calls, and compares the policy's
    vote with the cluster's decision or with the actual vote of --voter. It also names the limits that a reload would
    start from zero.

    The command exits with code 7 if a test fails, and with code 8 if a file is invalid.

    Examples:
        acp policy test policy.toml
        acp policy test tests.toml --policy my_voter.py
        acp policy test tests.toml --node-dir cluster/node-1
        acp policy test policy.toml --from-cluster --voter node-1
    """
    entered = entered_connection_options(ctx)
    # Without --policy, --node-dir selects the policy, so take it out of the connection options that are rejected below.
    typed_node_dir = entered.pop("node_dir", None) if policy is None else None
    # Test a node's policy only without --policy, and only if the user typed --node-dir or gave no PATH. A node
    # directory that comes from the environment must not replace the policy in PATH.
    node_dir = options.node_dir if typed_node_dir or (policy is None and path is None) else None
    if not (path or policy or node_dir):
        # If this host runs an installed node, the call does not return: it restarts the command with that node's
        # directory, or raises an error that says what is missing, such as sudo.
        switch_to_service(NODE_USER)
        raise CallerError("No policy was specified. Pass a policy file, --policy PATH or --node-dir DIR.")
    if not from_cluster:
        reject_options("only --from-cluster contacts the cluster", last=last, **entered)
    with TemporaryDirectory(prefix="acp-test-") as scratch:
        tested, voting = _select_voter(policy or str(path), node_dir, Path(scratch, "node"))
        name = voter or (tested.name if node_dir else DEFAULT_VOTER_ID)
        files = [*tested.policy_set.files, *_test_files(path if policy or node_dir else None)]
        cases = [case for file in files for case in cases_in(file, default_agent([tested]), name, voting)]
        new_limits = []
        if from_cluster:
            with options.open() as client:
                counted = {usage.id for usage in client.limits()}
                new_limits = [limit.name for limit in Limits(tested.policy_set).enforced if limit.id not in counted]
                cases += _cases_from_cluster(client, last or DEFAULT_LAST, name, named=bool(voter or node_dir))
        results = _evaluate(tested, cases)
    rules = [rule for file in tested.policy_set.files for rule in _rules_in(file)]
    return _report(name, results, rules, new_limits, CopiedFiles.of(tested.source))


def _select_voter(policy: str, node_dir: Path | None, scratch_dir: Path) -> tuple[EvaluatedVoter, VotingRules]:
    scratch_dir.mkdir()
    tested = node_voter(node_dir) if node_dir else policy_voters([policy], scratch_dir)[0]
    if not tested.settings.runs_in_worker:
        raise OperatorError("A manual policy relies on human votes and cannot be tested. Specify --policy PATH.")
    epoch = known_epochs(load_genesis(NodeDirectory(node_dir).genesis)).latest if node_dir else None
    return tested, (epoch or ClusterRules()).voting


def _test_files(path: Path | None) -> list[LoadedFile]:
    """Read the files that supply only tests, because another option selects the policy."""
    if path is None:
        return []
    files = [LoadedFile(name, text) for name, text in read_policy(path).items()]
    if not any(file.content.test for file in files):
        raise OperatorError(f"{path} has no [[test]] table. Add one, or use --policy {path} if it is the policy.")
    return files


def _evaluate(voter: EvaluatedVoter, cases: Sequence[Case]) -> list[_TestResult]:
    """Evaluate the cases in a worker process, as a node does. The failures come first, and then the differences."""
    results = []
    with (
        voter.as_on_a_node() as settings,
        policy_evaluator(settings, voter.node_dir, voter.timeout_seconds, read_without_pins) as evaluate,
    ):
        for case in cases:
            evaluation = case.with_limits(voter.policy_set, evaluate(case.policy_input))
            results.append(
                _TestResult(case, evaluation, case.fails_with(evaluation.answer), case.differs_from(evaluation.answer))
            )
    return sorted(results, key=lambda result: (not result.has_failed, not result.differs))


def _rules_in(file: LoadedFile) -> Iterator[_RuleCoverage]:
    for rule in compile_rules(file):
        yield _RuleCoverage(rule.location, rule.when.source.strip())
    for location, when in ProposalRules(file).conditions:
        yield _RuleCoverage(location, when.source.strip())


def _cases_from_cluster(client: Client, last: int, voter: str, *, named: bool) -> list[Case]:
    """Convert the cluster's most recent proposals to test cases.

    If `named` is true and the cluster has no such voter, the request fails with `NotFoundError`.
    """
    if named:
        next(iter(client.history(voter)), None)  # Only the error matters.
    newest = deque[str](maxlen=last)
    decided_ms: dict[str, int] = {}
    by_target = defaultdict[str, list[ProposalInfo]](list)
    for listed in client.list_proposals():
        if listed.kind is not ProposalKind.CALL:  # The audit log lacks the conversation of a tool call.
            newest.append(listed.id)
        if listed.action in STATUS_ACTIONS:
            by_target[listed.target].append(listed)
            decided_ms[listed.id] = listed.decided_ms
    proposals = [client.get_proposal(id) for id in newest]
    for index, proposal in enumerate(proposals):
        # The policy must see the holds that the release would have ended at the time.
        if proposal.kind is ProposalKind.RELEASE:
            ends = holds_ended_when_proposed(proposal, by_target[proposal.target])
            proposals[index] = msgspec.structs.replace(proposal, ends=tuple(ends))
    voting = client.epoch().voting
    return [
        _case_from_proposal(proposal, voter, voting, decided_ms, named=named)
        for proposal in proposals
        if proposal.evidence is not None
    ]


def _case_from_proposal(
    proposal: ProposalInfo, voter: str, voting: VotingRules, decided_ms: Mapping[str, int], *, named: bool
) -> Case:
    """Convert a proposal to a test case for `voter`. `decided_ms` has the time of each hold's approval, by ID.

    A decided proposal takes its critical flag from its tally, because the voting rules may have changed since the
    decision.
    """
    vote = proposal.vote_of(voter)
    tally = proposal.tally
    policy_input = policies.ProposalInput(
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
            policies.released_hold(
                hold.proposal_id,
                hold.action,
                hold.pending,
                hold.restriction,
                proposal.created_ms - decided_ms[hold.proposal_id],
            )
            for hold in proposal.ends
        ],
        restriction=policies.tool_patterns(proposal.restriction),
    )
    voted = Answer.NONE.value if vote is None else vote.value.value
    return Case(
        f"{proposal.action} {proposal.target}".strip(),
        proposal.id,
        policy_input,
        voted=voted if named else None,
        decided=proposal.decision.value,
    )


def _report(
    voter: str,
    results: Sequence[_TestResult],
    rules: Sequence[_RuleCoverage],
    new_limits: Sequence[str],
    files: CopiedFiles,
) -> CommandResult:
    unused = [rule for rule in rules if not any(rule.location in result.evaluation.rules for result in results)]
    unconverted = [rule for rule in rules if has_unconverted_arithmetic(rule.when)]
    failed = sum(result.has_failed for result in results)
    differing = sum(result.differs for result in results)
    document = {
        "voter": voter,
        "tests": [_result_document(result) for result in results],
        "unused_rules": [{"rule": rule.location, "when": rule.when} for rule in unused],
        "unconverted_arithmetic": [{"rule": rule.location, "when": rule.when} for rule in unconverted],
        "new_limits": new_limits,
        "failed": failed,
        "differing": differing,
        **asdict(files),
    }
    summary = f"{len(results) - failed} of {pluralize(len(results), 'test')} passed."
    if differing:
        summary += f" Found {pluralize(differing, 'difference')} from the past."
    return CommandResult(
        map_texts(document, mask_text),
        table("Tests", ("result", "test", "answer", "details"), map(_row, results)),
        table("Rules that no test matched", ("rule", "when"), unused),
        table(
            "Rules with arithmetic on unconverted numbers (1.0 arrives as 1, so wrap each number in double(...))",
            ("rule", "when"),
            unconverted,
        ),
        messages=[
            *files.describe(),
            summary if results else "The policy loads, and has no tests. To add one, write a [[test]] table.",
            *describe_new_limits(new_limits),
        ],
        code=ExitCode.VERIFICATION if failed else ExitCode.OK,
    )


def _result_document(result: _TestResult) -> dict[str, Any]:
    case = result.case
    evaluation = result.evaluation
    return {
        "name": case.name,
        "location": case.location,
        "answer": evaluation.answer.value,
        "reason": evaluation.reason,
        "confirmable": evaluation.is_confirmable,
        "findings": [asdict(finding) for finding in evaluation.findings],
        "rules": list(evaluation.rules),
        "problems": [
            {"rule": diagnostic.rule, "message": diagnostic.message, "missing_key": diagnostic.missing}
            for diagnostic in evaluation.diagnostics
        ],
        "expected": case.expected,
        "failed": result.has_failed,
        "voted": case.voted,
        "decided": case.decided,
        "differs": result.differs,
    }


def _row(result: _TestResult) -> tuple[object, ...]:
    case = result.case
    evaluation = result.evaluation
    details = []
    if result.has_failed or case.expected is None:
        known = {"expected": case.expected, "voted": case.voted, "decided": case.decided}
        details.append(f"{case.location}: {', '.join(f'{key} {value}' for key, value in known.items() if value)}")
        if not evaluation.findings or evaluation.answer in (Answer.INVALID, Answer.ERROR):
            details.append(evaluation.reason)
        details += map(describe_finding, evaluation.findings)
    details += map(str, evaluation.errors)
    mark = "FAILED" if result.has_failed else "differs" if result.differs else "ok"
    details.append("the user can confirm the call" if evaluation.is_confirmable else "")
    return mark, mask_text(case.name), evaluation.answer.value, [mask_text(text) for text in details if text]
