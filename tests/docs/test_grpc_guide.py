"""The name clashes that the gRPC guide describes. test_tutorials.py runs the guide itself."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest
from tests.docs.pages import DOCS, ROOT, code_spans


@pytest.mark.slow
@pytest.mark.parametrize(
    ("include", "program", "error"),
    [
        ("proto", "from replication.v1 import api_pb2_grpc", "cannot import name 'api_pb2_grpc'"),
        ("proto/replication/v1", "import api_pb2_grpc; from replication import Client", "duplicate symbol"),
        ("proto/replication/v1", "import api_pb2_grpc; from agent_consensus import PermitClient", ""),
    ],
)
def test_generated_client_beside_the_product_clashes_only_as_documented(
    include: str, program: str, error: str, tmp_path: Path
) -> None:
    options = [f"-I{ROOT / include}", "--python_out=.", "--grpc_python_out=."]
    source = str(ROOT / "proto/replication/v1/api.proto")
    subprocess.run([sys.executable, "-m", "grpc_tools.protoc", *options, source], cwd=tmp_path, check=True)
    result = subprocess.run([sys.executable, "-c", program], cwd=tmp_path, capture_output=True, text=True, check=False)
    assert result.returncode == bool(error), result.stderr
    if error:
        assert error in result.stderr
        assert error in code_spans(DOCS / "guides/grpc.md")
