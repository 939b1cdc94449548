"""Tests of the settings of remote policies, and of a worker's transcript cache."""

from __future__ import annotations

from typing import Any

import pytest

from agent_consensus.formats.transcripts import EMPTY_HEAD, EntryKind, Transcript, TranscriptEntry
from replication._util.toml import ConfigError
from replication.node.config import format_config, parse_config
from replication.policy.remote.settings import HttpProtocol, HttpSettings
from replication.policy.remote.workers import Increment, TranscriptCache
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
        {"protocol": "monitor"},
        {"protocol": "monitor", "token_file": "token", "send_transcript": True},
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
        PolicySettings(PolicyKind.MONITOR, http=HttpSettings(HttpProtocol.OPA, LOCAL))


def test_config_with_monitor_workers_survives_rewrite_and_counts_calls() -> None:
    text = f"""
        id = "node-1"
        listen = "127.0.0.1:7001"
        policy.kind = "http"
        policy.http = {{ protocol = "monitor", url = "https://workers", pinned_keys = ["{PIN}"], token_file = "t" }}
    """
    config = parse_config(text, "config.toml")
    assert parse_config(format_config(config), "config.toml") == config
    assert config.policy.reads_transcripts
    assert config.quarantine.is_enabled(config.policy.deciding_kind)


def increment(base: Transcript, text: str) -> tuple[Increment, Transcript]:
    entry = TranscriptEntry(EntryKind.USER, text)
    longer = base.extend([entry])
    return Increment(base.head, [entry], longer.head), longer


def test_transcript_cache_over_its_limit_forgets_least_recently_used() -> None:
    cache = TranscriptCache(30_000)
    first, old = increment(Transcript(), "a" * 10_000)
    second, recent = increment(Transcript(), "b" * 10_000)
    assert (cache.apply(first), cache.apply(second)) == (old, recent)
    third, longest = increment(recent, "c" * 10_000)
    assert cache.apply(third) == longest
    assert cache.apply(increment(old, "d")[0]) is None
    assert cache.apply(increment(recent, "a branch")[0]) is not None


def test_transcript_cache_with_entries_of_other_head_raises() -> None:
    with pytest.raises(ValueError, match="head"):
        TranscriptCache(1000).apply(Increment(EMPTY_HEAD, [], increment(Transcript(), "a")[1].head))
