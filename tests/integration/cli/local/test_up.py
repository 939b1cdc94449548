"""Tests of the options of `acp up` for a cluster that already exists."""

from __future__ import annotations

from pathlib import Path

import pytest

from replication.admin.enrollment.provision import configure, parse_policy
from replication.cli.common.main import ExitCode, main
from replication.cli.local import up
from replication.errors import UnavailableError
from replication.node.setup.config import read_config
from replication.node.setup.directory import check_node_dir
from replication.protocol.verify.genesis_file import load_genesis

OLD = '[[proposal]]\nwhen = "true"\nvote = "approve"\nreason = "old"\n'
NEW = '[[proposal]]\nwhen = "true"\nvote = "reject"\nreason = "new"\n'
STARTED = ExitCode.UNAVAILABLE
"""The exit code of a command that accepted its options, and reached the point at which it starts the nodes."""


def run_up(*options: str) -> int:
    return main(["up", "--dir", "cluster", *options])


def installed() -> set[str]:
    return {file.read_text() for file in Path("cluster").glob("*/policy/*.toml")}


@pytest.fixture(autouse=True)
def cluster(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def start(_node_dirs: object, **_options: object) -> None:
        raise UnavailableError("This test starts no nodes.")

    monkeypatch.setattr(up, "LocalCluster", start)
    monkeypatch.chdir(tmp_path)
    Path("policy.toml").write_text(OLD)
    Path("rules.toml").write_text("default_window_ms = 120000")
    assert run_up("--nodes", "2", "--policy", "policy.toml", "--rules", "rules.toml", "--base-port", "7001") == STARTED


def test_up_with_edited_policy_on_stopped_cluster_installs_it() -> None:
    Path("policy.toml").write_text(NEW)
    assert run_up() == STARTED
    assert installed() == {NEW}
    assert run_up("--policy", "policy.toml") == STARTED
    check_node_dir(Path("cluster/node-2"))
    assert run_up("--policy", "manual") == STARTED
    assert read_config("cluster/node-2/config.toml").policy.kind == "manual"


def test_up_with_invalid_policy_keeps_the_old_policy() -> None:
    Path("policy.toml").write_text("[[proposal]]")
    assert run_up("--policy", "policy.toml") == ExitCode.OPERATOR
    Path("my_voter.py").write_text("import no_such_module")
    assert run_up("--policy", "my_voter.py") == ExitCode.OPERATOR
    assert installed() == {OLD}


def test_up_on_existing_cluster_accepts_only_the_same_options() -> None:
    assert run_up("--policy", "policy.toml", "--rules", "rules.toml", "--base-port", "7001") == STARTED
    Path("policy.toml").write_text(NEW)
    Path("rules.toml").write_text("default_window_ms = 60000")
    for option in ("--rules=rules.toml", "--base-port=7002", "--approvers=oncall:2:1"):
        assert run_up(option) == ExitCode.USAGE
    assert installed() == {OLD}


def test_up_with_policy_that_would_drop_approvers_is_refused() -> None:
    configure(Path("cluster/node-2"), policy=parse_policy("manual", "oncall:2:1"))
    Path("policy.toml").write_text(NEW)
    assert run_up("--policy", "policy.toml") == ExitCode.USAGE
    assert installed() == {OLD}


@pytest.mark.parametrize(("rules", "version"), [(None, 4), ("", 4), ("protocol_version = 2", 2)])
@pytest.mark.parametrize("command", ["init new", "up --dir new"])
def test_new_cluster_has_protocol_4_unless_its_rules_state_another(
    command: str, rules: str | None, version: int
) -> None:
    Path("new.toml").write_text(rules or "")
    main([*command.split(), "--nodes", "1", *([] if rules is None else ["--rules", "new.toml"])])
    assert load_genesis(Path("new/genesis.json")).epoch.rules.protocol_version == version


def test_up_on_cluster_of_protocol_2_accepts_its_rules_without_a_version() -> None:
    Path("old.toml").write_text("protocol_version = 2")
    assert main(["up", "--dir", "old", "--nodes", "1", "--rules", "old.toml"]) == STARTED
    Path("old.toml").write_text("")
    assert main(["up", "--dir", "old", "--rules", "old.toml"]) == STARTED
