"""Reads the intake's configuration and the senders' tokens, and finds every mistake that needs no cluster."""

from __future__ import annotations

import hmac
import re
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, TypeVar, cast, get_args

import msgspec

from replication._util.codec import from_builtins
from replication._util.errors import ConfigError
from replication._util.files import read_private, read_protected
from replication._util.names import is_voter_id
from replication._util.toml import read_toml, reject_setting, require_one_of
from replication.admin.intake.alerts import AlertFormat
from replication.admin.intake.rules import AlertRule, AlertRuleSettings, duration_ms
from replication.errors import prefix_errors

T = TypeVar("T")

MAX_FILE_BYTES: Final = 2**20

_TOKEN: Final = re.compile(r"[A-Za-z0-9._~+/-]{32,1024}=*")
"""A Bearer token (RFC 6750). Nodes see digests that depend on it, so a short one could be guessed offline."""


class AlertSourceSettings(msgspec.Struct, frozen=True):
    """A `[source.NAME]` table."""

    token_file: str
    format: str | None = None


class HoldReviewSettings(msgspec.Struct, frozen=True):
    """The `[review]` table."""

    after: str


class IntakeFile(msgspec.Struct, frozen=True):
    """The keys of the configuration file. The tables are converted one by one, so that an error can name its table."""

    listen: str = "127.0.0.1:8095"
    metrics: str | None = None
    state: str | None = None
    tls_cert: str | None = None
    tls_key: str | None = None
    source: dict[str, dict[str, Any]] = {}
    rule: list[dict[str, Any]] = []
    review: HoldReviewSettings | None = None


@dataclass(frozen=True, slots=True)
class AlertSource:
    """One sender, with the rules for its alerts."""

    name: str
    format: AlertFormat
    token_file: Path
    rules: list[AlertRule]


@dataclass(frozen=True, slots=True)
class IntakeSettings:
    """The checked configuration. `review_after_ms` is 0 if quarantines are not reviewed."""

    sources: Mapping[str, AlertSource]
    listen: str
    metrics: str | None
    state: Path
    tls_cert: Path | None
    tls_key: Path | None
    review_after_ms: int


def load_settings(path: Path) -> IntakeSettings:
    """Read a configuration file, but not the tokens. Raise `OperatorError` for a mistake, with its table and key."""
    file = read_toml(read_protected(path, MAX_FILE_BYTES), IntakeFile, str(path), ConfigError)
    sources: dict[str, AlertSource] = {}
    for name, table in file.source.items():
        with prefix_errors(f"{path}: source {name!r:.80}"):
            sources[name] = _source(name, _convert(table, AlertSourceSettings), path.parent)
    for number, table in enumerate(file.rule, 1):
        with prefix_errors(f"{path}: rule {table.get('name', number)!r:.80}"):
            rule = AlertRule(_convert(table, AlertRuleSettings))
            if (source := sources.get(rule.settings.source)) is None:
                reject_setting("source", rule.settings.source, "the file has no [source.NAME] table with this name")
            if any(other.settings.name == rule.settings.name for other in source.rules):
                reject_setting("name", rule.settings.name, "another rule of the source has this name")
            source.rules.append(rule)
    with prefix_errors(path):
        if unused := [name for name, source in sources.items() if not source.rules]:
            raise ConfigError(f"no [[rule]] has source = {unused[0]!r}, so its alerts would be lost. Add a rule")
        if not sources and file.review is None:
            raise ConfigError("the intake would do nothing. Add a [source.NAME] and a [[rule]], or a [review] table")
        after_ms = 0 if file.review is None else duration_ms("review.after", file.review.after)
    state, cert, key = (path.parent / name if name else None for name in (file.state, file.tls_cert, file.tls_key))
    state = state or path.with_suffix(".state")
    return IntakeSettings(sources, file.listen, file.metrics, state, cert, key, after_ms)


def _convert(table: Mapping[str, Any], kind: type[T]) -> T:
    try:
        return from_builtins(table, kind)
    except ValueError as error:
        raise ConfigError(f"{error!s:.300}") from error


def _source(name: str, settings: AlertSourceSettings, directory: Path) -> AlertSource:
    if not is_voter_id(name):
        raise ConfigError("the name is part of a URL, so it must be 1 to 64 characters of A-Z a-z 0-9 . _ -")
    formats = get_args(AlertFormat)
    alert_format = settings.format or (name if name in formats else "json")
    require_one_of("format", alert_format, formats)
    return AlertSource(name, cast("AlertFormat", alert_format), directory / settings.token_file, [])


class SenderTokens:
    """The tokens of the sources.

    Raises:
        OperatorError: A file is not private, or has an invalid token. The message never quotes a token.
    """

    def __init__(self, sources: Mapping[str, AlertSource]) -> None:
        self._sources = sources
        self._tokens: dict[str, list[bytes]] = {}
        for name in sources:
            self.reload(name)

    def reload(self, source: str) -> None:
        """Read the file of one source again. After an error, its previous tokens stay valid."""
        path = self._sources[source].token_file
        lines = [line.strip() for line in read_private(path).decode().splitlines()]
        lines = [line for line in lines if line and not line.startswith("#")]
        if not lines or not all(map(_TOKEN.fullmatch, lines)):
            raise ConfigError(
                f"{path} must have one token on each line, of at least 32 characters of A-Z a-z 0-9 "
                ". _ ~ + / -, without quotes or a name. Create one with: openssl rand -hex 32"
            )
        self._tokens[source] = [line.encode() for line in lines]

    def admits(self, source: str, token: bytes) -> bool:
        """Return whether a token is one of a source's."""
        return any(hmac.compare_digest(token, own) for own in self._tokens.get(source, ()))

    def salt(self, source: str) -> str | None:
        """Return the secret by which replicas recognize each other's reports, or None if the source was removed."""
        tokens = self._tokens.get(source)
        return hmac.digest(tokens[0], b"intake salt", "sha256")[:16].hex() if tokens else None
