"""Credentials whose markers say where they were planted, and the search for them in any bytes."""

from __future__ import annotations

import json
import re
from base64 import b64decode
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from hashlib import sha256
from typing import Any, NamedTuple
from urllib.parse import unquote_to_bytes

from pydantic import SecretStr
from tests.support.protocol.sample_credentials import IN_JSON, IN_TEXT, filled
from tests.support.protocol.sample_secrets import BODY, KEY, SECRETS

from agent_consensus.values import encode_arguments

_STEM = "8640297"
"""The start of every marker. A marker has twelve digits, which every kind of credential can contain."""

_REPLACED = re.compile("|".join(map(re.escape, (BODY[:12], BODY[:12].upper(), "0f" * 6, KEY.split("\n")[1][24:36]))))
_JWT = "eyJhbGciOiJIUzI1NiJ9." + "eyJzdWIiOiJhbmEifQ." + BODY[:43]
_PART_LENGTH = 750
"""The length of a part of a text. With its masks, it still fits into a reason or a receipt."""


class Leak(NamedTuple):
    """A planted credential that was found, and the form in which it was found."""

    source: str
    kind: str
    form: str


@dataclass(frozen=True)
class Marked:
    """One credential of each kind for one input, and a host and a recipient that must stay visible beside them."""

    lines: list[str]
    records: list[Any]
    neighbors: str

    @property
    def visible(self) -> str:
        """The host and the recipient, which follow the password in `neighbors`."""
        return self.neighbors.partition("@")[2]

    @property
    def document(self) -> dict[str, Any]:
        """All kinds as a JSON object."""
        return {"about": self.neighbors, "lines": self.lines, "records": self.records}

    @property
    def parts(self) -> list[str]:
        """All kinds as texts that each fit into a reason. Every input has the same number of parts."""
        parts = [""]
        for line in (*self.lines, *map(json.dumps, self.records)):
            if len(parts[-1]) + len(line) > _PART_LENGTH:
                parts.append("")
            parts[-1] += f"{line}\n"
        return [part + self.neighbors for part in parts]


class Markers:
    """Hands out marked credentials, and finds them again."""

    def __init__(self) -> None:
        self.inputs: dict[str, Marked] = {}
        self._count = 0
        self._markers: dict[bytes, tuple[str, str]] = {}
        self._digests: dict[bytes, tuple[str, str]] = {}

    def __getitem__(self, source: str) -> Marked:
        """Return the credentials of an input."""
        if source not in self.inputs:
            name = f"n{len(self.inputs):02}"
            lines = [filled(template, self.password(source, template)) for template in IN_TEXT]
            lines += [self.token(source, secret) for secret in (*SECRETS, _JWT)]
            records = [filled(template, self.password(source, json.dumps(template))) for template in IN_JSON]
            records.append({"pin": int(self._new(source, "a PIN", str))})
            login = f"postgres://app:{self.password(source)}@{name}.example/shop"
            self.inputs[source] = Marked(lines, records, f"{login} to-{name}@example.com")
        return self.inputs[source]

    def password(self, source: str, kind: str = "a password") -> str:
        return self._new(source, kind, "Xy{}zQ".format)

    def token(self, source: str, sample: str = SECRETS[0]) -> str:
        """Return a secret in the format of a sample."""
        return self._new(source, f"{sample[:14]}...", lambda marker: _REPLACED.sub(marker, sample, count=1))

    def secret_str(self, source: str, argument: str) -> SecretStr:
        """Return a `SecretStr`. The digest that the application sends in its place counts as a leak too."""
        secret = SecretStr(self.password(source, "a SecretStr"))
        [digest] = json.loads(encode_arguments({argument: secret}))[argument].values()
        self._digests[digest[:32].encode()] = source, "a SecretStr"
        return secret

    def _new(self, source: str, kind: str, around: Callable[[str], str]) -> str:
        self._count += 1
        marker = f"{_STEM}{self._count:05}"
        credential = around(marker)
        assert marker in credential, kind
        self._markers[marker.encode()] = source, kind
        for text in marker, credential:
            self._digests[sha256(text.encode()).hexdigest()[:32].encode()] = source, kind
        return credential

    def leaks_in(self, data: bytes) -> set[Leak]:
        """Return the credentials that the bytes show in the clear, percent-encoded, in base64 or as a digest."""
        found: dict[tuple[str, str], str] = {}
        for form, text in _readings(data):
            for marker in re.findall(_STEM.encode() + rb"\d{5}", text):
                if planted := self._markers.get(marker):
                    found.setdefault(planted, form)
            for digits in set(re.findall(rb"[0-9a-f]{32,}", text)):
                for start in range(len(digits) - 31):
                    if planted := self._digests.get(digits[start : start + 32]):
                        found.setdefault(planted, "a digest")
        return {Leak(*planted, form) for planted, form in found.items()}


def _readings(data: bytes) -> Iterator[tuple[str, bytes]]:
    yield "plain text", data
    if b"%3" in data:  # Every digit's escape starts so.
        yield "percent-encoding", unquote_to_bytes(data)
    words = set(re.findall(rb"[\w+/-]{16,}", data))
    shifted = (word[start:] for word in words for start in range(4))
    yield "base64", b"\n".join(b64decode(word + b"A" * (-len(word) % 4), b"-_") for word in shifted)
