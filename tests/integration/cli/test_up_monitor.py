"""Tests of the monitor file that `acp up` and `acp init` write, and that `acp doctor` checks."""

from __future__ import annotations

from pathlib import Path

import pytest

from replication.admin.local import node_policy
from replication.cli.common.main import ExitCode, main
from replication.cli.local import up
from replication.cli.local.doctor_policy_files import check_stopped_policies
from replication.errors import UnavailableError
from replication.policy.monitor.settings import MonitorSettings, parse_monitor_file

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


@pytest.fixture(autouse=True)
def without_nodes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def start(_node_dirs: object, **_options: object) -> None:
        raise UnavailableError("This test starts no nodes.")

    monkeypatch.setattr(up, "LocalCluster", start)
    # A worker process takes most of a second to start. tests/system/test_policy_reload.py covers this validation.
    monkeypatch.setattr(node_policy, "validate_policy", lambda *_: None)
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


def test_up_with_edited_file_installs_it_only_if_valid() -> None:
    assert run_up() == STARTED
    edit(FILE, '= "balanced"', '= "lax"')
    assert run_up() == ExitCode.OPERATOR
    assert installed().profile == "balanced"
    edit(FILE, '= "lax"', '= "strict"')
    assert run_up() == STARTED
    assert installed().profile == "strict"


def test_reload_with_edited_copy_overwrites_it_only_with_force() -> None:
    reload = ["policy", "reload", "--dir", "cluster"]
    assert run_up() == STARTED
    edit(COPY, '= "balanced"', '= "strict"')
    assert run_up() == STARTED
    edit(FILE, "protected_paths = []", 'protected_paths = ["/srv"]')
    assert run_up() == main(reload) == ExitCode.OPERATOR
    assert (installed().profile, installed().protected_paths) == ("strict", ())
    assert "/srv" not in Path("cluster/node-1/monitor.toml").read_text()
    assert main([*reload, "--force"]) == ExitCode.UNAVAILABLE
    assert (installed().profile, installed().protected_paths) == ("balanced", ("/srv",))


def test_reload_with_other_policy_remembers_its_file_and_keeps_comments() -> None:
    reload = ["policy", "reload", "--dir", "cluster"]
    config = Path("cluster/node-2/config.toml")
    assert run_up() == STARTED
    edit(config, "workers = 1", "workers = 1 # mine")
    Path("rules.toml").write_text('[default]\nvote = "approve"\nreason = "first"')
    assert main([*reload, "--policy", "rules.toml"]) == ExitCode.UNAVAILABLE
    assert "# mine" in config.read_text()
    assert 'kind = "cel"' in config.read_text()
    edit(Path("rules.toml"), "first", "second")
    assert run_up() == STARTED
    assert "second" in Path("cluster/node-2/policy.cel.toml").read_text()
    assert main([*reload, "--profile", "strict"]) == ExitCode.USAGE
    Path("rules.toml").unlink()
    assert (main(reload), run_up()) == (ExitCode.OPERATOR, STARTED)


@pytest.mark.parametrize(
    "command",
    [
        "status --dir cluster --node-dir cluster/node-1",
        "status --node-dir cluster/node-1 --role viewer",
        "status --dir cluster --role viewer --cert a.crt --key a.key",
        "status --node-dir cluster/node-1 --endpoint 127.0.0.1:1",
        "policy test --examples --file rules.toml --last 5",
        "policy test --examples --file rules.toml --node node-1",
        "policy test --examples --file rules.toml --node-dir cluster/node-1",
        "node backup backup --node-dir cluster/node-1 --data-only --passphrase-file secret",
        "init other --nodes 1 --hosts 127.0.0.1:7001 --base-port 8000",
    ],
)
def test_option_without_effect_is_a_usage_error(command: str) -> None:
    assert main(command.split()) == ExitCode.USAGE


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


def test_check_stopped_policies_reports_invalid_file_of_stopped_node() -> None:
    assert main(["init", "cluster", "--nodes", "2", "--profile", "strict"]) == ExitCode.OK
    COPY.unlink()
    assert [finding.subject for finding in check_stopped_policies(Path("cluster"), ["node-1"])] == ["node-2"]
    assert not list(check_stopped_policies(Path("cluster"), ["node-1", "node-2"]))
