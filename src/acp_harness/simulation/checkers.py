"""What must hold in every simulation, checked while it runs, by code that shares nothing with what it judges.

* agreement: no two correct voters commit different blocks at one height (A1);
* durability: what was told is still there after a restart, and what was acknowledged to a client stays (A4);
* one signature: no correct voter lets out two statements of which it may make only one, nor one that is not durable
  yet (A5);
* freshness: no correct voter signs FRESH for a block once it has signed a COMMIT above it;
* evidence: no correct voter proposes, prepares or locks a block without having all of its evidence on disk;
* record: the whole record verifies by the independent judge, signatures, rules, voters and all, and nobody is accused
  in it but the guilty (A2, A3, A6, A8).

Progress (A7) is judged by the world, after it has healed a quorum.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from hashlib import sha256
from typing import Any

from acp_harness.simulation.host import Environment, Host
from replication._util.codec import decode, encode, type_tag
from replication.errors import VerificationError
from replication.ledger.execution import Execution
from replication.ledger.results import Outcome
from replication.ordering.messages import (
    CommandOffer,
    Heartbeat,
    Message,
    NewViewMessage,
    Proposed,
    TimeoutCertificate,
    TimeoutMessage,
)
from replication.ordering.replica import Committed
from replication.ordering.safety_rules import SafetyState, position_of
from replication.schema.epochs import Epoch
from replication.schema.records import (
    Block,
    Commit,
    HeadAttestation,
    Header,
    Prepare,
    Propose,
    QuorumCertificate,
    Signable,
    Signed,
    Timeout,
)
from replication.storage.database import Write
from replication.storage.proofs import export_lines
from replication.verify import verify_export

BINDING = Propose | Prepare | Commit | Timeout


@dataclass
class Spoken:
    """What one correct voter has said so far: what it signed at each position, and how far its timeouts went. The
    order does not matter: statements are said again, and come late.
    """

    positions: dict[tuple[int, str, int, int], str] = field(default_factory=dict)
    timeouts: dict[tuple[int, int], Timeout] = field(default_factory=dict)
    durable: set[bytes] = field(default_factory=set)
    fresh: set[HeadAttestation] = field(default_factory=set)

    def contradictions(self, record: Signable) -> Iterator[str]:
        """Take in a statement, and say what it contradicts."""
        if isinstance(record, Timeout):
            yield from self._timed_out(record)
        elif isinstance(record, Propose | Prepare | Commit):
            place = (record.epoch, type(record).__name__, record.view, record.height)
            if self.positions.setdefault(place, record.block) != record.block:
                yield f"signs two blocks: {_record(record)}"
            if isinstance(record, Commit):
                for timeout in self.timeouts.values():
                    if _hides(timeout, record.epoch, record.view, record.height):
                        yield f"hides a lock: {_record(record)}"

    def _timed_out(self, record: Timeout) -> Iterator[str]:
        if self.timeouts.setdefault((record.epoch, record.view), record) != record:
            yield f"gives up view {record.view} in two ways"
        for (epoch, view), other in self.timeouts.items():
            earlier, later = sorted((record, other), key=lambda timeout: timeout.view)
            if epoch == record.epoch and view != record.view and _reported(later) < _reported(earlier):
                yield f"reports less when it gives up view {later.view} than for view {earlier.view}"
        for epoch, kind, view, height in self.positions:
            if kind == "Commit" and _hides(record, epoch, view, height):
                yield f"gives up view {record.view} and hides its lock at {height}"


class Checkers:
    """Watches all correct voters of a world."""

    def __init__(self, world: Environment) -> None:
        self._world = world
        self.chain: list[Header] = []
        """The committed blocks, as the first correct voter told of each."""
        self.epoch: Epoch = world.genesis.epoch
        self._longest: Host | None = None
        self._spoken: defaultdict[str, Spoken] = defaultdict(Spoken)
        self._promised: dict[str, SafetyState] = {}
        self._acknowledged: dict[str, int] = {}
        self._latest_ms = 0

    def _violate(self, rule: str, detail: str) -> None:
        self._world.engine.violate(rule, detail)

    # ----------------------------------------------------------------------------------------------------- what is told

    def booted(self, host: Host) -> None:
        """A4: nothing that was told is lost."""
        if not host.is_faulty and host.store.state.height < host.told_height:
            self._violate("durability", f"{host.endpoint} told of {host.told_height}, has {host.store.state.height}")
        state = self._promised[host.endpoint] = decode(host.store.hard_state("signed"), SafetyState)
        self._spoken[host.endpoint].durable = _statements(state)

    def committed(self, host: Host, committed: Committed[Execution]) -> None:
        """A1: a correct voter has written a block as final."""
        if host.is_faulty:
            return
        header = committed.block.header
        if header.height == len(self.chain) + 1:
            self._latest_ms = max(self._latest_ms, *(other.local_ms() for other in self._world.correct))
            before_ms = self.chain[-1].time_ms if self.chain else 0
            ahead_ms = header.time_ms - max(before_ms + 1, self._latest_ms + self.epoch.rules.max_clock_skew_ms)
            if ahead_ms > 0:
                self._violate("validity", f"block {header.height} of {host.endpoint} is {ahead_ms} ms from the future")
            self.chain.append(header)
            self.epoch = committed.execution.state.epoch
            self._longest = host
        elif not 1 <= header.height <= len(self.chain):
            self._violate("agreement", f"{host.endpoint} committed height {header.height}, nobody {header.height - 1}")
        elif self.chain[header.height - 1] != header:
            self._violate("agreement", f"{host.endpoint} committed another block {header.height} than others")

    def acknowledged(self, host: Host, outcome: Outcome) -> None:
        if not host.is_faulty:
            self._acknowledged[outcome.proposal_id] = outcome.entry

    # ----------------------------------------------------------------------------------------------------- what is said

    def wrote(self, host: Host, write: Write) -> None:
        for name, value in write.hard_state.items():
            if value and name.startswith("body ") and not host.is_faulty and not _is_disclosed(decode(value, Block)):
                self._violate("evidence", f"{host.endpoint} vouches for a block without having its evidence")
        signed = write.hard_state.get("signed")
        if signed is not None:
            before = self._promised[host.endpoint]
            after = decode(signed, SafetyState)
            self._promised[host.endpoint] = after
            self._spoken[host.endpoint].durable |= _statements(after)
            for flaw in () if host.is_faulty else _broken_promises(before, after, host.store.state.height):
                self._violate("one signature", f"{host.endpoint} {flaw}")
            if not host.is_faulty and after.justification != before.justification:
                self._check_closing(host, after.justification)

    def _check_closing(self, host: Host, closing: TimeoutCertificate | None) -> None:
        """Nobody enters a view but by the word of a commit quorum."""
        if closing is not None and closing.epoch == self.epoch.number:
            signers = {timeout.signer for timeout in closing.timeouts if timeout.signer in self.epoch}
            if len(signers) < self.epoch.quorum:
                self._violate("belief", f"{host.endpoint} entered a view by timeouts of {sorted(signers)} alone")

    def _check_fresh(self, host: Host, fresh: HeadAttestation) -> None:
        spoken = self._spoken[host.endpoint]
        if fresh not in spoken.fresh:  # heartbeats repeat what was true when it was signed
            spoken.fresh.add(fresh)
            if any(kind == "Commit" and height > fresh.height for _, kind, _, height in spoken.positions):
                self._violate("freshness", f"{host.endpoint} signs {_record(fresh)} after a COMMIT above it")

    def said(self, host: Host, message: Message, *, is_durable: bool) -> None:
        """A5: a correct voter lets out a message."""
        if isinstance(message, Heartbeat) and message.fresh is not None and not (host.is_faulty or host.was_restored):
            self._check_fresh(host, message.fresh.record)
        signed = None if host.is_faulty else own_statement(message, host.voter)
        if signed is None:
            return
        spoken = self._spoken[host.endpoint]
        if not is_durable and encode(signed.record) not in spoken.durable and not host.was_restored:
            self._violate("one signature", f"{host.endpoint} sends what is not on disk: {describe(signed)}")
        for contradiction in spoken.contradictions(signed.record):
            self._violate("one signature", f"{host.endpoint} {contradiction}")

    # ---------------------------------------------------------------------------------------------------------- the end

    def finish(self) -> None:
        """Have the independent judge read the longest record, and look for what was acknowledged."""
        host = self._longest
        if host is None:
            return
        store = host.store
        lines = export_lines(store, 0, store.state.height, store.state.height)
        try:
            report = verify_export(lines, self._world.genesis)
        except VerificationError as error:
            self._violate("record", str(error))
            return
        innocent = set(report.faulty) - self._world.guilty
        innocent -= {other.voter for other in self._world.correct if other.was_restored}
        if innocent:
            self._violate("blame", f"{', '.join(sorted(innocent))} kept to the protocol, and stands accused")
        for proposal_id, entry in self._acknowledged.items():
            if entry < store.state.size and store.entry(entry).proposal_id != proposal_id:
                self._violate(
                    "durability", f"{proposal_id} was acknowledged at entry {entry}, where something else stands"
                )


def _broken_promises(before: SafetyState, after: SafetyState, height: int) -> Iterator[str]:
    """What a voter promises only grows, within an epoch and an incarnation. `height`: how far it has committed."""
    if (after.epoch, after.incarnation) != (before.epoch, before.incarnation):
        if after.epoch < before.epoch:
            yield f"goes back from epoch {before.epoch}"
        return
    for kind in ("propose", "prepare", "commit"):
        old = getattr(before, kind)
        new = getattr(after, kind)
        if new == old:
            continue
        if new is None or (old is not None and position_of(new.record) <= position_of(old.record)):
            yield f"takes back its last {kind}"
        elif new.record.view <= before.timed_out_view:
            yield f"signs in a view that it gave up: {describe(new)}"
    if after.timed_out_view < before.timed_out_view:
        yield f"forgets that it gave up view {before.timed_out_view}"
    lock = None if before.lock is None else before.lock.record
    if isinstance(lock, Prepare) and lock.height == height + 1:
        kept = None if after.lock is None else after.lock.record
        if not isinstance(kept, Prepare) or (kept.height, kept.view) < (lock.height, lock.view):
            yield f"forgets its lock: {_record(lock)}"


def _is_disclosed(block: Block) -> bool:
    signed = re.findall(r'"digest":"(\w+)","length":\d+,"type":"salted"', bytes(block.text).decode())
    return signed == [sha256(one.line).hexdigest() for one in block.attachments]


def _statements(state: SafetyState) -> set[bytes]:
    found: list[Signable] = [signed.record for signed in state.statements]
    if state.timeout is not None:
        found.append(state.timeout.timeout.record)
    return {encode(record) for record in found}


def own_statement(message: Message, voter: str) -> Signed[Any] | None:
    """The binding statement that a message makes in the sender's own name; certificates repeat what was said before."""
    match message:
        case Signed() as found:
            pass
        case Proposed(statement=found) | TimeoutMessage(timeout=found):
            pass
        case _:
            return None
    return found if found.signer == voter and isinstance(found.record, BINDING) else None


def _reported(timeout: Timeout) -> tuple[int, int]:
    return timeout.height, -1 if timeout.lock is None else timeout.lock.view


def _hides(timeout: Timeout, epoch: int, view: int, height: int) -> bool:
    """Whether it leaves out the lock of whoever signed a COMMIT at this place."""
    return timeout.epoch == epoch and timeout.view >= view and _reported(timeout) < (height - 1, view)


def describe(message: Message) -> str:
    """A message in a few words, for traces."""
    match message:
        case Signed(record=record, signer=signer):
            return f"{_record(record)} by {signer}"
        case QuorumCertificate(record=record, signatures=signatures):
            return f"{_record(record)} by {','.join(signatures)}"
        case Proposed():
            block = message.block
            return f"block {_record(message.statement.record)} {len(block.commands)} commands t{block.header.time_ms}"
        case Heartbeat():
            return f"beat e{message.epoch} v{message.view} h{message.height}"
        case CommandOffer():
            return f"offer {'overdue ' if message.overdue else ''}{bytes(message.command)[:60]!r}"
        case TimeoutMessage():
            return f"timeout {_record(message.timeout.record)} of {message.timeout.signer}"
        case TimeoutCertificate():
            return f"timeouts v{message.view} by {','.join(timeout.signer for timeout in message.timeouts)}"
        case NewViewMessage():
            return f"{_record(message.statement.record)} floor {message.justification.floor}"
        case Block():
            return f"body h{message.height} {message.hash[:8]}"
    return type_tag(type(message))


def _record(record: object) -> str:
    shown = {"epoch": "e", "view": "v", "height": "h"}
    places = "".join(f" {short}{getattr(record, name)}" for name, short in shown.items() if hasattr(record, name))
    return f"{type_tag(type(record))}{places} {getattr(record, 'block', '')[:8]}".rstrip()
