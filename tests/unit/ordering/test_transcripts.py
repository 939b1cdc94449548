"""Transcripts of the protocol: who says what to whom, in files for approvers to read.

The files in `stories/` are what the nodes really did, the same in every run. After a wanted change of the protocol
delete them, run this, and read the difference.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace
from tests.support.small_world import SmallWorld

from acp_harness.simulation.attacks import command_of
from acp_harness.simulation.host import Host
from acp_harness.simulation.scenario import EpochChange, NetworkFaults
from replication._util.codec import name_of
from replication.ordering.messages import (
    Agenda,
    CommandOffer,
    Heartbeat,
    LastSigned,
    Message,
    NewViewMessage,
    Proposed,
    TimeoutCertificate,
    TimeoutMessage,
    word_of,
)
from replication.schema.records import Equivocation, QuorumCertificate, Signed, Timeout

DIRECTORY = Path(__file__).with_name("transcripts")
LEGEND = """\
Four voters, m0 to m3, have committed block A at height 1; m0 coordinates view 0. e = epoch, v = view, h = height,
§ = section of ordering/PROTOCOL.md. A message takes 1 ms, and so does a write. Routine heartbeats are left out.
"""

pytestmark = pytest.mark.usefixtures("fast_signatures")


class Stage(SmallWorld):
    """A cluster that writes down what happens in it."""

    def __init__(self) -> None:
        self._lines: dict[tuple[int, str], tuple[set[str], set[str]]] = {}
        self._letters: dict[str, str] = {}
        network = NetworkFaults(min_delay_us=1_000, max_delay_us=1_000)
        super().__init__(is_unanimous=True, network=network, sync_us=(1_000, 1_000))
        self.decide()
        self.pass_ms(20)
        self._lines.clear()
        self._began_us = self.engine.now_us
        committed = self.checkers.committed

        def note_commit(host: Host, block: Any) -> None:
            entries = ", ".join(entry.event_type for entry in block.execution.entries)
            self.note(f"committed h{block.block.height} {self._letter(block.block.hash)}: {entries}", host.voter)
            committed(host, block)

        self.checkers.committed = note_commit  # type: ignore[method-assign, assignment]

    def note(self, what: str, who: str = "--", to: str = "") -> None:
        """Add a line. What several do in the same millisecond is one line."""
        senders, receivers = self._lines.setdefault((self.engine.now_us // 1000, what), (set(), set()))
        senders.add(who)
        receivers.update(filter(None, [to]))

    def send(self, host: Host, to: str, message: Message) -> None:
        if not isinstance(message, Heartbeat) or message.asks:
            self.note(self._words(message), host.voter, to)
        super().send(host, to, message)

    def fetch(self, host: Host, fetch: Any) -> None:
        self.note(f"fetch blocks from h{fetch.height}", host.voter, fetch.peer)
        super().fetch(host, fetch)

    def ask_at(self, place: int) -> None:
        self.note(f"a client proposes at m{place}")
        self.propose(place)

    def cut_off(self, place: int) -> None:
        self.note(f"m{place} is cut off: all that it sends or is sent is lost")
        for other in set(self.names) - {self.names[place]}:
            self.network.blocked |= {(self.names[place], other), (other, self.names[place])}

    def until_decided_at(self, *places: int) -> None:
        """Run until these voters have the tally of the second proposal on disk."""

        def has_decided(place: int) -> bool:
            state = self.core(place).application.state
            return state.proposals == 2 and not state.open and self.host(place).told_height == state.height

        self.until(lambda: all(map(has_decided, places)))

    def transcript(self) -> str:
        lines = []
        for (time_ms, what), (senders, receivers) in self._lines.items():
            to = "all" if len(receivers) >= len(self.names) - 1 else ",".join(sorted(receivers))
            way = " > ".join(filter(None, [",".join(sorted(senders)), to]))
            lines.append(f"{time_ms - self._began_us // 1000:5} ms  {way:17} {what}\n")
        return "".join(lines)

    def _letter(self, block: str) -> str:
        """Blocks are named by letters and not by hashes, so that the stories outlive changes of the record."""
        return self._letters.setdefault(block, chr(ord("A") + len(self._letters)))

    def _statement(self, record: Any) -> str:
        words = [name_of(type(record)).upper()]
        words += [f"{name[0]}{getattr(record, name)}" for name in ("epoch", "view", "height") if hasattr(record, name)]
        if hasattr(record, "block"):
            words.append(self._letter(record.block))
        if isinstance(record, Timeout) and record.lock is not None:
            words.append(f"locked on {self._letter(record.lock.block)} in v{record.lock.view}")
        return " ".join(words)

    def _words(self, message: Message) -> str:
        match message:
            case Signed() | Proposed() | TimeoutMessage():
                word: Any = word_of(message)
                return self._statement(word.record)
            case QuorumCertificate():
                return f"certificate: {self._statement(message.record)} by {','.join(sorted(message.signatures))}"
            case TimeoutCertificate():
                return f"timeout certificate v{message.view}"
            case NewViewMessage():
                floor = message.justification.floor
                block = "any block" if floor.block is None else f"only {self._letter(floor.block)}"
                return f"{self._statement(message.statement.record)}; floor: {block} at h{floor.height + 1}"
            case CommandOffer() if command := command_of(message):
                kind = command.author if isinstance(command.body, Equivocation) else name_of(type(command.body.record))
                return f"overdue: {kind} of {command.author}" if message.overdue else kind
            case Agenda():
                return f"agenda h{message.height}"
            case Heartbeat():
                return "heartbeat: what have I signed?"
            case LastSigned():
                return f"last signed: {'; '.join(self._statement(one.record) for one in message.statements) or 'none'}"
        return name_of(type(message))


STORIES: list[Callable[[Stage], None]] = []
story = STORIES.append


@story
def one_proposal(stage: Stage) -> None:
    """The normal case. Batch, agenda and ballots bring a proposal and its votes into one block (§8); two phases make
    that final (§4). Three of four voters are enough at every step.
    """
    stage.ask_at(1)
    stage.until_decided_at(0, 1, 2, 3)


@story
def the_coordinator_is_silent(stage: Stage) -> None:
    """After the idle timeout the others suspect it, f + 1 suspicions make them give up the view (§5), and the next
    voter in order opens view 1 (§6).
    """
    stage.cut_off(0)
    stage.ask_at(1)
    stage.until_decided_at(1, 2, 3)


@story
def a_lock_is_carried_into_the_next_view(stage: Stage) -> None:
    """The coordinator disappears when the others have signed COMMIT for B. They cannot know whether it has committed
    B, so their TIMEOUTs report the lock, and the floor of view 1 admits no other block (§6, §14).
    """
    stage.ask_at(0)
    stage.until(lambda: all(stage.core(place).replica.possibly_final() for place in (1, 2, 3)))
    stage.cut_off(0)
    stage.until_decided_at(1, 2, 3)


@story
def a_lie_and_its_proof(stage: Stage) -> None:
    """The coordinator signs two blocks for one height. m3 sees both, and that pair of signatures is evidence (§12).
    Once it is on record, all suspect the coordinator.
    """
    liar = stage.host(0)
    stage.guilty = frozenset({"m0"})

    def send(to: str, message: Message) -> None:
        stage.send(liar, to, message)
        if isinstance(message, Proposed) and to == "m3":
            other = replace(message.block, header=replace(message.block.header, time_ms=1))
            statement = Signed.by("m0", liar.key, replace(message.statement.record, block=other.hash))
            stage.send(liar, to, replace(message, statement=statement, block=other))

    liar.send = send  # type: ignore[method-assign]
    stage.ask_at(1)
    stage.until(lambda: stage.host(2).told_height == 4)


@story
def the_coordinator_censors_a_voter(stage: Stage) -> None:
    """m0 sends heartbeats, but ignores commands. m2's complaint alone would move nobody, so it shows its batch to all;
    they pass it on, wait for it themselves, and then suspect m0 too (§8).
    """
    censor: Any = stage.host(0)
    receive = censor.receive
    censor.receive = lambda sender, message: isinstance(message, CommandOffer) or receive(sender, message)
    stage.ask_at(2)
    stage.until_decided_at(1, 2, 3)


@story
def the_epoch_changes(stage: Stage) -> None:
    """The voters vote m0 out, once the proposal is on record (§17.7). The block that approves it ends epoch 0; epoch 1
    begins at view 0, with three voters and m1 as the first of them (§10).
    """
    stage.note("somebody proposes to remove m0")
    stage._change_voters(EpochChange(0, "remove", 0), 0)
    stage.until(lambda: all(stage.core(number).application.epoch.number == 1 for number in (1, 2, 3)))
    height = stage.core(2).application.state.height
    stage.ask_at(2)
    stage.until(lambda: stage.host(2).told_height == height + 1)


@story
def a_voter_comes_back_with_an_empty_disk(stage: Stage) -> None:
    """m2 cannot know what it has signed, so it signs no statement. It fetches the record and has a REJOIN ordered,
    which ends the epoch and so voids all that it may have signed (§9).
    """
    stage.note("m2 starts with an empty disk")
    stage.host(2).wipe()
    stage.until(lambda: not stage.core(2).replica.signing_disabled_reason)


@story
def the_coordinator_restarts_in_the_middle_of_a_block(stage: Stage) -> None:
    """Its PROPOSE and the block were on disk before they left (§3). After the restart it asks what it has signed,
    finds that its disk knows all of it (§9), and goes on with the same block in the same view.
    """
    stage.ask_at(1)
    stage.until(lambda: stage.core(1).replica.is_busy)
    stage.note("m0 crashes")
    stage.host(0).stop()
    stage.pass_ms(100)
    stage.note("m0 starts")
    stage.host(0).boot()
    stage.until_decided_at(0, 1, 2, 3)


@story
def a_voter_catches_up(stage: Stage) -> None:
    """m3 misses a block. The certificate in the next heartbeat shows it that, and it fetches the block (§11)."""
    stage.cut_off(3)
    stage.ask_at(1)
    stage.until_decided_at(0, 1, 2)
    stage.note("m3 is connected again")
    stage.network.blocked = set()
    stage.until_decided_at(3)


@story
def one_disk_is_slow(stage: Stage) -> None:
    """Each write of m3 takes 100 ms, and nothing leaves before it is written (§3). The other three are a quorum, so
    they wait for nothing, and repeat nothing.
    """
    stage.host(3)._sync_us = 99_000
    stage.ask_at(1)
    stage.until_decided_at(0, 1, 2, 3)


@pytest.mark.parametrize("tell", STORIES)
def test_a_story(tell: Callable[[Stage], None], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Host, "policy_us", 1)
    stage = Stage()
    tell(stage)
    text = f"{inspect.getdoc(tell)}\n\n{LEGEND}\n{stage.transcript()}"
    file = DIRECTORY / f"{tell.__name__}.txt"
    if not file.exists():
        file.write_text(text, encoding="utf-8")
    assert file.read_text(encoding="utf-8") == text
