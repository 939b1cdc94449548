"""Golden transcripts of the ordering protocol, which list every message of a scenario in readable form.

The files in `transcripts/` are recorded from deterministic simulations. After an intended protocol change, run
`make generate` and review the diff.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from msgspec.structs import replace
from tests.support.node.small_world import SmallWorld

from acp_harness.simulation.attacks import command_of
from acp_harness.simulation.host import Host
from acp_harness.simulation.scenario import EpochChange, NetworkFaults
from replication._util.codec import type_tag
from replication.protocol.ordering.messages import (
    Agenda,
    CommandOffer,
    Heartbeat,
    LastSigned,
    Message,
    NewViewMessage,
    Proposed,
    TimeoutCertificate,
    TimeoutMessage,
    sender_statement,
)
from replication.protocol.schema.audit_chain import Equivocation
from replication.protocol.schema.blocks import Timeout
from replication.protocol.schema.signatures import QuorumCertificate, Signed

DIRECTORY = Path(__file__).with_name("transcripts")
LEGEND = """\
Four replicas, m0 to m3, have committed block A at height 1; m0 coordinates view 0. e = epoch, v = view, h = height,
§ = section of PROTOCOL.md. Each message and each disk write takes 1 ms. Routine heartbeats are omitted.
"""

pytestmark = pytest.mark.usefixtures("fast_signatures")


class RecordingCluster(SmallWorld):
    """A simulated cluster that records its messages and commits as a transcript."""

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

    def note(self, event: str, actor: str = "--", to: str = "") -> None:
        """Add a transcript line. Identical events in the same millisecond are merged into one line."""
        senders, receivers = self._lines.setdefault((self.engine.now_us // 1000, event), (set(), set()))
        senders.add(actor)
        receivers.update(filter(None, [to]))

    def send(self, host: Host, to: str, message: Message) -> None:
        if not isinstance(message, Heartbeat) or message.wants_last_signed:
            self.note(self._describe(message), host.voter, to)
        super().send(host, to, message)

    def fetch(self, host: Host, fetch: Any) -> None:
        self.note(f"fetch blocks from h{fetch.height}", host.voter, fetch.peer)
        super().fetch(host, fetch)

    def propose_at(self, index: int) -> None:
        self.note(f"a client proposes at m{index}")
        self.propose(index)

    def cut_off(self, index: int) -> None:
        self.note(f"m{index} is partitioned: all messages to and from it are lost")
        for other in set(self.names) - {self.names[index]}:
            self.network.blocked |= {(self.names[index], other), (other, self.names[index])}

    def until_decided_at(self, *indexes: int) -> None:
        """Run until the given replicas have the tally of the second proposal on disk."""

        def has_decided(index: int) -> bool:
            state = self.core(index).application.state
            return state.proposals == 2 and not state.open and self.host(index).reported_height == state.height

        self.until(lambda: all(map(has_decided, indexes)))

    def transcript(self) -> str:
        lines = []
        for (time_ms, event), (senders, receivers) in self._lines.items():
            to = "all" if len(receivers) >= len(self.names) - 1 else ",".join(sorted(receivers))
            route = " > ".join(filter(None, [",".join(sorted(senders)), to]))
            lines.append(f"{time_ms - self._began_us // 1000:5} ms  {route:17} {event}\n")
        return "".join(lines)

    def _letter(self, block: str) -> str:
        """Return a letter for a block hash, so that the transcripts do not change when the block format does."""
        return self._letters.setdefault(block, chr(ord("A") + len(self._letters)))

    def _statement(self, record: Any) -> str:
        words = [type_tag(type(record)).upper()]
        words += [f"{name[0]}{getattr(record, name)}" for name in ("epoch", "view", "height") if hasattr(record, name)]
        if hasattr(record, "block"):
            words.append(self._letter(record.block))
        if isinstance(record, Timeout) and record.lock is not None:
            words.append(f"locked on {self._letter(record.lock.block)} in v{record.lock.view}")
        return " ".join(words)

    def _describe(self, message: Message) -> str:
        match message:
            case Signed() | Proposed() | TimeoutMessage():
                signed: Any = sender_statement(message)
                return self._statement(signed.record)
            case QuorumCertificate():
                return f"certificate: {self._statement(message.record)} by {','.join(sorted(message.signatures))}"
            case TimeoutCertificate():
                return f"timeout certificate v{message.view}"
            case NewViewMessage():
                floor = message.justification.floor
                block = "any block" if floor.block is None else f"only {self._letter(floor.block)}"
                return f"{self._statement(message.statement.record)}; floor: {block} at h{floor.height + 1}"
            case CommandOffer() if command := command_of(message):
                kind = command.author if isinstance(command.body, Equivocation) else type_tag(type(command.body.record))
                return f"overdue: {kind} of {command.author}" if message.overdue else kind
            case Agenda():
                return f"agenda h{message.height}"
            case Heartbeat():
                return "heartbeat: requests last signed"
            case LastSigned():
                statements = [self._statement(statement.record) for statement in message.statements]
                return f"last signed: {'; '.join(statements) or 'none'}"
        return type_tag(type(message))


SCENARIOS: list[Callable[[RecordingCluster], None]] = []
scenario = SCENARIOS.append


@scenario
def normal_case(cluster: RecordingCluster) -> None:
    """The normal case. The batch, agenda and ballots put a proposal and its votes into one block (§8), and two voting
    phases commit the block (§4). Three of the four replicas are enough at every step.
    """
    cluster.propose_at(1)
    cluster.until_decided_at(0, 1, 2, 3)


@scenario
def coordinator_unreachable(cluster: RecordingCluster) -> None:
    """The followers suspect the coordinator after the idle timeout. After f + 1 suspicions they time out of the view
    (§5), and the next replica in order opens view 1 (§6).
    """
    cluster.cut_off(0)
    cluster.propose_at(1)
    cluster.until_decided_at(1, 2, 3)


@scenario
def lock_survives_view_change(cluster: RecordingCluster) -> None:
    """The coordinator is partitioned after the followers have signed COMMIT for B. They cannot tell whether it has
    committed B, so their TIMEOUTs report the lock, and the floor of view 1 allows no other block (§6, §14).
    """
    cluster.propose_at(0)
    cluster.until(lambda: all(cluster.core(index).replica.possibly_committed() for index in (1, 2, 3)))
    cluster.cut_off(0)
    cluster.until_decided_at(1, 2, 3)


@scenario
def coordinator_equivocates(cluster: RecordingCluster) -> None:
    """The coordinator signs two blocks for one height. m3 receives both, and the two signatures form an equivocation
    proof (§12). Once the proof is committed, all followers suspect the coordinator.
    """
    byzantine = cluster.host(0)
    cluster.byzantine = frozenset({"m0"})

    def send(to: str, message: Message) -> None:
        cluster.send(byzantine, to, message)
        if isinstance(message, Proposed) and to == "m3":
            other = replace(message.block, header=replace(message.block.header, time_ms=1))
            statement = Signed.by("m0", byzantine.key, replace(message.statement.record, block=other.hash))
            cluster.send(byzantine, to, replace(message, statement=statement, block=other))

    byzantine.send = send  # type: ignore[method-assign]
    cluster.propose_at(1)
    cluster.until(lambda: cluster.host(2).reported_height == 4)


@scenario
def coordinator_censors_voter(cluster: RecordingCluster) -> None:
    """m0 sends heartbeats but ignores commands. A suspicion from m2 alone would have no effect, so m2 broadcasts its
    batch. The other followers forward the batch, start their own timers, and then suspect m0 too (§8).
    """
    censor: Any = cluster.host(0)
    receive = censor.receive
    censor.receive = lambda sender, message: isinstance(message, CommandOffer) or receive(sender, message)
    cluster.propose_at(2)
    cluster.until_decided_at(1, 2, 3)


@scenario
def epoch_change(cluster: RecordingCluster) -> None:
    """The voters remove m0, voting after the proposal is committed (§17.7). The block that approves the removal ends
    epoch 0. Epoch 1 starts in view 0 with three voters, of which m1 is the first (§10).
    """
    cluster.note("a client proposes to remove m0")
    cluster._change_voters(EpochChange(0, "remove", 0), 0)
    cluster.until(lambda: all(cluster.core(number).application.epoch.number == 1 for number in (1, 2, 3)))
    height = cluster.core(2).application.state.height
    cluster.propose_at(2)
    cluster.until(lambda: cluster.host(2).reported_height == height + 1)


@scenario
def rejoin_after_disk_loss(cluster: RecordingCluster) -> None:
    """m2 has lost the statements that it signed, so it signs no new statement. It fetches the log and submits a REJOIN,
    which ends the epoch and so invalidates every statement that m2 may have signed (§9).
    """
    cluster.note("m2 starts with an empty disk")
    cluster.host(2).wipe()
    cluster.until(lambda: not cluster.core(2).replica.signing_disabled_reason)


@scenario
def coordinator_restarts_mid_block(cluster: RecordingCluster) -> None:
    """The coordinator wrote its PROPOSE and the block to disk before it sent them (§3). After the restart it requests
    its last statements, finds all of them on its disk (§9), and continues with the same block in the same view.
    """
    cluster.propose_at(1)
    cluster.until(lambda: cluster.core(1).replica.is_busy)
    cluster.note("m0 crashes")
    cluster.host(0).stop()
    cluster.pass_ms(100)
    cluster.note("m0 starts")
    cluster.host(0).boot()
    cluster.until_decided_at(0, 1, 2, 3)


@scenario
def follower_catches_up(cluster: RecordingCluster) -> None:
    """m3 misses a block. It learns of the block from the certificate in the next heartbeat, and fetches it (§11)."""
    cluster.cut_off(3)
    cluster.propose_at(1)
    cluster.until_decided_at(0, 1, 2)
    cluster.note("m3 is connected again")
    cluster.network.blocked = set()
    cluster.until_decided_at(3)


@scenario
def slow_disk(cluster: RecordingCluster) -> None:
    """Each write on m3 takes 100 ms, and m3 sends no statement before it is written (§3). The other three replicas form
    a quorum, so they neither wait for m3 nor resend any message.
    """
    cluster.host(3)._sync_us = 99_000
    cluster.propose_at(1)
    cluster.until_decided_at(0, 1, 2, 3)


@pytest.mark.parametrize("play", SCENARIOS)
def test_messages_exchanged_in_each_scenario_match_golden_file(
    play: Callable[[RecordingCluster], None],
    check_golden_file: Callable[[Path, str], None],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(Host, "policy_us", 1)
    cluster = RecordingCluster()
    play(cluster)
    text = f"{inspect.getdoc(play)}\n\n{LEGEND}\n{cluster.transcript()}"
    check_golden_file(DIRECTORY / f"{play.__name__}.txt", text)
