"""Tests of the policy files that `acp up` and `acp init` install, and that `acp doctor` checks."""

from __future__ import annotations

from pathlib import Path

import pytest

from replication.cli.common.main import ExitCode, main
from replication.cli.local import up
from replication.cli.local.doctor_policy_files import check_stopped_policies
from replication.errors import UnavailableError
from replication.policy.file.loading import parse_policy, read_policy
from replication.policy.source_files import read_copy
from replication.policy.source_record import source_paths

STARTED = ExitCode.UNAVAILABLE
"""The exit code of a command that accepted its options, and reached the point at which it starts the nodes."""

FILE = Path("cluster/policy.toml")
COPY = Path("cluster/node-2/policy/policy.toml")
RELOAD = ["policy", "reload", "--dir", "cluster"]


def run_up(*options: str) -> int:
    return main(["up", "--dir", "cluster", "--nodes", "2", *options])


def edit(file: Path, old: str, new: str) -> None:
    file.write_text(file.read_text().replace(old, new))


@pytest.fixture(autouse=True)
def without_nodes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def start(_node_dirs: object, **_options: object) -> None:
        raise UnavailableError("This test starts no nodes.")

    monkeypatch.setattr(up, "LocalCluster", start)
    monkeypatch.chdir(tmp_path)


def test_up_without_policy_enforces_one_file_and_installs_only_valid_edits() -> None:
    assert run_up() == STARTED
    [default] = parse_policy(read_policy(COPY.parent)).files
    assert (default.content.agents, default.content.is_shadow) == (None, False)
    FILE.write_text('unlabeled = "allow"')
    assert run_up() == ExitCode.OPERATOR
    assert COPY.read_text() != FILE.read_text()
    FILE.write_text('unlabeled = "deny"')
    assert run_up() == STARTED
    assert COPY.read_text() == FILE.read_text()


@pytest.mark.parametrize("own_file", [COPY, COPY.with_name("added.toml")], ids=str)
def test_reload_with_edited_copy_overwrites_it_only_with_force(own_file: Path) -> None:
    assert run_up() == STARTED
    own_file.write_text('agents = ["own"]')
    assert run_up() == STARTED
    FILE.write_text("# new")
    assert run_up() == main(RELOAD) == ExitCode.OPERATOR
    assert own_file.read_text() == 'agents = ["own"]'
    assert Path("cluster/node-1/policy/policy.toml").read_text() != "# new"
    assert main([*RELOAD, "--force"]) == ExitCode.UNAVAILABLE
    assert read_copy(COPY.parent) == {"policy.toml": b"# new"}


def test_reload_with_other_policy_remembers_its_file_and_keeps_comments() -> None:
    config = Path("cluster/node-2/config.toml")
    assert run_up("--policy", "manual") == STARTED
    edit(config, "workers = 1", "workers = 1 # mine")
    Path("no-suffix").write_text("# first")
    assert main([*RELOAD, "--policy", "no-suffix"]) == ExitCode.UNAVAILABLE
    assert "# mine" in config.read_text()
    assert 'kind = "file"' in config.read_text()
    Path("no-suffix").write_text("# second")
    assert run_up() == STARTED
    assert COPY.read_text() == "# second"
    Path("no-suffix").unlink()
    assert (main(RELOAD), run_up()) == (ExitCode.OPERATOR, STARTED)


def test_up_copies_and_protects_only_the_modules_that_the_checks_import() -> None:
    files = {
        "mine.toml": '[[check]]\nname = "mine"\nentry = "app.checks:mine"',
        "app/__init__.py": "",
        "app/checks.py": "import json\nfrom . import limits\ndef mine(call):\n    import late\n",
        "app/limits.py": "from app import checks\nfrom .names import NAMES",
        "app/names.py": "NAMES = []",
        "late.py": "",
    }
    Path("app").mkdir()
    for name, text in (files | {"agent.py": "", "app/server.py": "", "pyproject.toml": "[project]"}).items():
        Path(name).write_text(text)
    assert run_up("--policy", "mine.toml") == STARTED
    assert read_copy(COPY.parent).keys() == files.keys()
    assert set(source_paths(Path("cluster/node-2"), "policy")) == {str(Path(name).resolve()) for name in files}


@pytest.mark.parametrize(
    "command",
    [
        "status --dir cluster --node-dir cluster/node-1",
        "status --node-dir cluster/node-1 --role viewer",
        "status --node-dir cluster/node-1 --endpoint 127.0.0.1:1",
        "policy test rules.toml --last 5",
        "policy test rules.toml --node node-1",
        "policy test rules.toml --policy rules.toml --node-dir cluster/node-1",
        "node backup backup --node-dir cluster/node-1 --data-only --passphrase-file secret",
        "init other --nodes 1 --hosts 127.0.0.1:7001 --base-port 8000",
    ],
)
def test_option_without_effect_is_a_usage_error(command: str) -> None:
    assert main(command.split()) == ExitCode.USAGE


def test_up_with_unloadable_check_creates_nothing() -> None:
    Path("mine.toml").write_text('[[check]]\nname = "mine"\nentry = "no_such_module:check"')
    assert run_up("--policy", "mine.toml") == ExitCode.OPERATOR
    assert not Path("cluster").exists()


def test_check_stopped_policies_reports_invalid_file_of_stopped_node() -> None:
    assert run_up() == STARTED
    COPY.unlink()
    assert [finding.subject for finding in check_stopped_policies(Path("cluster"), ["node-1"])] == ["node-2"]
    assert not list(check_stopped_policies(Path("cluster"), ["node-1", "node-2"]))
