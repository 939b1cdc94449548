"""A verifier asks for an upgrade if, and only if, the genesis file or a committed change proves a newer protocol."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

import pytest
from tests.support.protocol.checkpoints import archive_all, installed, new_store
from tests.support.protocol.late_votes import late_ledger
from tests.support.protocol.ledger_builder import LedgerBuilder
from tests.support.protocol.newer_protocol import NEXT_VERSION, activate_next_version, with_unknown_field

from replication._util.codec import encode
from replication._util.limits import PROTOCOL_VERSION
from replication.admin.hosts.backup_format import BackupHeader
from replication.admin.hosts.backup_restore import replayed
from replication.cli.audit.verify import load_epochs, verify
from replication.cli.common.main import ExitCode, exit_code
from replication.errors import VerificationError
from replication.node.storage.proofs import epoch_proofs
from replication.node.storage.state_transfer import Installer, state_lines
from replication.protocol.errors import GenesisError, UpgradeNeededError
from replication.protocol.schema.epochs import Remove, UpdateRules
from replication.protocol.schema.genesis import parse_genesis
from replication.protocol.verify.tool_calls.permits import PermitAudit, check_recent_decision
from replication.verify import EpochChain, verify_certificate, verify_export

pytestmark = pytest.mark.usefixtures("fast_signatures")


def upgraded() -> LedgerBuilder:
    """Return a ledger with a decision, the activation, a later change of epoch, and another decision."""
    builder = late_ledger(version=PROTOCOL_VERSION)
    builder.decide()
    activate_next_version(builder)
    builder.change(UpdateRules(replace(builder.epoch.rules, allow_vote_change=True)))
    builder.decide()
    return builder


def chain_of(builder: LedgerBuilder) -> EpochChain:
    chain = EpochChain(builder.genesis)
    chain.follow(epoch_proofs(builder.store, builder.epoch.number))
    return chain


def unproven(text: bytes) -> bytes:
    """Edit every change of the voting rules, so that none matches its commit certificate."""
    assert b'"max_active_proposals":100' in text
    return text.replace(b'"max_active_proposals":100', b'"max_active_proposals":101')


def joined(lines: list[bytes], edit: Callable[[bytes], bytes]) -> list[bytes]:
    return edit(b"".join(line.rstrip() + b"\n" for line in lines)).splitlines(keepends=True)


def export(builder: LedgerBuilder, edit: Callable[[bytes], bytes], _directory: Path) -> None:
    verify_export(joined(builder.export(), edit), builder.genesis)


def export_from_checkpoint(builder: LedgerBuilder, edit: Callable[[bytes], bytes], _directory: Path) -> None:
    archive_all(builder)
    *state, approval = builder.export()
    verify_export([*joined(state, edit), approval], builder.genesis)


def state_transfer(builder: LedgerBuilder, edit: Callable[[bytes], bytes], _directory: Path) -> None:
    archive_all(builder)
    installed(builder, joined(list(state_lines(builder.store, builder.store.chain.base.height)), edit))


def certificate(builder: LedgerBuilder, edit: Callable[[bytes], bytes], _directory: Path) -> None:
    verify_certificate(edit(builder.certificate(4)), builder.genesis)


def permit_audit(builder: LedgerBuilder, edit: Callable[[bytes], bytes], directory: Path) -> None:
    (directory / "genesis.json").write_bytes(builder.genesis.raw)
    (directory / "audit.json").write_bytes(edit(encode(PermitAudit(0, tuple(chain_of(builder).proofs), (), ()))))
    verify([directory / "audit.json"], directory / "genesis.json")


def epochs_option(builder: LedgerBuilder, edit: Callable[[bytes], bytes], directory: Path) -> None:
    (directory / "epochs.json").write_bytes(edit(chain_of(builder).text))
    load_epochs(directory / "epochs.json", builder.genesis)


@pytest.mark.parametrize(
    "run", [export, export_from_checkpoint, state_transfer, certificate, permit_audit, epochs_option]
)
def test_verifier_asks_for_an_upgrade_only_if_the_activation_is_proven(
    run: Callable[[LedgerBuilder, Callable[[bytes], bytes], Path], None], tmp_path: Path
) -> None:
    def newer(text: bytes) -> bytes:
        return with_unknown_field(text, last=True)

    with pytest.raises(UpgradeNeededError) as raised:
        run(upgraded(), newer, tmp_path)
    assert (raised.value.reason, exit_code(raised.value)) == ("UPGRADE_NEEDED", ExitCode.OPERATOR)
    with pytest.raises(VerificationError):
        run(upgraded(), lambda text: unproven(newer(text)), tmp_path)


def test_replay_stops_at_the_first_block_of_a_newer_protocol_even_if_that_parses() -> None:
    builder = late_ledger(version=PROTOCOL_VERSION)
    activate_next_version(builder)
    assert verify_export(builder.export(), builder.genesis).epoch == 1
    builder.block()
    with pytest.raises(UpgradeNeededError):
        verify_export(builder.export(), builder.genesis)


def test_backup_is_executed_only_up_to_a_newer_protocol(tmp_path: Path) -> None:
    builder = upgraded()
    header = BackupHeader(builder.genesis.raw.decode(), builder.height, 0)
    blocks = [encode(part) for item in builder.committed for part in (item.block, item.certificate)]
    (tmp_path / "backup").write_bytes(b"\n".join([encode(header), b"", *blocks, b""]))
    with pytest.raises(UpgradeNeededError):
        replayed(tmp_path / "backup", builder.genesis, tmp_path / "ledger.db")


def test_certificates_and_epochs_of_a_newer_protocol_stay_valid_while_they_verify() -> None:
    builder = upgraded()
    known = EpochChain.read(chain_of(builder).text, builder.genesis)
    assert verify_certificate(builder.certificate(4), builder.genesis, known).authorizes
    assert check_recent_decision(builder.certificate(4).decode(), builder.genesis, known.latest).authorizes
    with pytest.raises(VerificationError):  # The cluster's later upgrade does not excuse an older certificate.
        verify_certificate(with_unknown_field(builder.certificate(1)), builder.genesis, known)
    with pytest.raises(VerificationError):  # An enforcement point handles this like any unusable answer of one voter.
        check_recent_decision(with_unknown_field(builder.certificate(4)).decode(), builder.genesis, known.latest)


def test_activation_that_retired_keys_have_signed_is_invalid_for_a_verifier_that_knows_better() -> None:
    genuine, forged = late_ledger(version=PROTOCOL_VERSION), upgraded()
    genuine.change(Remove("m4"))
    known = chain_of(genuine)
    with pytest.raises(VerificationError):
        verify_certificate(with_unknown_field(forged.certificate(4)), forged.genesis, known)
    with pytest.raises(VerificationError):
        verify_export(forged.export(), forged.genesis, known)
    archive_all(forged)
    with pytest.raises(VerificationError):
        verify_export(forged.export(), forged.genesis, known)
    store = new_store(forged)
    with pytest.raises(VerificationError):  # Otherwise a faulty peer could stop a node that catches up.
        Installer(store, known, store.chain.head()[0]).add(state_lines(forged.store, forged.store.chain.base.height))


def test_activation_that_a_retired_key_has_signed_before_the_known_end_of_its_epoch_is_invalid() -> None:
    genuine, forged = late_ledger(version=PROTOCOL_VERSION), late_ledger(version=PROTOCOL_VERSION)
    for _ in range(5):
        genuine.decide()
    genuine.change(Remove("m4"))
    activate_next_version(forged)
    forged.block()
    with pytest.raises(VerificationError):
        verify_export(forged.export(), forged.genesis, chain_of(genuine))


@pytest.mark.parametrize(
    ("version", "unreadable", "failed"),
    [(NEXT_VERSION, UpgradeNeededError, UpgradeNeededError), (PROTOCOL_VERSION, GenesisError, VerificationError)],
)
def test_genesis_file_with_a_newer_protocol_explains_what_cannot_be_read(
    version: int, unreadable: type[Exception], failed: type[Exception]
) -> None:
    builder = late_ledger(version=version)
    builder.decide()
    assert verify_certificate(builder.certificate(1), builder.genesis).authorizes
    with pytest.raises(unreadable):
        parse_genesis(builder.genesis.raw.replace(b"genesis-4", b"genesis-5"))
    for text in with_unknown_field(builder.certificate(1)), "\xff", "[]", '{"epochs":1}':
        with pytest.raises(failed):
            verify_certificate(text, builder.genesis)
    with pytest.raises(failed):
        verify_export(joined(builder.export(), lambda text: with_unknown_field(text, b"header")), builder.genesis)
