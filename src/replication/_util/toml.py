"""Reads hand-written TOML into validated types, with errors that name the file, the key and the legal values."""

from __future__ import annotations

import difflib
import json
import re
import tomllib
from collections.abc import Collection, Iterator, Mapping
from typing import Any, NoReturn, TypeVar

from replication._util.codec import read
from replication.errors import OperatorError

T = TypeVar("T")


class TomlError(ValueError):
    """The text is not TOML; the message says why."""


def parse_toml(text: str) -> dict[str, Any]:
    """The tables of a TOML document. Raises TomlError, also for integers of more than 64 bits, which `tomllib` lets
    through: one of thousands of digits can neither be compared in reasonable time nor be shown.
    """
    try:
        data = tomllib.loads(text.removeprefix("\ufeff"))  # the byte order mark of some editors
        if any(not -(2**63) <= number < 2**63 for number in _integers(data)):
            raise TomlError("an integer has more than 64 bits")
    except ValueError as error:  # TOMLDecodeError, or a decimal number with thousands of digits
        raise TomlError(str(error)[:300]) from error
    except RecursionError as error:
        raise TomlError("it is nested too deeply") from error
    return data


def _integers(value: object) -> Iterator[int]:
    if isinstance(value, dict | list):
        for item in value.values() if isinstance(value, dict) else value:
            yield from _integers(item)
    elif isinstance(value, int):
        yield value


def read_toml(text: str | bytes, kind: type[T], origin: str, error_class: type[OperatorError] = OperatorError) -> T:
    """Parse a document into `kind`, refusing unknown keys. Raises `error_class`, naming `origin` and the key."""
    try:
        return read(parse_toml(text if isinstance(text, str) else text.decode("utf-8")), kind)
    except UnicodeDecodeError as error:
        raise error_class(f"{origin} is not UTF-8 text (byte {error.start}); save it as UTF-8") from error
    except TomlError as error:
        raise error_class(f"{origin} is not valid TOML: {error}") from error
    except (ValueError, RecursionError) as error:
        raise error_class(f"{origin}: {error!s:.300}") from error


class ConfigError(OperatorError, ValueError, reason="CONFIG_INVALID"):
    """A setting is not legal, or config.toml cannot be read or written."""


def refuse_setting(key: str, value: object, legal: str) -> NoReturn:
    raise ConfigError(f"{key} = {value!r:.100} is not legal: {legal}")


def require_one_of(key: str, value: str, legal: Collection[str]) -> None:
    if value not in legal:
        refuse_setting(key, value, f"it must be one of {', '.join(legal)}")


def did_you_mean(key: str, known: Collection[str]) -> str:
    """A hint for an unknown `key`: the closest known one if there is one, else all of them."""
    close = difflib.get_close_matches(key, known, n=1)
    return f'did you mean "{close[0]}"?' if close else f"known keys: {', '.join(known)}"


def toml_lines(table: Mapping[str, Any], comments: Mapping[str, str], path: str = "") -> list[str]:
    """Plain values as TOML, with `comments` beside top-level keys. None and tables without keys are left out."""
    lines = []
    tables = []
    for name, value in table.items():
        key = name if re.fullmatch(r"[A-Za-z0-9_-]+", name) else json.dumps(name)
        comment = f" # {comments[name]}" if name in comments else ""
        if isinstance(value, dict) and value:
            tables += ["", f"[{path}{key}]{comment}", *toml_lines(value, {}, f"{path}{key}.")]
        elif value not in (None, {}):
            # JSON and TOML agree on printable text, numbers and lists.
            lines.append(f"{key} = {json.dumps(value, ensure_ascii=False)}{comment}")
    return lines + tables
