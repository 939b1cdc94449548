"""The figures of `make surface`."""

from __future__ import annotations

from pathlib import Path

import pytest
from tests.docs.pages import ROOT
from tests.docs.reference.cli import programs
from tests.docs.surface import check_size, count_statements, measure

from replication.cli.common.main import COMMANDS
from replication.v1 import audit_pb2, cluster_pb2, permit_pb2, voting_pb2


@pytest.mark.slow
def test_surface_counts_in_references_match_the_code() -> None:
    figures = measure(ROOT)
    assert all(figures.values())
    assert figures["Commands"] == sum(bool(function) for rows in COMMANDS.values() for function, _ in rows.values())
    commands = [programs()["acp"]]
    for command in commands:
        commands += getattr(command, "commands", {}).values()
    options = [option for command in commands for option in command.params if option.param_type_name == "option"]
    visible = [option for option in options if not option.hidden and "completion" not in option.name]
    assert figures["Options"] == len(visible)
    modules = (voting_pb2, audit_pb2, permit_pb2, cluster_pb2)
    services = [service for module in modules for service in module.DESCRIPTOR.services_by_name.values()]
    assert figures["RPCs"] == sum(len(service.methods) for service in services)


def test_statement_count_ignores_imports_docstrings_and_formatting() -> None:
    assert count_statements('"""Text."""\nimport os\ndef f():\n    """Text."""\n    a = (\n1); return a') == 3


def test_size_check_fails_only_above_the_limit(tmp_path: Path) -> None:
    (tmp_path / "pyproject.toml").write_text("[tool.surface]\nmax-statements = 2\nmax-node-class-statements = 1")
    for package in ("agent_consensus", "replication", "acp_harness"):
        (tmp_path / "src" / package).mkdir(parents=True)
        (tmp_path / "src" / package / "first.py").write_text("a = 1")
    check_size(tmp_path)
    (tmp_path / "src/replication/second.py").write_text("b = 2")
    with pytest.raises(SystemExit, match="has 3 statements"):
        check_size(tmp_path)


def test_size_check_names_each_class_of_the_node_above_the_limit(tmp_path: Path) -> None:
    (tmp_path / "pyproject.toml").write_text("[tool.surface]\nmax-statements = 99\nmax-node-class-statements = 3")
    (core := tmp_path / "src/replication/node/core").mkdir(parents=True)
    body = "\n    def f(self):\n        a = 1\n"
    (core / "parts.py").write_text(f"class First:{body}class Second:{body}")
    (tmp_path / "src/replication/replica.py").write_text(f"class Replica:{body}        b = 2")
    check_size(tmp_path)
    (core / "large.py").write_text(f"class Core:{body}        b = 2\nclass Voter:{body}        b = 2")
    with pytest.raises(SystemExit, match=r"class Core in \S+/large.py has 4 statements.*\n.*class Voter in"):
        check_size(tmp_path)
