"""Tests of parsing, validating and writing a node's config.toml."""

from __future__ import annotations

import dataclasses
import inspect
import re
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from replication._util.addresses import split_address
from replication._util.errors import ConfigError
from replication.errors import OperatorError
from replication.node.setup.config import (
    MAX_CONFIG_BYTES,
    TIMING_RANGES,
    LogSettings,
    MonitoringSettings,
    NodeConfig,
    PermitSettings,
    TimingSettings,
    format_config,
    parse_config,
    read_config,
    write_config,
)
from replication.policy.settings import PolicyKind, PolicySettings

HEAD = 'id = "node-1"\nlisten = "127.0.0.1:7001"\n'
FULL = """
id = "node-1"
listen = "127.0.0.1:7001"
pinned_keys = {"pager.2" = "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef"}
[policy]
kind = "file"
file = "policy.toml"
[timing]
idle_timeout_ms = 1000
[log]
level = "debug"
[peers]
"node-2" = "voter-2.example.net:7002"
"node.3" = "[2001:db8::1]:7003"
"""


def test_parse_config_with_all_tables_returns_their_values() -> None:
    assert parse_config(FULL, "x") == NodeConfig(
        id="node-1",
        listen="127.0.0.1:7001",
        policy=PolicySettings(PolicyKind.FILE, file="policy.toml"),
        timing=TimingSettings(1000),
        log=LogSettings("debug"),
        peers={"node-2": "voter-2.example.net:7002", "node.3": "[2001:db8::1]:7003"},
        pinned_keys={"pager.2": "0123456789abcdef" * 4},
    )


def test_parse_config_with_only_required_keys_uses_defaults() -> None:
    config = parse_config(HEAD, "x")
    assert config == NodeConfig("node-1", "127.0.0.1:7001")
    assert config.policy == PolicySettings(PolicyKind.MANUAL, None, None)
    assert config.timing.idle_timeout_ms == 800
    assert (config.log, dict(config.peers)) == (LogSettings("info", "text"), {})


def test_node_config_is_immutable() -> None:
    config = parse_config(FULL, "x")
    with pytest.raises(dataclasses.FrozenInstanceError):
        config.id = "node-2"  # type: ignore[misc]


@pytest.mark.parametrize(
    ("text", "fragment"),
    [
        ("id = ", "is not valid TOML"),
        ("a = " + "[" * 5000 + "]" * 5000, "is not valid TOML"),
        (HEAD + 'id = "node-2"\n', "is not valid TOML"),
        ("", "missing required field `id`"),
        ('id = "node-1"\n', "missing required field `listen`"),
        ("id = 1\n", "Expected `str`, got `int` - at `id`"),
        ('id = ""\nlisten = "a:1"\n', "id = '' is invalid"),
        ('id = "a b"\nlisten = "a:1"\n', "id = 'a b' is invalid: it must be 1 to 64 characters"),
        ('id = ".."\nlisten = "a:1"\n', "id = '..' is invalid"),
        (f'id = "{"x" * 65}"\nlisten = "a:1"\n', "is invalid: it must be 1 to 64 characters"),
        (
            "listn = 1\n" + HEAD,
            "unknown key `listn`; valid keys are archive_dir, archive_mib, delete_old_archives, id, join_existing",
        ),
        ("policy = 'file'\n" + HEAD, "Expected `object`, got `str` - at `policy`"),
        ("pinned_keys = ['alice']\n" + HEAD, "got `array` - at `pinned_keys`"),
        (HEAD + "[pinned_keys]\nalice = 'abc'", "pinned_keys.alice = 'abc' is invalid"),
        (HEAD + f"[pinned_keys]\n'a b' = '{'a' * 64}'", "pinned_keys = 'a b' is invalid"),
        (HEAD + f"[pinned_keys]\nlocal-operator = '{'a' * 64}'", "reserved for the local socket"),
        (HEAD + f"[pinned_keys]\na = '{'a' * 64}'\nb = '{'a' * 64}'", "already pinned as a"),
        (HEAD + "[[timing]]\n", "got `array` - at `timing`"),
        ("peers = 1\n" + HEAD, "got `int` - at `peers`"),
        ("log = 1\n" + HEAD, "got `int` - at `log`"),
        (
            HEAD + "[policy]\nkin = 'file'\n",
            "unknown key `policy.kin`; valid keys are file, group, kind",
        ),
        (
            HEAD + "[policy]\nkind = 'cell'\n",
            "'cell' - at `policy.kind`; it must be one of manual, file",
        ),
        (HEAD + "[policy]\nkind = ['file']\n", "at `policy.kind`"),
        (HEAD + "[policy]\nkind = 'file'\n", 'file = None is invalid: a policy of kind "file" needs it'),
        (HEAD + "[policy]\nkind = 'file'\nfile = ''\n", "file = '' is invalid"),
        (HEAD + '[policy]\nkind = "file"\nfile = "a\\u0000b"\n', "file = 'a\\x00b' is invalid"),
        (HEAD + "[policy]\nkind = 'file'\nfile = 'x'\nentry = 'm:f'\n", "unknown key `policy.entry`"),
        (HEAD + "[policy]\nfile = 'x'\n", "file = 'x' is invalid: a policy of kind \"manual\" does not"),
        (HEAD + "[timing]\nrepeat = 200\n", "unknown key `timing.repeat`; valid keys are idle_timeout_ms"),
        (HEAD + "[log]\nlevel = 'verbose'\n", "level = 'verbose' is invalid: it must be one of debug, info"),
        (HEAD + "[log]\nlevel = 'INFO'\n", "at `log`"),
        (HEAD + "[log]\nformat = 'xml'\n", "it must be one of text, json"),
        (HEAD + "[log]\nlevle = 'info'\n", "unknown key `log.levle`"),
        (HEAD + "[status_list]\nlisten = 'a:1'\n", "unknown key `status_list`"),
        (HEAD + "[permits]\nmax_log_mib = 15\n", "from 16 to"),
        (HEAD + "[peers]\n'node 2' = 'a:1'\n", "peers = 'node 2' is invalid: it must be 1 to"),
        (HEAD + "[peers]\nnode-2 = 7002\n", "got `int` - at `peers"),
        (HEAD + "[peers]\nnode-2 = 'host'\n", "peers.node-2 = 'host' is invalid: it must be host:port"),
        (HEAD + "[peers]\nnode.2 = 'a:1'\n", "peers"),
        (HEAD + "[peers]\nnode-1 = 'a:1'\n", "peers.node-1 = 'a:1' is invalid: it is this node itself"),
        ('id = "node-1"\nlisten = "7001"\n', "listen = '7001' is invalid: it must be host:port"),
    ],
)
def test_parse_config_with_invalid_text_names_the_file_and_the_problem(text: str, fragment: str) -> None:
    with pytest.raises(ConfigError) as caught:
        parse_config(text, "node_dir/config.toml")
    assert str(caught.value).startswith("node_dir/config.toml")
    assert fragment in str(caught.value)


@pytest.mark.parametrize("name", TIMING_RANGES)
def test_timing_key_accepts_only_integers_in_its_range(name: str) -> None:
    low, high = TIMING_RANGES[name]
    for value in (low, high):
        assert getattr(parse_config(f"{HEAD}[timing]\n{name} = {value}\n", "x").timing, name) == value
    for bad in (low - 1, high + 1, -1):
        message = f"{name} = {bad} is invalid: it must be an integer from {low} to {high} - at `timing`"
        with pytest.raises(ConfigError, match=message):
            parse_config(f"{HEAD}[timing]\n{name} = {bad}\n", "x")
    for wrong in ("800.0", "true", '"800"', "1e3", "[1]"):
        with pytest.raises(ConfigError, match="at `timing"):
            parse_config(f"{HEAD}[timing]\n{name} = {wrong}\n", "x")


@pytest.mark.parametrize(
    "settings_class", [NodeConfig, TimingSettings, PermitSettings, LogSettings, MonitoringSettings]
)
def test_every_config_key_has_a_docstring(settings_class: Any) -> None:
    """The configuration reference is generated from these docstrings."""
    source = inspect.getsource(settings_class)
    for key in dataclasses.fields(settings_class):
        assert re.search(rf'^    {key.name}: .*\n    """', source, re.MULTILINE), key.name


def test_generated_config_file_documents_each_table() -> None:
    text = format_config(NodeConfig("node-1", "a:1"))
    assert "\n[timing] # Timeouts of the ordering protocol" in text
    assert '\nlisten = "a:1"\n' in text


def test_every_timing_setting_has_an_allowed_range() -> None:
    assert {item.name for item in dataclasses.fields(TimingSettings)} == TIMING_RANGES.keys()


@pytest.mark.parametrize(
    ("address", "expected"),
    [
        ("127.0.0.1:7001", ("127.0.0.1", 7001)),
        ("localhost:1", ("localhost", 1)),
        ("node_1.example.net.:65535", ("node_1.example.net.", 65535)),
        ("[::1]:7001", ("::1", 7001)),
        ("0.0.0.0:80", ("0.0.0.0", 80)),
    ],
)
def test_split_address_with_valid_address_returns_host_and_port(address: str, expected: tuple[str, int]) -> None:
    assert split_address(address) == expected


@pytest.mark.parametrize(
    "address",
    [
        *(
            "",
            ":",
            "host",
            "host:",
            ":7001",
            "host:0",
            "host:65536",
            "host:-1",
            "host:+1",
            "host: 1",
            "host:1 ",
        ),
        *("host:٣", "host:1e3", "::1:7001", "[::1]", "[::1:7001", "[zz]:1", "[127.0.0.1]:1", "a b:1", "-a:1"),
        *(
            "http://host:1",
            "host/:1",
            "a..b:1",
            "256.0.0.1:1",
            "1.2.3:1",
            "01.2.3.4:1",
            "user@host:1",
            "host\n:1",
        ),
        *("a" * 64 + ":1", ".".join(["a" * 60] * 5) + ":1", None, 7001, b"host:1"),
    ],
)
def test_split_address_with_invalid_address_raises(address: Any) -> None:
    with pytest.raises(ValueError, match="host:port"):
        split_address(address)


def test_config_error_is_an_operator_error_with_a_stable_code() -> None:
    assert issubclass(ConfigError, OperatorError)
    assert ConfigError.reason == "CONFIG_INVALID"


def test_read_config_with_unreadable_file_raises_config_error(tmp_path: Path) -> None:
    path = tmp_path / "config.toml"
    with pytest.raises(ConfigError, match="cannot be read: No such file"):
        read_config(path)
    path.write_bytes(b'id = "caf\xe9"')
    with pytest.raises(ConfigError, match="not UTF-8"):
        read_config(path)
    path.write_text("#" * (MAX_CONFIG_BYTES + 1))
    with pytest.raises(ConfigError, match="larger than"):
        read_config(path)
    with pytest.raises(ConfigError, match="cannot be read"):
        read_config(tmp_path)


def test_config_error_with_huge_value_has_a_short_message() -> None:
    with pytest.raises(ConfigError) as caught:
        parse_config(f'id = "{"x" * 100_000}"\nlisten = "a:1"\n', "x")
    assert len(str(caught.value)) < 400


# ------------------------------------------------------------------------------------------- writing

ids = st.from_regex(r"[A-Za-z0-9_-]{1,64}", fullmatch=True)
addresses = st.builds("{}:{}".format, st.sampled_from(["10.0.0.7", "a.example", "[::1]"]), st.integers(1, 65535))
texts = st.text(min_size=1).filter(str.isprintable)
timings = st.builds(TimingSettings, **{name: st.integers(*limits) for name, limits in TIMING_RANGES.items()})
settings = st.one_of(
    st.just(PolicySettings()),
    st.builds(PolicySettings, st.just("file"), file=texts),
)


@given(
    *(
        ids,
        addresses,
        settings,
        timings,
        st.sampled_from(["debug", "error"]),
        st.dictionaries(ids, addresses),
    ),
    st.lists(ids),
)
def test_formatted_config_parses_to_the_same_config(
    voter: str,
    listen: str,
    policy: PolicySettings,
    timing: TimingSettings,
    level: str,
    peers: dict[str, str],
    pinned_names: list[str],
) -> None:
    peers.pop(voter, None)
    keys = {name: f"{number:064x}" for number, name in enumerate(pinned_names)}
    config = NodeConfig(voter, listen, policy, timing, LogSettings(level), peers, pinned_keys=keys)
    assert parse_config(format_config(config), "x") == config


def test_write_config_replaces_the_file_and_leaves_no_temporary_files(tmp_path: Path) -> None:
    path = tmp_path / "config.toml"
    first = NodeConfig("node-1", "127.0.0.1:7001", PolicySettings(PolicyKind.FILE, file='a "b"\\cé🙄.toml'))
    second = NodeConfig("node-1", "127.0.0.1:7002", peers={"node-2": "[::1]:7"}, log=LogSettings(format="json"))
    third = NodeConfig("node-1", "127.0.0.1:7003", join_existing=True)
    for config in (first, second, third):
        write_config(path, config)
        assert read_config(path) == config
    assert [item.name for item in tmp_path.iterdir()] == ["config.toml"]


def test_write_config_to_an_existing_file_changes_only_what_differs(tmp_path: Path) -> None:
    path = tmp_path / "config.toml"
    text = 'id = "node-1"\r\nlog.level = "info" # Mine\r\nlisten = "a:1" # Too\r\njoin_existing = false\r\n'
    path.write_bytes(text.encode())
    write_config(path, NodeConfig("node-1", "a:2"))
    assert path.read_bytes() == text.replace("a:1", "a:2").encode()


def test_write_config_whose_edit_would_change_other_values_leaves_the_file_alone(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    path = tmp_path / "config.toml"
    path.write_text(HEAD)
    monkeypatch.setattr("tomlkit.TOMLDocument.as_string", lambda _: HEAD + "memory_mib = 2048")
    with pytest.raises(ConfigError):
        write_config(path, NodeConfig("node-1", "a:2"))
    assert path.read_text() == HEAD


def test_settings_constructor_with_invalid_value_raises_config_error() -> None:
    for make in (
        lambda: NodeConfig("node 1", "a:1"),
        lambda: NodeConfig("node-1", "a"),
        lambda: PolicySettings(PolicyKind.FILE),
        lambda: PolicySettings(PolicyKind.FILE, file="\ud800"),
        lambda: TimingSettings(idle_timeout_ms=-1),
        lambda: LogSettings("loud"),
        lambda: MonitoringSettings("9101"),
        lambda: NodeConfig("node-1", "a:1", peers={"node-1": "a:2"}),
    ):
        with pytest.raises(ConfigError, match="is invalid"):
            make()


def test_write_config_into_missing_directory_raises_config_error(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="could not be written"):
        write_config(tmp_path / "absent" / "config.toml", NodeConfig("node-1", "a:1"))
