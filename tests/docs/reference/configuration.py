"""The references of the configuration files and of the policy variables."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

import msgspec
from msgspec import inspect
from tests.docs.reference.markdown import describe, link, prose, table

from replication.node.setup.config import NodeConfig
from replication.policy import cel, cel_syntax
from replication.policy.file.format import PolicyFile
from replication.protocol.schema.voting_rules import ClusterRules
from replication.ui.notify.settings import EventType, NotifySettings

_TYPE_NAMES: dict[type, str] = {
    inspect.BoolType: "boolean",
    inspect.IntType: "integer",
    inspect.FloatType: "number",
    inspect.StrType: "string",
    inspect.EnumType: "string",
    inspect.LiteralType: "string",
    inspect.AnyType: "any",
    inspect.DataclassType: "table",
    inspect.CustomType: "fraction",
    inspect.DictType: "table",
    inspect.VarTupleType: "array",
    inspect.FrozenSetType: "array",
    inspect.ListType: "array",
}

_POLICY_SECTIONS = {
    "Tools and limits": ("`tools.",),
    "Custom checks": ("`check[",),
    "Votes and quarantine": ("`voter.", "`proposal[", "`quarantine."),
    "Policy tests": ("`test[",),
}
"""The parts of a policy file that have their own table, with the beginnings of their keys."""
_COLUMNS = ("Key", "Description")


def render() -> Iterator[str]:
    """Yield the paragraphs of the configuration reference."""
    yield "# Configuration"
    yield "All configuration files use TOML. An unknown key or an invalid value is an error."
    files = {
        "Node configuration": "One node's addresses, policy, logging and resources",
        "Voting rules": "The quorums, deadlines and quotas of the whole cluster",
        "Policy files": ", ".join(map(link, _POLICY_SECTIONS)),
        "Notifications": "The destinations and events of the notifier",
    }
    yield table(("File", "Contents"), ((link(heading), contents) for heading, contents in files.items()))
    yield "## Node configuration"
    yield (
        "Each node reads `config.toml` from its node directory. "
        "[`acp policy reload`](../agents/policy.md#change-a-policy) "
        "applies `[policy]` and `log.level`. `[pinned_keys]` applies at once. Other changes need a restart."
    )
    yield _keys_table(NodeConfig)
    yield "## Voting rules"
    yield (
        "The voting rules apply to the whole cluster, and a change needs the voters' approval. "
        "See [Change the voting rules](../operate/membership.md#change-the-voting-rules)."
    )
    yield _keys_table(ClusterRules)
    yield "## Policy files"
    yield (
        "See [Write a policy](../agents/policy.md). Editors can use the [JSON Schema](policy.schema.json). "
        "A key such as `check[].name` belongs to each `[[check]]` table."
    )
    keys = list(_keys(inspect.type_info(PolicyFile), ""))
    sections = {name: [key for key in keys if key[0].startswith(starts)] for name, starts in _POLICY_SECTIONS.items()}
    yield table(_COLUMNS, (key for key in keys if not any(key in rows for rows in sections.values())))
    for heading, rows in sections.items():
        yield f"### {heading}"
        yield table(_COLUMNS, rows)
    yield "## Notifications"
    yield "`acp service notify` reads `notify.toml`. See [the guide](../agents/approvals.md#set-up-the-notifier)."
    yield _keys_table(NotifySettings)
    yield table(("Event", "Meaning"), ((f"`{event}`", describe(EventType, event.name)) for event in EventType))
    yield "### Delivery"
    yield (
        "Each destination has its own retries, at most five minutes apart. Requests for votes, tool calls, approvals "
        "and warnings travel in separate messages, so none of them can bury another. A chat message shows ten "
        "notifications in full, names 40 more approvals, and counts the rest. Up to 1,000 approvals wait in the state "
        "file for a destination that is down, and further ones are counted. If you replace a URL, the new one gets "
        "them."
    )
    yield (
        "A message that is too long for its destination is split. For a pager it is truncated instead, and the link "
        "comes first. A URL's own `overflow=` takes precedence. A redirect counts as a failure, because it usually "
        "leads to a sign-in page, unless the URL has `redirect=yes`."
    )
    yield (
        "The start and `--test` refuse an invalid URL, a state file that cannot be written, and an unknown action in "
        "`approved_actions`. Give `--test` the same options as the service, because only the cluster knows its custom "
        "actions. If such a problem appears later, the notifier keeps running and sends a `warning`."
    )


def _keys_table(settings: type) -> str:
    return table(_COLUMNS, _keys(inspect.type_info(settings), ""))


def _keys(settings: Any, prefix: str) -> Iterator[tuple[str, str]]:
    for field in settings.fields:
        key = prefix + field.encode_name
        kinds = _options(field.type)
        kind = kinds[0] if len(kinds) == 1 else None
        if hasattr(kind, "fields"):
            yield from _keys(kind, f"{key}.")
        elif isinstance(kind, inspect.DictType) and hasattr(kind.value_type, "fields"):
            yield from _keys(kind.value_type, f"{key}.NAME.")
        elif isinstance(kind, inspect.VarTupleType) and isinstance(kind.item_type, inspect.DataclassType):
            yield from _keys(kind.item_type, f"{key}[].")
        else:
            usage = f"*{_type_name(field.type).capitalize()}, {_default(field)}.*"
            yield f"`{key}`", f"{usage} {describe(settings.cls, field.name)}"
            if isinstance(kinds[0], inspect.DataclassType):  # One table, or an array of such tables.
                yield from _keys(kinds[0], f"{key}.")


def _options(kind: Any) -> list[Any]:
    """Return the types of a union. TOML has no null."""
    return [option for option in getattr(kind, "types", [kind]) if not isinstance(option, inspect.NoneType)]


def _type_name(kind: Any) -> str:
    return " or ".join(_TYPE_NAMES[type(option)] for option in _options(kind))


def policy_schema() -> dict[str, Any]:
    """Return the JSON Schema of a policy file. msgspec's generator would omit docstrings and accept unknown keys."""
    header = {"$schema": "http://json-schema.org/draft-07/schema#", "title": "Agent Consensus policy file"}
    return header | _schema(inspect.type_info(PolicyFile))


def _schema(kind: Any) -> dict[str, Any]:
    if isinstance(kind, inspect.UnionType):
        options = [_schema(option) for option in _options(kind)]
        return options[0] if len(options) == 1 else {"anyOf": options}
    if isinstance(kind, inspect.DataclassType):
        keys = {key.name: {"description": describe(kind.cls, key.name), **_schema(key.type)} for key in kind.fields}
        required = [key.name for key in kind.fields if key.required]
        return {"type": "object", "properties": keys, "required": required, "additionalProperties": False}
    if isinstance(kind, inspect.DictType):
        return {"type": "object", "additionalProperties": _schema(kind.value_type)}
    if isinstance(kind, inspect.VarTupleType):
        return {"type": "array", "items": _schema(kind.item_type)}
    if isinstance(kind, inspect.LiteralType | inspect.EnumType):
        return {"enum": sorted(map(str, kind.values if isinstance(kind, inspect.LiteralType) else kind.cls))}
    return {} if isinstance(kind, inspect.AnyType) else {"type": _type_name(kind)}


def _default(field: inspect.Field) -> str:
    if field.required:
        return "required"
    value = field.default_factory() if field.default is msgspec.NODEFAULT else field.default
    return "optional" if value is None else f"default `{json.dumps(msgspec.to_builtins(value, enc_hook=str))}`"


def render_policy_variables() -> Iterator[str]:
    """Yield the paragraphs of the reference of the policy variables."""
    yield "# Policy variables"
    yield (
        "The condition of a rule is an expression in the [Common Expression Language (CEL)](https://cel.dev). "
        "See [Write a policy](../agents/policy.md)."
    )
    for subject, variables in ("tool calls", cel.CALL_VARIABLES), ("proposals", cel.PROPOSAL_VARIABLES):
        yield f"## Rules about {subject}"
        rows = ((f"`{variable.name}`", f"`{variable.type}`", prose(variable.description)) for variable in variables)
        yield table(("Variable", "Type", "Description"), rows)
    yield "## Functions and macros"
    yield f"Functions: {', '.join(f'`{name}`' for name in sorted(cel._FUNCTIONS))}."
    yield f"Macros: {', '.join(f'`{name}`' for name in sorted(('has', *cel_syntax.MACROS)))}."
    yield (
        "They follow the [language definition](https://github.com/google/cel-spec/blob/master/doc/langdef.md). "
        "`size()` counts characters. `getHours()` and its relatives use UTC, or a zone such as "
        '`getHours("Europe/Paris")`. The pattern of `matches()` must be a string literal in '
        "[RE2's syntax](https://github.com/google/re2/wiki/Syntax), in which `\\w`, `\\d`, `\\s` and `\\b` "
        "know only ASCII, and `\\pL` is a letter of any script."
    )
    yield "## Operators"
    yield "The operators differ from the definition in these cases:"
    yield table(
        ("Expression", "Result", "Write instead"),
        [
            ("`duration + timestamp`", "An error", "`timestamp + duration`"),
            ("A `double` as an index or a map's key", "An error", "`int(index)`"),
            ("A `uint` in a map with `int` keys, or the reverse", "The key is not found", "One type for both"),
            ("A field in backquotes", "An error when the rule loads", '`args["content-type"]`'),
        ],
    )
    yield (
        "Five expressions have a value, although the definition makes them errors: `-` before a boolean or the "
        "smallest `int`, `list + map`, a map with a repeated key, and a duration of over 292 years that arithmetic "
        "produces."
    )
