"""The search for secrets. The tokens are assembled here, so that secret scanners do not report this file."""

from __future__ import annotations

import pytest

from replication.policy.checks.secrets import REDACTED, find_secrets, redact
from replication.sidecar.tokens import TOKEN_PREFIX

BODY = "a1B2c3D4e5" * 10
PEM = "-----BEGIN {0}PRIVATE KEY-----\n" + BODY + "\n-----END {0}PRIVATE KEY-----"
CERTAIN = [
    "AKIA" + "ABCDEFGH23456723",
    "ASIA" + "ABCDEFGH23456723",
    "ghp_" + BODY[:36],
    "github_pat_" + BODY[:82],
    "glpat-" + BODY[:20],
    "xoxb-" + "1234567890-1234567890-" + BODY[:24],
    "sk_live_" + BODY[:50],
    "sk-proj-" + BODY,
    "sk-ant-" + "api03-" + BODY,
    "AIza" + BODY[:35],
    "hf_" + BODY[:34],
    "npm_" + BODY[:36],
    TOKEN_PREFIX + "0f" * 32,
    PEM.format(""),
    PEM.format("OPENSSH ").replace("\n", "\\n"),
]


@pytest.mark.parametrize(
    "template", ["{}", "see {} now", "https://x.example/?k={}&a=1", "{} # pragma: allowlist secret"]
)
def test_secrets_token_is_certain_and_redacted_whole(template: str) -> None:
    for token in CERTAIN:
        text = template.format(token)
        assert [(secret.value, secret.is_certain) for secret in find_secrets(text)] == [(token, True)]
        assert redact(text) == template.format(REDACTED)


@pytest.mark.parametrize(
    "template", ["DB_PASSWORD={}", '{{"api_key": "{}"}}', "Authorization: Bearer {}", "postgres://app:{}@db/shop"]
)
def test_secrets_value_after_keyword_is_uncertain(template: str) -> None:
    text = template.format(BODY[:16])
    assert [(secret.value, secret.is_certain) for secret in find_secrets(text)] == [(BODY[:16], False)]
    assert redact(text) == template.format(REDACTED)


def test_secrets_ordinary_text_is_unchanged() -> None:
    texts = [
        "Reset your password in the settings. The secret is patience.",
        "https://example.com:8080/a@b",
        "commit " + "0f" * 20,
        "task-" + BODY,
        "The file starts with -----BEGIN RSA PRIVATE KEY----- and is long.",
        "token = ${TOKEN_FROM_ENVIRONMENT}",
    ]
    assert [text for text in texts if find_secrets(text) or redact(text) != text] == []


def test_secrets_representation_hides_value() -> None:
    assert CERTAIN[0] not in repr(find_secrets(CERTAIN[0]))
