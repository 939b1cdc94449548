"""The types for a node's config.toml, and the functions that read and write the file.

An unknown key or an invalid value stops the node, with a message that names the file, the key and the valid values.
Settings that all voters must agree on, such as voting rules, keys and addresses, are in the genesis file instead.

config.toml can name a settings file outside the node directory, which holds some of its tables. The operator owns that
file, and no command writes to it. `read_config` returns the tables of both files.

The attribute docstrings in this module are the source of both the configuration reference and the comments in a
generated config.toml.
"""

from __future__ import annotations

import ast
import inspect
import os
import re
from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass, field, fields, is_dataclass, replace
from functools import cache, lru_cache
from itertools import pairwise
from pathlib import Path
from typing import Any, Final

from replication._util.addresses import split_address
from replication._util.codec import from_builtins
from replication._util.errors import ConfigError
from replication._util.files import read_file, write_file
from replication._util.limits import LOCAL_OPERATOR, MAX_EVALUATING_CALLS, ROOT_INTERVAL_SECONDS
from replication._util.names import ID_MAX_LENGTH, is_voter_id
from replication._util.toml import TomlError, edit_toml, read_toml, reject_setting, require_one_of
from replication.node.storage.archives import DEFAULT_DIRECTORY
from replication.policy.settings import PolicySettings

MAX_CONFIG_BYTES: Final = 256 * 1024
"""The maximum size of config.toml. A configuration with 100 peers takes less than 10 KiB."""

TIMING_RANGES: Final = {
    "idle_timeout_ms": (50, 600_000),  # Below two round trips, a healthy coordinator appears to have failed.
}
"""The valid range of each key in `[timing]`, in milliseconds, including both ends."""

LOG_LEVELS: Final = ("debug", "info", "warning", "error")
LOG_FORMATS: Final = ("text", "json")
"""The valid values of `log.format`."""

_HEADER: Final = """\
# Node configuration. Unknown keys are errors.
# `acp policy reload` applies [policy]. Most other edits need a restart.
"""

_OWN_KEYS: Final = ("id", "listen", "join_existing", "settings_file")
"""The keys that only config.toml may have. All other keys can also be in the settings file."""


def _require_name(key: str, value: str) -> None:
    if not is_voter_id(value):
        reject_setting(key, value, f"it must be 1 to {ID_MAX_LENGTH} characters from A-Z a-z 0-9 . _ -")


def check_pinned_keys(keys: Mapping[str, str]) -> None:
    """Raise `ConfigError` unless each entry of `[pinned_keys]` has a valid name and its own key digest."""
    names: dict[str, str] = {}
    for name, digest in keys.items():
        _require_name("pinned_keys", name)
        if name == LOCAL_OPERATOR:
            reject_setting("pinned_keys", name, "that name is reserved for the local socket; choose another name")
        if not re.fullmatch("[0-9a-f]{64}", digest):
            reject_setting(f"pinned_keys.{name}", digest, "it must be a SHA-256 digest of 64 lowercase hex digits")
        if (first := names.setdefault(digest, name)) != name:
            reject_setting(f"pinned_keys.{name}", digest, f"the key is already pinned as {first}; unpin that name")


def _require_address(key: str, value: str) -> None:
    try:
        split_address(value)
    except ValueError as error:
        reject_setting(key, value, f"it {error}")


@dataclass(frozen=True, slots=True)
class TimingSettings:
    """The `[timing]` table: timeouts of the ordering protocol."""

    idle_timeout_ms: int = 800
    """How long the coordinator may be silent before the node suspects it has failed, in milliseconds (50 to
    600,000).

    On a slow network or disk, the node extends this timeout automatically, based on how long blocks take to commit.
    """

    def __post_init__(self) -> None:
        for name, (low, high) in TIMING_RANGES.items():
            if not low <= getattr(self, name) <= high:
                reject_setting(name, getattr(self, name), f"it must be an integer from {low} to {high}")


@dataclass(frozen=True, slots=True)
class PermitSettings:
    """The `[permits]` table: the evaluation of permit requests, and the log of this node's verdicts."""

    workers: int = 1
    """The number of policy processes that evaluate permit requests in parallel (1 to 64)."""
    concurrency: int = 32
    """The number of one account's permit requests that may wait for an async custom check at once (1 to 128).

    The accounts of an enforcement point share 4 times as many, and all enforcement points share 16 times as many.
    Further requests stay queued.
    """
    timeout_seconds: int = 15
    """The time limit for the policy to evaluate one permit request, in seconds (1 to 400)."""
    policy_cpu_percent: int = 20
    """The CPU time in the policy processes that one enforcement point may use, in percent of one core (1 to 6,400).

    Further requests wait. The bound applies only while other enforcement points use those processes too.
    """
    commit_interval_seconds: int = ROOT_INTERVAL_SECONDS
    """The time after which the node commits the Merkle root of its new verdicts, in seconds (1 to 3,600).

    Until then, the verdicts cannot be proved. Each root takes 8 KB of the voter's share of the audit log.
    """
    retention_days: int = 30
    """How long the node keeps its verdicts, in days (1 to 36,500)."""
    max_log_mib: int = 2048
    """The size limit of the verdict log, in MiB (16 to 16,777,216).

    The log stays smaller if the audit log may need the space. A full log drops the oldest verdicts of the largest
    account of the largest enforcement point. The node keeps answering permit requests.
    """
    log_arguments: bool = True
    """Whether the verdict log keeps each call's conversation ID and up to 2 KiB of its masked arguments.

    It then also keeps the masked values of `per` in limits. Every role except `enforcer` can read all of these.
    Findings, which quote single values, are kept in either case.
    """
    record: bool = False
    """Whether the node saves tool calls and their transcripts in its `recordings` directory, for `acp eval`.

    Credentials are masked. The recordings take at most 1 GiB, and at most half of the space that the audit log does not
    need. The node then deletes the oldest file of the largest account of the largest enforcement point.
    """

    def __post_init__(self) -> None:
        maximums = {
            "workers": 64,
            "concurrency": MAX_EVALUATING_CALLS,
            "timeout_seconds": 400,
            "policy_cpu_percent": 6400,
            "commit_interval_seconds": ROOT_INTERVAL_SECONDS,
            "retention_days": 36_500,
            "max_log_mib": 2**24,
        }
        # The verdict log is trimmed between batches, and one batch of large calls would overflow a smaller log.
        minimums = {"max_log_mib": 16}
        for name, high in maximums.items():
            low = minimums.get(name, 1)
            if not low <= (value := getattr(self, name)) <= high:
                reject_setting(name, value, f"it must be an integer from {low} to {high}")


@dataclass(frozen=True, slots=True)
class LogSettings:
    """The `[log]` table: the level and format of the node's log."""

    level: str = "info"
    """The minimum severity of logged messages: `debug`, `info`, `warning` or `error`."""
    format: str = "text"
    """The log format: `text` for key=value lines, or `json` for one JSON object per line."""

    def __post_init__(self) -> None:
        require_one_of("level", self.level, LOG_LEVELS)
        require_one_of("format", self.format, LOG_FORMATS)


@dataclass(frozen=True, slots=True)
class MonitoringSettings:
    """The `[monitoring]` table: the HTTP endpoint for Prometheus metrics and health checks."""

    listen: str = ""
    """The address for `/metrics`, `/livez` and `/readyz`, as `HOST:PORT`. An empty value disables the endpoint.

    The endpoint uses plain HTTP without authentication. Do not expose it to untrusted networks.
    """

    def __post_init__(self) -> None:
        if self.listen:
            _require_address("listen", self.listen)


@dataclass(frozen=True, slots=True)
class NodeConfig:
    """The contents of a node's config.toml.

    Raises:
        ConfigError: A value is invalid.
    """

    id: str
    """The ID of this node's voter. It must match the name in the node's TLS certificate."""
    listen: str
    """The address of the gRPC server for clients and peers, as `HOST:PORT`."""
    policy: PolicySettings = field(default_factory=PolicySettings)
    """The policy that decides how this node votes: manual or file.

    Each kind can also follow a group of approvers.
    """
    timing: TimingSettings = TimingSettings()
    """Timeouts of the ordering protocol, in milliseconds."""
    log: LogSettings = LogSettings()
    """The log level (debug, info, warning, error) and format (text, json)."""
    peers: Mapping[str, str] = field(default_factory=dict)
    """Peer addresses that override the addresses in the audit log.

    Each key is a voter ID, and each value is a `HOST:PORT` address. Use this table if this host reaches a peer at a
    different address than the other nodes do.
    """
    join_existing: bool = False
    """Whether this node joins an existing cluster instead of founding one.

    If true, the node's voter ID and key do not have to appear in the genesis file. The node looks up its membership in
    the audit log instead. Enrollment sets this key for an added voter or a replaced key.
    """
    monitoring: MonitoringSettings = MonitoringSettings()
    """Metrics and health checks over plain HTTP, without authentication."""
    pinned_keys: Mapping[str, str] = field(default_factory=dict)
    """The client keys that may cast this node's vote remotely. Changes apply without a restart.

    Each key of the table is the name that the audit log records for the client's votes. Each value is the SHA-256 of
    the public key (SubjectPublicKeyInfo) in the client's TLS certificate, as 64 lowercase hex digits. The certificate
    must also be valid, and have the role operator or admin. By default no key is pinned, and the node accepts votes
    only on its local socket. `acp node pin` and `acp node unpin` edit this table.
    """
    permits: PermitSettings = PermitSettings()
    """The evaluation of permit requests, and the log of verdicts."""
    memory_mib: int = 1024
    """The memory for this node and its policy processes together, in MiB.

    The node's caches and queues take their sizes from this value, and so does its connection limit: 5,000 sidecars
    need 2,048. The minimum is 264, plus 176 for each of `permits.workers`. The key can also be at the top of the
    settings file.
    """
    archive_dir: str = DEFAULT_DIRECTORY
    """The directory in which the node archives old blocks, absolute or relative to the node directory.

    The node creates the directory. Give each node its own. The key can also be at the top of the settings file.
    """
    archive_mib: int = 4096
    """The size limit of the archives in `archive_dir`, in MiB.

    A node whose directory is full approves no checkpoint. The key can also be at the top of the settings file.
    """
    delete_old_archives: bool = False
    """Whether the node deletes its oldest archives when `archive_dir` is full.

    A flood can then erase the cluster's history, unless you copy the archives elsewhere. The key can also be at the top
    of the settings file.
    """
    settings_file: str | None = None
    """The file with this node's `[policy]` and any of the other tables, which is read at every start and reload.

    The path is absolute, or relative to the node directory. Paths inside the file are relative to the file's directory.
    Keep the file outside the node directory, so that it survives the loss of the volume. A table must not be in both
    files.
    """

    def __post_init__(self) -> None:
        if self.settings_file is not None and not (self.settings_file and self.settings_file.isprintable()):
            reject_setting("settings_file", self.settings_file, "it must be the path of a file")
        if not (self.archive_dir and self.archive_dir.isprintable()):
            reject_setting("archive_dir", self.archive_dir, "it must be the path of a directory")
        if not 1 <= self.archive_mib <= 2**30:
            reject_setting("archive_mib", self.archive_mib, f"it must be an integer from 1 to {2**30}")
        _require_name("id", self.id)
        _require_address("listen", self.listen)
        check_pinned_keys(self.pinned_keys)
        for peer, address in self.peers.items():
            _require_name("peers", peer)
            _require_address(f"peers.{peer}", address)
            if peer == self.id:
                reject_setting(
                    f"peers.{peer}", address, 'it is this node itself; set the address of this node with "listen"'
                )


TABLES: Final = tuple(item.name for item in fields(NodeConfig) if item.name not in _OWN_KEYS)
"""The tables that a settings file may have."""

_DEFAULTS: Final = NodeConfig("0" * ID_MAX_LENGTH, "localhost:1")


def read_config(path: str | os.PathLike[str]) -> NodeConfig:
    """Read and validate a node's config.toml, together with its settings file.

    Raises:
        ConfigError: A file cannot be read or is invalid.
    """
    own = _read_document(Path(path))
    settings_file = _settings_file_of(own, Path(path))
    if settings_file is None:
        return _convert(own, str(path))
    tables = read_settings(settings_file)
    _require_disjoint(own, tables, Path(path), settings_file)
    config = _convert({**own, "policy": _read_document(settings_file)["policy"]}, str(path))
    try:
        return replace(config, **tables)
    except ConfigError as error:
        raise ConfigError(f"{settings_file}: {error}") from error


def read_identity(path: Path) -> NodeConfig:
    """Return the `id` and the `listen` address in a config.toml, with defaults for all other keys.

    Raises:
        ConfigError: The file cannot be read, or one of the two keys is invalid.
    """
    return _convert({key: value for key, value in _read_document(path).items() if key in ("id", "listen")}, str(path))


def read_settings(file: Path) -> dict[str, Any]:
    """Read and validate a settings file. Return its tables as fields of `NodeConfig`, with absolute paths.

    Raises:
        ConfigError: The file cannot be read, is invalid, or does not select a policy.
    """
    document = _read_document(file)
    if misplaced := [key for key in _OWN_KEYS if key in document]:
        raise ConfigError(f"{file}: {misplaced[0]} is allowed only in the node's config.toml. Remove it.")
    config = _convert({"id": _DEFAULTS.id, "listen": _DEFAULTS.listen, **document}, str(file))
    if "kind" not in document.get("policy", {}):  # An empty or truncated file must not select the manual policy.
        raise ConfigError(f'{file} does not select a policy. Add a [policy] table with a kind, as in kind = "file".')
    # Symbolic links stay unresolved, because Kubernetes updates a volume by redirecting a link.
    policy = replace(config.policy, file=config.policy.file and str(file.absolute().parent / config.policy.file))
    return {name: getattr(config, name) for name in document} | {"policy": policy}


def read_pinned_keys(path: Path) -> tuple[Mapping[str, str], list[Path]]:
    """Return the pins of a config.toml or of its settings file, and the paths of the files that were read.

    Other tables are not validated, so that a mistake in a policy edit does not lock out remote operators.

    Raises:
        OperatorError: A file cannot be read.
        ValueError: The pins are invalid.
    """
    document = _read_document(path)
    files = [path]
    if (settings_file := _settings_file_of(document, path)) is not None:
        settings = _read_document(settings_file)
        _require_disjoint(document, settings.keys() & {"pinned_keys"}, path, settings_file)
        document = {**document, **settings}
        files.append(settings_file)
    keys = from_builtins(document.get("pinned_keys", {}), dict[str, str])
    check_pinned_keys(keys)
    return keys, files


def adopt_settings(path: Path, settings_file: Path) -> NodeConfig:
    """Return the configuration in a config.toml with another settings file, whose tables replace its own.

    The previous settings file is not read, because it may no longer exist.
    """
    tables = read_settings(settings_file)
    own = {key: value for key, value in _read_document(path).items() if key not in tables}
    config = _convert({**own, "policy": _read_document(settings_file)["policy"]}, str(path))
    return replace(config, **tables, settings_file=str(settings_file))


def file_with(table: str, path: Path, config: NodeConfig) -> Path:
    """Return the file in which a table is edited: the settings file if it has the table, and otherwise config.toml."""
    if config.settings_file is not None and table in _read_document(path.parent / config.settings_file):
        return path.parent / config.settings_file
    return path


def input_files(node_dir: Path, config: NodeConfig) -> list[Path]:
    """Return the files besides config.toml that control the node's votes: the settings file and the policy's files."""
    from replication.policy.source_files import policy_paths  # `acp status` needs no reader of policy files.

    files = [] if config.settings_file is None else [node_dir / config.settings_file]
    return files if config.policy.file is None else [*files, *policy_paths(node_dir / config.policy.file)]


def _read_document(file: Path) -> Mapping[str, Any]:
    if os.path.exists(file) and not os.path.isfile(file):  # noqa: PTH110, PTH113  # pathlib can raise.
        raise ConfigError(f"{file} cannot be read: it is not a regular file. Specify the path of a TOML file.")
    return _parse_document(read_file(file, MAX_CONFIG_BYTES, ConfigError), str(file))


@lru_cache(4)
def _parse_document(text: bytes, origin: str) -> Mapping[str, Any]:
    return read_toml(text, dict[str, Any], origin, ConfigError)


def _convert(document: Mapping[str, Any], origin: str) -> NodeConfig:
    try:
        return from_builtins(document, NodeConfig)
    except (ValueError, RecursionError) as error:
        raise ConfigError(f"{origin}: {error!s:.300}") from error


def _settings_file_of(document: Mapping[str, Any], path: Path) -> Path | None:
    if "settings_file" not in document:
        return None
    keys = {"id": _DEFAULTS.id, "listen": _DEFAULTS.listen, "settings_file": document["settings_file"]}
    return path.parent / str(_convert(keys, str(path)).settings_file)


def _require_disjoint(own: Mapping[str, Any], tables: Iterable[str], path: Path, settings_file: Path) -> None:
    for name in tables:
        if name in own:
            raise ConfigError(f"[{name}] is in both {path} and {settings_file}. Remove it from one of the files.")


def parse_config(text: str | bytes, origin: str) -> NodeConfig:
    """Parse and validate the text of a config.toml, without its settings file.

    Error messages refer to the text as `origin`.

    Raises:
        ConfigError: The text is invalid.
    """
    return _convert(read_toml(text, dict[str, Any], origin, ConfigError), origin)


def write_config(path: str | os.PathLike[str], config: NodeConfig) -> None:
    """Write a configuration to a config.toml, except for the tables that its settings file has.

    An existing file keeps its comments and its layout, and gains only the keys that differ from their defaults.

    Raises:
        ConfigError: The file cannot be edited or written, or the configuration changes a table of the settings file.
    """
    file = Path(path)
    written = _read_document(file) if os.path.exists(file) else {}  # noqa: PTH110  # pathlib can raise.
    omitted: list[str] = []
    if config.settings_file is not None:
        settings_file = file.parent / config.settings_file
        tables = read_settings(settings_file)
        for name, table in tables.items():
            if getattr(config, name) != table:
                raise ConfigError(f"[{name}] is set in {settings_file}. Change it there. Nothing was changed.")
        # When a node gets a settings file, its default tables go too, so that the operator can add any table there.
        omitted = [*tables] if "settings_file" in written else [*tables, *_default_tables(config)]
    text = read_file(file, MAX_CONFIG_BYTES, ConfigError).decode() if written else _HEADER
    try:
        write_file(file, _edited(text, config, omitted, written or None).encode(), ConfigError)
    except TomlError as error:
        raise ConfigError(f"{file} cannot be edited: {error}. Edit it yourself. Nothing was changed.") from error


def format_config(config: NodeConfig, omitted: Collection[str] = ()) -> str:
    """Return a configuration as TOML text with explanatory comments, without the keys in `omitted`."""
    return _edited(_HEADER, config, omitted)


def format_settings(config: NodeConfig) -> str:
    """Return the text of a settings file with the policy, and with all other tables that differ from the defaults."""
    return _edited(f"# The settings of {config.id}.\n", config, {*_OWN_KEYS, *_default_tables(config)} - {"policy"})


def _default_tables(config: NodeConfig) -> list[str]:
    return [name for name in TABLES if getattr(config, name) == getattr(_DEFAULTS, name)]


def _edited(text: str, config: NodeConfig, omitted: Collection[str], written: Mapping[str, Any] | None = None) -> str:
    """Put a configuration into a text. `written` has the values of an existing file, and is None for a new one."""
    table = _as_table(config, written)
    return edit_toml(text, {key: value for key, value in table.items() if key not in omitted}, _key_comments())


@cache
def _key_comments() -> dict[str, str]:
    """Return the comment that config.toml shows for each optional key.

    Each comment is the first docstring line of the matching `NodeConfig` attribute.
    """
    comments = {}
    (definition,) = ast.parse(inspect.getsource(NodeConfig)).body
    for statements in pairwise(ast.iter_child_nodes(definition)):
        match statements:
            case ast.AnnAssign(target=ast.Name(id=key), value=ast.expr()), ast.Expr(ast.Constant(str(docstring))):
                comments[key] = docstring.splitlines()[0]
    return comments


def _as_table(settings: Any, written: Mapping[str, Any] | None) -> dict[str, Any]:
    """Convert a dataclass of settings to a table.

    A new file shows the defaults, except for empty strings and switches that are off. An existing file, which has the
    values in `written`, gains no defaults.
    """
    table = {}
    for setting in fields(settings):
        name, value = setting.name, getattr(settings, setting.name)
        shows_default = value != "" and value is not False if written is None else name in written
        if is_dataclass(value):
            table[name] = _as_table(value, None if written is None else written.get(name, {}))
        elif shows_default or value != setting.default:
            table[name] = value
    return table
