"""Loads the explanation of a tool call, which `review.html` shows on the call's page and in the Inbox.

A `Review` combines the call with the voters' reasons for sending it to an approver (`ui.text.review`), and with the
earlier uses of the values to which they object (`histories`).
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass

from agent_consensus.formats.arguments import argument_rows
from agent_consensus.formats.escape import Escaped
from agent_consensus.formats.quoting import quote
from replication.api.messages.voting import ProposalInfo
from replication.protocol.schema.kinds import ProposalKind
from replication.protocol.schema.tool_calls.explanations import FindingRecord
from replication.ui.console.cache import ConsoleCache
from replication.ui.console.context import Console
from replication.ui.text.calls import ProposedCall, render_name
from replication.ui.text.passages import TextRun
from replication.ui.text.review import Grounds, ReviewKind, collect_grounds


@dataclass(frozen=True, slots=True)
class Review:
    """The explanation of one tool call.

    Attributes:
        confirmed: The reasons for the review that f + 1 voters signed, so that at least one signer is correct.
        unconfirmed: The reasons that fewer voters signed, which faulty voters could have invented.
        history: A sentence about the earlier use of each confirmed value.
    """

    proposal: ProposalInfo
    call: ProposedCall
    confirmed: Grounds
    unconfirmed: list[Grounds]
    history: dict[FindingRecord, str]

    @property
    def title(self) -> Escaped:
        """The name of the tool."""
        return render_name(self.call.tool)

    def marked_arguments(self) -> Iterator[tuple[Escaped, list[TextRun]]]:
        """Yield the name and the whole value of each argument, with a mark on each part that has no trusted origin."""
        for name, text in argument_rows(self.call.arguments or {}):
            findings = (item for item in self.confirmed.values if _overlap(item.argument, name.replace('"', "")))
            values = [quote(item.value)[1:-1] for item in findings if item.value]
            pattern = "|".join(map(re.escape, sorted(values, key=len, reverse=True)))
            # The pattern has one group, so the pieces alternate between plain text and a value to mark.
            pieces = re.split(rf"(?<!\w)({pattern})(?![\w=(])", text) if values else [text]
            yield name, [TextRun("mark" if index % 2 else "text", Escaped(piece)) for index, piece in enumerate(pieces)]


def _overlap(first: str, second: str) -> bool:
    """Return whether two dotted paths are equal, or one contains the other."""
    return f"{first}.".startswith(f"{second}.") or second.startswith(f"{first}.")


async def load_review(console: Console, proposal: ProposalInfo) -> Review | None:
    """Return the explanation of a proposal that has its verdicts, or None if the proposal is not a tool call."""
    call = console.cache.description(proposal).call
    if call is None:
        return None
    confirmed, unconfirmed = collect_grounds(proposal.verdicts, console.cache.max_faulty)
    values = [(finding.argument, finding.value) for finding in confirmed.values]
    sentences = await console.cache.histories.describe(proposal, values)
    return Review(proposal, call, confirmed, unconfirmed, dict(zip(confirmed.values, sentences, strict=True)))


def kind_of(cache: ConsoleCache, proposal: ProposalInfo) -> ReviewKind:
    """Return why a proposal waits for a human. Only what f + 1 voters signed counts."""
    if proposal.kind is not ProposalKind.CALL:
        return ReviewKind.PROPOSAL
    return collect_grounds(proposal.verdicts, cache.max_faulty)[0].kind
