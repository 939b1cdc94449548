"""The options of `acp up` for shadow mode and recordings."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Annotated

from replication._util.shell import shell_quote
from replication.admin.enrollment.provision import configure, list_node_dirs
from replication.admin.local.local_cluster import running_pid
from replication.admin.local.rules_file import read_rules
from replication.api.messages import ClusterStatus
from replication.errors import CallerError
from replication.node.setup.config import read_config
from replication.node.setup.directory import NodeDirectory
from replication.schema.voting_rules import ClusterRules
from replication.ui.text.status import SHADOW_MODE

ShadowOption = Annotated[bool, "Create the cluster in shadow mode, in which no policy blocks a tool call."]
RecordOption = Annotated[bool, "Save tool calls and their transcripts on the first node. Requires --shadow."]


def require_shadow_for_recording(shadow: bool, record: bool) -> None:
    """Raise `CallerError` if --record would have no effect."""
    if record and not shadow:
        raise CallerError("--record has no effect without --shadow, because nodes record only in shadow mode.")


def initial_rules(file: Path | None, shadow: bool) -> ClusterRules:
    """Return the voting rules of a new cluster."""
    rules = read_rules(file)
    return replace(rules, shadow_mode=True) if shadow else rules


def start_recording(directory: Path) -> None:
    """Set `permits.record` on the first node, unless a node already records. All voters receive the same calls.

    Raises:
        CallerError: The node is running.
    """
    if _recording_nodes(directory):
        return
    node = NodeDirectory(list_node_dirs(directory)[0])
    if running_pid(node.path) is not None:
        raise CallerError(
            f"The cluster in {directory} is running without --record. Stop it with acp down --dir "
            f"{shell_quote(directory)}, and then repeat this command."
        )
    configure(node.path, permits=replace(read_config(node.config).permits, record=True))


def require_shadow_mode(directory: Path, status: ClusterStatus) -> None:
    """Raise `CallerError` if --shadow was specified for an existing cluster that is not in shadow mode."""
    if not status.shadow_mode:
        raise CallerError(
            f"The cluster in {directory} is not in shadow mode, and only a vote can change that. Omit --shadow, and "
            "then run acp admin rules shadow on."
        )


def describe_shadow_mode(directory: Path, status: ClusterStatus) -> Iterator[str]:
    """Yield the lines that report shadow mode and the nodes that record."""
    if status.shadow_mode:
        yield f"SHADOW MODE: {SHADOW_MODE}"
    for node in _recording_nodes(directory):
        if status.shadow_mode:
            yield f"{node.path.name} records tool calls and conversations, without redaction, in {node.recordings}."
        else:
            yield f"Warning: permits.record in {node.config} has no effect, because the cluster is not in shadow mode."


def suggest_commands(directory: Path) -> Iterator[str]:
    """Yield the commands that lead from shadow mode to enforcement."""
    yield "  acp permits --last 1000 --excerpts    # after your agents have run: what the cluster would have decided"
    for node in _recording_nodes(directory)[:1]:
        yield f"  acp eval {shell_quote(node.recordings.resolve())} --dir {shell_quote(directory.resolve())}"
    yield "  acp admin rules shadow off --node node-1    # proposes to enforce the policy"


def _recording_nodes(directory: Path) -> list[NodeDirectory]:
    return [node for node in map(NodeDirectory, list_node_dirs(directory)) if read_config(node.config).permits.record]
