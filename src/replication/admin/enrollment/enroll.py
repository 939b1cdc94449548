"""Enrollment of hosts in a cluster. Each host generates its own keys, and only public files are exchanged.

`enrollment_files` defines the exchanged files. The CA directory has this layout:

    ca/ca.crt, ca/ca.key (0600)     the CA for TLS certificates (see `ca`)
    ca/issued.txt                   the fingerprint and holder of every issued certificate
    invitation.json                 sent to every host
    genesis.json, clients/          created with the cluster; they make the directory usable with `acp --dir`
    bundles/NAME.bundle.json        sent back to the host NAME

A node directory has these enrollment files:

    keys/signing.pem, tls/ca.crt    written when the host creates its join request
    NAME.join.json                  the join request, sent to the CA and kept for renewals
    tls/node.key.next               the new TLS key, until its certificate is installed; meanwhile a running
                                    node keeps using its current key and certificate

An executor directory has ``signing.pem``, ``executor.key``, ``executor.crt`` and ``ca.crt``. The directory of any other
client has ``clients/ROLE.key``, ``clients/ROLE.crt`` and ``ca/ca.crt``, like a cluster directory, so that it works with
`acp --dir`.

The CA operator specifies the role to grant, and a request for any other role is rejected. Permissions are granted by
name, so a request for a name in use is also rejected, unless it is signed with that name's signing key or the operator
explicitly allows a new key.

Every step validates all of its input before it writes anything, and is safe to repeat after a crash.
"""

from __future__ import annotations

import datetime as dt
import re
import secrets
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any, Final

from replication._util.addresses import is_loopback, split_address
from replication._util.codec import encode_pretty
from replication._util.files import read_private, write_file, write_private
from replication._util.shell import shell_quote
from replication._util.times import host_time_ms
from replication.admin.enrollment.addresses import wildcard
from replication.admin.enrollment.ca import (
    CertificateAuthority,
    first_expiry,
    is_postdated,
    key_to_keep,
    load_ca,
    parse_file,
    read_enrollment_file,
    renew_clients,
    wrap_write_errors,
)
from replication.admin.enrollment.enrollment_files import (
    Bundle,
    EnrollmentError,
    Invitation,
    JoinRequest,
    make_request,
    parse_bundle,
    parse_invitation,
    parse_request,
)
from replication.admin.enrollment.node_options import NodeOptions, validate_policy_file
from replication.api.credentials import credential_paths, finish_installation, install_certificate
from replication.crypto.keys import SigningKey
from replication.crypto.pki import (
    LEAF_DAYS,
    check_ca_bundle,
    check_certificate,
    create_ca,
    fingerprint,
    identity_from_certificate,
    issuing_ca,
    key_digest,
    require_key_pair,
)
from replication.crypto.roles import SIGNING_ROLES, CertificateForeignError, Identity, Role
from replication.errors import prefix_errors
from replication.node.setup.config import NodeConfig, write_config
from replication.node.setup.directory import NodeDirectory
from replication.policy.approvers import default_group, group_problem, require_tool_groups
from replication.policy.file.loading import parse_policy, read_policy
from replication.policy.settings import PolicySettings
from replication.policy.source_files import SourceFiles, write_copy
from replication.schema.epochs import Epoch, ExecutorIdentity, Voter
from replication.schema.genesis import Genesis, GenesisDocument, build_genesis, parse_genesis
from replication.schema.recovery import Predecessor
from replication.schema.voting_rules import ClusterRules
from replication.storage.database import Store
from replication.verify.genesis_file import load_genesis

DEFAULT_RULES: Final = ClusterRules(max_active_proposals=2_000)
"""The default voting rules of a cluster: the library defaults, with a higher limit on open proposals.

Each open proposal takes up to 35 KB of a node's memory, which `memory_mib` does not cover.
"""


MANUAL_POLICY: Final = PolicySettings()


@dataclass(frozen=True, slots=True)
class EnrollmentResult:
    """The result of installing an enrollment bundle.

    Attributes:
        identity: The identity in the installed TLS certificate.
        is_voter: Whether the genesis file lists this node as a voter.
        renewed: Whether the certificate replaced an earlier certificate.
        key_digest: The digest of the certificate's key, by which a node can pin the key.
    """

    identity: Identity
    is_voter: bool
    renewed: bool
    key_digest: str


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


def invite(directory: Path, name: str) -> Path:
    """Create the CA of a new cluster in `directory`, and return the path of the invitation file.

    Raises:
        OperatorError: The directory is not empty or not writable.
    """
    require_empty(directory)
    with wrap_write_errors(directory):
        certificate, key = create_ca(f"{name} CA")
        raw = encode_pretty(Invitation(name, secrets.token_hex(32), certificate.decode("ascii")))
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        (directory / "ca").mkdir(mode=0o700)
        write_private(directory / "ca" / "ca.key", key)
        (directory / "ca" / "ca.crt").write_bytes(certificate)
        (directory / "invitation.json").write_bytes(raw)
    return directory / "invitation.json"


def request(node_dir: Path, invitation_file: Path, role: Role, name: str, address: str = "") -> Path:
    """Generate the keys of a new node, executor or client, and write its join request.

    Args:
        node_dir: The directory for the keys, which must be empty or missing.
        invitation_file: An invitation, or the genesis file of an existing cluster. A genesis file is pinned: a bundle
            with a different genesis file is rejected later.
        role: The requested role.
        name: The requested name.
        address: The HOST:PORT address of a node. It must be empty for other roles.

    Returns:
        The path of the join request to send to the CA.

    Raises:
        OperatorError: The directory is not empty, or the invitation, name or address is invalid.
    """
    require_empty(node_dir)
    if (role is Role.NODE) != bool(address):
        raise EnrollmentError("--address HOST:PORT is required for a node and not allowed for other roles.")
    invitation, genesis = parse_file(invitation_file, parse_invitation)
    key = SigningKey.generate() if role in SIGNING_ROLES else None
    request_bytes, tls_key = make_request(invitation, role, name, address, key)
    files = credential_paths(node_dir, role)
    with wrap_write_errors(node_dir):
        node_dir.parent.mkdir(parents=True, exist_ok=True)
        for directory in (node_dir, files.signing_key.parent, files.tls_key.parent, files.ca_bundle.parent):
            directory.mkdir(mode=0o700, exist_ok=True)
        node_dir.chmod(0o700)  # The directory may have existed with a wider mode.
        if key is not None:
            key.save(files.signing_key)
        files.ca_bundle.write_bytes(invitation.ca_certificate.encode())
        if genesis is not None:
            (node_dir / "genesis.json").write_bytes(genesis.raw)
        return _save_request(node_dir, role, name, request_bytes, tls_key)


def renew(node_dir: Path, *, rotate_key: bool = False) -> Path:
    """Create a renewal request for an enrolled node or client, and return its path.

    The request has a new TLS key, except that an operator or administrator keeps its key unless `rotate_key` is set,
    because nodes may pin that key. The old key and certificate stay in use until `install` replaces both.

    Raises:
        OperatorError: The directory has not completed enrollment.
    """
    genesis = load_genesis(node_dir / "genesis.json")
    join_request = _last_request(node_dir)
    key = (
        SigningKey.load(credential_paths(node_dir, join_request.role).signing_key)
        if join_request.role in SIGNING_ROLES
        else None
    )
    kept_key = key_to_keep(node_dir, join_request.role, rotate_key=rotate_key)
    request_bytes, tls_key = make_request(
        Invitation.to(genesis), join_request.role, join_request.name, join_request.address, key, kept_key
    )
    with wrap_write_errors(node_dir):
        return _save_request(node_dir, join_request.role, join_request.name, request_bytes, tls_key)


def _save_request(node_dir: Path, role: Role, name: str, request_bytes: bytes, tls_key: bytes) -> Path:
    """Write a join request and its pending TLS key, and return the path of the request."""
    files = credential_paths(node_dir, role)
    finish_installation(files)
    write_private(files.next_key, tls_key)
    file = node_dir / f"{name}.join.json"
    write_file(file, request_bytes)
    return file


def _last_request(node_dir: Path) -> JoinRequest:
    """Read the most recent join request in a directory."""
    files = sorted(node_dir.glob("*.join.json"))
    if len(files) > 1:
        raise EnrollmentError(
            f"{node_dir} has several join requests ({files[0].name}, …). Delete all but the current request."
        )
    if not files:
        raise EnrollmentError(
            f"{node_dir} has no join request. To create one, run: acp admin enroll key {shell_quote(node_dir)} …"
        )
    return read_request(files[0])


def read_request(file: Path) -> JoinRequest:
    """Read and verify a join request file, or raise `EnrollmentError` with the file's path."""
    return parse_file(file, parse_request)


def create_genesis(
    directory: Path,
    nodes: Sequence[Path],
    executors: Sequence[Path] = (),
    rules: ClusterRules = DEFAULT_RULES,
    clients: Sequence[Role] = (Role.ADMIN,),
    predecessor: Predecessor | None = None,
) -> Genesis:
    """Create a cluster's genesis file from join requests, and write a bundle for each node and executor.

    Voters are sorted by name in natural order, so node-2 comes before node-10.

    Args:
        directory: The CA directory.
        nodes: The join request files of the nodes.
        executors: The join request files of the executors.
        rules: The voting rules.
        clients: The roles for which client certificates are written to the CA directory.
        predecessor: What a successor cluster carries over, or None.

    Raises:
        OperatorError: The cluster already exists, a request is invalid, or two requests conflict.
    """
    ca = load_ca(directory)
    if (directory / "genesis.json").exists():
        raise EnrollmentError(
            f"The cluster already exists: {directory / 'genesis.json'} is present. To add a voter, sign its "
            "join request with `acp admin enroll sign`, then run `acp admin voters add`."
        )
    invitation, _ = parse_file(directory / "invitation.json", parse_invitation)
    requests = [
        _read_expected_request(file, role, invitation)
        for role, files in ((Role.NODE, nodes), (Role.EXECUTOR, executors))
        for file in files
    ]
    genesis = found(invitation, requests, rules, predecessor)
    with wrap_write_errors(directory):
        for join_request in sorted(requests, key=_founder_order):
            _write_bundle(genesis, ca, join_request, LEAF_DAYS)
        ca.issue_clients(genesis, clients)
        # The genesis file is written last, so that an interrupted run can be repeated.
        write_file(directory / "genesis.json", genesis.raw)
    return genesis


def found(
    invitation: Invitation, requests: Sequence[JoinRequest], rules: ClusterRules, predecessor: Predecessor | None = None
) -> Genesis:
    """Build the genesis file of a new cluster from the verified join requests of its nodes and executors.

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
    if predecessor is not None:
        try:
            rules.require_satisfiable([voter.id for voter in founders.voters])
        except ValueError as error:
            raise EnrollmentError(
                f"The carried voting rules do not suit these founders: {error}. Use the old voters' names, or run acp "
                "admin recover again with --rules FILE."
            ) from error
    return parse_genesis(build_genesis(founders))


def sign(
    directory: Path,
    file: Path,
    role: Role,
    *,
    days: float = LEAF_DAYS,
    new_key: bool = False,
    agents: Sequence[str] = (),
) -> tuple[JoinRequest, Path]:
    """Issue a TLS certificate for a join request to an existing cluster: a new voter, a client or a renewal.

    Args:
        directory: The CA directory.
        file: The join request file.
        role: The role to grant. A request for any other role is rejected.
        days: The validity period of the certificate.
        new_key: Whether to accept a name that is in use from a request that is not signed with the holder's key. This
            is needed to replace a node, and to renew a client, because client requests are unsigned.
        agents: The agents for which an enforcer may request permits. It must be empty for other roles.

    Returns:
        The join request and the path of its bundle.

    Raises:
        OperatorError: The cluster does not exist yet, or the request is invalid.
    """
    ca = load_ca(directory)
    genesis = load_genesis(directory / "genesis.json")
    join_request = _read_expected_request(file, role, Invitation.to(genesis))
    if (role is Role.ENFORCER) != bool(agents):
        raise EnrollmentError(
            "--agent NAME is required for the enforcer role and not allowed for other roles. It names the "
            "agents for which the enforcer may request permits."
        )
    registered_key = ca.signing_key_of(join_request.name)
    if registered_key is not None and not (
        new_key or (join_request.public_key and join_request.public_key == registered_key)
    ):
        raise EnrollmentError(
            f"{file}: the name {join_request.name} is already in use, and this request is not signed with the "
            "key registered for that name. It may be an impersonation attempt. Add --new-key only if you are "
            "replacing the node, or if you have confirmed the request's digest with the owner of the name."
        )
    with wrap_write_errors(directory):
        return join_request, _write_bundle(genesis, ca, join_request, days, agents)


def _write_bundle(
    genesis: Genesis, ca: CertificateAuthority, join_request: JoinRequest, days: float, agents: Sequence[str] = ()
) -> Path:
    identity = Identity(genesis.cluster, join_request.role, join_request.name, tuple(agents))
    certificate = ca.certify(join_request.tls_request.encode(), identity, days, join_request.public_key)
    directory = ca.directory / "bundles"
    directory.mkdir(mode=0o700, exist_ok=True)
    target = directory / f"{join_request.name}.bundle.json"
    target.write_bytes(encode_pretty(Bundle(genesis.raw.decode(), certificate.decode("ascii"))))
    return target


def _read_expected_request(file: Path, role: Role, invitation: Invitation) -> JoinRequest:
    """Read a join request, and raise `EnrollmentError` unless it matches `invitation` and `role`."""
    join_request = read_request(file)
    check_request(join_request, role, invitation, file)
    return join_request


def check_request(join_request: JoinRequest, role: Role, invitation: Invitation, file: Path | str) -> None:
    """Raise `EnrollmentError` unless a join request matches `invitation` and `role`. The message names `file`."""
    if join_request.nonce != invitation.nonce:
        raise EnrollmentError(
            f"{file} was created from another cluster's invitation. Create a new request from this cluster's "
            "invitation."
        )
    if join_request.ca_fingerprint != fingerprint(invitation.ca_certificate.encode()).hex():
        raise EnrollmentError(
            f"{file}: {join_request.name} was invited by a different CA, so the invitation was modified in "
            "transit. Copy the original invitation to the host and generate new keys there."
        )
    if join_request.role is not role:
        raise EnrollmentError(
            f"{file}: {join_request.name} requests the role {join_request.role.value}, not {role.value}. "
            "Nothing was signed. Confirm who sent the request before you grant that role."
        )


def renew_locally(
    directory: Path, node_dir: Path, *, days: float = LEAF_DAYS, rotate_key: bool = False
) -> EnrollmentResult:
    """Request, sign and install a renewed TLS certificate in one step, using a CA directory on the same host.

    No operator reviews the request. The new certificate therefore grants exactly what the current certificate grants,
    and the directory must have the current private key.

    Raises:
        OperatorError: This CA did not issue the current certificate, or `renew`, `sign` or `install` failed.
    """
    join_request = _last_request(node_dir)
    files = credential_paths(node_dir, join_request.role)
    with prefix_errors(files.certificate, EnrollmentError):
        certificate = read_enrollment_file(files.certificate)
        require_key_pair(certificate, read_private(files.tls_key))
        issuing_ca(certificate, load_ca(directory).certificates)
        current = identity_from_certificate(certificate)
        if (current.role, current.name) != (join_request.role, join_request.name):
            raise EnrollmentError(
                f"the certificate is for {current.role.value} {current.name}, but the join request is for "
                f"{join_request.role.value} {join_request.name}. Review the request and sign it with acp "
                "admin enroll sign."
            )
    request_file = renew(node_dir, rotate_key=rotate_key)
    return install(
        node_dir, sign(directory, request_file, join_request.role, days=days, new_key=True, agents=current.agents)[1]
    )


def renew_expiring(directory: Path, node_dirs: Sequence[Path], within_days: float = 30.0) -> list[Path]:
    """Renew the TLS certificates of a local cluster that expire within `within_days`, and return their directories.

    Certificates that were issued while the clock was ahead are renewed too.
    """
    cutoff = dt.datetime.now(dt.UTC) + dt.timedelta(days=within_days)
    expiring = [
        node_dir
        for node_dir in (*node_dirs, directory)
        if first_expiry(node_dir) < cutoff or is_postdated(directory, node_dir)
    ]
    for node_dir in expiring:
        if node_dir == directory:
            renew_clients(directory, LEAF_DAYS)
        else:
            renew_locally(directory, node_dir)
    return expiring


def install(
    node_dir: Path,
    file: Path,
    policy: PolicySettings | None = None,
    *,
    metrics: str | None = None,
    pinned_keys: Mapping[str, str] | None = None,
    settings_file: Path | None = None,
) -> EnrollmentResult:
    """Install an enrollment bundle in the directory that created the join request.

    The first installation completes the directory and creates a node's database. Later installations replace the TLS
    key and certificate, which a running node reloads. A change to `metrics` applies when the node next starts. If
    `metrics` or `pinned_keys` is None, the setting keeps its value, which is empty for a new node.

    Args:
        node_dir: The node, executor or client directory.
        file: The bundle file.
        policy: The policy of a new node, whose files are copied into the node directory. Defaults to manual.
        metrics: The HOST:PORT address at which the node serves metrics.
        pinned_keys: The digests of the client keys that may cast the node's vote, by name. They replace all pins.
        settings_file: The node's settings file, which stays where it is. See `NodeOptions`.

    Raises:
        OperatorError: The bundle is invalid or does not match the directory's join request.
    """
    _last_request(node_dir)  # Reports a wrong directory first.
    genesis, certificate = parse_file(file, parse_bundle)
    options = NodeOptions(policy, metrics, pinned_keys, settings_file)
    return install_bundle(node_dir, genesis, certificate, options, file)


def install_bundle(
    node_dir: Path, genesis: Genesis, certificate: bytes, options: NodeOptions, file: Path | str
) -> EnrollmentResult:
    """Verify and install the contents of a bundle, as `install` describes. Error messages name the bundle as `file`."""
    join_request = _last_request(node_dir)
    files = credential_paths(node_dir, join_request.role)
    genesis_file = node_dir / "genesis.json"
    paths = NodeDirectory(node_dir)
    key = files.next_key if files.next_key.exists() else files.tls_key
    with prefix_errors(file, EnrollmentError):
        identity = _verify_bundle(node_dir, join_request, genesis, certificate)
        require_key_pair(certificate, read_private(key))
    if genesis_file.exists() and load_genesis(genesis_file).raw != genesis.raw:
        raise EnrollmentError(f"{file} and {node_dir} belong to different clusters. Nothing was changed.")
    # A known name with a different key is a replacement node. It becomes a voter only through a membership change.
    is_voter = join_request.role is Role.NODE and genesis.epoch.key(join_request.name) == join_request.public_key
    if options and join_request.role is not Role.NODE:
        raise EnrollmentError(
            f"{node_dir} is not a node directory. A policy, settings, pinned keys and a metrics address apply only to "
            "nodes. Nothing was changed."
        )
    is_new = not paths.config.exists()
    renewed = files.certificate.exists()
    policy = options.policy or MANUAL_POLICY
    if join_request.role is Role.NODE and is_new:
        config = options.for_new_node(node_dir, _new_config(paths, join_request, policy, join_existing=not is_voter))
        if is_voter:  # Only founders are checked, because the genesis file's rules may be outdated for a later node.
            _check_approver_group(config.policy, genesis.epoch)
            if config.policy.file is not None:
                source = node_dir / config.policy.file if policy.file is None else Path(policy.file)
                if source.exists():  # The policy of a settings file can be installed later.
                    require_tool_groups(parse_policy(read_policy(source)), genesis.epoch)
    elif options:
        config = options.for_existing_node(node_dir)
    with wrap_write_errors(node_dir):
        install_certificate(files, certificate)
        if not genesis_file.exists():
            write_file(genesis_file, genesis.raw)
        if join_request.role is Role.NODE and is_new:
            if policy.file is not None:
                write_copy(paths.policy, SourceFiles.read(Path(policy.file)).copy)
            paths.data.mkdir(mode=0o700, exist_ok=True)
            paths.ledger.unlink(missing_ok=True)  # Left by an interrupted attempt, and never used.
            # The database is created here and not at first start, so that a missing database always means a lost disk.
            Store.create(paths.ledger, genesis)
    if join_request.role is Role.NODE and (is_new or options):
        write_config(paths.config, config)  # Written last, because it marks the directory as complete.
    return EnrollmentResult(identity, is_voter, renewed, key_digest(certificate))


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
            "the record of what the voter has signed. Restore config.toml, or enroll with a new key in "
            "another directory."
        )
    if policy.file is not None:
        validate_policy_file(policy)
        policy = replace(policy, file=node_dir.policy.name)
    host, port = split_address(join_request.address)
    listen = join_request.address if is_loopback(host) else f"{wildcard(host)}:{port}"  # mTLS protects the port.
    return NodeConfig(join_request.name, listen, policy, join_existing=join_existing)


def _verify_bundle(node_dir: Path, join_request: JoinRequest, genesis: Genesis, certificate: bytes) -> Identity:
    """Check that a bundle matches the directory's join request and comes from a trusted CA, and return its identity."""
    if genesis.nonce != join_request.nonce:
        raise EnrollmentError("the bundle and the invitation belong to different clusters. Nothing was changed.")
    ca_bundle = check_ca_bundle(read_enrollment_file(credential_paths(node_dir, join_request.role).ca_bundle))
    # A host that was invited with a genesis file may trust a newer CA than the CA in that file.
    has_genesis = (node_dir / "genesis.json").exists()
    if not has_genesis and genesis.ca_certificate.split() != ca_bundle.split():
        raise EnrollmentError(
            "the bundle's CA differs from the CA in the invitation. Do not use the bundle, and find out who created it."
        )
    try:
        now = dt.datetime.now(dt.UTC)
        identity = check_certificate(
            certificate, ca_bundle, now, cluster=genesis.cluster, roles=(join_request.role,), name=join_request.name
        )
    except CertificateForeignError as error:
        raise EnrollmentError(
            f"{error} If the CA was rotated, copy the new ca.crt to this host and run: acp admin certs trust "
            f"{shell_quote(node_dir)} ca.crt"
        ) from error
    voter = genesis.epoch.get(join_request.name) if join_request.role is Role.NODE else None
    if voter is None or (node_dir / "config.toml").exists():
        return identity
    if voter.public_key != join_request.public_key and not has_genesis:
        raise EnrollmentError(
            f"the bundle's genesis file has a different key for {join_request.name} than this host generated, "
            "so the join request was replaced in transit. Do not start this cluster. Compare the request "
            "digests on the CA host."
        )
    if voter.public_key == join_request.public_key and voter.address != join_request.address:
        raise EnrollmentError(
            f"the bundle's genesis file has the address {voter.address} for {join_request.name}, but the join "
            f"request has {join_request.address}."
        )
    return identity


def _founder_order(join_request: JoinRequest) -> tuple[bool, list[Any]]:
    """Return a sort key that orders nodes before executors, and node-2 before node-10."""
    words = [int(word) if word.isdecimal() else word for word in re.split("([0-9]+)", join_request.name)]
    return join_request.role is not Role.NODE, words
