"""From the configuration and the body of a webhook to reports."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from tests.support.admin.intake import CONFIG, TOKENS, falco_event, firing, group, write_config

from replication._util.errors import ConfigError, KeyFileError
from replication.admin.errors import WebhookTooLargeError
from replication.admin.intake.alerts import MAX_ALERTS, split_alerts
from replication.admin.intake.rules import AlertReading, AlertRule, AlertRuleSettings, apply_rules
from replication.admin.intake.settings import SenderTokens, load_settings
from replication.errors import UsageError


def rule(**keys: Any) -> AlertRule:
    defaults = {"name": "r", "source": "s", "action": "quarantine", "target": "alert.agent"}
    return AlertRule(AlertRuleSettings(**defaults | keys))


def read(body: object, *rules: AlertRule, alert_format: Any = "json") -> list[AlertReading]:
    text = body if isinstance(body, bytes) else json.dumps(body).encode()
    return [apply_rules(rules or [rule()], item, alert_format) for item in split_alerts(text, alert_format).alerts]


def evidence(reading: AlertReading) -> Any:
    return json.loads(bytes(reading.reports[0].evidence))


def test_rules_firing_alert_gives_report_and_resolved_or_other_alerts_give_none(tmp_path: Path) -> None:
    rules = load_settings(write_config(tmp_path)).sources["alertmanager"].rules
    unlabeled = {"status": "firing", "labels": {}}
    body = group(firing("a"), firing("b") | {"status": "resolved"}, firing("c", severity="info"), unlabeled)
    first, *others = read(body, *rules, alert_format="alertmanager")
    [report] = first.reports
    assert (report.action, report.target, report.incident) == ("quarantine", "a", "Exfiltration")
    assert (evidence(first), report.cooldown_ms) == ({"score": 0.97}, 3_600_000)
    assert [(item.reports, item.errors, len(item.skipped)) for item in others] == [([], {}, 1)] * 3


def test_rules_several_match_all_fire_although_one_fails() -> None:
    rules = rule(name="a"), rule(name="b", target="alert.missing"), rule(name="c", action="escalate", target=None)
    [reading] = read({"agent": "x"}, *rules)
    assert [(item.incident, item.target) for item in reading.reports] == [("a", "x"), ("c", "")]
    assert "'missing'" in reading.errors["b"]


def test_rules_large_integers_keep_every_digit() -> None:
    exact = rule(target='"a"', when='alert.output_fields["evt.time"] > 1799430000123456788')
    [reading] = read(falco_event("a") | {"id": 2**70 + 1}, exact, alert_format="falco")
    assert evidence(reading)["output_fields"]["evt.time"] == "1799430000123456789"
    assert evidence(reading)["id"] == str(2**70 + 1)


def test_rules_secret_in_an_alert_is_masked() -> None:
    [reading] = read({"agent": "a", "command": f"gh auth login {'ghp_' + 'x7Qa' * 9}"})
    assert evidence(reading)["command"] == "gh auth login [masked:github-token]"


def test_rules_incident_key_is_masked_and_stays_distinct_if_that_makes_it_too_long() -> None:
    texts = "psql postgres://app:hunter2@db/x", "pwd=abc " * 30 + "a", "pwd=abc " * 30 + "b"
    readings = read([{"agent": "a", "key": text} for text in texts], rule(incident="alert.key", evidence="{}"))
    short, *long = (reading.reports[0].incident for reading in readings)
    assert short == "psql postgres://app:[masked:password]@db/x"
    assert [len(key) for key in set(long)] == [64, 64]


def test_rules_evidence_that_its_masks_make_too_large_is_an_error() -> None:
    [reading] = read({"agent": "a", "text": "pwd=abc " * 8000})
    assert "once masks replace its credentials" in reading.errors["r"]


def test_rules_numbers_that_are_not_finite_become_text() -> None:
    converting = rule(evidence='{"a": double(alert.a), "b": [alert.b, alert.c]}')
    [reading] = read(b'{"agent": "x", "a": "+Inf", "b": NaN, "c": -1e999}', converting)
    assert evidence(reading) == {"a": "+Inf", "b": ["NaN", "-Inf"]}


@pytest.mark.parametrize("agent", ["*", "", "crew/*", "a//b", " a", "a\nb", "ü", "x" * 257, 7, None, ["a"]])
def test_rules_target_that_is_not_one_agent_is_refused(agent: object) -> None:
    [reading] = read({"agent": agent})
    assert (reading.reports, list(reading.errors)) == ([], ["r"])


def test_rules_sub_agent_is_encoded_as_acp_propose_does() -> None:
    assert read({"agent": "crew/bücher"})[0].reports[0].target == "crew/b%C3%BCcher"


@pytest.mark.parametrize(
    ("bad", "cause"),
    [
        (b"7", "not a JSON object"),
        (b'{"agent": "a", "agent": "b"}', "duplicate key 'agent'"),
        (b'{"agent": "a", "x": "\\ud800"}', "surrogate"),
        (b'{"agent": "a", "x": "caf\xe9"}', "not UTF-8"),
        (b'{"agent": "a", "x": ' + b"[" * 100 + b"]" * 100 + b"}", "nested"),
        (b'{"agent": "a", "x": ' + b'[{"]\\"[": ' * 20_000 + b"1" + b"}]" * 20_000 + b"}", "nested"),
        (b'{"agent": "a", "x": "' + b"x" * 70_000 + b'"}', "larger than"),
    ],
    ids=["number", "duplicate", "surrogate", "Latin-1", "deep", "too deep to parse", "large"],
)
def test_rules_bad_alert_leaves_the_others(bad: bytes, cause: str) -> None:
    first, second, third = read(b'[{"agent": "a"}, ' + bad + b', {"agent": "c"}]')
    assert [len(item.reports) for item in (first, second, third)] == [1, 0, 1]
    assert cause in "".join(second.errors.values())


def test_rules_null_is_a_missing_key_for_the_condition_and_stays_in_the_evidence() -> None:
    alerts = [{"agent": "a", "fields": {"name": name, "parent": None}} for name in (None, "agent-1")]
    absent, present = read(alerts, rule(when='alert.fields.name.startsWith("agent-")'))
    assert (absent.errors, list(absent.skipped), evidence(present)) == ({}, ["r"], alerts[1])


@pytest.mark.parametrize("when", ["alert.score > 0.9", "alert.missing == 1 || alert.score > 0.9", "alert.score"])
def test_rules_condition_of_wrong_type_is_an_error_and_not_a_mismatch(when: str) -> None:
    assert list(read({"agent": "a", "score": "0.97"}, rule(when=when))[0].errors) == ["r"]


def test_rules_loop_reads_only_small_alerts() -> None:
    looping = rule(when='alert.tags.exists(tag, tag == ").all(") || alert.tags.exists(tag, tag == 1)')
    small, large = read([{"agent": "a", "tags": [1]}, {"agent": "a", "tags": [1] * 1001}], looping, rule(name="plain"))
    assert (len(small.reports), len(large.reports), list(large.errors)) == (2, 1, ["r"])


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_split_alerts_file_from_windows_gives_same_reports(encoding: str) -> None:
    assert read('{\r\n"agent": "a/é"}\r\n'.encode(encoding)) == read({"agent": "a/é"})


@pytest.mark.parametrize("body", [b"", b"12:00:00: Critical A shell", b"\xff{}", b"[" * 5000, b"{}", b'{"alerts": 1}'])
def test_split_alerts_unusable_body_is_refused(body: bytes) -> None:
    with pytest.raises(UsageError):
        split_alerts(body, "alertmanager")


@pytest.mark.parametrize("body", [[0] * (MAX_ALERTS + 1), {"x": [0] * 500_001}], ids=["alerts", "values"])
def test_split_alerts_too_many_items_are_refused(body: object) -> None:
    with pytest.raises(WebhookTooLargeError):
        split_alerts(json.dumps(body).encode(), "json")


@pytest.mark.parametrize(
    ("old", "new", "named"),
    [
        *(('action = "quarantine"', f'action = "{action}"', "'critical': action") for action in
          ("release", "governance", "permit", "grant", "Quarantine", "alert.labels['action']")),
        ('deny = ["run_*"]', "", "'shell': deny"),
        ('deny = ["run_*"]', 'deny = ["run_* pay_*"]', "looks like a list"),
        ('action = "restrict"', 'action = "quarantine"', "'shell': deny"),
        ("target = 'alert.agent'", "", "'scan': a quarantine needs a target"),
        ("'alert.agent'", "'agent-7'", "'scan': target"),
        ("'alert.agent'", "'alert.a.map(x, alert.a.map(y, y))[0][0]'", "'scan': target has a loop"),
        ("when =", "whn =", "'critical'.*whn"),
        ('name = "shell"', "", "rule 2.*name"),
        ('name = "scan"', 'name = "scan"\ncooldown = "8d"', "'scan': cooldown"),
        ('name = "scan"', 'name = "scan"\ncooldown = "soon"', "'scan'.*cooldown"),
        ('source = "scanner"', 'source = "scaner"', "'scan': source"),
        ('source = "scanner"', 'source = "falco"', "'scanner'"),
        ('"scan"\nsource = "scanner"', '"shell"\nsource = "falco"', "'shell': name"),
        ("source.falco.", 'source.falco.format = "xml"\nsource.falco.', "'falco': format"),
        ("source.falco.", 'review.after = "0s"\nsource.falco.', "review.after"),
        (CONFIG, "", "nothing"),
    ],
    ids=lambda text: text[:20],
)  # fmt: skip
def test_load_settings_mistake_names_table_and_key(tmp_path: Path, old: str, new: str, named: str) -> None:
    (tmp_path / "intake.toml").touch(0o600)
    (tmp_path / "intake.toml").write_text(CONFIG.replace(old, new, 1))
    with pytest.raises(ConfigError, match=named):
        load_settings(tmp_path / "intake.toml")


def test_tokens_admit_only_their_own_source_and_survive_a_bad_edit(tmp_path: Path) -> None:
    sources = load_settings(write_config(tmp_path)).sources
    tokens, old, new = SenderTokens(sources), TOKENS["falco"], "n" * 32
    salt = tokens.salt("falco")
    assert [tokens.admits(name, old.encode()) for name in ("falco", "scanner", "other")] == [True, False, False]
    assert salt == SenderTokens(sources).salt("falco") != tokens.salt("scanner")

    (tmp_path / "falco.token").write_text(f"\ufeff{'#' * 40}\r\n{old}\r\n\r\n{new} \r\n")
    tokens.reload("falco")
    for content in (b"", b"hunter2", f'"{old}"'.encode(), f"TOKEN={old}".encode()):
        (tmp_path / "falco.token").write_bytes(content)
        with pytest.raises(ConfigError) as raised:
            tokens.reload("falco")
        assert "hunter2" not in str(raised.value)
    assert [tokens.admits("falco", token.encode()) for token in (old, new, "#" * 40)] == [True, True, False]
    assert tokens.salt("falco") == salt

    (tmp_path / "scanner.token").chmod(0o644)
    with pytest.raises(KeyFileError):
        tokens.reload("scanner")
