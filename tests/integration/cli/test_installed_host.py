"""The part of `acp join` and `acp admin issuer` that root runs. The child processes are real, but keep the user."""

from __future__ import annotations

import grp
import io
import os
import time
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import DEFAULT, patch

import msgspec
import pytest

from replication._util.codec import encode
from replication._util.errors import KeyFileError
from replication.admin.enrollment.ca import load_ca
from replication.admin.errors import TokenExpiredError, TokenMalformedError, TokenMismatchError
from replication.admin.hosts import host_services
from replication.admin.issuer import administration, joining
from replication.admin.issuer.joining import JoinOptions
from replication.admin.issuer.tokens import Charter, Token
from replication.cli.common import installed_host
from replication.cli.common.main import ExitCode, main
from replication.cli.common.output import CommandResult
from replication.cli.operations import admin_invite, admin_issuer
from replication.protocol.crypto.keys import SigningKey
from replication.protocol.crypto.roles import Role
from replication.protocol.schema.approvers import Device, DeviceSigned
from replication.protocol.schema.genesis import Genesis, parse_genesis
from replication.protocol.verify.epochs import EpochChain
from replication.protocol.verify.genesis_file import load_genesis


@pytest.fixture(scope="module")
def cluster_dir(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("installed") / "cluster"
    assert main(["init", str(directory)]) == ExitCode.OK
    return directory


@pytest.fixture
def genesis(cluster_dir: Path) -> Genesis:
    return load_genesis(cluster_dir / "genesis.json")


@pytest.fixture
def forged(genesis: Genesis) -> Genesis:
    """Return another genesis file that fulfills the same charter."""
    created = str(genesis.created_ms).encode()
    other = parse_genesis(genesis.raw.replace(created, str(genesis.created_ms - 1).encode()))
    assert other.cluster != genesis.cluster
    return other


@pytest.fixture
def token(genesis: Genesis) -> Token:
    """Return an enforcer's token from before the founding."""
    return Token("issuer:1", (b"a",), b"s", Role.ENFORCER, "crew", ("crew",), 1, b"", Charter.of(genesis).digest)


@pytest.fixture(autouse=True)
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    for name in ("require_installed", "create_directories", "configure", "start"):
        monkeypatch.setattr(host_services, name, lambda *_, **__: None)
    sidecar = replace(host_services.SIDECAR, directory=tmp_path / "enforcer")
    sidecar.directory.mkdir()
    for module in (host_services, installed_host):
        monkeypatch.setattr(module, "SIDECAR", sidecar)
    monkeypatch.setattr(
        installed_host, "ISSUER", replace(host_services.ISSUER, directory=tmp_path / "state" / "issuer")
    )
    monkeypatch.setattr(installed_host, "AGENTS_GENESIS", tmp_path / "genesis.json")
    monkeypatch.setattr(installed_host, "GATE_DIR", tmp_path / "gate")
    monkeypatch.setattr(installed_host, "become", lambda _: None)


def join(genesis: Genesis, *, expired: str = "", **options: Any) -> CommandResult:
    """Join with a sidecar that presents a genesis file, and an issuer that refuses the token `expired`."""

    def run(final: JoinOptions) -> CommandResult:
        if final.token == expired:
            raise TokenExpiredError("The token has expired.")
        (final.directory / "genesis.json").write_bytes(genesis.raw)
        return CommandResult({})

    return installed_host.join(JoinOptions(Path(), **options), None, None, run)


def test_join_with_forged_genesis_keeps_trust_anchor(token: Token, genesis: Genesis, forged: Genesis) -> None:
    with pytest.raises(TokenMismatchError):
        join(forged, token=token.text, cluster_id=genesis.cluster)
    assert not installed_host.AGENTS_GENESIS.exists()
    for _ in range(2):
        assert genesis.cluster in "".join(join(genesis, token=token.text).messages)
    with pytest.raises(TokenMismatchError):
        join(forged, token=token.text)
    assert installed_host.AGENTS_GENESIS.read_bytes() == genesis.raw


def test_init_puts_the_epochs_beside_every_genesis_file(cluster_dir: Path, genesis: Genesis) -> None:
    stored = {file.with_name("epochs.json").read_bytes() for file in cluster_dir.rglob("genesis.json")}
    assert stored == {EpochChain(genesis).text}


def test_join_replaces_the_epochs_of_a_previous_cluster(
    token: Token, genesis: Genesis, forged: Genesis, tmp_path: Path
) -> None:
    (tmp_path / "epochs.json").write_bytes(EpochChain(forged).text)
    join(genesis, token=token.text)
    assert (tmp_path / "epochs.json").read_bytes() == EpochChain(genesis).text


def test_join_publishes_the_epochs_before_the_sidecar_starts(token: Token, genesis: Genesis) -> None:
    with patch.object(installed_host, "publish_epochs") as publish, patch.object(host_services, "start") as start:
        start.side_effect = lambda *_, **__: publish.assert_called_once()
        join(genesis, token=token.text)
    start.assert_called_once()


def test_join_with_wait_reads_token_file_until_its_token_works(
    token: Token, genesis: Genesis, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "token"
    with pytest.raises(TokenMalformedError):
        join(genesis, token_file=file)
    expired = msgspec.structs.replace(token, secret=b"old").text
    contents = [token.text[:20], expired, expired, token.text]
    monkeypatch.setattr(time, "sleep", lambda _: file.write_text(contents.pop(0)))
    join(genesis, expired=expired, token_file=file, waits=True)
    assert contents == []
    assert installed_host.AGENTS_GENESIS.exists()


@pytest.mark.parametrize("can_load", [True, False])
def test_join_with_voter_file_leaves_its_import_to_the_unit_and_then_uses_the_token(
    can_load: bool, token: Token, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    imported, used, arguments = (tmp_path / name for name in ("imported", "used", "arguments"))
    (tmp_path / "my_voter.py").write_text(f"open({str(imported)!r}, 'w')")
    loader = ("sh", "-c", f'echo "$@" >{arguments}; exit {int(not can_load)}', "sh")
    monkeypatch.setattr(host_services, "LOAD_POLICY", loader)
    monkeypatch.setattr(installed_host, "CONFIG_DIR", tmp_path)
    monkeypatch.setattr("grp.getgrnam", lambda _: grp.getgrgid(os.getegid()))

    async def use_token(*_: object) -> None:
        used.touch()
        raise TokenExpiredError("The token has expired.")

    monkeypatch.setattr(joining, "join", use_token)
    text = msgspec.structs.replace(token, role=Role.NODE).text
    assert main(["join", text, "--address", "a:1", "--policy", str(tmp_path / "my_voter.py")]) != ExitCode.OK
    assert (imported.exists(), used.exists(), list(tmp_path.rglob("*.toml"))) == (False, can_load, [])
    assert arguments.read_text().split() == ["acp-node@crew.service", str(tmp_path / "crew" / "settings.toml")]


def test_join_with_web_key_that_another_user_can_redirect_raises(token: Token, tmp_path: Path) -> None:
    key = tmp_path / "shared" / "web.key"
    key.parent.mkdir()
    key.touch(mode=0o600)
    key.parent.chmod(0o777)
    viewer = msgspec.structs.replace(token, role=Role.VIEWER)
    options = f"--origin https://localhost:1 --listen 127.0.0.1:1 --tls-cert {key} --tls-key {key}"
    with pytest.raises(KeyFileError):
        installed_host.join(JoinOptions(Path(), viewer.text), "console", options, lambda _: CommandResult({}))


@pytest.mark.parametrize(
    "options", ["--name a", "--name a --agent b", "--name a --agent b --dir c", "t --name a --agent b", "t --agent b"]
)
def test_join_by_name_without_an_issuer_or_with_a_token_is_refused(options: str) -> None:
    assert main(["join", *options.split()]) == ExitCode.USAGE


@pytest.mark.parametrize(
    ("approver", "origin", "answer", "code"),
    [
        ("anna", "https://console", "y\n", ExitCode.OK),
        ("anna", "https://console", "", ExitCode.INTERRUPTED),
        ("bob", "https://console", "y\n", ExitCode.OPERATOR),
        ("anna", "https://other", "y\n", ExitCode.OPERATOR),
        ("anna", "", "y\n", ExitCode.OPERATOR),
    ],
)
def test_invite_votes_only_for_the_invited_and_confirmed_device(
    approver: str, origin: str, answer: str, code: ExitCode, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    device = DeviceSigned.by(SigningKey.generate(), Device("0" * 64, approver, "phone", origin))
    voted = tmp_path / "voted"
    monkeypatch.setattr(admin_invite, "TMPFILES", tmp_path)
    monkeypatch.setattr(
        host_services, "enabled_services", lambda _: [host_services.select_service(Role.NODE, "n", None)]
    )
    monkeypatch.setattr(admin_invite, "_create_invitation", lambda *_: "secret")
    monkeypatch.setattr(host_services, "CONFIG_DIR", tmp_path)
    (tmp_path / "console.env").write_bytes(host_services.format_options(["a b", "--origin", "https://Console:443/"]))
    monkeypatch.setattr(admin_invite, "_wait_for_device", lambda *_: encode(device).decode())
    monkeypatch.setattr(admin_invite, "_enroll", lambda *_: [str(voted.write_text(""))])
    monkeypatch.setattr("sys.stdin", io.StringIO(answer))
    assert (main(["admin", "approvers", "invite", "anna"]), voted.exists()) == (code, code == ExitCode.OK)


def test_issuer_commands_read_root_key_only_in_child_process(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    readers = []

    def recording(*arguments: Any) -> Any:
        readers.append(os.getpid())  # A child process changes only its own copy of the list.
        return load_ca(*arguments)

    monkeypatch.setattr(administration, "load_ca", recording)
    monkeypatch.setattr(admin_issuer, "require_installed", lambda _: None)
    ca_dir = ["--ca-dir", str(tmp_path / "ca")]
    assert main(["admin", "issuer", "create", "--address", "issuer:1", "--voter", "node-1", *ca_dir]) == ExitCode.OK
    assert main(["admin", "issuer", "rotate", *ca_dir]) == ExitCode.OK
    assert readers == []


@pytest.mark.parametrize("warnings", [[], ["Warning: a group cannot approve."]])
def test_invite_warns_and_casts_no_vote_that_blocks_a_group(warnings: list[str], tmp_path: Path) -> None:
    device = DeviceSigned.by(SigningKey.generate(), Device("0" * 64, "anna", "phone", "https://console"))
    with patch.multiple(
        admin_invite, ConnectionOptions=DEFAULT, vote=DEFAULT, check_change=lambda *_: [*warnings]
    ) as mocks:
        assert (warnings or ["anna is in no group"])[0] in admin_invite._enroll(tmp_path, device)[1]
    assert mocks["vote"].called == (not warnings)
