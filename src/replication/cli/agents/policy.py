"""The `acp policy test` command, which shows how a policy would vote before any voter uses it.

Each input to the policy is a `Case`. It comes from a `[[test]]` table, which states the expected answer, or with
--from-cluster from a past proposal. A case *fails* if the answer is not the expected one, which fails the command. It
*differs* if the answer departs from what happened in the cluster, which is only reported. `past_proposals` finds the
decisions that such differences would change.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import asdict, replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Annotated, Any, NamedTuple, cast

import typer
from msgspec import structs

from replication._util.grouping import group_by_key
from replication._util.plural import pluralize
from replication._util.times import host_time_ms, parse_time_range
from replication.admin.doctor.policy_status import describe_new_limits
from replication.admin.local.copied_files import CopiedFiles
from replication.admin.local.evaluated_voters import node_voter, policy_voters
from replication.cli.common.completion import voter_ids
from replication.cli.common.connection import ConnectionOptions, entered_connection_options
from replication.cli.common.host_service import NODE_USER, switch_to_service
from replication.cli.common.main import ExitCode
from replication.cli.common.options import reject_options
from replication.cli.common.output import CommandResult, table
from replication.consensus.rules import VotingRules
from replication.errors import CallerError, OperatorError
from replication.history.selection import ProposalFilter
from replication.node.setup.directory import NodeDirectory
from replication.policy.cel import has_unconverted_arithmetic
from replication.policy.errors import DECLARE_FILES, UNDECLARED
from replication.policy.evaluation.cases import Case, cases_in, read_without_pins
from replication.policy.evaluation.voters import EvaluatedVoter, default_agent
from replication.policy.file.loading import LoadedFile, read_policy
from replication.policy.file.proposal_rules import ProposalRules
from replication.policy.file.tool_rules import compile_rules
from replication.policy.limits import Limits
from replication.policy.result import Answer, Evaluation
from replication.policy.worker import policy_evaluator
from replication.protocol.schema.masks import map_texts, mask_text
from replication.protocol.schema.voting_rules import ClusterRules
from replication.protocol.verify.genesis_file import known_epochs, load_genesis
from replication.ui.text.findings import describe_finding

if TYPE_CHECKING:
    from replication.cli.agents.past_proposals import PastProposals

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
            help="Number of recent proposals to include with --from-cluster. Default: 100, or all of a period.",
            min=1,
            max=10_000,
        ),
    ] = None,
    since: Annotated[
        str | None,
        "With --from-cluster: start of the period, as an age such as 7d or YYYY-MM-DD[THH:MM:SS] in UTC.",
        "TIME",
    ] = None,
    until: Annotated[
        str | None, "With --from-cluster: end of the period. A date includes that whole day.", "TIME"
    ] = None,
    fail_on_change: Annotated[bool, "With --from-cluster: fail on a changed decision or an empty replay."] = False,
) -> CommandResult:
    """Run a policy's tests, or try the policy on past proposals.

    A test is a `[[test]]` table with a tool call or a proposal, and the expected answer. The command runs the tests in
    PATH and in the policy's files. The policy is PATH itself, unless --policy or --node-dir selects another. The output
    has the findings of each failed test, and the rules that no test matched.

    Only --from-cluster needs a cluster. It adds the past proposals other than tool calls, and compares the policy's
    vote with the cluster's decision or with the actual vote of --voter. It then counts the votes again, under the
    voting rules of the time, and lists the decisions that would change if every voter, or only --voter, ran the policy.
    It also names the limits that a reload would start from zero.

    Python functions run on the same copy that a node gets, and the command lists its files.

    The command exits with code 7 if a test or --fail-on-change fails, and with code 8 if a file is invalid.

    Examples:
        acp policy test policy.toml
        acp policy test tests.toml --policy my_voter.py
        acp policy test tests.toml --node-dir cluster/node-1
        acp policy test policy.toml --from-cluster --voter node-1
        acp policy test my_voter.py --from-cluster --since 30d --fail-on-change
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
        replay_options = {"last": last, "since": since, "until": until, "fail_on_change": fail_on_change or None}
        reject_options("only --from-cluster contacts the cluster", **replay_options, **entered)
    period = ProposalFilter((), (), *parse_time_range(since, until, host_time_ms()))
    with TemporaryDirectory(prefix="acp-test-") as scratch:
        tested, voting = _select_voter(policy or str(path), node_dir, Path(scratch, "node"))
        name = voter or (tested.name if node_dir else DEFAULT_VOTER_ID)
        files = [*tested.policy_set.files, *_test_files(path if policy or node_dir else None)]
        cases = [case for file in files for case in cases_in(file, default_agent([tested]), name, voting)]
        new_limits = []
        past = None
        if from_cluster:
            from replication.cli.agents.past_proposals import PastProposals  # Plain tests need none of a node's code.

            past = PastProposals(tested, name, replaces_all=not (voter or node_dir))
            with options.open() as client:
                counted = {usage.id for usage in client.limits()}
                new_limits = [limit.name for limit in Limits(tested.policy_set).enforced if limit.id not in counted]
                past.fetch(client, period, last or (None if since or until else DEFAULT_LAST))
            cases += past.cases
        results = _evaluate(tested, cases)
    rules = [rule for file in tested.policy_set.files for rule in _rules_in(file)]
    report = _report(name, _merge_voters(results), rules, new_limits, CopiedFiles.of(tested.source))
    return report if past is None else _with_decisions(report, past, results, fail_on_change)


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
    """Evaluate the cases in worker processes, as nodes do. The failures come first, and then the differences."""
    results = []
    # A function can remember what it was asked, so the tests and each voter's past proposals get their own worker.
    groups = group_by_key((case.decided and case.policy_input.voter, case) for case in cases)
    for group in groups.values() or [[]]:
        with (
            voter.as_on_a_node() as settings,
            policy_evaluator(settings, voter.node_dir, voter.timeout_seconds, read_without_pins) as evaluate,
        ):
            for case in group:
                evaluation = case.with_limits(voter.policy_set, evaluate(case.policy_input))
                answer = evaluation.answer
                outcome = case.fails_with(answer), case.differs_from(answer)
                results.append(_TestResult(*_masked(case, evaluation), *outcome))
    return sorted(results, key=lambda result: (not result.has_failed, not result.differs))


def _masked(case: Case, evaluation: Evaluation) -> tuple[Case, Evaluation]:
    """Mask the credentials of a case wherever its name or its evaluation quotes them."""
    mask = case.masker.text
    findings = tuple(
        replace(item, causes=tuple(structs.replace(cause, value=mask(cause.value)) for cause in item.causes))
        for item in evaluation.findings
    )
    diagnostics = tuple(replace(item, message=mask(item.message)) for item in evaluation.diagnostics)
    masked = replace(evaluation, reason=mask(evaluation.reason), findings=findings, diagnostics=diagnostics)
    return replace(case, name=mask(case.name)), masked


def _merge_voters(results: Sequence[_TestResult]) -> list[_TestResult]:
    """Return one result for a past proposal on which all voters answer alike, and otherwise one for each voter."""
    merged = []
    keys = (result.case.location if result.case.decided else index for index, result in enumerate(results))
    for group in group_by_key(zip(keys, results, strict=True)).values():
        if len({(result.evaluation.answer, result.evaluation.rules) for result in group}) == 1:
            merged.append(group[0])
            continue
        for result in group:
            name = f"{result.case.name} as {result.case.policy_input.voter}"
            merged.append(result._replace(case=replace(result.case, name=name)))
    return merged


def _rules_in(file: LoadedFile) -> Iterator[_RuleCoverage]:
    for rule in compile_rules(file):
        yield _RuleCoverage(rule.location, rule.when.source.strip())
    for location, when in ProposalRules(file).conditions:
        yield _RuleCoverage(location, when.source.strip())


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
    misses_file = any(item.summary.endswith(UNDECLARED) for result in results for item in result.evaluation.errors)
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
        table("Tests", ("result", "test", "answer", "details"), map(_row, _shown(results))),
        table("Rules that no test matched", ("rule", "when"), unused),
        table(
            "Rules with arithmetic on unconverted numbers (1.0 arrives as 1, so wrap each number in double(...))",
            ("rule", "when"),
            unconverted,
        ),
        messages=[
            *files.describe(),
            summary if results else "The policy loads, and has no tests. To add one, write a [[test]] table.",
            *([DECLARE_FILES] if misses_file and not files.left_behind else []),
            *describe_new_limits(new_limits),
        ],
        code=ExitCode.VERIFICATION if failed else ExitCode.OK,
    )


def _with_decisions(
    report: CommandResult, past: PastProposals, results: Sequence[_TestResult], fail_on_change: bool
) -> CommandResult:
    changes = list(past.changes((result.case, result.evaluation.answer) for result in results))
    document = {
        "replayed": past.count,
        "not_replayed": dict(past.skipped),
        "changed_decisions": map_texts([change._asdict() for change in changes], mask_text),
    }
    rows = ([mask_text(text) for text in change] for change in changes)
    messages = [*report.messages, *past.describe(len(changes))]
    if fail_on_change and not past.count:
        messages.append("--fail-on-change fails, because there is no decision to compare. Choose a longer period.")
    return CommandResult(
        cast("dict[str, Any]", report.document) | document,
        *report.output,
        table("Decisions that would change", ("proposal", "action", "target", "was", "would be"), rows),
        messages=messages,
        code=ExitCode.VERIFICATION if fail_on_change and (changes or not past.count) else report.code,
    )


def _shown(results: Sequence[_TestResult]) -> Sequence[_TestResult]:
    """Return the results for the table. Of a long replay, it has only the proposals that need a look."""
    if sum(result.case.expected is None for result in results) <= DEFAULT_LAST:
        return results
    return [result for result in results if result.case.expected or result.differs or result.evaluation.errors]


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
