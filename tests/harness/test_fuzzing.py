"""Tests that the fuzzer is deterministic, covers every target and detects failures, and regressions that it found."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from hashlib import sha256
from pathlib import Path

import msgspec
import pytest

from acp_harness.__main__ import main
from acp_harness.faults.errors import ScenarioError
from acp_harness.faults.scenario import parse_scenario
from acp_harness.fuzzing import runner
from acp_harness.fuzzing.runner import run_input, run_range, run_seed, schedule
from acp_harness.fuzzing.targets import TARGETS, Target, generate_input
from acp_harness.simulation.runner import RunsSummary
from acp_harness.simulation.signatures import fast_signatures
from replication._util.errors import ConfigError
from replication.errors import PeerError
from replication.node.setup.config import parse_config
from replication.policy.errors import PolicyError
from replication.policy.file.loading import parse_policy

pytestmark = pytest.mark.slow

DIGEST = """
from hashlib import sha256
from acp_harness.fuzzing.targets import TARGETS, generate_input
print(sha256(b"".join(generate_input(name, seed) for name in TARGETS for seed in range(20))).hexdigest())
"""


def test_every_fuzz_target_accepts_its_unmodified_corpus() -> None:
    """Mutations of invalid inputs would exercise little of a decoder."""
    with fast_signatures():
        for target in TARGETS.values():
            for text in target.inputs:
                target.read(text)


def test_seed_generates_same_input_in_every_process() -> None:
    here = sha256(b"".join(generate_input(name, seed) for name in TARGETS for seed in range(20))).hexdigest()
    environment = {**os.environ, "PYTHONHASHSEED": "4711"}
    there = subprocess.run([sys.executable, "-c", DIGEST], capture_output=True, text=True, check=True, env=environment)
    assert there.stdout.strip() == here


def test_splitting_fuzz_run_into_parts_gives_same_result() -> None:
    whole = RunsSummary()
    parts = RunsSummary()
    for _, part in run_range(0, len(schedule())):
        whole.add(part)
    for first, count in ((0, 100), (100, len(schedule()) - 100)):
        done = list(run_range(first, count))
        assert done[-1][0] == first + count
        for _, part in done:
            parts.add(part)
    assert (parts.runs, parts.seen) == (whole.runs, whole.seen)
    assert whole.runs == {target.name: target.weight for target in TARGETS.values()}
    assert not whole.failures


def refusing(text: bytes) -> None:
    raise PeerError("no")


def broken(text: bytes) -> None:
    raise KeyError("oops")


def burning(text: bytes) -> None:
    for number in range(1_000_000):
        hash(number)


def test_fuzzer_reports_unexpected_exception_and_slow_decoder(monkeypatch: pytest.MonkeyPatch) -> None:
    def target(read: object, *expected_errors: type[Exception]) -> Target:
        return Target("t", "", read, expected_errors, 1, list)  # type: ignore[arg-type]

    assert run_input(target(refusing, PeerError), b"") == (False, None)
    assert run_input(target(refusing, ValueError), b"")[1] == ("PeerError in refusing", "PeerError: no")
    assert run_input(target(broken, PeerError), b"")[1] == ("KeyError in broken", "KeyError: 'oops'")
    monkeypatch.setattr(runner, "MAX_SECONDS", 0.001)
    _, slow = run_input(target(burning), b"1234")
    assert slow is not None
    assert slow[0] == "too slow"


def test_fuzzer_saves_replayable_input_for_seeded_decoder_bug(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """The patched decoder accepts non-canonical JSON."""

    def careless(raw: bytes, kind: type) -> object:
        return msgspec.json.decode(raw, type=kind)

    monkeypatch.setattr("acp_harness.fuzzing.targets.decode", careless)
    summary = RunsSummary()
    for seed in range(300):
        run_seed("message", seed, summary)
    failure = next(iter(summary.failures.values()))
    path = failure.save(tmp_path)
    assert path.read_bytes() == generate_input("message", failure.seed)
    again = ["fuzz", "--target", "message", "--replay", str(path)]
    assert main(again) == 7
    monkeypatch.undo()
    assert main(again) == 0


def test_fuzz_command_with_checkpoint_resumes_at_saved_seed(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    note = tmp_path / "progress"
    note.write_text("450\n", encoding="ascii")
    command = ["fuzz", "--executions", "500", "--target", "request", "--resume", str(note), "--json"]
    assert main(command) == 0
    assert json.loads(capsys.readouterr().out)["runs"] == {"request": 50}
    assert not note.exists()
    assert main(["fuzz", "--target", "nothing"]) == 2


# ------------------------------------------------------------------------------------- regressions found by the fuzzer


@pytest.mark.parametrize("number", ["9" * 5_000, "0x" + "f" * 4_000, str(2**63)], ids=["decimal", "hex", "2**63"])
def test_toml_parsers_reject_oversized_integers(number: str) -> None:
    with pytest.raises(ConfigError, match="not valid TOML"):
        parse_config(f'id = "a"\nlisten = "a:1"\n[timing]\nrepeat_ms = {number}\n', "config.toml")
    with pytest.raises(PolicyError, match="not valid TOML"):
        parse_policy({"policy.toml": f"[quarantine]\nthreshold = {number}\n"})
    with pytest.raises(ScenarioError, match="not valid TOML"):
        parse_scenario(f"seed = {number}\n", "scenario.toml")
