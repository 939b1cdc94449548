"""`acp policy`: what a voter's policy says of incidents, before it votes for real."""

from __future__ import annotations

import time
from collections import defaultdict, deque
from pathlib import Path
from typing import Annotated, Any

import msgspec
import typer
from msgspec.structs import replace

from replication.api.messages import ProposalInfo
from replication.cli.completion import voter_ids
from replication.cli.incidents import EXAMPLES, IncidentCase, load_incidents
from replication.cli.main import ExitCode
from replication.cli.options import Connection
from replication.cli.output import Answer, table
from replication.client import Client
from replication.consensus.holds import RELEASE, STATUS_ACTIONS
from replication.consensus.rules import VotingRules
from replication.errors import CallerError, OperatorError
from replication.node.config import read_config
from replication.node.directory import NodeDirectory
from replication.policy import engine as policies
from replication.policy.cel import calculates_with_raw_evidence
from replication.policy.dry_run import NO_VOTE, TrialCase, TrialResult, try_policy
from replication.policy.settings import PolicySettings
from replication.policy.worker import THINK_SECONDS, judging
from replication.schema.genesis import load_genesis
from replication.schema.voting_rules import Rules
from replication.ui.text.holds import holds_ended_at_the_time
from replication.ui.text.status import count_of

NOBODY = "voter"
"""The voter id given to a policy when none is named."""


def policy(
    options: Connection,
    incidents: Annotated[
        list[Path] | None, typer.Argument(metavar="INCIDENTS", help="Files with one JSON object a line; - for stdin.")
    ] = None,
    file: Annotated[Path | None, "A policy of rules."] = None,
    entry: Annotated[str | None, typer.Option(help="A policy in Python.", metavar="MODULE:CALLABLE")] = None,
    voter: Annotated[
        str | None,
        typer.Option(help="As whom it votes. Default: the node of --node-dir.", metavar="ID", autocompletion=voter_ids),
    ] = None,
    examples: Annotated[bool, "Try it on the incidents of acp demo as well."] = False,
    record: Annotated[bool, "Try it on the proposals of a cluster as well."] = False,
    last: Annotated[int, typer.Option(help="With --record: only the newest N.", min=1, max=10_000)] = 100,
    limit: Annotated[
        float | None,
        typer.Option(help="Seconds that a python policy may take for an incident. Default: as in a node.", min=0.1),
    ] = None,
    strict: Annotated[bool, "A rule that cannot be evaluated counts as failed."] = False,
) -> Answer:
    """Try a policy: what it votes on incidents of a file, or on what a cluster was asked (--record), there
    beside the decision and what --voter really voted, with the differences first.

    An incident may say which vote is expected of it. Exit code 7 when another one comes, 8 when the policy
    cannot be used. Rules that decided nothing are listed. With --node-dir, the policy is the one that this node directory names.
    The variable ends comes from the incident. With --record, it is reconstructed from the earlier proposals.
    """
    node_dir = options.node_dir if file is None and entry is None else None
    if sum(item is not None for item in (file, entry, node_dir)) != 1:
        raise CallerError("Say which policy: one of --file FILE, --entry MODULE:CALLABLE and --node-dir DIR.")
    if not (incidents or examples or record):
        raise CallerError("Say what to try it on: a file of incidents, --examples, or --record for a cluster's.")
    settings, owner, voting = _subject(file, entry, node_dir)
    name = voter or owner or NOBODY
    with judging(settings, node_dir or Path(), limit or THINK_SECONDS) as (judge, rules):
        given = [incident for path in incidents or () for incident in load_incidents(path)]
        if examples:  # the votes expected there are those of the demonstration's own policies
            given += [replace(one, votes={}) for one in load_incidents(EXAMPLES / "incidents.jsonl")]
        cases = [_given(incident, name, voting) for incident in given]
        if record:
            with options.open() as client:
                cases += _recorded(client, last, name, named=bool(voter or owner))
        trial = try_policy(judge, cases, rules)
    found = [_judged(finding, has_rules=bool(rules)) for finding in trial.findings]
    unused = [{"rule": number, "when": rules[number - 1].strip()} for number in trial.unused]
    raw = [
        {"rule": number, "when": when.strip()}
        for number, when in enumerate(rules, 1)
        if calculates_with_raw_evidence(when)
    ]
    expected = sum(item["expected"] is not None for item in found)
    columns = ("incident", "vote", "rule", "why", "expected", "voted", "decided", "")
    return Answer(
        {
            "voter": name,
            "incidents": found,
            "unused_rules": unused,
            "without_double": raw,
            "unexpected": trial.unmet,
            "differing": trial.differing,
            "with_problems": trial.broken,
        },
        table("", columns, map(_row, trial.findings, found)),
        table("Rules that decided none of these incidents", (">rule", "when"), [tuple(one.values()) for one in unused]),
        table(
            "Rules that calculate with numbers as they came, where 1.0 has become 1: write double(...) around each",
            (">rule", "when"),
            [tuple(one.values()) for one in raw],
        ),
        said=f"{count_of(len(found), 'incident')}; {expected - trial.unmet} of {expected} expectations met, "
        f"{count_of(trial.differing, 'difference')}, {trial.broken} with problems, "
        f"{count_of(len(unused), 'rule')} unused.",
        code=ExitCode.VERIFICATION if trial.unmet or (strict and trial.broken) else ExitCode.OK,
    )


def _subject(file: Path | None, entry: str | None, node_dir: Path | None) -> tuple[PolicySettings, str, VotingRules]:
    """The policy's settings, the id of its node ("" without a node directory), and the voting rules. Raises `OperatorError` for
    an unusable node_dir or a manual policy.
    """
    if node_dir is None:
        chosen = PolicySettings("python", entry=entry) if entry else PolicySettings("cel", file=str(file))
        return chosen, "", Rules().voting
    files = NodeDirectory(node_dir)
    config = read_config(files.config)
    if not config.policy.is_program:
        raise OperatorError(
            f"{files.config}: the policy of {config.id} is {config.policy.kind}: approvers vote. Give --file."
        )
    return config.policy, config.id, load_genesis(files.genesis).epoch.voting


def _given(incident: IncidentCase, voter: str, voting: VotingRules) -> TrialCase:
    """An incident of a file as `voter` would see it, with the vote expected of it where the file names one."""
    seen = policies.PolicyInput(
        proposer=incident.proposer,
        action=incident.action,
        target=incident.target,
        evidence=incident.evidence,
        critical=voting.is_critical(incident.action, incident.target),
        window_ms=incident.window_ms,
        expiry_ms=incident.expiry_ms,
        created_ms=time.time_ns() // 1_000_000,
        voter=voter,
        ends=incident.ends,
    )
    expected = incident.expect if isinstance(incident.expect, str) else None
    return TrialCase(incident.name, seen, expected=incident.votes.get(voter, expected))


def _recorded(client: Client, last: int, voter: str, *, named: bool) -> list[TrialCase]:
    """The newest proposals of a cluster, as incidents. A voter that it does not know is an error."""
    if named:
        next(iter(client.history(voter)), None)
    newest = deque[str](maxlen=last)
    by_target = defaultdict[str, list[ProposalInfo]](list)
    for listed in client.list_proposals():
        newest.append(listed.id)
        if listed.action in STATUS_ACTIONS:
            by_target[listed.target].append(listed)
    found = [client.get_proposal(id) for id in newest]
    for place, proposal in enumerate(found):
        if proposal.action == RELEASE:
            ends = holds_ended_at_the_time(proposal, by_target[proposal.target])
            found[place] = msgspec.structs.replace(proposal, ends=tuple(ends))
    is_known = client.handle.genesis is not None
    voting = client.epoch().voting if is_known else Rules().voting
    return [_case(proposal, voter, voting, named=named) for proposal in found if proposal.evidence is not None]


def _case(proposal: ProposalInfo, voter: str, voting: VotingRules, *, named: bool) -> TrialCase:
    """An open proposal is critical by these rules, a decided one if the record says so: the rules may have changed."""
    vote = proposal.vote_of(voter)
    tally = proposal.tally
    incident = policies.PolicyInput(
        proposer=proposal.proposer_id,
        action=proposal.action,
        target=proposal.target,
        evidence=proposal.evidence or {},
        critical=tally.is_critical if tally else voting.is_critical(proposal.action, proposal.target),
        window_ms=proposal.closes_ms and proposal.closes_ms - proposal.created_ms,
        expiry_ms=proposal.expires_ms and proposal.expires_ms - proposal.created_ms,
        created_ms=proposal.created_ms,
        voter=voter,
        ends=[
            policies.EndedHold(proposal_id=hold.proposal_id, action=hold.action, pending=hold.pending)
            for hold in proposal.ends
        ],
    )
    voted = None if not named else NO_VOTE if vote is None else vote.value.value
    return TrialCase(proposal.id, incident, voted=voted, decision=proposal.decision.value)


def _judged(finding: TrialResult, *, has_rules: bool) -> dict[str, Any]:
    """One result as a JSON object. ``rule`` is the deciding rule's number, "default", or None."""
    case = finding.case
    judgment = finding.judgment
    return {
        "name": case.name,
        "action": case.incident.action,
        "target": case.incident.target,
        "vote": finding.vote,
        "rule": judgment.rule or ("default" if has_rules and judgment.choice is not None else None),
        "reason": judgment.choice.reason if judgment.choice else "",
        "problems": [
            {"rule": found.rule, "message": found.message, "missing_key": found.missing}
            for found in judgment.diagnostics
        ],
        "expected": case.expected,
        "unexpected": finding.is_unmet,
        "voted": case.voted,
        "decided": case.decision,
        "differs": finding.differs,
    }


def _row(finding: TrialResult, item: dict[str, Any]) -> tuple[object, ...]:
    mark = "UNEXPECTED" if finding.is_unmet else "differs" if finding.differs else ""
    about = [item["name"], f"{item['action']} {item['target']}".strip()]
    why = [*filter(None, [item["reason"]]), *map(str, finding.errors)]
    return about, item["vote"], item["rule"], why, item["expected"], item["voted"], item["decided"], mark
