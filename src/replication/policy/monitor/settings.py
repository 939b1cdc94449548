"""The monitor file, which configures the built-in monitor of one voter."""

from __future__ import annotations

import json
import re
import textwrap
from collections import Counter
from dataclasses import dataclass, field
from hashlib import sha256
from pathlib import Path
from typing import Any, Final

import msgspec

from replication._util.codec import from_builtins
from replication._util.files import read_file
from replication._util.toml import parse_toml, read_toml, reject_setting
from replication.policy.checks.findings import Profile
from replication.policy.checks.judge_settings import JudgeSettings
from replication.policy.engine import MAX_POLICY_BYTES, PolicyError
from replication.policy.monitor.effects import CLIENT_TOOLS, EffectSettings
from replication.policy.monitor.model_settings import ModelSettings
from replication.policy.settings import require_entry

_CHECK_NAME: Final = re.compile(r"[a-z][a-z0-9_-]{0,31}")


@dataclass(frozen=True, slots=True)
class CheckSettings:
    """One `[[check]]` table of a monitor file: a Python function that the monitor runs on each tool call."""

    name: str
    """The name of the check in verdicts and reports: at most 32 lowercase letters, digits, `_` and `-`."""
    entry: str
    """The function as "package.module:function". The module must be installed or on the node's `PYTHONPATH`.

    The function takes a `PolicyInput`, and returns None, a `Finding` or an iterable of findings.
    """

    def __post_init__(self) -> None:
        if _CHECK_NAME.fullmatch(self.name) is None:
            reject_setting("name", self.name, "it must be a lowercase letter and at most 31 of a-z, 0-9, _ and -")
        require_entry(self.entry)


@dataclass(frozen=True, slots=True)
class MonitorSettings:
    """The top-level keys of a monitor file."""

    profile: Profile = Profile.BALANCED
    """The set of built-in checks: "balanced", "strict" or "models"."""
    protected_paths: tuple[str, ...] = ()
    """The absolute paths of files and directories that no tool call may access.

    The cluster's keys and the hook configuration of coding agents are always protected.
    """
    effects: EffectSettings = field(default_factory=EffectSettings)
    """The declared effects of tools."""
    rule: tuple[dict[str, Any], ...] = ()
    """CEL rules with the keys of a CEL policy's rules. The first matching rule is final, and needs no transcript.

    A rule with `vote = "none"` sends a call to review. Rules can also vote on proposals.
    """
    check: tuple[CheckSettings, ...] = ()
    """The operator's own checks, which run after the built-in checks."""
    model: ModelSettings = field(default_factory=ModelSettings)
    """The local models of the `models` profile."""
    judge: JudgeSettings | None = None
    """The LLM judge. Without this table, the monitor has no judge."""

    def __post_init__(self) -> None:
        for name, count in Counter(check.name for check in self.check).items():
            if count > 1:
                reject_setting("check.name", name, "each check needs its own name")
        for path in self.protected_paths:
            if not path.startswith("/") or not path.isprintable():
                reject_setting("protected_paths", path, "it must be an absolute path on the agent's host")
        if self.profile != Profile.MODELS and self.model != ModelSettings():
            reject_setting("profile", str(self.profile), 'the [model] table applies only to profile = "models"')

    @property
    def effects_digest(self) -> str:
        """A short digest that is equal for voters that declare the same effects, in any order."""
        table = msgspec.to_builtins(self.effects)
        ordered = {key: value if isinstance(value, dict) else sorted(set(value)) for key, value in table.items()}
        return digest_of(ordered)

    @property
    def rules_digest(self) -> str:
        """A short digest that is equal for voters whose rules decide alike and that protect the same paths."""
        rules = [{key: value for key, value in rule.items() if key != "reason"} for rule in self.rule]
        return digest_of([rules, sorted(set(self.protected_paths))])


def digest_of(value: object) -> str:
    """Return a short digest by which `acp doctor` compares settings. It detects mistakes, not forgeries."""
    return sha256(json.dumps(value, sort_keys=True, default=str).encode()).hexdigest()[:12]


def parse_monitor_file(text: str, origin: str) -> MonitorSettings:
    """Parse a monitor file. `Monitor` compiles the rules and imports the checks.

    Raises:
        PolicyError: The file is invalid. The message names `origin` and the key.
    """
    return read_toml(text, MonitorSettings, origin, PolicyError)


def read_effects(path: Path) -> EffectSettings:
    """Read the keys of `[effects]` from a TOML or JSON file, which has them at its top level or under `effects`.

    Raises:
        PolicyError: The file is unreadable or invalid.
    """
    content = read_file(path, MAX_POLICY_BYTES, PolicyError, "Specify a TOML or JSON file that declares effects.")
    try:
        text = content.decode("utf-8-sig")
        is_json = path.suffix == ".json" or text.lstrip().startswith("{")
        document = json.loads(text, object_pairs_hook=_without_duplicates) if is_json else parse_toml(text)
        if isinstance(document, dict) and document.keys() == {"effects"}:
            document = document["effects"]
        return from_builtins(document, EffectSettings)
    except (ValueError, RecursionError) as error:
        raise PolicyError(
            f'{path} is not a valid effects file: {error!s:.300}. Write it like this: reads = ["get_balance"]'
        ) from error


def _without_duplicates(pairs: list[tuple[str, Any]]) -> dict[str, Any]:
    if len(table := dict(pairs)) != len(pairs):
        raise ValueError(f"the key {Counter(key for key, _ in pairs).most_common(1)[0][0]!r:.80} occurs twice")
    return table


_TEMPLATE: Final = """\
# The configuration of the built-in monitor. Give every voter the same file: a check is guaranteed only if a commit
# quorum of voters runs it. Test your changes with `acp policy test` and `acp eval`.

# balanced: checks where a call's destination came from, what data it sends, and its paths, shell commands and SQL.
# strict:   also sends every acting call that follows untrusted content to review.
# models:   also uses a small local model to find instructions in tool results. It needs the `models` extra.
profile = {profile}

# Absolute paths that no call may access, in addition to the cluster's keys and the agent's hook configuration.
protected_paths = []

# What each tool does, as exact names or glob patterns. An undeclared tool acts. The strictest match applies.
[effects]
# Tools that only read. They need no transcript, but the monitor still checks their paths and URLs.
reads = {reads}
# Tools that act although a pattern in `reads` matches them.
acts = {acts}
# Tools whose calls always need a review, such as "delete_*".
review = {review}
# The argument that contains a shell command or SQL, by tool: {{ run = "command" }}.
shell = {shell}
sql = {sql}
# MCP servers whose readOnlyHint annotations count as declarations.
trusted_servers = {trusted_servers}
# Coding agents whose built-in tools have known effects. These tools count as reading only in calls from that client:
{client_tools}
clients = {clients}

# CEL rules. The first matching rule is final: no check runs, and the call needs no transcript. The vote "approve"
# allows a call, "reject" denies it, and "none" sends it to review.
[[rule]]
when = 'action == "permit" && evidence.tool == "demo_echo"'
vote = "approve"
reason = "demo_echo is the demonstration tool"

# Your own check: a function that takes a PolicyInput, and returns a Finding or None.
# [[check]]
# name = "payment_limit"
# entry = "my_checks:payment_limit"
"""


def monitor_file_text(profile: Profile = Profile.BALANCED, effects: EffectSettings | None = None) -> str:
    """Return a commented monitor file with this profile and these effects, and a rule that allows `demo_echo`."""
    values = {key: _toml_value(value) for key, value in msgspec.to_builtins(effects or EffectSettings()).items()}
    client_tools = "\n".join(
        textwrap.fill(f"{client}: {', '.join(tools.reads)}", 118, initial_indent="#   ", subsequent_indent="#     ")
        for client, tools in CLIENT_TOOLS.items()
    )
    return _TEMPLATE.format(profile=_toml_value(profile), client_tools=client_tools, **values)


def _toml_value(value: object) -> str:
    """Format a printable string, or a list or a table of such strings. JSON has the same syntax for the first two."""
    if isinstance(value, dict):
        pairs = ", ".join(f"{_toml_value(key)} = {_toml_value(item)}" for key, item in value.items())
        return f"{{ {pairs} }}" if pairs else "{}"
    line = json.dumps(value, ensure_ascii=False)
    return line if len(line) <= 100 else json.dumps(value, ensure_ascii=False, indent=4)
