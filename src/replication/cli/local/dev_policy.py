"""The background tasks with which `acp dev` shows a developer the effect of their policy.

`reload_on_save` installs each saved version of the policy. `print_pending_calls` announces the calls that wait for a
human. `print_shadow_calls` is for a policy in *shadow mode*, which lets every call run, and prints those that the
policy would have stopped.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator, Sequence
from contextlib import aclosing, suppress
from pathlib import Path
from typing import Final

from agent_consensus._discovery import find_dev_directory
from agent_consensus.formats.escape import concat
from replication._util.files import read_if_present
from replication._util.shell import shell_quote
from replication.admin.doctor.policy_status import describe_new_limits
from replication.admin.enrollment.provision import list_node_dirs
from replication.admin.local.copied_files import CopiedFiles
from replication.admin.local.default_policy import DEFAULT_NAME, DEFAULT_TEXT
from replication.admin.local.node_policy import PolicyChange, apply_cluster_policy, followed_source
from replication.admin.local.policy_watch import POLL_SECONDS, PolicyWatch
from replication.api.client import AsyncClient, Client, ClientConfig
from replication.api.messages.voting import GetProposalRequest, ProposalInfo
from replication.cli.common.output import note
from replication.errors import ReplicationError
from replication.node.setup.directory import LOG_FILE, NodeDirectory
from replication.policy.source_files import SourceFiles
from replication.protocol.schema.kinds import ProposalKind
from replication.ui.activity.calls import CallFilter, CallOutcome, LoggedCall, follow_calls
from replication.ui.text.agents import call_reason
from replication.ui.text.calls import render_name
from replication.ui.text.describe import describe_proposal
from replication.ui.text.findings import proposal_findings, render_findings
from replication.ui.text.status import name_shadow_agents, open_by_urgency

PENDING_POLL_SECONDS: Final = 1.0

IDLE_SECONDS: Final = 10.0
"""The time without a verdict after which a cluster is idle, and the interval at which it is then polled for calls."""

_WOULD: Final = {
    CallOutcome.REVIEW: "Would go to review",
    CallOutcome.DENIED: "Would be denied",
    CallOutcome.ERROR: "Would fail",
}


def warn_of_shadow_mode(agents: Sequence[str]) -> Iterator[str]:
    """Yield a warning of one line if any agents are in shadow mode."""
    if agents:
        yield f"Shadow mode: no call is blocked for {name_shadow_agents(agents)}."


async def reload_on_save(directory: Path, watch: PolicyWatch) -> None:
    """Install each saved version of the policy, and report the result."""
    with Client(ClientConfig.from_directory(directory), rounds=1) as client:  # Closing it ends a reload in progress.
        while True:
            await asyncio.sleep(POLL_SECONDS)
            try:
                if (saved := watch.poll()) is not None:
                    note(*await asyncio.to_thread(_reload, directory, saved, client))
            except (ReplicationError, OSError) as error:
                note(f"POLICY NOT RELOADED: {error}", "The previous policy stays active.")


def _reload(directory: Path, saved: SourceFiles, client: Client) -> list[str]:
    """Install a version and return the lines to print. Raise the first error if every node has failed."""
    node_dirs = [node_dir for node_dir in list_node_dirs(directory) if followed_source(node_dir) == saved.path]
    results = apply_cluster_policy(directory, node_dirs, PolicyChange(), client=client, only_changes=True, saved=saved)
    errors = {result.node: result.error for result in results if result.error is not None}
    if errors and len(errors) == len(node_dirs):
        raise errors[results[0].node]
    shadow_agents = sorted({agent for result in results if result.policy for agent in result.policy.shadow_agents})
    return [
        f"The policy {saved.path} is active.",
        *(CopiedFiles.of(saved).describe() if saved.modules or saved.declared else ()),
        *describe_new_limits(name for result in results for name in result.new_limits),
        *warn_of_shadow_mode(shadow_agents),
        *(f"POLICY NOT RELOADED on {node}: {error}" for node, error in errors.items()),
    ]


async def print_shadow_calls(directory: Path, since_ms: int) -> None:
    """Print each call that ran only because its agent is in shadow mode."""
    # A node appends its newest verdicts to a file with the suffix `-tail`, beside the database of its verdict log.
    logs = [NodeDirectory(node_dir).data / f"{LOG_FILE}-tail" for node_dir in list_node_dirs(directory)]

    async def pause() -> None:
        # A poll of all voters costs far more than a look at the files to which they append their verdicts.
        for _ in range(round(IDLE_SECONDS / POLL_SECONDS)):
            await asyncio.sleep(POLL_SECONDS)
            if any(map(_was_written_recently, logs)):
                return

    async with AsyncClient(ClientConfig.from_directory(directory), rounds=1) as client:
        async for call, _ in follow_calls(client, CallFilter(since_ms=since_ms), pause=pause):
            if call.is_shadow and call.outcome in _WOULD:
                note(*_describe_call(call))


def _was_written_recently(file: Path) -> bool:
    with suppress(OSError):
        return time.time() - file.stat().st_mtime < IDLE_SECONDS
    return False


async def print_pending_calls(directory: Path, console: str) -> None:
    """Print each call that waits for approvers, with its link under the URL `console`."""
    printed: set[str] = set()
    async with AsyncClient(ClientConfig.from_directory(directory), rounds=1) as client:
        while True:
            await asyncio.sleep(PENDING_POLL_SECONDS)
            with suppress(ReplicationError):  # The user may have stopped nodes to try out a fault.
                size = (await client.audit_head()).audit_size
                waiting = open_by_urgency([item async for item in client.list_proposals("open")])
                printed &= {item.id for item in waiting}
                for item in waiting:
                    if item.kind is ProposalKind.CALL and item.verified and item.id not in printed:
                        call = await client.call_confirmed(GetProposalRequest(item.id))
                        note(*_describe_pending(call, directory, console))
                        printed.add(item.id)
                async with aclosing(client.watch(size)) as entries:
                    await anext(entries)  # Only a new audit entry can open a call.


def _describe_pending(call: ProposalInfo, directory: Path, console: str) -> Iterator[str]:
    yield concat("Waiting for approval: ", describe_proposal(call).headline)
    yield from (concat("  ", line) for findings in proposal_findings(call)[:1] for line in findings.lines)
    yield f"  Allow or deny it in the console: {console}/proposals/{call.id}"
    yield f"  To deny the call, run: acp deny {call.id}{dir_flag_quoted(directory)}"
    yield f"  To allow the call, run: acp approve {call.id}{dir_flag_quoted(directory)}"


def has_no_policy(directory: Path) -> bool:
    """Return whether a cluster still runs the default file as it was created."""
    default = directory.resolve() / DEFAULT_NAME
    return (
        followed_source(list_node_dirs(directory)[0]) == default and read_if_present(default) == DEFAULT_TEXT.encode()
    )


def _describe_call(call: LoggedCall) -> Iterator[str]:
    outcome = "Would ask the user" if call.asks_user else _WOULD[call.outcome]
    yield concat(f"{outcome}: ", render_name(call.tool), " by ", render_name(call.agent))
    findings = render_findings((item.voter, item.explanation) for item in call.verdicts if item.explanation)
    yield from (concat("  ", line) for line in (findings[0].lines if findings else [call_reason(call)]))


def is_found_from_here(directory: Path) -> bool:
    """Return whether clients and commands find a development cluster from the working directory."""
    found = find_dev_directory(Path())
    return found is not None and found.resolve() == directory.resolve()


def dir_flag_quoted(directory: Path) -> str:
    """Return the --dir option that a suggested command needs, with a leading space, or an empty string."""
    return "" if is_found_from_here(directory) else f" --dir {shell_quote(directory.resolve())}"
