"""Voter policies: what a node's voter says about a proposal without being asked.

A policy sees an `PolicyInput` and gives back a `PolicyResult`, or None to leave the vote to an approver. Policies fail
closed: whatever goes wrong inside one, the result is never an approval that the policy would not have given
had it worked.

* `CelPolicy` runs an ordered list of rules in the Common Expression Language; the first that is true decides.
* `PythonPolicy` calls ``package.module:callable`` of the operator's own code.

Evidence comes from the proposer and may be hostile. It enters a rule as data only: no text in it is ever
compiled, neither as an expression nor as a regular expression. It may still make rules take long, or end the
process: a node has them evaluated in a child (`process`), which has the time limit.
"""

from __future__ import annotations

import importlib
import inspect
import logging
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final, TypedDict

from replication._util.codec import read
from replication._util.files import read_file
from replication._util.limits import MAX_TEXT, shortened
from replication._util.toml import read_toml
from replication.consensus import VoteValue
from replication.errors import OperatorError
from replication.policy.cel import Expression, ExpressionError, short_text

if TYPE_CHECKING:
    import cel


MAX_POLICY_BYTES: Final = 256 * 1024
MAX_RULES: Final = 256
HOLD_SECONDS: Final = 60

_VOTES: Final = (*(value.value for value in VoteValue), "none")
_log = logging.getLogger(__name__)


class PolicyError(OperatorError, reason="POLICY_INVALID"):
    """A policy cannot be loaded: its file, a rule in it, or the named python callable is wrong."""


class EndedHold(TypedDict):
    """A hold that a release would end. `action` is quarantine, terminate or restrict. `pending` is true for a proposed
    hold that is still being voted on.
    """

    proposal_id: str
    action: str
    pending: bool


@dataclass(frozen=True, slots=True)
class PolicyInput:
    """What a policy sees of a proposal. `target` is "" if there is none; `voter` is the voter being asked.

    `ends` lists the holds that a release would end, and is empty for other actions. It comes from the audit log,
    whereas the evidence is only the proposer's claim.
    """

    proposer: str
    action: str
    target: str
    evidence: Mapping[str, Any]
    critical: bool
    window_ms: int
    expiry_ms: int
    created_ms: int
    voter: str
    ends: Sequence[EndedHold] = ()


@dataclass(frozen=True, slots=True)
class PolicyResult:
    """A vote to cast, with the reason that goes into the record."""

    value: VoteValue
    reason: str = ""
    hold_seconds: int = HOLD_SECONDS
    """For how long a permit that is rejected stays so for the same agent, tool and arguments."""

    def __post_init__(self) -> None:
        if type(self.hold_seconds) is not int or not 0 <= self.hold_seconds <= 86_400:
            raise ValueError(f"hold_seconds must be a whole number from 0 to 86400, not {self.hold_seconds!r:.80}")


@dataclass(frozen=True, slots=True)
class Diagnostic:
    """Why a rule (numbered from 1), or the whole policy (None), could not be evaluated.

    `missing` is true when the evidence merely has no such key, which is normal in rules for several kinds of
    evidence; false for an error that the policy's author should look at.
    """

    rule: int | None
    message: str
    missing: bool = False

    def __str__(self) -> str:
        return f"rule {self.rule}: {self.message}" if self.rule is not None else self.message


@dataclass(frozen=True, slots=True)
class Judgment:
    """A policy's result. `rule` is the number of the deciding rule, None for the default."""

    choice: PolicyResult | None
    rule: int | None = None
    diagnostics: tuple[Diagnostic, ...] = ()


def undecided(problem: str) -> Judgment:
    """The judgment of a policy that failed as a whole: no vote."""
    return Judgment(None, diagnostics=(Diagnostic(None, problem),))


@dataclass(frozen=True, slots=True)
class _RuleVote:
    """The vote and reason of a rule or of the default, as written in the file."""

    vote: str
    reason: str = ""
    hold_seconds: int = HOLD_SECONDS

    def __post_init__(self) -> None:
        if self.vote not in _VOTES:
            raise ValueError(f"vote must be one of {', '.join(_VOTES)}, not {self.vote!r:.80}")
        if len(self.reason) > MAX_TEXT:
            raise ValueError(f"reason must be text of at most {MAX_TEXT} characters, not {self.reason!r:.80}")
        if self.vote != "none" and not self.reason.strip():
            raise ValueError("reason must say why; it goes into the record with the vote")

    @property
    def choice(self) -> PolicyResult | None:
        return None if self.vote == "none" else PolicyResult(VoteValue(self.vote), self.reason, self.hold_seconds)


@dataclass(frozen=True, slots=True)
class _Rule(_RuleVote):
    when: str = ""


@dataclass(frozen=True, slots=True)
class _CelRules:
    rule: tuple[dict[str, Any], ...] = ()
    default: dict[str, Any] | None = None


class CelPolicy:
    """An ordered list of rules, each an expression and what it chooses; the first that is true decides, else the
    default, else nobody votes.

    A rule that cannot be evaluated does not match and is reported. If the rule was one that would have
    withheld approval, no later rule may approve either: the evidence that broke an enforcer must not profit from
    it. A key that the evidence does not have is no such error: rules for other kinds of evidence fail on it
    as a matter of course. Inside a loop it is one, since it may hide others (`Expression.is_broken`).
    """

    kind: Final = "cel"

    def __init__(self, rules: tuple[tuple[Expression, PolicyResult | None], ...], default: PolicyResult | None) -> None:
        # Not at the top, since it slows every node's start. Not in `judge`, where it would use up the CPU time limit.
        import cel

        self._context = cel.Context
        self._rules = rules
        self._default = default
        self.rules = tuple(when.source for when, _ in rules)
        """The condition of each rule, in order."""
        conditions = [when for when, _ in rules]
        self.is_linear = all(when.is_linear for when in conditions)
        self._variables = {name for when in conditions for name in when.variables}
        selects = all(when.keys is not None for when in conditions)
        self._keys = {key for when in conditions for key in when.keys or ()} if selects else None

    def judge(self, incident: PolicyInput) -> Judgment:
        """Evaluate the rules in order; see the class."""
        # Handing a value to the engine takes longer than evaluating a rule, so it gets only those that are read.
        values = {name: getattr(incident, name) for name in self._variables}
        if self._keys and "evidence" in values:
            values["evidence"] = {key: incident.evidence[key] for key in self._keys if key in incident.evidence}
        try:
            context = self._context(values)
        except Exception as error:
            return undecided(f"evidence is not fit for rules: {short_text(error)}")
        diagnostics: list[Diagnostic] = []
        failed_enforcers: list[tuple[int, Expression]] = []
        rule = None
        chosen = self._default
        for number, (when, choice) in enumerate(self._rules, 1):
            matches, problem = _evaluate(number, when, context)
            if matches:
                rule = number
                chosen = choice
                break
            if problem is not None:
                diagnostics.append(problem)
                if not _approves(choice):
                    failed_enforcers.append((number, when))
        for number, when in failed_enforcers:
            if _approves(chosen) and when.is_broken(context):
                message = f"approval withheld, because rule {number} before it could not be evaluated"
                diagnostics.append(Diagnostic(rule, message))
                chosen = None
        return Judgment(chosen, rule, tuple(diagnostics))


def _approves(choice: PolicyResult | None) -> bool:
    return choice is not None and choice.value is VoteValue.APPROVE


class PythonPolicy:
    """Calls the operator's own code with the incident.

    The callable returns a `PolicyResult`, a `VoteValue`, "approve", "reject", "abstain" or "none", a pair of such a word
    and a reason, or None. An exception, any other result, or an exit it asks for means that nobody votes.
    """

    kind: Final = "python"
    rules: Final = ()

    def __init__(self, function: Callable[[PolicyInput], object]) -> None:
        self._function = function

    def judge(self, incident: PolicyInput) -> Judgment:
        """Call the policy; see the class."""
        try:
            result = self._function(incident)
        except BaseException as error:  # also SystemExit: the next incident would have to wait for a new process
            return undecided(f"raised {type(error).__name__}: {short_text(error)}")
        try:
            return Judgment(_choice_of(result))
        except ValueError as error:
            return undecided(str(error))


def load_python_policy(entry: str) -> PythonPolicy:
    """The policy that ``package.module:callable`` names, from the interpreter's search path (PYTHONPATH, installed
    packages). Raises PolicyError.
    """
    module_name, _, path = entry.partition(":")
    try:
        found: Any = importlib.import_module(module_name)
    except BaseException as error:  # whatever the operator's module does when it is imported
        raise PolicyError(
            f"policy.entry {entry!r:.120}: module {module_name} cannot be imported: {type(error).__name__}: "
            f"{short_text(error)}. It must be installed or on PYTHONPATH."
        ) from error
    for name in path.split("."):
        found = getattr(found, name, None)
        if found is None:
            raise PolicyError(f"policy.entry {entry!r:.120}: module {module_name} has no {name!r:.80}")
    if not callable(found):
        raise PolicyError(f"policy.entry {entry!r:.120}: it is {type(found).__name__}, not a function")
    if inspect.iscoroutinefunction(found):
        raise PolicyError(f"policy.entry {entry!r:.120}: it is an async function; a policy must be a plain one")
    return PythonPolicy(found)


def load_cel_policy(path: Path) -> CelPolicy:
    """Read and compile a file of rules. Raises PolicyError."""
    return parse_cel_policy(read_rules(path), str(path))


def read_rules(path: Path) -> str:
    """The text of a file of rules. Raises PolicyError."""
    try:
        return read_file(path, MAX_POLICY_BYTES, PolicyError, "Check policy.file in config.toml.").decode("utf-8")
    except UnicodeDecodeError as error:
        raise PolicyError(f"{path} is not UTF-8 text (byte {error.start}); save it as UTF-8") from error


def parse_cel_policy(text: str, origin: str) -> CelPolicy:
    """Compile the rules in `text` (TOML). Raises PolicyError: it names `origin`, and the rule and key at fault."""
    found = read_toml(text, _CelRules, origin, PolicyError)
    if len(found.rule) > MAX_RULES:
        raise PolicyError(f"{origin} has {len(found.rule)} rules; at most {MAX_RULES} are allowed")
    if not found.rule and found.default is None:
        raise PolicyError(
            f'{origin} has no rules and no default. To leave all votes to approvers, use kind = "manual".'
        )
    default = None
    rules = []
    place = "default"
    try:
        if found.default is not None:
            default = read(found.default, _RuleVote).choice
        for number, table in enumerate(found.rule, 1):
            place = f"rule {number}"
            if "default" in table:
                raise ValueError("default belongs to the whole file; move it above the first [[rule]]")
            rule = read(table, _Rule)
            if not rule.when.strip():
                raise ValueError("when must be given, as a CEL expression in quotes")
            rules.append((Expression(rule.when), rule.choice))
    except ExpressionError as error:
        raise PolicyError(f"{origin}: {place}: when is not a usable CEL expression: {error}") from error
    except ValueError as error:
        raise PolicyError(f"{origin}: {place}: {error}") from error
    return CelPolicy(tuple(rules), default)


def _evaluate(number: int, when: Expression, context: cel.Context) -> tuple[bool, Diagnostic | None]:
    try:
        result = when.evaluate(context)
    except LookupError as error:
        return False, Diagnostic(number, f"the evidence has no {short_text(error)}", missing=True)
    except ExpressionError as error:
        return False, Diagnostic(number, short_text(error))
    if not isinstance(result, bool):
        return False, Diagnostic(number, f"gives {type(result).__name__} {short_text(result)}, not true or false")
    return result, None


def _choice_of(result: object) -> PolicyResult | None:
    match result:
        case tuple((str(vote), str(why))) if vote in _VOTES:
            return None if vote == "none" else PolicyResult(VoteValue(vote), shortened(why))
    if isinstance(result, PolicyResult):
        value: object = result.value  # the operator's code need not keep to the types
        reason: object = result.reason
        if isinstance(value, VoteValue) and isinstance(reason, str):
            return PolicyResult(value, shortened(reason), result.hold_seconds)
    if result is None or (isinstance(result, str) and result == "none"):
        return None
    if isinstance(result, str) and result in _VOTES:  # a VoteValue is such a string too
        return PolicyResult(VoteValue(result))
    if inspect.iscoroutine(result):
        result.close()
    raise ValueError(
        f"returned {type(result).__name__} {short_text(result)}; a policy returns a Choice, one of "
        f"{', '.join(_VOTES)}, or None"
    )


def report(origin: str, incident: PolicyInput, judgment: Judgment) -> None:
    """Log a judgment's errors in at most one line, however many rules hostile evidence has broken."""
    errors = [diagnostic for diagnostic in judgment.diagnostics if not diagnostic.missing]
    if errors:
        _log.warning(
            "policy %s on %s of %s proposed by %s: %s%s",
            origin,
            short_text(incident.action),
            short_text(incident.target),
            short_text(incident.proposer),
            errors[0],
            f" (and {len(errors) - 1} more)" if len(errors) > 1 else "",
        )
