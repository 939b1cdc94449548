"""What a gate answers from its directory, and that whatever is wrong there closes it."""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace
from tests.support.ledger_builder import LedgerBuilder, certify
from tests.support.status_lists import files_of, quorum_of, write_list

from replication._util.codec import encode
from replication.gate.cache import StatusListCache, StatusListUnusableError
from replication.gate.gate import Gate, GateClosedError, GateState
from replication.schema.epochs import AddExecutor, Remove
from replication.schema.status_list import EMPTY
from replication.verify.status_list import HEAD_FILE, read_head

pytestmark = pytest.mark.usefixtures("fast_signatures")


def gate_after(book: LedgerBuilder, directory: Path, *decisions: str) -> Gate:
    for line in decisions:
        book.decide(*line.split(), evidence={"of": line})
    write_list(files_of(book), directory)
    return Gate(book.genesis, directory)


@pytest.mark.parametrize(
    ("actions", "state"),
    [
        ("", "free"),
        ("quarantine", "quarantined"),
        ("terminate", "terminated"),
        ("quarantine restrict", "quarantined"),
        ("restrict quarantine", "quarantined"),
        ("terminate quarantine restrict", "terminated"),
        ("terminate release", "free"),
    ],
)
def test_what_an_action_does(actions: str, state: str, tmp_path: Path) -> None:
    gate = gate_after(LedgerBuilder(), tmp_path, *(f"{action} agent-7" for action in actions.split()))
    assert gate.check("agent-7").state == state
    assert gate.check("agent-70").state is GateState.FREE
    if state in ("free", "restricted"):
        assert gate.require("agent-7").is_open
    else:
        with pytest.raises(GateClosedError, match=r"agent-7 may not run: prop-000. decided to \w+ it"):
            gate.require("agent-7")


def test_other_actions_and_rejections_change_nothing(tmp_path: Path) -> None:
    book = LedgerBuilder()
    book.decide("terminate", reject=True)
    assert gate_after(book, tmp_path, "escalate agent-7").check("agent-7").state is GateState.FREE


@pytest.mark.parametrize(
    ("decisions", "state", "why"),
    [
        (["quarantine *", "release crew/2"], "quarantined", "prop-0001 decided to quarantine every agent"),
        (["quarantine crew/2", "release *"], "quarantined", "prop-0001 decided to quarantine it"),
        (["terminate crew", "restrict crew/2"], "terminated", "prop-0001 decided to terminate crew"),
        (["terminate *", "quarantine crew"], "terminated", "every agent and prop-0002 decided to quarantine crew"),
        (["terminate crew/2/a", "terminate crew/3"], "free", "no decision"),
    ],
)
def test_gate_with_several_holds_reports_the_strictest(
    decisions: list[str], state: str, why: str, tmp_path: Path
) -> None:
    answer = gate_after(LedgerBuilder(), tmp_path, *decisions).check("crew/2")
    assert (answer.state.value, why in answer.why) == (state, True)
    assert [hold.proposal_id for hold in answer.holds] == re.findall("prop-[0-9]+", answer.why)


def test_restrictions_add_up(tmp_path: Path) -> None:
    answer = gate_after(LedgerBuilder(), tmp_path, "restrict *", "restrict crew").require("crew/2")
    assert answer.restrictions == ({"of": "restrict crew"}, {"of": "restrict *"})


def test_gate_with_two_restrictions_on_one_agent_applies_both(tmp_path: Path) -> None:
    book = LedgerBuilder()
    book.decide("restrict", "agent-7", evidence={"deny": "shell"})
    book.decide("restrict", "agent-7", evidence={"deny": "mail"})
    assert gate_after(book, tmp_path).require("agent-7").restrictions == ({"deny": "shell"}, {"deny": "mail"})


@pytest.mark.parametrize("name", ["", "*", " agent-7", "agent-7\n", "ägent", "a//b", "a/../b", "a" * 257, "\ud800"])
def test_a_name_that_no_agent_can_have(name: str, tmp_path: Path) -> None:
    gate = gate_after(LedgerBuilder(), tmp_path)
    assert gate.check_all().is_open
    assert gate.check(name).state is GateState.UNVERIFIABLE


def test_it_fails_closed(tmp_path: Path) -> None:
    """Each file in turn is missing, cut short, or exchanged for each other, those of the empty list included."""
    book = LedgerBuilder()
    before = files_of(book)
    gate_after(book, tmp_path, "restrict agent-7")
    files = files_of(book)
    write_list(before | files, tmp_path)
    del before[HEAD_FILE]
    for name, raw in files.items():
        for other in {None, b"", raw[:-1], *files.values(), *before.values()} - {raw}:
            (tmp_path / name).unlink() if other is None else (tmp_path / name).write_bytes(other)
            assert Gate(book.genesis, tmp_path).check("agent-7").state is GateState.UNVERIFIABLE, (name, other)
        (tmp_path / name).write_bytes(raw)
    assert Gate(book.genesis, tmp_path).check("agent-7").is_open
    assert not Gate(LedgerBuilder(5).genesis, tmp_path).check("agent-7").is_open


def test_a_directory_that_nobody_has_brought_up_to_date(tmp_path: Path) -> None:
    gate = Gate(LedgerBuilder().genesis, tmp_path / "none")
    assert (gate.check("agent-7").is_open, gate.age_seconds()) == (False, None)
    with pytest.raises(StatusListUnusableError, match="acp status-list"):
        gate.voters()


def _resigned(book: LedgerBuilder, head: Any, *signers: str, **changes: Any) -> Any:
    return replace(head, fresh=quorum_of(book, replace(head.fresh.record, **changes), signers))


FORGERIES: dict[str, Callable[[LedgerBuilder, Any], Any]] = {
    "FRESH has 2 signatures": lambda book, head: _resigned(book, head, "m1", "m2"),
    "is no voter": lambda book, head: _resigned(book, head, "m1", "m2", "x1"),
    "signature of m1 does not": lambda book, head: _resigned(book, head, cluster="0" * 64),
    "does not verify": lambda _, head: replace(
        head, fresh=replace(head.fresh, record=replace(head.fresh.record, time_ms=1))
    ),
    "about another block": lambda book, head: replace(head, commit=book.store.block(1)[1]),
    "another block than": lambda _, head: replace(head, commit=None),
    "no quorum has signed": lambda _, head: replace(head, commit=None, fresh=None),
    "s old, and may be 60 s": lambda _, head: replace(head, fresh=None),
    "block 2 has 1 signatures": lambda book, head: replace(
        head, commit=certify(replace(head.commit.record.header, state=EMPTY.root), book.epoch, book.keys, ["m1"])
    ),
}


@pytest.mark.parametrize("why", FORGERIES)
def test_a_forged_head(why: str, tmp_path: Path) -> None:
    book = LedgerBuilder()
    gate = gate_after(book, tmp_path, "release agent-7", "quarantine agent-7")
    (tmp_path / HEAD_FILE).write_bytes(encode(FORGERIES[why](book, read_head(files_of(book)[HEAD_FILE]))))
    answer = gate.check("agent-7")
    assert (answer.state, why in answer.why) == (GateState.UNVERIFIABLE, True), answer.why


def test_a_directory_that_is_rolled_back_opens_nothing(tmp_path: Path) -> None:
    book = LedgerBuilder()
    old = files_of(book)
    gate = gate_after(book, tmp_path, "quarantine agent-7")
    assert not gate.check("agent-7").is_open
    write_list(old, tmp_path)
    assert gate.check("agent-7").state is GateState.QUARANTINED


def test_a_link_that_is_withheld_is_missed(tmp_path: Path) -> None:
    """The same keys sign before and after it, so only the digest in FRESH tells."""
    book = LedgerBuilder()
    old = files_of(book)
    book.change(AddExecutor(book.executor("x1")))
    head = replace(read_head(files_of(book)[HEAD_FILE]), epochs=read_head(old[HEAD_FILE]).epochs)
    write_list({**old, HEAD_FILE: encode(head)}, tmp_path)
    assert "FRESH is not of the voters" in Gate(book.genesis, tmp_path).check("agent-7").why
    book.block(book.rejoin("m1"))
    assert gate_after(book, tmp_path).voters().digest == book.epoch.digest


@pytest.mark.parametrize("blocks", [0, 1, 2, 9])
def test_keys_that_were_replaced_open_nothing(blocks: int, tmp_path: Path) -> None:
    """They sign a block of now, below or above the end of their epoch, and show it with the true links."""
    book = LedgerBuilder(5)
    thief = LedgerBuilder(5)
    book.decide()
    book.change(Remove("m5"))
    true = files_of(book)
    thief.now_ms = read_head(true[HEAD_FILE]).fresh.record.time_ms  # type: ignore[union-attr]
    for _ in range(blocks):
        thief.block()
    forged = files_of(thief)
    head = replace(read_head(forged[HEAD_FILE]), epochs=read_head(true[HEAD_FILE]).epochs)
    for shown in (head, replace(head, fresh=None)):
        write_list({**true, **forged, HEAD_FILE: encode(shown)}, tmp_path)
        assert Gate(book.genesis, tmp_path).check("agent-7").state is GateState.UNVERIFIABLE


def test_keys_that_were_replaced_keep_no_list_fresh(tmp_path: Path) -> None:
    book = LedgerBuilder(5)
    book.change(Remove("m5"))
    gate = gate_after(book, tmp_path)
    head = _resigned(book, read_head(files_of(book)[HEAD_FILE]), "m2", "m3", "m4", "m5", epoch=0)
    (tmp_path / HEAD_FILE).write_bytes(encode(head))
    assert "FRESH is not of the voters" in gate.check("agent-7").why


def test_an_unchanged_list_is_not_read_again(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    gate = gate_after(LedgerBuilder(), tmp_path, "restrict agent-7")
    first = gate.check("agent-7")
    monkeypatch.delattr(StatusListCache, "read")
    assert gate.check("agent-7") is first


def test_who_only_asks_needs_no_grpc() -> None:
    program = "import sys, replication.gate.gate; sys.exit(bool({'grpc', 'google', 'typer', 'h11'} & {*sys.modules}))"
    assert subprocess.run([sys.executable, "-c", program], check=False).returncode == 0
