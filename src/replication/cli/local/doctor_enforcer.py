"""The checks of `acp doctor` on a sidecar's directory, which find out why that sidecar cannot get permits.

The nodes know a sidecar as an *enforcement point*, and its TLS certificate has the role `enforcer`. The checks cover
its database of calls, the validity of that certificate, and whether each node still accepts it.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path

from replication._util.sqlite import advice
from replication._util.tasks import map_in_threads
from replication._util.times import host_time_ms
from replication.admin.doctor.checks import (
    RENEWAL_ADVICE,
    CertificateState,
    DoctorFinding,
    Severity,
    check_expiry,
    timeout_finding,
)
from replication.admin.doctor.silence import is_timeout
from replication.api.client import Client, ClientConfig, Endpoint
from replication.api.messages.audit import GetStatusListFileRequest
from replication.cli.common.output import note
from replication.enforcer.permits.store import REPAIR_ADVICE, STORE_FILE, inspect_store
from replication.errors import NotFoundError, ReplicationError
from replication.protocol.crypto.pki import identity_from_certificate
from replication.protocol.crypto.roles import Role

_SUBJECT = "enforcer"


def is_enforcer(config: ClientConfig) -> bool:
    """Return whether a client's TLS certificate has the `enforcer` role."""
    return identity_from_certificate(config.certificate).role is Role.ENFORCER


def check_enforcer(directory: Path | None, nodes: Sequence[Endpoint], seconds: float) -> Iterator[DoctorFinding]:
    """Check the store of calls and the enforcer's TLS certificate, if the directory has them."""
    if directory is None:
        return
    store = directory / STORE_FILE
    if _is_readable(store) and (problem := inspect_store(store)):
        message = f"the enforcement point cannot resume calls or redeem approvals: {problem}"
        yield DoctorFinding(Severity.CRITICAL, _SUBJECT, message, advice(problem, REPAIR_ADVICE))
    certificate = directory / "clients" / "enforcer.crt"
    key = certificate.with_suffix(".key")
    if not _is_readable(certificate) or (key.exists() and not _is_readable(key)):
        return
    try:
        config = ClientConfig.from_directory(directory, "enforcer")
        config.check()
    except ReplicationError as error:
        message = f"the enforcement point cannot request permits: {str(error).rstrip('.')}"
        yield DoctorFinding(Severity.CRITICAL, _SUBJECT, message, RENEWAL_ADVICE)
        return
    yield from check_expiry(_SUBJECT, CertificateState.of(config), host_time_ms())
    yield from _check_acceptance(config, nodes, seconds)


def _is_readable(path: Path) -> bool:
    is_readable = os.access(path, os.R_OK)
    if not is_readable and path.exists():
        note(f"{path} was not checked, because this user cannot read it.")
    return is_readable


def _check_acceptance(config: ClientConfig, nodes: Sequence[Endpoint], seconds: float) -> Iterator[DoctorFinding]:
    """Report each node that does not serve the enforcer. Only a node knows which TLS certificates it has revoked."""
    problems = map_in_threads(partial(_refusal, config, seconds), nodes)
    # If a third of the nodes refuse, that is more than the f faults that a cluster tolerates.
    is_critical = 3 * sum(problem is not None and not is_timeout(problem) for problem in problems) >= len(nodes)
    for node, problem in zip(nodes, problems, strict=True):
        if problem is not None and is_timeout(problem):
            yield timeout_finding(_SUBJECT, f"the answer of {node.voter_id}")
        elif problem is not None:
            yield DoctorFinding(
                Severity.CRITICAL if is_critical else Severity.WARNING,
                _SUBJECT,
                f"{node.voter_id} does not serve this enforcement point: {str(problem).rstrip('.')}",
                "Check that the node is reachable. If the TLS certificate is revoked, get a new one with acp join.",
            )


def _refusal(config: ClientConfig, seconds: float, node: Endpoint) -> ReplicationError | None:
    """Request a file that does not exist. A node looks for the file only after it has accepted the caller."""
    try:
        with (
            suppress(NotFoundError),
            Client(
                replace(config, endpoints=(node,), discover_voters=False), rounds=1, timeout_seconds=seconds
            ) as client,
        ):
            client.call(GetStatusListFileRequest("acp-doctor"))
    except ReplicationError as error:
        return error
    return None
