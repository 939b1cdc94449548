"""The `acp audit archive` command."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Annotated, Final

import typer

from replication._util.codec import encode
from replication._util.files import sync_directory
from replication.api.local_socket import SOCKET_PATH
from replication.api.messages import ProposalInfo
from replication.cli.audit.verify import read_lines
from replication.cli.common.options import normalize_proposal_id
from replication.cli.common.output import CommandResult, note
from replication.client import Client
from replication.consensus.approval import GOVERNANCE
from replication.errors import CallerError, NotFoundError, UsageError
from replication.schema.epochs import Checkpoint, read_checkpoint
from replication.schema.genesis import Genesis
from replication.verify import ExportReport, verify_export
from replication.verify.errors import read
from replication.verify.export import Export, is_export

NEW: Final = "new"
CATCH_UP_ATTEMPTS: Final = 50

LONG_CALL_SECONDS: Final = 6 * 3600.0
"""The time limit for the calls in which the node reads its whole audit log."""


def archive(
    client: Client,
    destination: Annotated[
        Path, typer.Argument(metavar="DIRECTORY", help="Directory for the archives, outside the node's volume.")
    ],
    proposal: Annotated[
        str | None,
        typer.Option(
            metavar="ID",
            help=f"Checkpoint proposal to approve, or '{NEW}' to make another. Default: the oldest open one that "
            "covers at least half of the blocks, or else a new one.",
        ),
    ] = None,
) -> CommandResult:
    """Archive the audit log, and vote to delete the archived blocks.

    The operator of each voter runs this command on the node's host. It writes and verifies that voter's own archive,
    and then approves a checkpoint. After a quorum has done so, all nodes free the space. With --dir, the command acts
    for each running voter in the directory until the checkpoint is approved.

    Examples:
        acp audit archive /mnt/archives --node-dir /var/lib/acp/node-1
    """
    genesis = client.config.genesis
    voters = list(_local_voters(client, destination))
    if genesis is None or not voters:
        raise UsageError("Archiving needs the local socket of a running voter. Run it on the host, with --node-dir.")
    files = []
    for voter in voters:
        # The archive is written after the proposal is chosen, so it reaches the proposal's height.
        candidates = _candidates(client, voter, proposal)
        file, report = _write_archive(client, voter, genesis, destination)
        files.append(file)
        note(f"Wrote and verified {file}, which ends with block {report.height}.")
        if proposal is None:
            candidates = [item for item in candidates if 2 * item[1].height >= report.checkpoint + report.height]
        voted = _approve(client, voter, report, candidates[0] if candidates else None)
        proposal = voted.id
        if voted.decided:
            break
    if voted.decided and not voted.approved:
        raise CallerError(f"{voted.id} ended without an approval, so nothing is deleted. Run the command again.")
    message = (
        f"{voted.id} is approved. The nodes now delete the archived blocks. Keep the archives."
        if voted.approved
        else f"Voted for {voted.id}. Ask the other operators to run: acp audit archive DIRECTORY --proposal {voted.id}"
    )
    return CommandResult({"proposal_id": voted.id, "approved": voted.approved, "files": files}, messages=message)


def _local_voters(client: Client, destination: Path) -> Iterator[str]:
    """Yield the running voters whose sockets the client can use, and refuse a destination in their directories."""
    statuses = client.survey()
    if not client.config.discover_voters:  # --node selects one voter, but a survey also finds its peers.
        selected = {endpoint.voter_id for endpoint in client.config.endpoints}
        statuses = {voter: status for voter, status in statuses.items() if voter in selected}
    for voter, socket in sorted(client.config.sockets.items()):
        node_dir = socket.resolve().parents[len(Path(SOCKET_PATH).parts) - 1]
        if destination.resolve().is_relative_to(node_dir):
            raise UsageError(
                f"{destination} is in the node directory {node_dir}. Choose a directory on another volume."
            )
        if voter in statuses and statuses[voter].voter(voter) is not None:
            yield voter


def _candidates(client: Client, voter: str, wanted: str | None) -> list[tuple[ProposalInfo, Checkpoint]]:
    """Return the proposals that the voter may approve, oldest first, with their checkpoints."""
    if wanted == NEW:
        return []
    proposal_id = normalize_proposal_id(wanted)
    proposals = [_fetch(client, voter, proposal_id)] if proposal_id else client.list_proposals("open", node=voter)
    found = [
        (item, checkpoint)
        for item in proposals
        if item.action == GOVERNANCE and (checkpoint := read_checkpoint(encode(item.evidence))) is not None
    ]
    if proposal_id and not found:
        raise CallerError(f"{proposal_id} does not propose a checkpoint. Check the ID with `acp proposal list`.")
    if proposal_id and found[0][0].decided:
        raise CallerError(
            f"{proposal_id} is already approved, so no archive was written. Copy the archive of a voter that voted."
            if found[0][0].approved
            else f"{proposal_id} ended without an approval. Run the command again without --proposal."
        )
    return found


def _fetch(client: Client, voter: str, proposal_id: str) -> ProposalInfo:
    """Return a proposal from the voter's node, which may commit it a moment later than the other nodes."""
    for _ in range(CATCH_UP_ATTEMPTS):
        with suppress(NotFoundError):
            return client.get_proposal(proposal_id, node=voter)
        time.sleep(0.1)
    return client.get_proposal(proposal_id, node=voter)


def _write_archive(client: Client, voter: str, genesis: Genesis, directory: Path) -> tuple[Path, ExportReport]:
    """Write a voter's whole remaining log, verify it from the disk, and only then give the file its name.

    The name has the first block, so a repeated run replaces the file with one that is at least as long.
    """
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    draft = directory / f".{voter}.partial"
    draft.unlink(missing_ok=True)
    try:
        with open(draft, "xb", opener=lambda path, flags: os.open(path, flags, 0o600)) as stream:
            for line in client.export_chain(node=voter, timeout_seconds=LONG_CALL_SECONDS):
                stream.write(f"{line}\n".encode())
            stream.flush()
            os.fsync(stream.fileno())
        report = verify_export(read_lines(draft), genesis)
        file = directory / f"{voter}-{report.checkpoint:012d}.jsonl"
        if file.exists() and not _is_replaced_by(file, report):
            raise CallerError(
                f"{file} is not an earlier copy of this archive. Use another directory. Nothing was changed."
            )
        draft.replace(file)
    finally:
        draft.unlink(missing_ok=True)
    sync_directory(directory)
    return file, report


def _is_replaced_by(file: Path, report: ExportReport) -> bool:
    line = next(read_lines(file), b"")
    if not is_export(line):
        return False
    earlier = read(line, Export)
    return (earlier.cluster, earlier.checkpoint) == (report.cluster, report.checkpoint) and earlier.size <= report.size


def _approve(
    client: Client, voter: str, report: ExportReport, chosen: tuple[ProposalInfo, Checkpoint] | None
) -> ProposalInfo:
    """Approve the chosen proposal if the voter's node computes the same checkpoint, or propose and approve one."""
    if not report.height:
        raise CallerError("The audit log has no blocks yet, so there is nothing to delete.")
    height = report.height if chosen is None else min(chosen[1].height, report.height)
    own = client.prepare_checkpoint(height, node=voter, timeout_seconds=LONG_CALL_SECONDS)
    if chosen is None:
        # Operators may need days, so the proposal stays open for as long as possible.
        with Client(replace(client.config, prefer_sockets=True)) as local:  # Only the socket can use the reserve.
            proposal = local.propose(GOVERNANCE, "checkpoint", own, window_ms=0, expiry_ms=0, node=voter)
    elif own == chosen[0].evidence:
        proposal = chosen[0]
    else:
        raise CallerError(
            f"The checkpoint in {chosen[0].id} does not match the audit log of {voter}, so {chosen[0].proposer_id} or "
            f"its client may be faulty. No vote was cast. Run the command with --proposal {NEW}."
        )
    return client.vote(proposal.id, "approve", "archived and verified", node=voter)
