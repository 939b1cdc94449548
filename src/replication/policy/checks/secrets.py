"""Finds and redacts secrets in text.

The token formats come from detect-secrets, with additions for the providers that it lacks. Only the library's patterns
are used. Its scanner would obey `allowlist` comments in the text, and would send candidates to their providers.

Each format has anchors, which are substrings that its matches contain. Ordinary text has no anchor, so it costs only a
few substring searches, and the library is not imported.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import cache
from importlib import import_module
from typing import Final

REDACTED: Final = "[REDACTED]"


@dataclass(frozen=True, slots=True)
class Secret:
    """A secret in a text.

    Attributes:
        kind: A fixed phrase, such as "GitHub token".
        value: The secret as it appears in the text.
        is_certain: Whether the secret is a private key or has a provider's token format. Otherwise it is a guess from
            a keyword or a generic format.
    """

    kind: str
    value: str = field(repr=False)
    is_certain: bool


@dataclass(frozen=True, slots=True)
class _Format:
    """A kind of secret.

    Attributes:
        kind: The phrase for `Secret.kind`.
        anchors: Lowercase substrings, one of which is in every match.
        pattern: A regular expression that takes linear time. Its first group, or else the whole match, is the secret.
        detector: The module and class of a detector in detect-secrets, whose patterns are used as well.
        is_certain: The value for `Secret.is_certain`.
    """

    kind: str
    anchors: tuple[str, ...]
    pattern: str = ""
    detector: str = ""
    is_certain: bool = True


# A token starts after a separator, which may be percent-encoded or a backslash escape.
_START: Final = r"(?:(?<![A-Za-z0-9])|(?<=%[0-9A-Fa-f]{2})|(?<=\\[nrt]))"
_KEYWORDS: Final = ("passw", "passphrase", "pwd", "secret", "token", "credential", "key")

# An earlier format wins where two matches overlap.
_FORMATS: Final = (
    # The body must follow the header, because code and documentation often mention the header alone.
    _Format(
        "private key",
        ("private key", "private+key", "private%20key"),
        r"-{0,5}BEGIN[A-Z0-9 +%]{1,24}PRIVATE(?: |\+|%20)KEY(?: BLOCK)?-{0,5}(?=[^\0]{0,200}?[A-Za-z0-9+/%]{32})"
        r"(?:[\w\s+/=\\%:,.\"']|-(?!----))*+(?:-----END[A-Z0-9 +%]{1,40}-{0,5})?",
    ),
    _Format("private key", ("private-lines:",), r"Private-Lines: \d++\s++[A-Za-z0-9+/=\s]{32,}"),
    _Format("private key", ("age-secret-key-1",), r"AGE-SECRET-KEY-1[A-Z0-9]{58}"),
    _Format("AWS access key", ("akia",), r"AKIA[A-Z2-7]{16}(?![A-Z0-9])"),
    _Format("AWS access key", ("akia", "asia", "abia", "acca", "a3t", "aws"), detector="aws.AWSKeyDetector"),
    _Format("Azure storage key", ("accountkey=",), r"AccountKey=([A-Za-z0-9+/]{86}==)"),
    _Format(
        "GitHub token",
        ("ghp_", "gho_", "ghu_", "ghs_", "ghr_", "github_pat_"),
        r"github_pat_\w{60,}",
        "github_token.GitHubTokenDetector",
    ),
    _Format("GitLab token", ("glpat-", "gldt-", "glrt-", "glptt-"), rf"{_START}gl(?:pat|dt|rt|ptt)-[\w-]{{20,}}"),
    _Format("Slack token", ("xox", "hooks.slack.com"), detector="slack.SlackDetector"),
    _Format("Stripe key", ("k_live_",), detector="stripe.StripeDetector"),
    _Format("SendGrid key", ("sg.",), detector="sendgrid.SendGridDetector"),
    _Format("Square secret", ("sq0csp-",), detector="square_oauth.SquareOAuthDetector"),
    _Format("npm token", ("npm_", "_authtoken"), detector="npm.NpmDetector"),
    _Format("PyPI token", ("pypi-age",), r"pypi-AgE[\w-]{70,}"),
    _Format("Anthropic key", ("sk-ant-",), r"sk-ant-[a-z]{2,8}\d\d-[\w-]{32,}"),
    _Format("OpenAI key", ("sk-",), rf"{_START}sk-(?:(?:proj|svcacct|admin|or-v1)-[\w-]{{40,}}|[A-Za-z0-9]{{32,}})"),
    _Format("Google key", ("aiza", "ya29.", "gocspx-"), rf"{_START}(?:AIza[\w-]{{35}}|(?:ya29\.|GOCSPX-)[\w-]{{28,}})"),
    _Format("Hugging Face token", ("hf_",), rf"{_START}hf_[A-Za-z0-9]{{34,}}"),
    _Format("Vault token", ("hvs.",), rf"{_START}hvs\.[\w-]{{24,}}"),
    _Format("sidecar token", ("acp_",), r"acp_[0-9a-f]{64}"),
    _Format("Mailchimp key", ("-us",), detector="mailchimp.MailchimpDetector", is_certain=False),
    _Format("Artifactory token", ("akc", "jfrog"), detector="artifactory.ArtifactoryDetector", is_certain=False),
    _Format("JSON Web Token", ("eyj",), r"(?<![\w-])eyJ[\w-]{8,}+\.[\w-]{8,}+\.[\w-]*", is_certain=False),
    _Format("password in a URL", ("://",), r"://[^\s:/@]*+:([^\s/@]++)@", is_certain=False),
    _Format(
        "authorization header",
        ("bearer ", "authorization"),
        r"(?i:bearer|authorization\W{1,4}(?:basic|token)) ([\w.~+/=-]{12,})",
        is_certain=False,
    ),
    _Format(
        "password or key",
        _KEYWORDS,
        r"(?i:passw(?:or)?d|passphrase|pwd|secret|token|credentials?|(?:api|access|private|secret|auth)[ _-]?key)"
        r"""\\?["']?(?: {0,4}(?:=>|:=|[:=]) {0,4}| is:? (?=["']|\S{0,40}\d))\\?["']?"""
        r"""((?<=")[^"\\\n]{4,200}|(?<=')[^'\\\n]{4,200}|[^\s"'\\,;&=]{6,200})""",
        is_certain=False,
    ),
)
_ANCHORS: Final = tuple(dict.fromkeys(anchor for entry in _FORMATS for anchor in entry.anchors))
_TOKEN_REST: Final = re.compile(r"[A-Za-z0-9]*")
_PLACEHOLDER: Final = re.compile(r"[$<{%*]|\[REDACTED|os\.environ|process\.env")


def find_secrets(text: str) -> list[Secret]:
    """Return the distinct secrets in `text`, in order of appearance. Takes linear time and uses no network."""
    secrets = (Secret(entry.kind, text[start:end], entry.is_certain) for start, end, entry in _locate(text))
    return list(dict.fromkeys(secrets))


def redact(text: str) -> str:
    """Return `text` with each secret, certain or not, replaced by `[REDACTED]`."""
    parts = []
    position = 0
    for start, end, _ in _locate(text):
        parts += [text[position:start], REDACTED]
        position = end
    return "".join(parts) + text[position:]


def _locate(text: str) -> list[tuple[int, int, _Format]]:
    """Return the spans of the secrets in `text`. They are sorted and do not overlap."""
    lowered = text.lower()
    anchors = {anchor for anchor in _ANCHORS if anchor in lowered}
    if not anchors:
        return []
    spans = []
    taken = bytearray(len(text))
    for entry in _FORMATS:
        if anchors.isdisjoint(entry.anchors):
            continue
        for start, end in _matches(entry, text):
            for free in re.finditer(b"\0+", bytes(taken[start:end])):
                spans.append((start + free.start(), start + free.end(), entry))
            taken[start:end] = b"\1" * (end - start)
    return sorted(spans, key=lambda span: span[0])


def _matches(entry: _Format, text: str) -> Iterator[tuple[int, int]]:
    for pattern in _patterns(entry):
        position = 0
        while match := pattern.search(text, position):
            # Some of the library's patterns capture only the prefix of a token.
            is_captured = match.lastindex and match.start(1) > match.start()
            start, end = match.span(1 if is_captured else 0)
            # Others match only the shortest length that a token can have.
            position = end + len(next(_TOKEN_REST.finditer(text, end))[0])
            if entry.is_certain or not _PLACEHOLDER.match(text, start):
                yield start, position


@cache
def _patterns(entry: _Format) -> tuple[re.Pattern[str], ...]:
    patterns = [re.compile(entry.pattern, re.ASCII)] if entry.pattern else []
    if entry.detector:
        module, _, name = entry.detector.partition(".")
        patterns += getattr(import_module(f"detect_secrets.plugins.{module}"), name)().denylist
    return tuple(patterns)
