"""The name clashes that the gRPC guide describes. test_tutorials.py runs the guide itself."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest
from tests.docs.pages import DOCS, ROOT, code_spans


@pytest.mark.slow
@pytest.mark.parametrize(
    ("has_init", "program", "error"),
    [
        (False, "from replication.v1 import voting_pb2_grpc", "cannot import name 'voting_pb2_grpc'"),
        (
            True,
            "from replication.v1 import voting_pb2_grpc; from replication import Client",
            "cannot import name 'Client'",
        ),
        (True, "from replication.v1 import voting_pb2_grpc; from agent_consensus import PermitClient", ""),
    ],
)
def test_generated_client_beside_the_product_clashes_only_as_documented(
    has_init: bool, program: str, error: str, tmp_path: Path
) -> None:
    options = [f"-I{ROOT / 'proto'}", "--python_out=.", "--grpc_python_out=."]
    sources = sorted(ROOT.glob("proto/replication/v1/*.proto"))
    subprocess.run([sys.executable, "-m", "grpc_tools.protoc", *options, *sources], cwd=tmp_path, check=True)
    if has_init:
        (tmp_path / "replication/__init__.py").touch()
    result = subprocess.run([sys.executable, "-c", program], cwd=tmp_path, capture_output=True, text=True, check=False)
    assert result.returncode == bool(error), result.stderr
    if error:
        assert error in result.stderr
        assert error in code_spans(DOCS / "guides/grpc.md")
