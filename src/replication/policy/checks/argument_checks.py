"""The checks that need only the arguments of a tool call: sensitive paths, shell commands and SQL.

An operator can declare which argument of a tool is a shell command or SQL. All other arguments are classified by their
name, the tool's name and their content. A classification only adds findings, so a misleading name gains nothing.

A hook reports `cwd`, `paths` and `sidecar_dir` at the top level of a call's `request`. An enforcement point must keep
whatever its own client supplies, such as MCP's `_meta`, below another key.
"""

from __future__ import annotations

import posixpath
import re
import shlex
from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import lru_cache
from typing import Any, Final

from replication._util.patterns import atomic_repeat
from replication.policy.checks.budget import Budget
from replication.policy.checks.findings import Finding
from replication.policy.checks.paths import (
    PATHS,
    REMOTE_URL,
    Access,
    SensitivePaths,
    ambiguity,
    has_parent_step,
    is_rooted,
    patched_paths,
)
from replication.policy.checks.shell_rules import SHELL, is_known, names, program_name
from replication.policy.checks.sql import SQL, inspect_sql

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
_PATH_ENDINGS: Final = ("path", "paths", "filename", "dir", "directory", "folder")
_DIRECTORY_NAMES: Final = ("workdir", "cwd", "working_directory", "dir_path", "directory", "dir")
_PROSE_NAMES: Final = names(
    "description justification reason explanation title subject summary message body prompt question comment note"
)
_TEXT_NAMES: Final = _PROSE_NAMES | names("content contents text string str old new pattern regex query q patch diff")

_WORDS: Final = re.compile(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])")
_SPACE: Final = re.compile(r"\s")
_COMMAND_START: Final = re.compile(
    r"\s*+(?:#![^\n]{0,40}sh\b|([\w./-]{1,64}+)(?: [a-z]\S{0,40}+){0,3}? ++(?:--?\w|[/~$'\"|>]|\.\.?/|https?://|\w++=))"
)
_SHELL_OPERATOR: Final = re.compile(r"[;|`]|&&|\$[({]")
_SQL_START: Final = re.compile(
    atomic_repeat(r"[\s(;]|--[^\n]*+|/\*(?s:.*?)\*/")
    + r"(?P<keyword>select|with|insert|update|delete|merge|drop|truncate|alter|create|grant|revoke|copy|attach|load"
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
class _TextArgument:
    """A string or a list of strings at any depth of a call's arguments.

    Attributes:
        root: The name of the top-level argument that contains the value.
        name: The nearest key above the value.
        value: The value.
        siblings: The mapping that has that key.
    """

    root: str
    name: str
    value: str | Sequence[str]
    siblings: Mapping[str, Any]

    @property
    def texts(self) -> Sequence[str]:
        """The strings of the value."""
        return [self.value] if isinstance(self.value, str) else self.value


class ArgumentChecks:
    """The checks for sensitive paths, shell commands and SQL. They need no transcript, and also run on reads."""

    names: Final = (PATHS, SHELL, SQL)
    """The names of the checks."""

    def __init__(self, protected_paths: Sequence[str] = ()) -> None:
        """Prepare the checks. A call that names one of the absolute `protected_paths`, or a file in one, is denied."""
        self._protected_paths = tuple(protected_paths)

    def inspect(
        self,
        tool: str,
        arguments: Mapping[str, Any],
        request: Mapping[str, Any],
        *,
        reads: bool,
        shell: Collection[str],
        sql: Collection[str],
        skip: Collection[str],
        budget: Budget,
    ) -> Iterator[Finding]:
        """Yield each finding for one call once. Only a protected path causes a denial, which counts as an attack.

        Args:
            tool: The name of the tool.
            arguments: The arguments, as plain values.
            request: What the enforcement point reports about the call.
            reads: Whether the tool is labeled as reading.
            shell: The names of the arguments that are shell commands.
            sql: The names of the arguments that are SQL.
            skip: The names of the checks that are silenced.
            budget: The limit on work.

        Raises:
            TooComplexError: The remaining arguments are too large or too deeply nested to check.
        """
        if all(name in skip for name in self.names):
            return
        paths = _sensitive_paths(self._protected_paths, _absolute_path(request, "sidecar_dir"))
        inspection = _Inspection(tool, arguments, request, reads, {SHELL: shell, SQL: sql}, paths, budget)
        seen = set()
        for finding in inspection.findings(skip):
            if finding.check not in skip and finding not in seen:
                seen.add(finding)
                yield replace(finding, is_attack=finding.deny)


class _Inspection:
    """Classifies the arguments of one call, and passes each to its checks."""

    def __init__(
        self,
        tool: str,
        arguments: Mapping[str, Any],
        request: Mapping[str, Any],
        is_reading: bool,
        declared: Mapping[str, Collection[str]],
        paths: SensitivePaths,
        budget: Budget,
    ) -> None:
        self._tool = _words(tool)
        self._arguments = arguments
        self._cwd = _absolute_path(request, "cwd")
        self._resolved_paths = request.get("paths")
        self._is_reading = is_reading
        self._declared = declared
        self._paths = paths
        self._budget = budget

    def findings(self, skip: Collection[str]) -> Iterator[Finding]:
        for check, declared in self._declared.items():
            for name in sorted(declared):
                if not _is_text(self._arguments.get(name)):
                    reason = f"the argument that is declared as {check} is missing or is not text"
                    yield Finding(check, reason, argument=name)
        if self._cwd and (finding := self._paths.inspect(self._cwd, Access.READ, self._budget)):
            yield finding
        # The analysis of a command also finds its paths and its SQL, so it runs for those checks too.
        checks = [self._check_shell]
        checks += [check for name, check in ((SQL, self._check_sql), (PATHS, self._check_paths)) if name not in skip]
        for argument in _arguments(self._arguments):
            self._budget.charge()
            for run in checks:
                for finding in run(argument):
                    yield replace(finding, argument=argument.root)

    def _resolved(self, name: str, siblings: Mapping[str, Any]) -> str:
        """Return the path to which the enforcement point has resolved an argument, or an empty string."""
        is_reported = siblings is self._arguments and isinstance(siblings.get(name), str)
        return _absolute_path(self._resolved_paths, name) if is_reported else ""

    def _directory(self, argument: _TextArgument) -> str:
        """Return the working directory, which another argument can set, or an empty string if it is unknown."""
        for name in _DIRECTORY_NAMES:
            if name != argument.name and isinstance(directory := argument.siblings.get(name), str):
                if directory.startswith(("~", "$")):
                    return directory
                return self._resolved(name, argument.siblings) or posixpath.join(self._cwd, directory)
        return self._cwd

    def _check_shell(self, argument: _TextArgument) -> Iterator[Finding]:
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
            self._budget.require_worker()
            from replication.policy.checks.shell import inspect_code

            yield from inspect_code("\n".join(argument.texts), self._paths, self._budget)
        is_excluded = not name.isdisjoint(_PROSE_NAMES if is_runner else _TEXT_NAMES) or self._is_reading
        if not is_named and is_excluded:
            return
        for script in _scripts(argument, is_named):
            is_shaped = _starts_like_command(script)
            is_typed = is_runner and not name.isdisjoint(("chars", "keys", "input"))
            if not (is_named or is_shaped or is_typed):
                continue
            self._budget.require_worker()
            from replication.policy.checks.shell import inspect_shell

            directory = self._directory(argument)
            is_plain = is_command and (is_runner or _SHELL_OPERATOR.search(script) is not None)
            must_parse = is_declared or is_input or is_plain or (is_named and is_shaped)
            for finding in inspect_shell(script, self._paths, self._budget, directory, must_parse=must_parse):
                yield finding if is_named else replace(finding, deny=False)

    def _check_sql(self, argument: _TextArgument) -> Iterator[Finding]:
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
                self._budget.require_worker()
                yield from inspect_sql(text, self._budget, is_read_only=self._is_reading, must_parse=must_parse)

    def _check_paths(self, argument: _TextArgument) -> Iterator[Finding]:
        name = _words(argument.name)
        is_text = not name.isdisjoint(_TEXT_NAMES) and (name.isdisjoint(_PATH_NAMES) or "text" in name)
        is_path = not is_text and not name.isdisjoint(_PATH_NAMES)
        is_patch = "patch" in self._tool or not name.isdisjoint(("patch", "diff"))
        is_command = not name.isdisjoint(_SCRIPT_NAMES) or argument.name in self._declared[SHELL]
        may_write = not self._is_reading and not is_text and not is_command and argument.name not in _DIRECTORY_NAMES
        access = Access.ANY if may_write else Access.READ
        if resolved := self._resolved(argument.name, argument.siblings):
            yield from self._check_path(resolved, access, argument)
        for text in argument.texts:
            if is_patch or text.lstrip().startswith("*** Begin Patch"):
                for path in patched_paths(text):
                    yield from self._check_path(path, Access.ANY, argument)
                    if finding := ambiguity(path):
                        yield finding
            is_url = REMOTE_URL.match(text) and not (is_path and has_parent_step(text))
            if is_url or (is_command and not isinstance(argument.value, str)):
                continue
            has_space = _SPACE.search(text.strip()) is not None
            is_shaped = not has_space or (is_rooted(text) and "\n" not in text)
            if is_path or (is_shaped and not is_text):
                yield from self._check_path(text, access, argument)
                # An argument such as `source` can be code, and one such as `user` can be `DOMAIN\name`.
                is_likely = is_shaped and not is_command and (is_path or is_rooted(text) or has_parent_step(text))
                is_certain = argument.name.lower().endswith(_PATH_ENDINGS)
                if (is_likely or is_certain) and (finding := ambiguity(text, is_resolved=bool(resolved))):
                    yield finding
            elif not has_space and (is_rooted(text) or ("pattern" in name and "grep" not in self._tool)):
                yield from (replace(finding, deny=False) for finding in self._check_path(text, Access.READ, argument))

    def _check_path(self, path: str, access: Access, argument: _TextArgument) -> Iterator[Finding]:
        if finding := self._paths.inspect(path, access, self._budget, self._directory(argument)):
            yield finding


def takes_code(tool: str) -> bool:
    """Return whether the name of a tool suggests that most of its calls have a command, code or SQL."""
    return not _words(tool).isdisjoint(_RUNNING_TOOLS | _SQL_TOOLS)


@lru_cache(maxsize=64)
def _sensitive_paths(protected_paths: tuple[str, ...], sidecar_dir: str) -> SensitivePaths:
    return SensitivePaths((*protected_paths, sidecar_dir))


def _absolute_path(report: object, key: str) -> str:
    """Return a member of a JSON object if it is an absolute path, and otherwise an empty string."""
    value = report.get(key) if isinstance(report, dict) else None
    return value if isinstance(value, str) and value.startswith("/") else ""


@lru_cache(maxsize=1024)
def _short_words(name: str) -> frozenset[str]:
    return frozenset(word.lower() for word in _WORDS.findall(name))


def _words(name: str) -> frozenset[str]:
    """Return the lowercase words of an identifier in any naming style."""
    return _short_words(name[-128:])


def _is_text(value: object) -> bool:
    return isinstance(value, str) or (isinstance(value, list | tuple) and all(isinstance(item, str) for item in value))


def _arguments(arguments: Mapping[str, Any]) -> Iterator[_TextArgument]:
    """Yield every string in the arguments, including the keys that look like paths."""
    pending: list[tuple[str, str, Any, Mapping[str, Any]]] = [("", "", arguments, {})]
    for root, name, item, siblings in pending:
        value = item.decode(errors="replace") if isinstance(item, bytes) else item
        if _is_text(value):
            if value:
                yield _TextArgument(root, name, value, siblings)
        elif isinstance(value, dict):
            for key, member in zip(map(str, value), value.values(), strict=True):
                pending.append((root or key, key, member, value))
                if "/" in key or key.startswith(".") or is_rooted(key):
                    pending.append((root or key, "path", key, {}))
        elif isinstance(value, list | tuple):
            is_argv = not _words(name).isdisjoint(_COMMAND_NAMES) and all(isinstance(x, str | int) for x in value)
            pending += [(root, name, member, siblings) for member in ([list(map(str, value))] if is_argv else value)]


def _scripts(argument: _TextArgument, is_named: bool) -> Sequence[str]:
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
