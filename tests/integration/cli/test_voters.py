"""`acp voters` and `acp rules`: what is proposed is what the record can carry out."""

from __future__ import annotations

import json
import tomllib
from base64 import b64decode
from collections.abc import Callable, Iterator
from fractions import Fraction
from pathlib import Path
from typing import Any

import pytest
from msgspec import Raw
from nacl.signing import VerifyKey
from tests.integration.cli.fake_cluster import FakeCluster

from replication._util.codec import encode
from replication.cli.main import ExitCode, main
from replication.consensus.approval import ActionRules, ApprovalRules
from replication.schema.epochs import Replace, UpdateRules, apply_change
from replication.schema.records import Change
from replication.schema.voting_rules import Rules
from replication.ui.text.entries import read_change

RULES = Rules(
    majority_threshold=Fraction(3, 5),
    max_active_proposals=50,
    approval=ApprovalRules(
        groups={"human": frozenset({"node-2", "node-4"})},
        actions={"wipe.all": ActionRules(threshold=Fraction(3, 4), requires={"human": 1})},
    ),
)

Run = Callable[..., Any]


def change_in(proposed: dict[str, Any]) -> Any:
    """The change that a proposal asks for, read as strictly as nodes do."""
    return read_change(Change("00" * 32, Raw(encode(proposed["evidence"]))))


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[FakeCluster]:
    """Its rules were changed once."""
    with FakeCluster(tmp_path_factory.mktemp("fake") / "cluster") as fake:
        record = fake.recorder()
        proposal_id = record.change(UpdateRules(RULES))
        fake.state.epochs, fake.state.certificate = record.epochs(), record.certificate(proposal_id).decode()
        yield fake


@pytest.fixture
def acp(cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Run:
    monkeypatch.setenv("ACP_DIR", str(cluster.directory))

    def run(*arguments: str) -> Any:
        capsys.readouterr()
        assert main(arguments) == ExitCode.OK, capsys.readouterr().err
        return capsys.readouterr().out

    return run


def test_rules_are_shown_as_they_are_proposed(acp: Run, tmp_path: Path) -> None:
    shown = acp("rules", "show")
    assert tomllib.loads(shown)["approval"]["actions"]["wipe.all"] == {"threshold": "3/4", "requires": {"human": 1}}
    file = tmp_path / "rules.toml"
    file.write_text(shown.replace("= 50", "= 60"), encoding="utf-8")
    proposed = json.loads(acp("rules", "propose", str(file), "--json"))
    assert (proposed["action"], proposed["target"]) == ("governance", "rules")
    change = change_in(proposed)
    assert isinstance(change, UpdateRules)
    assert change.rules.max_active_proposals == 60
    assert (change.rules.approval, change.rules.majority_threshold) == (RULES.approval, RULES.majority_threshold)


def test_a_slip_of_units_in_the_rules_is_found_before_anybody_votes(
    acp: Run, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "rules.toml"
    for action, milliseconds, problem in (
        ("governance", 600, "approval.actions.governance.window_ms to at least 60000"),
        ("terminate", -5, "approval.actions.terminate.window_ms must be a whole number from 0"),
    ):
        file.write_text(f"[approval.actions.{action}]\nwindow_ms = {milliseconds}\n", encoding="utf-8")
        assert main(["rules", "propose", str(file)]) == ExitCode.OPERATOR
        assert problem in " ".join(capsys.readouterr().err.split())


def test_how_long_votes_on_a_change_are_collected(acp: Run, tmp_path: Path) -> None:
    file = tmp_path / "rules.toml"
    file.write_text("", encoding="utf-8")
    for command in (
        ("rules", "propose", str(file)),
        ("voters", "remove", "node-2"),
        ("voters", "reweight", "node-2", "3"),
    ):
        assert json.loads(acp(*command, "--window", "600", "--json"))["closes_ms"] == 600_000


def test_another_weight_is_the_same_voter_with_another_weight(acp: Run, cluster: FakeCluster) -> None:
    proposed = json.loads(acp("voters", "reweight", "node-2", "3", "--json"))
    change = change_in(proposed)
    assert isinstance(change, Replace)
    after = apply_change(cluster.genesis.epoch, change, cluster.genesis.nonce)
    assert [voter.weight for voter in after.voters] == [1, 3, 1, 1]
    assert [after.key(name) for name in after.ids] == [cluster.genesis.epoch.key(name) for name in after.ids]
    assert main(["voters", "reweight", "node-9", "3"]) == ExitCode.USAGE


def test_who_asks_to_join_says_what_the_change_needs(
    acp: Run, cluster: FakeCluster, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """The authority is the directory that `acp init` made."""
    directory = str(cluster.directory)
    genesis = str(cluster.directory / "genesis.json")
    for name, role, *more in (("node-5", "node", "--address", "127.0.0.1:7009"), ("pager", "executor")):
        node_dir = tmp_path / name
        asked = json.loads(
            acp(
                "enroll", "key", str(node_dir), "--invitation", genesis, "--name", name, "--role", role, *more, "--json"
            )
        )
        signed = json.loads(acp("enroll", "sign", asked["request"], "--role", role, "--authority", directory, "--json"))
        acp("enroll", "install", str(node_dir), signed["bundle"])
        proposed = json.loads(acp("voters", "add", asked["request"], "--json"))
        after = apply_change(cluster.genesis.epoch, change_in(proposed), cluster.genesis.nonce)
        assert [*(one.id for one in after.newcomers), *(one.id for one in after.executors)] == [name]
        assert main(["certs", "renew", str(node_dir), "--authority", directory]) == ExitCode.OK
        assert ("A running node takes it up" in capsys.readouterr().err) == (role == "node")
    assert main(["voters", "replace", "node-1", asked["request"]]) == ExitCode.USAGE, "an executor has no seat"


def test_other_tools_can_verify_who_signed_the_block(
    acp: Run, cluster: FakeCluster, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """By the words of DSSE's protocol.md, and no code of this project."""
    acp("propose", "restrict")
    file = tmp_path / "envelope.json"
    acp("certificate", "prop-0001", "--format", "dsse", "-o", str(file))
    assert main(["verify", str(file)]) == ExitCode.VERIFICATION
    assert "this is a DSSE envelope" in capsys.readouterr().err
    envelope = json.loads(file.read_bytes())
    kind = envelope["payloadType"].encode()
    payload = b64decode(envelope["payload"])
    message = b" ".join([b"DSSEv1", b"%d" % len(kind), kind, b"%d" % len(payload), payload])
    assert len(envelope["signatures"]) >= 3
    for signature in envelope["signatures"]:
        key = cluster.genesis.epoch.key(signature["keyid"])
        VerifyKey(key or b"").verify(message, b64decode(signature["sig"]))
