"""`acp report`: what a cluster decided, who took part and how it is, for approvers to look at."""

from __future__ import annotations

import time
from collections.abc import Iterator, Sequence
from itertools import combinations, islice, takewhile
from pathlib import Path
from typing import Annotated

import typer
from msgspec import to_builtins
from rich.console import RenderableType

from replication.admin.doctor import diagnose
from replication.api.messages import EntryInfo, VoteValue
from replication.cli.audit import entries_of
from replication.cli.certificate import read_lines
from replication.cli.completion import voter_ids
from replication.cli.doctor import SURVEY_SECONDS, examine
from replication.cli.options import Connection, GenesisOption, load_trusted
from replication.cli.output import Answer, pairs, table
from replication.client import Client
from replication.client.errors import UnknownNodeError
from replication.client.status import merge
from replication.ui.html import milliseconds, moment, save
from replication.ui.report.page import Live, Subject, render
from replication.ui.report.summary import STATES, ReportData, tell
from replication.ui.text.entries import BACKGROUND, ExportedEntries, read_entry
from replication.verify import verify_export

MAX_BACKGROUND = 10_000
"""Limit on entries of one type read from before the reported range, since a lying node could send any number."""

MAX_OPEN = 50
"""Limit on open proposals whose missing votes are fetched, at one call each."""


def report(
    options: Connection,
    html: Annotated[Path | None, "Write one page to this file."] = None,
    last: Annotated[int, typer.Option(help="Only the newest N entries of the record.", min=1)] = 20_000,
    exported: Annotated[
        Path | None, typer.Option("--from", help="An exported record instead of a cluster; verified first.")
    ] = None,
    genesis: GenesisOption = None,
    voter: Annotated[
        str, typer.Option(help="Show how this voter voted, one by one.", metavar="ID", autocompletion=voter_ids)
    ] = "",
) -> Answer:
    """Sum up what was decided, how, and by whom.

    With --from nothing is asked of any node, and the record is verified with the genesis file; exit code 7 when it is
    not whole.
    """
    subject = _online(options, last) if exported is None else _offline(exported, genesis, options, last)
    if html is not None:
        save(html, render(subject))
    shown: Sequence[RenderableType] = [_votes(subject.story, voter)] if voter else [] if html else _figures(subject)
    return Answer(_document(subject), *shown, said=f"Wrote {html}." if html else "")


def _online(options: Connection, last: int) -> Subject:
    with options.open() as client:
        founders = None if client.handle.genesis is None else client.handle.genesis.epoch
        found = examine(client.handle, min(SURVEY_SECONDS, options.timeout))
        status = client.status()
        head = client.audit_head(node=status.node_id)
        start = max(0, head.audit_size - last)
        shown = list(_entries(client, status.node_id, start, head.audit_size))
        evidence = {entry.proposal_id: entry.evidence for entry in shown if entry.event_type == "propose"}
        story = tell(map(read_entry, shown), founders, start, evidence)
        open_ones = [case.id for case in story.cases if case.state == "open"][-MAX_OPEN:]
        missing = {name: client.get_proposal(name, node=status.node_id).missing for name in open_ones}
    return Subject(
        name=status.name,
        cluster_id=status.cluster_id,
        made_ms=time.time_ns() // 1_000_000,
        source=(
            f"The record is that of {status.node_id}, which was not verified here (acp report --from does that); what "
            "the nodes are doing now is their own word."
        ),
        story=story,
        head=head.audit_head,
        live=Live(merge(found.answers), diagnose(found)) if found.answers else None,
        missing=missing,
    )


def _offline(exported: Path, genesis: Path | None, options: Connection, last: int) -> Subject:
    """The report's subject from a verified export. Raises `VerificationError`, `OperatorError`, `UsageError`."""
    trusted = load_trusted(genesis, options.directory)
    entries = ExportedEntries(last)
    found = verify_export(entries.watch(read_lines(exported)), trusted)
    return Subject(
        name=trusted.name,
        cluster_id=found.cluster,
        made_ms=time.time_ns() // 1_000_000,
        source=(
            f"From an exported record of {found.size:,} entries, of which every signature, tally and commit was "
            "verified with the genesis file. A shorter record would verify too: compare its head with those of "
            "several nodes."
        ),
        story=tell(entries.found, trusted.epoch, entries.start, entries.evidence),
        head=found.head,
    )


def _entries(client: Client, node: str, start: int, end: int) -> Iterator[EntryInfo]:
    """One node's entries in order: those of the `BACKGROUND` types before `start`, then all up to `end`."""
    earlier = [
        entry
        for kind in (BACKGROUND if start else ())
        for entry in islice(entries_of(client, 0, kind, node), MAX_BACKGROUND)
        if entry.sequence < start
    ]
    yield from (sorted(earlier, key=lambda entry: entry.sequence))
    yield from (takewhile(lambda entry: entry.sequence < end, entries_of(client, start, "", node)))


def _votes(story: ReportData, voter: str) -> RenderableType:
    known = [one.id for one in story.voters]
    if voter not in known:
        raise UnknownNodeError(f"{voter!r:.80} has never been a voter. Voters were {', '.join(known)}.")
    cases = [case for case in story.cases if voter in case.votes]
    rows = [(case.id, case.action, case.target, case.votes[voter], case.state) for case in cases]
    return table(f"Votes of {voter}", ("proposal", "action", "target", "vote", "decision"), rows)


def _figures(subject: Subject) -> Sequence[RenderableType]:
    """The figures, then how each voter took part, and who votes alike."""
    story = subject.story
    facts = {
        "cluster": f"{subject.name} {subject.cluster_id[:16]}".strip(),
        "entries": f"{story.first} to {story.size - 1}",
        "from": moment(story.begin_ms),
        "to": moment(story.end_ms),
        **{state: story.count(state) for state in STATES},
        "not carried out": len(story.unconfirmed),
        "median time": milliseconds(story.median_ms),
        "changes of coordinator": len(story.turns),
        "changes of voters or rules": len(story.changes),
        "evidence against": ", ".join(sorted({item.who for item in story.accusations})) or "nobody",
        "blocs": "; ".join(_bloc(story, bloc) for bloc in story.blocs[0]) or "none",
        "findings": None if subject.live is None else len(subject.live.findings),
    }
    votes = [
        (voter.id, *(voter.votes[value] for value in VoteValue), voter.silent, milliseconds(voter.median_delay_ms))
        for voter in story.voters
    ]
    ids = [voter.id for voter in story.voters]
    alike = [
        (one, *(f"{story.agreement[one][other]:.2f}" if story.common(one, other) else "-" for other in ids))
        for one in ids
    ]
    return (
        pairs(facts),
        table("Votes", ("voter", *(f">{value}" for value in VoteValue), ">silent", ">median time"), votes),
        table("How often two took the same side, from 0 to 1", ("", *(f">{name}" for name in ids)), alike),
    )


def _bloc(story: ReportData, voters: Sequence[str]) -> str:
    """Who votes alike, and on how many proposals that rests."""
    compared = min(story.common(*pair) for pair in combinations(voters, 2))
    return f"{', '.join(voters)} ({compared} proposals compared)"


def _document(subject: Subject) -> dict[str, object]:
    """The report for --json."""
    story = subject.story
    live = subject.live
    return {
        "name": subject.name,
        "cluster_id": subject.cluster_id,
        "made_ms": subject.made_ms,
        "source": subject.source,
        "audit_head": subject.head,
        "first_entry": story.first,
        "audit_size": story.size,
        "begin_ms": story.begin_ms,
        "end_ms": story.end_ms,
        "proposals": [
            {**to_builtins(case), "confirmed": case.is_confirmed, "missing": subject.missing.get(case.id, ())}
            for case in story.cases
        ],
        "voters": [
            {
                "id": voter.id,
                "voter": voter.is_voter,
                "asked": voter.asked,
                **{value.value: voter.votes[value] for value in VoteValue},
                "silent": voter.silent,
                "prevailed": voter.prevailed,
                "median_delay_ms": voter.median_delay_ms,
            }
            for voter in story.voters
        ],
        "agreement": story.agreement,
        "blocs": story.blocs[0],
        "coordinators": story.turns,
        "changes": story.changes,
        "evidence": story.accusations,
        "can_decide": None if live is None else live.picture.can_decide,
        "findings": None if live is None else live.findings,
    }
