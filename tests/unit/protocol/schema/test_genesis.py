"""Tests of genesis file validation and epoch changes."""

from __future__ import annotations

import json
from fractions import Fraction
from functools import cache
from hashlib import sha256
from pathlib import Path
from typing import Any

import pytest

from replication._util.codec import encode, encode_pretty
from replication.consensus.approval import ActionRules, ApprovalRules
from replication.protocol.crypto.keys import SigningKey
from replication.protocol.crypto.pki import create_ca
from replication.protocol.errors import ChangeError, EpochError, GenesisError, KeyRefusedError
from replication.protocol.schema.epochs import (
    MAX_VOTERS,
    Add,
    AddExecutor,
    Epoch,
    Join,
    Remove,
    Replace,
    Voter,
    admit,
    apply_change,
    prove_possession,
)
from replication.protocol.schema.genesis import GenesisDocument, build_genesis, parse_genesis
from replication.protocol.schema.recovery import CarriedHold, Predecessor, number_holds
from replication.protocol.schema.restrictions import Restriction
from replication.protocol.schema.status_list import MAX_BUCKET_ITEMS, Approver, EnrolledDevice, StatusList
from replication.protocol.schema.voting_rules import ClusterRules
from replication.protocol.verify.genesis_file import load_genesis

NONCE = "0b" * 32


@cache
def key(name: str) -> SigningKey:
    return SigningKey(sha256(name.encode()).digest())


def voter(name: str, **more: Any) -> Voter:
    return Voter(name, key(name).public_key, prove_possession(key(name), name, NONCE), **more)


def epoch(n: int, **more: Any) -> Epoch:
    return Epoch(0, tuple(voter(f"n{place}") for place in range(n)), ClusterRules(), **more)


@cache
def authority() -> str:
    return create_ca("test cluster")[0].decode()


def founders(voters: int = 4, **more: Any) -> GenesisDocument:
    everyone = tuple(voter(f"n{place}", address=f"n{place}.example:7400") for place in range(voters))
    return GenesisDocument(
        "test cluster", 1_735_689_600_000, NONCE, everyone, more.pop("rules", ClusterRules()), authority(), **more
    )


# -------------------------------------------------------------------------------------------------------------- quorums


def test_any_two_quorums_share_a_correct_voter() -> None:
    for n in range(1, 32):
        current = epoch(n)
        assert 2 * current.quorum - n > current.max_faulty
        assert n - current.max_faulty >= current.quorum


# ------------------------------------------------------------------------------------------------------------- the file


def test_genesis_file_round_trips_through_build_and_load(tmp_path: Path) -> None:
    approval = ApprovalRules(
        groups={"human": frozenset({"n1", "n2"})},
        actions={"wipe": ActionRules(threshold=Fraction(3, 4), requires={"human": 1})},
    )
    raw = build_genesis(founders(rules=ClusterRules(supermajority_threshold=Fraction(3, 4), approval=approval)))
    (tmp_path / "genesis.json").write_bytes(raw)
    genesis = load_genesis(tmp_path / "genesis.json")
    assert genesis.cluster == sha256(raw).hexdigest()
    assert genesis.epoch.ids == ("n0", "n1", "n2", "n3")
    assert genesis.epoch.rules.approval == approval
    assert raw == build_genesis(genesis.document)


def _edited(path: str, value: Any) -> bytes:
    """Return a canonical genesis file with one value replaced, or removed if `value` is `...`."""
    content = place = json.loads(build_genesis(founders()))
    *parents, last = [int(part) if part.isdigit() else part for part in path.split(".")]
    for parent in parents:
        place = place[parent]
    if value is ...:
        del place[last]
    else:
        place[last] = value
    return encode_pretty(content)


def _approval(groups: dict[str, list[str]], requires: dict[str, int]) -> Any:
    current = json.loads(encode(ApprovalRules()))
    return {**current, "groups": groups, "requires": requires}


FLAWS: dict[str, tuple[str, Any, str]] = {
    "a key that is not known": ("extra", 1, "extra"),
    "no voters": ("voters", [], "1 to 100"),
    "no authority": ("ca_certificate", "none", "certificate"),
    "a number as text": ("created_ms", "1", "int"),
    "a nonce that is too short": ("nonce", "0b", "regex"),
    "another nonce than the voters signed for": ("nonce", "0c" * 32, "proof of possession of n0"),
    "a key without its proof": ("voters.1.possession", "AAAA", "proof of possession of n1"),
    "a name that leads out of its directory": ("voters.1.id", "..", "not a valid name"),
    "a name with a slash": ("voters.1.id", "a/b", "regex"),
    "two with one address": ("voters.1.address", "N2.example:7400", "the address n2.example:7400"),
    "an address that is none": ("voters.1.address", "host", "host:port"),
    "no weight": ("voters.1.weight", 0, "weight of n1"),
    "a share above one": ("rules.majority_threshold", "3/2", "majority_threshold"),
    "a fraction that is a number": ("rules.majority_threshold", 0.5, "fraction"),
    "a group that could never approve": (
        "rules.approval", _approval({"g": ["x"]}, {"g": 1}), "only 0 of its members are voters"
    ),
    "more approvals than the group has": ("rules.approval", _approval({"g": ["n1"]}, {"g": 2}), "from 1 to 1"),
    "a group that needs the proposer, who does not count": (
        "rules.approval",
        _approval({"g": ["n0", "n1", "n2", "n3"]}, {"g": 4}) | {"proposer_counts": False},
        "needs every voter to approve",
    ),
    "a default that is written out": ("executors", [], "canonical|reformatted"),
    "an empty name": ("name", "", "printable"),
    "another format": ("type", "genesis-3", "genesis-3"),
    "an unsupported version": ("rules.protocol_version", 1, "unsupported protocol version 1"),
}  # fmt: skip


@pytest.mark.parametrize(("path", "value", "problem"), FLAWS.values(), ids=FLAWS)
def test_parse_genesis_with_invalid_field_raises_genesis_error(path: str, value: Any, problem: str) -> None:
    with pytest.raises(GenesisError, match=problem):
        parse_genesis(_edited(path, value))


def test_genesis_file_with_noncanonical_layout_or_missing_file_is_rejected(tmp_path: Path) -> None:
    raw = build_genesis(founders())
    for other in (raw + b".", raw.replace(b"  ", b"\t"), json.dumps(json.loads(raw)).encode(), b"", b"[]", raw[:-9]):
        with pytest.raises(GenesisError):
            parse_genesis(other)
    with pytest.raises(GenesisError, match="nothing cannot be read"):
        load_genesis(tmp_path / "nothing")


def test_cluster_rules_with_non_boolean_allow_vote_change_raises() -> None:
    text: Any = "false"
    with pytest.raises(ValueError, match="allow_vote_change"):
        ClusterRules(allow_vote_change=text)


def successor(*holds: CarriedHold, approvers: tuple[Approver, ...] = ()) -> GenesisDocument:
    root = StatusList.of((*number_holds(holds), *approvers)).root
    return founders(predecessor=Predecessor(NONCE, 1, NONCE, 1, NONCE, root, holds, approvers))


def test_hold_origin_names_the_former_id_of_each_carried_hold() -> None:
    carried = CarriedHold("quarantine", "a", "prop-0017"), CarriedHold("terminate", "b", "prop-0042")
    document = parse_genesis(build_genesis(successor(*carried))).document
    before, review, first, second, after = map(document.hold_origin, range(5))
    assert before == after == founders().hold_origin(1) == ""
    assert "review" in review
    assert "prop-0017" in first
    assert "prop-0042" in second


ANNA = Approver("anna", (EnrolledDevice(key("anna").public_key, "phone", ()),), 0, 0)
RESTRICTIONS = [
    CarriedHold("restrict", "a", f"prop-{number:04}", Restriction(deny=(f"tool_{number}",)))
    for number in range(MAX_BUCKET_ITEMS // 2 + 1)
]


@pytest.mark.parametrize(
    ("holds", "approvers", "problem"),
    [
        ([CarriedHold("release", "a", "prop-0001")], (), "invalid action or target"),
        ([CarriedHold("quarantine", "a/..", "prop-0001")], (), "invalid action or target"),
        ([CarriedHold("restrict", "a", "prop-0001")], (), "without tool patterns"),
        ([], (ANNA, ANNA), "listed twice"),
        (RESTRICTIONS, (), "too many holds"),
    ],
)
def test_parse_genesis_with_invalid_predecessor_raises_genesis_error(
    holds: list[CarriedHold], approvers: tuple[Approver, ...], problem: str
) -> None:
    with pytest.raises(GenesisError, match=problem):
        parse_genesis(encode_pretty(successor(*holds, approvers=approvers)))


def test_voter_with_small_order_key_is_rejected() -> None:
    with pytest.raises(KeyRefusedError, match="point of prime order"):
        admit(Voter("n1", b"\x01" + bytes(31), bytes(64)), NONCE)


# -------------------------------------------------------------------------------------------------------------- changes


def test_add_join_replace_and_remove_changes_update_the_voter_list() -> None:
    current = epoch(4)
    current = apply_change(current, Add(voter("new")), NONCE)
    assert (current.number, current.n, current.pending_voters) == (1, 4, (voter("new"),))
    current = apply_change(current, Join("new", "cd" * 32), NONCE)
    assert (current.number, current.ids[-1], current.pending_voters) == (2, "new", ())
    current = apply_change(current, Replace("n0", voter("n9")), NONCE)
    assert current.ids == ("n9", "n1", "n2", "n3", "new")
    current = apply_change(current, Remove("n1"), NONCE)
    assert current.ids == ("n9", "n2", "n3", "new")


def test_invalid_membership_change_is_rejected() -> None:
    with pytest.raises(ChangeError, match="1 to 100"):
        apply_change(epoch(1), Remove("n0"), NONCE)
    with pytest.raises(ChangeError, match="1 to 100"):
        apply_change(epoch(MAX_VOTERS), Add(voter("new")), NONCE)
    with pytest.raises(ChangeError, match="neither a voter"):
        apply_change(epoch(4), Join("new", "cd" * 32), NONCE)


@pytest.mark.parametrize(
    ("change", "why"),
    [
        (Remove("n9"), "there is no voter named n9"),
        (Replace("n9", voter("n9")), "there is no voter named n9"),
        (Replace("n1", voter("n1")), "the cluster already has this configuration"),
    ],
)
def test_governance_change_without_effect_is_rejected_with_an_explanation(change: Remove | Replace, why: str) -> None:
    with pytest.raises(ChangeError, match=f"^the change would have no effect: {why}$"):
        apply_change(epoch(4), change, NONCE)


def test_epoch_with_duplicate_name_or_key_is_rejected() -> None:
    with pytest.raises(EpochError, match="share the name n1"):
        Epoch(0, (voter("n1"), voter("n1")), ClusterRules())
    same = key("n1")
    with pytest.raises(EpochError, match="the public key"):
        Epoch(0, (voter("n1"), Voter("n2", same.public_key, b"")), ClusterRules())
    with pytest.raises(ChangeError, match="the public key"):
        apply_change(epoch(4), Add(Voter("new", same.public_key, prove_possession(same, "new", NONCE))), NONCE)


def test_voters_cannot_sign_receipts_once_cluster_has_an_executor() -> None:
    current = epoch(4)
    assert current.receipt_key("n1") == key("n1").public_key
    hired = voter("x")
    from replication.protocol.schema.epochs import ExecutorIdentity

    current = apply_change(current, AddExecutor(ExecutorIdentity("x", hired.public_key, hired.possession)), NONCE)
    assert current.receipt_key("n1") is None
    assert current.receipt_key("x") == key("x").public_key
