"""The modules that importing the public API loads, checked in a fresh interpreter."""

from __future__ import annotations

import subprocess
import sys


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


def test_gate_and_permit_client_import_no_network_libraries() -> None:
    program = """
import sys
from replication import Gate
from agent_consensus import PermitClient
from replication.verify import load_genesis, verify_certificate
print(*{"grpc", "google", "httpx2", "typer"} & {*sys.modules})
"""
    assert run_python(program) == ""


def test_permit_client_does_not_fall_back_when_grpc_is_missing() -> None:
    program = """
import sys
sys.modules["grpc"] = None
from agent_consensus import PermitClient
PermitClient.from_sidecar("unix:permits.sock").close()
try:
    PermitClient.from_directory("cluster", gate=object())
except ImportError as error:
    print(error.name)
"""
    assert run_python(program) == "grpc"
