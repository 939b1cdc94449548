"""The sidecars of pods that joined a real cluster under one name."""

from __future__ import annotations

import secrets
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.enforcer.permits import RunningSidecar, running_sidecar
from tests.support.real_cluster import Cluster, until

from agent_consensus import PermitClient
from replication._util.codec import encode
from replication._util.files import write_private
from replication.admin.enrollment.ca import load_ca
from replication.protocol.crypto.renewal_messages import ISSUER_FILE, IssuerFile
from replication.protocol.crypto.roles import Identity, Role


def pod_directory(cluster: Cluster, name: str) -> Path:
    """Return a new directory with its own key, as `acp join` leaves it for the enforcer and agent `name`."""
    directory = cluster.directory.with_name(f"pod-{secrets.token_hex(4)}")
    directory.mkdir(0o700)
    for folder in ("ca", "clients"):
        (directory / folder).mkdir()
    for file in ("genesis.json", "ca/ca.crt"):
        shutil.copy(cluster.directory / file, directory / file)
    certificate, key = load_ca(cluster.directory).issue(Identity(cluster.genesis.cluster, Role.ENFORCER, name, (name,)))
    (directory / "clients/enforcer.crt").write_bytes(certificate)
    write_private(directory / "clients/enforcer.key", key)
    (directory / ISSUER_FILE).write_bytes(encode(IssuerFile("127.0.0.1:1", str(directory / "token"))))
    return directory


@contextmanager
def running_replica(cluster: Cluster, name: str, directory: Path | None = None) -> Iterator[RunningSidecar]:
    """Run the sidecar of a new pod, or restart the sidecar of `directory`."""
    with running_sidecar(directory or pod_directory(cluster, name), "--agent", name) as sidecar:
        until(lambda: PermitClient(sidecar.address).check(name).allowed, "the replica has the status list")
        yield sidecar
