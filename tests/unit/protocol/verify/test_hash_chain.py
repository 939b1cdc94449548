"""Every reader of an audit log checks each link of the hash chain, even in a block that a quorum has signed."""

from __future__ import annotations

import pytest
from msgspec.structs import replace
from tests.support.protocol.ledger_builder import LedgerBuilder, certify

from replication._util.codec import decode, encode
from replication.errors import VerificationError
from replication.node.errors import StoreDamagedError
from replication.node.storage.scrubber import scrub
from replication.protocol.crypto.merkle import merkle_root
from replication.protocol.ledger.apply import replay_block
from replication.protocol.schema.audit_chain import Entry
from replication.protocol.schema.blocks import Header
from replication.protocol.verify.checkpoint import ExportedBlock
from replication.verify import verify_export

pytestmark = pytest.mark.usefixtures("fast_signatures")

OTHER_HASH = "ab" * 32


@pytest.fixture
def builder() -> LedgerBuilder:
    """Return a ledger with two decisions, each in its own block."""
    builder = LedgerBuilder()
    builder.decide()
    builder.decide(target="agent-8")
    return builder


def with_broken_entry(builder: LedgerBuilder, height: int, index: int) -> tuple[Header, list[Entry]]:
    """Return a block in which one entry follows another hash, with a header that matches the changed entries."""
    entries = builder.store.chain.entries_of(height)
    entries[index] = replace(entries[index], prev_hash=OTHER_HASH)
    root = merkle_root([bytes.fromhex(entry.hash) for entry in entries]).hex()
    return replace(builder.store.chain.block(height)[0].header, entries=root), entries


def export_with(builder: LedgerBuilder, header: Header, entries: list[Entry]) -> list[bytes]:
    """Return the export, with another last block that a quorum has signed."""
    *lines, last = builder.export()
    commit = certify(header, builder.epoch, builder.keys)
    return [*lines, encode(replace(decode(last.strip(), ExportedBlock), entries=tuple(entries), commit=commit)) + b"\n"]


@pytest.mark.parametrize("index", [0, 1], ids=["between blocks", "within a block"])
def test_verify_export_with_an_entry_that_follows_another_hash_fails(builder: LedgerBuilder, index: int) -> None:
    with pytest.raises(VerificationError):
        verify_export(export_with(builder, *with_broken_entry(builder, 2, index)), builder.genesis)


def test_verify_export_with_a_block_that_follows_another_hash_fails(builder: LedgerBuilder) -> None:
    header, entries = builder.store.chain.head()[0], builder.store.chain.entries_of(2)
    assert verify_export(export_with(builder, header, entries), builder.genesis).height == 2
    with pytest.raises(VerificationError):
        verify_export(export_with(builder, replace(header, parent=OTHER_HASH), entries), builder.genesis)


@pytest.mark.parametrize("index", [0, 1], ids=["between blocks", "within a block"])
def test_replay_of_an_entry_that_follows_another_hash_fails(builder: LedgerBuilder, index: int) -> None:
    genesis_state = LedgerBuilder().store.state
    assert (
        replay_block(genesis_state, builder.store.chain.block(1)[0].header, builder.store.chain.entries_of(1)).height
        == 1
    )
    with pytest.raises(ValueError, match="does not follow"):
        replay_block(genesis_state, *with_broken_entry(builder, 1, index))


def test_scrubber_with_a_block_that_follows_another_hash_reports_damage(builder: LedgerBuilder) -> None:
    assert list(scrub(builder.store)) == [1, 2]
    block = builder.store.chain.block(2)[0]
    header = replace(block.header, parent=OTHER_HASH)
    forged = encode(replace(block, header=header)), encode(certify(header, builder.epoch, builder.keys))
    builder.store.database.query("UPDATE blocks SET block = ?, certificate = ? WHERE height = 2", *forged)
    with pytest.raises(StoreDamagedError):
        list(scrub(builder.store))
