"""A person's device in a test: a key, and what it signs."""

from __future__ import annotations

import json
from collections.abc import Callable
from typing import Any

from tests.support.ledger_builder import START_MS, Book, real_key

from acp_harness.simulation.approvers import needing
from replication._util.codec import encode
from replication.crypto.keys import Signer
from replication.schema.epochs import Amend
from replication.schema.records import (
    DEVICE_REQUEST_LIFE_MS,
    AddDevice,
    Approval,
    Device,
    DeviceSigned,
    Dismiss,
    Enrol,
    RemoveDevice,
)
from replication.schema.voting_rules import Rules

EXPIRES_MS = START_MS + DEVICE_REQUEST_LIFE_MS
"""The default expiry of a device request, which suits a new `Book`."""


class Phone:
    """The key follows from person and label. Without a `place` it counts as a key file."""

    def __init__(
        self, cluster: str, person: str, place: str = "", label: str = "phone", key: Callable[[str], Signer] = real_key
    ) -> None:
        self.cluster, self.person, self.key = cluster, person, key(f"{person}-{label}")
        self.claim = DeviceSigned.by(self.key, Device(cluster, person, label, place))
        self.enrolment: dict[str, Any] = json.loads(encode(Enrol(self.claim)))

    def approval(self, digest: str, value: Any = "approve", reason: str = "") -> DeviceSigned[Approval]:
        return DeviceSigned.by(self.key, Approval(self.cluster, self.person, digest, value, reason, 1_700_000_000_000))

    def adds(self, other: Phone, sequence: int, expires_ms: int = EXPIRES_MS) -> DeviceSigned[AddDevice]:
        return DeviceSigned.by(self.key, AddDevice(self.cluster, self.person, sequence, expires_ms, other.claim))

    def removes(self, other: Phone, sequence: int, expires_ms: int = EXPIRES_MS) -> DeviceSigned[RemoveDevice]:
        return DeviceSigned.by(self.key, RemoveDevice(self.cluster, self.person, sequence, expires_ms, other.claim.key))


def enrolled(book: Book, person: str, place: str = "", label: str = "phone") -> Phone:
    """A new device that the members have approved."""
    phone = Phone(book.genesis.cluster, person, place, label)
    book.decide("membership", person, evidence=phone.enrolment)
    return phone


def people_book() -> Book:
    """A record with all that people can do. Its proposal 4 is decided by anna and bob, under rules since replaced."""
    book = Book(rules=Rules(approval=needing(2)), key=real_key)
    anna, bob, carl = (enrolled(book, name, "https://one.example") for name in ("anna", "bob", "carl"))
    laptop = Phone(anna.cluster, "anna", label="laptop")
    proposal = book.proposal("terminate", asked_by="dora")
    book.block(book.batch(proposal), *book.votes(proposal, "m1 m2 m3", asked_by="emil"))
    book.block(book.relay(anna.adds(laptop, book.store.state.people["anna"].sequence)))
    book.block(book.relay(anna.approval(proposal.digest, "reject")), book.relay(carl.approval(proposal.digest)))
    book.block(book.relay(laptop.removes(anna, book.store.state.people["anna"].sequence)))
    book.change(Amend(Rules(approval=needing(3))))
    book.decide("membership", "carl", evidence=Dismiss("carl"))
    book.block(*(book.relay(one.approval(proposal.digest, reason="seen")) for one in (bob, laptop)))
    return book
