"""Tests of the monitor file that `acp up` and `acp init` write, and that `acp doctor` checks."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from replication.api.messages import PolicyInfo
from replication.cli import up
from replication.cli.doctor_monitor import check_monitors
from replication.cli.main import ExitCode, main
from replication.errors import UnavailableError
from replication.policy.monitor.settings import MonitorSettings, digest_of, parse_monitor_file

STARTED = ExitCode.UNAVAILABLE
"""The exit code of a command that accepted its options, and reached the point at which it starts the nodes."""

FILE = Path("cluster/monitor.toml")
COPY = Path("cluster/node-2/monitor.toml")


def run_up(*options: str) -> int:
    return main(["up", "--dir", "cluster", "--nodes", "2", *options])


def installed() -> MonitorSettings:
    return parse_monitor_file(COPY.read_text(), "test")


def edit(file: Path, old: str, new: str) -> None:
    file.write_text(file.read_text().replace(old, new))
    later = max(FILE.stat().st_mtime_ns, COPY.stat().st_mtime_ns) + 1
    os.utime(file, ns=(later, later))


@pytest.fixture(autouse=True)
def without_nodes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def start(_node_dirs: object) -> None:
        raise UnavailableError("This test starts no nodes.")

    monkeypatch.setattr(up, "LocalCluster", start)
    monkeypatch.chdir(tmp_path)
    Path("effects.json").write_text('{"reads": ["get_*"]}')


def test_up_with_new_profile_keeps_effects_and_never_discards_edits() -> None:
    assert run_up("--effects", "effects.json") == STARTED
    assert run_up("--profile", "strict") == STARTED
    assert (installed().profile, installed().effects.reads) == ("strict", ("get_*",))
    edit(FILE, "protected_paths = []", 'protected_paths = ["/srv"]')
    assert run_up("--profile", "balanced") == ExitCode.USAGE
    assert run_up("--profile", "strict") == STARTED
    assert installed().protected_paths == ("/srv",)


def test_up_with_edited_file_installs_it_only_if_valid_and_stopped(monkeypatch: pytest.MonkeyPatch) -> None:
    assert run_up() == STARTED
    edit(FILE, '= "balanced"', '= "lax"')
    assert run_up() == ExitCode.OPERATOR
    edit(FILE, '= "lax"', '= "strict"')
    with monkeypatch.context() as patch:
        patch.setattr(up, "running_pid", lambda _: 1)
        assert run_up() == ExitCode.USAGE
    assert installed().profile == "balanced"
    assert run_up() == STARTED
    assert installed().profile == "strict"
    edit(COPY, '= "strict"', '= "balanced"')
    assert run_up() == STARTED
    assert installed().profile == "balanced"


def test_up_with_conflicting_options_or_unloadable_monitor_creates_nothing() -> None:
    Path("mine.toml").write_text('[[check]]\nname = "mine"\nentry = "no_such_module:check"')
    assert run_up("--policy", "manual", "--profile", "strict") == ExitCode.USAGE
    assert run_up("--policy", "monitor:mine.toml", "--effects", "effects.json") == ExitCode.USAGE
    assert run_up("--effects", "mine.toml") == ExitCode.OPERATOR
    assert run_up("--policy", "monitor:mine.toml") == ExitCode.OPERATOR
    assert not Path("cluster").exists()


def test_up_with_bare_policy_file_accepts_it_only_if_its_kind_is_certain() -> None:
    rule = '[[rule]]\nwhen = "false"\nvote = "reject"\nreason = "test"'
    Path("rules.toml").write_text(rule)
    Path("mine.toml").write_text(f'profile = "strict"\n{rule}')
    assert run_up("--policy", "rules.toml") == ExitCode.USAGE
    assert run_up("--policy", "mine.toml") == STARTED
    assert installed().profile == "strict"


def test_check_monitors_reports_unapplied_edits_and_invalid_files() -> None:
    assert main(["init", "cluster", "--nodes", "2", "--profile", "strict"]) == ExitCode.OK
    running = dict.fromkeys(("node-1", "node-2"), PolicyInfo("monitor", file_digest=digest_of(COPY.read_text())))

    def subjects() -> list[str]:
        return [finding.subject for finding in check_monitors(Path("cluster"), running)]

    assert subjects() == []
    edit(COPY, '= "strict"', '= "balanced"')
    assert subjects() == ["node-2"]
    edit(COPY, '= "balanced"', '= "lax"')
    edit(FILE, '= "strict"', '= "balanced"')
    assert subjects() == ["node-2", str(FILE)]
