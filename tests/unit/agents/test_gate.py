"""The gate: open, closed, and closed when in doubt."""

from __future__ import annotations

import asyncio
import fcntl
import os
import re
import subprocess
import sys
import time
from itertools import permutations
from pathlib import Path

import pytest
from tests.support.book import Book

from acp_lab.simulation.signatures import FastKey
from replication.agents import gate as module
from replication.agents.acting import set_gate
from replication.agents.executor import Order, Result
from replication.agents.gate import (
    EPOCHS_FILE,
    MAX_AGE_SECONDS,
    Gate,
    GateClosedError,
    GateFiles,
    GateState,
)
from replication.api import ExecutionOutcome
from replication.errors import OperatorError, ReplicationError
from replication.identity.epochs import Member, Replace, prove_possession
from replication.verify import CertificateReport, verify_certificate

pytestmark = pytest.mark.usefixtures("fast_signatures")


class Decisions:
    """Decisions about agents, and their certificates."""

    def __init__(self, book: Book | None = None) -> None:
        self.book = book or Book()

    def decide(self, action: str, target: str, decision: str = "approved") -> str:
        """Have it decided; the proposal's id."""
        self.book.decide(action, target, reject=decision == "rejected")
        return f"prop-{self.book.store.state.proposals:04d}"

    def certificate(self, proposal: str) -> str:
        return self.book.certificate(int(proposal.removeprefix("prop-"))).decode()


@pytest.fixture
def decisions() -> Decisions:
    return Decisions()


@pytest.fixture
def files(decisions: Decisions, tmp_path: Path) -> GateFiles:
    """A folder that was brought up to date just now."""
    kept = GateFiles(decisions.book.genesis, tmp_path)
    kept.checked()
    return kept


@pytest.fixture
def gate(decisions: Decisions, tmp_path: Path) -> Gate:
    return Gate(decisions.book.genesis, tmp_path)


def certificates(folder: Path) -> list[Path]:
    return [path for path in folder.glob("*.json") if path.name != EPOCHS_FILE]


def only_file(folder: Path) -> Path:
    (path,) = certificates(folder)
    return path


@pytest.mark.parametrize(
    ("action", "state", "is_open"),
    [
        ("quarantine", GateState.QUARANTINED, False),
        ("terminate", GateState.TERMINATED, False),
        ("restrict", GateState.RESTRICTED, True),
        ("release", GateState.RELEASED, True),
    ],
)
def test_what_an_action_does(
    decisions: Decisions, files: GateFiles, gate: Gate, action: str, state: GateState, is_open: bool
) -> None:
    files.keep(decisions.certificate(decisions.decide(action, "agent-7")))
    answer = gate.check("agent-7")
    assert (answer.state, answer.is_open) == (state, is_open)
    (decision,) = answer.decisions
    assert decision.proposal_id in answer.why
    assert gate.check("agent-8").state is GateState.FREE


def test_requiring(decisions: Decisions, files: GateFiles, gate: Gate) -> None:
    assert gate.require("agent-7").state is GateState.FREE
    files.keep(decisions.certificate(decisions.decide("quarantine", "agent-7")))
    with pytest.raises(GateClosedError, match="agent-7 may not run: prop-0001 decided to quarantine it"):
        gate.require("agent-7")


def test_the_newest_decision_counts_in_whatever_order_they_come(
    decisions: Decisions, files: GateFiles, gate: Gate
) -> None:
    first, second = decisions.decide("quarantine", "agent-7"), decisions.decide("release", "agent-7")
    files.keep(decisions.certificate(second))
    files.keep(decisions.certificate(first))
    assert gate.check("agent-7").state is GateState.RELEASED
    files.keep(decisions.certificate(decisions.decide("terminate", "agent-7")))
    assert gate.check("agent-7").state is GateState.TERMINATED


def test_other_actions_and_rejections_change_nothing(
    decisions: Decisions, files: GateFiles, gate: Gate, tmp_path: Path
) -> None:
    files.keep(decisions.certificate(decisions.decide("escalate", "agent-7")))
    files.keep(decisions.certificate(decisions.decide("quarantine", "agent-7", "rejected")))
    assert certificates(tmp_path) == []
    assert gate.check("agent-7").state is GateState.FREE


def test_an_old_release_does_not_open_what_was_closed_later(
    decisions: Decisions, files: GateFiles, gate: Gate, tmp_path: Path
) -> None:
    files.keep(decisions.certificate(decisions.decide("release", "agent-7")))
    old = only_file(tmp_path).read_bytes()
    files.keep(decisions.certificate(decisions.decide("quarantine", "agent-7")))
    assert not gate.check("agent-7").is_open
    only_file(tmp_path).write_bytes(old)
    assert not gate.check("agent-7").is_open
    only_file(tmp_path).unlink()
    assert not gate.check("agent-7").is_open


def test_it_fails_closed(decisions: Decisions, files: GateFiles, gate: Gate, tmp_path: Path) -> None:
    files.keep(decisions.certificate(decisions.decide("release", "agent-7")))
    path = only_file(tmp_path)
    good = path.read_bytes()
    stranger = Decisions(Book(5))
    foreign = stranger.certificate(stranger.decide("release", "agent-7")).encode()
    other = decisions.certificate(decisions.decide("release", "agent-8")).encode()
    rejected = decisions.certificate(decisions.decide("quarantine", "agent-7", "rejected")).encode()
    for bad in (b"", good[:-9], good.replace(b'"approve"', b'"reject"', 1), foreign, other, rejected):
        path.write_bytes(bad)
        answer = gate.check("agent-7")
        assert answer.state is GateState.UNVERIFIABLE, bad[:50]
        assert not answer.is_open
        assert answer.decisions == ()
    path.write_bytes(good)
    assert gate.check("agent-7").is_open


def test_a_folder_that_is_gone(decisions: Decisions, tmp_path: Path) -> None:
    answer = Gate(decisions.book.genesis, tmp_path / "none").check("agent-7")
    assert answer.state is GateState.UNVERIFIABLE


@pytest.mark.parametrize("name", ["", " agent-7", "agent-7 ", "agent-7\n", "agent\u202e7", "a" * 257])
def test_a_name_that_no_decision_can_have(gate: Gate, files: GateFiles, name: str) -> None:
    """An agent of that name could never be stopped."""
    assert gate.check(name).state is GateState.UNVERIFIABLE
    assert gate.check("agent-7").is_open


def test_a_forged_certificate_is_not_kept(decisions: Decisions, files: GateFiles, tmp_path: Path) -> None:
    text = decisions.certificate(decisions.decide("release", "agent-7"))
    with pytest.raises(ReplicationError):
        files.keep(text.replace("agent-7", "agent-8"))
    assert certificates(tmp_path) == []


def test_a_damaged_file_stays_closed_whatever_comes_later(
    decisions: Decisions, files: GateFiles, gate: Gate, tmp_path: Path
) -> None:
    release = decisions.certificate(decisions.decide("release", "agent-7"))
    files.keep(decisions.certificate(decisions.decide("quarantine", "agent-7")))
    path = only_file(tmp_path)
    path.write_bytes(path.read_bytes()[:-9])
    files.keep(release)  # older than what was damaged, which nobody can see any more
    assert gate.check("agent-7").state is GateState.UNVERIFIABLE
    path.unlink()
    files.keep(release)
    assert gate.check("agent-7").state is GateState.RELEASED


def test_a_decision_that_cannot_be_written_closes_the_gate_at_once(
    decisions: Decisions, files: GateFiles, gate: Gate, monkeypatch: pytest.MonkeyPatch
) -> None:
    """For everybody: nobody else knows whom it is about. It opens once there is room."""

    def no_room(*_: object) -> None:
        raise OperatorError("No space left on device")

    assert gate.check("agent-8").is_open
    with monkeypatch.context() as patch:
        patch.setattr(module, "write_file", no_room)
        with pytest.raises(OperatorError, match="No space"):
            decided(decisions, files, "quarantine agent-7")
    assert not gate.check("agent-7").is_open
    with pytest.raises(OperatorError, match="lacks a decision about agent-7"):
        files.checked()  # as far as other members know
    assert "could not be written down" in gate.check("agent-8").why
    decided(decisions, files, "quarantine agent-7")
    files.checked()
    assert [gate.check(agent).is_open for agent in ("agent-7", "agent-8")] == [False, True]


def test_a_folder_that_cannot_be_made(decisions: Decisions, tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    with pytest.raises(OperatorError, match="cannot be made: Not a directory"):
        GateFiles(decisions.book.genesis, tmp_path / "file" / "gate")


# ------------------------------------------------------------------------------------------ what is terminated


@pytest.mark.parametrize(
    ("lines", "state"),
    [
        ("terminate restrict", GateState.TERMINATED),
        ("terminate quarantine restrict", GateState.TERMINATED),
        ("terminate restrict release", GateState.RELEASED),
        ("terminate release restrict", GateState.RESTRICTED),
        ("quarantine restrict", GateState.RESTRICTED),
        ("terminate release quarantine", GateState.QUARANTINED),
    ],
)
def test_only_a_release_opens_what_is_terminated(
    decisions: Decisions, files: GateFiles, tmp_path: Path, lines: str, state: GateState
) -> None:
    """In whatever order the certificates come, and if some come only after others were kept for long."""
    texts = [decisions.certificate(decisions.decide(action, "agent-7")) for action in lines.split()]
    for order in permutations(texts):
        gate = Gate(decisions.book.genesis, tmp_path)
        for text in order:
            files.keep(text)
            gate.check("agent-7")
        for asked in (gate, Gate(decisions.book.genesis, tmp_path)):
            assert asked.check("agent-7").state is state
        assert len(only_file(tmp_path).read_bytes().splitlines()) <= 2
        only_file(tmp_path).unlink()


def test_a_gate_that_was_away_learns_all_that_it_needs_from_what_stands(
    decisions: Decisions, files: GateFiles, gate: Gate
) -> None:
    decided(decisions, files, "terminate agent-7")
    assert gate.check("agent-7").state is GateState.TERMINATED
    for action in ("release", "quarantine", "restrict"):
        decisions.decide(action, "agent-7")
    for row in decisions.book.store.rows(0, 99, standing=True):
        files.keep(decisions.certificate(f"prop-{row.number:04d}"))
    assert gate.check("agent-7").state is GateState.RESTRICTED


def test_a_restriction_of_what_is_terminated_is_not_carried_out(decisions: Decisions, files: GateFiles) -> None:
    decided(decisions, files, "terminate agent-7")
    order = verify_certificate(decisions.certificate(decisions.decide("restrict", "agent-7")), decisions.book.genesis)
    assert files.objection(order) == "prop-0001 decided to terminate it, and only a release opens that again"
    decided(decisions, files, "release agent-7")
    assert files.objection(order) == "prop-0003 has overtaken it"


# ---------------------------------------------------------------------------------------- every agent at once


def decided(decisions: Decisions, files: GateFiles, *lines: str) -> None:
    for line in lines:
        files.keep(decisions.certificate(decisions.decide(*line.split())))


@pytest.mark.parametrize(
    ("lines", "state", "why"),
    [
        (["quarantine *"], GateState.QUARANTINED, "prop-0001 decided to quarantine every agent"),
        (["quarantine *", "release agent-7"], GateState.QUARANTINED, "prop-0001 decided to quarantine every"),
        (["quarantine agent-7", "release *"], GateState.QUARANTINED, "prop-0001 decided to quarantine it"),
        (
            ["quarantine *", "release agent-7", "release *"],
            GateState.RELEASED,
            "prop-0002 decided to release it",
        ),
        (
            ["terminate *", "quarantine agent-7"],
            GateState.TERMINATED,
            "prop-0002 .* it and prop-0001 .* every",
        ),
        (["restrict *"], GateState.RESTRICTED, "prop-0001 decided to restrict every agent"),
        (
            ["restrict *", "release agent-7"],
            GateState.RESTRICTED,
            "prop-0001 decided to restrict every agent",
        ),
        (["restrict *", "restrict agent-7"], GateState.RESTRICTED, "prop-0002 .* it and prop-0001 .* every"),
        (["restrict *", "terminate agent-7"], GateState.TERMINATED, "^prop-0002 decided to terminate it$"),
    ],
)
def test_two_latches(
    decisions: Decisions, files: GateFiles, gate: Gate, lines: list[str], state: GateState, why: str
) -> None:
    """One of the target, one of all: a decision about one leaves the other as it is."""
    decided(decisions, files, *lines)
    answer = gate.check("agent-7")
    assert answer.state is state
    assert re.search(why, answer.why), answer.why
    assert [decision.proposal_id for decision in answer.decisions] == re.findall("prop-[0-9]+", answer.why)


def test_a_damaged_latch_of_all_closes_all(decisions: Decisions, files: GateFiles, gate: Gate, tmp_path: Path) -> None:
    decided(decisions, files, "release *")
    assert gate.check("agent-7").is_open
    only_file(tmp_path).write_text("{}")
    assert gate.check("agent-7").state is gate.check_all().state is GateState.UNVERIFIABLE


def test_no_agent_is_free_because_it_has_the_name_of_all(decisions: Decisions, files: GateFiles, gate: Gate) -> None:
    """Nobody could stop it alone."""
    decided(decisions, files, "release *")
    assert gate.check_all().state is GateState.RELEASED
    assert not gate.check("*").is_open
    with pytest.raises(GateClosedError, match="no decision can be about one agent of such a name"):
        gate.require("*")


# -------------------------------------------------------------------------------------------------- freshness


def test_a_folder_that_nobody_has_brought_up_to_date(decisions: Decisions, tmp_path: Path) -> None:
    """The host came up anew, and no member could be reached yet."""
    files = GateFiles(decisions.book.genesis, tmp_path)
    gate = Gate(decisions.book.genesis, tmp_path)
    assert "nobody has looked for decisions yet" in gate.check("agent-7").why
    assert not gate.check("agent-7").is_open
    files.checked()
    assert gate.check("agent-7").is_open


def test_a_folder_that_nobody_keeps(files: GateFiles, gate: Gate, tmp_path: Path) -> None:
    heartbeat = tmp_path / "checked"
    now = heartbeat.stat().st_mtime
    assert gate.check("agent-7").is_open
    os.utime(heartbeat, (now, now - MAX_AGE_SECONDS - 1))
    assert "was last brought up to date 3" in gate.check("agent-7").why
    os.utime(heartbeat, (now, now + 3600))
    assert "the clock was set back" in gate.check("agent-7").why
    files.checked()
    assert gate.check("agent-7").is_open


def test_a_clock_that_is_set_back_makes_nothing_fresh(
    files: GateFiles, gate: Gate, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Again and again, always to when the folder was fresh: the process knows better."""
    assert gate.check("agent-7").is_open
    wall, steady = time.time(), time.monotonic()
    monkeypatch.setattr(time, "time", lambda: wall)
    monkeypatch.setattr(time, "monotonic", lambda: steady + MAX_AGE_SECONDS + 1)
    assert "up to date 3" in gate.check("agent-7").why


# ----------------------------------------------------------------------------------------------------- epochs


@pytest.fixture
def changed() -> tuple[Decisions, Decisions]:
    """A cluster whose keys were replaced, and somebody who has the old ones and a record of its own."""
    real, thief = Book(), Decisions(Book())
    for name in ("m1", "m2", "m3"):
        key = FastKey(f"new {name}")
        real.change(Replace(name, Member(name, key.public_key, prove_possession(key, name, real.genesis.nonce))))
        real.keys[name] = key
    for number in range(9):  # its places lie after all that the others have
        thief.decide("escalate", f"agent-{number}")
    return Decisions(real), thief


def test_keys_that_were_replaced_open_nothing(changed: tuple[Decisions, Decisions], tmp_path: Path) -> None:
    real, thief = changed
    genesis = real.book.genesis
    files, gate = GateFiles(genesis, tmp_path), Gate(genesis, tmp_path)
    files.checked()
    decided(thief, files, "quarantine agent-7", "release agent-7")
    assert gate.check("agent-7").state is GateState.RELEASED, "nobody knows better yet"
    decided(real, files, "quarantine agent-8")
    for each in (gate, Gate(genesis, tmp_path)):
        assert "replaced keys have signed this" in each.check("agent-7").why
    again = GateFiles(genesis, tmp_path)
    with pytest.raises(ReplicationError, match="replaced keys have signed this"):
        decided(thief, again, "release agent-8")
    only = next(path for path in certificates(tmp_path) if b"agent-7" in path.read_bytes())
    only.unlink()
    decided(real, again, "quarantine agent-7")
    assert gate.check("agent-7").state is GateState.QUARANTINED, "the later place was never one"


def test_a_folder_without_its_epochs(decisions: Decisions, files: GateFiles, gate: Gate, tmp_path: Path) -> None:
    epochs = tmp_path / EPOCHS_FILE
    good = epochs.read_bytes()
    assert gate.check("agent-7").is_open
    for bad in (good[:-5], good.replace(b'"links":[]', b'"links":[{}]'), b"{}\n", b""):
        epochs.write_bytes(bad)
        assert gate.check("agent-7").state is GateState.UNVERIFIABLE
        with pytest.raises(OperatorError, match="does not say who the members are"):
            GateFiles(decisions.book.genesis, tmp_path)
    epochs.unlink()
    assert gate.check("agent-7").state is GateState.UNVERIFIABLE
    GateFiles(decisions.book.genesis, tmp_path)
    assert gate.check("agent-7").is_open


# ---------------------------------------------------------------------------------------------- for executors


def test_what_speaks_against_an_order(decisions: Decisions, files: GateFiles, tmp_path: Path) -> None:
    lines = (
        "quarantine agent-7",
        "terminate agent-7",
        "release agent-7",
        "quarantine agent-7",
        "release agent-8",
    )
    texts = [decisions.certificate(decisions.decide(*line.split())) for line in lines]
    orders = [verify_certificate(text, decisions.book.genesis) for text in texts]

    def objections() -> list[str]:
        return [files.objection(order) for order in orders]

    assert objections() == [""] * 5
    files.keep(texts[1])
    assert objections() == [""] * 5, "two that close do not contradict each other"
    files.keep(texts[2])
    assert objections() == ["prop-0003 has overtaken it"] * 2 + [""] * 3
    files.keep(texts[3])
    assert objections() == ["prop-0003 has overtaken it"] * 2 + ["prop-0004 has overtaken it", "", ""]
    only_file(tmp_path).write_text("{}")
    assert [bool(objection) for objection in objections()] == [False, False, True, False, False]
    only_file(tmp_path).unlink()
    decided(decisions, files, "quarantine *")
    waits = "it waits until prop-0006, about every agent, is over"
    assert objections() == ["", "", waits, "", waits]
    decided(decisions, files, "release *")
    assert objections() == [""] * 5


def test_two_executors_may_keep_a_folder(
    decisions: Decisions, files: GateFiles, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Nobody else writes between a look at the newest and its replacement."""
    looks = 0
    read = module._read

    def reading(*arguments: object) -> dict[bytes, CertificateReport]:
        nonlocal looks
        looks += 1
        with pytest.raises(BlockingIOError):
            fcntl.flock(other, fcntl.LOCK_EX | fcntl.LOCK_NB)
        return read(*arguments)  # type: ignore[arg-type]

    other = os.open(tmp_path, os.O_RDONLY)
    decided(decisions, files, "quarantine agent-7")
    monkeypatch.setattr(module, "_read", reading)
    decided(decisions, files, "release agent-7")
    os.close(other)
    assert looks == 1


# ------------------------------------------------------------------------------------------------------- cost


def test_a_file_is_verified_once(
    decisions: Decisions, files: GateFiles, gate: Gate, monkeypatch: pytest.MonkeyPatch
) -> None:
    verified = 0

    def verifying(*arguments: object) -> CertificateReport:
        nonlocal verified
        verified += 1
        return verify_certificate(*arguments)  # type: ignore[arg-type]

    decided(decisions, files, "restrict agent-7", "restrict *")
    monkeypatch.setattr(module, "verify_certificate", verifying)
    for _ in range(5):
        assert gate.check("agent-7").state is GateState.RESTRICTED
        files.checked()
    assert verified == 2
    decided(decisions, files, "release agent-7")
    verified = 0
    assert gate.check("agent-7").state is GateState.RESTRICTED
    assert verified == 1


def test_who_only_asks_needs_no_grpc() -> None:
    program = "import sys, replication.agents.gate; sys.exit(bool({'grpc', 'google', 'typer'} & sys.modules.keys()))"
    assert subprocess.run([sys.executable, "-c", program], check=False).returncode == 0


def test_a_gate_alone_says_that_it_did_only_what_it_did(decisions: Decisions, files: GateFiles, tmp_path: Path) -> None:
    async def attempt(action: str) -> Result:
        proof = decisions.certificate(decisions.decide(action, "agent-7"))
        return await set_gate(files)(Order("ab" * 32, "prop-0001", action, "agent-7", {}, 1, 1, proof))

    def outcome(action: str) -> ExecutionOutcome:
        return asyncio.run(attempt(action)).outcome

    assert [outcome("quarantine"), outcome("release")] == [ExecutionOutcome.SUCCEEDED] * 2
    assert outcome("terminate") is ExecutionOutcome.FAILED, "no process ends by it"
    only_file(tmp_path).write_bytes(b"")
    assert outcome("release") is ExecutionOutcome.FAILED, "what the file held may have been newer"
