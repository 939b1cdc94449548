"""The issuer's decisions: which host may join, and which host may renew its TLS certificate.

The issuer is the service that gives each host its TLS certificate. `service` passes each request to an `Issuer` in two
steps. `check_application` or `check_renewal` authenticates it, and `join` or `renew` then acts on it. A stranger's
request ends in the first step, so it costs one lookup and a few signature checks, and never takes the registry's write
lock.

A join token works for one host: its first use *binds* it to that host's key, and makes the host the *holder* of the
token's name. Every check precedes the binding, so a refused host can correct its request and use the same token.

A TLS certificate does not make a node a voter. For a new voter or executor, the issuer also makes a proposal, which
the voters decide. If the host replaces a member, that *predecessor* can still renew its certificate until they approve.
"""

from __future__ import annotations

import asyncio
import datetime as dt
import hmac
import logging
import time
from collections.abc import Sequence
from contextlib import suppress
from typing import Final

from msgspec.structs import replace

from replication._util.limits import DAY_MS
from replication._util.ratelimit import RateLimiter
from replication.admin.enrollment.join_request import JoinRequest, parse_request
from replication.admin.errors import (
    IssuerUnavailableError,
    JoinConflictError,
    TokenExpiredError,
    TokenMismatchError,
    TokenModifiedError,
    TokenUnknownError,
    TokenUsedError,
)
from replication.admin.issuer import founding
from replication.admin.issuer.directory import IssuerDirectory
from replication.admin.issuer.membership import MembershipKeeper, next_change
from replication.admin.issuer.messages import Admission, Pending, holder_key, is_member, member_named
from replication.admin.issuer.registry import NameRecord, Registry, TokenRecord
from replication.admin.issuer.tokens import Token, token_command
from replication.admin.issuer.workloads import Pod, Workloads
from replication.api.client import Endpoint
from replication.protocol.crypto import pki
from replication.protocol.crypto.renewal_messages import RenewalRequest, RenewalResponse, authenticate
from replication.protocol.crypto.roles import SIGNING_ROLES, Identity
from replication.protocol.errors import ChangeError, EpochError, GenesisError, RenewalError
from replication.protocol.schema.epochs import Approvable, Remove, apply_change
from replication.protocol.schema.genesis import Genesis

CERTIFICATE_BURST: Final = 10
"""The number of TLS certificates that one name can get at once, and again during each certificate lifetime."""

MAX_CERTIFICATE_INTERVAL_SECONDS: Final = 60.0
"""The longest time for which a name that has used up its burst has to wait."""

PREDECESSOR_REFRESH_SECONDS: Final = 2.0
"""The time limit for reading the membership before a member that is being replaced renews."""

APPLICATIONS_PER_SECOND: Final = 2
APPLICATION_BURST: Final = 20

_log = logging.getLogger(__name__)


class Issuer:
    """The issuer of one cluster.

    Args:
        directory: The issuer's directory.
        lifetime_ms: The lifetime of new TLS certificates, or None for the lifetime in the directory's settings.
        endpoints: Nodes to call in addition to the known voters.
    """

    def __init__(
        self, directory: IssuerDirectory, lifetime_ms: int | None = None, endpoints: Sequence[Endpoint] = ()
    ) -> None:
        self.directory = directory
        self.settings = directory.settings()
        self._lifetime_ms = lifetime_ms or self.settings.lifetime_ms
        self.workloads = Workloads(directory, self._lifetime_ms)
        self._endpoints = endpoints
        self._membership: MembershipKeeper | None = None
        interval_seconds = min(self._lifetime_ms / 1000 / CERTIFICATE_BURST, MAX_CERTIFICATE_INTERVAL_SECONDS)
        self._certificates = RateLimiter(1 / interval_seconds, CERTIFICATE_BURST)
        self._applications = RateLimiter(APPLICATIONS_PER_SECOND, APPLICATION_BURST)

    def membership(self, genesis: Genesis) -> MembershipKeeper:
        """Return the membership of the founded cluster."""
        if self._membership is None:
            self._membership = MembershipKeeper(self.directory, genesis, self._endpoints)
        return self._membership

    def check_application(self, token: Token, raw_request: bytes) -> JoinRequest:
        """Authenticate a host that applies with a token, and return its join request.

        The request counts toward the name's rate limit only if the host may use the token. Otherwise the thief of a
        used token could lock its holder out.

        Raises:
            OperatorError: The token or the request is refused.
            IssuerUnavailableError: The host sends too many requests.
        """
        with self.directory.registry() as registry:
            record, grant = _look_up(registry, token)
        request = self._read_request(token, raw_request)
        _require_usable(record, grant, request)
        _charge(self._applications, token.name)
        return request

    async def join(self, token: Token, request: JoinRequest) -> Admission | Pending:
        """Bind a token to the key in a request from `check_application`, and admit the host once the cluster exists.

        Raises:
            OperatorError: Another host has just used the token, or the request conflicts with a member.
            IssuerUnavailableError: The host has to try again later.
        """
        genesis = self.directory.genesis()
        if genesis is not None:
            await self._refresh_membership(genesis, request)
        record = await asyncio.to_thread(self._bind, token, request, was_founded=genesis is not None)
        missing = await asyncio.to_thread(founding.complete, self.directory, self.settings.charter)
        if missing:
            return Pending(f"Waiting for these founders to join: {', '.join(missing)}")
        if record is None or genesis is None:
            return Pending("")  # The cluster has just been founded.
        return await self._admit(genesis, record, request)

    async def join_pod(self, pod: Pod, token: Token, raw_request: bytes) -> Admission:
        """Admit a pod that `Workloads.authenticate` has returned.

        The membership is not refreshed, so that starting many pods does not use up the issuer's quota at the nodes.

        Raises:
            OperatorError: The token or the request does not match the workload.
            IssuerUnavailableError: The pod has to try again later.
        """
        if (token.role, token.agents) != (pod.record.role, pod.record.agents):
            raise TokenMismatchError(
                f"The join token has another role or other agents than {token.name} has now. Use the newest token."
            )
        certificate = await self.workloads.certify(pod, self._read_request(token, raw_request).tls_request)
        return Admission(pod.genesis.raw.decode(), certificate, self.membership(pod.genesis).epochs.text.decode())

    def _read_request(self, token: Token, raw_request: bytes) -> JoinRequest:
        request = parse_request(raw_request)
        if (request.role, request.name) != (token.role, token.name):
            raise TokenMismatchError(
                f"The token is for {token.role.value} {token.name}, but the request is for {request.role.value} "
                f"{request.name}. The token was not used."
            )
        invitation = self.settings.charter.invitation
        ca_fingerprint = pki.fingerprint(invitation.ca_certificate.encode()).hex()
        if (request.nonce, request.ca_fingerprint) != (invitation.nonce, ca_fingerprint):
            raise TokenMismatchError(
                f"The join request of {request.name} is for another cluster. The token was not used."
            )
        return request

    async def _refresh_membership(self, genesis: Genesis, request: JoinRequest) -> None:
        """Update the membership. Only a host that needs a proposal depends on the cluster's availability."""
        membership = self.membership(genesis)
        if request.role in SIGNING_ROLES and not is_member(membership.epochs.latest, request):
            await membership.refresh()
        elif not is_member(genesis.epoch, request):  # The nodes cannot start before the founders have joined.
            with suppress(IssuerUnavailableError):
                await membership.refresh()

    def _bind(self, token: Token, request: JoinRequest, *, was_founded: bool) -> NameRecord | None:
        """Make the host the holder of the token's name, and return the new record, or None if the host must retry."""
        with self.directory.registry(writes=True) as registry:
            record, grant = _look_up(registry, token)
            _require_usable(record, grant, request)
            genesis = self.directory.genesis()
            if was_founded != (genesis is not None):
                return None
            is_repeat = grant.is_used and record.request is not None and _has_same_key(record.request, request)
            if not is_repeat:  # A used token passes here only for a readmitted key, which replaces the lost one.
                grant = replace(grant, is_used=True, readmitted_key="", may_replace=grant.may_replace or grant.is_used)
            if request.role in SIGNING_ROLES:
                self._check_member(registry, genesis, request, grant)
            holder = record if is_repeat else self._next_holder(record, grant, genesis)
            bound = replace(holder, request=request)
            if bound != record:
                registry.put(bound)
        if not is_repeat:
            _log.info("%s %s used its token with the key %s", request.role.value, request.name, holder_key(request))
        return bound

    def _next_holder(self, record: NameRecord, grant: TokenRecord, genesis: Genesis | None) -> NameRecord:
        """Return the record of a name's next holder.

        If the previous holder is a member, it can still renew its TLS certificate until the voters replace it.
        """
        successor = NameRecord(record.name, record.role, grant, agents=grant.agents)
        if genesis is None:
            return successor
        epoch = self.membership(genesis).epochs.latest
        is_sitting = record.request is not None and is_member(epoch, record.request)
        return replace(successor, epoch=epoch.number, predecessor=record.request if is_sitting else record.predecessor)

    def _check_member(
        self, registry: Registry, genesis: Genesis | None, request: JoinRequest, grant: TokenRecord
    ) -> None:
        """Raise `JoinConflictError` unless a node or an executor can become a member as it requests."""
        charter = self.settings.charter
        try:
            if genesis is not None:
                self._check_change(genesis, request, grant)
            elif request.name in charter.founders:
                founding.draft_genesis(charter, founding.founder_requests(registry, charter) | {request.name: request})
        except (ChangeError, EpochError, GenesisError) as error:
            raise JoinConflictError(
                f"{request.name} cannot join: {error.__cause__ or error}. Correct this, and use the same token again."
            ) from error

    def _check_change(self, genesis: Genesis, request: JoinRequest, grant: TokenRecord) -> None:
        epoch = self.membership(genesis).epochs.latest
        change = next_change(epoch, request)
        if change is None:
            return
        if member_named(epoch, request.name) is not None and not grant.may_replace:
            raise JoinConflictError(
                f"{request.name} is a member of the cluster with another key. Join from the member's own directory. "
                f"To replace its key, run on the issuer's host: {token_command(request.role, request.name, ())} "
                "--replace"
            )
        apply_change(epoch, change, genesis.nonce)

    async def _admit(self, genesis: Genesis, record: NameRecord, request: JoinRequest) -> Admission | Pending:
        membership = self.membership(genesis)
        change = next_change(membership.epochs.latest, request) if request.role in SIGNING_ROLES else None
        since_join = (epoch for epoch in membership.epochs.epochs if epoch.number >= record.epoch)
        if change is not None and any(is_member(epoch, request) for epoch in since_join):
            raise JoinConflictError(
                f"The voters have removed or replaced this key of {request.name}. For another proposal, run on the "
                f"issuer's host: {token_command(request.role, request.name, ())} --replace"
            )
        proposal_id = None if change is None else await self._propose(membership, record, change)
        if isinstance(change, Remove):
            return Pending(f"Waiting for the voters to approve {proposal_id}, which removes the old {request.name}")
        certificate = await self._certify(genesis, record, request.tls_request)
        return Admission(genesis.raw.decode(), certificate, membership.epochs.text.decode(), proposal_id)

    async def _propose(self, membership: MembershipKeeper, record: NameRecord, change: Approvable) -> str:
        proposal_id = await membership.propose(record, change)
        if proposal_id != record.proposal_id:
            _log.info("proposed %s for %s %s", proposal_id, record.role.value, record.name)
            await asyncio.to_thread(self._save_proposal, record, proposal_id)
        return proposal_id

    def _save_proposal(self, record: NameRecord, proposal_id: str) -> None:
        with self.directory.registry(writes=True) as registry:
            registry.put(replace(_current(registry, record), proposal_id=proposal_id))

    def check_renewal(self, request: RenewalRequest) -> NameRecord:
        """Authenticate a renewal request, and return the record of its name.

        For a member that is being replaced, the result has that member's join request and no grant.

        Raises:
            RenewalError: The name has no holder, or the request is not from the holder.
        """
        genesis = self.directory.genesis()
        with self.directory.registry() as registry:
            record = registry.get(request.name)
        if genesis is None or record is None or record.request is None:
            raise RenewalError(
                f"The issuer has no host named {request.name}: the name was removed, or it never joined this issuer. "
                "Create a token with acp admin issuer token, and run acp join --rejoin with it."
            )
        try:
            _authenticate(request, genesis, record, record.request)
        except RenewalError:
            if record.predecessor is None or not is_member(self.membership(genesis).epochs.latest, record.predecessor):
                raise
            _authenticate(request, genesis, record, record.predecessor)
            return replace(record, request=record.predecessor, grant=None)
        return record

    async def renew(self, record: NameRecord, request: RenewalRequest) -> RenewalResponse:
        """Return a new TLS certificate for a request that `check_renewal` has authenticated."""
        genesis = self.directory.genesis()
        assert genesis is not None  # noqa: S101  # `check_renewal` has checked it.
        if record.grant is not None:
            return RenewalResponse(await self._certify(genesis, record, request.tls_request))
        # The member that is being replaced has a separate quota, so that it cannot exhaust its successor's quota.
        _charge(self._certificates, f"The old key of {record.name}")
        # Renew even if the cluster is unavailable, because the cluster may have no quorum without this voter.
        with suppress(IssuerUnavailableError, TimeoutError):
            async with asyncio.timeout(PREDECESSOR_REFRESH_SECONDS):
                await self.membership(genesis).refresh()
        self.check_renewal(request)
        return RenewalResponse(await asyncio.to_thread(self._sign, genesis, record, request.tls_request.encode()))

    async def _certify(self, genesis: Genesis, record: NameRecord, tls_request: str) -> str:
        _charge(self._certificates, record.name)
        return await asyncio.to_thread(self._sign, genesis, record, tls_request.encode())

    def _sign(self, genesis: Genesis, record: NameRecord, tls_request: bytes) -> str:
        """Sign under the write lock, so that no certificate is issued after `acp admin issuer remove` has returned."""
        with self.directory.registry(writes=True) as registry:
            current = _current(registry, record)
            is_holder = current.request == record.request
            identity = Identity(genesis.cluster, current.role, current.name, current.agents)
            signing_key = b"" if record.request is None else record.request.public_key
            ca = self.directory.intermediate()
            certificate = ca.certify(tls_request, identity, self._lifetime_ms / DAY_MS, signing_key)
            expires = pki.expiry(certificate)
            if is_holder:
                registry.put(replace(current, certificate_expires_ms=int(expires.timestamp()) * 1000))
        _log.info("issued a TLS certificate to %s %s until %s", current.role.value, current.name, expires.isoformat())
        return certificate.decode("ascii")


def _look_up(registry: Registry, token: Token) -> tuple[NameRecord, TokenRecord]:
    """Return the records of a token's name and of the token itself, if the token is genuine and has not expired."""
    record = registry.by_token(token.lookup_key)
    if record is None or record.grant is None:
        raise TokenUnknownError(
            "The issuer does not know this token. A newer token has replaced it, or its name was removed. Use the "
            "newest token, or create one with acp admin issuer token."
        )
    grant = record.grant
    if not hmac.compare_digest(grant.digest, token.digest):
        raise TokenModifiedError("The token was edited after the issuer created it. Use the original token.")
    if not grant.is_used and time.time() * 1000 > grant.expires_ms:
        expired = dt.datetime.fromtimestamp(grant.expires_ms // 1000, dt.UTC)
        option = " --replace" if grant.may_replace else ""
        raise TokenExpiredError(
            f"The token for {record.name} expired on {expired:%Y-%m-%d %H:%M:%S} UTC. For a new token, run on the "
            f"issuer's host: {token_command(record.role, record.name, grant.agents)}{option}"
        )
    return record, grant


def _require_usable(record: NameRecord, grant: TokenRecord, request: JoinRequest) -> None:
    """Raise `TokenUsedError` if a token is bound to another key than the request's, and that key is not readmitted."""
    is_bound = grant.is_used or grant.readmitted_key
    if not is_bound or (record.request is not None and _has_same_key(record.request, request)):
        return
    if holder_key(request) != grant.readmitted_key:
        raise TokenUsedError(f"The token for {record.name} was already used with another key.")


def _authenticate(request: RenewalRequest, genesis: Genesis, record: NameRecord, holder: JoinRequest) -> None:
    authenticate(
        request,
        Identity(genesis.cluster, record.role, record.name, record.agents),
        signing_key=holder.public_key,
        tls_key_digest=holder_key(holder),
        now_ms=time.time_ns() // 1_000_000,
    )


def _has_same_key(first: JoinRequest, second: JoinRequest) -> bool:
    return holder_key(first) == holder_key(second)


def _current(registry: Registry, record: NameRecord) -> NameRecord:
    """Read a record again, and check that its name still has the same holder."""
    current = registry.get(record.name)
    if current is None or current.request is None or record.request is None:
        raise IssuerUnavailableError(f"{record.name} was removed during the request.")
    is_predecessor = record.grant is None and current.predecessor == record.request
    if not is_predecessor and not _has_same_key(current.request, record.request):
        raise IssuerUnavailableError(
            f"Another key took over the name {record.name} during the request, so this host got no TLS certificate. "
            "Check the name's key with acp admin issuer list. If this host should have the name, join with a new token."
        )
    return current


def _charge(limiter: RateLimiter, name: str) -> None:
    if not limiter.try_acquire(name, time.monotonic()):
        raise IssuerUnavailableError(f"{name} has sent too many requests. Try again in a minute.")
