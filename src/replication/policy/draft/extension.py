"""Adds drafted tables to an existing policy file, without changing what its author wrote.

tomlkit edits the text and keeps its comments, but TOML has many ways to write a table, and an edit could change the
meaning of another key. The same additions are therefore also made to the parsed data, and the edited text is returned
only if it parses to exactly that data.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Any

import tomlkit
from tomlkit.exceptions import TOMLKitError
from tomlkit.items import InlineTable

from replication._util.toml import TomlError, parse_toml
from replication.policy.draft.policy import toml_value
from replication.policy.errors import PolicyError


def extend(text: str, tables: Mapping[str, str]) -> str:
    """Return a policy file with further tables.

    Args:
        text: A valid policy file.
        tables: The text of each drafted table, by tool. If the file has rules for that tool, they get its labels.

    Raises:
        PolicyError: The file has a form that cannot be extended without changing its meaning.
    """
    expected, appended = parse_toml(text), ""
    with suppress(TOMLKitError, TomlError, ValueError):
        document = tomlkit.parse(text)
        tools = document.get("tools", {})
        for name, table in tables.items():
            drafted = parse_toml(table)["tools"]
            _merge(expected.setdefault("tools", {}), drafted, lambda value: value)
            if name in tools or isinstance(tools, InlineTable):
                _merge(tools, drafted, lambda value: tomlkit.value(toml_value(value)))
            else:
                # tomlkit would insert the header among top-level keys such as `tools.a.reads`, and capture the rest.
                appended += f"\n{table}"
        extended = document.as_string().removesuffix("\n") + "\n" + appended
        if parse_toml(extended) == expected:
            return extended
    raise PolicyError(f"The policy file cannot be extended. Add the labels of {', '.join(tables)} to it yourself.")


def _merge(table: dict[str, Any], drafted: Mapping[str, Any], convert: Callable[[Any], Any]) -> None:
    """Add the keys that a table lacks. The author's value wins, except that both `review` rules apply.

    The drafted rule is `"untrusted"` or `true`. It joins the author's rules, unless `review = true` already covers it.
    """
    for key, value in drafted.items():
        if key not in table:
            table[key] = convert(value)
        elif isinstance(value, dict):
            _merge(table[key], value, convert)
        elif key == "review" and table[key] not in (True, value):
            rule = "true" if value is True else value  # An array has only conditions.
            if isinstance(table[key], list):
                table[key].append(rule)
            else:
                table[key] = convert([table[key], rule])
