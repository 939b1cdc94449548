"""The `acp propose` command, which asks the voters to decide on an action such as a quarantine.

Most of the checks here concern a release. Quarantines, terminations and restrictions accumulate on an agent as *holds*,
and a release ends those whose proposal number is at most its `seen` value. It therefore cannot end a newer hold that
its proposer did not know about.

`acp vote` and the `acp admin` commands use the helpers of this module to submit a proposal or to report its result.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import cache, partial
from typing import Annotated, Any, Final

import typer

from agent_consensus.formats.names import encode_name, is_family
from replication._util.limits import MAX_COOLDOWN_MS, MAX_EVIDENCE_BYTES, parse_proposal_id
from replication._util.paths import open_file
from replication._util.text import decode_text
from replication._util.times import host_time_ms, parse_duration_ms
from replication.api.client import Client
from replication.api.evidence import mask_evidence, read_evidence
from replication.api.incidents import SHARED_RELEASE
from replication.api.messages.agents import HoldInfo
from replication.api.messages.cluster import Membership
from replication.api.messages.voting import ProposalInfo
from replication.cli.common import views
from replication.cli.common.connection import SIGNS
from replication.cli.common.options import (
    RequestIdOption,
    WaitOption,
    WindowOption,
    normalize_proposal_id,
    to_milliseconds,
)
from replication.cli.common.output import CommandResult, is_stdout_terminal, note
from replication.consensus.holds import BLOCKING_ACTIONS, HOLD_ACTIONS, RELEASE
from replication.errors import CallerError, ReplicationError, UsageError
from replication.ui.text.holds import name_notes, release_warnings, status_note, summarize
from replication.ui.text.status import is_executed
from replication.ui.text.votes import outlook

POLL_SECONDS: Final = 1.0
MAX_EVIDENCE_FILE_BYTES: Final = 64 * MAX_EVIDENCE_BYTES
"""The most that --evidence reads. Indentation and escapes make a file much larger than its stored form."""


def propose(
    client: Annotated[Client, SIGNS],
    action: Annotated[
        str,
        typer.Argument(
            help=(
                "Action: quarantine, terminate, escalate, release, restrict, or a custom action from the voting rules."
            ),
            autocompletion=lambda: ["quarantine", "terminate", "escalate", "release", "restrict"],
        ),
    ],
    target: Annotated[str, typer.Argument(help="Agent name, or * for all agents. Optional for escalate.")] = "",
    evidence: Annotated[
        str, typer.Option(help="Evidence as a JSON object, as @FILE, or as - to read stdin.", metavar="JSON|@FILE|-")
    ] = "",
    deny: Annotated[
        list[str] | None,
        typer.Option(
            help="For a restrict: pattern of the tools to deny, in which * matches any text. Repeatable.",
            metavar="PATTERN",
        ),
    ] = None,
    review: Annotated[
        list[str] | None,
        typer.Option(
            help="For a restrict: pattern of the tools that need human approval for each call. Repeatable.",
            metavar="PATTERN",
        ),
    ] = None,
    literal: Annotated[
        bool,
        typer.Option(
            "--literal", help="The target is one agent's name, although it looks like a pattern or a list, as a,b does."
        ),
    ] = False,
    window: WindowOption = None,
    expiry: Annotated[
        float | None, "Time until the proposal expires, or 0 for one week. Default: set by the voting rules."
    ] = None,
    keep: Annotated[
        str | None,
        typer.Option(
            help="For a release: keep this hold and all newer holds, and end only the older ones.",
            metavar="ID",
            callback=normalize_proposal_id,
        ),
    ] = None,
    keep_restrictions: Annotated[
        bool,
        typer.Option(
            "--keep-restrictions", help="For a release: end the stops, and keep all restrictions, also older ones."
        ),
    ] = False,
    seen: Annotated[
        int | None,
        typer.Option(
            help="For a release: end only the holds with a proposal number up to this one. Default: all current holds.",
            min=0,
        ),
    ] = None,
    incident: Annotated[
        str | None,
        typer.Option(
            help="Key of the incident. Reports with the same key, action and target cause one action.", metavar="KEY"
        ),
    ] = None,
    cooldown: Annotated[
        str | None,
        typer.Option(
            help=(
                "With --incident: for how long a rejection answers the same evidence, and an approved action that is "
                "no hold answers any evidence. From 1s to 7d. Default: 1h."
            ),
            metavar="DURATION",
        ),
    ] = None,
    wait: WaitOption = False,
    request_id: RequestIdOption = None,
) -> CommandResult:
    """Propose an action against an agent.

    The node that receives the request becomes the proposer and votes like any other voter. If stdout is not a
    terminal, the command prints the proposal's ID there.

    Approved quarantine, terminate and restrict actions accumulate as holds, and only a release ends them. To change an
    agent from quarantined to restricted, get the restriction approved first. Then release the older holds, and pass the
    ID of the restriction as --keep.

    With --keep-restrictions, a restriction that is older than the quarantine must first be approved again. The command
    then proposes or joins that renewal. Repeat the command after its approval, or add --wait.

    A hold also reaches the names that differ only in letter case or Unicode form. A release ends only the holds with
    its own spelling.

    With --incident, the result can be an earlier proposal: the incident's approval, or the open or rejected proposal
    with the same evidence. Releases of the same holds join one proposal, unless they have --evidence or --request-id.

    A restriction needs at least one --deny or --review. Quote the patterns, so that the shell does not expand them.

    Examples:
        acp propose quarantine agent-7 --evidence '{"score": 0.97}'
        acp propose terminate agent-7 --evidence @incident.json --wait
        acp propose quarantine agent-7 --incident data-leak --evidence @alert.json
        acp propose restrict agent-7 --deny 'send_*' --review 'transfer_*'
        acp propose release agent-7 --keep prop-0005
    """
    if action != RELEASE and (keep is not None or seen is not None):
        raise CallerError(
            f"--keep and --seen apply only to the release action, not to {action!r:.80}. Remove the option."
        )
    if keep is not None and seen is not None:
        raise CallerError("--keep and --seen cannot be used together. Specify only one of them.")
    if keep_restrictions and (action != RELEASE or keep is not None):
        raise CallerError("--keep-restrictions applies only to a release without --keep. Remove the option.")
    target = encode_name(target)
    is_release = action == RELEASE and is_family(target)
    reaching = client.holds(target) if is_release else []
    holds = [hold for hold in reaching if hold.target == target]
    if keep is not None:
        seen = _seen_below(holds, target, keep)
    if keep_restrictions and seen is None:
        seen = max((hold.number for hold in holds if hold.action in BLOCKING_ACTIONS and not hold.pending), default=0)
    if is_release and request_id is None:  # A retry finds no hold, because its first attempt has ended them.
        _require_hold(reaching, target, seen)
    content = parse_evidence(evidence) if evidence else None
    durations = {"window_ms": to_milliseconds(window), "expiry_ms": to_milliseconds(expiry)}
    if cooldown is not None:
        durations["cooldown_ms"] = parse_duration_ms(cooldown, "--cooldown", min_ms=1000, max_ms=MAX_COOLDOWN_MS)
    if is_release and incident is None and not content and request_id is None and cooldown is None:
        incident = SHARED_RELEASE
    earlier = client.summary().total_proposals if incident else 0
    # Read the membership first. An error after the write would wrongly suggest that the proposal failed.
    membership = client.voters()
    if keep_restrictions and is_release and (renewal := _open_renewal(client, target, seen or 0, wait=wait)):
        update = views.describe_update(
            f"First renew the restriction as {renewal.id}", renewal, views.read_deciders(client, membership, renewal)
        )
        return proposal_result(
            renewal, [*update, "No release is proposed yet. Repeat this command after the approval."]
        )
    check_name = cache(partial(_note_other_names, client, action, target))
    proposal = submit_proposal(
        client,
        membership,
        action,
        target,
        content,
        wait=wait,
        before_wait=check_name,
        literal=literal,
        request_id=request_id,
        seen=seen,
        incident=incident,
        deny=deny or (),
        review=review or (),
        **durations,
    )
    check_name()
    proposal = wait_for_receipt(client, proposal, membership)
    is_own = not incident or (
        parse_proposal_id(proposal.id) > earlier and proposal.evidence == mask_evidence(action, content or {})
    )
    verb = "Created" if is_own else "Joined"
    messages = views.describe_update(
        f"{verb} {proposal.id}", proposal, views.read_deciders(client, membership, proposal)
    )
    messages += describe_agent_status(client, proposal)
    if deny or review:
        from replication.cli.decisions.unmatched_patterns import unmatched_patterns

        messages += unmatched_patterns(client, target, [*(deny or ()), *(review or ())])
    if is_release:
        messages += release_warnings(proposal, holds, is_default=seen is None, may_repeat=request_id is not None)
    return proposal_result(proposal, messages)


def proposal_result(proposal: ProposalInfo, messages: Iterable[str]) -> CommandResult:
    """Return the result of a command that created a proposal.

    The ID goes to stdout, so that a script can vote on exactly this proposal. A terminal shows it in the messages.
    """
    return CommandResult(proposal, *(() if is_stdout_terminal() else (proposal.id,)), messages=messages)


def _open_renewal(client: Client, target: str, seen: int, *, wait: bool) -> ProposalInfo | None:
    """Return a renewal that the voters must approve before a release up to `seen`, or None if none is left.

    Raises:
        CallerError: With `wait`, a renewal was not approved.
    """
    from replication.ui.activity.releases import renew_restrictions

    source = client._client
    while renewal_ids := client._run(
        renew_restrictions(source.read, partial(source.propose, literal=True), target, seen)
    ):
        renewal = client.get_proposal(renewal_ids[0])
        if not wait:
            return renewal
        note(f"Waiting for the approval of {renewal.id}, which renews a restriction.")
        while not renewal.decided:
            time.sleep(POLL_SECONDS)
            renewal = client.get_proposal(renewal.id)
        if not renewal.approved:
            raise CallerError(f"{renewal.id} was not approved, so a release would end the restriction.")
    return None


def _note_other_names(client: Client, action: str, target: str) -> None:
    """Say whether the target of a proposed hold is unknown, and which known agents it resembles."""
    if action in HOLD_ACTIONS:
        from replication.ui.activity.seen import look_up

        for line in name_notes(target, client._run(look_up(client._client, target))):
            note(line)


def _require_hold(holds: Sequence[HoldInfo], target: str, seen: int | None) -> None:
    """Raise `CallerError` if a release would end none of the holds that reach its target."""
    if not any(it.target == target and (seen is None or parse_proposal_id(it.proposal_id) <= seen) for it in holds):
        remaining = f" The agent has {summarize(holds, with_target=True)}." if holds else ""
        raise CallerError(
            f"This release would end no hold on {target}. Run `acp agents` to check the name and its holds. "
            f"A hold on a parent agent or on another spelling needs a release of that name.{remaining}"
        )


def _seen_below(holds: list[HoldInfo], target: str, kept_id: str) -> int:
    """Return the highest proposal number that a release may cover without ending the hold `kept_id`.

    The result is the `seen` value of the release. All newer holds also remain in force.

    Raises:
        CallerError: The hold does not exist or is not approved yet.
    """
    kept = next((hold for hold in holds if hold.proposal_id == kept_id), None)
    if kept is None:
        raise CallerError(f"--keep {kept_id:.80} is not a hold on {target!r:.80}, which has {summarize(holds)}.")
    # If the pending hold were rejected later, the release would leave the agent with no hold at all.
    if kept.pending:
        raise CallerError(f"{kept_id} is still open for voting. Propose the release after {kept_id} is approved.")
    return parse_proposal_id(kept_id) - 1


def describe_agent_status(client: Client, proposal: ProposalInfo) -> list[str]:
    """Describe an agent's status after a release or restriction was approved.

    Other holds on the agent may override the effect of the proposal.
    """
    if proposal.approved and proposal.action in (RELEASE, "restrict"):
        with suppress(ReplicationError):  # the write succeeded, so do not report a failure
            return status_note(proposal, client.holds(proposal.target))
    return []


def submit_proposal(
    client: Client,
    membership: Membership,
    *arguments: Any,
    wait: bool,
    before_wait: Callable[[], object] = lambda: None,
    **options: Any,
) -> ProposalInfo:
    """Create a proposal and return it. With `wait`, print what it waits for, and block until it is decided."""

    def announce(proposal: ProposalInfo) -> None:
        note(f"{proposal.id} {outlook(proposal, views.read_deciders(client, membership, proposal), host_time_ms())}.")
        before_wait()

    with ThreadPoolExecutor(1) as pool:  # `on_open` runs in the client's thread, so it cannot call the client.
        return client.propose(
            *arguments, wait_for_decision=wait, on_open=lambda proposal: pool.submit(announce, proposal), **options
        )


def parse_evidence(text: str) -> dict[str, Any]:
    """Parse the value of --evidence: a JSON object, ``@FILE``, or ``-`` for stdin.

    Raises:
        CallerError: The evidence is not a JSON object, or its stored form is larger than 64 KiB.
    """
    if text == "-":
        raw = sys.stdin.buffer.read(MAX_EVIDENCE_FILE_BYTES + 1)
    elif text.startswith("@"):
        with open_file(text[1:]) as file:
            raw = file.read(MAX_EVIDENCE_FILE_BYTES + 1)
    elif text.lower().endswith(".json") or os.path.exists(text):  # noqa: PTH110  # `Path` raises for a long text
        raise CallerError(f"--evidence takes JSON, not a file name. To read the file, write {'@' + text!r:.200}.")
    else:
        raw = text.encode(errors="surrogateescape")
    if len(raw) > MAX_EVIDENCE_FILE_BYTES:
        raise CallerError(
            f"The evidence is larger than {MAX_EVIDENCE_FILE_BYTES} bytes, and at most {MAX_EVIDENCE_BYTES} bytes of "
            "compact JSON can be stored. Include only the data that the voters need."
        )
    return read_evidence(decode_text(raw, text[1:] if text.startswith("@") else "The evidence", UsageError))


def wait_for_receipt(client: Client, proposal: ProposalInfo, membership: Membership) -> ProposalInfo:
    """Wait briefly for an executor's receipt if stdout is a terminal, and return the updated proposal.

    Without the wait, the reported execution status would usually be out of date before the user reads it.
    """
    end = time.monotonic() + (POLL_SECONDS if membership.executors and is_stdout_terminal() else 0)
    with suppress(ReplicationError):  # the write succeeded, so do not report a failure
        while is_executed(proposal) is False and not proposal.receipts and time.monotonic() < end:
            time.sleep(POLL_SECONDS / 10)
            proposal = client.get_proposal(proposal.id, timeout_seconds=POLL_SECONDS)
    return proposal
