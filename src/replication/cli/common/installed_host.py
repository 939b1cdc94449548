"""Performs `acp join` and `acp admin issuer` for root, on a host that `deploy/systemd/install.sh` has prepared.

On such a host, each service has its own system user and directory, and one `sudo acp join` is meant to leave the
service running. That needs root, but root should not handle what the network or a compromised service supplies. The
work is therefore divided.

Root reads the operator's input, writes /etc/acp and runs systemctl. A child process with the service's user does
everything that involves the network or the service's directory, and returns its result as JSON (see `run_as`). Another
child process reads the root CA's key, so that no process of a service's user inherits that key in its memory.
"""

from __future__ import annotations

import getpass
import os
import resource
import shlex
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, Final, TypeVar, cast

import msgspec
import typer

from replication._util.files import MAX_PEM_BYTES, read_if_present, read_protected
from replication._util.host.privileges import become
from replication._util.host.systemd import STATE_DIR
from replication._util.paths import read_bytes
from replication._util.shell import shell_quote
from replication._util.text import decode_text
from replication.admin.enrollment.ca import is_ca_dir
from replication.admin.enrollment.node_options import NodeOptions
from replication.admin.errors import (
    ServiceError,
    TokenExpiredError,
    TokenMalformedError,
    TokenMismatchError,
    TokenUnknownError,
)
from replication.admin.hosts import host_services
from replication.admin.hosts.host_services import CONFIG_DIR, ISSUER, SETTINGS_FILE, SIDECAR, VIEWERS, Service
from replication.admin.issuer import administration
from replication.admin.issuer.administration import INTERMEDIATE_DAYS, Delegation, IssuerPlan, NewCluster
from replication.admin.issuer.directory import IssuerDirectory
from replication.admin.issuer.joining import POLL_SECONDS, UNFINISHED_FILE, JoinOptions, check_role
from replication.admin.issuer.tokens import MAX_TOKEN_BYTES, Token
from replication.cli.common.main import ExitCode, application, exit_code, format_error
from replication.cli.common.output import CommandResult, note, plain_string
from replication.cli.common.signals import exit_code_of, forwarding_signals
from replication.enforcer.gate.cache import StatusListCache
from replication.errors import CallerError, OperatorError, ReplicationError, VerificationError
from replication.protocol.crypto.renewal_messages import ISSUER_FILE
from replication.protocol.crypto.roles import Role
from replication.protocol.schema.genesis import Genesis, parse_genesis
from replication.protocol.verify.epochs import EpochChain
from replication.protocol.verify.genesis_file import EPOCHS_FILE, load_epochs, load_genesis

SIDECAR_OPTIONS: Final = "--listen 127.0.0.1:8090"

AGENTS_GENESIS: Final = CONFIG_DIR / "genesis.json"
"""The genesis file that the agents on this host trust. They can read it, and the sidecar cannot change it."""

GATE_DIR: Final = STATE_DIR / "acp-gate"

OWN_TOKEN_MS: Final = 10 * 60 * 1000
"""The lifetime of a token that `acp join` creates for itself."""

MAX_RESULT_BYTES: Final = 64 * 1024 * 1024

_REQUIRED_ARGUMENTS: Final = {"service publish": ["."], "service execute": ["--node-dir", "."]}
"""Placeholders for the arguments that the units supply, without which a command line does not parse."""

_CONSOLE_FILES: Final = ("--tls-cert", "--tls-key", "--proxy-cert")

_T = TypeVar("_T")


class _StaleTokenError(Exception):
    """The token has expired or is unknown to the issuer, and the operator has asked to wait for another."""


class _ChildResult(msgspec.Struct, frozen=True):
    """The result of a child process. Root only prints it, or writes it to a file with a fixed name."""

    document: dict[str, Any]
    messages: list[str]
    genesis: str = ""
    """The content of the genesis file that the service received when it joined."""
    refusal: str = ""
    """With --wait, the error for a token that has expired or is unknown to the issuer."""

    @classmethod
    def of(cls, result: CommandResult, genesis: str = "") -> _ChildResult:
        return cls(cast("dict[str, Any]", result.document), list(result.messages), genesis)


def join(
    options: JoinOptions, choice: str | None, unit_options: str | None, run: Callable[[JoinOptions], CommandResult]
) -> CommandResult:
    """Join as the user of the service that the token selects, and start that service.

    Args:
        options: The operator's input. Its directory is ignored.
        choice: The value of --service, which says what the token of a viewer or an operator runs.
        unit_options: The value of --options, which are the command-line options for the service's systemd unit.
        run: The function that joins with the final options.
    """
    host_services.require_installed("--dir")
    if options.token is None and options.token_file is None:
        options = replace(options, token=_ask_for_token())
    stale = ""
    while True:
        token = _wait_for_token(options, stale)
        try:
            return _join_with(token, options, choice, unit_options, run)
        except _StaleTokenError as error:
            note(f"Waiting: {error}")
            stale = token.text


def create_token(options: JoinOptions, name: str, agents: Sequence[str], choice: str | None) -> str:
    """Return a token from this host's issuer, which root could also get from `acp admin issuer token`."""
    host_services.require_installed("a token and --dir")
    role = options.role or (host_services.role_of_service(choice) if choice else Role.ENFORCER if agents else Role.NODE)
    if role is Role.NODE and options.address is None:
        raise CallerError("--name needs --address for a voter, --agent for a sidecar, --service or --role. Add one.")
    service = host_services.select_service(role, name, choice)
    has_joined = run_as(service.user, (service.directory / ISSUER_FILE).exists, bool)
    # The issuer may have given the name to an earlier attempt of this service, which then failed.
    holder = f"{role.value} {name}".encode()
    is_retry = run_as(service.user, lambda: read_if_present(service.directory / UNFINISHED_FILE) == holder, bool)

    def create() -> str:
        directory = IssuerDirectory(ISSUER.directory)
        if not directory.settings_file.exists():
            raise CallerError("--name works only on the issuer's host. Omit it, and paste a token from that host.")
        token = administration.draft_token(directory, role, name, agents, OWN_TOKEN_MS)
        if options.rejoins or not has_joined:  # A repeated join only compares the token with its directory.
            # A compromised service can claim any name, so it has to prove the claim with the holder's key.
            administration.register_token(directory, token, is_for_holder=has_joined or is_retry)
        return token.text

    return run_as(ISSUER.user, create, str)


def _waits_for_file(options: JoinOptions) -> bool:
    return options.waits and options.token_file is not None


def _wait_for_token(options: JoinOptions, stale: str) -> Token:
    """Return the token. With --wait, wait until the token file has a well-formed token other than `stale`."""
    reported = ""
    while True:
        try:
            if (token := options.read_token()).text != stale:
                return token
        except TokenMalformedError as error:
            if not _waits_for_file(options):
                raise
            if str(error) != reported:
                reported = str(error)
                note(f"Waiting: {reported}")
        time.sleep(POLL_SECONDS)


def _join_with(
    token: Token,
    options: JoinOptions,
    choice: str | None,
    unit_options: str | None,
    run: Callable[[JoinOptions], CommandResult],
) -> CommandResult:
    """Make one attempt to join, and start the service. Raise `_StaleTokenError` to wait for another token."""
    check_role(options, token.role, f"The token is for {token.role.value} {token.name}")
    service = host_services.select_service(token.role, token.name, choice)
    words, credentials = _parse_unit_options(service, unit_options)
    if service == SIDECAR and AGENTS_GENESIS.exists():
        _require_expected(load_genesis(AGENTS_GENESIS), AGENTS_GENESIS, token, options.cluster_id)
    waits = _waits_for_file(options)
    options = replace(options, directory=service.directory, token=token.text, token_file=None)
    host_services.create_directories()
    has_changed = words is not None
    hint = ""
    with ExitStack() as stack:
        if token.role is Role.NODE:
            directory = CONFIG_DIR / token.name
            files = host_services.settings_files(directory, options.node)
            has_changed = stack.enter_context(host_services.installing_settings(directory, files, service.user))
            host_services.require_loadable(service, directory / SETTINGS_FILE)
            options = replace(options, node=NodeOptions(settings_file=directory / SETTINGS_FILE))
            hint = f" Its settings are in {directory / SETTINGS_FILE}."
        outcome = run_as(service.user, lambda: _try_join(options, run, waits=waits), _ChildResult)
        if waits and outcome.refusal:
            raise _StaleTokenError(outcome.refusal)
    if service == SIDECAR:
        cluster = _publish_genesis(token, options.cluster_id, outcome.genesis.encode())
        publish_epochs()
        hint = f" The agents on this host trust the cluster {cluster}."
    if words is not None:
        host_services.configure(service, words, credentials)
    restart = has_changed or options.listen is not None or bool(outcome.document.get("changed"))
    return _start(service, outcome, restart=restart, hint=hint)


def _try_join(options: JoinOptions, run: Callable[[JoinOptions], CommandResult], *, waits: bool) -> _ChildResult:
    """Join. With `waits`, return the refusal of a stale token, because only root can read the token file again."""
    try:
        result = run(options)
    except (TokenExpiredError, TokenUnknownError) as error:
        if not waits:
            raise
        return _ChildResult({}, [], refusal=str(error))
    return _ChildResult.of(result, read_bytes(options.directory / "genesis.json").decode())


def _publish_genesis(token: Token, cluster_id: str | None, raw: bytes) -> str:
    """Create the agents' trust anchor from the sidecar's untrusted genesis file, and return the cluster ID.

    An existing anchor is never replaced, because a token from before the founding does not pin the voters' keys.
    """
    genesis = parse_genesis(raw)
    _require_expected(genesis, SIDECAR.directory / "genesis.json", token, cluster_id)
    if not AGENTS_GENESIS.exists():
        # This replaces the epochs of the host's previous cluster.
        host_services.write_config_file(AGENTS_GENESIS.with_name(EPOCHS_FILE), EpochChain(genesis).text, 0o644)
        host_services.write_config_file(AGENTS_GENESIS, raw, 0o644)
    elif (trusted := load_genesis(AGENTS_GENESIS).cluster) != genesis.cluster:
        raise TokenMismatchError(
            f"{SIDECAR.directory} has the genesis file of the cluster {genesis.cluster}, but the agents trust the "
            f"cluster {trusted} in {AGENTS_GENESIS}, which was kept. The sidecar or the issuer may be compromised. "
            f"Delete {SIDECAR.directory}, and join with a new token."
        )
    return genesis.cluster


def publish_epochs() -> None:
    """Extend the epochs beside the agents' genesis file with those that the sidecar has learned.

    Root verifies every proof and drops none, so the sidecar can neither invent a change nor take one back.

    Raises:
        OperatorError: The sidecar's epochs are invalid, or contradict those of the agents, which are kept.
    """
    genesis, file = load_genesis(AGENTS_GENESIS), AGENTS_GENESIS.with_name(EPOCHS_FILE)
    raw = run_as(SIDECAR.user, lambda: _sidecar_epochs(genesis), bytes)
    known = load_epochs(file.parent, genesis)  # Only now, because the sidecar's user can delay the child at will.
    try:
        if raw and (known.learn(EpochChain.read(raw, genesis)) or not file.exists()):
            host_services.write_config_file(file, known.text, 0o644)
    except VerificationError as error:
        raise OperatorError(
            f"The sidecar's epochs were refused, and {file} was kept: {error}. Stop acp-sidecar, empty "
            f"{SIDECAR.directory} and {GATE_DIR}, and join with a new token. If the voters' own {EPOCHS_FILE} differs "
            f"from {file}, replace that file with theirs."
        ) from error


def _sidecar_epochs(genesis: Genesis) -> bytes:
    """Return the epochs in the sidecar's directory and in its cache, which is all that a follower of mirrors has.

    The result is empty if only a cache says that nothing has changed, which a mirror cannot vouch for.
    """
    epochs = load_epochs(SIDECAR.directory, genesis)
    for cached in StatusListCache(GATE_DIR).epoch_chains(genesis):
        with suppress(ReplicationError):  # The sidecar also ignores a file that contradicts its own.
            epochs.learn(cached)
    return epochs.text if epochs.proofs or (SIDECAR.directory / EPOCHS_FILE).exists() else b""


def _require_expected(genesis: Genesis, file: Path, token: Token, cluster_id: str | None) -> None:
    if not token.describes(genesis) or cluster_id not in (None, genesis.cluster):
        raise TokenMismatchError(
            f"{file} belongs to the cluster {genesis.cluster}, but the token or --cluster-id names another cluster. "
            f"Check both with the cluster's operators. To move this host to another cluster, first delete "
            f"{SIDECAR.directory} and {AGENTS_GENESIS}."
        )


def _ask_for_token() -> str:
    if sys.stdin.isatty():
        return getpass.getpass("Token: ")
    return decode_text(sys.stdin.buffer.read(4 * MAX_TOKEN_BYTES), "Standard input", CallerError)


def _parse_unit_options(service: Service, text: str | None) -> tuple[list[str] | None, dict[str, Path]]:
    """Check --options before the token is used. Return the unit's new options, if any, and the files to pass to it."""
    if service.options_file is None:
        if text is not None:
            raise CallerError("--options has no effect on a node. Configure the node with --settings FILE.")
        return None, {}
    if text is None and service.options_file.exists():
        return None, {}
    default = SIDECAR_OPTIONS if service == SIDECAR else ""
    try:
        words = shlex.split(default if text is None else text)
    except ValueError as error:
        raise CallerError(f"Cannot parse --options: {error}. Check the quotes.") from error
    host_services.format_options(words)
    values = _parse_command(service.command, words)
    if service.command == "service execute" and not (values["command"] or values["webhook"]):
        raise CallerError(
            "An executor needs an action. Add --options '--command PROGRAM' or --options '--webhook URL'."
        )
    if service != VIEWERS["console"]:
        return words, {}
    if not (values["origin"] and values["listen"]):
        raise CallerError(
            "The console needs an address. Add --options '--origin https://HOST:PORT --listen ADDRESS --tls-cert FILE "
            "--tls-key FILE'."
        )
    return _with_credentials(service, words)


def _parse_command(name: str, words: Sequence[str]) -> dict[str, Any]:
    """Parse the options of an `acp` command without running it, and return their values."""
    command: Any = typer.main.get_command(application(name.split()))
    for word in name.split():
        command = command.commands[word]
    context = command.make_context(f"acp {name}", [*_REQUIRED_ARGUMENTS.get(name, ()), *words])
    return dict(context.params)


def _with_credentials(service: Service, words: Sequence[str]) -> tuple[list[str], dict[str, Path]]:
    """Replace the paths of the console's TLS files with the paths at which systemd provides them."""
    # `--tls-key=FILE` becomes two words, so that the loop has to handle only one spelling.
    result = [part for word in words for part in (word.split("=", 1) if word.startswith(_CONSOLE_FILES) else [word])]
    credentials = {}
    for index, option in enumerate(result[:-1]):
        if option in _CONSOLE_FILES:
            file = Path(result[index + 1]).absolute()  # Symbolic links stay, because Certbot redirects them.
            if not file.is_file():
                raise CallerError(f"{option} {file} does not exist. Specify a PEM file. The token was not used.")
            read_protected(file, MAX_PEM_BYTES)  # systemd reads the file as root at each start.
            name = option.removeprefix("--")
            credentials[name] = file
            result[index + 1] = str(host_services.credential_path(service, name))
    return result, credentials


def create_issuer(
    plan: IssuerPlan, ca_dir: Path, run: Callable[[IssuerDirectory, Delegation | None], CommandResult]
) -> CommandResult:
    """Create the intermediate CA as root, create the issuer with `run` as its own user, and start it."""
    host_services.require_installed("--issuer-dir")
    host_services.create_directories()
    directory = IssuerDirectory(ISSUER.directory)

    def has_issuer() -> bool:
        administration.check_directories(directory, host_services.CA_DIR)
        return directory.settings_file.exists()

    is_needed = is_ca_dir(ca_dir) or not run_as(ISSUER.user, has_issuer, bool)
    delegation = delegate(ca_dir, plan.cluster) if is_needed else None
    outcome = run_as(ISSUER.user, lambda: _ChildResult.of(run(directory, delegation)), _ChildResult)
    hint = ""
    if delegation is not None:
        hint = f" It does not need the root CA's key: move {shell_quote(ca_dir)} to offline storage."
    # The lines are indented, so that a terminal does not wrap them.
    tokens = [f"  {name}: {token}" for name, token in outcome.document["tokens"].items()]
    return _start(ISSUER, outcome, *tokens, restart=bool(outcome.document["created"]), hint=hint)


def delegate(ca_dir: Path, cluster: NewCluster | None, days: float = INTERMEDIATE_DAYS) -> Delegation:
    """Create an intermediate CA in a child process of root, whose memory takes the root key with it when it ends."""
    if ca_dir.resolve().is_relative_to(ISSUER.directory.parent):
        raise CallerError(f"The issuer could read the root key in {ca_dir}. Choose another --ca-dir.")
    return run_as(None, lambda: administration.delegate(ca_dir, cluster, days), Delegation)


def open_issuer() -> IssuerDirectory:
    """Become the issuer's user for the rest of this command, and return the issuer's directory."""
    host_services.require_installed("--issuer-dir")
    become(ISSUER.user)
    return IssuerDirectory(ISSUER.directory)


def _start(service: Service, outcome: _ChildResult, *output: str, restart: bool, hint: str) -> CommandResult:
    """Start a service. The result is shown even if that fails, because it has values that are printed only once."""
    document = outcome.document | {"unit": service.unit}
    try:
        host_services.start(service, restart=restart)
    except ServiceError as error:
        lines = format_error(error)
        document["error"] = "\n".join(lines)
        return CommandResult(document, *output, messages=[*outcome.messages, *lines], code=ExitCode.OPERATOR)
    return CommandResult(document, *output, messages=[*outcome.messages, f"Started {service.unit}.{hint}"])


def run_as(user: str | None, work: Callable[[], _T], result_type: type[_T]) -> _T:
    """Run a function in a child process as a system user, or as root for None.

    If the function fails, the child reports the error, and `acp` exits.
    """
    reader, writer = os.pipe()
    child = os.fork()
    if child == 0:
        code = ExitCode.INTERNAL
        try:
            os.close(reader)
            code = _work_as(user, work, writer)
        finally:
            os._exit(code)  # The child must never run the rest of root's command.
    os.close(writer)
    with forwarding_signals(child):
        with os.fdopen(reader, "rb") as pipe:
            raw = pipe.read(MAX_RESULT_BYTES)
        status = exit_code_of(child, user or "root")
    if status:
        raise typer.Exit(status)
    return msgspec.json.decode(raw, type=result_type)


def _work_as(user: str | None, work: Callable[[], object], writer: int) -> ExitCode:
    try:
        resource.setrlimit(resource.RLIMIT_CORE, (0, 0))  # A core dump would contain keys.
        if user is not None:
            become(user)
        with os.fdopen(writer, "wb") as pipe:
            pipe.write(msgspec.json.encode(work(), enc_hook=plain_string))
    except KeyboardInterrupt:
        note("interrupted")
        return ExitCode.INTERRUPTED
    except Exception as error:
        note(*format_error(error))
        return exit_code(error)
    return ExitCode.OK
