"""Builds the genesis file of a cluster that is founded through an issuer.

The operator fixes the names of the first voters and executors, the *founders*, in a `Charter`. The genesis file also
needs their public keys, which each founder generates on its own host and sends when it joins. The issuer therefore
calls `complete` after every join, and that call writes the file once the last founder has arrived.
"""

from __future__ import annotations

from collections.abc import Mapping

from replication._util.files import write_file
from replication.admin.enrollment.enroll import found
from replication.admin.enrollment.join_request import JoinRequest
from replication.admin.issuer.directory import IssuerDirectory
from replication.admin.issuer.registry import Registry
from replication.admin.issuer.tokens import Charter
from replication.protocol.crypto.keys import SigningKey
from replication.protocol.crypto.roles import Role
from replication.protocol.schema.epochs import prove_possession
from replication.protocol.schema.genesis import Genesis


def founder_requests(registry: Registry, charter: Charter) -> dict[str, JoinRequest]:
    """Return the join requests of the founders that have joined, by name."""
    records = (registry.get(name) for name in charter.founders)
    return {record.name: record.request for record in records if record is not None and record.request is not None}


def draft_genesis(charter: Charter, requests: Mapping[str, JoinRequest]) -> Genesis:
    """Build a genesis file in which each founder without a request has a throwaway key and no address.

    A draft reveals a conflict while the host that causes it can still correct it.

    Raises:
        OperatorError: The charter is invalid, or two requests conflict.
    """
    founders = [requests.get(name) or _placeholder(charter, name, role) for name, role in charter.founders.items()]
    return found(charter.invitation, founders, charter.rules, charter.predecessor)


def complete(directory: IssuerDirectory, charter: Charter) -> list[str]:
    """Write the genesis file if all founders have joined, and return the names of the founders that have not."""
    if directory.genesis() is not None:
        return []
    with directory.registry(writes=True) as registry:
        requests = founder_requests(registry, charter)
        missing = [name for name in charter.founders if name not in requests]
        if not missing and directory.genesis() is None:
            write_file(directory.genesis_file, draft_genesis(charter, requests).raw)
    return missing


def _placeholder(charter: Charter, name: str, role: Role) -> JoinRequest:
    key = SigningKey.generate()
    nonce = charter.invitation.nonce
    return JoinRequest(role, name, nonce, nonce, "", "", key.public_key, prove_possession(key, name, nonce))
