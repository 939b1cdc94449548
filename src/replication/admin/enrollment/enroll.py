"""The steps that create a cluster and the directories of its hosts, which `acp init`, `acp join` and the issuer share.

1. `create_root_ca` creates the certificate authority (CA), and the invitation that identifies the future cluster.
2. For each host, `generate_keys` creates its keys, and `request_for` its request for a TLS certificate.
3. `found` builds the genesis file from the requests of the first voters and executors, which are called the *founders*.
4. `install` completes each host's directory with the genesis file and the TLS certificate that the CA has signed.

A CA directory has this layout:

    ca/ca.crt, ca/ca.key (0600)     the CA for TLS certificates (see `ca`)
    ca/issued.txt                   the fingerprint and holder of every issued certificate
    invitation.json                 the cluster's name and nonce, if an issuer has founded the cluster
    epochs.json                     the membership changes, which a new issuer takes over
    genesis.json, clients/          from `acp init`; they make the directory usable with `--dir`

A node directory has ``keys/signing.pem``, ``tls/node.key``, ``tls/node.crt`` and ``tls/ca.crt``. An executor directory
has ``signing.pem``, ``executor.key``, ``executor.crt`` and ``ca.crt``. The directory of any other client has
``clients/ROLE.key``, ``clients/ROLE.crt`` and ``ca/ca.crt``, like a cluster directory, so that it works with
`--dir`.
"""

from __future__ import annotations

import re
import secrets
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

from replication._util.codec import encode_pretty
from replication._util.files import read_private, write_file, write_private
from replication._util.limits import PROTOCOL_VERSION
from replication._util.paths import claim_directory, make_directory
from replication._util.times import host_time_ms
from replication.admin.enrollment.addresses import listen_address
from replication.admin.enrollment.ca import INVITATION_FILE, wrap_write_errors
from replication.admin.enrollment.join_request import Invitation, JoinRequest, make_request
from replication.admin.enrollment.node_options import NodeOptions, validate_policy_file
from replication.admin.errors import EnrollmentError
from replication.api.credentials import credential_paths, install_certificate, read_key_pair
from replication.node.setup.config import NodeConfig, write_config
from replication.node.setup.directory import NodeDirectory
from replication.node.storage.store import Store
from replication.policy.approvers import default_group, group_problem, require_file_groups
from replication.policy.file.loading import parse_policy, read_policy
from replication.policy.settings import PolicySettings
from replication.policy.source_files import SourceFiles, write_copy
from replication.protocol.crypto.keys import SigningKey
from replication.protocol.crypto.pki import create_ca, create_csr
from replication.protocol.crypto.roles import SIGNING_ROLES, Role
from replication.protocol.schema.epochs import Epoch, ExecutorIdentity, Voter
from replication.protocol.schema.genesis import Genesis, GenesisDocument, build_genesis, parse_genesis
from replication.protocol.schema.recovery import Predecessor
from replication.protocol.schema.voting_rules import ClusterRules

DEFAULT_RULES: Final = ClusterRules(max_active_proposals=2_000, protocol_version=PROTOCOL_VERSION)
"""The default voting rules of a cluster: the library defaults, with a higher limit on open proposals.

Each open proposal takes up to 35 KB of a node's memory, which `memory_mib` does not cover.
"""


MANUAL_POLICY: Final = PolicySettings()


def require_empty(directory: Path) -> None:
    """Raise `EnrollmentError` unless a directory is missing or empty. A new volume's lost+found does not count."""
    with wrap_write_errors(directory):
        is_empty = not directory.exists() or (
            directory.is_dir() and all(entry.name == "lost+found" for entry in directory.iterdir())
        )
    if not is_empty:
        raise EnrollmentError(
            f"{directory} exists and is not an empty directory. Choose a new or empty directory. Nothing was changed."
        )


def create_root_ca(directory: Path, name: str) -> Invitation:
    """Create the CA of a new cluster in `directory`, and return the invitation to that cluster.

    Raises:
        OperatorError: The directory is not empty or not writable.
    """
    require_empty(directory)
    with wrap_write_errors(directory):
        certificate, key = create_ca(f"{name} CA")
        invitation = Invitation(name, secrets.token_hex(32), certificate.decode("ascii"))
        raw = encode_pretty(invitation)
        claim_directory(directory, 0o700, parents=True)
        (directory / "ca").mkdir(mode=0o700)
        write_private(directory / "ca" / "ca.key", key)
        write_file(directory / "ca" / "ca.crt", certificate)
        write_file(directory / INVITATION_FILE, raw)
    return invitation


def generate_keys(directory: Path, role: Role) -> None:
    """Generate the keys that the directory of a node, an executor or a client lacks."""
    paths = credential_paths(directory, role)
    with wrap_write_errors(directory):
        make_directory(directory, 0o700, parents=True)
        for file in (paths.signing_key, paths.tls_key, paths.ca_bundle):
            make_directory(file.parent, 0o700)
        if role in SIGNING_ROLES and not paths.signing_key.exists():
            SigningKey.generate().save(paths.signing_key)
        if not paths.tls_key.exists():
            write_private(paths.tls_key, create_csr(role.value)[1])


def request_for(directory: Path, role: Role, name: str, invitation: Invitation, address: str) -> bytes:
    """Return a join request for the keys in a directory. Only a node has an `address`."""
    signing_key = SigningKey.load(credential_paths(directory, role).signing_key) if role in SIGNING_ROLES else None
    return make_request(invitation, role, name, address, signing_key, read_tls_key(directory, role))


def read_tls_key(directory: Path, role: Role) -> bytes:
    """Return the TLS key that a directory uses, which may have no certificate yet."""
    paths = credential_paths(directory, role)
    if paths.certificate.exists():
        return read_key_pair(paths.certificate, paths.tls_key)[1]
    return read_private(paths.tls_key)


def found(
    invitation: Invitation, requests: Sequence[JoinRequest], rules: ClusterRules, predecessor: Predecessor | None = None
) -> Genesis:
    """Build the genesis file of a new cluster from the verified join requests of its nodes and executors.

    Voters are sorted by name in natural order, so node-2 comes before node-10.

    Raises:
        OperatorError: Two requests conflict, or the voters cannot satisfy the voting rules.
    """
    ordered = sorted(requests, key=_founder_order)
    founders = GenesisDocument(
        name=invitation.name,
        created_ms=host_time_ms(),
        nonce=invitation.nonce,
        voters=tuple(
            Voter(join_request.name, join_request.public_key, join_request.possession, address=join_request.address)
            for join_request in ordered
            if join_request.role is Role.NODE
        ),
        rules=rules,
        ca_certificate=invitation.ca_certificate,
        executors=tuple(
            ExecutorIdentity(join_request.name, join_request.public_key, join_request.possession)
            for join_request in ordered
            if join_request.role is Role.EXECUTOR
        ),
        predecessor=predecessor,
    )
    if rules.protocol_version > PROTOCOL_VERSION:
        raise EnrollmentError(
            f"The voting rules have protocol_version = {rules.protocol_version}, but this release supports only "
            f"versions up to {PROTOCOL_VERSION}. Remove that key, or install the newer release."
        )
    if predecessor is not None:
        try:
            rules.require_satisfiable([voter.id for voter in founders.voters])
        except ValueError as error:
            raise EnrollmentError(
                f"The carried voting rules do not suit these founders: {error}. Use the old voters' names, or run acp "
                "admin recover again with --rules FILE."
            ) from error
    return parse_genesis(build_genesis(founders))


def install(directory: Path, genesis: Genesis, request: JoinRequest, certificate: bytes, options: NodeOptions) -> None:
    """Complete a directory from `generate_keys`. The caller has verified the genesis file and the TLS certificate.

    A node also gets its configuration, a copy of its policy files, and its database. The operation is safe to repeat
    after a crash.

    Raises:
        OperatorError: The options are invalid for this cluster, or a node has already run in the directory.
    """
    write_file(directory / "genesis.json", genesis.raw)
    if request.role is Role.NODE and not NodeDirectory(directory).config.exists():
        _create_node(NodeDirectory(directory), genesis, request, options)
    else:
        options.apply(directory)
    install_certificate(credential_paths(directory, request.role), certificate)


def _create_node(node_dir: NodeDirectory, genesis: Genesis, request: JoinRequest, options: NodeOptions) -> None:
    # A known name with a different key is a replacement node. It becomes a voter only through a membership change.
    is_founder = genesis.epoch.key(request.name) == request.public_key
    policy = options.policy or MANUAL_POLICY
    config = options.for_new_node(node_dir.path, _new_config(node_dir, request, policy, join_existing=not is_founder))
    if is_founder:  # The genesis file's rules may be outdated for a later node.
        _check_approver_group(config.policy, genesis.epoch)
        if config.policy.file is not None:
            source = node_dir.path / config.policy.file if policy.file is None else Path(policy.file)
            if source.exists():  # The policy of a settings file can be installed later.
                require_file_groups(parse_policy(read_policy(source)), genesis.epoch)
    with wrap_write_errors(node_dir.path):
        if policy.file is not None:
            write_copy(node_dir.policy, SourceFiles.read(Path(policy.file)).copy)
        claim_directory(node_dir.data, 0o700)
        node_dir.ledger.unlink(missing_ok=True)  # Left by an interrupted attempt, and never used.
        # The database is created here and not at first start, so that a missing database always means a lost disk.
        Store.create(node_dir.ledger, genesis)
    write_config(node_dir.config, config)  # Written last, because it marks the directory as complete.


def _check_approver_group(policy: PolicySettings, epoch: Epoch) -> None:
    """Check that the voting rules list enough approvers in the group that a policy follows."""
    approvers = default_group(policy)
    if approvers is not None and (problem := group_problem(approvers, epoch)):
        raise EnrollmentError(
            f"{problem} Correct the option, or list the group's approvers as @NAME under [approval.groups] in the "
            "cluster's --rules file."
        )


def _new_config(
    node_dir: NodeDirectory, join_request: JoinRequest, policy: PolicySettings, *, join_existing: bool
) -> NodeConfig:
    """Build the configuration of a new node. A policy file is validated now, but Python code only at startup."""
    if node_dir.lock.exists():
        raise EnrollmentError(
            f"{node_dir.path} has been used by a node but has no config.toml. Setting it up again would lose "
            "the record of what the voter has signed. Restore config.toml, or join with a new key in "
            "another directory."
        )
    if policy.file is not None:
        validate_policy_file(policy)
        policy = replace(policy, file=node_dir.policy.name)
    listen = listen_address(join_request.address)  # mTLS protects the port.
    return NodeConfig(join_request.name, listen, policy, join_existing=join_existing)


def _founder_order(join_request: JoinRequest) -> tuple[bool, list[Any]]:
    """Return a sort key that orders nodes before executors, and node-2 before node-10."""
    words = [int(word) if word.isdecimal() else word for word in re.split("([0-9]+)", join_request.name)]
    return join_request.role is not Role.NODE, words
