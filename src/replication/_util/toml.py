"""Reading and writing of TOML files, with errors that name the file, the key and the valid values."""

from __future__ import annotations

import json
import re
import tomllib
from collections.abc import Collection, Iterator, Mapping
from typing import Any, NoReturn, TypeVar

from replication._util.codec import from_builtins
from replication._util.errors import ConfigError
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
        data = tomllib.loads(text.removeprefix("\ufeff"))  # Some editors add a byte order mark.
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
    try:
        return from_builtins(parse_toml(text if isinstance(text, str) else text.decode("utf-8")), kind)
    except UnicodeDecodeError as error:
        raise error_class(f"{origin} is not UTF-8 text (byte {error.start}); save it as UTF-8") from error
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


def toml_lines(table: Mapping[str, Any], comments: Mapping[str, str], path: str = "") -> list[str]:
    """Format a table as lines of TOML, with `comments` next to top-level keys. None and empty tables are omitted."""
    lines = []
    tables = []
    for name, value in table.items():
        key = name if re.fullmatch(r"[A-Za-z0-9_-]+", name) else json.dumps(name)
        comment = f" # {comments[name]}" if name in comments else ""
        if isinstance(value, dict) and value:
            tables += ["", f"[{path}{key}]{comment}", *toml_lines(value, {}, f"{path}{key}.")]
        elif value not in (None, {}):
            # JSON and TOML have the same syntax for printable strings, numbers and lists.
            lines.append(f"{key} = {json.dumps(value, ensure_ascii=False)}{comment}")
    return lines + tables
