"""Puts findings into sentences. A *finding* is one objection to a tool call, from a check, a rule or a limit.

A voter signs its findings as an `Explanation`, together with the user's request and the untrusted text that it quotes.
Voters with the same policy usually sign the same explanation, so `render_findings` shows each one once, with its
signers. The sentences state only objections, and never that a value is safe.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import TYPE_CHECKING, Final, NamedTuple

from agent_consensus.formats.escape import Escaped, concat
from agent_consensus.formats.quoting import quote
from replication._util.grouping import group_by_key
from replication._util.plural import pluralize
from replication.api.messages.voting import ProposalInfo
from replication.protocol.schema.tool_calls.explanations import ELLIPSIS, Cause, Explanation, FindingRecord
from replication.ui.text.calls import render_name
from replication.ui.text.passages import passage_lines

if TYPE_CHECKING:
    from replication.policy.checks.findings import Finding

MISSING_FINDINGS: Final = "The proposal does not contain these findings, or they were erased."
UNQUOTED: Final = "Not shown:"
"""The start of the sentence about the entries that a review does not quote."""


class ShownFindings(NamedTuple):
    """The findings that one or more voters signed.

    Attributes:
        lines: One line for each finding, and a last line if any findings are not shown.
        user_message: The user's latest message in quotes, or an empty string.
        quoted: The sources of the values, as lines for a terminal.
        first_user_message: The user's first message in quotes, if it differs from the latest.
    """

    voters: list[str]
    lines: list[Escaped]
    user_message: Escaped
    quoted: list[Escaped]
    first_user_message: Escaped


def describe_finding(finding: Finding | FindingRecord) -> Escaped:
    """Describe a finding on one line: the check, its reason, the value, and where the value came from."""
    parts = [render_name(finding.check), ": ", finding.reason.removesuffix("."), "."]
    value = quote_shortened(finding.value)
    argument = concat("`", render_name(finding.argument), "`")
    of_argument = concat(" of ", argument) if finding.argument else ""
    if finding.source:
        parts += [" The value", value and " ", value, of_argument, " came from ", finding.source, "."]
        parts += [describe_cause(cause) for cause in finding.causes]
    elif finding.value and finding.argument:
        parts += [" The argument ", argument, " contains ", value, "."]
    elif finding.value:
        parts += [" The value is ", value, "."]
    elif finding.argument:
        parts += [" See the argument ", argument, "."]
    return concat(*parts)


def describe_cause(cause: Cause) -> Escaped:
    """Describe an earlier call in a sentence that starts with a space, and follows the name of a result."""
    tool, source = (Escaped(quote(text)[1:-1]) for text in (cause.tool, cause.source))
    return concat(
        " The agent may have changed that result when it called " if cause.is_action else " The agent called ",
        tool,
        cause.value and concat(" with ", quote_shortened(cause.value)),
        concat(", which came from ", source) if source else cause.value and ", which has no known source",
        ".",
    )


def proposal_findings(proposal: ProposalInfo) -> list[ShownFindings]:
    """Render the findings that the verdicts of a pending call sign."""
    verdicts = (verdict for verdict in proposal.verdicts if verdict.explanation or verdict.explanation_missing)
    return render_findings((verdict.voter_id, verdict.explanation) for verdict in verdicts)


def render_findings(signed: Iterable[tuple[str, Explanation | None]]) -> list[ShownFindings]:
    """Render each distinct explanation once, starting with the explanation that has the most signers.

    Args:
        signed: Each voter that signed an explanation, with the explanation, or None if it is not available.
    """
    signers = group_by_key((explanation, voter) for voter, explanation in signed)
    return [
        ShownFindings(
            voters,
            _lines(explanation),
            quote_shortened(explanation.user_message if explanation else ""),
            _quoted(explanation),
            quote_shortened(explanation.first_user_message if explanation else ""),
        )
        for explanation, voters in sorted(signers.items(), key=lambda item: -len(item[1]))
    ]


def describe_omissions(explanation: Explanation) -> Iterator[Escaped]:
    """Yield a sentence for the sources and one for the findings that did not fit, if there are any."""
    if explanation.omitted_passages:
        yield Escaped(f"{UNQUOTED} {pluralize(explanation.omitted_passages, 'more text')} that the agent read.")
    if explanation.omitted:
        yield Escaped(f"{pluralize(explanation.omitted, 'more finding')} did not fit. Read the whole call.")


def _quoted(explanation: Explanation | None) -> list[Escaped]:
    return [line for passage in explanation.passages for line in passage_lines(passage)] if explanation else []


def _lines(explanation: Explanation | None) -> list[Escaped]:
    if explanation is None:
        return [Escaped(MISSING_FINDINGS)]
    return [*map(describe_finding, explanation.findings), *describe_omissions(explanation)]


def quote_shortened(text: str, *, chat: bool = False) -> Escaped:
    """Quote a text, and leave the mark of an omission outside the quotes."""
    return Escaped(ELLIPSIS.join(part and quote(part, chat=chat) for part in text.split(ELLIPSIS, 1)))
