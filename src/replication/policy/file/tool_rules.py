"""The `deny` and `review` rules of a policy file. Every rule for a tool runs, so their order does not matter."""

from __future__ import annotations

import re
from collections.abc import Collection, Iterator, Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, Final

from agent_consensus.formats.tags import ValuePath
from replication.policy.cel import CALL_VARIABLES, Expression, ExpressionError, bind, short_text
from replication.policy.checks.findings import Finding, naming_keys
from replication.policy.file.format import RULE, as_rules
from replication.policy.file.loading import LoadedFile
from replication.policy.result import Diagnostic

if TYPE_CHECKING:  # Compiling the rules needs none of the checks, which are slow to import.
    from replication.policy.file.report import Report

_PLAIN_REASONS: Final = {
    "true": "the policy objects to every call of this tool",
    "untrusted": "text that an outsider could have written may have led the agent to this call",
}
"""The reasons for the conditions that do not explain themselves."""


@dataclass(frozen=True, slots=True)
class Rule:
    """A compiled rule, with the name of its table and the finding that it raises."""

    table: str
    location: str
    when: Expression
    finding: Finding


def compile_rules(file: LoadedFile) -> Iterator[Rule]:
    """Yield the rules of all tables, raising `PolicyError` if a condition is invalid."""
    for name, table in file.content.tools.items():
        for key, rules in ("deny", as_rules(table.deny)), ("review", as_rules(table.review)):
            for index, rule in enumerate(rules):
                keys = ("tools", name, key, index)
                condition = " ".join(rule.when.split())
                try:
                    when = Expression(rule.when, CALL_VARIABLES)
                except ExpressionError as error:
                    raise file.error(keys, f"{key} = {condition!r:.80} is not a valid condition: {error}") from error
                location = file.location(keys) + (f" (item {index + 1})" if len(rules) > 1 else "")
                reason = rule.reason or _PLAIN_REASONS.get(condition, condition)
                is_confirmable = (key, condition) == ("review", "untrusted")
                yield Rule(name, location, when, Finding(RULE, reason, key == "deny", is_confirmable=is_confirmable))


def apply_rules(
    rules: Collection[Rule],
    variables: Mapping[str, Any],
    opaque: Collection[ValuePath],
    distrusting_keys: Collection[str],
    report: Report,
) -> None:
    """Add the finding of each rule that matches. A rule that cannot be evaluated makes the call invalid.

    Args:
        rules: The rules for the tool.
        variables: The values of `CALL_VARIABLES`.
        opaque: The paths of the values that have no exact form as plain JSON, such as an oversized value that was
            replaced by its digest. Each path starts with the name of a variable.
        distrusting_keys: The keys of the policy file, such as `user`, whose setting alone makes `untrusted` true. The
            finding of a rule that reads `untrusted` names them.
        report: The report to extend.

    Raises:
        NeedsWorkerError: The node evaluates the call itself, and its time is up.
    """
    try:
        context = bind({name: variables[name] for rule in rules for name in rule.when.variables})
    except ExpressionError:
        report.invalid.append("the call has a value that rules cannot read")
        return
    for rule in rules:
        if report.inline is not None:
            # The node is evaluating the call in its own process. Charging zero steps only checks whether time is up.
            report.inline.charge(0)
        # A rule would see only a stand-in for an opaque value, such as a digest, and would silently fail to match.
        if any(map(rule.when.may_read, opaque)):
            report.invalid.append(f"the rule at {rule.location} reads a value that is opaque or too large")
            continue
        try:
            if rule.when.is_true(context):
                keys = distrusting_keys if "untrusted" in rule.when.variables else ()
                report.findings.append(naming_keys(rule.finding, keys))
                report.rules.append(rule.location)
        except (LookupError, ExpressionError) as error:
            problem = explain_failure(rule.when, error)
            report.invalid.append(f"the rule at {rule.location} {problem}")
            report.diagnostics.append(Diagnostic(rule.location, f"{problem} ({short_text(error)})", summary=problem))


def explain_failure(when: Expression, error: Exception) -> str:
    """Describe a failure in the words of the rule. The engine's own message can quote an argument."""
    if isinstance(error, KeyError):
        for path in re.findall(r"\b(?:args|context|request)(?:\.\w+)+", when.source):
            variable, *keys = path.split(".")
            if error.args[0] in keys:
                missing = ".".join([variable, *keys[: keys.index(error.args[0]) + 1]])
                return f"reads {missing}, which the call lacks; if it is optional, test it with has({missing})"
    problem = "a missing value" if isinstance(error, LookupError) else "a value of the wrong type"
    return f"met {problem} in: {short_text(when.source, quoted=False)}"
