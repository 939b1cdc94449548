"""The checks that need only the arguments of a tool call: sensitive paths, SQL and commands.

An operator can declare which argument of a tool is SQL. All other arguments are classified by their name, the tool's
name and their content. A classification only adds findings, so a misleading name gains nothing.

A command can do anything, and no check of its text can tell what. The voters therefore leave every command to a human,
unless the policy accepts the tool's commands with `skip`.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import lru_cache, partial
from typing import Any, Final, NamedTuple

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
from replication.policy.checks.sql import SQL, inspect_sql
from replication.protocol.schema.secrets import PRIVATE_KEY, find_secrets

COMMANDS: Final = "commands"
"""The name of the check that sends commands to review."""

ARGUMENT_CHECKS: Final = (PATHS, COMMANDS, SQL)
"""The names of the checks in this module."""

_UNCHECKED: Final = Finding(
    COMMANDS, 'an argument is a command, which the policy leaves to a human unless the tool has skip = ["commands"]'
)
_HIDDEN_LINES: Final = Finding(COMMANDS, "a command contains a private key, whose lines no approver could read", True)
"""A denial, because approvers see only the mask of a key, and a shell would run the lines of a forged key."""


def _names(text: str) -> frozenset[str]:
    return frozenset(text.split())


# Words in the names of tools.
_INTERPRETERS: Final = _names("bash sh zsh shell powershell ssh cmd script stdin tmux python repl interpreter")
_SHELL_TOOLS: Final = _INTERPRETERS | _names("terminal command commands")
_RUNNING_TOOLS: Final = _SHELL_TOOLS | _names("exec execute run eval")
_SQL_TOOLS: Final = _names("sql sqlite postgres postgresql psql pg mysql mariadb mssql duckdb bigquery snowflake")
_SEARCH_TOOLS: Final = _names("search grep find web google bing lookup docs ask")

# Words in the names of arguments.
_COMMAND_NAMES: Final = _names("command commands cmd cmds cmdline commandline argv bash script shell")
_WHOLE_COMMAND_NAME: Final = re.compile(r"[a-z]*(?:command|cmd)|run|exec|sh|scripts|entrypoint")
_INPUT_NAMES: Final = _names("code input stdin args arguments chars keys")
_INPUT_QUALIFIERS: Final = _RUNNING_TOOLS | _names("source snippet text string data js javascript to")
_DESCRIBING_NAMES: Final = _names(
    "id ids key status description justification reason explanation title summary comment"
)
_QUERY_NAMES: Final = _names("query queries q statement statements stmt")
_PATH_NAMES: Final = _names(
    "path paths file files filename filepath dir directory destination dest dst target source src output"
) | {"folder"}
_PATH_ENDINGS: Final = ("path", "paths", "filename", "dir", "directory", "folder")
_DIRECTORY_NAMES: Final = ("workdir", "cwd", "working_directory", "dir_path", "directory", "dir")
_PROSE_NAMES: Final = _names(
    "description justification reason explanation title subject summary message body prompt question comment note"
)
_TEXT_NAMES: Final = _PROSE_NAMES | _names("content contents text string str old new pattern regex query q patch diff")

_MAX_NAME_LENGTH: Final = 128
"""The number of characters that are read of a name, from its end. The agent can choose names of any length."""

_WORDS: Final = re.compile(r"[A-Z]?[a-z]+|[A-Z]+(?![a-z])")
_SPACE: Final = re.compile(r"\s")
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


class _TextArgument(NamedTuple):
    """A string or a list of strings at any depth of a call's arguments.

    Attributes:
        root: The name of the top-level argument that contains the value.
        name: The nearest key above the value.
        value: The value.
        siblings: The mapping that has that key.
        is_command: Whether the tool's name, or any key above the value, marks it as a command or as a part of one.
    """

    root: str
    name: str
    value: str | Sequence[str]
    siblings: Mapping[str, Any]
    is_command: bool

    @property
    def texts(self) -> Sequence[str]:
        """The strings of the value."""
        return [self.value] if isinstance(self.value, str) else self.value

    @property
    def directory(self) -> str:
        """The working directory that another argument sets, or an empty string."""
        values = [self.siblings[name] for name in _DIRECTORY_NAMES if name in self.siblings and name != self.name]
        return next((value for value in values if isinstance(value, str)), "")


def check_arguments(
    tool: str,
    arguments: Mapping[str, Any],
    paths: SensitivePaths,
    *,
    reads: bool,
    sql: Collection[str],
    skip: Collection[str],
    budget: Budget,
) -> Iterator[Finding]:
    """Check a call for sensitive paths, SQL and commands, and yield each finding once.

    These checks need no transcript, and also run on reads. A denial for a protected path counts as an attack.

    Args:
        tool: The name of the tool.
        arguments: The arguments, as plain values.
        paths: The sensitive paths, including those that the policy protects.
        reads: Whether the tool is labeled as reading.
        sql: The names of the arguments that are SQL.
        skip: The names of the checks that are silenced.
        budget: The limit on work.

    Raises:
        TooComplexError: The remaining arguments are too large or too deeply nested to check.
    """
    if all(name in skip for name in ARGUMENT_CHECKS):
        return
    seen = set()
    for finding in _Inspection(tool, arguments, reads, sql, paths, budget).findings(skip):
        if finding not in seen:
            seen.add(finding)
            yield replace(finding, is_attack=finding.deny and finding.check == PATHS)


class _Inspection:
    """Classifies the arguments of one call, and passes each to its checks."""

    def __init__(
        self,
        tool: str,
        arguments: Mapping[str, Any],
        is_reading: bool,
        declared_sql: Collection[str],
        paths: SensitivePaths,
        budget: Budget,
    ) -> None:
        self._tool = _words(tool)
        self._names_command = partial(_names_command, tool[-_MAX_NAME_LENGTH:], is_reading)
        self._arguments = arguments
        self._is_reading = is_reading
        self._declared_sql = declared_sql
        self._paths = paths
        self._budget = budget

    def findings(self, skip: Collection[str]) -> Iterator[Finding]:
        for name in () if SQL in skip else sorted(self._declared_sql):
            if not _is_text(self._arguments.get(name)):
                yield Finding(SQL, "the argument that is declared as sql is missing or is not text", argument=name)
        by_name = {COMMANDS: self._check_command, SQL: self._check_sql, PATHS: self._check_paths}
        checks = [check for name, check in by_name.items() if name not in skip]
        for argument in _arguments(self._arguments, self._names_command):
            self._budget.charge()
            for run in checks:
                for finding in run(argument):
                    yield replace(finding, argument=argument.root)

    def _check_command(self, argument: _TextArgument) -> Iterator[Finding]:
        for text in argument.texts if argument.is_command else ():
            self._budget.charge(text)
            has_key = any(secret.kind == PRIVATE_KEY for secret in find_secrets(text))
            yield _HIDDEN_LINES if has_key else _UNCHECKED

    def _check_sql(self, argument: _TextArgument) -> Iterator[Finding]:
        """Check an argument as SQL if the policy or its name says that it is SQL, or if its text starts like SQL."""
        name = _words(argument.name)
        is_query = not name.isdisjoint(_QUERY_NAMES)
        is_sql_tool = not self._tool.isdisjoint(_SQL_TOOLS)
        is_search = not self._tool.isdisjoint(_SEARCH_TOOLS)
        is_named = argument.name in self._declared_sql or argument.name[-_MAX_NAME_LENGTH:].lower().endswith("sql")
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
        """Check the paths in an argument. Prose can mention a path harmlessly, so the argument's name matters too."""
        name = _words(argument.name)
        is_text = not name.isdisjoint(_TEXT_NAMES) and (name.isdisjoint(_PATH_NAMES) or "text" in name)
        is_path = not is_text and not name.isdisjoint(_PATH_NAMES)
        is_patch = "patch" in self._tool or not name.isdisjoint(("patch", "diff"))
        # A command names programs, which it does not change.
        is_command = argument.is_command and not name.isdisjoint(_COMMAND_NAMES)
        may_write = not self._is_reading and not is_text and not is_command and argument.name not in _DIRECTORY_NAMES
        access = Access.ANY if may_write else Access.READ
        for text in argument.texts:
            if is_patch or text.lstrip().startswith("*** Begin Patch"):
                for path in patched_paths(text):
                    yield from self._check_path(path, Access.ANY, argument)
                    if finding := ambiguity(path):
                        yield finding
            if REMOTE_URL.match(text) and not (is_path and has_parent_step(text)):
                continue
            has_space = _SPACE.search(text.strip()) is not None
            looks_like_path = not has_space or (is_rooted(text) and "\n" not in text)
            if is_path or (looks_like_path and not is_text):
                yield from self._check_path(text, access, argument)
                # An argument such as `source` can be code, and one such as `user` can be `DOMAIN\name`.
                is_likely = looks_like_path and not is_command and (is_path or is_rooted(text) or has_parent_step(text))
                is_certain = argument.name[-_MAX_NAME_LENGTH:].lower().endswith(_PATH_ENDINGS)
                if (is_likely or is_certain) and (finding := ambiguity(text)):
                    yield finding
            elif not has_space and (is_rooted(text) or ("pattern" in name and "grep" not in self._tool)):
                # This is text that only looks like a path, so a match leads to a review and never to a denial.
                yield from (replace(finding, deny=False) for finding in self._check_path(text, Access.READ, argument))

    def _check_path(self, path: str, access: Access, argument: _TextArgument) -> Iterator[Finding]:
        if finding := self._paths.inspect(path, access, self._budget, argument.directory):
            yield finding


def takes_sql(tool: str) -> bool:
    """Return whether the name of a tool suggests that most of its calls have SQL."""
    return not _words(tool).isdisjoint(_SQL_TOOLS)


@lru_cache(maxsize=1024)
def split_words(name: str) -> tuple[str, ...]:
    """Return the lowercase words of a short identifier, in order."""
    return tuple(word.lower() for word in _WORDS.findall(name))


def _words(name: str) -> frozenset[str]:
    """Return the lowercase words of an identifier in any naming style."""
    return _word_set(name[-_MAX_NAME_LENGTH:])


@lru_cache(maxsize=1024)
def _word_set(short_name: str) -> frozenset[str]:
    return frozenset(split_words(short_name))


def _last_word(name: str) -> str:
    """Return the word that says what an identifier names: `command_id` is an ID, and `run_shell` runs a shell."""
    return "".join(split_words(name)[-1:])


def _is_text(value: object) -> bool:
    return isinstance(value, str) or (isinstance(value, list | tuple) and all(isinstance(item, str) for item in value))


@lru_cache(maxsize=1024)
def _names_command(tool: str, is_reading: bool, key: str) -> bool:
    """Return whether the name of an argument, or that of its tool, marks the value as a command.

    Both names must be cut to `_MAX_NAME_LENGTH`.
    """
    words = _words(key)
    if _last_word(key) in _DESCRIBING_NAMES:
        return False
    if not words.isdisjoint(_COMMAND_NAMES) or _WHOLE_COMMAND_NAME.fullmatch(key.lower()):
        return True
    tool_words = _words(tool)
    is_input = not words.isdisjoint(_INPUT_NAMES) and not tool_words.isdisjoint(_RUNNING_TOOLS)
    # A verb alone says little: `execute_trade(currency_code=...)` runs no code.
    runs_code = "code" in tool_words or not tool_words.isdisjoint(_INTERPRETERS)
    if is_input and (runs_code or words <= _INPUT_NAMES | _INPUT_QUALIFIERS):
        return True
    return _last_word(tool) in _SHELL_TOOLS and not is_reading


def _arguments(arguments: Mapping[str, Any], names_command: Callable[[str], bool]) -> Iterator[_TextArgument]:
    """Yield every string in the arguments, including the keys that look like paths."""
    pending: list[tuple[str, str, Any, Mapping[str, Any], bool]] = [("", "", arguments, {}, False)]
    for root, name, item, siblings, is_command in pending:
        value = item.decode(errors="replace") if isinstance(item, bytes) else item
        if is_command and isinstance(value, str | list | tuple | dict):
            # A command needs no text of its own, because a tool can join it with its other arguments.
            yield _TextArgument(root, "", "", {}, is_command)
        if _is_text(value):
            if value:
                yield _TextArgument(root, name, value, siblings, is_command)
        elif isinstance(value, dict):
            for key, member in zip(map(str, value), value.values(), strict=True):
                pending.append((root or key, key, member, value, is_command or names_command(key[-_MAX_NAME_LENGTH:])))
                if "/" in key or key.startswith(".") or is_rooted(key):
                    pending.append((root or key, "path", key, {}, is_command))
        elif isinstance(value, list | tuple):
            pending += [(root, name, member, siblings, is_command) for member in value]


def _starts_like_sql(text: str, *, is_expected: bool, is_search: bool) -> bool:
    """Return whether text is SQL and not prose. A search query can quote SQL, so it needs a semicolon as well."""
    start = _SQL_START.match(text)
    if start is None or (is_search and ";" not in text):
        return False
    if is_expected and (start["keyword"].isupper() or (";" in text and not is_search)):
        return True
    is_sentence = start["keyword"].istitle() and not is_expected and ";" not in text
    return not is_sentence and _SQL_PHRASE.match(text, start.start("keyword")) is not None
