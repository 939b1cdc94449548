"""What a client without our library relies on: reflection, and the documented JSON of governance changes."""

from __future__ import annotations

import json
import re
import subprocess
from typing import Any, get_args

import grpc
import pytest
from google.protobuf.descriptor_pb2 import FileDescriptorProto
from grpc_reflection.v1alpha import reflection_pb2, reflection_pb2_grpc  # type: ignore[import-untyped]  # no types
from tests.docs.pages import ROOT
from tests.support.environment import program
from tests.support.node.symbols import SYMBOLS
from tests.support.real_cluster import WAIT_SECONDS, Cluster, error_details

from replication._util.codec import type_tag
from replication.protocol.crypto.roles import Role
from replication.protocol.schema.approvers import EnrollApprover, RemoveApprover
from replication.protocol.schema.epochs import Approvable, Checkpoint
from replication.v1.voting_pb2 import ProposeRequest
from replication.v1.voting_pb2_grpc import VotingServiceStub

pytestmark = pytest.mark.cluster


def test_reflection_returns_the_file_of_each_kind_of_symbol(manual_cluster: Cluster) -> None:
    requests = [reflection_pb2.ServerReflectionRequest(file_containing_symbol=symbol) for symbol in SYMBOLS]
    with manual_cluster.channel(manual_cluster.issue(Role.VIEWER, "tester")) as channel:
        reflect = reflection_pb2_grpc.ServerReflectionStub(channel).ServerReflectionInfo
        responses = list(reflect(iter(requests), timeout=WAIT_SECONDS))
    files = [response.file_descriptor_response.file_descriptor_proto for response in responses]
    names = [FileDescriptorProto.FromString(file[0]).name if file else None for file in files]
    assert dict(zip(SYMBOLS, names, strict=True)) == SYMBOLS


@pytest.mark.external
def test_grpcurl_describes_each_kind_of_symbol(manual_cluster: Cluster) -> None:
    tls = "-cacert ca/ca.crt -cert clients/viewer.crt -key clients/viewer.key -servername node-1.voter.acp"
    command = [program("grpcurl"), *tls.split(), manual_cluster.genesis.epoch.voters[0].address, "describe"]
    for symbol in filter(None, SYMBOLS):
        result = subprocess.run([*command, symbol], cwd=manual_cluster.directory, capture_output=True, check=False)
        assert (result.returncode == 0) == (SYMBOLS[symbol] is not None), result


def propose_change(cluster: Cluster, request_id: str, change: dict[str, Any]) -> str:
    """Propose a governance change through the shipped stub, and return the ID of the proposal."""
    request = ProposeRequest(request_id=request_id, action="governance", evidence_json=json.dumps(change))
    with cluster.channel(cluster.issue(Role.OPERATOR, "tester")) as channel:
        return VotingServiceStub(channel).Propose(request, timeout=WAIT_SECONDS).id


def test_proto_comment_lists_every_change_with_its_fields() -> None:
    source = (ROOT / "proto/replication/v1/voting.proto").read_text(encoding="utf-8")
    changes = re.findall(r'^// - `\{"type": "(\w+)"(.*?)\}`', source, re.M)
    kinds = {*get_args(Approvable), EnrollApprover, RemoveApprover} - {Checkpoint}  # Only nodes propose checkpoints.
    assert {tag: tuple(re.findall(r'"(\w+)":', fields)) for tag, fields in changes} == {
        type_tag(kind): kind.__struct_fields__ for kind in kinds
    }


def test_change_built_from_the_documented_sources_is_accepted(manual_cluster: Cluster) -> None:
    voter = json.loads((manual_cluster.directory / "genesis.json").read_bytes())["voters"][1]
    rules = manual_cluster.acp("admin", "rules", "show", "--json").json
    assert propose_change(manual_cluster, "a", {"type": "replace", "id": "node-2", "voter": voter | {"weight": 2}})
    assert propose_change(manual_cluster, "b", {"type": "updaterules", "rules": rules | {"allow_vote_change": True}})


@pytest.mark.parametrize(
    ("guess", "problem"),
    [
        ({}, "`type`"),
        ({"type": "remove_voter", "id": "node-4"}, "remove_voter"),
        ({"type": "remove", "voter": "node-4"}, "`voter`"),
        ({"type": "updaterules", "rules": {"allow_vote_change": True}}, "a field is missing"),
    ],
)
def test_malformed_change_is_refused_with_its_problem_and_a_working_example(
    manual_cluster: Cluster, guess: dict[str, Any], problem: str
) -> None:
    with pytest.raises(grpc.RpcError) as refusal:
        propose_change(manual_cluster, "guess", guess)
    assert error_details(refusal.value)[1] == "GOVERNANCE_REFUSED"
    message = refusal.value.details() or ""
    assert problem in message
    [example] = re.findall(r"\{.*\}", message)
    assert propose_change(manual_cluster, "example", json.loads(example))
