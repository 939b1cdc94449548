"""Tests that `acp admin voters` and `acp admin rules` propose changes that the ledger can apply."""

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
from replication.admin.enrollment.provision import provision_cluster
from replication.admin.local.rules_file import read_rules
from replication.cli.common.main import ExitCode, main
from replication.consensus.approval import ActionRules, ApprovalRules
from replication.history.entries import read_change
from replication.protocol.schema.audit_chain import ApprovedChange
from replication.protocol.schema.epochs import Replace, UpdateRules, apply_change
from replication.protocol.schema.voting_rules import ClusterRules

RULES = ClusterRules(
    majority_threshold=Fraction(3, 5),
    max_active_proposals=50,
    protocol_version=2,
    approval=ApprovalRules(
        groups={"human": frozenset({"node-2", "node-4"})},
        actions={"wipe.all": ActionRules(threshold=Fraction(3, 4), requires={"human": 1})},
    ),
)

Run = Callable[..., Any]


def change_in(proposed: dict[str, Any]) -> Any:
    """Parse the governance change in a proposal as strictly as a node does."""
    return read_change(ApprovedChange("00" * 32, Raw(encode(proposed["evidence"]))))


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[FakeCluster]:
    """Yield a fake cluster of protocol 2 whose voting rules have been changed once."""
    directory = tmp_path_factory.mktemp("fake") / "cluster"
    provision_cluster(directory, nodes=4, rules=ClusterRules(protocol_version=2))
    with FakeCluster(directory) as fake:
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


def test_rules_show_output_is_valid_input_for_rules_propose(acp: Run, tmp_path: Path) -> None:
    shown = acp("admin", "rules", "show")
    assert tomllib.loads(shown)["approval"]["actions"]["wipe.all"] == {"threshold": "3/4", "requires": {"human": 1}}
    file = tmp_path / "rules.toml"
    file.write_text(shown.replace("= 50", "= 60"), encoding="utf-8")
    proposed = json.loads(acp("admin", "rules", "propose", str(file), "--json"))
    assert (proposed["action"], proposed["target"]) == ("governance", "rules")
    change = change_in(proposed)
    assert isinstance(change, UpdateRules)
    assert change.rules.max_active_proposals == 60
    assert (change.rules.approval, change.rules.majority_threshold) == (RULES.approval, RULES.majority_threshold)


@pytest.mark.parametrize(("text", "version"), [("", 2), ("allow_vote_change = true", 2), ("protocol_version = 3", 3)])
def test_rules_propose_raises_the_protocol_version_only_if_the_file_states_it(
    acp: Run, tmp_path: Path, text: str, version: int
) -> None:
    file = tmp_path / "rules.toml"
    file.write_text(text, encoding="utf-8")
    assert read_rules(file, 2).protocol_version == version
    assert (
        change_in(json.loads(acp("admin", "rules", "propose", str(file), "--json"))).rules.protocol_version == version
    )


def test_rules_propose_with_out_of_range_window_fails_locally(
    acp: Run, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = tmp_path / "rules.toml"
    for action, milliseconds, problem in (
        ("governance", 600, "approval.actions.governance.window_ms to at least 60000"),
        ("terminate", -5, "approval.actions.terminate.window_ms must be a whole number from 0"),
    ):
        file.write_text(f"[approval.actions.{action}]\nwindow_ms = {milliseconds}\n", encoding="utf-8")
        assert main(["admin", "rules", "propose", str(file)]) == ExitCode.OPERATOR
        assert problem in " ".join(capsys.readouterr().err.split())


def test_governance_commands_accept_a_voting_window(acp: Run, tmp_path: Path) -> None:
    file = tmp_path / "rules.toml"
    file.write_text("", encoding="utf-8")
    for command in (
        ("admin", "rules", "propose", str(file)),
        ("admin", "voters", "remove", "node-2"),
        ("admin", "voters", "reweight", "node-2", "3"),
    ):
        assert json.loads(acp(*command, "--window", "600", "--json"))["closes_ms"] == 600_000


def test_reweight_changes_the_weight_and_keeps_the_keys(acp: Run, cluster: FakeCluster) -> None:
    proposed = json.loads(acp("admin", "voters", "reweight", "node-2", "3", "--json"))
    change = change_in(proposed)
    assert isinstance(change, Replace)
    after = apply_change(cluster.genesis.epoch, change, cluster.genesis.nonce)
    assert [voter.weight for voter in after.voters] == [1, 3, 1, 1]
    assert [after.key(name) for name in after.ids] == [cluster.genesis.epoch.key(name) for name in after.ids]
    assert main(["admin", "voters", "reweight", "node-9", "3"]) == ExitCode.USAGE


def test_dsse_envelope_verifies_with_independent_code(
    acp: Run, cluster: FakeCluster, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """Verify the envelope as the DSSE specification describes, without using this project's code."""
    acp("propose", "escalate")
    file = tmp_path / "envelope.json"
    acp("proposal", "certificate", "prop-0001", "--format", "dsse", "-o", str(file))
    assert main(["verify", str(file)]) == ExitCode.OPERATOR
    assert "is a DSSE envelope" in capsys.readouterr().err
    envelope = json.loads(file.read_bytes())
    kind = envelope["payloadType"].encode()
    payload = b64decode(envelope["payload"])
    message = b" ".join([b"DSSEv1", b"%d" % len(kind), kind, b"%d" % len(payload), payload])
    assert len(envelope["signatures"]) >= 3
    for signature in envelope["signatures"]:
        key = cluster.genesis.epoch.key(signature["keyid"])
        VerifyKey(key or b"").verify(message, b64decode(signature["sig"]))
