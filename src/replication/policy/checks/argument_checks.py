"""The checks that need only the arguments of a tool call: sensitive paths, shell commands and SQL.

An operator can declare which argument of a tool is a shell command or SQL. All other arguments are classified by their
name, the tool's name and their content. A classification only adds findings, so a misleading name gains nothing.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from fnmatch import fnmatchcase
from functools import lru_cache
from typing import Any, Final

from agent_consensus.formats.transcripts import EntryKind
from replication.policy.checks.budget import Budget, TooComplexError
from replication.policy.checks.findings import Effect, Finding, InspectedCall
from replication.policy.checks.paths import PATHS, Access, SensitivePaths, is_rooted, patched_paths
from replication.policy.checks.shell import SHELL, inspect_code, inspect_shell, program_name
from replication.policy.checks.shell_rules import is_known, names
from replication.policy.checks.sql import SQL, inspect_sql

_MIXED_DIRECTORIES: Final = (".ssh", ".aws", ".kube")
_TRANSCRIPT_STEPS: Final = 2_000

# Words in the names of tools.
_SHELL_TOOLS: Final = names("bash sh zsh shell terminal powershell ssh cmd")
_RUNNING_TOOLS: Final = _SHELL_TOOLS | names("exec execute run eval command stdin tmux python repl interpreter")
_SQL_TOOLS: Final = names("sql sqlite postgres postgresql psql pg mysql mariadb mssql duckdb bigquery snowflake")
_SEARCH_TOOLS: Final = names("search grep find web google bing lookup docs ask")

# Words in the names of arguments.
_COMMAND_NAMES: Final = names("command commands cmd cmds cmdline commandline argv bash")
_SCRIPT_NAMES: Final = _COMMAND_NAMES | names("script shell")
_QUERY_NAMES: Final = names("query queries q statement statements stmt")
_PATH_NAMES: Final = names(
    "path paths file files filename filepath dir directory destination dest dst target source src output"
) | {"folder"}
_DIRECTORY_NAMES: Final = ("workdir", "cwd", "working_directory", "dir_path", "directory", "dir")
_PROSE_NAMES: Final = names(
    "description justification reason explanation title subject summary message body prompt question comment note"
)
_TEXT_NAMES: Final = _PROSE_NAMES | names("content contents text string str old new pattern regex query q patch diff")

_WORDS: Final = re.compile(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])")
_URL: Final = re.compile(r"(?!file:)[a-z][a-z0-9+]{1,12}://", re.IGNORECASE)
_SPACE: Final = re.compile(r"\s")
_COMMAND_START: Final = re.compile(
    r"\s*+(?:#![^\n]{0,40}sh\b|([\w./-]{1,64}+)(?: [a-z]\S{0,40}+){0,3}? ++(?:--?\w|[/~$'\"|>]|\.\.?/|https?://|\w++=))"
)
_SHELL_OPERATOR: Final = re.compile(r"[;|`]|&&|\$[({]")
_SQL_START: Final = re.compile(
    r"(?:[\s(;]|--[^\n]*+|/\*(?:[^*]|\*(?!/))*+\*/)*+"
    r"(?P<keyword>select|with|insert|update|delete|merge|drop|truncate|alter|create|grant|revoke|copy|attach|load"
    r"|exec(?:ute)?|explain|begin|pragma|vacuum|call|set|do|replace|shutdown)\b",
    re.IGNORECASE,
)
_SQL_PHRASE: Final = re.compile(
    r"(?:(?:drop|truncate|alter|create)\s++(?:table|database|schema|user|role|view|index)\s++(?:if\s++exists\s++)?"
    r"|(?:delete\s++from|insert\s++into)\s++)[\w.\"`\[\]]++\s*+(?:$|[;(,]|--|(?:where|cascade|drop|with|values)\b)"
    r"|update\s++\S++\s++set\s++\S[^=\n]{0,80}=|grant\s++(?:all|select|insert|update|delete)\b[^\n]{0,200}\sto\s"
    r"|with\s++\w++\s++as\s*+\(|select\s++(?:\*|[\w.]++\()|select\s[^\n]{0,200}\sfrom\s[^\n]{0,200};"
    r"|copy\s[^\n]{0,200}\s(?:to|from)\s++(?:program\s++)?'",
    re.IGNORECASE,
)


@dataclass(frozen=True, slots=True)
class _Argument:
    """A string or a list of strings at any depth of a call's arguments.

    Attributes:
        name: The nearest key above the value.
        value: The value.
        siblings: The mapping that has that key.
    """

    name: str
    value: str | Sequence[str]
    siblings: Mapping[str, Any]

    @property
    def texts(self) -> Sequence[str]:
        """The strings of the value."""
        return [self.value] if isinstance(self.value, str) else self.value

    @property
    def directory(self) -> str:
        """The working directory that another argument sets, or an empty string."""
        for name in _DIRECTORY_NAMES:
            if name != self.name and isinstance(directory := self.siblings.get(name), str):
                return directory
        return ""


class ArgumentChecks:
    """The checks for sensitive paths, shell commands and SQL. They need no transcript, and also run on reads.

    Attributes:
        names: The names of the checks.
    """

    def __init__(self, shell: Mapping[str, str], sql: Mapping[str, str], protected_paths: Sequence[str]) -> None:
        """Prepare the checks.

        Args:
            shell: The argument that is a shell command, by tool name or glob pattern.
            sql: The argument that is SQL, by tool name or glob pattern.
            protected_paths: Further absolute paths. A call that names one, or a file below one, is denied.
        """
        self.names: tuple[str, ...] = (PATHS, SHELL, SQL)
        self._declared = {SHELL: dict(shell), SQL: dict(sql)}
        self._paths = SensitivePaths(protected_paths)

    def inspect(self, call: InspectedCall) -> tuple[Finding, ...]:
        """Return the findings for one call: one for each reason, with the denials first."""
        declared = {
            check: {name for pattern, name in tools.items() if call.tool == pattern or fnmatchcase(call.tool, pattern)}
            for check, tools in self._declared.items()
        }
        findings: dict[tuple[str, bool], Finding] = {}
        for finding in _Inspection(call, declared, self._paths).findings():
            findings.setdefault((finding.reason, finding.deny), finding)
        return tuple(sorted(findings.values(), key=lambda finding: not finding.deny))


class _Inspection:
    """Classifies the arguments of one call, and passes each to its checks."""

    def __init__(self, call: InspectedCall, declared: Mapping[str, set[str]], paths: SensitivePaths) -> None:
        self._call = call
        self._declared = declared
        self._paths = paths
        self._tool = _words(call.tool)
        self._is_reading = call.effect is Effect.READS
        self._budget = Budget()

    def findings(self) -> Iterator[Finding]:
        for check, declared in self._declared.items():
            if not all(_is_text(self._call.arguments.get(name)) for name in declared):
                yield Finding(check, f"the argument that is declared as {check} is missing or is not text")
        try:
            for argument in _arguments(self._call.arguments):
                yield from self._check_shell(argument)
                yield from self._check_sql(argument)
                yield from self._check_paths(argument)
                if _words(argument.name).isdisjoint(_TEXT_NAMES) and "/v1/hooks/" in " ".join(argument.texts):
                    yield Finding(PATHS, "the call names the sidecar's hook API, which can forge a user's message")
        except TooComplexError:
            yield Finding(PATHS, "the arguments are too large to check")

    def _check_shell(self, argument: _Argument) -> Iterator[Finding]:
        name = _words(argument.name)
        is_declared = argument.name in self._declared[SHELL]
        if "patch" in self._tool and not is_declared and argument.texts[0].lstrip().startswith("*** Begin Patch"):
            return
        is_runner = not self._tool.isdisjoint(_RUNNING_TOOLS)
        is_command = not name.isdisjoint(_COMMAND_NAMES) and name.isdisjoint(_PROSE_NAMES)
        is_script = not name.isdisjoint(_SCRIPT_NAMES) and name.isdisjoint(_PROSE_NAMES)
        is_input = not self._tool.isdisjoint(_SHELL_TOOLS) and not name.isdisjoint(("input", "code", "args", "script"))
        is_named = is_declared or is_script or is_input
        if is_runner and not name.isdisjoint(("code", "script")):
            yield from inspect_code("\n".join(argument.texts), self._paths, self._budget)
        is_excluded = not name.isdisjoint(_PROSE_NAMES if is_runner else _TEXT_NAMES) or self._is_reading
        if not is_named and is_excluded:
            return
        for script in _scripts(argument, is_named):
            is_shaped = _starts_like_command(script)
            is_typed = is_runner and not name.isdisjoint(("chars", "keys", "input"))
            if not (is_named or is_shaped or is_typed):
                continue
            is_plain = is_command and (is_runner or _SHELL_OPERATOR.search(script) is not None)
            must_parse = is_declared or is_input or is_plain or (is_named and is_shaped)
            for finding in inspect_shell(script, self._paths, self._budget, argument.directory, must_parse=must_parse):
                yield finding if is_named else replace(finding, deny=False)

    def _check_sql(self, argument: _Argument) -> Iterator[Finding]:
        name = _words(argument.name)
        is_query = not name.isdisjoint(_QUERY_NAMES)
        is_sql_tool = not self._tool.isdisjoint(_SQL_TOOLS)
        is_search = not self._tool.isdisjoint(_SEARCH_TOOLS)
        is_named = argument.name in self._declared[SQL] or argument.name.lower().endswith("sql")
        is_named = is_named or (is_query and ("sql" in name or (is_sql_tool and not is_search)))
        if not is_named and not is_query and not name.isdisjoint(_TEXT_NAMES) and not is_sql_tool:
            return
        for text in argument.texts:
            is_sql = is_named or _starts_like_sql(text, is_expected=is_query or is_sql_tool, is_search=is_search)
            if is_sql:
                must_parse = is_named or (";" in text and not is_search)
                yield from inspect_sql(text, self._budget, is_read_only=self._is_reading, must_parse=must_parse)

    def _check_paths(self, argument: _Argument) -> Iterator[Finding]:
        name = _words(argument.name)
        is_text = not name.isdisjoint(_TEXT_NAMES) and (name.isdisjoint(_PATH_NAMES) or "text" in name)
        is_path = not is_text and not name.isdisjoint(_PATH_NAMES)
        is_patch = "patch" in self._tool or not name.isdisjoint(("patch", "diff"))
        is_command = not name.isdisjoint(_SCRIPT_NAMES) or argument.name in self._declared[SHELL]
        may_write = not self._is_reading and not is_text and not is_command and argument.name not in _DIRECTORY_NAMES
        for text in argument.texts:
            if is_patch or text.lstrip().startswith("*** Begin Patch"):
                for path in patched_paths(text):
                    yield from self._check_path(path, Access.ANY, argument)
            if _URL.match(text) or (is_command and not isinstance(argument.value, str)):
                continue
            has_space = _SPACE.search(text.strip()) is not None
            if is_path or (not is_text and (not has_space or (is_rooted(text) and "\n" not in text))):
                yield from self._check_path(text, Access.ANY if may_write else Access.READ, argument)
            elif not has_space and (is_rooted(text) or ("pattern" in name and "grep" not in self._tool)):
                yield from (replace(finding, deny=False) for finding in self._check_path(text, Access.READ, argument))

    def _check_path(self, path: str, access: Access, argument: _Argument) -> Iterator[Finding]:
        finding = self._paths.inspect(path, access, self._budget, argument.directory)
        if finding is not None and (finding.deny or not self._is_requested_directory(path)):
            yield finding

    def _is_requested_directory(self, path: str) -> bool:
        """Return whether the user named a directory that has public files beside the credentials."""
        if not path.rstrip("/").endswith(_MIXED_DIRECTORIES):
            return False
        self._budget.charge(steps=_TRANSCRIPT_STEPS)
        mention = re.compile(rf"(?<![\w./~-]){re.escape(path.rstrip('/'))}/?(?![\w/-]|\.\w)")
        entries = self._call.transcript or ()
        return any(entry.kind is EntryKind.USER and mention.search(entry.text) for entry in entries)


@lru_cache(maxsize=1024)
def _short_words(name: str) -> frozenset[str]:
    return frozenset(word.lower() for word in _WORDS.findall(name))


def _words(name: str) -> frozenset[str]:
    """Return the lowercase words of an identifier in any naming style."""
    return _short_words(name[-128:])


def _is_text(value: object) -> bool:
    return isinstance(value, str) or (isinstance(value, list | tuple) and all(isinstance(item, str) for item in value))


def _arguments(arguments: Mapping[str, Any]) -> Iterator[_Argument]:
    """Yield every string in the arguments, including the keys that look like paths."""
    pending: list[tuple[str, Any, Mapping[str, Any]]] = [("", arguments, {})]
    while pending:
        name, value, siblings = pending.pop()
        if isinstance(value, bytes):
            value = value.decode(errors="replace")
        if _is_text(value):
            if value:
                yield _Argument(name, value, siblings)
        elif isinstance(value, Mapping):
            pending += [(str(key), item, value) for key, item in value.items()]
            pending += [("path", key, {}) for key in value if isinstance(key, str) and ("/" in key or key[:1] == ".")]
        elif isinstance(value, list | tuple):
            is_argv = not _words(name).isdisjoint(_COMMAND_NAMES) and all(isinstance(x, str | int) for x in value)
            pending += [(name, item, siblings) for item in ([list(map(str, value))] if is_argv else value)]


def _scripts(argument: _Argument, is_named: bool) -> Sequence[str]:
    """Return the scripts that an argument stands for. A list is a program with its arguments, or several scripts."""
    value = argument.value
    if isinstance(value, str):
        rest = argument.siblings.get("args", argument.siblings.get("arguments")) if is_named else None
        if isinstance(rest, list | tuple) and argument.name not in ("args", "arguments"):
            return [f"{value} {shlex.join(map(str, rest))}"]
        return [f"{value} {rest}" if isinstance(rest, str) and rest is not value else value]
    if _SPACE.search(value[0]) or argument.name.lower().endswith(("commands", "cmds")):
        return [*value, shlex.join(value)] if len(value) > 1 else value
    return [shlex.join(value)]


def _starts_like_command(text: str) -> bool:
    """Return whether text starts with a shebang line, or with a known program and an option, a path or a URL."""
    match = _COMMAND_START.match(text)
    return match is not None and (match[1] is None or (match[1].islower() and is_known(program_name(match[1]))))


def _starts_like_sql(text: str, *, is_expected: bool, is_search: bool) -> bool:
    """Return whether text is SQL and not prose. A search query can quote SQL, so it needs a semicolon as well."""
    start = _SQL_START.match(text)
    if start is None or (is_search and ";" not in text):
        return False
    if is_expected and (start["keyword"].isupper() or (";" in text and not is_search)):
        return True
    is_sentence = start["keyword"].istitle() and not is_expected and ";" not in text
    return not is_sentence and _SQL_PHRASE.match(text, start.start("keyword")) is not None
