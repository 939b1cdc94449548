"""The agent statuses that a gate reports, and that a gate fails closed if its directory is corrupt or forged."""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace
from tests.support.protocol.ledger_builder import LedgerBuilder, certify
from tests.support.protocol.status_lists import build_status_list_files, sign_attestation, write_status_list

from agent_consensus.results import AgentStatus
from replication._util.codec import encode
from replication.enforcer.errors import StatusListUnusableError
from replication.enforcer.gate.cache import StatusListCache
from replication.enforcer.gate.gate import Gate
from replication.errors import AgentBlockedError
from replication.protocol.schema.epochs import AddExecutor, Remove
from replication.protocol.schema.restrictions import Restriction
from replication.protocol.schema.status_list import EMPTY
from replication.protocol.verify.status_list import HEAD_FILE, read_head

pytestmark = pytest.mark.usefixtures("fast_signatures")


def gate_after(builder: LedgerBuilder, directory: Path, *decisions: str) -> Gate:
    for line in decisions:
        builder.decide(*line.split(), evidence={"of": line})
    write_status_list(build_status_list_files(builder), directory)
    return Gate(builder.genesis, directory)


@pytest.mark.parametrize(
    ("actions", "status"),
    [
        ("", "active"),
        ("quarantine", "quarantined"),
        ("terminate", "terminated"),
        ("quarantine restrict", "quarantined"),
        ("restrict quarantine", "quarantined"),
        ("terminate quarantine restrict", "terminated"),
        ("terminate release", "active"),
    ],
)
def test_gate_reports_agent_status_after_sequence_of_decisions(actions: str, status: str, tmp_path: Path) -> None:
    gate = gate_after(LedgerBuilder(), tmp_path, *(f"{action} agent-7" for action in actions.split()))
    assert gate.check("agent-7").status == status
    assert gate.check("agent-70").status is AgentStatus.ACTIVE
    if status in ("active", "restricted"):
        assert gate.require("agent-7").allowed
    else:
        with pytest.raises(AgentBlockedError, match=r"agent-7 may not run: prop-000. decided to \w+ it"):
            gate.require("agent-7")


def test_gate_from_directory_without_a_cache_reads_that_of_the_hosts_sidecar(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    builder = LedgerBuilder()
    for name in ("host", "client"):
        (tmp_path / name).mkdir()
        (tmp_path / name / "genesis.json").write_bytes(builder.genesis.raw)
    gate_after(builder, tmp_path / "host" / "gate", "quarantine agent-7")
    monkeypatch.setattr("replication.enforcer.gate.gate.HOST_DIRECTORY", tmp_path / "host")
    gate = Gate.from_directory(tmp_path / "client")
    assert (gate.check("agent-7").allowed, gate.check("agent-8").allowed) == (False, True)
    (tmp_path / "client" / "gate").mkdir()
    assert not Gate.from_directory(tmp_path / "client").check("agent-8").allowed


def test_gate_ignores_rejected_proposals_and_actions_that_create_no_hold(tmp_path: Path) -> None:
    builder = LedgerBuilder()
    builder.decide("terminate", reject=True)
    assert gate_after(builder, tmp_path, "escalate agent-7").check("agent-7").status is AgentStatus.ACTIVE


@pytest.mark.parametrize(
    ("decisions", "status", "reason"),
    [
        (["quarantine *", "release crew/2"], "quarantined", "prop-0001 decided to quarantine every agent"),
        (["quarantine crew/2", "release *"], "quarantined", "prop-0001 decided to quarantine it"),
        (["terminate crew", "restrict crew/2"], "terminated", "prop-0001 decided to terminate crew"),
        (["terminate *", "quarantine crew"], "terminated", "every agent and prop-0002 decided to quarantine crew"),
        (["terminate crew/2/a", "terminate crew/3"], "active", "no hold"),
    ],
)
def test_gate_with_several_holds_reports_the_strictest(
    decisions: list[str], status: str, reason: str, tmp_path: Path
) -> None:
    result = gate_after(LedgerBuilder(), tmp_path, *decisions).check("crew/2")
    assert (result.status.value, reason in result.reason) == (status, True)
    assert [hold.proposal_id for hold in result.holds] == re.findall("prop-[0-9]+", result.reason)


def test_gate_combines_restrictions_of_agent_parent_and_wildcard(tmp_path: Path) -> None:
    builder = LedgerBuilder()
    builder.decide("restrict", "*", restriction=Restriction(review=("pay", "send_*")))
    builder.decide("restrict", "crew", restriction=Restriction(deny=("send_*",)))
    builder.decide("restrict", "crew/2", restriction=Restriction(deny=("shell",)))
    builder.decide("restrict", "crew/2", restriction=Restriction(review=("shell", "write")))
    gate = gate_after(builder, tmp_path)
    tools = ("pay", "send_mail", "shell", "write", "read")
    assert [gate.require("crew/2").restriction_on(tool) for tool in tools] == ["review", "deny", "deny", "review", None]
    assert [gate.require("other").restriction_on(tool) for tool in tools] == ["review", "review", None, None, None]


@pytest.mark.parametrize("name", ["", "*", " agent-7", "agent-7\n", "ägent", "a//b", "a/../b", "a" * 257, "\ud800"])
def test_gate_with_invalid_agent_name_reports_unverifiable(name: str, tmp_path: Path) -> None:
    gate = gate_after(LedgerBuilder(), tmp_path)
    assert gate.check_all().allowed
    assert gate.check(name).status is AgentStatus.UNVERIFIABLE


def test_gate_with_missing_or_corrupt_file_reports_unverifiable(tmp_path: Path) -> None:
    """Each file in turn is deleted, truncated, or replaced with every other file of this or the empty status list."""
    builder = LedgerBuilder()
    before = build_status_list_files(builder)
    gate_after(builder, tmp_path, "restrict agent-7")
    files = build_status_list_files(builder)
    write_status_list(before | files, tmp_path)
    del before[HEAD_FILE]
    for name, raw in files.items():
        for other in {None, b"", raw[:-1], *files.values(), *before.values()} - {raw}:
            (tmp_path / name).unlink() if other is None else (tmp_path / name).write_bytes(other)
            assert Gate(builder.genesis, tmp_path).check("agent-7").status is AgentStatus.UNVERIFIABLE, (name, other)
        (tmp_path / name).write_bytes(raw)
    assert Gate(builder.genesis, tmp_path).check("agent-7").allowed
    assert not Gate(LedgerBuilder(5).genesis, tmp_path).check("agent-7").allowed


def test_gate_without_status_list_blocks_agent(tmp_path: Path) -> None:
    gate = Gate(LedgerBuilder().genesis, tmp_path / "none")
    assert (gate.check("agent-7").allowed, gate.age_seconds()) == (False, None)
    with pytest.raises(StatusListUnusableError, match="acp sidecar"):
        gate.voters()


def _resigned(builder: LedgerBuilder, head: Any, *signers: str, **changes: Any) -> Any:
    return replace(head, attestation=sign_attestation(builder, replace(head.attestation.record, **changes), signers))


FORGERIES: dict[str, Callable[[LedgerBuilder, Any], Any]] = {
    "attestation has 2 signatures": lambda builder, head: _resigned(builder, head, "m1", "m2"),
    "is not a voter": lambda builder, head: _resigned(builder, head, "m1", "m2", "x1"),
    "signature of m1 does not": lambda builder, head: _resigned(builder, head, cluster="0" * 64),
    "does not verify": lambda _, head: replace(
        head, attestation=replace(head.attestation, record=replace(head.attestation.record, time_ms=1))
    ),
    "is for another block": lambda builder, head: replace(head, commit=builder.store.chain.block(1)[1]),
    "another block than": lambda _, head: replace(head, commit=None),
    "no quorum has signed": lambda _, head: replace(head, commit=None, attestation=None),
    "s old, and the limit is 60 s": lambda _, head: replace(head, attestation=None),
    "block 2 has 1 signatures": lambda builder, head: replace(
        head, commit=certify(replace(head.commit.record.header, state=EMPTY.root), builder.epoch, builder.keys, ["m1"])
    ),
}


@pytest.mark.parametrize("reason", FORGERIES)
def test_gate_rejects_status_list_with_forged_head_file(reason: str, tmp_path: Path) -> None:
    builder = LedgerBuilder()
    gate = gate_after(builder, tmp_path, "release agent-7", "quarantine agent-7")
    (tmp_path / HEAD_FILE).write_bytes(
        encode(FORGERIES[reason](builder, read_head(build_status_list_files(builder)[HEAD_FILE])))
    )
    result = gate.check("agent-7")
    assert (result.status, reason in result.reason) == (AgentStatus.UNVERIFIABLE, True), result.reason


def test_gate_with_rolled_back_directory_keeps_agent_quarantined(tmp_path: Path) -> None:
    builder = LedgerBuilder()
    old = build_status_list_files(builder)
    gate = gate_after(builder, tmp_path, "quarantine agent-7")
    assert not gate.check("agent-7").allowed
    write_status_list(old, tmp_path)
    assert gate.check("agent-7").status is AgentStatus.QUARANTINED


def test_gate_detects_withheld_epoch_proof(tmp_path: Path) -> None:
    """The same keys sign in both epochs, so only the epoch digest in the head attestation reveals the gap."""
    builder = LedgerBuilder()
    old = build_status_list_files(builder)
    builder.change(AddExecutor(builder.executor("x1")))
    head = replace(read_head(build_status_list_files(builder)[HEAD_FILE]), epochs=read_head(old[HEAD_FILE]).epochs)
    write_status_list({**old, HEAD_FILE: encode(head)}, tmp_path)
    assert "attestation is not from the voters" in Gate(builder.genesis, tmp_path).check("agent-7").reason
    builder.block(builder.rejoin("m1"))
    assert gate_after(builder, tmp_path).voters().digest == builder.epoch.digest


@pytest.mark.parametrize("blocks", [0, 1, 2, 9])
def test_gate_rejects_block_signed_by_retired_keys(blocks: int, tmp_path: Path) -> None:
    """The attacker signs a recent block, below or above the end of the old epoch, and adds the real epoch proofs."""
    builder = LedgerBuilder(5)
    attacker = LedgerBuilder(5)
    builder.decide()
    builder.change(Remove("m5"))
    genuine = build_status_list_files(builder)
    attacker.now_ms = read_head(genuine[HEAD_FILE]).attestation.record.time_ms  # type: ignore[union-attr]
    for _ in range(blocks):
        attacker.block()
    forged = build_status_list_files(attacker)
    head = replace(read_head(forged[HEAD_FILE]), epochs=read_head(genuine[HEAD_FILE]).epochs)
    for presented in (head, replace(head, attestation=None)):
        write_status_list({**genuine, **forged, HEAD_FILE: encode(presented)}, tmp_path)
        assert Gate(builder.genesis, tmp_path).check("agent-7").status is AgentStatus.UNVERIFIABLE


def test_gate_rejects_freshness_attestation_signed_by_retired_keys(tmp_path: Path) -> None:
    builder = LedgerBuilder(5)
    builder.change(Remove("m5"))
    gate = gate_after(builder, tmp_path)
    head = _resigned(builder, read_head(build_status_list_files(builder)[HEAD_FILE]), "m2", "m3", "m4", "m5", epoch=0)
    (tmp_path / HEAD_FILE).write_bytes(encode(head))
    assert "attestation is not from the voters" in gate.check("agent-7").reason


def test_gate_with_unchanged_status_list_reads_no_files(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    gate = gate_after(LedgerBuilder(), tmp_path, "restrict agent-7")
    first = gate.check("agent-7")
    monkeypatch.delattr(StatusListCache, "read")
    assert gate.check("agent-7") is first


def test_importing_gate_does_not_load_grpc() -> None:
    program = "import sys, replication.enforcer.gate.gate; "
    program += "sys.exit(bool({'grpc', 'google', 'typer', 'h11'} & {*sys.modules}))"
    assert subprocess.run([sys.executable, "-c", program], check=False).returncode == 0
