"""The modules that importing the public API loads, checked in a fresh interpreter."""

from __future__ import annotations

import subprocess
import sys

import pytest


def run_python(program: str) -> str:
    result = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stderr
    return result.stdout.strip()


def test_importing_errors_loads_no_other_project_module() -> None:
    program = """
import sys, replication
before = {*sys.modules}
import replication.errors
print(*(name for name in {*sys.modules} - before if name.startswith("replication")))
"""
    assert run_python(program) == "replication.errors"


def test_verifying_gate_imports_no_network_libraries() -> None:
    program = """
import sys
from replication import Gate
from replication.verify import load_genesis, verify_certificate
print(*{"grpc", "google", "httpx2", "typer"} & {*sys.modules})
"""
    assert run_python(program) == ""


def test_library_imports_only_the_errors_and_formats_of_the_client() -> None:
    program = """
import sys, replication.consensus
print(*sorted({name.split(".")[1] for name in sys.modules if name.startswith("agent_consensus.")}))
"""
    assert run_python(program) == "errors formats"


def test_client_needs_only_its_dependencies_and_starts_no_thread() -> None:
    program = """
import sys, threading
sys.modules["fcntl"] = None  # Windows and some sandboxes lack it.
before = {*sys.modules}
from agent_consensus import Gate, PermitClient, protect
import agent_consensus.integrations.mcp_proxy.process
assert not PermitClient("127.0.0.1:1").check("agent-7").allowed
assert threading.active_count() == 1
loaded = {name.partition(".")[0] for name in {*sys.modules} - before if not name.startswith("_")}
print(*loaded - sys.stdlib_module_names)
"""
    # msgspec uses typing_extensions only if that is installed.
    assert {*run_python(program).split()} - {"typing_extensions"} == {"agent_consensus", "msgspec", "rfc8785"}


@pytest.mark.parametrize(
    "damage", ['sys.modules["agent_consensus"] = None', 'import agent_consensus; agent_consensus.__version__ = "0.0.1"']
)
def test_cluster_package_with_missing_or_other_client_names_the_repair(damage: str) -> None:
    program = f"""
import sys
{damage}
try:
    import replication
except ImportError as error:
    print(error)
"""
    assert "pip install --force-reinstall" in run_python(program)
