"""`acp join` and `acp admin issuer` as root on a host that `deploy/systemd/install.sh` has prepared.

Root reads the operator's input, writes /etc/acp and runs systemctl. A child process with the service's user does
everything that involves the network or the service's directory, and returns its result as JSON.
"""

from __future__ import annotations

import getpass
import os
import shlex
import signal
import sys
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import msgspec
import typer

from replication._util.escape import shell_quote
from replication._util.privileges import become
from replication.admin import host_services
from replication.admin.ca import is_ca_dir
from replication.admin.host_services import CONFIG_DIR, ISSUER, SETTINGS_FILE, SIDECAR, VIEWERS, Service, ServiceError
from replication.admin.node_options import NodeOptions
from replication.cli.main import ExitCode, application, exit_code, format_error
from replication.cli.output import CommandResult, note, plain_string
from replication.crypto.roles import Role
from replication.errors import CallerError, OperatorError
from replication.issuer import administration
from replication.issuer.administration import Delegation, IssuerPlan
from replication.issuer.directory import IssuerDirectory
from replication.issuer.joining import JoinOptions, check_role
from replication.issuer.tokens import MAX_TOKEN_BYTES, Token
from replication.schema.genesis import parse_genesis

SIDECAR_OPTIONS: Final = "--listen 127.0.0.1:8090"

MAX_RESULT_BYTES: Final = 64 * 1024 * 1024

_REQUIRED_ARGUMENTS: Final = {"service publish": ["."], "service execute": ["--node-dir", "."]}
"""Placeholders for the arguments that the units supply, without which a command line does not parse."""

_CONSOLE_FILES: Final = ("--tls-cert", "--tls-key", "--proxy-cert")


class _Outcome(msgspec.Struct, frozen=True):
    """The result of a child process. Root only prints it, or writes it to a file with a fixed name."""

    document: dict[str, Any]
    messages: list[str]
    genesis: str = ""


def join(
    options: JoinOptions, viewer: str | None, unit_options: str | None, run: Callable[[JoinOptions], CommandResult]
) -> CommandResult:
    """Join as the user of the service that the token selects, and start that service.

    Args:
        options: The operator's input. Its directory is ignored.
        viewer: The value of --service.
        unit_options: The value of --options.
        run: The function that joins with the final options.
    """
    host_services.require_installed("--dir")
    if options.token is None and options.token_file is None:
        options = replace(options, token=_ask_for_token())
    token = options.read_token()
    check_role(options, token.role, f"The token is for {token.role.value} {token.name}")
    service = host_services.select_service(token.role, token.name, viewer)
    words, credentials = _parse_unit_options(service, unit_options)
    options = replace(options, directory=service.directory, token=token.text, token_file=None)
    host_services.create_directories()
    has_changed = words is not None
    settings_hint = ""
    with ExitStack() as stack:
        if token.role is Role.NODE:
            directory = CONFIG_DIR / token.name
            files = host_services.settings_files(directory, options.node)
            has_changed = stack.enter_context(host_services.installing_settings(directory, files, service.user))
            options = replace(options, node=NodeOptions(settings_file=directory / SETTINGS_FILE))
            settings_hint = f" Its settings are in {directory / SETTINGS_FILE}."
        outcome = _run_as(service.user, lambda: _with_genesis(run(options), service))
    if service == SIDECAR:
        _publish_genesis(token, outcome.genesis.encode())
    if words is not None:
        host_services.configure(service, words, credentials)
    restart = has_changed or options.listen is not None or bool(outcome.document.get("changed"))
    return _start(service, outcome, restart=restart, hint=settings_hint)


def _with_genesis(result: CommandResult, service: Service) -> _Outcome:
    genesis = (service.directory / "genesis.json").read_bytes().decode()
    return _Outcome(dict(result.document), list(result.messages), genesis)


def _publish_genesis(token: Token, raw: bytes) -> None:
    """Put the agents' trust anchor where they can read it and the sidecar cannot change it."""
    if not token.describes(parse_genesis(raw)):
        raise OperatorError(
            f"The genesis file in {SIDECAR.directory} belongs to another cluster than the token. Delete that directory, "
            "and join with a new token."
        )
    host_services.write_config_file(CONFIG_DIR / "genesis.json", raw, 0o644)


def _ask_for_token() -> str:
    return getpass.getpass("Token: ") if sys.stdin.isatty() else sys.stdin.read(2 * MAX_TOKEN_BYTES)


def _parse_unit_options(service: Service, text: str | None) -> tuple[list[str] | None, dict[str, Path]]:
    """Check --options before the token is used. Return the unit's new options, if any, and the files to pass to it."""
    if service.options_file is None:
        if text is not None:
            raise CallerError("--options has no effect on a node. Configure the node with --settings FILE.")
        return None, {}
    if text is None and service.options_file.exists():
        return None, {}
    try:
        words = shlex.split(text if text is not None else SIDECAR_OPTIONS if service == SIDECAR else "")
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
    result = [part for word in words for part in (word.split("=", 1) if word.startswith(_CONSOLE_FILES) else [word])]
    credentials = {}
    for index, option in enumerate(result[:-1]):
        if option in _CONSOLE_FILES:
            file = Path(result[index + 1]).absolute()  # Symbolic links stay, because Certbot redirects them.
            if not file.is_file():
                raise CallerError(f"{option} {file} does not exist. Specify a PEM file. The token was not used.")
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

    def inspect() -> _Outcome:
        administration.check_directories(directory, host_services.CA_DIR)
        return _Outcome({"exists": directory.settings_file.exists()}, [])

    if ca_dir.resolve().is_relative_to(ISSUER.directory.parent):
        raise CallerError(f"The issuer could read the root key in {ca_dir}. Choose another --ca-dir.")
    is_needed = is_ca_dir(ca_dir) or not _run_as(ISSUER.user, inspect).document["exists"]
    delegation = administration.delegate(ca_dir, plan.cluster) if is_needed else None

    def create() -> _Outcome:
        result = run(directory, delegation)
        return _Outcome(dict(result.document), list(result.messages))

    outcome = _run_as(ISSUER.user, create)
    hint = ""
    if delegation is not None:
        hint = f" It does not need the root CA's key: move {shell_quote(ca_dir)} to offline storage."
    # The lines are indented, so that a terminal does not wrap them.
    tokens = [f"  {name}: {token}" for name, token in outcome.document["tokens"].items()]
    return _start(ISSUER, outcome, *tokens, restart=bool(outcome.document["created"]), hint=hint)


def open_issuer() -> IssuerDirectory:
    """Become the issuer's user for the rest of this command, and return the issuer's directory."""
    host_services.require_installed("--issuer-dir")
    become(ISSUER.user)
    return IssuerDirectory(ISSUER.directory)


def _start(service: Service, outcome: _Outcome, *output: str, restart: bool, hint: str) -> CommandResult:
    """Start a service. The result is shown even if that fails, because it has values that are printed only once."""
    document = outcome.document | {"unit": service.unit}
    try:
        host_services.start(service, restart=restart)
    except ServiceError as error:
        lines = format_error(error)
        document["error"] = "\n".join(lines)
        return CommandResult(document, *output, messages=[*outcome.messages, *lines], code=ExitCode.OPERATOR)
    return CommandResult(document, *output, messages=[*outcome.messages, f"Started {service.unit}.{hint}"])


def _run_as(user: str, work: Callable[[], _Outcome]) -> _Outcome:
    """Run a function in a child process as a system user. If it fails, the child reports the error, and `acp` exits."""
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
    # The terminal sends Ctrl-C to both processes, so the parent only has to wait for the child.
    previous = {signal.SIGINT: signal.signal(signal.SIGINT, signal.SIG_IGN)}
    for number in (signal.SIGTERM, signal.SIGHUP):
        previous[number] = signal.signal(number, lambda *_: os.kill(child, signal.SIGTERM))
    try:
        with os.fdopen(reader, "rb") as pipe:
            raw = pipe.read(MAX_RESULT_BYTES)
        status = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
    finally:
        for number, handler in previous.items():
            signal.signal(number, handler)
    if status < 0:
        raise OperatorError(f"The process of the user {user} was killed by signal {-status}. Repeat the command.")
    if status:
        raise typer.Exit(status)
    return msgspec.json.decode(raw, type=_Outcome)


def _work_as(user: str, work: Callable[[], _Outcome], writer: int) -> ExitCode:
    try:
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
