"""The issuer's decisions about Kubernetes pods, which authenticate with service account tokens.

A host's join token works once, which does not suit pods that come and go. The operator therefore admits a *workload*:
all pods of one service account. `service` calls `Workloads.authenticate` and then `certify` for each pod's request.

All pods of a workload share one name. The issuer stores nothing about a pod, not even its key, so a renewal needs a
valid service account token just as a join does. Either yields only a short-lived certificate with the enforcer role.
"""

from __future__ import annotations

import asyncio
import logging
import time
from dataclasses import dataclass
from typing import Final

from replication._util.limits import DAY_MS
from replication._util.ratelimit import RateLimiter
from replication.admin.errors import IssuerUnavailableError, TokenUnknownError
from replication.admin.issuer.directory import IssuerDirectory
from replication.admin.issuer.kubernetes import TokenVerifier, audience_of
from replication.admin.issuer.registry import NameRecord
from replication.protocol.crypto import pki
from replication.protocol.crypto.roles import Identity, Role
from replication.protocol.schema.genesis import Genesis

MAX_LIFETIME_MS: Final = 3_600_000
"""The longest lifetime of a pod's TLS certificate."""

CERTIFICATES_PER_SECOND: Final = 20
CERTIFICATE_BURST: Final = 200
"""The number of TLS certificates that the pods of one workload can get at once."""

_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Pod:
    """An authenticated pod: its name in Kubernetes, the record of its workload, and the cluster that it may join."""

    name: str
    record: NameRecord
    genesis: Genesis


class Workloads:
    """The workloads in an issuer's directory. `lifetime_ms` is the lifetime of the issuer's other certificates."""

    def __init__(self, directory: IssuerDirectory, lifetime_ms: int) -> None:
        self._directory = directory
        self._lifetime_ms = min(lifetime_ms, MAX_LIFETIME_MS)
        self._verifiers: dict[str, TokenVerifier] = {}
        self._certificates = RateLimiter(CERTIFICATES_PER_SECOND, CERTIFICATE_BURST)

    async def authenticate(self, name: str, token: str) -> Pod:
        """Return the pod that a service account token identifies, if that pod may have the name `name`.

        Raises:
            OperatorError: The name has no service account, or the token is refused.
            IssuerUnavailableError: The pod has to try again later.
        """
        genesis = self._directory.genesis()
        with self._directory.registry() as registry:
            record = registry.get(name)
        if genesis is None or record is None or record.workload is None:
            raise TokenUnknownError(
                f"The issuer has no service account for {name}. The name was removed, or the issuer was restored from "
                "an older backup. To admit the pods again, repeat acp admin issuer token with --service-account."
            )
        url = record.workload.oidc_url
        verifier = self._verifiers.setdefault(url, TokenVerifier(url))
        pod_name = await verifier.verify(token, record.workload.service_account, audience_of(genesis.cluster))
        return Pod(pod_name, record, genesis)

    async def certify(self, pod: Pod, tls_request: str) -> str:
        """Return a TLS certificate and its intermediate for a pod's certificate signing request, in PEM format.

        Raises:
            CertificateError: The request is invalid.
            IssuerUnavailableError: The workload has used up its quota, or its record has just changed.
        """
        if not self._certificates.try_acquire(pod.record.name, time.monotonic()):
            raise IssuerUnavailableError(f"The pods of {pod.record.name} have sent too many requests. Try again.")
        return await asyncio.to_thread(self._sign, pod, tls_request.encode())

    def _sign(self, pod: Pod, tls_request: bytes) -> str:
        """Sign in a transaction, so that no certificate is issued after `acp admin issuer remove` has returned."""
        name = pod.record.name
        identity = Identity(pod.genesis.cluster, Role.ENFORCER, name, pod.record.agents)
        with self._directory.registry() as registry:
            if registry.get(name) != pod.record:
                raise IssuerUnavailableError(f"{name} was changed or removed during the request.")
            ca = self._directory.intermediate()
            # `ca.certify` would add a line to ca/issued.txt for every pod and hour. Nodes revoke a workload by name.
            certificate = pki.sign_csr(ca.certificates, ca.key, tls_request, identity, days=self._lifetime_ms / DAY_MS)
        _log.info("issued a TLS certificate to the pod %r of %s, key:%s", pod.name, name, pki.key_digest(certificate))
        return certificate.decode("ascii")
