"""The `acp proposal` commands `list`, `close` and `certificate`."""

from __future__ import annotations

import json
from collections.abc import Iterable, Sequence
from typing import Annotated, Literal

import typer
from msgspec.structs import replace

from replication._util.codec import decode, encode
from replication._util.limits import MAX_PAGE_SIZE, parse_proposal_id
from replication._util.search import Search
from replication.api.client import Client
from replication.api.client.async_client import Certificate
from replication.api.messages.voting import ListProposalsRequest, ProposalInfo
from replication.cli.audit import questions
from replication.cli.audit.archives import ArchivesOption, find_archives, from_archives
from replication.cli.audit.audit import write_lines
from replication.cli.audit.verify import render_certificate
from replication.cli.common import views
from replication.cli.common.completion import ProposalArgument
from replication.cli.common.connection import ConnectionOptions, connection_flags
from replication.cli.common.options import JsonOption, OutputOption, reject_options
from replication.cli.common.output import CommandResult, is_stdout_terminal, note, print_verbatim, table
from replication.consensus.model import ProposalStatus
from replication.errors import NotFoundError, UnavailableError
from replication.history.files import confirm_early_blocks
from replication.history.selection import ProposalFilter, require_search
from replication.node.storage.archives import Archive
from replication.protocol.errors import OutgrownError
from replication.protocol.schema.kinds import ProposalKind
from replication.protocol.verify.certificate import DecisionCertificate, verify_certificate
from replication.ui.text.status import MAX_LISTED_PROPOSALS, urgency


def list_proposals(
    options: ConnectionOptions,
    ctx: typer.Context,
    only_open: Annotated[bool, typer.Option("--open", help="Show only open proposals, most urgent first.")] = False,
    unconfirmed: Annotated[bool, "Show only approved proposals that wait for an executor."] = False,
    agent: questions.AgentOption = None,
    action: questions.ActionOption = None,
    since: questions.SinceOption = None,
    until: questions.UntilOption = None,
    words: Annotated[
        str,
        typer.Option(
            "--search",
            metavar="WORDS",
            help="Words that must all be part of a proposal's ID, names, evidence, reasons or date (YYYY-MM-DD).",
        ),
    ] = "",
    archives: ArchivesOption = None,
    output_format: questions.FormatOption = "text",
    output: questions.CsvFileOption = None,
    as_json: JsonOption = False,
) -> CommandResult | None:
    """List proposals from oldest to newest.

    With --agent, --action, --since, --until, --archives or --format csv, the list includes archived proposals.
    --search covers only the proposals that the nodes have not archived.

    Pending tool calls come last, after any proposed holds. With --open, the table shows the missing votes. If --node or
    --node-dir selects your voter, the proposals that need its vote come first. Running `acp` without arguments also
    lists the open proposals if a cluster is configured.

    Examples:
        acp proposal list
        acp proposal list --open --json
        acp proposal list --agent agent-7 --action quarantine --since 30d
        acp proposal list --search "refund A-4711"
    """
    if search := Search.parse(words):
        reject_options("the nodes search only what they have not archived", archives=archives or None)
    if only_open:
        reject_options("an open proposal waits for no executor", unconfirmed=unconfirmed or None)
    selection = questions.select(agent, action, since, until)
    is_csv = questions.wants_csv(output_format, output, as_json=as_json)
    with options.open() as client:
        found = _find(client, search) if search else None
        if is_csv:
            report = questions.read_log(options, selection, find_archives(client, options, archives))
            histories = (
                item
                for item in report.data.selected()
                if (item.state == "open" or not only_open)
                and (item.is_unconfirmed or not unconfirmed)
                and (found is None or item.id in found)
            )
            return questions.write_csv(report, histories, output)
        listed = {
            item.id: item
            for item in client.list_proposals(
                "open" if only_open else "", unconfirmed=unconfirmed, page_size=MAX_PAGE_SIZE
            )
            if selection.matches(item.action, item.target, item.created_ms, item.decided_ms)
            and (found is None or item.id in found)
        }
        if only_open:
            return _list_open(client, listed.values(), connection_flags(ctx), is_filtered=bool(selection or search))
        # The nodes archive no proposal that is open or waits for an executor.
        if not unconfirmed and not search and (archived_size := client.audit_entries(0, 1).archived_size):
            files = find_archives(client, options, archives) if selection or archives else None
            listed = {item.id: item for item in _archived(options, selection, files, archived_size)} | listed
    proposals = sorted(
        listed.values(),
        key=lambda item: (item.kind is ProposalKind.CALL and not item.decided, parse_proposal_id(item.id)),
    )
    if as_json:
        return CommandResult([_list_item(item) for item in proposals])
    columns = ("proposal", "action", "target", "result", "votes", "time")
    return CommandResult(
        None,
        table("", columns, map(views.list_row, proposals)),
        messages="No proposal matches." if (selection or search) and not proposals else "",
    )


def _find(client: Client, search: Search) -> set[str]:
    """Return the IDs of the proposals that match a search, and say so if some are archived."""
    require_search(search, client.epoch().rules)
    if client.audit_entries(0, 1).archived_size:
        note("Archived proposals are not searched. To include them, use filters such as --since or --agent instead.")
    requests = (
        ListProposalsRequest(status, MAX_PAGE_SIZE, search=search.text) for status in (ProposalStatus.OPEN, None)
    )
    return {item.id for request in requests for page in client.pages(request) for item in page.items}


def _archived(
    options: ConnectionOptions, selection: ProposalFilter, archives: Sequence[Archive] | None, archived_size: int
) -> Iterable[ProposalInfo]:
    """Return the selected proposals in the archives, or say why there are none. `archives` is None if not wanted."""
    if archives is None:
        note("Archived proposals are not listed. To include them, add a filter such as --since or --agent.")
        return ()
    if not archives:
        questions.warn_of_gap(archived_size)
        return ()
    from replication.history.archived_proposal import listed_proposals  # The import is slow.

    report = questions.read_log(options, selection, archives)
    return (replace(item, verified=report.verified) for item in listed_proposals(report.data, archived_size))


def _list_open(client: Client, listed: Iterable[ProposalInfo], flags: str, *, is_filtered: bool) -> CommandResult:
    """Return the most urgent open proposals, with the commands that vote on the first one."""
    # A client with only one node belongs to that node's operator, so the proposals that lack its vote come first.
    own_id = client.config.endpoints[0].voter_id if len(client.config.endpoints) == 1 else ""
    proposals = sorted(listed, key=lambda item: (item.vote_of(own_id) is not None, urgency(item)))
    if not proposals:
        message = "No proposals are open. See 'acp status' or 'acp --help'."
        return CommandResult([], messages="No open proposal matches." if is_filtered else message)
    # Lists omit the arguments of tool calls.
    shown = [
        client.get_proposal(item.id) if item.kind is ProposalKind.CALL else item
        for item in proposals[:MAX_LISTED_PROPOSALS]
    ]
    deciders = views.read_deciders(client, None, *shown)
    first = proposals[0]
    command = f"acp approve {first.id}{flags}" if first.tool else f"acp vote {first.id} approve{flags}"
    node_flag = "" if own_id or first.tool else " --node ID"
    hints = ["", f"View:  acp show {first.id}{flags}"]
    if first.vote_of(own_id) is None:
        hints.append(f"Vote:  {command}{node_flag}")
    hints.append(f"As an approver:  {command} --device KEY_FILE")
    if voted := [item.id for item in shown if item.vote_of(own_id) is not None]:
        hints.append(f"{own_id} has already voted on {', '.join(voted)}.")
    if len(shown) < len(proposals):
        hints.append(f"{len(proposals) - len(shown)} more not shown:  acp proposal list{flags}")
    return CommandResult(
        [_list_item(item) for item in proposals],
        table("", ("proposal", "time left", "summary"), (views.inbox_row(item, deciders) for item in shown)),
        messages=hints,
    )


def _list_item(proposal: ProposalInfo) -> dict[str, object]:
    """Return the JSON object for a proposal in a list.

    Fields that list responses do not include are omitted, so that they are not mistaken for empty values.
    """
    omitted = {"evidence", "tally", "receipts", "remaining", "verdicts", "grant_offers"}
    omitted |= {"votes", "approvals", "missing"} if proposal.decided else set()
    return {name: getattr(proposal, name) for name in proposal.__struct_fields__ if name not in omitted}


def close(options: ConnectionOptions, proposal_id: ProposalArgument) -> CommandResult:
    """Close voting on a proposal before its deadline.

    Only the proposer's node can close voting, so the request goes to that node. If more votes could still change the
    outcome, closing does not approve the proposal.

    Examples:
        acp proposal close ID
    """
    with options.open(signs=True) as client:
        membership = client.voters()
        proposal = client.close_proposal(proposal_id, node=options.node)
        deciders = views.read_deciders(client, membership, proposal)
    return CommandResult(
        proposal, messages=views.describe_update(f"Closed voting on {proposal.id}", proposal, deciders)
    )


def certificate(
    options: ConnectionOptions,
    proposal_id: ProposalArgument,
    output: OutputOption = None,
    output_format: Annotated[
        Literal["json", "dsse"],
        typer.Option(
            "--format",
            help=(
                "Output format: json for the complete certificate, or dsse for a signed DSSE envelope that other "
                "tools can verify."
            ),
        ),
    ] = "json",
    archives: ArchivesOption = None,
) -> CommandResult | None:
    """Fetch the decision certificate of a proposal.

    The command verifies the certificate with the genesis file. On a terminal, the command prints a summary of the
    verified certificate. Use --output or a pipe to get the certificate itself. If the proposal is archived, or the
    cluster is down, the command reads the archives.

    Examples:
        acp proposal certificate 5 -o decision.json
        acp proposal certificate 5 --format dsse -o envelope.json
    """
    with options.open() as client:
        try:
            fetched = client.certificate(proposal_id)
        except OutgrownError:  # A client that can call only one node needs that node's audit log.
            confirm_early_blocks(client.epoch_chain(), (), client.export_chain())
            fetched = client.certificate(proposal_id)
        except (NotFoundError, UnavailableError) as error:
            with from_archives(error, proposal_id, client, options, archives) as archived:
                text = archived.certificate()
            fetched = Certificate(text, verify_certificate(text, client.epoch_chain().genesis, client.epoch_chain()))
    text = fetched.text.removesuffix("\n") if output_format == "json" else _envelope(fetched.text.removesuffix("\n"))
    if output is not None:
        write_lines(output, [text])
        document = {"proposal_id": proposal_id, "file": output, "verified": fetched.verified}
        return CommandResult(
            document, messages=f"Saved the decision certificate of {proposal_id} to {output} (verified)."
        )
    if fetched.report is not None and is_stdout_terminal():
        return CommandResult(
            json.loads(text),
            *render_certificate(fetched.report),
            messages=f"Save the certificate with: acp proposal certificate {proposal_id} -o FILE",
        )
    print_verbatim([text])
    return None


def _envelope(text: str) -> str:
    """Convert a decision certificate to a DSSE (Dead Simple Signing Envelope) document.

    The envelope also contains the audit entry of the tally and its Merkle inclusion path.
    """
    parsed = decode(text.encode(), DecisionCertificate)
    decision = {name: getattr(parsed, name) for name in ("tally", "index", "size", "path")}
    return encode({**parsed.commit.dsse, **decision}).decode()
