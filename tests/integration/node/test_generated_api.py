"""The service stubs and reflection with each protobuf backend. `make floors` repeats this on the oldest libraries."""

from __future__ import annotations

import json
import os
import subprocess
import sys

import pytest
from tests.support.node.symbols import SYMBOLS

PROGRAM = """
import json, sys
from google.protobuf.internal import api_implementation
from google.rpc import error_details_pb2
from grpc_health.v1 import health_pb2
from replication.node.rpc.reflection import SymbolPool
from replication.v1 import audit_pb2_grpc, cluster_pb2_grpc, permit_pb2_grpc, voting_pb2_grpc

def find(symbol):
    try:
        return SymbolPool().FindFileContainingSymbol(symbol).name
    except KeyError:
        return None

print(json.dumps([api_implementation.Type(), {symbol: find(symbol) for symbol in sys.argv[1:]}]))
"""


@pytest.mark.parametrize("backend", ["upb", "python"])
def test_stubs_import_and_reflection_finds_each_kind_of_symbol(backend: str) -> None:
    environment = os.environ | {"PROTOCOL_BUFFERS_PYTHON_IMPLEMENTATION": backend}
    output = subprocess.check_output([sys.executable, "-c", PROGRAM, *SYMBOLS], env=environment)
    assert json.loads(output) == [backend, SYMBOLS]
