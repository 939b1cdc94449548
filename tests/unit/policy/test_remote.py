"""Tests of the settings of remote policies."""

from __future__ import annotations

from typing import Any

import pytest

from replication._util.errors import ConfigError
from replication.node.setup.config import format_config, parse_config
from replication.policy.remote.settings import HttpProtocol, HttpSettings
from replication.policy.settings import PolicyKind, PolicySettings

PIN = "sha256//" + "A" * 43 + "="
LOCAL = "http://127.0.0.1:8181/v1/data/acp/decision"
REMOTE = "https://opa.example.com/v1/data/acp/decision"


@pytest.mark.parametrize(
    "changes",
    [
        {"url": REMOTE},
        {"url": REMOTE.replace("https", "http")},
        {"url": REMOTE.replace("https", "HTTP")},
        {"url": LOCAL.replace("127.0.0.1", "127.0.0.1.example.com")},
        {"url": LOCAL.replace("127.0.0.1", "127.0.0.1@example.com")},
        {"url": LOCAL.replace("8181", "port")},
        {"url": f"{LOCAL}?strict-builtin-errors=false"},
        {"url": "http://127.0.0.1:8181"},
        {"url": "http://127.0.0.1:8181", "protocol": "authzen"},
        {"url": REMOTE, "pinned_keys": ("AAAA",)},
        {"pinned_keys": (PIN,)},
        {"protocol": "grpc"},
        {"token_file": ""},
    ],
)
def test_http_settings_that_are_unprotected_or_ignored_are_rejected(changes: dict[str, Any]) -> None:
    options: dict[str, Any] = {"protocol": "opa", "url": LOCAL, **changes}
    with pytest.raises(ConfigError):
        HttpSettings(**options)


def test_policy_settings_have_http_table_only_with_kind_http() -> None:
    with pytest.raises(ConfigError):
        PolicySettings(PolicyKind.HTTP)
    with pytest.raises(ConfigError):
        PolicySettings(PolicyKind.MANUAL, http=HttpSettings(HttpProtocol.OPA, LOCAL))


def test_config_with_policy_server_survives_rewrite() -> None:
    text = f"""
        id = "node-1"
        listen = "127.0.0.1:7001"
        policy.kind = "http"
        policy.http = {{ protocol = "opa", url = "{REMOTE}", pinned_keys = ["{PIN}"], send_transcript = true }}
    """
    config = parse_config(text, "config.toml")
    assert parse_config(format_config(config), "config.toml") == config
    assert config.policy.reads_transcripts
