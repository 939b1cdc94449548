"""Tests that the message generator derives its variations from type definitions, so that it covers new types."""

from __future__ import annotations

from typing import Annotated, Any

import pytest
from msgspec import Meta, Raw

from acp_harness.simulation.enumeration import ATTACKERS, Offers, Sends
from acp_harness.simulation.message_generator import MessageGenerator, kind_of, kinds
from acp_harness.simulation.signatures import FastKey
from replication._util.codec import Name, TaggedStruct, decode, encode, type_tag
from replication.protocol.ordering.application import Body
from replication.protocol.ordering.messages import MESSAGES, Message, read_message
from replication.protocol.schema.ballots import SignedBatch
from replication.protocol.schema.blocks import Prepare, Propose
from replication.protocol.schema.evidence import SaltedDigest
from replication.protocol.schema.proposals import Proposal
from replication.protocol.schema.signatures import Signed

pytestmark = pytest.mark.usefixtures("fast_signatures")

CLUSTER = "ab" * 32


class Gossip(TaggedStruct, frozen=True, tag="gossip"):
    """A message type that the generator has no specific code for."""

    statement: Signed[Propose]
    rumors: Annotated[tuple[Signed[Prepare], ...], Meta(max_length=500)] = ()
    about: Name = "m0"
    tone: str = ""
    more: Raw = Raw(b"{}")  # immutable, so it is safe as a default
    seen: Signed[Prepare] | None = None


@pytest.fixture
def generator() -> MessageGenerator:
    key = FastKey("m1")
    heard = Signed.by("m0", FastKey("m0"), Prepare(CLUSTER, 3, 6, 17, "cd" * 32))
    instance = MessageGenerator("m1", key, ("m0", "m1", "m2", "m3"))
    instance.observe(heard)
    return instance


def test_message_generator_builds_valid_variations_of_new_message_type(generator: MessageGenerator) -> None:
    kind = kinds(Message | Gossip)["gossip"]
    message = generator.make(kind)
    assert decode(encode(message), Gossip) == message
    assert message.statement.signer == "m1"
    assert message.statement.verifies(FastKey("m1").public_key)
    record = message.statement.record
    assert (record.cluster, record.epoch, record.view, record.height) == (CLUSTER, 3, 6, 17), (
        "the statement refers to the current epoch, view and height"
    )
    changes = generator.changes(kind, message)
    assert {
        "statement.view at its next turn", "statement.block another", "rumors filled, each another view",
        "about another's", "tone long", "more nested", "more of exponents", "seen left out",
    } <= changes.keys()  # fmt: skip
    for name, make in (item for item in changes.items() if not item[0].endswith(("deep", "overfull"))):
        changed = make()
        assert decode(encode(changed), Gossip) == changed, name


def test_modified_generated_message_has_valid_signature(generator: MessageGenerator) -> None:
    message = generator.make(Gossip)
    later = generator.changes(Gossip, message)["statement.view at its next turn"]()
    assert later.statement.record.view == 9, "the next view that m1 coordinates"
    assert later.statement.verifies(FastKey("m1").public_key)


def test_message_generator_fills_list_field_up_to_message_size_limit(generator: MessageGenerator) -> None:
    generator.max_bytes = 20_000
    message = generator.make(Gossip)
    many = generator.changes(Gossip, message)["rumors filled, each another view"]()
    assert len({rumor.record.view for rumor in many.rumors}) == len(many.rumors) > 10
    assert 15_000 < len(encode(many)) < 25_000


def test_generated_batch_matches_its_signed_merkle_root(generator: MessageGenerator) -> None:
    proposal = Proposal("m0", "r1", "quarantine", "agent", SaltedDigest("ab" * 32, 80), 0, 0, 1)
    generator.observe(SignedBatch.by("m0", FastKey("m0"), CLUSTER, 3, (proposal,)))
    message = generator.make(SignedBatch)
    assert (message.signer, message.proposals[0].proposer, message.matches_root) == ("m1", "m1", True)
    assert message.proposals[0].request_id != "r1"
    expensive = generator.changes(SignedBatch, message)["proposals.evidence of exponents"]()
    assert expensive.matches_root
    assert [len(line) for line in generator.attachments(expensive)] == [expensive.proposals[0].evidence.length]
    assert expensive.statement.verifies(FastKey("m1").public_key)


def test_enumerated_attacks_cover_every_message_and_command_type() -> None:
    def names(of: Any) -> set[str]:
        return {name.split()[0] for name in of}

    assert names(Sends.kinds) == {type_tag(kind) for kind in MESSAGES}
    assert Offers.kinds.keys() == kinds(Body).keys()
    assert len(ATTACKERS) >= 8


def test_generated_message_of_every_type_can_be_decoded(generator: MessageGenerator) -> None:
    for kind in Sends.kinds.values():
        message = generator.make(kind)
        assert read_message(encode(message)) == message


def test_generated_signed_message_has_requested_type(generator: MessageGenerator) -> None:
    for name, kind in kinds(Message).items():
        if "signed" in name:
            assert kind_of(generator.make(kind)) == name
