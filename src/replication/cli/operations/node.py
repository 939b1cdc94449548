"""The commands `acp node backup` and `acp node restore`.

The work of a backup or a restore is done in `replication.admin.hosts`. A restore has two cases. Usually the restored
node signs nothing until the other voters readmit it, because it has forgotten what it signed after the backup. In a
cluster with only one voter, there are no others, so the command repairs the audit log itself with `only_voter`, and
tells the operator what was lost.
"""

from __future__ import annotations

import os
import re
import sys
import time
from collections.abc import Callable, Iterator, Mapping
from contextlib import suppress
from functools import cache, partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Annotated, NoReturn

import typer

from replication._util.files import (
    MIN_PASSPHRASE_LENGTH,
    read_private,
    read_private_binary,
    require_long_passphrase,
    require_safe_parents,
)
from replication._util.plural import pluralize
from replication._util.shell import shell_quote
from replication._util.times import parse_duration_ms
from replication.admin.hosts import backup_restore, backups, only_voter
from replication.admin.hosts.backup_schedule import BackupSeries, next_name
from replication.admin.hosts.host_services import SETTINGS_FILE
from replication.cli.common.discovery import require_node_dir
from replication.cli.common.options import is_entered, reject_options
from replication.cli.common.output import CommandResult, confirm, is_interactive
from replication.cli.common.signals import interruptible
from replication.cli.operations.node_process import NodeDirOption
from replication.errors import CallerError
from replication.node.setup.directory import NodeDirectory, check_access
from replication.node.setup.log_lines import configure_logging
from replication.node.storage.archives import DEFAULT_DIRECTORY
from replication.protocol.schema.status_list import PendingAction, key_of
from replication.protocol.verify.genesis_file import known_epochs, load_genesis
from replication.ui.text.recovery import release_command

PassphraseOption = Annotated[
    Path | None,
    (f"Private file that contains the passphrase (at least {MIN_PASSPHRASE_LENGTH} characters). Default: prompt."),
]


def backup(
    path: Annotated[
        Path, typer.Argument(metavar="PATH", help="Backup file to create, or with --keep the directory of the backups.")
    ],
    node_dir: NodeDirOption = None,
    data_only: Annotated[bool, "Back up only the audit log. Such a backup cannot replace a lost host."] = False,
    keys_only: Annotated[
        bool, "Back up only the keys and configuration. A restored node fetches the audit log from its peers."
    ] = False,
    passphrase_file: PassphraseOption = None,
    keep: Annotated[
        int | None, typer.Option(help="Number of backups to keep in the directory PATH.", metavar="COUNT", min=1)
    ] = None,
    every: Annotated[
        str | None, "Interval between backups, such as 6h. The command then runs until it is stopped.", "DURATION"
    ] = None,
    metrics: Annotated[
        str | None, "Address for /metrics and /healthz over plain HTTP, with --every.", "HOST:PORT"
    ] = None,
) -> CommandResult:
    """Back up a node to a file.

    The node can keep running. Its keys and configuration are encrypted with a passphrase. A backup never includes the
    node's safety state, which records what the node has signed. See `acp node restore`.

    Except with --keys-only, the command also copies the node's new archives to the directory `archives` beside the
    backup. It never deletes an archive.

    With --keep, the command names the file after the node and the time, and then deletes the node's oldest backups of
    the same kind. With --every, it backs up only a running node, and retries after a failure.

    Examples:
        acp node backup node-1.backup --node-dir cluster/node-1
        acp node backup node-1.backup --node-dir cluster/node-1 --data-only
        acp node backup backups --node-dir cluster/node-1 --every 6h --keep 28 --passphrase-file passphrase
    """
    node_dir = require_node_dir(node_dir)
    if data_only and keys_only:
        raise CallerError("--data-only and --keys-only cannot be used together. Omit both for a complete backup.")
    if data_only:
        reject_options("a backup with --data-only has no keys to encrypt", passphrase_file=passphrase_file)
    if every is None:
        reject_options("a backup without --every exits when it is complete", metrics=metrics)
    if every is not None and keep is None:
        raise CallerError("--every needs a limit, or the backups would fill the disk. Add --keep COUNT.")
    interval_ms = None if every is None else parse_duration_ms(every, "--every")
    passphrase = None if data_only else _passphrase(passphrase_file, new=True)

    def write(target: Path) -> int:
        current = passphrase if passphrase_file is None else _passphrase(passphrase_file, new=True)  # It may rotate.
        return backups.back_up(node_dir, target, current, with_audit_log=not keys_only, may_lock=every is None)

    archives = (path.parent if keep is None else path) / DEFAULT_DIRECTORY
    copies: list[Path] = []

    def copy_archives() -> None:
        if not keys_only:
            access = check_access(node_dir)
            copies[:] = backups.copy_archives(access.node_dir.archives(access.config), archives)

    if keep is None:
        file, height = path, write(path)
        copy_archives()
    else:
        suffix = ".data.backup" if data_only else ".keys.backup" if keys_only else ".backup"
        series = BackupSeries(path, check_access(node_dir).config.id, suffix, keep, copy_archives)
        if interval_ms is not None:
            _run_schedule(series, write, interval_ms, metrics)
        file, height = series.add(write)
    contents = (
        f"the keys and configuration of {node_dir}"
        if keys_only
        else f"the audit log of {node_dir} up to height {height}"
    )
    copied = [f"Copied {pluralize(len(copies), 'new archive')} to {archives}."] if copies else []
    advice = (
        "The backup contains no keys, so it cannot replace a lost host."
        if data_only
        else (
            "To replace a lost host, run 'acp node restore' with this file and its passphrase. Store the two "
            "separately."
        )
    )
    return CommandResult(
        {"file": file, "height": height, "data_only": data_only, "archives": copies},
        messages=(f"Saved {contents} to {file}.", *copied, advice, *_warn_of_no_readmission(node_dir)),
    )


def _warn_of_no_readmission(node_dir: Path) -> Iterator[str]:
    epoch = known_epochs(load_genesis(NodeDirectory(node_dir).genesis)).latest
    if epoch.quorum == epoch.n > 1:
        yield (
            f"warning: While the cluster has {epoch.n} voters, the others are too few to readmit a restored node. "
            "After a lost disk, it then needs a successor from acp admin recover."
        )


def _run_schedule(
    series: BackupSeries, write: Callable[[Path], int], interval_ms: int, metrics: str | None
) -> NoReturn:
    series.prepare()
    if metrics is not None:
        from replication.admin.hosts.backup_metrics import start_endpoint

        start_endpoint(metrics, partial(series.seconds_overdue, interval_ms / 1000, time.time()))
    configure_logging("info", series.voter)
    with suppress(KeyboardInterrupt), interruptible():
        series.run(write, interval_ms / 1000)
    raise typer.Exit


def _new_backup(ctx: typer.Context, output: Path | None) -> Path:
    """Return --output or its default. It must be known before the command starts again as a service's user."""
    file = Path(ctx.params.get("file") or "restored")
    return output or file.with_name(next_name(file.name))


def restore(
    ctx: typer.Context,
    file: Annotated[
        Path | None,
        typer.Argument(metavar="[FILE]", help="Backup file to restore. A snapshot needs none.", is_eager=True),
    ] = None,
    node_dir: NodeDirOption = None,
    gate: Annotated[
        list[Path] | None,
        "Status list directory of an agent host, from which the only voter takes newer holds. Can be repeated.",
        "DIR",
    ] = None,
    yes: Annotated[bool, "Restore the only voter without --gate. No voter may have joined since the copy."] = False,
    output: Annotated[
        Path | None,
        typer.Option(help="New backup of the only voter. Default: a new file beside FILE.", callback=_new_backup),
    ] = None,
    settings_dir: Annotated[
        Path | None, "Directory to which only the settings file and the policy files are restored.", "DIR"
    ] = None,
    passphrase_file: PassphraseOption = None,
) -> CommandResult:
    """Restore a node from a backup, or repair the only voter after a disk snapshot.

    A backup does not contain the messages that the node signed after the backup was created. To avoid signing
    conflicting messages, the restored node runs as an observer until the other voters readmit it.

    The only voter readmits itself. The command continues the newer of the backup's audit log and the node's own,
    commits the holds and removals of approvers that only the --gate directories have, voids all approvals and grants,
    and sends every call to review until you end that restriction. It then takes a new backup. An interrupted restore
    can be repeated.

    No pinned key is restored. The command prints how to pin the keys again.

    To replace the voter with a new key instead, recover its settings with --settings-dir, and pass them to `acp join`.

    Examples:
        acp node restore node-1.backup --node-dir cluster/node-1
        acp node restore node-1.backup --node-dir cluster/node-1 --gate /var/lib/acp-gate
        acp node restore node-1.backup --settings-dir /etc/acp/node-1
    """
    entered = {name: True for name in ("node_dir", "gate", "yes", "output") if is_entered(ctx, name)}
    if settings_dir is not None and file is not None:
        reject_options("--settings-dir restores no node directory", **entered)
        return _restore_settings(file, settings_dir, passphrase_file)
    reject_options("no backup file is specified", settings_dir=settings_dir)
    node_dir = require_node_dir(node_dir)
    has_keys = all(path.exists() for path in NodeDirectory(node_dir).required)
    passphrase = cache(lambda: _passphrase(passphrase_file, new=has_keys, backup=file))
    new_backup = _new_backup(ctx, output)
    repairs: list[tuple[only_voter.OnlyVoter, only_voter.Repair]] = []  # `complete` adds one for the only voter.

    def complete(draft: backup_restore.RestoreDraft) -> None:
        """Refuse the restore or repair the only voter, while the node directory is still unchanged."""
        if (voter := only_voter.examine(draft, gate or ())) is None:
            backup_restore.require_no_database(draft)
            entered.pop("node_dir", None)
            reject_options("the other voters readmit this node", **entered)
            reject_options(
                f"{node_dir} has its keys, and only the database is restored",
                passphrase_file=passphrase_file if has_keys else None,
            )
            return
        if not (gate or yes):
            _confirm_without_gate(voter)
        if new_backup.exists() or not os.access(new_backup.parent, os.W_OK):
            raise CallerError(f"The restore ends with a new backup, but cannot create {new_backup}. Use --output FILE.")
        passphrase()
        repairs.append((voter, voter.repair()))

    if file is None and not NodeDirectory(node_dir).ledger.exists():
        raise CallerError(f"{node_dir} has no database to repair. Specify the backup file to restore.")
    with TemporaryDirectory() as scratch:
        if file is None:  # Any database is newer than a backup without blocks.
            backups.back_up(node_dir, file := Path(scratch, "empty.backup"), None, with_audit_log=False)
        restored = backup_restore.restore(file, node_dir, passphrase, complete)
    height = restored.height
    repair_fields: dict[str, object] = {}
    readmission = [
        "The node signs nothing until a commit quorum of the other voters has readmitted it.",
        *_warn_of_no_readmission(node_dir),
    ]
    for voter, repair in repairs:
        backups.back_up(node_dir, new_backup, passphrase())
        height = voter.log.header.height
        release = release_command(repair.seen)
        repair_fields = {"backup": new_backup, "holds": repair.holds, "seen": repair.seen, "release_command": release}
        readmission = [
            *_describe_losses(voter, repair),
            f"Saved a new backup to {new_backup}. Keep it, because the cluster cannot continue from an earlier one.",
            f"Every call goes to review. When you have repeated the lost decisions, approve: {release}",
        ]
    cluster = restored.genesis.cluster
    name = restored.voter_id
    age_warnings = (
        f"The settings, the policy and tls/ date from {restored.created:%Y-%m-%d %H:%M} UTC. Before starting the node:",
        "  - If the CA has been rotated since then, run 'acp admin certs trust' and 'acp admin certs renew'. Otherwise "
        "this node trusts the old CA.",
        "  - Repeat any later change to the policy and its approvers. Otherwise this node allows what it allowed then.",
    )
    return CommandResult(
        {
            "cluster_id": cluster,
            "id": name,
            "height": height,
            "created": restored.created.isoformat(),
            "includes_keys": restored.includes_keys,
            "address": restored.address,
            "problems": restored.problems,
            "unpinned": restored.unpinned,
            **repair_fields,
        },
        messages=(
            (f"Restored {name} of cluster {cluster} to {node_dir}, with the audit log up to height {height}."),
            *(age_warnings if restored.includes_keys else ()),
            *_pin_commands(restored.unpinned, str(node_dir)),
            (
                f"The cluster expects this node at {restored.address}. If this host has a different address, "
                f"update 'listen' in config.toml and propose the change: acp admin voters replace {name} "
                "--address HOST:PORT"
            ),
            *(f"Fix before starting the node: {problem}" for problem in restored.problems),
            (
                f"Make sure that no other node is running as {name}, then start its systemd unit, or run: acp node run "
                f"--node-dir {shell_quote(node_dir)}"
            ),
            *readmission,
        ),
    )


def _confirm_without_gate(voter: only_voter.OnlyVoter) -> None:
    risk = (
        f"{voter.name} was the only voter at block {voter.log.header.height}. If voters have joined since then, the "
        "node decides alone until another host reaches it. Without --gate, the restore also loses every newer hold."
    )
    if not is_interactive():
        raise CallerError(f"{risk} Specify an agent host's status list with --gate DIR, or confirm with --yes.")
    confirm("Is it still the only voter?", risk)


def _describe_losses(voter: only_voter.OnlyVoter, repair: only_voter.Repair) -> Iterator[str]:
    """Say what the restore of the only voter has saved, and what its operator has to repeat."""
    log = voter.log
    origin = "the node's database" if log.path == voter.draft.node_dir.ledger else "the backup"
    yield (
        f"Whatever the {log.header.height} blocks of {origin} lack is lost, including spending under limits and "
        "releases. All approvals, grants and open proposals have ended."
    )
    for source in voter.sources:
        if not source.has_log:
            yield f"Read the holds of {source.path}, from block {source.header.height} (age {source.age})."
    for hold in repair.holds:
        yield f"  Kept the hold {hold.proposal_id}: {hold.action} {hold.target}"
    for name in repair.removed_approvers:
        yield f"  Removed the approver {name}, as a lost block removed them or a device. To undo it, invite them again."
    # A node that ran from a snapshot can be ahead of the source that has the lost decisions.
    lists = (source.items for source in voter.sources if not source.has_log)
    for item in sorted({item for items in lists for item in items} - {*log.items}, key=key_of):
        # A status list has no evidence, and cannot show whether an executor has acted since.
        if isinstance(item, PendingAction) and item.action != "terminate":
            yield f"  Lost the decision {item.proposal_id}: {item.action} {item.target!a}"
    for item in repair.pending_actions:
        yield f"warning: executors will run {item.proposal_id} ({item.action} {item.target!a}), possibly again."


def _restore_settings(file: Path, directory: Path, passphrase_file: Path | None) -> CommandResult:
    files, unpinned = backup_restore.restore_settings(
        file, directory, lambda: _passphrase(passphrase_file, new=False, backup=file)
    )
    settings_file = directory / SETTINGS_FILE
    return CommandResult(
        {"settings_file": settings_file, "files": files, "unpinned": unpinned},
        messages=(
            f"Restored {', '.join(str(path.relative_to(directory)) for path in files)} to {directory}.",
            (
                "Review the policy, its approvers and the addresses, which date from the backup. Then pass this "
                f"option to acp join: --settings {shell_quote(settings_file)}"
            ),
            *_pin_commands(unpinned, "DIR"),
        ),
    )


def _pin_commands(keys: Mapping[str, str], node_dir: str) -> Iterator[str]:
    if keys:
        yield "The backup's pinned keys were not restored. Pin each key again only if you still trust it:"
    for name, digest in keys.items():
        yield f"  acp node pin {shell_quote(name)} {shell_quote(digest)} --node-dir {shell_quote(node_dir)}"


def _passphrase(file: Path | None, *, new: bool, backup: Path | None = None) -> str:
    """Read the backup passphrase from a private file, or prompt for it. `backup` is the file that it has to open.

    Raises:
        CallerError: No file was given and stdin is not a terminal.
    """
    if file is not None:
        require_safe_parents(file)
        # Up to release 0.5.0, backups were sealed with this reading of the file, whatever its encoding was.
        former = read_private_binary(file).decode("utf-8-sig", "replace").rstrip("\r\n")
        if backup and re.search(r"[\0\r\n\ufffd]|^\s*$", former) and backups.is_sealed_with(backup, former):
            return former
        passphrase = b"\n".join(line for line in read_private(file).splitlines() if line.strip()).decode()
        if new:
            require_long_passphrase(passphrase)
        return passphrase
    if not sys.stdin.isatty():
        raise CallerError(
            ("Cannot prompt for the backup passphrase because stdin is not a terminal. Use --passphrase-file FILE")
            + (", or exclude the keys with --data-only." if new else ".")
        )
    return str(
        typer.prompt(
            f"Backup passphrase (at least {MIN_PASSPHRASE_LENGTH} characters)",
            hide_input=True,
            confirmation_prompt=new,
            err=True,
        )
    )
