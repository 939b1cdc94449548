"""The operations behind `acp admin issuer`. They work on the issuer's directory, whether or not the service runs.

The issuer gives hosts their TLS certificates, but must not hold the key of the root certificate authority (CA). Setting
it up therefore takes two steps: `delegate` uses the root CA to sign an intermediate CA, and `create` or `rotate` stores
that intermediate in the issuer's directory.

The other functions manage the names under which hosts may join. `draft_token` and `register_token` create the join
token for one host, `register_workload` admits the pods of a Kubernetes service account, and `remove` ends a name.
"""

from __future__ import annotations

import asyncio
import re
import secrets
import time
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from msgspec.structs import replace

from replication._util.addresses import is_address, split_address
from replication._util.codec import encode_pretty
from replication._util.files import write_file
from replication._util.grouping import group_by_key
from replication._util.names import is_voter_id
from replication._util.shell import shell_quote
from replication.admin.enrollment import enroll as enrollment
from replication.admin.enrollment.ca import fingerprints, is_ca_dir, load_ca, read_invitation, wrap_write_errors
from replication.admin.enrollment.join_request import Invitation
from replication.admin.errors import IssuerError
from replication.admin.issuer.directory import CLIENT_NAME, IssuerDirectory, IssuerSettings
from replication.admin.issuer.founding import draft_genesis
from replication.admin.issuer.kubernetes import fetch_keys
from replication.admin.issuer.messages import holder_key, is_member
from replication.admin.issuer.registry import NameRecord, Registry, TokenRecord, Workload, create_registry
from replication.admin.issuer.tokens import MAX_TOKEN_BYTES, SECRET_BYTES, Charter, Token, token_command
from replication.errors import CallerError, NotFoundError
from replication.protocol.crypto import pki
from replication.protocol.crypto.roles import SIGNING_ROLES, Role
from replication.protocol.schema.genesis import parse_genesis
from replication.protocol.schema.recovery import Predecessor
from replication.protocol.schema.voting_rules import ClusterRules
from replication.protocol.verify.genesis_file import EPOCHS_FILE, known_epochs, load_epochs

INTERMEDIATE_DAYS: Final = 5 * 365
"""The default lifetime of the issuer's intermediate CA, in days."""


@dataclass(frozen=True, slots=True)
class NewCluster:
    """The operator's description of a cluster to found.

    Attributes:
        name: The display name.
        voters: The names of the founding voters.
        executors: The names of the founding executors.
        rules: The voting rules.
        predecessor: What a successor cluster carries over, or None.
    """

    name: str
    voters: Sequence[str]
    executors: Sequence[str]
    rules: ClusterRules
    predecessor: Predecessor | None = None

    def charter(self, invitation: Invitation) -> Charter:
        """Return the charter, which is what the genesis file will contain apart from the founders' own details.

        `invitation` supplies the cluster's name, its nonce and its first CA certificate.
        """
        return Charter(
            invitation, tuple(sorted(self.voters)), tuple(sorted(self.executors)), self.rules, self.predecessor
        )


@dataclass(frozen=True, slots=True)
class IssuerPlan:
    """The operator's description of an issuer.

    Attributes:
        address: The HOST:PORT address at which hosts reach the issuer.
        lifetime_ms: The lifetime of the TLS certificates that the issuer signs.
        cluster: The cluster to found, or None if the cluster exists.
    """

    address: str
    lifetime_ms: int
    cluster: NewCluster | None

    def check(self) -> None:
        """Raise `ReplicationError` if the address, a name or the voting rules are invalid. This changes nothing."""
        if not is_address(self.address) or split_address(self.address)[0] in ("0.0.0.0", "::"):  # noqa: S104
            raise CallerError(
                f"Invalid --address {self.address!r:.200}. Specify the HOST:PORT at which hosts reach the issuer."
            )
        if self.cluster is None:
            return
        names = [*self.cluster.voters, *self.cluster.executors]
        for name in names:
            _check_name(name)
            if names.count(name) > 1:
                raise CallerError(f"The name {name} is given twice. Give each voter and executor its own name.")
        # Building a genesis file with a throwaway CA and throwaway keys runs all of its validation.
        invitation = Invitation(self.cluster.name, secrets.token_hex(32), pki.create_ca("draft")[0].decode())
        draft_genesis(self.cluster.charter(invitation), {})


@dataclass(frozen=True, slots=True)
class Delegation:
    """Everything that an issuer gets from the root CA. It does not contain the root key.

    Attributes:
        invitation: The cluster's name, nonce and first CA certificate.
        roots: The certificates of the trusted root CAs, in PEM format.
        certificate: The certificate of a new intermediate CA, in PEM format.
        key: The intermediate's private key, in PEM format.
        genesis: The genesis file in the CA directory, or empty bytes if it has none.
        holders: The role of each name to which the root CA has issued a TLS certificate.
        earlier: The key digests of the root CA's other intermediates that have not expired.
        epochs: The epochs beside the genesis file, without which the issuer would ask only the first voters.
    """

    invitation: Invitation
    roots: bytes
    certificate: bytes
    key: bytes = field(repr=False)
    genesis: bytes
    holders: Mapping[str, Role]
    earlier: tuple[str, ...]
    epochs: bytes


def _check_name(name: str) -> None:
    if not is_voter_id(name) or name.startswith((".", "-")):
        raise CallerError(
            f"Invalid name {name!r:.100}. Use 1 to 64 characters from A-Z a-z 0-9 . _ -, and do not start with . or -"
        )
    if name == CLIENT_NAME:
        raise CallerError(f"The name {name} is reserved for the issuer itself. Choose another name.")


def check_directories(directory: IssuerDirectory, ca_dir: Path) -> None:
    """Raise `ReplicationError` unless an issuer can be created in `directory` with the CA in `ca_dir`."""
    if ca_dir.resolve().is_relative_to(directory.path.resolve()):
        raise CallerError(
            f"--ca-dir {ca_dir} is inside --issuer-dir {directory.path}, where the service could read the root key. "
            "Choose separate directories."
        )
    _require_available(directory)


def _require_available(directory: IssuerDirectory) -> None:
    if not directory.registry_file.exists():  # The registry is created first, so it marks an interrupted attempt.
        enrollment.require_empty(directory.path)


def delegate(
    ca_dir: Path, cluster: NewCluster | None, days: float = INTERMEDIATE_DAYS, *, is_repeat: bool = False
) -> Delegation:
    """Create an intermediate CA in memory. For a new `cluster`, a missing root CA is created first.

    This function touches only the CA directory, where it logs the intermediate. With `is_repeat`, the caller only
    compares the result with an existing issuer and discards the key, so nothing is logged.

    Raises:
        OperatorError: `ca_dir` is not a CA directory, and cannot become one.
    """
    if not is_ca_dir(ca_dir):
        if cluster is None:
            raise IssuerError(
                f"{ca_dir} is not a CA directory: it has no ca/ca.key. Check --ca-dir. To found a new cluster, run "
                "acp admin issuer create with --voter NAME for each voter."
            )
        enrollment.create_root_ca(ca_dir, cluster.name)
    ca = load_ca(ca_dir)
    invitation, genesis = read_invitation(ca_dir)
    certificate, key = pki.create_intermediate(ca.certificates, ca.key, f"{invitation.name} issuer", days)
    raw_genesis = b"" if genesis is None else genesis.raw
    epochs = b"" if genesis is None else known_epochs(genesis).text
    earlier = tuple(ca.intermediates())
    if not is_repeat:
        ca.log_intermediate(certificate)
    return Delegation(invitation, ca.certificates, certificate, key, raw_genesis, ca.holders(), earlier, epochs)


def create(directory: IssuerDirectory, plan: IssuerPlan, delegation: Delegation | None) -> bool:
    """Create an issuer for a plan that has passed `IssuerPlan.check`, and return whether the issuer is new.

    This function touches only the issuer's directory. If the issuer exists with the same settings, nothing changes, and
    `delegation` may be None.

    Raises:
        OperatorError: The directory is unusable, the CA does not suit the plan, or the issuer has other settings.
    """
    if directory.settings_file.exists() or delegation is None:
        _require_same(directory, plan, delegation)
        return False
    _require_available(directory)
    charter = _charter(plan, delegation)
    with wrap_write_errors(directory.path):
        directory.path.mkdir(mode=0o700, parents=True, exist_ok=True)
        directory.path.chmod(0o700)  # The directory may have existed with a wider mode.
        create_registry(directory.registry_file)
        for file in (directory.roots_file, directory.server_file, directory.client.tls_key):
            file.parent.mkdir(mode=0o700, exist_ok=True)
    with directory.registry(writes=True) as registry:
        _install(directory, delegation)
        if delegation.genesis:
            write_file(directory.path / EPOCHS_FILE, delegation.epochs)
            write_file(directory.genesis_file, delegation.genesis)
        for name, role in delegation.holders.items():
            registry.put(NameRecord(name, role, is_offline=True))
    write_file(directory.settings_file, encode_pretty(IssuerSettings(plan.address, plan.lifetime_ms, charter)))
    return True


def _charter(plan: IssuerPlan, delegation: Delegation) -> Charter:
    if plan.cluster is None:
        if not delegation.genesis:
            raise IssuerError(
                "The CA directory has no genesis.json. To found a cluster, name each voter with --voter NAME. If the "
                "cluster exists, copy genesis.json and epochs.json from one of its nodes to the CA directory."
            )
        return Charter.of(parse_genesis(delegation.genesis))
    if delegation.genesis:
        raise IssuerError(
            "The CA directory already has a cluster. To add an issuer to that cluster, omit --voter. To found another "
            "cluster, choose another --ca-dir."
        )
    if delegation.invitation.name != plan.cluster.name:
        raise IssuerError(f"The CA is for the cluster {delegation.invitation.name}. Pass that name with --name.")
    return plan.cluster.charter(delegation.invitation)


def _require_same(directory: IssuerDirectory, plan: IssuerPlan, delegation: Delegation | None) -> None:
    settings = directory.settings()
    charter = settings.charter
    cluster = plan.cluster
    is_same = {
        f"--address {settings.address}": plan.address == settings.address,
        f"--lifetime {settings.lifetime_ms // 1000}s": plan.lifetime_ms == settings.lifetime_ms,
        f"--name {charter.invitation.name}": cluster is None or cluster.name == charter.invitation.name,
        "other founders or voting rules": cluster is None or cluster.charter(charter.invitation) == charter,
        "another CA": delegation is None or delegation.invitation == charter.invitation,
    }
    if differences := [setting for setting, matches in is_same.items() if not matches]:
        raise IssuerError(
            f"{directory.path} already has an issuer, which was created with {' and '.join(differences)}. Repeat the "
            "original options, or choose another directory. Nothing was changed."
        )


def _install(directory: IssuerDirectory, delegation: Delegation) -> None:
    write_file(directory.roots_file, delegation.roots)
    directory.save_intermediate(delegation.certificate, delegation.key)


def rotate(directory: IssuerDirectory, delegation: Delegation) -> bytes:
    """Replace the issuer's intermediate and root CAs, and return the old intermediate's certificate.

    Raises:
        IssuerError: The delegation is from the CA of another cluster.
    """
    if delegation.invitation != directory.settings().charter.invitation:
        raise IssuerError(f"The CA belongs to another cluster than {directory.path}. Check --ca-dir.")
    with directory.registry(writes=True):
        previous = directory.intermediate().certificates
        _install(directory, delegation)
    return previous


def founders_without_token(directory: IssuerDirectory) -> dict[str, Role]:
    """Return the roles of the founders that have never had a token, by name, or nothing if the cluster exists."""
    founders = directory.settings().charter.founders if directory.genesis() is None else {}
    with directory.registry() as registry:
        return {name: role for name, role in founders.items() if registry.get(name) is None}


def draft_token(directory: IssuerDirectory, role: Role, name: str, agents: Sequence[str], expires_ms: int) -> Token:
    """Return a new token that expires after `expires_ms`. It is not valid until `register_token` has recorded it.

    Raises:
        CallerError: The name or the agents are invalid.
    """
    settings = directory.settings()
    _check_name(name)
    if (role is Role.ENFORCER) != bool(agents):
        raise CallerError(
            "--agent NAME is required for the enforcer role and not allowed for other roles. It names the agents for "
            "which the enforcer may request permits."
        )
    genesis = directory.genesis()
    token = Token(
        address=settings.address,
        authorities=tuple(map(bytes.fromhex, fingerprints(directory.roots()))),
        secret=secrets.token_bytes(SECRET_BYTES),
        role=role,
        name=name,
        agents=tuple(dict.fromkeys(agents)),
        expires_ms=time.time_ns() // 1_000_000 + expires_ms,
        cluster=b"" if genesis is None else bytes.fromhex(genesis.cluster),
        charter=settings.charter.digest if genesis is None else b"",
    )
    if len(token.text) > MAX_TOKEN_BYTES:
        raise CallerError(f"{len(agents)} agents do not fit in one token. Name a common parent with --agent instead.")
    return token


def register_token(
    directory: IssuerDirectory, token: Token, *, may_replace: bool = False, is_for_holder: bool = False
) -> None:
    """Make a join token valid, and invalidate any earlier token for the same name.

    If a host already has that name, the host keeps it until another host joins with the new token. With
    `is_for_holder`, the token for such a name works only with the key that already has the name.

    Raises:
        IssuerError: The name has another role, or has a holder and neither option applies.
    """
    founders = directory.settings().charter.founders
    with directory.registry(writes=True) as registry:
        record = registry.get(token.name) or NameRecord(token.name, token.role)
        role = founders.get(token.name, record.role) if directory.genesis() is None else record.role
        if role is not token.role:
            raise IssuerError(f"The name {token.name} has the role {role.value}. Choose another name.")
        # The cluster knows the key of a voter or an executor from `acp init`, so a token cannot displace that key.
        is_held = record.request or record.workload or (record.is_offline and role not in SIGNING_ROLES)
        key = holder_key(record.request) if is_for_holder and record.request else ""
        if is_held and not (may_replace or key):
            raise IssuerError(
                f"The name {token.name} is in use. Choose another name. To give this name to the next host that "
                f"joins, run: {token_command(role, token.name, token.agents)} --replace"
            )
        if directory.genesis() is None and not key:  # The genesis file must not get a key that is being replaced.
            record = NameRecord(token.name, token.role)
        grant = TokenRecord(
            token.lookup_key, token.digest, token.expires_ms, token.agents, may_replace, readmitted_key=key
        )
        registry.put(replace(record, grant=grant))


def register_workload(
    directory: IssuerDirectory, draft: Token, workload: Workload, *, may_replace: bool = False
) -> Token:
    """Give the name and the agents of a token from `draft_token` to the pods of a workload, and return their token.

    The token has no secret. A repeated call returns the same token until the root CAs change.

    Raises:
        CallerError: The role is not enforcer, or the service account is malformed.
        IssuerError: The cluster is not founded, or the name has another role, or is in use without `may_replace`.
        IssuerUnavailableError: The keys of the Kubernetes cluster cannot be read.
    """
    if draft.role is not Role.ENFORCER:
        raise CallerError(f"A service account cannot get the role {draft.role.value}. Use the role enforcer.")
    if not re.fullmatch(r"[a-z0-9-]{1,63}/[a-z0-9.-]{1,253}", workload.service_account):
        raise CallerError(f"Invalid --service-account {workload.service_account!r:.100}. Use NAMESPACE/NAME.")
    if not draft.cluster:
        raise IssuerError("The cluster does not exist yet. Repeat the command when all founders have joined.")
    asyncio.run(fetch_keys(workload.oidc_url))  # A wrong URL must fail here, and not in every pod.
    record = NameRecord(draft.name, draft.role, agents=draft.agents, workload=workload)
    with directory.registry(writes=True) as registry:
        current = registry.get(draft.name) or record
        if current.role is not record.role:
            raise IssuerError(f"The name {draft.name} has the role {current.role.value}. Choose another name.")
        if current != record and not may_replace:
            raise IssuerError(
                f"The name {draft.name} is in use. Choose another name. To take it from its holder now, add --replace."
            )
        registry.put(record)
    return replace(draft, secret=b"", expires_ms=0)


def readmit(directory: IssuerDirectory, name: str, key: str) -> NameRecord:
    """Allow the key with the digest `key` to use the used token of `name`, and return the name's record.

    Raises:
        CallerError: The name is unknown.
        IssuerError: The name has no used token.
    """
    directory.settings()
    with directory.registry(writes=True) as registry:
        record = _require_record(directory, registry, name)
        if record.grant is None or record.request is None or not record.grant.is_used:
            raise IssuerError(
                f"{name} has no used token, so there is nothing to readmit. Join with its newest token, or run: "
                f"{token_command(record.role, name, record.agents)} --replace"
            )
        readmitted_key = "" if key == holder_key(record.request) else key  # The command may be a repeat.
        registry.put(replace(record, grant=replace(record.grant, readmitted_key=readmitted_key)))
    return record


def remove(directory: IssuerDirectory, name: str) -> NameRecord:
    """Delete the record of a name, which ends its renewals and invalidates its token, and return that record.

    Raises:
        CallerError: The name is unknown.
    """
    directory.settings()
    with directory.registry(writes=True) as registry:
        record = _require_record(directory, registry, name)
        registry.delete(name)
    return record


def certificates_of(directory: IssuerDirectory, name: str) -> list[str]:
    """Return the fingerprints of the unexpired TLS certificates that the issuer has signed for a name."""
    return [digest for digest, holder, _ in directory.intermediate().unexpired() if holder == name]


def superseded_certificates(directory: IssuerDirectory) -> dict[str, list[str]]:
    """Return the fingerprints of the unexpired certificates of removed names and replaced signing keys, by name."""
    with directory.registry() as registry:
        records = registry.records()
        issued = directory.intermediate().unexpired()
    keys = {(record.name, record.request.public_key) for record in records if record.request is not None}
    # A member that is being replaced is not superseded yet, because the voters may reject the replacement.
    if (genesis := directory.genesis()) is not None:
        epoch = load_epochs(directory.path, genesis).latest
        sitting = (record.predecessor for record in records if record.predecessor is not None)
        keys |= {(request.name, request.public_key) for request in sitting if is_member(epoch, request)}
    return group_by_key(
        (name, digest)
        for digest, name, signing_key in issued
        if name != CLIENT_NAME and (name, signing_key) not in keys
    )


def _require_record(directory: IssuerDirectory, registry: Registry, name: str) -> NameRecord:
    record = registry.get(name) if is_voter_id(name) else None
    if record is None:
        raise NotFoundError(
            f"The issuer has no record of {name!r:.100}. To see the names, run: acp admin issuer list --issuer-dir "
            f"{shell_quote(directory.path)}"
        )
    return record
