"""How to reach one cluster: endpoints, credentials, and the genesis file that says what to trust.

Two ways in, which may be mixed (what is given explicitly wins):

* a cluster directory as `acp init` makes it: addresses and voter ids from ``genesis.json``, the certificate of a role
  from ``clients/<role>.crt`` and ``.key``, the authority from ``ca/ca.crt``;
* explicit endpoints, certificate, key and authority.

Everything that can be wrong locally is found here, before a connection is opened, because gRPC reports a refused
certificate only as a closed socket: files that are missing, a key that is readable by others or belongs to another
certificate, a certificate that expired or was issued by another cluster's authority.
"""

from __future__ import annotations

import datetime as dt
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final

from replication._util.addresses import is_address
from replication._util.escape import quoted
from replication._util.files import MAX_PEM_BYTES, read_file, read_private
from replication._util.names import is_voter_id
from replication.client.errors import ConnectionSettingsError, UnknownNodeError, UsageError
from replication.crypto.pki import check_certificate, require_key_pair
from replication.crypto.roles import CertificateError, CertificateExpiredError, Role
from replication.schema.genesis import Genesis, load_genesis

ROLES: Final = (Role.ADMIN, Role.OPERATOR, Role.VIEWER, Role.EXECUTOR, Role.ENFORCER)
"""Client roles, in the order in which a directory's certificates are chosen when no role is named."""


@dataclass(frozen=True, slots=True)
class Endpoint:
    """One node's address, ``host:port``, and the voter that the node there has to prove to be."""

    address: str
    voter_id: str

    def __str__(self) -> str:
        return f"{self.voter_id} at {self.address}"


@dataclass(frozen=True, slots=True)
class ClientConfig:
    """Everything needed to open connections to one cluster. The private key never shows in `repr`.

    `endpoints` are tried in order, and after them, if it `may_learn`, those of voters that came later.
    `certificate_name` says in messages where the certificate came from. With a `genesis`, decision certificates are
    verified as they are fetched.
    """

    endpoints: tuple[Endpoint, ...]
    certificate: bytes
    private_key: bytes = field(repr=False)
    authority: bytes
    genesis: Genesis | None = field(default=None, repr=False)
    certificate_name: str = "the client certificate"
    may_learn: bool = True

    def __post_init__(self) -> None:
        if not self.endpoints:
            raise UsageError("There is no endpoint to ask. Give --endpoint HOST:PORT or a cluster directory (--dir).")

    def check(self) -> None:
        """Refuse credentials that no node can accept: a certificate that is malformed, not valid now or not of this
        cluster, or whose key is another. Raises `CertificateError`.
        """
        cluster = None if self.genesis is None else self.genesis.cluster
        try:
            check_certificate(self.certificate, self.authority, dt.datetime.now(dt.UTC), cluster=cluster)
            require_key_pair(self.certificate, self.private_key)
        except CertificateError as error:
            named = type(error)(f"{self.certificate_name}: {error}")
            if isinstance(error, CertificateExpiredError) and (file := Path(self.certificate_name)).is_file():
                node_dir = file.parents[1] if file.parent.name in ("clients", "tls") else file.parent
                named.add_note(f"acp certs renew {quoted(node_dir)}")
            raise named from error

    def endpoint_of(self, voter_id: str) -> Endpoint:
        """The endpoint of a voter. Raises `UnknownNodeError` with the voters that are known."""
        for endpoint in self.endpoints:
            if endpoint.voter_id == voter_id:
                return endpoint
        known = ", ".join(endpoint.voter_id for endpoint in self.endpoints)
        raise UnknownNodeError(
            f"There is no voter {voter_id!r:.80} to ask. Known voters: {known}. Give the address of "
            "another with --endpoint ID=HOST:PORT."
        )

    def only(self, voter_id: str) -> ClientConfig:
        """The same cluster, but asking one voter and no other."""
        return replace(self, endpoints=(self.endpoint_of(voter_id),), may_learn=False)

    def single(self) -> Endpoint:
        """The only endpoint. Raises `UsageError` if there are several, so that no vote goes to an arbitrary voter."""
        if len(self.endpoints) > 1:
            names = ", ".join(endpoint.voter_id for endpoint in self.endpoints)
            raise UsageError(
                f"Whose vote is it? It could be that of {names}. Name one with --node ID, or with --node-dir on its host."
            )
        return self.endpoints[0]

    def starting_at(self, index: int) -> ClientConfig:
        """The same cluster with the endpoints rotated, to spread clients over nodes."""
        turn = index % len(self.endpoints)
        return replace(self, endpoints=self.endpoints[turn:] + self.endpoints[:turn])


def parse_endpoint(text: str) -> Endpoint:
    """``VOTER-ID=HOST:PORT``, with ``[...]`` around an IPv6 address. Raises `UsageError`."""
    voter_id, _, address = text.rpartition("=")
    if not is_voter_id(voter_id) or not is_address(address):
        raise UsageError(
            f"{text!r:.200} is not an endpoint. Write ID=HOST:PORT, such as node-1=127.0.0.1:7001: the node "
            "there has to prove that it is that voter. Only with a cluster directory, which knows the voters, "
            "may the ID be left out."
        )
    return Endpoint(address, voter_id)


def open_directory(directory: str | Path, role: str = "") -> ClientConfig:
    """The cluster whose directory `acp init` made, with the client certificate of `role`, or the one that is there."""
    return resolve(directory=directory, role=role)


def resolve(
    *,
    directory: str | Path | None = None,
    role: str = "",
    endpoints: Sequence[str] = (),
    certificate: str | Path | None = None,
    key: str | Path | None = None,
    authority: str | Path | None = None,
    genesis: str | Path | None = None,
) -> ClientConfig:
    """Work out the connection from a cluster directory, from explicit parts, or from both. Nothing is dialled.

    Raises:
        UsageError: too little is given, or something malformed.
        ConnectionSettingsError, OperatorError: a file is missing, unreadable or not what it should be.
    """
    if (certificate is None) != (key is None):
        raise UsageError("--cert and --key belong together. Give both, or neither.")
    if directory is not None:
        directory = Path(directory)
        genesis = genesis or _genesis_of(directory)
        authority = authority or directory / "ca" / "ca.crt"
        certificate = certificate or _of_role(directory / "clients", role)
        key = key or Path(certificate).with_suffix(".key")
    if certificate is None or key is None or authority is None or not (endpoints or genesis):
        given = {"--endpoint": endpoints or genesis, "--cert": certificate, "--key": key, "--ca": authority}
        raise UsageError(
            "No cluster is named. Give its directory (--dir DIR, or export ACP_DIR=DIR), the node directory of a node on this host "
            f"(--node-dir DIR), or what is missing of an address: {', '.join(name for name in given if not given[name])}."
        )
    known = None if genesis is None else load_genesis(genesis)
    return ClientConfig(
        endpoints=_endpoints(endpoints, known),
        certificate=_read(certificate, "--cert"),
        private_key=read_private(key),
        authority=_read(authority, "--ca"),
        genesis=known,
        certificate_name=str(certificate),
    )


def _genesis_of(directory: Path) -> Path:
    path = directory / "genesis.json"
    if not path.is_file():
        raise ConnectionSettingsError(
            f"{directory} is not a cluster directory: it has no genesis.json. Give the directory that acp init made."
            if directory.is_dir()
            else f"{directory} is not a cluster directory: it does not exist. Make one with: acp init {quoted(directory)}"
        )
    return path


def _of_role(clients: Path, role: str) -> Path:
    """The client certificate of this role in a cluster directory, or of the first role that is there."""
    if role and role not in ROLES:
        raise UsageError(f"{role!r:.80} is not a client role. Choose one of: {', '.join(ROLES)}.")
    found = [known for known in ROLES if (clients / f"{known}.crt").is_file()]
    if (role or None) not in (None, *found) or not found:
        wanted = f"{clients} has no certificate{f' for {role}' if role else ''}"
        raise ConnectionSettingsError(
            f"{wanted}, but for {', '.join(found)}. Leave --role out, or name one of these."
            if found
            else f"{wanted}. Give one with --cert and --key, or the node directory of a node on this host with --node-dir."
        )
    return clients / f"{role or found[0]}.crt"


def _endpoints(texts: Sequence[str], genesis: Genesis | None) -> tuple[Endpoint, ...]:
    voters = {} if genesis is None else {voter.address: voter.id for voter in genesis.epoch.voters}
    if not texts:
        return tuple(Endpoint(address, voter_id) for address, voter_id in voters.items())
    return tuple(parse_endpoint(f"{voters[text]}={text}" if text in voters else text) for text in texts)


def _read(path: str | Path, option: str) -> bytes:
    return read_file(path, MAX_PEM_BYTES, ConnectionSettingsError, f"Give another file with {option}.")
