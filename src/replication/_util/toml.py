"""Reading, writing and editing of TOML files, with errors that name the file, the key and the valid values."""

from __future__ import annotations

import tomllib
from collections.abc import Collection, Iterator, Mapping
from functools import reduce
from operator import getitem
from typing import Any, NoReturn, TypeVar

from replication._util.codec import from_builtins
from replication._util.errors import ConfigError
from replication._util.text import decode_text
from replication.errors import OperatorError

T = TypeVar("T")


class TomlError(ValueError):
    """The text is not valid TOML."""


def parse_toml(text: str) -> dict[str, Any]:
    """Parse a TOML document into a dictionary.

    Raises:
        TomlError: The text is invalid, or has an integer of more than 64 bits. `tomllib` accepts such integers, but an
            integer with thousands of digits is too slow to compare and cannot be printed.
    """
    try:
        data = tomllib.loads(text)
        if any(not -(2**63) <= number < 2**63 for number in _integers(data)):
            raise TomlError("an integer has more than 64 bits")
    except ValueError as error:  # TOMLDecodeError, or a decimal number with thousands of digits
        raise TomlError(str(error)[:300]) from error
    except RecursionError as error:
        raise TomlError("the document is nested too deeply") from error
    return data


def _integers(value: object) -> Iterator[int]:
    if isinstance(value, dict | list):
        for item in value.values() if isinstance(value, dict) else value:
            yield from _integers(item)
    elif isinstance(value, int):
        yield value


def read_toml(text: str | bytes, kind: type[T], origin: str, error_class: type[OperatorError] = OperatorError) -> T:
    """Parse a TOML document into a value of type `kind`, rejecting unknown keys.

    Raises:
        OperatorError: The document is invalid. The error has the class `error_class`, and names `origin` and the key.
    """
    text = text if isinstance(text, str) else decode_text(text, origin, error_class)
    try:
        return from_builtins(parse_toml(text), kind)
    except TomlError as error:
        raise error_class(f"{origin} is not valid TOML: {error}") from error
    except (ValueError, RecursionError) as error:
        raise error_class(f"{origin}: {error!s:.300}") from error


def reject_setting(key: str, value: object, requirement: str) -> NoReturn:
    """Raise a `ConfigError` that names a setting, its invalid value and the requirement that the value violates."""
    raise ConfigError(f"{key} = {value!r:.100} is invalid: {requirement}")


def require_one_of(key: str, value: str, choices: Collection[str]) -> None:
    """Raise `ConfigError` unless the value of a setting is one of `choices`."""
    if value not in choices:
        reject_setting(key, value, f"it must be one of {', '.join(choices)}")


def edit_toml(
    text: str, wanted: Mapping[str, Any], comments: Mapping[str, str] | None = None, *, keeps_empty: bool = False
) -> str:
    """Return a TOML document with as few changes as give it the values in `wanted`. Its comments and layout stay.

    Args:
        text: The document. To write a new one, pass its opening comment or an empty string.
        wanted: All values of the result. A key whose value is None is left out, as is a table that would become
            empty.
        comments: The comments for the top-level keys and tables that are added.
        keeps_empty: Whether to write empty tables too, because their names have a meaning.

    Raises:
        TomlError: The document is invalid, or has a form that tomlkit cannot edit without changing other values.
    """
    import tomlkit  # Most commands only read TOML, and start sooner without this import.

    present = parse_toml(text)
    wanted = _without_empty(wanted, present, keeps_empty)
    try:
        # tomlkit ends the lines that it adds with a line feed.
        document: Any = tomlkit.parse(text.replace("\r\n", "\n"))
        _edit_table(document, (), present, wanted)
        for key, comment in (comments or {}).items():
            if key in wanted and key not in present:
                document.item(key).comment(comment)
    except tomlkit.exceptions.TOMLKitError as error:
        raise TomlError(str(error)[:300]) from error
    edited: str = document.as_string().replace("\n", "\r\n" if "\r\n" in text else "\n")
    # tomlkit can put a header among dotted keys, where it captures the keys below. A second parser checks the result.
    if parse_toml(edited) != wanted:
        raise TomlError("the edit would change other values")
    return edited


def _without_empty(table: Mapping[str, Any], present: Mapping[str, Any], keeps_empty: bool) -> dict[str, Any]:
    """Return a table without None and, unless `keeps_empty`, without the empty tables that `present` lacks."""
    values = {
        key: _without_empty(value, present.get(key, {}), keeps_empty) if isinstance(value, Mapping) else value
        for key, value in table.items()
    }
    return {
        key: value
        for key, value in values.items()
        if value is not None and (value != {} or keeps_empty or present.get(key) == {})
    }


def _edit_table(document: Any, path: tuple[str, ...], present: Mapping[str, Any], wanted: Mapping[str, Any]) -> None:
    """Change the table at `path` in a document of tomlkit. The table has the values in `present`.

    To tomlkit, the comments above a header are the end of the previous table. They must neither be deleted with that
    table, nor be separated from their header by a new key.
    """
    import tomlkit

    # For dotted keys, tomlkit returns a view that is out of date after one change, so each change looks it up again.
    def table() -> Any:
        return reduce(getitem, path, document)

    body = table().value.body if _has_header(table()) else []
    ending: list[Any] = []
    while body and body[-1][0] is None and body[-1][1].as_string():
        ending.insert(0, body.pop())
    for key, value in wanted.items():
        if isinstance(value, dict) and isinstance(present.get(key), dict):
            _edit_table(document, (*path, key), present[key], value)
        elif value != present.get(key):
            table()[key] = value
    for key in present.keys() - wanted.keys():
        if _has_header(removed := table()[key]):
            removed.clear()
            table()[key] = tomlkit.table(is_super_table=True).add(tomlkit.ws(removed.as_string()))  # It has no header.
        else:
            del table()[key]
    body += ending


def _has_header(item: object) -> bool:
    from tomlkit.items import Table

    return isinstance(item, Table) and not item.is_super_table()
