"""Adds a host to a cluster from `acp init`, with the steps of `acp join` but without an issuer or a proposal."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from replication._util.files import write_file
from replication.admin.enrollment import enroll
from replication.admin.enrollment.ca import load_ca
from replication.admin.enrollment.join_request import Invitation, JoinRequest, parse_request
from replication.admin.enrollment.node_options import NodeOptions
from replication.api.credentials import credential_paths
from replication.policy.settings import PolicySettings
from replication.protocol.crypto.roles import Identity, Role
from replication.protocol.verify.genesis_file import load_genesis


def add_host(
    cluster_dir: Path,
    directory: Path,
    role: Role,
    name: str,
    *,
    address: str = "",
    policy: PolicySettings | None = None,
    agents: Sequence[str] = (),
) -> JoinRequest:
    """Create the directory of a node, an executor or a client, and return its join request.

    The root CA in `cluster_dir` signs the TLS certificate. Only a node has `address` and `policy`, and only an enforcer
    has `agents`.
    """
    ca = load_ca(cluster_dir)
    genesis = load_genesis(cluster_dir / "genesis.json")
    enroll.generate_keys(directory, role)
    write_file(credential_paths(directory, role).ca_bundle, ca.certificates)
    request = parse_request(enroll.request_for(directory, role, name, Invitation.to(genesis), address))
    certificate = ca.certify(request.tls_request.encode(), Identity(genesis.cluster, role, name, tuple(agents)))
    enroll.install(directory, genesis, request, certificate, NodeOptions(policy))
    return request
