"""Enrollment on disk: each host makes its own keys, and only public files are exchanged (`identity.enrollment`).

    AUTHORITY/ca/ca.crt, ca.key (0600)      the authority for transport certificates (see `authorities`)
    AUTHORITY/ca/issued.txt                 each certificate that it issued: its SHA-256, and whose it is
    AUTHORITY/invitation.json               goes to every host
    AUTHORITY/genesis.json, clients/        once there is a cluster: a cluster directory for `acp --dir`
    AUTHORITY/bundles/NAME.bundle.json      goes back to the host NAME

    NODE_DIR/keys/signing.pem, tls/ca.crt       made or noted when the host makes its request
    NODE_DIR/NAME.join.json                     the request, goes to the authority; it stays, for renewals
    NODE_DIR/tls/node.key.next                  the private key that the request is about, until its certificate
                                            is here; a running node keeps its pair until both are replaced

An executor has ``signing.pem``, ``executor.key``, ``executor.crt`` and ``ca.crt`` in its directory. Any other
client has ``clients/ROLE.key``, ``ROLE.crt`` and ``ca/ca.crt`` in its directory instead, as in a cluster directory,
so that `acp --dir NODE_DIR` finds them.

The signer states the role to grant, and a request for another role is refused. So is a request for a name in use,
unless it is signed with that name's voter key or the signer allows a new key: permissions are granted by name.

Every step checks all that it is given before it writes anything, and can be done again after a crash.
"""

from __future__ import annotations

import datetime as dt
import re
import secrets
import shutil
import time
from collections.abc import Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

from replication._util.addresses import is_loopback, split_address
from replication._util.codec import to_file
from replication._util.escape import quoted
from replication._util.files import read_private, write_file, write_private
from replication.admin.addresses import wildcard
from replication.admin.ca import Authority, files_of, first_expiry, load_authority, parsed, read, renew_clients, writing
from replication.admin.enrollment_files import (
    SIGNERS,
    Bundle,
    EnrollmentError,
    Invitation,
    JoinRequest,
    make_request,
    parse_bundle,
    parse_invitation,
    parse_request,
)
from replication.crypto.keys import SigningKey
from replication.crypto.pki import (
    LEAF_DAYS,
    authority_of,
    check_authorities,
    check_certificate,
    create_authority,
    fingerprint,
    identity_from_certificate,
    require_key_pair,
)
from replication.crypto.roles import CertificateForeignError, Identity, Role
from replication.errors import naming
from replication.node.config import MonitoringSettings, NodeConfig, read_config, write_config
from replication.node.directory import NodeDirectory
from replication.policy.engine import load_cel_policy
from replication.policy.settings import PolicySettings
from replication.schema.epochs import ExecutorIdentity, Voter
from replication.schema.genesis import Founders, Genesis, build_genesis, load_genesis, parse_genesis
from replication.schema.voting_rules import Rules
from replication.storage.database import Store

DEFAULT_RULES: Final = Rules(max_active_proposals=10_000)
"""The voting library's rules, but with room for many clients at once."""


BY_HAND: Final = PolicySettings()


@dataclass(frozen=True, slots=True)
class Enrolled:
    """The result of `finish`: whether the genesis file lists the voter, and whether this was a renewal."""

    identity: Identity
    is_voter: bool
    renewed: bool


def require_empty(directory: Path) -> None:
    """Raise EnrollmentError unless a directory is missing or empty."""
    with writing(directory):
        is_empty = not directory.exists() or (directory.is_dir() and not any(directory.iterdir()))
    if not is_empty:
        raise EnrollmentError(f"{directory} exists and is not an empty directory. Choose another; nothing was changed.")


def invite(directory: Path, name: str) -> Path:
    """Create a new cluster's authority in `directory` and return the invitation's path. Raises OperatorError if the
    directory is not empty or not writable.
    """
    require_empty(directory)
    with writing(directory):
        certificate, key = create_authority(f"{name} authority")
        raw = to_file(Invitation(name, secrets.token_hex(32), certificate.decode("ascii")))
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        (directory / "ca").mkdir(mode=0o700)
        write_private(directory / "ca" / "ca.key", key)
        (directory / "ca" / "ca.crt").write_bytes(certificate)
        (directory / "invitation.json").write_bytes(raw)
    return directory / "invitation.json"


def request(node_dir: Path, invitation_file: Path, role: Role, name: str, address: str = "") -> Path:
    """Make the keys of `name` in the new directory `node_dir`; the path of the request to send to the authority.

    `invitation_file` may be the genesis file of a cluster that exists; then no other is accepted later. Only a node has
    an address. Raises OperatorError: the directory exists, the invitation cannot be used, or the name or address is none.
    """
    require_empty(node_dir)
    if (role is Role.NODE) != bool(address):
        raise EnrollmentError("A node needs an address (--address HOST:PORT), and nobody else has one.")
    invitation, genesis = parsed(invitation_file, parse_invitation)
    key = SigningKey.generate() if role in SIGNERS else None
    made, tls_key = make_request(invitation, role, name, address, key)
    files = files_of(node_dir, role)
    with writing(node_dir):
        node_dir.parent.mkdir(parents=True, exist_ok=True)
        for directory in (node_dir, files.signing_key.parent, files.tls_key.parent, files.authorities.parent):
            directory.mkdir(mode=0o700, exist_ok=True)
        node_dir.chmod(0o700)  # it may have been there, and empty
        if key is not None:
            key.save(files.signing_key)
        files.authorities.write_bytes(invitation.authority.encode())
        if genesis is not None:
            (node_dir / "genesis.json").write_bytes(genesis.raw)
        return _ask(node_dir, role, name, made, tls_key)


def renew(node_dir: Path) -> Path:
    """Make a new transport key for the finished node or client of `node_dir`; the path of its request.

    The node goes on with the old key and certificate until `finish` replaces both. Raises OperatorError: `node_dir` is none
    that is finished.
    """
    genesis = load_genesis(node_dir / "genesis.json")
    asked = _asked(node_dir)
    key = SigningKey.load(files_of(node_dir, asked.role).signing_key) if asked.role in SIGNERS else None
    made, tls_key = make_request(Invitation.to(genesis), asked.role, asked.name, asked.address, key)
    with writing(node_dir):
        return _ask(node_dir, asked.role, asked.name, made, tls_key)


def _ask(node_dir: Path, role: Role, name: str, made: bytes, tls_key: bytes) -> Path:
    """Keep a transport key until its certificate comes, and write the request."""
    write_private(files_of(node_dir, role).next_key, tls_key)
    file = node_dir / f"{name}.join.json"
    write_file(file, made)
    return file


def _asked(node_dir: Path) -> JoinRequest:
    """The request that was last made here."""
    files = sorted(node_dir.glob("*.join.json"))
    if len(files) > 1:
        raise EnrollmentError(f"{node_dir} has several requests ({files[0].name}, …). Leave the one that counts.")
    if not files:
        raise EnrollmentError(f"{node_dir} has no request to join. Make one with: acp enroll key {quoted(node_dir)} …")
    return read_request(files[0])


def read_request(file: Path) -> JoinRequest:
    """Read and verify a join request. Raises EnrollmentError with the file's path."""
    return parsed(file, parse_request)


def found(
    directory: Path,
    nodes: Sequence[Path],
    executors: Sequence[Path] = (),
    rules: Rules = DEFAULT_RULES,
    clients: Sequence[Role] = (Role.ADMIN,),
) -> Genesis:
    """Found the cluster: the genesis file of all nodes and executors, by their requests, and a bundle for each.

    The voters stand in the order of their names (node-2 before node-10). The directory gets certificates of its own for
    `clients`. Raises OperatorError: there is a cluster already, a request is not good, or two clash.
    """
    authority = load_authority(directory)
    if (directory / "genesis.json").exists():
        raise EnrollmentError(
            f"{directory / 'genesis.json'} exists: the cluster is founded. For a later voter, sign its "
            "request with `acp enroll sign`, and propose it with `acp voters add`."
        )
    invitation, _ = parsed(directory / "invitation.json", parse_invitation)
    voters, others = (
        sorted((_granted(file, role, invitation) for file in files), key=lambda item: _natural(item.name))
        for role, files in ((Role.NODE, nodes), (Role.EXECUTOR, executors))
    )
    founders = Founders(
        name=invitation.name,
        created_ms=time.time_ns() // 1_000_000,
        nonce=invitation.nonce,
        voters=tuple(Voter(item.name, item.public_key, item.possession, address=item.address) for item in voters),
        rules=rules,
        ca_certificate=invitation.authority,
        executors=tuple(ExecutorIdentity(item.name, item.public_key, item.possession) for item in others),
    )
    genesis = parse_genesis(build_genesis(founders))
    with writing(directory):
        for item in (*voters, *others):
            _bundle(genesis, authority, item, LEAF_DAYS)
        authority.issue_clients(genesis, clients)
        write_file(directory / "genesis.json", genesis.raw)  # last: until it is there, this can be done again
    return genesis


def sign(
    directory: Path,
    file: Path,
    role: Role,
    *,
    days: float = LEAF_DAYS,
    new_key: bool = False,
    agents: Sequence[str] = (),
) -> tuple[JoinRequest, Path]:
    """Certify a request for the cluster of `directory`, in this role and no other: of a later voter, a client, or a
    renewal; the request, and the path of its bundle.

    With `new_key`, a name that somebody has may come with another key: its node is being replaced, or a client, whose
    requests are not signed, renews its certificate. Raises OperatorError: there is no cluster yet, or the request is
    not good.
    """
    authority = load_authority(directory)
    genesis = load_genesis(directory / "genesis.json")
    item = _granted(file, role, Invitation.to(genesis))
    if (role is Role.ENFORCER) != bool(agents):
        raise EnrollmentError(
            "An enforcer needs the agents for which it may ask (--agent NAME), and nobody else has any."
        )
    holder = authority.holder(item.name)
    if holder is not None and not (new_key or (item.public_key and item.public_key == holder)):
        raise EnrollmentError(
            f"{file}: somebody has a certificate as {item.name} already, and this request is not signed with "
            "their key. If it comes from them all the same (compare its digest with that on their host), or "
            "their node is being replaced, add --new-key; otherwise somebody else wants their name."
        )
    with writing(directory):
        return item, _bundle(genesis, authority, item, days, agents)


def _bundle(genesis: Genesis, authority: Authority, item: JoinRequest, days: float, agents: Sequence[str] = ()) -> Path:
    identity = Identity(genesis.cluster, item.role, item.name, tuple(agents))
    certificate = authority.certify(item.tls_request.encode(), identity, days, item.public_key)
    directory = authority.directory / "bundles"
    directory.mkdir(mode=0o700, exist_ok=True)
    target = directory / f"{item.name}.bundle.json"
    target.write_bytes(to_file(Bundle(genesis.raw.decode(), certificate.decode("ascii"))))
    return target


def _granted(file: Path, role: Role, invitation: Invitation) -> JoinRequest:
    """Read a request. Raises EnrollmentError unless it answers `invitation` and asks for `role`."""
    item = read_request(file)
    if item.nonce != invitation.nonce:
        raise EnrollmentError(
            f"{file} was made with another cluster's invitation. Make it again with that of this one."
        )
    if item.authority != fingerprint(invitation.authority.encode()).hex():
        raise EnrollmentError(
            f"{file}: {item.name} was invited by another authority: somebody has changed the invitation on "
            "its way. Bring the true one to its host, and have it make new keys."
        )
    if item.role is not role:
        raise EnrollmentError(
            f"{file}: {item.name} asks for the role {item.role.value}, not {role.value}. Nothing was signed. "
            "Ask whose request it is before you grant that."
        )
    return item


def renew_by(directory: Path, node_dir: Path, *, days: float = LEAF_DAYS) -> Enrolled:
    """All three steps of a renewal, where the authority's directory is on the same machine as `node_dir`.

    Nobody reads the request here. So the node directory gets what its certificate says already, and no more, if it has the
    private key to it. Raises OperatorError: as `renew`, `sign` and `finish`; or the authority has not issued such a
    certificate.
    """
    asked = _asked(node_dir)
    files = files_of(node_dir, asked.role)
    with naming(files.certificate, EnrollmentError):
        certificate = read(files.certificate)
        require_key_pair(certificate, read_private(files.tls_key))
        authority_of(certificate, load_authority(directory).certificates)
        known = identity_from_certificate(certificate)
        if (known.role, known.name) != (asked.role, asked.name):
            raise EnrollmentError(
                f"it is that of {known.role.value} {known.name}, but the node directory asks to be {asked.role.value} "
                f"{asked.name}. Have its request signed by hand: acp enroll sign"
            )
    return finish(
        node_dir, sign(directory, renew(node_dir), asked.role, days=days, new_key=True, agents=known.agents)[1]
    )


def renew_ending(directory: Path, node_dirs: Sequence[Path], within_days: float = 30.0) -> list[Path]:
    """Renew a local cluster's node and client certificates that expire within `within_days`; return the directories
    changed. Raises as `renew_by`.
    """
    last = dt.datetime.now(dt.UTC) + dt.timedelta(days=within_days)
    due = [node_dir for node_dir in (*node_dirs, directory) if first_expiry(node_dir) < last]
    for node_dir in due:
        if node_dir == directory:
            renew_clients(directory, LEAF_DAYS)
        else:
            renew_by(directory, node_dir)
    return due


def finish(
    node_dir: Path,
    file: Path,
    policy: PolicySettings = BY_HAND,
    *,
    metrics: str | None = None,
    may_vote: Sequence[str] | None = None,
) -> Enrolled:
    """Put a bundle into the node directory that asked for it. The first time this completes the node directory (and makes the record);
    later it replaces the transport key and certificate, and a running node takes both up.

    A new node decides by `policy`, whose file is copied into the node directory. From its next start on a node serves metrics at
    `metrics`, HOST:PORT, and votes as those say who are on its host or have a client certificate with one of the names
    in `may_vote`. What is None stays as it is; a new node serves none, and has no names. Raises OperatorError: the
    bundle is not for this node directory and its request, or not good.
    """
    asked = _asked(node_dir)
    files = files_of(node_dir, asked.role)
    genesis_file = node_dir / "genesis.json"
    paths = NodeDirectory(node_dir)
    genesis, certificate = parsed(file, parse_bundle)
    key = files.next_key if files.next_key.exists() else files.tls_key
    with naming(file, EnrollmentError):
        identity = _require_answer(node_dir, asked, genesis, certificate)
        require_key_pair(certificate, read_private(key))
    if genesis_file.exists() and load_genesis(genesis_file).raw != genesis.raw:
        raise EnrollmentError(f"{file} is of another cluster than {node_dir}. Nothing was changed.")
    # A voter's name with another key is a replacement, and only the record can make that a voter.
    is_voter = asked.role is Role.NODE and genesis.epoch.key(asked.name) == asked.public_key
    settings: dict[str, Any] = {} if metrics is None else {"monitoring": MonitoringSettings(metrics)}
    if may_vote is not None:
        settings["may_vote"] = tuple(may_vote)
    if settings and asked.role is not Role.NODE:
        raise EnrollmentError(
            f"{node_dir} is no node directory of a node: only nodes vote and serve metrics. Nothing was changed."
        )
    is_new = not paths.config.exists()
    renewed = files.certificate.exists()
    if asked.role is Role.NODE:
        config = _new_config(paths, asked, policy, joins=not is_voter) if is_new else read_config(paths.config)
        config = replace(config, **settings)
    with writing(node_dir):
        key.replace(files.tls_key)
        write_file(files.certificate, certificate)
        if not genesis_file.exists():
            write_file(genesis_file, genesis.raw)
        if asked.role is Role.NODE and is_new:
            if policy.file is not None:
                shutil.copyfile(policy.file, paths.policy)
            paths.data.mkdir(mode=0o700, exist_ok=True)
            paths.ledger.unlink(missing_ok=True)  # left by an interrupted attempt; no node ran on it
            # Created here, not at first start, so that a node without a store knows that its disk was lost.
            Store.create(paths.ledger, genesis)
    if asked.role is Role.NODE and (is_new or settings):
        write_config(paths.config, config)  # last: with it, the node directory is complete
    return Enrolled(identity, is_voter, renewed)


def _new_config(node_dir: NodeDirectory, asked: JoinRequest, policy: PolicySettings, *, joins: bool) -> NodeConfig:
    """The configuration of a new node. CEL rules are validated; a Python policy is first imported by the node."""
    if node_dir.lock.exists():
        raise EnrollmentError(
            f"{node_dir.path} has been used, and has no config.toml. A new record would forget what this voter has "
            "signed. Restore config.toml, or enroll with a new key in another directory."
        )
    if policy.file is not None:
        load_cel_policy(Path(policy.file))
        policy = replace(policy, file=node_dir.policy.name)
    host, port = split_address(asked.address)
    listen = asked.address if is_loopback(host) else f"{wildcard(host)}:{port}"  # mTLS enforcers the port
    return NodeConfig(asked.name, listen, policy, joins=joins, may_vote=())


def _require_answer(node_dir: Path, asked: JoinRequest, genesis: Genesis, certificate: bytes) -> Identity:
    """Check that a bundle answers this node directory's request and comes from a trusted authority; return its identity."""
    if genesis.nonce != asked.nonce:
        raise EnrollmentError("it is of another cluster than the invitation was. Nothing was changed.")
    authorities = check_authorities(read(files_of(node_dir, asked.role).authorities))
    # A host invited by genesis file may trust a newer authority than the one in that file.
    known = (node_dir / "genesis.json").exists()
    if not known and genesis.ca_certificate.split() != authorities.split():
        raise EnrollmentError("its authority is not that of the invitation. Do not use it; ask who made it.")
    try:
        now = dt.datetime.now(dt.UTC)
        identity = check_certificate(
            certificate, authorities, now, cluster=genesis.cluster, roles=(asked.role,), name=asked.name
        )
    except CertificateForeignError as error:
        raise EnrollmentError(
            f"{error} If another authority has followed the one that this host knows, bring its ca.crt, and "
            f"run: acp certs trust {quoted(node_dir)} ca.crt"
        ) from error
    voter = genesis.epoch.get(asked.name) if asked.role is Role.NODE else None
    if voter is None or (node_dir / "config.toml").exists():
        return identity
    if voter.public_key != asked.public_key and not known:
        raise EnrollmentError(
            f"its genesis file has another key for {asked.name} than was made here: somebody has put in "
            "theirs on the way. Do not start this cluster; compare the digests of the requests at the "
            "authority."
        )
    if voter.public_key == asked.public_key and voter.address != asked.address:
        raise EnrollmentError(
            f"its genesis file has {asked.name} at {voter.address}, but the request said {asked.address}."
        )
    return identity


def _natural(name: str) -> list[Any]:
    """Sort key that puts node-2 before node-10."""
    return [int(word) if word.isdecimal() else word for word in re.split("([0-9]+)", name)]
