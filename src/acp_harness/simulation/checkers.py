"""The safety invariants of a simulation, checked independently of the code under test.

Every `Host` reports to `Checkers` what it writes, sends and commits, so a violation stops the run at the event that
caused it. A *statement* is a signed PROPOSE, PREPARE, COMMIT or timeout. The violations have these names:

* agreement: Correct voters never commit different blocks at the same height.
* membership: No correct voter is in an epoch whose quorums share only as many voters as may now be faulty.
* validity: A committed block's timestamp is within the allowed clock skew.
* durability: Reported commits survive a restart, and entries acknowledged to a client never change.
* signing: A correct voter never sends conflicting statements, or a statement that is not yet durable.
* view change: A correct voter enters a view only with timeouts from a commit quorum.
* freshness: A correct voter never attests that a block is the newest after it has signed a COMMIT for a later one.
* evidence: A correct voter never proposes, prepares or locks a block without all of its evidence on disk.
* audit log, false accusation: The independent verifier accepts the whole audit log, and only Byzantine voters are
  recorded as faulty.

`late_votes` has the invariants of late votes, `rollbacks` checks that no gate reports a rollback, and `Host` checks
that a policy's answer is final. `World` checks progress after it has healed a quorum.
"""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Iterator
from dataclasses import dataclass, field
from typing import Any

from acp_harness.simulation.host import Environment, Host
from acp_harness.simulation.late_votes import LateVoteChecker
from acp_harness.simulation.rollbacks import RollbackChecker, report_of
from replication._util.codec import decode, encode, type_tag
from replication.errors import VerificationError
from replication.node.storage.proofs import export_lines
from replication.node.storage.store import Write
from replication.protocol.ledger.execution import Execution
from replication.protocol.ledger.results import CommandOutcome
from replication.protocol.ordering.messages import (
    CommandOffer,
    Heartbeat,
    Message,
    NewViewMessage,
    Proposed,
    TimeoutCertificate,
    TimeoutMessage,
)
from replication.protocol.ordering.replica import Committed
from replication.protocol.ordering.safety_rules import SafetyState, position_of
from replication.protocol.schema.blocks import Block, Commit, HeadAttestation, Header, Prepare, Propose, Timeout
from replication.protocol.schema.epochs import Epoch
from replication.protocol.schema.signatures import QuorumCertificate, Signable, Signed
from replication.verify import verify_export

BINDING = Propose | Prepare | Commit | Timeout


@dataclass
class StatementHistory:
    """The statements and timeouts that one correct voter has sent.

    The checks do not depend on order, because statements can be repeated or arrive late.

    Attributes:
        positions: The hash of the block that the voter signed, by epoch, kind of statement, view and height.
        timeouts: The voter's timeouts, by epoch and view.
        durable: The encoded statements that the voter has written to disk.
        fresh: The voter's attestations that a block is the newest, once they have been checked.
    """

    positions: dict[tuple[int, str, int, int], str] = field(default_factory=dict)
    timeouts: dict[tuple[int, int], Timeout] = field(default_factory=dict)
    durable: set[bytes] = field(default_factory=set)
    fresh: set[HeadAttestation] = field(default_factory=set)

    def contradictions(self, record: Signable) -> Iterator[str]:
        """Add a statement to the history, and yield a description of each conflict with an earlier statement."""
        if isinstance(record, Timeout):
            yield from self._timed_out(record)
        elif isinstance(record, Propose | Prepare | Commit):
            place = (record.epoch, type(record).__name__, record.view, record.height)
            if self.positions.setdefault(place, record.block) != record.block:
                yield f"signed two blocks at one position: {_record(record)}"
            if isinstance(record, Commit):
                for timeout in self.timeouts.values():
                    if _hides(timeout, record.epoch, record.view, record.height):
                        yield f"omitted a lock from a timeout: {_record(record)}"

    def _timed_out(self, record: Timeout) -> Iterator[str]:
        if self.timeouts.setdefault((record.epoch, record.view), record) != record:
            yield f"signed two different timeouts for view {record.view}"
        for (epoch, view), other in self.timeouts.items():
            earlier, later = sorted((record, other), key=lambda timeout: timeout.view)
            if epoch == record.epoch and view != record.view and _reported(later) < _reported(earlier):
                yield f"reported less progress in its timeout for view {later.view} than for view {earlier.view}"
        for epoch, kind, view, height in self.positions:
            if kind == "Commit" and _hides(record, epoch, view, height):
                yield f"omitted its lock at height {height} from its timeout for view {record.view}"


class Checkers:
    """The safety checker that observes all correct voters of a simulation."""

    def __init__(self, world: Environment) -> None:
        self._world = world
        self.chain: list[Header] = []
        """The committed block headers, each as first reported by a correct voter."""
        self.epoch: Epoch = world.genesis.epoch
        self._longest: Host | None = None
        """The voter that first committed the newest block. Its audit log is verified at the end."""
        self._spoken: defaultdict[str, StatementHistory] = defaultdict(StatementHistory)
        self._safety_states: dict[str, SafetyState] = {}
        self._acknowledged: dict[str, int] = {}
        """The sequence number of the audit entry that was last reported to a client, by proposal ID."""
        self._latest_ms = 0
        """The latest time that any correct voter's clock has shown at a commit."""
        self._late_votes = LateVoteChecker(world)
        self._rollbacks = RollbackChecker(world.engine, world.scenario.seed)
        self._attesters = defaultdict[HeadAttestation, set[str]](set)

    def _violate(self, rule: str, detail: str) -> None:
        self._world.engine.violate(rule, detail)

    # Commits and acknowledgments.

    def booted(self, host: Host) -> None:
        """Check that a restarted voter still has every block that it reported as committed."""
        if not host.is_faulty and host.store.state.height < host.reported_height:
            self._violate(
                "durability",
                f"{host.endpoint} reported height {host.reported_height} but restarted at {host.store.state.height}",
            )
        self._check_epochs()
        state = self._safety_states[host.endpoint] = decode(host.store.hard_state.get("signed"), SafetyState)
        self._spoken[host.endpoint].durable = _statements(state)

    def committed(self, host: Host, committed: Committed[Execution]) -> None:
        """Check that a correct voter's committed block agrees with the chain and has a valid timestamp."""
        if host.is_faulty:
            return
        header = committed.block.header
        if header.height == len(self.chain) + 1:
            self._latest_ms = max(self._latest_ms, *(other.local_ms() for other in self._world.correct))
            before_ms = self.chain[-1].time_ms if self.chain else 0
            ahead_ms = header.time_ms - max(before_ms + 1, self._latest_ms + self.epoch.rules.max_clock_skew_ms)
            if ahead_ms > 0:
                self._violate(
                    "validity", f"block {header.height} of {host.endpoint} is {ahead_ms} ms too far in the future"
                )
            self._late_votes.committed(committed.block, self.epoch)
            self.chain.append(header)
            self.epoch = committed.execution.state.epoch
            self._longest = host
            self._check_epochs()
        elif not 1 <= header.height <= len(self.chain):
            self._violate(
                "agreement", f"{host.endpoint} committed height {header.height} before any voter committed its parent"
            )
        elif self.chain[header.height - 1] != header:
            self._violate("agreement", f"{host.endpoint} committed a conflicting block at height {header.height}")
        self._rollbacks.served(host.endpoint, host.local_ms, report_of(committed.execution.state.epoch, header))

    def _check_epochs(self) -> None:
        """Check that the faulty voters that the newest epoch tolerates could not fork a voter that lags behind."""
        for host in self._world.correct:
            if host.incarnation and not host.was_restored and host.voter in self.epoch:
                own = host.store.state.epoch
                if host.voter in own and 2 * own.quorum - own.n <= self.epoch.max_faulty:
                    self._violate("membership", f"{self.epoch.n} voters could fork {host.voter} in an epoch of {own.n}")

    def acknowledged(self, host: Host, outcome: CommandOutcome) -> None:
        if not host.is_faulty:
            self._acknowledged[outcome.proposal_id] = outcome.entry

    # Signed statements.

    def wrote(self, host: Host, write: Write) -> None:
        """Check a disk write, and note which of the voter's statements are now durable."""
        for name, value in write.hard_state.items():
            if value and name.startswith("body ") and not host.is_faulty and not _is_disclosed(decode(value, Block)):
                self._violate("evidence", f"{host.endpoint} accepted a block without having its evidence")
        signed = write.hard_state.get("signed")
        if signed is not None:
            before = self._safety_states[host.endpoint]
            after = decode(signed, SafetyState)
            self._safety_states[host.endpoint] = after
            self._spoken[host.endpoint].durable |= _statements(after)
            for flaw in () if host.is_faulty else _safety_state_regressions(before, after, host.store.state.height):
                self._violate("signing", f"{host.endpoint} {flaw}")
            if not host.is_faulty and after.justification != before.justification:
                self._check_timeout_certificate(host, after.justification)

    def _check_timeout_certificate(self, host: Host, certificate: TimeoutCertificate | None) -> None:
        """Check that the timeout certificate by which a voter entered a view has a commit quorum of signers."""
        if certificate is not None and certificate.epoch == self.epoch.number:
            signers = {timeout.signer for timeout in certificate.timeouts if timeout.signer in self.epoch}
            if len(signers) < self.epoch.quorum:
                self._violate(
                    "view change", f"{host.endpoint} entered a view with timeouts from only {sorted(signers)}"
                )

    def _check_fresh(self, host: Host, fresh: HeadAttestation) -> None:
        history = self._spoken[host.endpoint]
        if fresh not in history.fresh:  # heartbeats may repeat an attestation that was valid when signed
            history.fresh.add(fresh)
            if any(kind == "Commit" and height > fresh.height for _, kind, _, height in history.positions):
                self._violate(
                    "freshness", f"{host.endpoint} signed {_record(fresh)} after a COMMIT at a greater height"
                )

    def _count_attestation(self, host: Host, fresh: HeadAttestation) -> None:
        """Show an attestation to the gates as soon as the Byzantine voters could complete its certificate."""
        replica = host.core and host.core.replica
        if replica and replica.head.hash == fresh.block and host.voter not in self._attesters[fresh]:
            self._attesters[fresh].add(host.voter)
            epoch = replica.epoch
            if sum(voter in epoch for voter in self._attesters[fresh] | self._world.byzantine) >= epoch.quorum:
                self._rollbacks.signed(report_of(epoch, replica.head, fresh.time_ms))

    def sent(self, host: Host, message: Message, *, is_durable: bool) -> None:
        """Check that a correct voter's outgoing statement is durable and conflicts with no earlier statement."""
        self._late_votes.sent(host, message)
        if isinstance(message, Heartbeat) and message.fresh is not None and not host.is_faulty:
            if not host.was_restored:
                self._check_fresh(host, message.fresh.record)
            self._count_attestation(host, message.fresh.record)
        signed = None if host.is_faulty else own_statement(message, host.voter)
        if signed is None:
            return
        history = self._spoken[host.endpoint]
        if not is_durable and encode(signed.record) not in history.durable and not host.was_restored:
            self._violate("signing", f"{host.endpoint} sent a statement that is not on disk: {describe(signed)}")
        for contradiction in history.contradictions(signed.record):
            self._violate("signing", f"{host.endpoint} {contradiction}")

    # Final checks.

    def finish(self) -> None:
        """Verify the longest audit log, and check that it contains every entry that was acknowledged to a client."""
        host = self._longest
        if host is None:
            return
        store = host.store
        lines = export_lines(store)
        try:
            report = verify_export(lines, self._world.genesis)
        except VerificationError as error:
            self._violate("audit log", str(error))
            return
        innocent = set(report.faulty) - self._world.byzantine
        innocent -= {other.voter for other in self._world.correct if other.was_restored}
        if innocent:
            self._violate("false accusation", f"correct voters were recorded as faulty: {', '.join(sorted(innocent))}")
        for proposal_id, entry in self._acknowledged.items():
            if entry < store.state.size and store.chain.entry(entry).proposal_id != proposal_id:
                self._violate("durability", f"{proposal_id} was acknowledged as entry {entry}, but that entry differs")
        self._late_votes.finish()


def _safety_state_regressions(before: SafetyState, after: SafetyState, height: int) -> Iterator[str]:
    """Yield a description of each way in which a voter's safety state moved backward.

    The state must be monotonic within an epoch and incarnation. `height` is the voter's committed height.
    """
    if (after.epoch, after.incarnation) != (before.epoch, before.incarnation):
        if after.epoch < before.epoch:
            yield f"moved backward from epoch {before.epoch}"
        return
    for kind in ("propose", "prepare", "commit"):
        old = getattr(before, kind)
        new = getattr(after, kind)
        if new == old:
            continue
        if new is None or (old is not None and position_of(new.record) <= position_of(old.record)):
            yield f"rolled back its last {kind} statement"
        elif new.record.view <= before.timed_out_view:
            yield f"signed in a view that it had timed out: {describe(new)}"
    if after.timed_out_view < before.timed_out_view:
        yield f"lost its timeout for view {before.timed_out_view}"
    lock = None if before.lock is None else before.lock.record
    if isinstance(lock, Prepare) and lock.height == height + 1:
        kept = None if after.lock is None else after.lock.record
        if not isinstance(kept, Prepare) or (kept.height, kept.view) < (lock.height, lock.view):
            yield f"lost its lock: {_record(lock)}"


def _is_disclosed(block: Block) -> bool:
    """Return whether a block's attachments are exactly the evidence whose digests its proposals have signed."""
    signed = re.findall(r'"digest":"(\w+)","length":\d+,"type":"salted"', bytes(block.text).decode())
    return signed == [disclosure.salted.digest for disclosure in block.attachments]


def _statements(state: SafetyState) -> set[bytes]:
    records: list[Signable] = [signed.record for signed in state.statements]
    if state.timeout is not None:
        records.append(state.timeout.timeout.record)
    return {encode(record) for record in records}


def own_statement(message: Message, voter: str) -> Signed[Any] | None:
    """Return the PROPOSE, PREPARE, COMMIT or timeout that `voter` signed in a message, or None.

    Certificates are ignored because they only repeat earlier statements.
    """
    match message:
        case Signed() as statement:
            pass
        case Proposed(statement=statement) | TimeoutMessage(timeout=statement):
            pass
        case _:
            return None
    return statement if statement.signer == voter and isinstance(statement.record, BINDING) else None


def _reported(timeout: Timeout) -> tuple[int, int]:
    """Return the progress that a timeout reports: the committed height, and the view of its lock or -1."""
    return timeout.height, -1 if timeout.lock is None else timeout.lock.view


def _hides(timeout: Timeout, epoch: int, view: int, height: int) -> bool:
    """Return whether a timeout omits the lock implied by its signer's COMMIT at the given position."""
    return timeout.epoch == epoch and timeout.view >= view and _reported(timeout) < (height - 1, view)


def describe(message: Message) -> str:
    """Return a one-line summary of a message for the trace."""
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
