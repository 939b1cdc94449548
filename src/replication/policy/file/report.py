"""Collects what the rules and checks find in one tool call, and turns it into the policy's answer.

`FilePolicy` creates a `Report` for each call, and every rule and check adds to it. A check that crashes is recorded
too, so that the others still run. `Report.evaluation` then returns the strictest result.
"""

from __future__ import annotations

from asyncio import CancelledError
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field, replace
from typing import Final

from agent_consensus.formats.transcripts import EntryKind
from replication._util.logs import describe
from replication.policy.cel import short_text
from replication.policy.checks.budget import InlineBudget, NeedsWorkerError, TooComplexError
from replication.policy.checks.explanations import reason_for
from replication.policy.checks.findings import Finding
from replication.policy.checks.labels import Labels
from replication.policy.checks.origin.check import Origins
from replication.policy.checks.origin.passages import quote_sources
from replication.policy.engine import ToolCallInput, own_location
from replication.policy.modules import missing_file_cause, with_original_paths
from replication.policy.result import Answer, Diagnostic, Evaluation
from replication.protocol.schema.credentials import position_of
from replication.protocol.schema.masks import Masker, credentials_of, plain_mask

MAX_EARLIER_CHARACTERS: Final = 32 * 1024
"""The length of the earlier calls whose credentials an explanation masks even in prose."""

_ALLOWED: Final = Evaluation(Answer.ALLOW, "no rule or check objected")
_NOTHING_TO_QUOTE: Final = Origins(Labels(), is_untrusted=True)
"""The value of `Report.origins` until the origin check has a result."""


@dataclass(slots=True)
class Report:
    """What the rules and checks have found so far. Nothing that is added can make the answer laxer.

    Attributes:
        findings: The objections.
        invalid: The reasons why the call cannot be judged.
        failures: The descriptions of the checks that failed.
        diagnostics: The details of what could not be evaluated.
        rules: The locations of the rules that matched.
        origins: The result of the origin check, from which a review quotes the user's messages and the untrusted text.
        inline: The limit on the work of all checks together if the node evaluates the call in its own process, or None
            in a worker process.
        accepts_confirmation: Whether the policy file lets the application's user confirm a call of this tool, in place
            of an approver.
    """

    findings: list[Finding] = field(default_factory=list)
    invalid: list[str] = field(default_factory=list)
    failures: list[str] = field(default_factory=list)
    diagnostics: list[Diagnostic] = field(default_factory=list)
    rules: list[str] = field(default_factory=list)
    origins: Origins = _NOTHING_TO_QUOTE
    inline: InlineBudget | None = None
    accepts_confirmation: bool = False

    def run(self, name: str, check: Callable[[], Iterable[Finding]]) -> None:
        """Add the findings of a check, including those that it yields before it fails."""
        try:  # `catching` would take longer than most checks.
            self.findings.extend(check())
        except BaseException as error:
            self._catch(name, error)

    @contextmanager
    def catching(self, name: str) -> Iterator[None]:
        """Record an exception inside a `with` statement as the failure of a check."""
        try:
            yield
        except BaseException as error:
            self._catch(name, error)

    def _catch(self, name: str, error: BaseException) -> None:
        if isinstance(error, KeyboardInterrupt | CancelledError | NeedsWorkerError):
            raise error
        self.add_failure(name, error)  # This includes SystemExit, and panics of native parsers.

    def include(self, other: Report) -> None:
        """Add what `run` has recorded in another report."""
        self.findings += other.findings
        self.invalid += other.invalid
        self.failures += other.failures
        self.diagnostics += other.diagnostics

    def add_failure(self, name: str, error: BaseException) -> None:
        """Record that a check could not finish."""
        if isinstance(error, TooComplexError):
            self.invalid.append(f"the call is too large or too complex for the {name} check; split it up")
            return
        failure = f"the {name} check raised {type(error).__name__}"
        self.failures.append(failure)
        summary = (
            failure + location if (location := own_location(error)) else f"the {name} check raised {describe(error)}"
        )
        message = with_original_paths(f"{failure}: {short_text(error)}")
        self.diagnostics.append(Diagnostic(None, message, summary=summary + missing_file_cause(error)))

    @property
    def answer(self) -> Answer:
        """The strictest result. A denial comes first, so that an attacker cannot erase one by breaking a check."""
        if self.findings and any(finding.deny for finding in self.findings):
            return Answer.DENY
        if self.invalid:
            return Answer.INVALID
        if self.failures:
            return Answer.ERROR
        return Answer.REVIEW if self.findings else Answer.ALLOW

    def evaluation(self, call: ToolCallInput) -> Evaluation:
        """Return the answer with its explanation, in which the call's credentials and all others are masked."""
        answer = self.answer
        if answer is Answer.ALLOW:
            return _ALLOWED
        fields = [call.encoded_arguments or call.arguments, call.context, call.request]
        known = credentials_of(fields, _earlier_arguments(call))
        masker = Masker(plain_mask, known)
        masked = dict.fromkeys(_masked(finding, masker) for finding in dict.fromkeys(self.findings))
        findings = tuple(sorted(masked, key=lambda finding: not finding.deny))
        reason = reason_for(findings) if answer in (Answer.DENY, Answer.REVIEW) else (self.invalid or self.failures)[0]
        messages = self.origins.first_user_message, self.origins.user_message
        first_message, user_message = map(masker.text, messages)
        passages, omitted = (
            quote_sources(self.origins.searches, self.origins.sources(), messages, known)
            if answer is Answer.REVIEW
            else ((), 0)
        )
        return Evaluation(
            answer,
            masker.text(reason),
            findings,
            user_message,
            tuple(self.rules),
            tuple(self.diagnostics),
            passages=passages,
            omitted_passages=omitted,
            first_user_message=first_message if first_message != user_message else "",
            accepts_confirmation=self.accepts_confirmation,
        )


def _earlier_arguments(call: ToolCallInput) -> Iterator[str]:
    """Yield the arguments of the conversation's latest calls, as far as they fit into `MAX_EARLIER_CHARACTERS`."""
    room = MAX_EARLIER_CHARACTERS
    for prefix in call.transcript.prefixes() if call.transcript else ():
        if prefix.last and prefix.last.kind is EntryKind.CALL and len(prefix.last.text) <= room:
            room -= len(prefix.last.text)
            yield prefix.last.text


def _masked(finding: Finding, masker: Masker) -> Finding:
    reason, argument, source = map(masker.text, (finding.reason, finding.argument, finding.source))
    value = masker.text(finding.value, position_of(finding.argument))
    grantable = finding.grantable if value == finding.value else ""
    return replace(finding, reason=reason, value=value, argument=argument, source=source, grantable=grantable)
