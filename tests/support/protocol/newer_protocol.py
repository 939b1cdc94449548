"""Helpers that imitate the records of a protocol version that this release does not support."""

from __future__ import annotations

from dataclasses import replace

from tests.support.protocol.ledger_builder import LedgerBuilder

from replication._util.limits import PROTOCOL_VERSION
from replication.protocol.schema.epochs import UpdateRules

NEXT_VERSION = PROTOCOL_VERSION + 1


def activate_next_version(builder: LedgerBuilder) -> None:
    """Raise the protocol version one step at a time, until it is `NEXT_VERSION`."""
    while (rules := builder.epoch.rules).protocol_version < NEXT_VERSION:
        change = UpdateRules(replace(rules, protocol_version=rules.protocol_version + 1))
        builder.decide("governance", "", evidence=change, by=builder.epoch.ids[0])


def with_unknown_field(text: bytes, record: bytes = b"commit", *, last: bool = False) -> bytes:
    """Add a field that this release cannot parse to the first or the last record of a type."""
    tag = b'"type":"%s"' % record
    before, found, after = text.rpartition(tag) if last else text.partition(tag)
    assert found
    return before + tag + b',"unknown":1' + after
