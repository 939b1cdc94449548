"""The references of the configuration files and of the policy variables."""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

import msgspec
from msgspec import inspect
from tests.docs.reference.markdown import describe, prose, table

from replication.node.setup.config import NodeConfig
from replication.policy import cel, engine
from replication.policy.monitor.settings import CheckSettings, MonitorSettings
from replication.schema.voting_rules import ClusterRules
from replication.ui.notify.messages import EventType, NotifySettings

_TYPE_NAMES: dict[type, str] = {
    inspect.BoolType: "boolean",
    inspect.IntType: "integer",
    inspect.FloatType: "number",
    inspect.StrType: "string",
    inspect.EnumType: "string",
    inspect.CustomType: "fraction",
    inspect.DictType: "table",
    inspect.VarTupleType: "array",
    inspect.FrozenSetType: "array",
    inspect.ListType: "array",
}


def render() -> Iterator[str]:
    """Yield the paragraphs of the configuration reference."""
    yield "# Configuration"
    yield "All configuration files use TOML. An unknown key or an invalid value is an error."
    yield "## Node configuration"
    yield (
        "Each node reads `config.toml` from its node directory. [`acp policy reload`](../operate/change-a-policy.md) "
        "applies `[policy]` and `[quarantine]`, and `[pinned_keys]` applies at once. Other changes need a restart."
    )
    yield _keys_table(NodeConfig)
    yield "## Voting rules"
    yield (
        "The voting rules apply to the whole cluster, and a change needs the voters' approval. "
        "See [Configure the voting rules](../operate/voting-rules.md)."
    )
    yield _keys_table(ClusterRules)
    yield "## Monitor files"
    yield "A monitor file configures the [built-in monitor](../policy/index.md) of one voter."
    yield _keys_table(MonitorSettings)
    yield "Each `[[check]]` table has these keys."
    yield _keys_table(CheckSettings)
    yield "## CEL policy files"
    yield "Each `[[rule]]` table of a [CEL policy](../build/policies.md) has these keys."
    yield _keys_table(engine._Rule)
    yield "The optional `[default]` table applies if no rule matches. It has the same keys, except for `when`."
    yield "## Notifications"
    yield "`acp service notify` reads `notify.toml`. See [Configure notifications](../operate/notifications.md)."
    yield _keys_table(NotifySettings)
    yield table(("Event", "Meaning"), ((f"`{event}`", describe(EventType, event.name)) for event in EventType))


def _keys_table(settings: type) -> str:
    return table(("Key", "Type", "Default", "Description"), _keys(inspect.type_info(settings), ""))


def _keys(settings: Any, prefix: str) -> Iterator[tuple[str, str, str, str]]:
    for field in settings.fields:
        key = prefix + field.encode_name
        if tables := [kind for kind in getattr(field.type, "types", [field.type]) if hasattr(kind, "fields")]:
            yield from _keys(tables[0], f"{key}.")
        elif isinstance(field.type, inspect.DictType) and hasattr(field.type.value_type, "fields"):
            yield from _keys(field.type.value_type, f"{key}.NAME.")
        else:
            yield f"`{key}`", _type_name(field.type), _default(field), describe(settings.cls, field.name)


def _type_name(kind: Any) -> str:
    if isinstance(kind, inspect.UnionType):
        return " or ".join(_type_name(option) for option in kind.types if not isinstance(option, inspect.NoneType))
    return _TYPE_NAMES[type(kind)]


def _default(field: inspect.Field) -> str:
    if field.required:
        return "required"
    value = field.default_factory() if field.default is msgspec.NODEFAULT else field.default
    return "not set" if value is None else f"`{json.dumps(msgspec.to_builtins(value, enc_hook=str))}`"


def render_policy_variables() -> Iterator[str]:
    """Yield the paragraphs of the reference of the policy variables."""
    yield "# Policy variables"
    yield (
        "The `when` condition of a rule is an expression in the [Common Expression Language (CEL)](https://cel.dev). "
        "It can read these variables. See [Write and test a policy](../build/policies.md)."
    )
    rows = ((f"`{variable.name}`", f"`{variable.type}`", prose(variable.description)) for variable in cel.VARIABLES)
    yield table(("Variable", "Type", "Description"), rows)
    yield "A Python policy receives the same values in a [`PolicyInput`](python-api.md#policyinput)."
    yield "## Functions and macros"
    yield f"Functions: {', '.join(f'`{name}`' for name in sorted(cel._FUNCTIONS))}."
    yield f"Macros: {', '.join(f'`{name}`' for name in sorted(('has', *cel._MACROS)))}."
