"""Root's copy of the epochs on a systemd host, which the sidecar can only extend, and only with valid proofs."""

from __future__ import annotations

import runpy
import stat
from dataclasses import replace
from pathlib import Path

import pytest
from tests.support.protocol.ledger_builder import LedgerBuilder, grow, known_epochs, real_key
from tests.support.protocol.status_lists import build_status_list_files

from replication.admin.hosts import host_services
from replication.cli.common import installed_host
from replication.cli.common.main import ExitCode
from replication.errors import OperatorError

PROGRAM = Path(__file__).parents[3] / "deploy" / "systemd" / "copy_epochs.py"
AGENTS = Path("etc/epochs.json")
SIDECAR = Path("enforcer/epochs.json")


@pytest.fixture(autouse=True)
def genuine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> LedgerBuilder:
    """A cluster that has grown from one voter, on a host whose agents have only its genesis file."""
    monkeypatch.setattr("replication.protocol.schema.genesis.check_ca", lambda _pem: None)
    builder = grow(LedgerBuilder(1, key=real_key))
    monkeypatch.chdir(tmp_path)
    for name in ("etc", "enforcer", "gate"):
        Path(name).mkdir()
    Path("etc/genesis.json").write_bytes(builder.genesis.raw)
    monkeypatch.setattr(installed_host, "AGENTS_GENESIS", tmp_path / "etc/genesis.json")
    monkeypatch.setattr(installed_host, "SIDECAR", replace(host_services.SIDECAR, directory=tmp_path / "enforcer"))
    monkeypatch.setattr(installed_host, "GATE_DIR", tmp_path / "gate")
    monkeypatch.setattr(installed_host, "become", lambda _: None)
    return builder


def copy_epochs() -> object:
    """Run the program of acp-epochs.service, and return its exit code."""
    try:
        runpy.run_path(str(PROGRAM))
    except SystemExit as stop:
        return stop.code
    return ExitCode.OK


@pytest.mark.parametrize("has_joined", [True, False])
def test_copy_epochs_after_growth_gives_them_to_the_agents(genuine: LedgerBuilder, has_joined: bool) -> None:
    if has_joined:
        SIDECAR.write_bytes(known_epochs(genuine).text)
    else:
        for name, raw in build_status_list_files(genuine).items():
            Path("gate", name).write_bytes(raw)
    Path("gate", f"epochs-{'0' * 64}.json").write_text("damaged")
    assert copy_epochs() == ExitCode.OK
    assert (AGENTS.read_bytes(), stat.S_IMODE(AGENTS.stat().st_mode)) == (known_epochs(genuine).text, 0o644)


def test_copy_epochs_without_a_change_does_not_vouch_for_the_only_voter() -> None:
    (alone := LedgerBuilder(1, key=real_key)).block()
    for name, raw in build_status_list_files(alone).items():
        Path("gate", name).write_bytes(raw)
    assert (copy_epochs(), AGENTS.exists()) == (ExitCode.OK, False)


def test_copy_epochs_without_a_change_creates_the_file_of_a_sidecar_that_has_joined() -> None:
    SIDECAR.write_bytes(text := known_epochs(LedgerBuilder(1, key=real_key)).text)
    assert (copy_epochs(), AGENTS.read_bytes()) == (ExitCode.OK, text)


@pytest.mark.parametrize(
    ("puppets", "code"), [((), ExitCode.OK), (("x3", "x2", "x1"), ExitCode.OPERATOR)], ids=["older", "forked"]
)
def test_copy_epochs_from_a_sidecar_with_the_first_key_keeps_those_of_the_agents(
    genuine: LedgerBuilder, puppets: tuple[str, ...], code: ExitCode
) -> None:
    AGENTS.write_bytes(known_epochs(genuine).text)
    SIDECAR.write_bytes(known_epochs(grow(LedgerBuilder(1, key=real_key), puppets)).text)
    assert (copy_epochs(), AGENTS.read_bytes()) == (code, known_epochs(genuine).text)


def test_copy_epochs_with_a_damaged_file_of_the_sidecar_fails() -> None:
    SIDECAR.write_text("{")
    assert (copy_epochs(), AGENTS.exists()) == (ExitCode.OPERATOR, False)


def test_publish_epochs_verifies_what_the_child_process_returns(
    genuine: LedgerBuilder, monkeypatch: pytest.MonkeyPatch
) -> None:
    forged = known_epochs(genuine).text.replace(b'"x3"', b'"x4"')
    monkeypatch.setattr(installed_host, "_sidecar_epochs", lambda _: forged)
    with pytest.raises(OperatorError):
        installed_host.publish_epochs()
    assert not AGENTS.exists()


def test_publish_epochs_reads_the_sidecars_files_only_as_its_user(
    genuine: LedgerBuilder, monkeypatch: pytest.MonkeyPatch
) -> None:
    SIDECAR.write_text("{")

    def become(user: str) -> None:
        assert user == host_services.SIDECAR.user
        monkeypatch.setattr(installed_host, "SIDECAR", replace(host_services.SIDECAR, directory=Path("as-user")))

    Path("as-user").mkdir()
    Path("as-user/epochs.json").write_bytes(known_epochs(genuine).text)
    monkeypatch.setattr(installed_host, "become", become)
    installed_host.publish_epochs()
    assert AGENTS.read_bytes() == known_epochs(genuine).text
