"""Tests that the documented installation works beside frameworks that need another version of protobuf."""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.support.permits import bank_cluster, running_sidecar
from tests.support.real_cluster import Cluster

ROOT = Path(__file__).parents[2]

pytestmark = pytest.mark.cluster


@pytest.fixture(scope="module")
def bank(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with bank_cluster(tmp_path_factory.mktemp("bank")) as cluster:
        yield cluster


@pytest.mark.slow
@pytest.mark.timeout(1200)
@pytest.mark.parametrize(("package", "module"), [("autogen-agentchat", "autogen_agentchat"), ("crewai", "crewai")])
def test_permit_client_works_beside_frameworks_with_conflicting_protobuf(
    bank: Cluster, tmp_path: Path, package: str, module: str
) -> None:
    guide = (ROOT / "deploy/docs/get-started/install.md").read_text(encoding="utf-8")
    [commands] = re.findall(r"```bash\n(pip install msgspec .*?)\n```", guide, re.S)
    address = f"unix:{bank.directory}/permits.sock"
    install = commands.replace("\n", "; ")
    program = f"""import {module}, sys
from agent_consensus import PermitClient
print(PermitClient.from_sidecar(sys.argv[1]).permit("agent-7", "pay", dict(amount=900)).arguments)"""
    script = f"""set -e; unset PYTHONPATH; export PIP_NO_COMPILE=0 OTEL_SDK_DISABLED=true CREWAI_DISABLE_TELEMETRY=true
{sys.executable} -m venv venv; . venv/bin/activate; cp -r {ROOT}/{{src,pyproject.toml,README.md}} .
pip install {package}; {install}; python -c '{program}' {address}; rm -r venv"""
    with running_sidecar(bank, "--agent", "agent-7", address=address):
        result = subprocess.run(["bash", "-c", script], cwd=tmp_path, capture_output=True, text=True, check=False)
    assert result.stdout.endswith("{'amount': 900}\n"), result.stderr
