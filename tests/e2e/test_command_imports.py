"""The daily commands import only what they use, because imports are most of the time that users wait for them."""

from __future__ import annotations

import subprocess
import sys
from importlib import import_module
from inspect import getsource

import pytest
from tests.docs.surface import count_statements
from tests.e2e.conftest import MakeCluster

pytestmark = pytest.mark.cluster

UNUSED = (
    *("cel", "httpx2", "jinja2", "prometheus_client", "sqlglot", "sqlite3", "starlette", "uvicorn", "yaml"),
    *(
        "replication.node.core",
        "replication.node.tool_calls",
        "replication.node.rpc",
        "replication.node.runtime.driver",
    ),
    "tomlkit",
    *("replication.node.storage.database", "replication.protocol.ledger.state", "replication.protocol.ordering"),
    *("replication.policy.engine", "replication.policy.file", "replication.policy.checks.origin"),
)
"""What runs a node, evaluates a policy or serves a page."""

COMMANDS = {
    "propose quarantine agent-1": 11_350,
    "vote 1 approve --node node-1 --yes": 11_400,
    "show 1": 12_400,
    "proposal list": 14_600,
    "audit log": 12_250,
    "status": 13_950,
}
"""The most statements of the project's own code that each command may import, however modules divide them."""


def test_daily_commands_import_only_what_they_use_and_collect_garbage_again(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster = make_cluster()
    monkeypatch.delenv("COVERAGE_PROCESS_CONFIG", raising=False)  # Measuring a command's coverage imports sqlite3.
    program = "import gc, sys; from replication.cli.__main__ import run; print(run(), gc.isenabled(), *sys.modules)"
    for command, max_statements in COMMANDS.items():
        arguments = [sys.executable, "-c", program, *command.split(), "--dir", str(cluster.directory)]
        done = subprocess.run(arguments, capture_output=True, text=True, check=True)
        code, is_collecting, *modules = done.stdout.splitlines()[-1].split()
        assert (code, is_collecting) == ("0", "True"), done.stdout + done.stderr
        unused = (*UNUSED, "rich") if command.startswith(("propose", "vote")) else UNUSED  # They print no table.
        assert [name for name in unused if name in modules] == [], command
        own = [name for name in modules if name.startswith(("replication", "agent_consensus"))]
        assert sum(count_statements(getsource(import_module(name))) for name in own) <= max_statements, command


@pytest.mark.parametrize(
    ("modules", "unused"),
    [
        ("cli.operations.node_process", ("replication.node.core", "replication.node.storage.store", "sqlite3")),
        (
            "cli.operations.node_process node.server",
            ("replication.admin.hosts.backups", "replication.admin.enrollment"),
        ),
        ("cli.local.dev", ("replication.node.runtime.driver", "starlette", "uvicorn")),
    ],
)
def test_starting_cluster_imports_no_slow_module_before_it_is_needed(modules: str, unused: tuple[str, ...]) -> None:
    imports = ", ".join(f"replication.{name}" for name in modules.split())
    loaded = subprocess.check_output([sys.executable, "-c", f"import sys, {imports}; print(*sys.modules)"], text=True)
    assert set(loaded.split()) & {*unused, "replication.policy.checks.origin.check", "yaml"} == set()
