"""The systemd services of a host that `deploy/systemd/install.sh` has prepared, and their files in /etc/acp.

On such a host, an operator runs commands such as `acp join` as root and names no directory. The command uses this
module to select the service for a token's role (`select_service`), to write its options (`configure`) and a voter's
settings (`settings_files`, `installing_settings`), and to `start` it. Each kind of service has its own system user.

Root writes only to directories that belong to root. A service's own directory is under the control of that service,
which could plant symbolic links there, so only the service's user ever touches it. Root copies only files
that no other user controls, because a link could otherwise make it hand any file to a service.
"""

from __future__ import annotations

import contextlib
import grp
import os
import re
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any, Final

from replication._util.files import atomic_write, read_if_present, read_protected
from replication._util.host.systemd import STATE_DIR, TMPFILES
from replication._util.paths import require_exclusive
from replication._util.text import decode_text
from replication._util.toml import edit_toml, parse_toml
from replication.admin.enrollment.node_options import NodeOptions, validate_policy_file
from replication.admin.errors import ServiceError
from replication.errors import CallerError, OperatorError
from replication.node.setup.config import read_settings
from replication.node.setup.directory import NodeDirectory
from replication.policy.errors import PolicyError
from replication.policy.file.loading import POLICY_FILES
from replication.policy.source_files import SourceFiles
from replication.protocol.crypto.roles import Role

CONFIG_DIR: Final = Path("/etc/acp")
UNIT_DIR: Final = Path("/etc/systemd/system")
LOAD_POLICY: Final = ("/opt/acp/bin/python", "-I", "/opt/acp/load_policy.py")
CA_DIR: Final = STATE_DIR / "acp-ca"
SETTINGS_FILE: Final = "settings.toml"

MAX_FILE_BYTES: Final = 16 * 1024 * 1024
"""The size limit for a settings file, and for each file that it names."""

_SAFE_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,99}", re.ASCII)
_PLAIN_WORD: Final = re.compile(r"[\w@%+=:,./\[\]-]+", re.ASCII)


@dataclass(frozen=True, slots=True)
class Service:
    """One service on an installed host.

    Attributes:
        user: The system user that runs the service.
        unit: The name of the systemd unit.
        directory: The directory with the service's keys.
        command: The `acp` command that the unit runs.
        options_file: The environment file with the command's options, or None if the unit takes no options.
    """

    user: str
    unit: str
    directory: Path
    command: str
    options_file: Path | None


def _single(name: str, directory: str, command: str) -> Service:
    user = f"acp-{name}"
    return Service(user, f"{user}.service", STATE_DIR / user / directory, command, CONFIG_DIR / f"{name}.env")


ISSUER: Final = _single("issuer", "issuer", "service issue")
SIDECAR: Final = _single("sidecar", "enforcer", "sidecar")
VIEWERS: Final = {
    "console": _single("console", "viewer", "console"),
    "publish": _single("publish", "viewer", "service publish"),
    "notify": _single("notify", "viewer", "service notify"),
}
INTAKE: Final = _single("intake", "operator", "service intake")

NAMED_SERVICES: Final = {Role.VIEWER: VIEWERS, Role.OPERATOR: {"intake": INTAKE}}
"""The services that --service selects, by the role that they need. People have these roles too."""


def role_of_service(choice: str) -> Role:
    """Return the role that a value of --service needs."""
    return next(role for role, services in NAMED_SERVICES.items() if choice in services)


def select_service(role: Role, name: str, choice: str | None) -> Service:
    """Return the service that runs with a token's role. `choice` is the value of --service.

    Raises:
        CallerError: The role has no service, or does not match `choice`, or the name cannot be part of a unit's name.
    """
    if choice is not None and role is not (needed := role_of_service(choice)):
        raise CallerError(
            f"--service {choice} needs a token with the role {needed.value}, but this token has the role {role.value}. "
            f"On the issuer's host, create one with: acp admin issuer token {needed.value} NAME"
        )
    if choice is not None:
        return NAMED_SERVICES[role][choice]
    if role is Role.ENFORCER:
        return SIDECAR
    if role not in (Role.NODE, Role.EXECUTOR):
        option = f"--service {'|'.join(NAMED_SERVICES[role])}, or " if role in NAMED_SERVICES else ""
        raise CallerError(f"A token with the role {role.value} does not select a service. Specify {option}--dir DIR.")
    if _SAFE_NAME.fullmatch(name) is None or name == "gate" or name.endswith((".env", ".json", ".toml", ".txt")):
        raise CallerError(f"The name {name!r:.100} cannot be used on a systemd host. Choose a name such as node-1.")
    if role is Role.NODE:
        return Service("acp", f"acp-node@{name}.service", STATE_DIR / "acp" / name, "node run", None)
    directory = STATE_DIR / "acp-executor" / name
    options_file = CONFIG_DIR / f"executor-{name}.env"
    return Service("acp-executor", f"acp-executor@{name}.service", directory, "service execute", options_file)


def enabled_services(user: str) -> list[Service]:
    """Return the services that start at boot as a system user. Only root can add one."""
    enabled = UNIT_DIR / "multi-user.target.wants"
    services = [SIDECAR, INTAKE, *VIEWERS.values()]
    for role in (Role.NODE, Role.EXECUTOR):
        units = sorted(enabled.glob(f"acp-{role.value}@*.service"))
        services += [select_service(role, unit.stem.partition("@")[2], None) for unit in units]
    return [service for service in services if service.user == user and (enabled / service.unit).is_symlink()]


def require_installed(option: str) -> None:
    """Raise `CallerError` unless this process is root on an installed host. `option` selects a directory instead."""
    if not TMPFILES.exists():
        raise CallerError(
            f"No directory was specified. Specify {option} DIR. To run the service under systemd instead, first run "
            "deploy/systemd/install.sh."
        )
    if os.geteuid() != 0:
        raise CallerError(
            f"Managing this host's services needs root. Run the command with sudo, or specify {option} DIR."
        )


def create_directories() -> None:
    """Create the services' directories, which a lost disk may have taken with it."""
    _run("systemd-tmpfiles", "--create", str(TMPFILES))


def format_options(words: Sequence[str]) -> bytes:
    """Return an environment file from which systemd expands `$ACP_OPTIONS` to exactly these arguments.

    systemd removes quotes twice: when it reads the file, and when it splits the value.

    Raises:
        CallerError: An argument has a control character.
    """
    if not all(word.isprintable() for word in words):
        raise CallerError("The service's options contain a control character, such as a line break. Remove it.")
    value = " ".join(word if _PLAIN_WORD.fullmatch(word) else _double_quote(word, r'["\\]') for word in words)
    if not all(map(_PLAIN_WORD.fullmatch, words)):
        value = _double_quote(value, r'["\\`$]')
    return f"ACP_OPTIONS={value}\n".encode()


def _double_quote(text: str, special: str) -> str:
    return '"' + re.sub(special, r"\\\g<0>", text) + '"'


def configure(service: Service, words: Sequence[str], credentials: Mapping[str, Path]) -> None:
    """Write a unit's options, and the files that systemd passes to the service at each start, by name."""
    drop_in = UNIT_DIR / f"{service.unit}.d" / "acp-join.conf"
    if credentials:
        lines = [f"LoadCredential={name}:{str(file).replace('%', '%%')}" for name, file in credentials.items()]
        drop_in.parent.mkdir(mode=0o755, exist_ok=True)
        write_config_file(drop_in, "\n".join(["[Service]", *lines, ""]).encode(), 0o644)
    else:
        drop_in.unlink(missing_ok=True)
    if service.options_file is not None:  # The options may contain a secret, such as the URL of a webhook.
        write_config_file(service.options_file, format_options(words), 0o600)


def credential_path(service: Service, name: str) -> Path:
    """Return the path at which a service finds a file that `configure` has passed to it."""
    return Path("/run/credentials") / service.unit / name


def write_config_file(path: Path, data: bytes, mode: int, gid: int = -1) -> None:
    """Replace a file atomically, with a mode that does not depend on the umask."""
    with atomic_write(path, private=True) as file:
        os.fchown(file.fileno(), -1, gid)
        os.fchmod(file.fileno(), mode)
        file.write(data)


def start(service: Service, *, restart: bool) -> None:
    """Enable a service, and wait until it has started. With `restart`, a running service is restarted.

    Raises:
        ServiceError: The service did not start.
    """
    _run("systemctl", "enable", "--quiet", service.unit)  # This also reloads the units.
    try:
        _run("systemctl", "restart" if restart else "start", service.unit)
    except ServiceError as error:
        failure = ServiceError(f"{service.unit} did not start. Correct the cause, and repeat this command. Its log:")
        log = _run("journalctl", "--no-pager", "--output=cat", "--lines=8", f"--unit={service.unit}")
        for line in log.splitlines():
            failure.add_note(line)
        raise failure from error


def require_loadable(service: Service, settings: Path) -> None:
    """Raise `PolicyError` unless a node could load its policy, with the user and the environment of its unit."""
    result = subprocess.run([*LOAD_POLICY, service.unit, settings], stdin=subprocess.DEVNULL, check=False)  # noqa: S603
    if result.returncode:
        raise PolicyError(
            f"{service.unit} cannot load the policy. Correct the error above, and repeat this command. The token was "
            "not used."
        )


def _run(*command: str) -> str:
    result = subprocess.run(command, capture_output=True, text=True, errors="replace", check=False)  # noqa: S603
    if result.returncode:
        raise ServiceError(f"{' '.join(command)} failed: {result.stderr.strip()}")
    return result.stdout


# ------------------------------------------------------------------------------------------------- a voter's settings


def settings_files(directory: Path, options: NodeOptions) -> dict[Path, bytes]:
    """Return the files that the options of `acp join` put in a voter's settings directory. This changes nothing.

    Raises:
        OperatorError: The options cannot take effect, a file is invalid, or the voter would have no policy.
    """
    target = directory / SETTINGS_FILE
    if options.settings_file is not None:
        if options != NodeOptions(settings_file=options.settings_file):
            raise CallerError(
                "--settings cannot be combined with --policy, --approvers, --metrics or --pin on a systemd host. Put "
                f"all settings in {options.settings_file}."
            )
        return _copy_of(options.settings_file.absolute(), directory)
    if options.policy is None and not target.exists():
        raise CallerError(
            f"The node needs a policy, and {target} does not exist. Specify --policy PATH or --settings FILE. If "
            "this host replaces a lost one, use the old host's settings."
        )
    files = _generate(directory, options) if options else {}
    if target.exists() and any(read_if_present(path) != content for path, content in files.items()):
        raise CallerError(
            f"The options differ from the voter's settings or policy in {directory}. Omit them to keep those files, or "
            "edit the files. Nothing was changed."
        )
    return files


def _generate(directory: Path, options: NodeOptions) -> dict[Path, bytes]:
    files: dict[Path, bytes] = {}
    tables: dict[str, Any] = {}
    if (policy := options.policy) is not None:
        validate_policy_file(policy)
        tables["policy"] = {key: value for key, value in asdict(policy).items() if value}
        if policy.file is not None:
            copy = NodeDirectory(directory).policy
            source = SourceFiles.read(Path(policy.file))
            # Only the policy file that a voter's Python file stands for is not read again with protection.
            files = {copy / name: content for name, content in source.copy.items()}
            files |= {copy / source.name_of(file): read_protected(file, MAX_FILE_BYTES) for file in source.contents}
            _require_no_other_policy_files(copy, files)
            tables["policy"]["file"] = copy.name
    if options.metrics is not None:
        tables["monitoring"] = {"listen": options.metrics}
    tables["pinned_keys"] = dict(options.pinned_keys or {})
    header = "# The settings of this host's voter. To apply an edit, run acp policy reload or restart the node."
    return files | {directory / SETTINGS_FILE: edit_toml(f"{header}\n", tables).encode()}


def _copy_of(source: Path, directory: Path) -> dict[Path, bytes]:
    """Return a settings file, and its policy if it names one by a relative path, at their places in `directory`."""
    content = read_protected(source, MAX_FILE_BYTES)
    validate_policy_file(read_settings(source)["policy"])
    if source == directory / SETTINGS_FILE:
        return {}
    # `read_settings` makes the path absolute, so only the text shows whether it was relative.
    written = parse_toml(decode_text(content, source, OperatorError))["policy"].get("file")
    files = {}
    if written is not None and not Path(written).is_absolute():
        name = Path(written)
        if ".." in name.parts:
            raise CallerError(f"{source} names {name}, which is outside its directory. Use an absolute path.")
        for file in SourceFiles.read(source.parent / name).contents:
            files[directory / file.relative_to(source.parent)] = read_protected(file, MAX_FILE_BYTES)
        _require_no_other_policy_files(directory / name, files)
    return files | {directory / SETTINGS_FILE: content}


def _require_no_other_policy_files(directory: Path, files: Mapping[Path, bytes]) -> None:
    """Raise `CallerError` if a directory has a policy file that the voter would load in addition to `files`."""
    if others := sorted(set(directory.glob(POLICY_FILES)) - files.keys()):
        raise CallerError(
            f"The options differ from the voter's policy, which has {others[0]}. Omit them to keep that policy, or "
            "delete the file. Nothing was changed."
        )


@contextlib.contextmanager
def installing_settings(directory: Path, files: Mapping[Path, bytes], group: str) -> Iterator[bool]:
    """Write a voter's settings so that its group can read but not change them. Yield whether a file has changed.

    If the `with` block fails, the previous files are restored, so that a refused token leaves no settings behind.
    """
    gid = grp.getgrnam(group).gr_gid
    require_exclusive(directory)
    previous = {path: old for path, content in files.items() if (old := read_if_present(path)) != content}
    try:
        for path in previous:
            path.parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            write_config_file(path, files[path], 0o640, gid)
        # Files that an operator has restored or copied by hand need the same access.
        for path in (directory, *directory.rglob("*")):
            status = path.lstat()
            if status.st_uid == os.geteuid() and not path.is_symlink():
                os.chown(path, -1, gid)
                path.chmod(0o750 if path.is_dir() else 0o640)
        yield bool(previous)
    except BaseException:
        for path, old in previous.items():
            if old is None:
                path.unlink(missing_ok=True)
            else:
                write_config_file(path, old, 0o640, gid)
        raise
