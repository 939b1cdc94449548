"""The `acp policy reload` command, which activates an edited policy without a restart."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import asdict, replace
from pathlib import Path
from typing import Annotated

from replication._util.plural import pluralize
from replication.admin.doctor.policy_status import (
    RESTART_WARNING,
    describe_new_limits,
    describe_policy,
    policy_problems,
    short_digest,
)
from replication.admin.local.copied_files import CopiedFiles
from replication.admin.local.node_policy import (
    NodeReload,
    PolicyChange,
    apply_cluster_policy,
    local_node_dirs,
    reload_nodes,
)
from replication.cli.common.connection import ConnectionOptions
from replication.cli.common.main import ExitCode, exit_code
from replication.cli.common.options import ApproversOption, PolicyOption
from replication.cli.common.output import CommandResult, table
from replication.errors import CallerError
from replication.policy.errors import PolicyError


def reload(
    options: ConnectionOptions,
    policy: PolicyOption = "",
    approvers: ApproversOption = "",
    force: Annotated[bool, "Overwrite edits of the nodes' own copies of the policy file."] = False,
) -> CommandResult:
    """Activate an edited policy without a restart.

    Each node loads the new policy first, and keeps its old policy if that fails. No permit request is lost. A reload
    covers the policy files, their Python modules and declared files, and the [policy] table of the node's settings.

    In a cluster on this machine, edit the file or directory that you passed to --policy, or else policy.toml in the
    cluster directory. The command copies the files to every node, or only to --node, and lists them. To switch
    to another policy, specify --policy or --approvers. The cluster keeps that choice.

    With sudo or --node-dir, or for a node on another host, the node reads its own files. It accepts the command only
    through its local socket or from a key that it pins. --timeout does not limit the time that a policy takes to load.

    Examples:
        acp policy reload --dir cluster
        acp policy reload --policy policy.toml
        acp policy reload --dir cluster --policy my_voter.py --node node-1
        sudo acp policy reload
    """
    change = PolicyChange(policy, approvers)
    node_dirs = _selected_node_dirs(options)
    if options.directory is not None and node_dirs:
        with replace(options, node=None).open() as client:
            results = apply_cluster_policy(options.directory, node_dirs, change, client=client, overwrite=force)
    elif change or force:
        raise CallerError(
            "--policy, --approvers and --force need --dir with the directories of the nodes. "
            "Otherwise, edit the node's settings and policy file on its host, and omit these options."
        )
    else:
        with options.open() as client:
            has_one_node = not client.config.discover_voters
            nodes = [client.config.single().voter_id] if has_one_node else [item.id for item in client.voters().voters]
            results = reload_nodes(client, nodes)
    errors = [result.error for result in results if result.error is not None]
    if len(errors) == len(results):
        if all(isinstance(error, PolicyError) for error in errors):
            errors[0].add_note("The previous policy stays active.")
        if _has_rejected_policy(results):
            errors[0].add_note(RESTART_WARNING)
        raise errors[0]
    return _report(results)


def _selected_node_dirs(options: ConnectionOptions) -> list[Path]:
    if options.directory is None or options.endpoint or not (options.directory / "genesis.json").is_file():
        return []
    return [node_dir for node_dir in local_node_dirs(options.directory) if options.node in (None, node_dir.name)]


def _report(results: Sequence[NodeReload]) -> CommandResult:
    listings = [CopiedFiles.of(result.source) for result in results]
    document = [
        {
            "node": result.node,
            "result": _outcome(result),
            "policy": result.policy,
            "previous_digest": result.previous_digest,
            "new_limits": result.new_limits,
            "source": result.source and result.source.path,
            **asdict(listing),
            "error": result.error and str(result.error),
        }
        for result, listing in zip(results, listings, strict=True)
    ]
    rows = [
        (
            result.node,
            _outcome(result),
            result.policy and describe_policy(result.policy),
            result.policy and short_digest(result.policy),
            "" if result.error else result.source.path if result.source else "the node's own files",
        )
        for result in results
    ]
    codes = [exit_code(result.error) for result in results if result.error is not None]
    is_any_running = any(result.policy is not None for result in results)
    return CommandResult(
        document,
        table("", ("voter", "result", "policy", "digest", "from"), rows),
        messages=[*(line for listing in dict.fromkeys(listings) for line in listing.describe()), *_describe(results)],
        code=codes[0] if codes else ExitCode.OK if is_any_running else ExitCode.UNAVAILABLE,
    )


def _has_rejected_policy(results: Sequence[NodeReload]) -> bool:
    return any(isinstance(result.error, PolicyError) for result in results)


def _outcome(result: NodeReload) -> str:
    if result.policy is None:
        return "not running" if result.error is None else "failed"
    return "reloaded" if result.policy.digest == result.previous_digest else "changed"


def _describe(results: Sequence[NodeReload]) -> Iterator[str]:
    reloaded = sum(result.policy is not None for result in results)
    yield f"Reloaded the policy on {reloaded} of {pluralize(len(results), 'node')}."
    yield from describe_new_limits(name for result in results for name in result.new_limits)
    for result in results:
        if result.error is not None:
            yield f"{result.node}: {result.error}"
        elif result.policy is None:
            yield f"{result.node} is not running, and loads the policy when it starts."
        else:
            for problem in policy_problems(result.policy):
                is_source_edit = result.policy.pending_change and problem.label == "edit not active"
                advice = "Run acp policy reload with --dir." if is_source_edit else problem.advice
                yield f"{result.node}: {problem.message}. {advice}"
    if _has_rejected_policy(results):
        yield RESTART_WARNING
