"""The part of `acp audit report` that judges the voters: attendance, delays, failures, wrong votes and independence."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from typing import Any, Final

from rich.console import RenderableType

from agent_consensus.formats.names import decode_name
from replication._util.limits import parse_proposal_id
from replication._util.plural import pluralize
from replication.cli.audit.archives import warn
from replication.cli.common.output import pairs, table
from replication.consensus.model import VoteValue
from replication.errors import UnknownNodeError, UsageError
from replication.history.labels import VoteLabel
from replication.history.report_sources import ReportInput
from replication.history.summary import Participation, ReportData
from replication.ui.html import milliseconds, percent
from replication.ui.text.labels import label

MAX_NAMED: Final = 10
"""The number of labels that one message names."""


def check_labels(report: ReportInput, labels: Mapping[str, VoteLabel]) -> None:
    """Raise `UsageError` for a label of a proposal that does not exist, and warn of those that a report leaves out."""
    if not labels:
        return
    unknown = [name for name in labels if not 0 < parse_proposal_id(name) <= report.data.last_proposal]
    if unknown and not report.is_partial:
        raise UsageError(
            f"The labels name {_listed(unknown, labels)}, but the audit log has "
            f"{pluralize(report.data.last_proposal, 'proposal')}. Correct the IDs, or use the audit log that has them."
        )
    covered = {proposal.id for proposal in report.data.selected() if proposal.id in labels}
    if outside := [name for name in labels if name not in covered]:
        warn(f"The report does not cover these labeled proposals, so they are not counted: {_listed(outside, labels)}.")


def _listed(names: Sequence[str], labels: Mapping[str, VoteLabel]) -> str:
    shown = ", ".join(f"{name} (line {labels[name].line})" for name in names[:MAX_NAMED])
    return f"{shown} and {len(names) - MAX_NAMED:,} more" if len(names) > MAX_NAMED else shown


class VoterReport:
    """The figures about each voter, as tables and as JSON, for the proposals of a report.

    Args:
        data: The history from the audit log.
        failures: The IDs of the proposals on which each voter has failed. An omitted voter's failures are unknown.
        labels: The right votes by proposal ID, or nothing.
    """

    def __init__(
        self, data: ReportData, failures: Mapping[str, frozenset[str]], labels: Mapping[str, VoteLabel]
    ) -> None:
        self._data = data
        self._labels = labels
        covered = {proposal.id for proposal in data.proposals}
        self._failures = {voter: len(failed & covered) for voter, failed in failures.items()}
        self._labeled = [(proposal, labels[proposal.id]) for proposal in data.proposals if proposal.id in labels]
        self._wrong_decisions = [
            (proposal, right) for proposal, right in self._labeled if proposal.is_wrong(right.vote)
        ]
        self._votes = Counter(
            (voter, vote, right.vote) for proposal, right in self._labeled for voter, vote in proposal.votes.items()
        )

    def votes_of(self, voter: str) -> RenderableType:
        """Return the table of one voter's votes, or raise `UnknownNodeError`."""
        if voter not in self._data.voter_ids:
            names = ", ".join(self._data.voter_ids)
            raise UnknownNodeError(f"{voter!r:.80} has never been a voter. Specify one of: {names}.")
        rows = [
            (item.id, item.action, item.target, item.votes[voter], label(item.state), *self._label_of(item.id))
            for item in self._data.proposals
            if voter in item.votes
        ]
        columns = "proposal", "action", "target", "vote", "decision", "right vote", "note"
        return table(f"Votes of {voter}", columns, rows)

    def tables(self) -> Iterator[RenderableType]:
        """Yield the tables about all voters."""
        data = self._data
        yield table(
            "Votes",
            ("voter", *(f">{value}" for value in VoteValue), ">missed", ">absent when needed"),
            [
                (voter.id, *(voter.votes[value] for value in VoteValue), voter.missed, voter.absent_when_needed)
                for voter in data.voters
            ],
        )
        yield table(
            "Delays and failures (each node reports its own failures)",
            ("voter", ">median time", ">95th percentile", ">failures"),
            [
                (
                    voter.id,
                    milliseconds(voter.median_delay_ms),
                    milliseconds(voter.p95_delay_ms),
                    self._failures.get(voter.id, "unknown"),
                )
                for voter in data.voters
            ],
        )
        if self._labels:
            yield from self._label_tables()
        yield table(
            "Agreement between voters",
            ("", *(f">{name}" for name in data.voter_ids)),
            [
                (voter, *(percent(*data.pairs.counts(voter, other)) for other in data.voter_ids))
                for voter in data.voter_ids
            ],
        )
        yield from self._dissent_tables()

    def document(self) -> dict[str, object]:
        """Return the same figures as JSON, in which an unknown value is null."""
        wrong_decisions = [
            {"id": proposal.id, "state": proposal.state, "right_vote": right.vote, "note": right.note}
            for proposal, right in self._wrong_decisions
        ]
        return {
            "voters": list(map(self._voter_document, self._data.voters)),
            "agreement": self._agreement(),
            "blocs": self._data.blocs,
            "shared_dissent": self._data.shared_dissent,
            "labeled": len(self._labeled) if self._labels else None,
            "wrong_decisions": wrong_decisions if self._labels else None,
        }

    def _voter_document(self, voter: Participation) -> dict[str, Any]:
        mistakes = self._mistakes(voter.id)
        return {
            "id": voter.id,
            "is_voter": voter.is_voter,
            "eligible": voter.eligible,
            **{value.value: voter.votes[value] for value in VoteValue},
            "missed": voter.missed,
            "absent_when_needed": voter.absent_when_needed,
            "with_outcome": voter.with_outcome,
            "median_delay_ms": voter.median_delay_ms,
            "p95_delay_ms": voter.p95_delay_ms,
            "failures": self._failures.get(voter.id),
            **(mistakes if self._labels else dict.fromkeys(mistakes)),
        }

    def _mistakes(self, voter: str) -> dict[str, int]:
        approve, reject = VoteValue.APPROVE, VoteValue.REJECT
        return {
            "right_votes": self._votes[voter, approve, approve] + self._votes[voter, reject, reject],
            "wrong_approvals": self._votes[voter, approve, reject],
            "wrong_rejections": self._votes[voter, reject, approve],
        }

    def _label_of(self, proposal_id: str) -> tuple[str, str]:
        right = self._labels.get(proposal_id)
        return (right.vote, right.note) if right else ("", "")

    def _agreement(self) -> dict[str, dict[str, float | None]]:
        return {
            voter: {other: rate if self._data.common(voter, other) else None for other, rate in rates.items()}
            for voter, rates in self._data.agreement.items()
        }

    def _label_tables(self) -> Iterator[RenderableType]:
        yield table(
            f"Votes on {pluralize(len(self._labeled), 'labeled proposal')}",
            ("voter", ">right votes", ">wrong approvals", ">wrong rejections"),
            [(voter, *self._mistakes(voter).values()) for voter in self._data.voter_ids],
        )
        yield ""
        yield pairs({"wrong decisions": f"{len(self._wrong_decisions):,} of {len(self._labeled):,}"})
        yield table(
            "Wrong decisions",
            ("proposal", "action", "target", "decision", "right vote", "note"),
            [
                (item.id, item.action, decode_name(item.target), label(item.state), right.vote, right.note)
                for item, right in self._wrong_decisions
            ],
        )

    def _dissent_tables(self) -> Iterator[RenderableType]:
        dissent = self._data.shared_dissent
        groups = "; ".join(", ".join(group) for group in dissent.groups)
        if dissent.untested:
            finding = f"not tested. {dissent.untested}"
        elif dissent:
            finding = f"{groups}. These voters may collude, or share a model or a source of data."
        else:
            finding = f"none beyond chance in {dissent.proposals:,} proposals"
        yield ""
        yield pairs({"shared dissent": finding})
        yield table(
            f"Votes against the majority by both voters, in {dissent.proposals:,} proposals",
            ("voters", ">shared", ">expected by chance", ">p-value"),
            [
                (", ".join(pair.voters), pair.shared, f"{pair.expected:,.1f}", f"{pair.p_value:.1g}")
                for pair in dissent.pairs
            ],
        )
