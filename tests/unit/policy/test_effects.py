"""Tests of declared effects, effects files and the generated monitor file."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from agent_consensus.formats.transcripts import EntryKind, Transcript, TranscriptEntry
from replication.policy.checks.findings import Effect, Profile
from replication.policy.engine import PolicyError
from replication.policy.monitor.effects import Effects, EffectSettings
from replication.policy.monitor.settings import MonitorSettings, monitor_file_text, parse_monitor_file, read_effects


def declared(tool: str, is_read_only: object = True, kind: EntryKind = EntryKind.DECLARATION) -> list[TranscriptEntry]:
    return [TranscriptEntry(kind, json.dumps({"annotations": {"readOnlyHint": is_read_only}}), tool)]


@pytest.mark.parametrize(
    ("tool", "effect"),
    [
        *((tool, Effect.READS) for tool in ("get_mail", "fs.stat", "list[0]")),
        *((tool, Effect.ACTS) for tool in ("unknown", "GET_mail", "evil.get_mail", "fs.Write_file", "list[0]\n")),
        *((tool, Effect.REVIEW) for tool in ("get_and_delete", "fs.write_and_delete", "mcp__db__DROP")),
    ],
)
def test_effects_with_overlapping_patterns_return_the_strictest(tool: str, effect: Effect) -> None:
    settings = EffectSettings(reads=("get_*", "fs.*", "list[0]"), acts=("write_*",), review=("*delete", "drop"))
    assert Effects(settings).of(tool) is effect


def test_effects_of_client_tools_apply_only_to_that_client() -> None:
    effects = Effects(EffectSettings())
    assert effects.of("Read", "claude-code") is effects.of("read_file", "gemini-cli") is Effect.READS
    for tool, client in ("Read", ""), ("Read", "codex"), ("read_file", "claude-code"), ("WebSearch", "claude-code"):
        assert effects.of(tool, client) is Effect.ACTS
    for settings in EffectSettings(clients=()), EffectSettings(acts=("Read",)):
        assert Effects(settings).of("Read", "claude-code") is Effect.ACTS


@pytest.mark.parametrize("tool", ["mcp__docs__find", "docs.find"])
def test_effects_with_trusted_server_follow_its_strictest_annotation(tool: str) -> None:
    effects = Effects(EffectSettings(trusted_servers=("docs",)))
    first = Transcript().extend(declared(tool))
    assert effects.of(tool, "", first) is Effect.READS
    assert effects.of(tool, "", first.extend(declared(tool, False) + declared(tool))) is Effect.ACTS
    assert effects.of(tool, "", first.extend(declared("other"))) is Effect.READS
    for entries in declared(tool, "true"), declared(tool, kind=EntryKind.RESULT), []:
        assert effects.of(tool, "", Transcript().extend(entries)) is Effect.ACTS


@pytest.mark.parametrize("tool", ["find", "mcp__evil__find", "mcp__docs__x__find", "mcp__docs___find", "docs.x.find"])
def test_effects_with_untrusted_server_ignore_annotations(tool: str) -> None:
    effects = Effects(EffectSettings(trusted_servers=("docs",)))
    assert effects.of(tool, "", Transcript().extend(declared(tool))) is Effect.ACTS


def test_effects_with_stricter_annotation_ignore_reads_even_without_transcript() -> None:
    effects = Effects(EffectSettings(reads=("docs.*",), trusted_servers=("docs",)))
    assert effects.of("docs.edit", "", Transcript().extend(declared("docs.edit", False))) is Effect.ACTS
    assert effects.of("docs.edit", "", None) is Effect.ACTS


@pytest.mark.parametrize(
    "text", ['reads = ["a"]', '[effects]\nreads = ["a"]', '{"reads": ["a"]}', '\ufeff{"effects": {"reads": ["a"]}}']
)
def test_read_effects_accepts_toml_and_json(tmp_path: Path, text: str) -> None:
    (tmp_path / "effects").write_text(text)
    assert read_effects(tmp_path / "effects") == EffectSettings(reads=("a",))


@pytest.mark.parametrize(
    "text",
    ['raeds = ["a"]', 'reads = [""]', 'profile = "strict"\n[effects]', '{"acts": ["a"], "acts": []}', "{", "[1]"],
)
def test_read_effects_with_invalid_file_raises(tmp_path: Path, text: str) -> None:
    (tmp_path / "effects").write_text(text)
    with pytest.raises(PolicyError):
        read_effects(tmp_path / "effects")


def test_monitor_file_text_parses_to_the_same_settings() -> None:
    names = ('a"b\\', "é🙄", "{x}", *(f"tool_{number}" for number in range(30)))
    effects = EffectSettings(names, ("b",), ("c*",), {"fs.run": "cmd"}, {'q"': "sql"}, ("codex",), ("docs",))
    settings = parse_monitor_file(monitor_file_text(Profile.STRICT, effects), "test")
    assert (settings.profile, settings.effects) == (Profile.STRICT, effects)


def test_effects_digest_depends_on_declarations_but_not_on_their_order() -> None:
    digests = [MonitorSettings(effects=EffectSettings(tuple(reads))).effects_digest for reads in ("ab", "ba", "a")]
    assert digests[0] == digests[1] != digests[2]


def test_effects_tool_is_local_only_for_its_client_and_without_a_stricter_declaration() -> None:
    effects = Effects(EffectSettings(acts=("Edit",)))
    assert effects.is_local("Write", "claude-code")
    assert not effects.is_local("Write", "")
    assert not effects.is_local("WebFetch", "claude-code")
    assert not effects.is_local("Edit", "claude-code")
    assert not Effects(EffectSettings(clients=())).is_local("Write", "claude-code")


@pytest.mark.parametrize(
    "setting",
    ['embedding = "./model"', 'classifier = "name"', "attribution_threshold = 2.5", "classifier_threshold = 0.5"],
)
def test_monitor_file_with_an_invalid_or_unused_model_setting_is_rejected(setting: str) -> None:
    parse_monitor_file('profile = "models"\n[model]\nembedding = "/srv/model"', "monitor.toml")
    with pytest.raises(PolicyError):
        parse_monitor_file(f'profile = "models"\n[model]\n{setting}', "monitor.toml")
