"""The declared effects of tools: the operator's lists, the tools of known coding agents, and MCP annotations.

A tool's name proves nothing. The effects of a coding agent's tools therefore apply only to calls whose context names
that client, and an MCP annotation counts only if the operator trusts its server.
"""

from __future__ import annotations

import fnmatch
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from functools import lru_cache
from typing import Final
from weakref import WeakKeyDictionary

import msgspec

from agent_consensus.formats.tools import QUALIFIER_SEPARATORS
from agent_consensus.formats.transcripts import EntryKind, Transcript
from replication._util.toml import reject_setting, require_one_of
from replication.policy.checks.findings import Effect

MAX_CACHED_TOOLS: Final = 1024


@dataclass(frozen=True, slots=True)
class ClientTools:
    """The built-in tools of one coding agent, under the names that its hook reports. Every other tool acts.

    Attributes:
        reads: The tools that only read local data, or that have no effect outside the conversation.
        edits: The tools that only change local files.
        commands: The argument that contains the command, for each tool that runs a shell command.
    """

    reads: tuple[str, ...]
    edits: tuple[str, ...]
    commands: Mapping[str, str]


# Web searches, web requests and MCP resources are absent, because their arguments leave the machine.
CLIENT_TOOLS: Final = {
    "claude-code": ClientTools(
        reads=(
            *("Read", "Glob", "Grep", "ToolSearch", "AskUserQuestion", "EnterPlanMode", "CronList", "TodoWrite"),
            *("TaskCreate", "TaskGet", "TaskList", "TaskOutput", "TaskUpdate", "ListMcpResourcesTool"),
        ),
        edits=("Edit", "MultiEdit", "NotebookEdit", "Write"),
        commands={"Bash": "command", "Monitor": "command"},
    ),
    "codex": ClientTools(
        reads=("view_image", "update_plan", "request_user_input", "list_mcp_resources", "list_mcp_resource_templates"),
        edits=("apply_patch",),
        commands={"Bash": "command"},
    ),
    "gemini-cli": ClientTools(
        reads=(
            *("read_file", "read_many_files", "list_directory", "glob", "grep_search", "get_internal_docs"),
            *("ask_user", "enter_plan_mode", "write_todos", "update_topic", "complete_task", "list_mcp_resources"),
            *("tracker_get_task", "tracker_list_tasks", "tracker_visualize"),
        ),
        edits=("replace", "write_file"),
        commands={"run_shell_command": "command"},
    ),
}
"""The tools of each coding agent, by the value of `client` in a call's context."""


@dataclass(frozen=True, slots=True)
class EffectSettings:
    """The `[effects]` table of a monitor file: what each tool does.

    An undeclared tool acts. If several declarations match a tool, the strictest applies: `review`, then `acts`, then
    `reads`.
    """

    reads: tuple[str, ...] = ()
    """The tools that only read, as names or glob patterns that match the whole name, including its case.

    The monitor still checks the arguments of these tools for sensitive paths, and treats a URL argument as egress.
    """
    acts: tuple[str, ...] = ()
    """The tools that act although another declaration matches them, as names or glob patterns.

    These patterns ignore case, and also match after a qualifier: `write_*` matches `mcp__files__write_file`.
    """
    review: tuple[str, ...] = ()
    """The tools whose calls always need a review. The patterns match like those of `acts`."""
    shell: dict[str, str] = field(default_factory=dict)
    """The argument that contains a shell command, by tool. A declaration only adds checks."""
    sql: dict[str, str] = field(default_factory=dict)
    """The argument that contains SQL, by tool. A declaration only adds checks."""
    clients: tuple[str, ...] = tuple(CLIENT_TOOLS)
    """The coding agents whose built-in tools have known effects: "claude-code", "codex" and "gemini-cli".

    A client's tools count as reading only in calls from that client's hook.
    """
    trusted_servers: tuple[str, ...] = ()
    """The MCP servers whose `readOnlyHint` annotations count as declarations.

    Each name is the SERVER in a tool name of the form `mcp__SERVER__TOOL` or `SERVER.TOOL`.
    """

    def __post_init__(self) -> None:
        for client in self.clients:
            require_one_of("effects.clients", client, CLIENT_TOOLS)
        for key in ("reads", "acts", "review", "shell", "sql", "trusted_servers"):
            for name in getattr(self, key):
                if not name or not name.isprintable() or name != name.strip():
                    reject_setting(f"effects.{key}", name, "it must be a printable name without surrounding spaces")
        for key in ("shell", "sql"):
            for tool, argument in getattr(self, key).items():
                if not argument or not argument.isprintable():
                    reject_setting(f"effects.{key}.{tool}", argument, "it must be the name of an argument")
        for server in self.trusted_servers:
            if not set("*?[").isdisjoint(server):
                reject_setting("effects.trusted_servers", server, "it must be the exact name of one server")

    @property
    def shell_arguments(self) -> dict[str, str]:
        """The argument that contains a shell command, for the declared tools and those of `clients`."""
        known = {tool: name for client in self.clients for tool, name in CLIENT_TOOLS[client].commands.items()}
        return known | self.shell


class _Annotations(msgspec.Struct, rename="camel"):
    read_only_hint: bool | None = None
    destructive_hint: bool | None = None


class _Declaration(msgspec.Struct):
    annotations: _Annotations | None = None


class Effects:
    """The lookup of a tool's effect."""

    def __init__(self, settings: EffectSettings) -> None:
        self._reads = _compile(settings.reads)
        self._acts = _compile_qualified(settings.acts)
        self._review = _compile_qualified(settings.review)
        self._client_reads = {client: frozenset(CLIENT_TOOLS[client].reads) for client in settings.clients}
        self._client_locals = {
            name: tools.union(CLIENT_TOOLS[name].edits) for name, tools in self._client_reads.items()
        }
        self._trusted_prefixes = [
            (f"{start}{server}{separator}", separator)
            for server in settings.trusted_servers
            for start, separator in (("mcp__", "__"), ("", "."))
        ]
        self._declared = lru_cache(MAX_CACHED_TOOLS)(self._match)
        self._annotated = WeakKeyDictionary[Transcript, Mapping[str, Effect]]()

    def of(self, tool: str, client: str = "", transcript: Transcript | None = None) -> Effect:
        """Return the effect of a tool.

        Args:
            tool: The qualified name of the tool.
            client: The coding agent that made the call, as the enforcement point reports it.
            transcript: The call's transcript, which contains the declarations of MCP tools.
        """
        effect = self._declared(tool)
        if effect in (Effect.REVIEW, Effect.ACTS):
            return effect
        if self._is_trusted(tool):
            # An annotation can be stricter than `reads`, so a missing transcript must not skip the annotation.
            effect = Effect.ACTS if transcript is None else self._annotations(transcript).get(tool, effect)
        return effect or (Effect.READS if tool in self._client_reads.get(client, ()) else Effect.ACTS)

    def is_local(self, tool: str, client: str) -> bool:
        """Return whether a tool of a known client sends nothing, and the operator has declared nothing stricter."""
        return tool in self._client_locals.get(client, ()) and self._declared(tool) in (None, Effect.READS)

    def is_declared(self, tool: str, client: str = "") -> bool:
        """Return whether a pattern, a trusted server or a known client covers a tool."""
        is_client_tool = client in self._client_reads and tool in self._client_reads[client]
        return is_client_tool or self._declared(tool) is not None or self._is_trusted(tool)

    def _match(self, tool: str) -> Effect | None:
        for patterns, effect in (self._review, Effect.REVIEW), (self._acts, Effect.ACTS), (self._reads, Effect.READS):
            if patterns.match(tool):
                return effect
        return None

    def _is_trusted(self, tool: str) -> bool:
        """Return whether a tool belongs to a trusted server, and not to a server whose name only starts alike."""
        return any(
            tool.startswith(prefix) and tool.rfind(separator) == len(prefix) - len(separator)
            for prefix, separator in self._trusted_prefixes
        )

    def _annotations(self, transcript: Transcript) -> Mapping[str, Effect]:
        """Return the annotated effects of the trusted tools. Only the entries after a known prefix are read."""
        effects: Mapping[str, Effect] = {}
        declarations = []
        for prefix in transcript.prefixes():
            if (known := self._annotated.get(prefix)) is not None:
                effects = known
                break
            if (entry := prefix.last) and entry.kind == EntryKind.DECLARATION and self._is_trusted(entry.tool):
                declarations.append(entry)
        if declarations:
            effects = dict(effects)
            for entry in declarations:
                if effects.get(entry.tool) is not Effect.ACTS and (effect := _annotated_effect(entry.text)):
                    effects[entry.tool] = effect
        self._annotated[transcript] = effects
        return effects


def _annotated_effect(declaration: str) -> Effect | None:
    """Return the effect that a tool's declaration states, or None if it states none."""
    try:
        annotations = msgspec.json.decode(declaration, type=_Declaration).annotations or _Annotations()
    except (msgspec.DecodeError, RecursionError):
        return Effect.ACTS
    if annotations.read_only_hint is None:
        return Effect.ACTS if annotations.destructive_hint else None
    return Effect.READS if annotations.read_only_hint else Effect.ACTS


def _compile(patterns: Iterable[str], start: str = "") -> re.Pattern[str]:
    alternatives = "|".join(f"{re.escape(pattern)}\\Z|{fnmatch.translate(pattern)}" for pattern in patterns)
    return re.compile(f"{start}(?:{alternatives or '(?!)'})")


def _compile_qualified(patterns: Iterable[str]) -> re.Pattern[str]:
    """Compile patterns that match like those of a restriction, which is safe only if a match is the stricter result."""
    return _compile(patterns, f"(?is)(?:.*(?:{'|'.join(map(re.escape, QUALIFIER_SEPARATORS))}))?")
