"""The genesis file and the epochs that it begins: what is read, and what is refused."""

from __future__ import annotations

import json
from fractions import Fraction
from functools import cache
from hashlib import sha256
from pathlib import Path
from typing import Any

import pytest

from replication._util.codec import encode, to_file
from replication.consensus.approval import ActionRules, ApprovalRules
from replication.crypto.keys import KeyRefusedError, SigningKey
from replication.crypto.pki import create_authority
from replication.schema.epochs import (
    MAX_VOTERS,
    Add,
    AddExecutor,
    ChangeError,
    Epoch,
    EpochError,
    Join,
    Remove,
    Replace,
    Voter,
    admit,
    apply_change,
    prove_possession,
)
from replication.schema.genesis import Founders, GenesisError, build_genesis, load_genesis, parse_genesis
from replication.schema.voting_rules import Rules

NONCE = "0b" * 32


@cache
def key(name: str) -> SigningKey:
    return SigningKey(sha256(name.encode()).digest())


def voter(name: str, **more: Any) -> Voter:
    return Voter(name, key(name).public_key, prove_possession(key(name), name, NONCE), **more)


def epoch(n: int, **more: Any) -> Epoch:
    return Epoch(0, tuple(voter(f"n{place}") for place in range(n)), Rules(), **more)


@cache
def authority() -> str:
    return create_authority("test cluster")[0].decode()


def founders(voters: int = 4, **more: Any) -> Founders:
    everyone = tuple(voter(f"n{place}", address=f"n{place}.example:7400") for place in range(voters))
    return Founders("test cluster", 1_735_689_600_000, NONCE, everyone, more.pop("rules", Rules()), authority(), **more)


# -------------------------------------------------------------------------------------------------------------- quorums


def test_any_two_quorums_share_an_honest_voter_and_the_honest_can_form_one() -> None:
    for n in range(1, 32):
        made = epoch(n)
        assert 2 * made.quorum - n > made.max_faulty
        assert n - made.max_faulty >= made.quorum


# ------------------------------------------------------------------------------------------------------------- the file


def test_what_was_built_is_read_back(tmp_path: Path) -> None:
    approval = ApprovalRules(
        groups={"human": frozenset({"n1", "n2"})},
        actions={"wipe": ActionRules(threshold=Fraction(3, 4), requires={"human": 1})},
    )
    raw = build_genesis(founders(rules=Rules(supermajority_threshold=Fraction(3, 4), approval=approval)))
    (tmp_path / "genesis.json").write_bytes(raw)
    genesis = load_genesis(tmp_path / "genesis.json")
    assert genesis.cluster == sha256(raw).hexdigest()
    assert genesis.epoch.ids == ("n0", "n1", "n2", "n3")
    assert genesis.epoch.rules.approval == approval
    assert raw == build_genesis(genesis.founders)


def _edited(path: str, value: Any) -> bytes:
    """The file with another value in one place, laid out as it should be; `...` removes it."""
    content = place = json.loads(build_genesis(founders()))
    *parents, last = [int(part) if part.isdigit() else part for part in path.split(".")]
    for parent in parents:
        place = place[parent]
    if value is ...:
        del place[last]
    else:
        place[last] = value
    return to_file(content)


def _approval(groups: dict[str, list[str]], requires: dict[str, int]) -> Any:
    made = json.loads(encode(ApprovalRules()))
    return {**made, "groups": groups, "requires": requires}


FLAWS: dict[str, tuple[str, Any, str]] = {
    "a key that is not known": ("extra", 1, "extra"),
    "no voters": ("voters", [], "1 to 100"),
    "no authority": ("ca_certificate", "none", "certificate"),
    "a number as text": ("created_ms", "1", "int"),
    "a nonce that is too short": ("nonce", "0b", "regex"),
    "another nonce than the voters signed for": ("nonce", "0c" * 32, "proof of possession of n0"),
    "a key without its proof": ("voters.1.possession", "AAAA", "proof of possession of n1"),
    "a name that leads out of its directory": ("voters.1.id", "..", "cannot be a name"),
    "a name with a slash": ("voters.1.id", "a/b", "regex"),
    "two with one address": ("voters.1.address", "N2.example:7400", "the address n2.example:7400"),
    "an address that is none": ("voters.1.address", "host", "host:port"),
    "no weight": ("voters.1.weight", 0, "weight of n1"),
    "a share above one": ("rules.majority_threshold", "3/2", "majority_threshold"),
    "a fraction that is a number": ("rules.majority_threshold", 0.5, "fraction"),
    "a group that could never approve": (
        "rules.approval", _approval({"g": ["x"]}, {"g": 1}), "0 of the group are voters"
    ),
    "more approvals than the group has": ("rules.approval", _approval({"g": ["n1"]}, {"g": 2}), "from 1 to 1"),
    "a default that is written out": ("executors", [], "canonical|added|laid out"),
    "an empty name": ("name", "", "printable"),
    "a cluster that counted otherwise": ("type", "genesis", "Make the cluster anew"),
}  # fmt: skip


@pytest.mark.parametrize(("path", "value", "problem"), FLAWS.values(), ids=FLAWS)
def test_files_that_are_refused(path: str, value: Any, problem: str) -> None:
    with pytest.raises(GenesisError, match=problem):
        parse_genesis(_edited(path, value))


def test_there_is_one_way_to_write_it(tmp_path: Path) -> None:
    raw = build_genesis(founders())
    for other in (raw + b" ", raw.replace(b"  ", b"\t"), json.dumps(json.loads(raw)).encode(), b"", b"[]", raw[:-9]):
        with pytest.raises(GenesisError):
            parse_genesis(other)
    with pytest.raises(GenesisError, match="nothing cannot be read"):
        load_genesis(tmp_path / "nothing")


def test_weak_keys_are_refused_although_their_proof_verifies() -> None:
    with pytest.raises(KeyRefusedError, match="point of prime order"):
        admit(Voter("n1", b"\x01" + bytes(31), bytes(64)), NONCE)


# -------------------------------------------------------------------------------------------------------------- changes


def test_changes_follow_one_another() -> None:
    made = epoch(4)
    made = apply_change(made, Add(voter("new")), NONCE)
    assert (made.number, made.n, made.newcomers) == (1, 4, (voter("new"),))
    made = apply_change(made, Join("new", "cd" * 32), NONCE)
    assert (made.number, made.ids[-1], made.newcomers) == (2, "new", ())
    made = apply_change(made, Replace("n0", voter("n9")), NONCE)
    assert made.ids == ("n9", "n1", "n2", "n3", "new")
    made = apply_change(made, Remove("n1"), NONCE)
    assert made.ids == ("n9", "n2", "n3", "new")


def test_a_cluster_keeps_a_voter_and_bounds_them() -> None:
    with pytest.raises(ChangeError, match="1 to 100"):
        apply_change(epoch(1), Remove("n0"), NONCE)
    with pytest.raises(ChangeError, match="1 to 100"):
        apply_change(epoch(MAX_VOTERS), Add(voter("new")), NONCE)
    with pytest.raises(ChangeError, match="neither a voter"):
        apply_change(epoch(4), Join("new", "cd" * 32), NONCE)


@pytest.mark.parametrize(
    ("change", "why"),
    [
        (Remove("n9"), "there is no n9"),
        (Replace("n9", voter("n9")), "there is no n9"),
        (Replace("n1", voter("n1")), "it is so already"),
    ],
)
def test_who_changes_nothing_hears_why(change: Remove | Replace, why: str) -> None:
    with pytest.raises(ChangeError, match=f"^this would change nothing: {why}$"):
        apply_change(epoch(4), change, NONCE)


def test_one_key_has_one_name() -> None:
    with pytest.raises(EpochError, match="two of the cluster have the name n1"):
        Epoch(0, (voter("n1"), voter("n1")), Rules())
    same = key("n1")
    with pytest.raises(EpochError, match="the public key"):
        Epoch(0, (voter("n1"), Voter("n2", same.public_key, b"")), Rules())
    with pytest.raises(ChangeError, match="the public key"):
        apply_change(epoch(4), Add(Voter("new", same.public_key, prove_possession(same, "new", NONCE))), NONCE)


def test_who_may_report() -> None:
    made = epoch(4)
    assert made.reporter_key("n1") == key("n1").public_key
    hired = voter("x")
    from replication.schema.epochs import ExecutorIdentity

    made = apply_change(made, AddExecutor(ExecutorIdentity("x", hired.public_key, hired.possession)), NONCE)
    assert made.reporter_key("n1") is None
    assert made.reporter_key("x") == key("x").public_key
