"""Tests that `acp audit equivocations` verifies proofs against the genesis file instead of trusting a node."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace
from tests.integration.cli.fake_cluster import FakeCluster
from tests.support.recorder import key_of

from replication.cli.common.main import ExitCode, main
from replication.schema.epochs import Replace

Run = Callable[..., tuple[int, list[dict[str, Any]]]]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[FakeCluster]:
    """Yield a cluster in which node-2 equivocated in epoch 0, and node-5 in epoch 1 after replacing node-4."""
    with FakeCluster(tmp_path_factory.mktemp("fake") / "cluster") as fake:
        record = fake.recorder()
        record.equivocate("node-2")
        record.builder.keys["node-5"] = key_of("node-5")
        record.change(Replace("node-4", record.builder.voter("node-5", address="localhost:7")))
        record.equivocate("node-5")
        fake.state.entries, fake.state.epochs = record.entries(), record.epochs()
        yield fake


@pytest.fixture
def run(monkeypatch: pytest.MonkeyPatch, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> Run:
    monkeypatch.delenv("ACP_DIR", raising=False)

    def work(*arguments: str) -> tuple[int, list[dict[str, Any]]]:
        capsys.readouterr()
        code = main(["audit", "equivocations", *arguments, "--json"])
        return code, json.loads(capsys.readouterr().out)

    return work


def test_equivocations_command_verifies_valid_proofs(run: Run, cluster: FakeCluster) -> None:
    code, proofs = run("--dir", str(cluster.directory))
    assert code == ExitCode.OK
    assert [(item["data"]["accused"], item["verified"]) for item in proofs] == [("node-2", True), ("node-5", True)]


def test_equivocations_command_does_not_verify_proofs_without_genesis_file(run: Run, cluster: FakeCluster) -> None:
    directory = cluster.directory
    voter = cluster.genesis.epoch.voters[0]
    files = {"--cert": "clients/viewer.crt", "--key": "clients/viewer.key", "--ca": "ca/ca.crt"}
    parts = [word for option, file in files.items() for word in (option, str(directory / file))]
    code, proofs = run("--endpoint", f"{voter.id}={voter.address}", *parts)
    assert (code, [item["verified"] for item in proofs]) == (ExitCode.OK, [None, None])


@pytest.mark.parametrize("which", [0, 1])
def test_equivocations_command_fails_on_false_accusation(
    run: Run, cluster: FakeCluster, which: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    entries = list(cluster.state.entries)
    index = [number for number, entry in enumerate(entries) if entry.event_type == "equivocation"][which]
    entries[index] = replace(entries[index], data={**entries[index].data, "accused": "node-1"})
    monkeypatch.setattr(cluster.state, "entries", entries)
    code, proofs = run("--dir", str(cluster.directory))
    assert code == ExitCode.VERIFICATION
    assert [item["verified"] for item in proofs] == [which != 0, which != 1]
    assert "node-1" in proofs[which]["problem"]


def test_equivocations_command_fails_on_proof_from_unverifiable_epoch(
    run: Run, cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cluster.state, "epochs", ())
    code, proofs = run("--dir", str(cluster.directory))
    assert (code, [item["verified"] for item in proofs]) == (ExitCode.VERIFICATION, [True, False])
    assert "node-5" in proofs[1]["problem"]
