"""Recognizes a secret by its form: a token with a provider's prefix, or a private key that parses.

The formats are part of the protocol, because a voter refuses a call that it would have masked differently (see
`call_masks`). They therefore depend on no library's version. Every search takes linear time.
"""

from __future__ import annotations

import re
from base64 import b64decode, b64encode
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from string import ascii_lowercase
from typing import Final, NamedTuple

from replication._util.patterns import atomic_repeat

PRIVATE_KEY: Final = "private-key"


class _Format(NamedTuple):
    """The format of a provider's tokens.

    Attributes:
        prefixes: The texts with which a token can start, separated by spaces.
        rest: A pattern of bounded length for the text after the prefix.
        sample: A template for a text that matches `rest`, given 128 letters from A to F.
        needs_boundary: Whether a prefix also occurs by chance inside words or base64, as `sk-` does in `task-`.
    """

    prefixes: str
    rest: str
    sample: str = "{:.40}"
    needs_boundary: bool = False


_FORMATS: Final = {
    "age-key": _Format("AGE-SECRET-KEY-1", r"[A-Z0-9]{58}", "{:.58}"),
    "anthropic-key": _Format("sk-ant-", r"[a-z]{2,8}\d\d-[\w-]{32,255}", "api03-{}"),
    "aws-key": _Format("AKIA ASIA", r"[A-Z0-9]{16}(?![A-Z0-9])", "{:.16}", needs_boundary=True),
    "azure-key": _Format("AccountKey=", r"[A-Za-z0-9+/]{86}==", "{:.86}=="),
    "github-token": _Format("ghp_ gho_ ghu_ ghs_ ghr_ github_pat_", r"(?<=pat_)\w{60,255}|[A-Za-z0-9]{36,255}"),
    "gitlab-token": _Format("glpat- gldt- glrt- glptt-", r"[\w-]{20,300}(?:\.\d\d\.\d[a-z0-9]{8})?"),
    "google-key": _Format("AIza GOCSPX-", r"[\w-]{35}|(?<=-)[\w-]{28}", "{:.35}", needs_boundary=True),
    "google-token": _Format("ya29.", r"(?:c\.)?[\w-]{28,2048}"),
    "hugging-face-token": _Format("hf_", r"[A-Za-z0-9]{34,64}"),
    "npm-token": _Format("npm_", r"[A-Za-z0-9]{36,64}"),
    "openai-key": _Format("sk-", r"(?:proj|svcacct|admin)-[\w-]{40,255}|[A-Za-z0-9]{32,255}", needs_boundary=True),
    "openrouter-key": _Format("sk-or-v1-", r"[A-Za-z0-9]{40,128}"),
    "pypi-token": _Format("pypi-AgE", r"[\w-]{70,1024}", "{}"),
    "sendgrid-key": _Format("SG.", r"[\w-]{22}\.[\w-]{43}", "{0:.22}.{0:.43}"),
    "sidecar-token": _Format("acp_", r"[0-9A-Fa-f]{64}", "{:.64}"),
    "slack-token": _Format("xoxb- xoxp- xoxa- xoxr- xoxs-", r"(?:\d{1,20}-){1,4}[A-Za-z0-9]{16,128}", "1-{:.40}"),
    "square-secret": _Format("sq0csp-", r"[\w-]{43}", "{:.43}"),
    "stripe-key": _Format("sk_live_ rk_live_", r"[A-Za-z0-9]{24,255}"),
    "vault-token": _Format("hvs.", r"[\w-]{24,255}"),
}

_EXAMPLES: Final = {
    "aws-key": ".{9}EXAMPLE",
    "github-token": "16C7e42F292c6912E7710c838347Ae178B4a",
    "google-key": "SyDaGmWKa4JsXZ-HjGw7ISLn_3namBGewQe",
}
"""Patterns for the text after the prefix in the example keys of each provider's documentation, which are no secrets."""

KINDS: Final = (*_FORMATS, PRIVATE_KEY)

_PEM_PREFIX: Final = "-----BEGIN "
_MAX_TOKEN_LENGTH: Final = 2100
"""More characters than a token of any format has."""

_KIND_BY_PREFIX: Final = {prefix: kind for kind, entry in _FORMATS.items() for prefix in entry.prefixes.split()}
_KIND_BY_PREFIX[_PEM_PREFIX] = PRIVATE_KEY
PREFIXES: Final = tuple(_KIND_BY_PREFIX)
_PREFIX: Final = re.compile("|".join(map(re.escape, sorted(_KIND_BY_PREFIX, key=len, reverse=True))))
_PREFIX_MARK: Final = re.compile(
    "|".join(
        f"{re.escape(rest[0])}(?<={re.escape(prefix.removesuffix(rest) + rest[0])}){re.escape(rest[1:])}"
        for prefix, rest in ((prefix, prefix.lstrip(ascii_lowercase)) for prefix in PREFIXES)
    )
)
"""Any prefix, from its first character that is no lowercase letter. That search skips prose ten times as fast."""

_MAX_PREFIX_LENGTH: Final = max(map(len, PREFIXES))
_REST: Final = {kind: re.compile(entry.rest, re.ASCII) for kind, entry in _FORMATS.items()}
_BOUNDARY: Final = re.compile(
    r"(?<![A-Za-z0-9])|(?<=%[0-9A-Fa-f]{2})|(?<=\\[bfnrt])|(?<=\\x[0-9A-Fa-f]{2})|(?<=\\u[0-9A-Fa-f]{4})"
    r"|(?<=[\[;][0-9]m)|(?<=[\[;][0-9]{2}m)|(?<=[\[;][0-9]{3}m)|(?<=\[[mK])"
)
"""The position after a separator, which may be percent-encoded, a backslash escape or a terminal's color code."""

_LINE_BREAK: Final = atomic_repeat(r"[ \n\r\t]|\\++[nrt]")
"""White space with its escaped forms, so that a key stays recognized when a transcript quotes it as JSON."""

_FULL_LINES: Final = atomic_repeat(f"[A-Za-z0-9+/]{{60,}}+{_LINE_BREAK}")
_PEM_REST: Final = re.compile(
    rf"""
    (?P<label> (?:[A-Z]{{2,9}}\ )? PRIVATE\ KEY (?:\ BLOCK)? ) ----- {_LINE_BREAK}
    (?P<body> {_FULL_LINES} [A-Za-z0-9+/]*+ (?:= {_LINE_BREAK}){{0,2}} ) {_LINE_BREAK}
    (?: =[A-Za-z0-9+/]{{4}} {_LINE_BREAK} )?  # the checksum of OpenPGP
    -----END\ (?P=label) -----
    """,
    re.VERBOSE | re.ASCII,
)
"""A PEM block (RFC 7468) after its prefix. Only the last line may be short, so the body cannot consist of words."""

_ED25519_HEADER: Final = bytes.fromhex("302e020100300506032b657004220420")
"""The bytes that precede the 32 bytes of an Ed25519 key in PKCS #8 (RFC 8410)."""


@dataclass(frozen=True, slots=True)
class Secret:
    """A recognized secret, which begins at the index `start` of a text."""

    kind: str
    value: str = field(repr=False)
    start: int

    @property
    def stop(self) -> int:
        """The index after the secret's last character."""
        return self.start + len(self.value)

    def overlaps(self, window: range) -> bool:
        """Return whether a range of the text contains a part of the secret."""
        return self.start < window.stop and window.start < self.stop


def find_secrets(text: str, *, is_strict: bool = False) -> Iterator[Secret]:
    """Yield the recognized secrets in a text, in order. They do not overlap.

    With `is_strict`, a token needs no separator after another token.
    """
    return _find_from(text, 0, len(text), is_strict=is_strict)


def secrets_within(text: str, windows: Sequence[range]) -> list[Secret]:
    """Return each whole secret that overlaps a range of a text, without examining every secret of a long text."""
    # A private key has no maximum length. A search that starts inside one token can misread the next token too.
    gaps = pairwise([0, *sorted(window.start for window in windows)])
    keys = {text.rfind(_PEM_PREFIX, max(start - len(_PEM_PREFIX), 0), stop) for start, stop in gaps} - {-1}
    spans = [(key, key + 1) for key in keys] + [(item.start - 2 * _MAX_TOKEN_LENGTH, item.stop) for item in windows]
    found: list[Secret] = []
    position = 0
    for start, stop in sorted(spans):
        found += _find_from(text, max(start, position), stop)
        position = max(position, stop, found[-1].stop if found else 0)
    return [secret for secret in found if any(map(secret.overlaps, windows))]


def _find_from(text: str, position: int, stop: int, *, is_strict: bool = False) -> Iterator[Secret]:
    """Yield the secrets that start in `text[position:stop]`."""
    if (mark := _PREFIX_MARK.search(text, position, stop + _MAX_TOKEN_LENGTH)) is None:
        return
    position = max(position, mark.start() - _MAX_PREFIX_LENGTH)
    previous_stop = -1
    while (prefix := _PREFIX.search(text, position, stop + _MAX_TOKEN_LENGTH)) and prefix.start() < stop:
        kind = _KIND_BY_PREFIX[prefix[0]]
        position = prefix.start() + 1
        if rest := _rest_of(kind, prefix, is_joined=is_strict and prefix.start() == previous_stop):
            position = previous_stop = rest.end()
            yield Secret(kind, text[prefix.start() : position], prefix.start())


def _rest_of(kind: str, prefix: re.Match[str], *, is_joined: bool) -> re.Match[str] | None:
    if kind == PRIVATE_KEY:
        rest = _PEM_REST.match(prefix.string, prefix.end())
        return rest if rest and _is_key(rest["label"], rest["body"]) else None
    if _FORMATS[kind].needs_boundary and not is_joined and not _BOUNDARY.match(prefix.string, prefix.start()):
        return None
    rest = _REST[kind].match(prefix.string, prefix.end())
    return None if rest and re.fullmatch(_EXAMPLES.get(kind, ""), rest[0]) else rest


def _is_key(label: str, body: str) -> bool:
    """Return whether a PEM body has the structure of a key. Checking its numbers would not take linear time."""
    try:
        # Versions of Python disagree about wrong padding, which must not hide a key.
        digits = re.sub(r"[\s=]|\\+[nrt]", "", body)
        data = b64decode(digits + "=" * (-len(digits) % 4), validate=True)
        if label.startswith("OPENSSH"):
            return data.startswith(b"openssh-key-v1\0")
        if label.startswith("PGP"):
            return data.startswith((b"\x94", b"\x95", b"\xc5"))  # a secret-key packet (RFC 9580)
        [(tag, content)] = _der_elements(data)
        structure = bytes([tag, *(inner for inner, _ in _der_elements(content))])
    except ValueError:
        return False
    # The tags of PKCS #8, encrypted PKCS #8, SEC 1, and PKCS #1 or DSA.
    return structure.startswith((b"\x30\x02\x30\x04", b"\x30\x30\x04", b"\x30\x02\x04", b"\x30" + 6 * b"\x02"))


def _der_elements(data: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the tag and the content of each DER element in `data`, or raise `ValueError` if one is incomplete."""
    end = 0
    while end < len(data):
        tag, length = data[end : end + 2]
        start = end + 2
        if length > 0x80:
            start += length - 0x80
            length = int.from_bytes(data[end + 2 : start])
        end = start + length
        if end > len(data):
            raise ValueError("the element is incomplete")
        yield tag, data[start:end]


def sample_secret(kind: str, digest: str) -> str:
    """Return an invented secret of one of `KINDS`, which depends only on 32 hexadecimal digits."""
    if kind == PRIVATE_KEY:  # It has no line break, because it may stand inside the text of a JSON string.
        body = b64encode(_ED25519_HEADER + digest.encode()).decode()
        return f"-----BEGIN PRIVATE KEY-----{body}-----END PRIVATE KEY-----"
    letters = "".join("ABCDEF"[int(digit, 16) % 6] for digit in digest)
    return _FORMATS[kind].prefixes.split()[0] + _FORMATS[kind].sample.format(4 * letters)
