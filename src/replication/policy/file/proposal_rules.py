"""Votes on proposals, such as a quarantine, by the `[[proposal]]` rules of a policy file.

Each rule has a CEL condition and a vote. The conditions usually read the proposal's evidence, which the proposer chose,
so most of this module makes sure that evidence which breaks a rule cannot win an approval.
"""

from __future__ import annotations

import re
from dataclasses import replace
from typing import Final

from msgspec import json

from replication.policy.cel import PROPOSAL_VARIABLES, Expression, ExpressionError, bind, short_text
from replication.policy.checks.budget import INLINE_INPUT_BYTES, INLINE_RULE_CHARACTERS
from replication.policy.engine import ProposalInput
from replication.policy.file.loading import LoadedFile
from replication.policy.file.proposal_names import condition_problems
from replication.policy.result import Answer, Diagnostic, Evaluation
from replication.protocol.schema.free_text import mask_reason

NO_MATCH: Final = Evaluation(Answer.NONE, "no rule matched")

_INPUT: Final = json.Decoder(ProposalInput)

_CAUSES: Final = {
    r"an operation is not defined for values of these types|Unsupported operation: \w+ \S \w+": (
        r"\g<0>. If a number arrives as a string, or an integer meets a fraction, wrap it in double()"
    ),
    r"Function '(\w+)' error": r"\1() cannot read the value that it was given",
    r"\w+\(\) is not defined for a value of this type|the condition returned \w+, not true or false": r"\g<0>",
    r"division by zero|Arithmetic overflow": r"\g<0>",
}
"""The starts of the engine's errors, each with the template of its summary.

The rest of an error can quote the evidence, so it must not reach a node's log, where it could not be erased.
"""


class ProposalRules:
    """An ordered list of rules, of which the first match decides. Without a match, the voter casts no vote.

    A rule that cannot be evaluated does not match and is reported. If that rule would have withheld approval, no later
    rule may approve either, so that evidence which breaks a rule gains nothing. A missing evidence key is not such an
    error, because rules for other kinds of evidence routinely hit one. Inside a loop it is an error, because it may
    hide others (`Expression.is_broken`).

    Attributes:
        conditions: The location and the condition of each rule, in order.
        is_cheap: Whether a node may evaluate the rules in its own process.

    Raises:
        PolicyError: A condition is invalid, or names an action or a target that no proposal can have.
    """

    def __init__(self, file: LoadedFile) -> None:
        self._rules = [replace(rule, reason=mask_reason(rule.reason)) for rule in file.content.proposal]
        self.conditions: list[tuple[str, Expression]] = []
        for index, rule in enumerate(self._rules):
            keys = ("proposal", index, "when")
            try:
                self.conditions.append((file.location(keys), Expression(rule.when, PROPOSAL_VARIABLES)))
            except ExpressionError as error:
                raise file.error(keys, f"when is not a valid CEL condition: {error}") from error
            for problem in condition_problems(rule.when):
                raise file.error(keys, problem)
        self._variables = {name for _, when in self.conditions for name in when.variables}
        length = sum(len(when.source) for _, when in self.conditions)
        self.is_cheap = length <= INLINE_RULE_CHARACTERS and all(when.is_linear for _, when in self.conditions)

    def evaluate_inline(self, proposal: ProposalInput) -> Evaluation | None:
        """Evaluate a proposal whose evidence is still JSON, or return None if that could keep a node's process busy."""
        if not self.is_cheap or len(encoded := json.encode(proposal)) > INLINE_INPUT_BYTES:
            return None
        return self.evaluate(_INPUT.decode(encoded))

    def evaluate(self, proposal: ProposalInput) -> Evaluation:
        """Return the vote of the first matching rule."""
        try:
            context = bind({name: getattr(proposal, name) for name in self._variables})
        except ExpressionError as error:
            summary = "the evidence cannot be converted to CEL values"
            diagnostic = Diagnostic(None, f"{summary}: {error}", summary=summary)
            return Evaluation(Answer.ERROR, summary, diagnostics=(diagnostic,))
        diagnostics = []
        failed = []
        for rule, (location, when) in zip(self._rules, self.conditions, strict=True):
            try:
                if not when.is_true(context):
                    continue
            except (LookupError, ExpressionError) as error:
                hidden = when.hidden_error(context) if isinstance(error, LookupError) else None
                diagnostics.append(_diagnostic(location, hidden or error))
                if rule.vote != "approve":
                    failed.append((location, when))
                continue
            answer = Answer(rule.vote)
            reason = rule.reason
            if answer is Answer.APPROVE and (broken := [name for name, other in failed if other.is_broken(context)]):
                answer = Answer.NONE
                reason = f"approval withheld because the earlier rule at {broken[0]} could not be evaluated"
                diagnostics.append(Diagnostic(location, reason, summary=reason))
            return Evaluation(answer, reason, rules=(location,), diagnostics=tuple(diagnostics))
        return Evaluation(Answer.NONE, NO_MATCH.reason, diagnostics=tuple(diagnostics))


def _diagnostic(location: str, error: Exception) -> Diagnostic:
    if isinstance(error, LookupError):
        return Diagnostic(location, f"the evidence has no {short_text(error)}", missing=True)
    text = short_text(error)
    for pattern, template in _CAUSES.items():
        if match := re.match(pattern, text):
            summary = match.expand(template)
            return Diagnostic(location, summary if text.rstrip(".") in summary else text, summary=summary)
    return Diagnostic(location, text)
