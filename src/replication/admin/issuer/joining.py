"""The host's side of `acp join`: generating keys, applying to the issuer, and verifying and installing its response.

`join` repeats `_attempt` for as long as the host has to wait, for example until the other first voters, the *founders*,
have joined too. A directory is *enrolled* if it has a TLS certificate, as one from `acp init` does. It has *joined* if
it also knows the issuer, which then renews that certificate. An enrolled directory joins with the keys that it has.

The host trusts the token and its own keys, and checks everything that the issuer sends against them. The policy, the
settings and the pins never come from the issuer, and the trusted CAs are those that the token names.

A join is safe to repeat after a crash. `UNFINISHED_FILE` marks a directory whose keys a repeated join reuses, because
the token may already be bound to them. `ISSUER_FILE` is written last, and marks a directory that has joined.
"""

from __future__ import annotations

import asyncio
import contextlib
import datetime as dt
import time
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Final

from replication._util.addresses import is_address, split_address
from replication._util.codec import encode_pretty
from replication._util.files import locked_directory, read_file, write_file
from replication._util.shell import shell_quote
from replication.admin.enrollment import enroll as enrollment
from replication.admin.enrollment.ca import fingerprints, is_ca_dir, parse_file, read_enrollment_file, wrap_write_errors
from replication.admin.enrollment.join_request import Invitation, JoinRequest, parse_request
from replication.admin.enrollment.node_options import NodeOptions
from replication.admin.errors import (
    EnrollmentError,
    IssuerResponseError,
    IssuerUnavailableError,
    TokenExpiredError,
    TokenMalformedError,
    TokenMismatchError,
    TokenUnknownError,
    TokenUsedError,
)
from replication.admin.issuer.connection import IssuerConnection, shorten
from replication.admin.issuer.messages import Admission, holder_key, is_member, member_named, signing_key_digest
from replication.admin.issuer.tokens import MAX_TOKEN_BYTES, Token, parse_token
from replication.api.credentials import credential_paths, install_certificate
from replication.api.renewal import read_issuer_file
from replication.errors import CallerError, OperatorError, ReplicationError, VerificationError
from replication.node.setup.config import read_config, write_config
from replication.node.setup.directory import NodeDirectory
from replication.protocol.crypto import pki
from replication.protocol.crypto.keys import SigningKey
from replication.protocol.crypto.renewal_messages import ISSUER_FILE, IssuerFile
from replication.protocol.crypto.roles import SIGNING_ROLES, Identity, Role
from replication.protocol.errors import CertificateError
from replication.protocol.schema.genesis import Genesis, parse_genesis
from replication.protocol.verify.epochs import EpochChain
from replication.protocol.verify.genesis_file import EPOCHS_FILE, load_epochs, load_genesis

UNFINISHED_FILE: Final = "join.unfinished"
"""The name of the file that exists during a join. It has the role, and the name once the issuer has accepted it."""

USED_TOKENS_FILE: Final = "join.used"
"""The name of the file with the digest of each token that the directory has used, one on each line."""

POLL_SECONDS: Final = 1.0
"""The interval between requests to the issuer while the host waits."""


@dataclass(frozen=True, slots=True)
class JoinOptions:
    """The operator's input to a join.

    Attributes:
        directory: The directory for the host's keys and state.
        token: The text of the token, or None.
        token_file: A file with the token, which is read again for each attempt, or None.
        service_account_token: The absolute path of a pod's service account token, or None.
        role: The role that the token must grant, or None for any role.
        cluster_id: The ID that the cluster must have, or None.
        trusts_issuer: Whether a founder that replaces a lost directory accepts the issuer's genesis file without
            `cluster_id`.
        address: The HOST:PORT address at which others reach a node, or None.
        listen: The HOST:PORT address on which a node listens, or None to derive it from `address`.
        node: The node's policy and settings.
        waits: Whether to retry after the failures that an operator can fix without restarting the command.
        rejoins: Whether a directory that has joined registers its keys again.
    """

    directory: Path
    token: str | None = field(default=None, repr=False)
    token_file: Path | None = None
    service_account_token: str | None = None
    role: Role | None = None
    cluster_id: str | None = None
    trusts_issuer: bool = False
    address: str | None = None
    listen: str | None = None
    node: NodeOptions = field(default_factory=NodeOptions)
    waits: bool = False
    rejoins: bool = False

    def read_token(self) -> Token:
        """Return the token, or raise `TokenMalformedError` if it is missing or malformed."""
        if self.token_file is not None:
            hint = "Save the output of acp admin issuer token in this file."
            raw = read_file(self.token_file, 2 * MAX_TOKEN_BYTES, TokenMalformedError, hint)
            return parse_token(raw.decode())
        if self.token is None:
            raise TokenMalformedError(
                f"{self.directory} needs a join token. Pass TOKEN or --token-file FILE. To create a token, run on the "
                "issuer's host: acp admin issuer token ROLE NAME"
            )
        return parse_token(self.token)


@dataclass(frozen=True, slots=True)
class JoinResult:
    """The state of a directory that has joined.

    Attributes:
        identity: The identity in the TLS certificate.
        key: The digest of the key that identifies the host (see `holder_key`).
        signing_key: The Ed25519 public key of a node or an executor, and otherwise empty.
        epochs: The cluster's genesis file, and its membership changes up to the time of the join.
        is_new: Whether the host joined during this call.
        is_cluster_confirmed: Whether the token or the operator supplied the cluster ID, and not only the issuer.
        proposal_id: The proposal that the voters have to approve before the host is a member, or None.
        has_unused_token: Whether the directory had already joined with another token, so that this one had no effect.
    """

    identity: Identity
    key: str
    signing_key: bytes
    epochs: EpochChain
    is_new: bool = False
    is_cluster_confirmed: bool = True
    proposal_id: str | None = None
    has_unused_token: bool = False


async def join(options: JoinOptions, report: Callable[[str], None]) -> JoinResult:
    """Join a cluster, or apply the options to a directory that has already joined.

    Args:
        options: The operator's input.
        report: A function that shows the reason for a wait. It is called once for each reason.

    Raises:
        CallerError: The options do not suit the token's role.
        OperatorError: The token, the directory or the issuer's response is refused.
        IssuerUnavailableError: The issuer is unreachable, and `options.waits` is not set.
    """
    if (options.directory / ISSUER_FILE).exists() and not options.rejoins:
        return _configure_joined(options)
    reported = {""}  # An empty reason means "try again at once", and is never shown.
    while True:
        try:
            outcome = await _attempt(options, report)
        except ReplicationError as error:
            # A founder that is already waiting for the other founders keeps waiting while the issuer restarts.
            is_waiting = options.waits or len(reported) > 1
            if not (is_waiting and _is_temporary(error, options)):
                raise
            outcome = f"Waiting: {error}"
        if isinstance(outcome, JoinResult):
            return outcome
        if outcome not in reported:
            reported.add(outcome)
            report(outcome)
        await asyncio.sleep(POLL_SECONDS if outcome else POLL_SECONDS / 10)


def _is_temporary(error: ReplicationError, options: JoinOptions) -> bool:
    """Return whether an error can go away while the command keeps running."""
    if isinstance(error, TokenMalformedError | TokenExpiredError | TokenUnknownError):
        return options.waits and options.token_file is not None
    return isinstance(error, IssuerUnavailableError) or (options.waits and isinstance(error, TokenUsedError))


async def _attempt(options: JoinOptions, report: Callable[[str], None]) -> JoinResult | str:
    """Apply to the issuer once, and return the result or the reason to wait."""
    token = options.read_token()
    enrolled = _check_input(options, token)
    connection = await IssuerConnection.open(token)
    invitation = await connection.invitation()
    if enrolled is None:
        raw_request = _prepare_new(options, token, invitation, connection.roots)
    else:
        raw_request = _request_for_enrolled(options, enrolled, invitation)
    request = parse_request(raw_request)
    try:
        response = await connection.apply(token, raw_request, options.service_account_token)
    except TokenUsedError:
        raise TokenUsedError(
            f"The token for {token.name} was already used with another key. If this host replaces the one that used "
            f"it, for example after a lost volume, run on the issuer's host: acp admin issuer readmit {token.name} "
            f"--key {holder_key(request)}"
        ) from None
    if enrolled is None:
        _record_binding(options.directory, token)
    if not isinstance(response, Admission):
        return f"{shorten(response.message)}. This host joins as {token.name}." if response.message else ""
    with locked_directory(options.directory):
        known = _saved_genesis(options.directory)
        epochs = _verify(options, token, request, response, known)
        # `_await_confirmation` explains why the issuer's word is not always enough.
        is_identified = bool(token.cluster or options.cluster_id or known)
        is_trusted = is_identified or options.trusts_issuer or not _displaces(epochs.genesis, request)
        if is_trusted:
            _install(options, token, request, response, epochs, is_enrolled=enrolled is not None)
    if not is_trusted:
        await _await_confirmation(options, token, report)
        return ""
    is_confirmed = bool(token.cluster or options.cluster_id or enrolled)
    result = _describe(options.directory, token.role)
    return replace(result, is_new=True, is_cluster_confirmed=is_confirmed, proposal_id=response.proposal_id)


def _record_binding(directory: Path, token: Token) -> None:
    """Record that the issuer has bound the keys of an unfinished join to the token's name."""
    with locked_directory(directory), wrap_write_errors(directory):
        if (directory / UNFINISHED_FILE).exists():  # Another command may have just finished the join.
            _update(directory / UNFINISHED_FILE, f"{token.role.value} {token.name}".encode())


def _displaces(genesis: Genesis, request: JoinRequest) -> bool:
    """Return whether a genesis file has another key than the host's under the name of a node or an executor."""
    is_named = request.role in SIGNING_ROLES and member_named(genesis.epoch, request.name) is not None
    return is_named and not is_member(genesis.epoch, request)


def _saved_genesis(directory: Path) -> Genesis | None:
    """Return the genesis file that the host has verified or its operator has supplied, or None if it is incomplete."""
    try:
        return load_genesis(directory / "genesis.json")
    except (OperatorError, VerificationError):
        return None


async def _await_confirmation(options: JoinOptions, token: Token, report: Callable[[str], None]) -> None:
    """Wait until the operator supplies the genesis file or another token, without using up the name's certificates.

    A founder with a lost directory looks the same as a founder whose key the issuer has left out. No response of the
    issuer can tell them apart, so the operator has to identify the cluster on this host.
    """
    problem = (
        f"The issuer's genesis file has another key for the founder {token.name}. If this host replaces a lost "
        f"directory, copy genesis.json from another voter to {options.directory}, or repeat the command with that "
        "voter's --cluster-id. Never take either from the issuer. If the cluster is only being founded, do not start "
        "it, and tell the other operators."
    )
    if not options.waits:
        raise IssuerResponseError(f"{problem} Nothing was installed.")
    report(f"Waiting: {problem}")
    while _saved_genesis(options.directory) is None and options.read_token() == token:
        await asyncio.sleep(POLL_SECONDS)


# --------------------------------------------------------------------------------------- before the token is sent


def _check_input(options: JoinOptions, token: Token) -> Identity | None:
    """Check everything that does not need the issuer, and return the identity that the directory already has."""
    directory = options.directory
    check_role(options, token.role, f"The token is for {token.role.value} {token.name}")
    if token.is_for_workload != (options.service_account_token is not None):
        raise TokenMismatchError(
            "--service-account-token FILE is required with a join token for a service account, and not allowed with "
            "other join tokens. The token was not used."
        )
    if token.cluster:
        _check_cluster(options, token.cluster.hex(), "The token")
    if (directory / UNFINISHED_FILE).exists() and not (directory / ISSUER_FILE).exists():
        _check_unfinished(directory, token)
    elif roles := _enrolled_roles(directory):
        return _check_enrolled(options, token, roles)
    else:
        enrollment.require_empty(directory)
    if token.role is Role.NODE:
        _check_new_node(options)
    return None


def _check_unfinished(directory: Path, token: Token) -> None:
    """Refuse a token for another role than the directory's keys, or for another name than they are bound to."""
    holder = read_enrollment_file(directory / UNFINISHED_FILE).decode()
    if holder not in ("", token.role.value, f"{token.role.value} {token.name}"):
        raise TokenMismatchError(
            f"{directory} has the keys of an unfinished join as {holder:.80}, but the token is for {token.role.value} "
            f"{token.name}. Use the first token again. If that token was a mistake, delete this directory, and tell "
            "the issuer's administrator. The token was not used."
        )


def check_role(options: JoinOptions, role: Role, subject: str) -> None:
    """Raise `ReplicationError` unless the options suit a role. `subject` is a clause that names the role."""
    if options.role not in (None, role):
        raise TokenMismatchError(f"{subject}, but --role is {options.role}. Use a token for that role.")
    if role is not Role.NODE and (options.node or options.address or options.listen):
        raise TokenMismatchError(
            f"{subject}, but --address, --listen, --settings, --policy, --metrics and --pin apply only to nodes. Use a "
            "node's token, or omit these options."
        )
    for option, address in (("--address", options.address), ("--listen", options.listen)):
        if address is not None and not is_address(address):
            raise CallerError(f"Invalid {option} {address!r:.200}. Use HOST:PORT, or [ADDRESS]:PORT for IPv6.")


def _check_cluster(options: JoinOptions, cluster: str, subject: str) -> None:
    if options.cluster_id not in (None, cluster):
        raise TokenMismatchError(
            f"{subject} belongs to the cluster {cluster}, but --cluster-id is {options.cluster_id}. Nothing was "
            "installed. Check both with the cluster's operators."
        )


def _check_new_node(options: JoinOptions) -> None:
    if options.address is None or split_address(options.address)[0] in ("0.0.0.0", "::"):  # noqa: S104
        raise CallerError(
            "A node needs --address HOST:PORT, at which other nodes and clients reach it, and not a wildcard such as "
            "0.0.0.0. The token was not used."
        )
    if options.node.policy is None and options.node.settings_file is None:
        raise CallerError(
            "A node needs a policy. Add --settings FILE, --policy PATH or --policy manual. The token was not used."
        )
    options.node.check(options.directory)


def _enrolled_roles(directory: Path) -> list[Role]:
    """Return the roles for which a directory has a TLS certificate."""
    return [role for role in Role if credential_paths(directory, role).certificate.exists()]


def _check_enrolled(options: JoinOptions, token: Token, roles: list[Role]) -> Identity:
    """Check that a directory with a TLS certificate can start to use the token's issuer, and return its identity."""
    directory = options.directory
    if is_ca_dir(directory) or len(roles) > 1:
        raise EnrollmentError(
            f"{directory} has a CA key or the certificates of several roles, so it cannot join. Choose a new directory."
        )
    current = _describe(directory, roles[0])
    _require_token_for(directory, current, token)
    _check_cluster(options, current.identity.cluster, str(directory))
    if options.node:
        options.node.for_existing_node(directory)
    trusted = fingerprints(read_enrollment_file(credential_paths(directory, token.role).ca_bundle))
    if not any(authority.hex() in trusted for authority in token.authorities):
        raise TokenMismatchError(
            f"{directory} does not trust the token's CA. If the CA was rotated, copy the new ca.crt to this host and "
            f"run: acp admin certs trust {shell_quote(directory)} ca.crt"
        )
    return current.identity


def _require_token_for(directory: Path, current: JoinResult, token: Token) -> None:
    identity = current.identity
    if not token.describes(current.epochs.genesis):
        raise TokenMismatchError(
            f"{directory} belongs to the cluster {identity.cluster}, but the token is for {token.role.value} "
            f"{token.name} in another cluster. To join a successor cluster, stop the service, move this directory "
            "away, and repeat the command with --cluster-id from a founder. The token was not used."
        )
    if (identity.role, identity.name) != (token.role, token.name):
        raise TokenMismatchError(
            f"{directory} belongs to {identity.role.value} {identity.name}, but the token is for {token.role.value} "
            f"{token.name}. Choose another directory. The token was not used."
        )


def _prepare_new(options: JoinOptions, token: Token, invitation: Invitation, roots: bytes) -> bytes:
    """Generate the keys that a directory lacks, and return its join request."""
    directory = options.directory
    with wrap_write_errors(directory):
        directory.mkdir(mode=0o700, parents=True, exist_ok=True)
        directory.chmod(0o700)  # The directory may have existed with a wider mode.
    with locked_directory(directory), wrap_write_errors(directory):
        if (directory / ISSUER_FILE).exists():
            raise EnrollmentError(f"Another command has just joined with {directory}. Repeat this command.")
        (directory / UNFINISHED_FILE).touch()
        if not read_enrollment_file(directory / UNFINISHED_FILE):
            write_file(directory / UNFINISHED_FILE, token.role.value.encode())
        enrollment.generate_keys(directory, token.role)
        _update(credential_paths(directory, token.role).ca_bundle, roots)
        return _saved_request(directory, token, invitation, options.address or "")


def _saved_request(directory: Path, token: Token, invitation: Invitation, address: str) -> bytes:
    """Return the directory's join request, and replace it if the operator has corrected the token or the address."""
    file = directory / f"{token.name}.join.json"
    for other in directory.glob("*.join.json"):
        if other != file:
            other.unlink()
    if file.exists():
        saved = parse_file(file, parse_request)
        if (saved.address, saved.nonce) == (address, invitation.nonce):
            return read_enrollment_file(file)
    raw = enrollment.request_for(directory, token.role, token.name, invitation, address)
    write_file(file, raw)
    return raw


def _request_for_enrolled(options: JoinOptions, identity: Identity, invitation: Invitation) -> bytes:
    """Return a join request for the current keys of an enrolled directory."""
    address = options.address or _joined_address(options.directory, identity)
    return enrollment.request_for(options.directory, identity.role, identity.name, invitation, address)


def _joined_address(directory: Path, identity: Identity) -> str:
    """Return the address with which a node was enrolled, or an empty string for another role."""
    file = directory / f"{identity.name}.join.json"
    if file.exists():
        return parse_file(file, parse_request).address
    founder = load_genesis(directory / "genesis.json").epoch.get(identity.name)
    return founder.address if founder is not None and identity.role is Role.NODE else ""


# ------------------------------------------------------------------------------------------ the issuer's response


def _verify(
    options: JoinOptions, token: Token, request: JoinRequest, admission: Admission, known: Genesis | None
) -> EpochChain:
    """Check the issuer's response against the token, the host's keys and its genesis file, and return the epochs."""
    directory = options.directory
    try:
        genesis = parse_genesis(admission.genesis.encode())
        epochs = EpochChain.read(admission.epochs.encode(), genesis)
    except (OperatorError, VerificationError) as error:
        raise _contradiction(token, f"its genesis file or epoch history is invalid ({error})") from error
    if not token.describes(genesis) or genesis.nonce != request.nonce:
        raise _contradiction(token, "its genesis file has another cluster ID, founders or rules than the token")
    if not token.cluster and genesis.created_ms / 1000 > time.time() + pki.CLOCK_ALLOWANCE.total_seconds():
        raise _contradiction(token, "its genesis file was created in the future, or this host's clock is behind")
    _check_cluster(options, genesis.cluster, "The issuer's genesis file")
    if known is not None and known.raw != genesis.raw:
        raise _contradiction(token, f"its genesis file differs from the one in {directory}")
    _verify_certificate(directory, token, genesis, admission.certificate.encode())
    if token.role in SIGNING_ROLES:
        _verify_membership(options, token, request, epochs, admission)
    return epochs


def _verify_certificate(directory: Path, token: Token, genesis: Genesis, certificate: bytes) -> None:
    roots = read_enrollment_file(credential_paths(directory, token.role).ca_bundle)
    try:
        identity = pki.check_certificate(certificate, roots, dt.datetime.now(dt.UTC))
        pki.require_key_pair(certificate, enrollment.read_tls_key(directory, token.role))
    except CertificateError as error:
        raise _contradiction(token, f"its TLS certificate is unusable ({error})") from error
    if identity != Identity(genesis.cluster, token.role, token.name, token.agents):
        raise _contradiction(token, "its TLS certificate has another cluster, role, name or agents than the token")


def _verify_membership(
    options: JoinOptions, token: Token, request: JoinRequest, epochs: EpochChain, admission: Admission
) -> None:
    """Check the place that the issuer has given to a node or an executor."""
    first = epochs.genesis.epoch
    is_founder = is_member(first, request)
    if admission.proposal_id is None and not is_member(epochs.latest, request):
        raise _contradiction(token, f"{token.name} is not a member with this host's key, and nothing was proposed")
    voter = first.get(token.name)
    is_new = not NodeDirectory(options.directory).config.exists()
    if is_new and is_founder and voter is not None and voter.address != request.address:
        raise EnrollmentError(
            f"The genesis file has the address {voter.address} for {token.name}, but --address is {request.address}. "
            f"If you joined with {voter.address} before, repeat that address, and change it later with acp admin "
            "voters replace. Otherwise the issuer has changed it: do not start this cluster."
        )


def _contradiction(token: Token, problem: str) -> IssuerResponseError:
    return IssuerResponseError(
        f"The response of the issuer at {token.address} was rejected: {problem}. Nothing was installed. The issuer may "
        "be compromised, so tell the other operators before any node starts."
    )


def _install(
    options: JoinOptions,
    token: Token,
    request: JoinRequest,
    admission: Admission,
    epochs: EpochChain,
    *,
    is_enrolled: bool,
) -> None:
    directory = options.directory
    certificate = admission.certificate.encode()
    saved = load_epochs(directory, epochs.genesis)
    saved.learn(epochs)  # An issuer cannot move a host back to an earlier epoch.
    write_file(directory / EPOCHS_FILE, saved.text)
    if is_enrolled:
        install_certificate(credential_paths(directory, token.role), certificate)
        options.node.apply(directory)
    else:
        enrollment.install(directory, epochs.genesis, request, certificate, options.node)
    _set_listen(options)
    digests = dict.fromkeys([*_used_tokens(directory), token.digest])
    write_file(directory / USED_TOKENS_FILE, "".join(f"{digest}\n" for digest in digests).encode())
    write_file(directory / ISSUER_FILE, encode_pretty(IssuerFile(token.address, options.service_account_token)))
    (directory / UNFINISHED_FILE).unlink(missing_ok=True)


# ------------------------------------------------------------------------------------ a directory that has joined


def _configure_joined(options: JoinOptions) -> JoinResult:
    """Apply the options to a directory that has joined. The token may be missing, but not for another host."""
    directory = options.directory
    roles = _enrolled_roles(directory)
    if not roles:
        raise EnrollmentError(f"{directory} has joined, but its TLS certificate is missing. Restore it from a backup.")
    result = _describe(directory, roles[0])
    identity = result.identity
    check_role(options, identity.role, f"{directory} belongs to {identity.role.value} {identity.name}")
    _check_cluster(options, identity.cluster, str(directory))
    path = options.service_account_token
    if path is not None and path != read_issuer_file(directory).service_account_token:
        raise TokenMismatchError(f"{directory} did not join with the service account token {path}. Add --rejoin.")
    with contextlib.suppress(TokenMalformedError):
        token = options.read_token()
        _require_token_for(directory, result, token)
        result = replace(result, has_unused_token=token.digest not in _used_tokens(directory))
        if result.has_unused_token and set(token.agents) != set(identity.agents):
            raise TokenMismatchError(
                f"{directory} has joined for the agents {', '.join(identity.agents)}, but the token is for "
                f"{', '.join(token.agents):.200}. To change the agents, add --rejoin. The token was not used."
            )
    with locked_directory(directory):
        options.node.apply(directory)
        _set_listen(options)
    return result


def _used_tokens(directory: Path) -> list[str]:
    file = directory / USED_TOKENS_FILE
    return read_enrollment_file(file).decode().split() if file.exists() else []


def moved_from(options: JoinOptions, identity: Identity) -> str:
    """Return the address with which a node joined if --address differs from it, and an empty string otherwise."""
    address = _joined_address(options.directory, identity) if options.address else ""
    return "" if address == options.address else address


def _set_listen(options: JoinOptions) -> None:
    file = NodeDirectory(options.directory).config
    if options.listen is not None and (config := read_config(file)).listen != options.listen:
        write_config(file, replace(config, listen=options.listen))


def _describe(directory: Path, role: Role) -> JoinResult:
    paths = credential_paths(directory, role)
    certificate = read_enrollment_file(paths.certificate)
    epochs = load_epochs(directory, load_genesis(directory / "genesis.json"))
    signing_key = SigningKey.load(paths.signing_key).public_key if role in SIGNING_ROLES else b""
    key = signing_key_digest(signing_key) if signing_key else pki.key_digest(certificate)
    identity = pki.identity_from_certificate(certificate)
    if identity.cluster != epochs.genesis.cluster:
        raise EnrollmentError(
            f"{directory} has a TLS certificate for the cluster {identity.cluster}, but the genesis file of the "
            f"cluster {epochs.genesis.cluster}. One of them was replaced. Restore the directory from a backup, or "
            "delete it and join with a new token."
        )
    return JoinResult(identity, key, signing_key, epochs)


def _update(file: Path, content: bytes) -> None:
    """Write a file unless it has this content, so that a waiting host does not write to its disk every second."""
    if not file.exists() or read_enrollment_file(file) != content:
        write_file(file, content)
