"""The adversary that enumerates reads off the types what there is to say: nobody has to think of a new kind."""

from __future__ import annotations

from typing import Annotated, Any

import pytest
from msgspec import Meta, Raw

from acp_harness.simulation.enumeration import WAYS, Offers, Sends
from acp_harness.simulation.forge import Forger, kind_of, kinds
from acp_harness.simulation.signatures import FastKey
from replication._util.codec import Form, Name, decode, encode, name_of
from replication.ordering.application import Body
from replication.ordering.messages import MESSAGES, Message, read_message
from replication.schema.records import Prepare, Proposal, Propose, SaltedDigest, Signed, SignedBatch

pytestmark = pytest.mark.usefixtures("fast_signatures")

CLUSTER = "ab" * 32


class Gossip(Form, frozen=True, tag="gossip"):
    """A message that nobody has thought of yet."""

    statement: Signed[Propose]
    rumours: Annotated[tuple[Signed[Prepare], ...], Meta(max_length=500)] = ()
    about: Name = "m0"
    tone: str = ""
    more: Raw = Raw(b"{}")  # it cannot be changed
    seen: Signed[Prepare] | None = None


@pytest.fixture
def forger() -> Forger:
    key = FastKey("m1")
    heard = Signed.by("m0", FastKey("m0"), Prepare(CLUSTER, 3, 6, 17, "cd" * 32))
    made = Forger("m1", key, ("m0", "m1", "m2", "m3"))
    made.hear(heard)
    return made


def test_a_new_kind_is_said_in_every_way_on_the_day_it_is_written(forger: Forger) -> None:
    kind = kinds(Message | Gossip)["gossip"]
    made = forger.make(kind)
    assert decode(encode(made), Gossip) == made
    assert made.statement.signer == "m1"
    assert made.statement.verifies(FastKey("m1").public_key)
    record = made.statement.record
    assert (record.cluster, record.epoch, record.view, record.height) == (CLUSTER, 3, 6, 17), "what is at issue now"
    changes = forger.changes(kind, made)
    assert {
        "statement.view at its next turn", "statement.block another", "rumours filled, each another view",
        "about another's", "tone long", "more nested", "more of exponents", "seen left out",
    } <= changes.keys()  # fmt: skip
    for name, make in (item for item in changes.items() if not item[0].endswith(("deep", "overfull"))):
        changed = make()
        assert decode(encode(changed), Gossip) == changed, name


def test_what_was_changed_is_signed_again(forger: Forger) -> None:
    made = forger.make(Gossip)
    later = forger.changes(Gossip, made)["statement.view at its next turn"]()
    assert later.statement.record.view == 9, "the next that m1 coordinates"
    assert later.statement.verifies(FastKey("m1").public_key)


def test_things_are_filled_as_far_as_there_is_room(forger: Forger) -> None:
    forger.room = 20_000
    made = forger.make(Gossip)
    many = forger.changes(Gossip, made)["rumours filled, each another view"]()
    assert len({rumour.record.view for rumour in many.rumours}) == len(many.rumours) > 10
    assert 15_000 < len(encode(many)) < 25_000


def test_items_stay_below_the_root_that_is_signed(forger: Forger) -> None:
    proposal = Proposal("m0", "r1", "quarantine", "agent", SaltedDigest("ab" * 32, 80), 0, 0, 1)
    forger.hear(SignedBatch.by("m0", FastKey("m0"), CLUSTER, 3, (proposal,)))
    made = forger.make(SignedBatch)
    assert (made.signer, made.proposals[0].proposer, made.is_rooted) == ("m1", "m1", True)
    assert made.proposals[0].request_id != "r1"
    dear = forger.changes(SignedBatch, made)["proposals.evidence of exponents"]()
    assert dear.is_rooted
    assert [len(line) for line in forger.attachments(dear)] == [dear.proposals[0].evidence.length]
    assert dear.statement.verifies(FastKey("m1").public_key)


def test_every_kind_of_message_and_command_is_among_them() -> None:
    def names(of: Any) -> set[str]:
        return {name.split()[0] for name in of}

    assert names(Sends.kinds) == {name_of(kind) for kind in MESSAGES}
    assert Offers.kinds.keys() == kinds(Body).keys()
    assert len(WAYS) >= 8


def test_every_kind_of_message_can_be_read(forger: Forger) -> None:
    for kind in Sends.kinds.values():
        made = forger.make(kind)
        assert read_message(encode(made)) == made


def test_kinds_are_named_as_their_values(forger: Forger) -> None:
    for name, kind in kinds(Message).items():
        if "signed" in name:
            assert kind_of(forger.make(kind)) == name
