"""Carrying out decisions: an executor finds approved proposals, acts once it has verified the proof, and signs what
came of it.

    async with AsyncClient(handle) as client:
        with ActionLog(Path("executor.log")) as log:
            await Executor(client, "fence-1", key, log, act, GateFiles(handle.genesis, Path("gate"))).run()

The record itself says what is still to be done, and every member is asked for it, all the time. No member's word is
enough for anything:

* f + 1 of them have to list a decision as due before it is carried out, so that one of them is honest: it is on record,
  nobody has carried it out yet, and no later decision about its target has overtaken it. What lets a target run needs
  so many that one of them took part in whatever was decided last.
* The decision's certificate has to verify. That of a later decision stops an order, whoever shows it.
* What keys have signed that were replaced since counts only if f + 1 members have it on record.

Who the members are is proven too, link by link from the genesis file on, and an answer counts for the member whose
certificate the node has shown.

Each target has one order at a time, and a slow action holds up nothing but its target. An action happens at least once:
after a crash between the act and its receipt it happens again, with the same idempotency key. The log keeps how
attempts ended until a node has their receipts, so that a receipt that could not be delivered is delivered later and the
action is not repeated.
"""

from __future__ import annotations

import asyncio
import logging
import math
import time
from collections import Counter, OrderedDict, deque
from collections.abc import AsyncGenerator, Awaitable, Callable, Collection, Coroutine, Iterable, Mapping
from contextlib import aclosing, suppress
from dataclasses import dataclass
from itertools import chain
from random import SystemRandom
from typing import Any, Final, TypeVar

from msgspec import Struct, field
from msgspec.structs import replace

from replication.agents.action_log import ActionLog, Attempt
from replication.agents.gate import GateFiles
from replication.api import Decision, ExecutionOutcome
from replication.client.async_client import AsyncClient
from replication.client.errors import ConflictError, ResponseError, UsageError
from replication.consensus.latches import OPENING_ACTIONS
from replication.errors import ReplicationError
from replication.identity.epochs import Epoch
from replication.identity.keys import SigningKey
from replication.limits import MAX_TEXT
from replication.records import Receipt, Signed
from replication.verify import CertificateReport

T = TypeVar("T")

logger = logging.getLogger(__name__)

POLL_SECONDS: Final = 2.0
"""Between two looks at a member whose record does not grow."""

LOOK_SECONDS: Final = 20.0
"""What a member may take for one look. What it said before counts no more then."""

CATCH_UP_SECONDS: Final = (0.05, 0.5)
"""How long the others may take to learn what one member knows already, before it is asked again."""

PAUSE_SECONDS: Final = 0.02
"""Between two looks, at least; and as long as the last one took, so that no member keeps us busy."""

MAX_ATTEMPTS: Final = 4
"""A proposal can have eight receipts, and one more that says succeeded; two executors that fail can still both
report.
"""

FIRST_RETRY_SECONDS: Final = 5.0
"""Doubled with every attempt."""

AT_ONCE: Final = 8
"""Targets whose orders are carried out at a time: a slow one must not hold up the others."""

MAX_LISTED: Final = 10_000
"""Decisions that one member may list as due in a look. It may lie without end."""

MAX_DUE: Final = 1_000
"""How many of them are kept."""

MAX_PENDING: Final = 100_000
"""Decisions that a member may name to the gate at once: more than any fleet has agents."""

CERTIFICATES_A_LOOK: Final = 50
"""So that what a member said is due does not grow old meanwhile."""


class Task(Struct, frozen=True):
    """An approved decision that is to be carried out. `key` is the idempotency key: the proposal's digest in hex."""

    key: str = field(name="idempotency_key")
    proposal_id: str
    action: str
    target: str

    @property
    def where(self) -> str:
        """What has one order at a time."""
        return self.target or self.key


class Order(Task, frozen=True):
    """The same, once its certificate has verified. Commands and webhooks get it as JSON."""

    evidence: Mapping[str, object]
    height: int
    decided_ms: int
    certificate: str


class Result(Struct, frozen=True):
    outcome: ExecutionOutcome
    detail: str = ""


Act = Callable[[Order], Awaitable[Result]]
"""Carries an order out. What it raises counts as failed."""


class _Heard(Struct):
    """What one member has said: what is due, and for the gate how much of its record was looked at and which decisions
    it named that have yet to be fetched.
    """

    due: frozenset[Task] = frozenset()
    seen: int | None = None
    pending: deque[str] = field(default_factory=deque)
    problem: str = ""


@dataclass
class Executor:
    """One executor of one cluster. `actions` limits what it acts on; without, it takes every action.

    `gate` is kept up to date with all decisions, whoever carries them out. `retry` are the ids of proposals that get
    `MAX_ATTEMPTS` more attempts when they are given up. Raises UsageError without a genesis file: an executor that
    cannot verify must not act.
    """

    client: AsyncClient
    name: str
    key: SigningKey
    log: ActionLog
    act: Act
    gate: GateFiles
    actions: Collection[str] = ()
    retry: Collection[str] = ()

    def __post_init__(self) -> None:
        if self.client.handle.genesis is None:
            raise UsageError("An executor needs the genesis file, or it could verify nothing. Give --genesis.")
        self._cluster = self.client.handle.genesis.cluster
        self._to_retry = set(self.retry)
        self._tasks: asyncio.TaskGroup
        self._views: dict[str, _Heard] = {}
        self._acting: set[str] = set()
        """Targets that are acted upon."""
        self._not_before: dict[str, float] = {}
        """When a decision may be tried again, and a receipt be brought again."""
        self._done: OrderedDict[str, Attempt] = OrderedDict()
        """What was carried out and reported. Where it is listed as due all the same, the receipt is brought again and
        nothing is done again.
        """
        self._fresh: set[str] = set()
        """The members that the gate has followed since the folder last counted as fresh."""
        self._kept: OrderedDict[str, None] = OrderedDict()
        """Proposals whose certificates the gate was given, by whichever member."""
        self._told: set[str] = set()

    async def run(self) -> None:
        """Work until cancelled."""
        async with asyncio.TaskGroup() as self._tasks:
            while True:
                for member in self._epoch.ids:
                    if member not in self._views:
                        self._views[member] = _Heard()
                        self._tasks.create_task(self._follow(member))
                await asyncio.sleep(POLL_SECONDS)
                with suppress(ReplicationError):
                    await self._learn_epochs(None)  # from anybody: of those known none may be left

    async def round(self) -> None:
        """Look once at every member, and do what is to be done now."""
        async with asyncio.TaskGroup() as self._tasks:
            for member in self._epoch.ids:
                self._tasks.create_task(self._look(member, self._views.setdefault(member, _Heard())))

    @property
    def _epoch(self) -> Epoch:
        return self.gate.known.latest

    # What members say.

    async def _follow(self, member: str) -> None:
        """Look at a member's record whenever it has grown, and now and then, as long as it is a member."""
        view = self._views[member]
        while member in self._epoch:
            began = time.monotonic()
            more = await self._look(member, view)
            await asyncio.sleep(max(PAUSE_SECONDS, time.monotonic() - began))
            if view.problem:
                await asyncio.sleep(POLL_SECONDS)
            elif not more:
                await self._growth(member, view)
        del self._views[member]

    async def _look(self, member: str, view: _Heard) -> bool:
        """Ask a member what is due, and for the gate what was decided; whether there is more to ask at once.

        Whatever goes wrong with one member ends this look and nothing else.
        """
        try:
            async with asyncio.timeout(LOOK_SECONDS):
                await self._learn_epochs(member)
                view.due = await self._due(member)
                self._begin()
                more = await self._keep_gate(member, view)
        except (ReplicationError, TimeoutError) as error:
            view.due = frozenset()
            self._fresh.discard(member)
            problem = str(error) or f"no answer within {LOOK_SECONDS:g} s"
            if problem != view.problem:
                logger.warning("%s cannot be followed: %s", member, problem)
            view.problem = problem
            return False
        view.problem = ""
        return more

    async def _learn_epochs(self, member: str | None) -> None:
        """Learn who the members are now from what one can prove.

        A quorum of keys that were replaced can prove anything. So the members known so far are asked for it; only where
        too few of them answer, since they may all be gone, the proof is enough.
        """
        found = self.gate.known.copy()
        await self.client.follow_epochs(found, node=member)
        if found.latest.number <= self._epoch.number:
            return
        for seconds in (0.0, *CATCH_UP_SECONDS):
            await asyncio.sleep(seconds)
            if await self._is_on_record(*found.last_entry) is not False:
                self.gate.known.learn(found)
                return
        raise ResponseError(f"nobody else knows of the members of its epoch {found.latest.number}")

    async def _growth(self, member: str, view: _Heard) -> None:
        """Wait until something was decided in a member's record, or it is time to look again anyway."""
        with suppress(TimeoutError):
            async with asyncio.timeout(POLL_SECONDS):
                with suppress(ReplicationError):
                    async with aclosing(self.client.watch(view.seen or 0, node=member)) as entries:
                        async for entry in entries:
                            if entry.event_type == "tally":
                                return
                await asyncio.Event().wait()

    async def _due(self, member: str) -> frozenset[Task]:
        """What a member lists as due, of the actions that are ours."""
        found: set[Task] = set()
        listed = places = 0
        async for proposal in self.client.list_proposals(unconfirmed=True, node=member):
            listed += 1
            if not self.actions or proposal.action in self.actions:
                due = Task(proposal.digest, proposal.id, proposal.action, proposal.target)
                found.add(due)
                places += not self._is_given_up(due)  # what is left to a person takes no place from others
            if listed >= MAX_LISTED or places >= MAX_DUE:
                break
        return frozenset(found)

    # The gate.

    async def _keep_gate(self, member: str, view: _Heard) -> bool:
        """Learn from a member's record what was decided since the last look; whether there is more."""
        head = (await self.client.audit_head(node=member)).audit_size
        if view.seen is None:
            view.pending.clear()
            async for proposal in self.client.list_proposals(standing=True, node=member):
                if len(view.pending) >= MAX_PENDING:
                    raise ResponseError(f"{member} lists more than {MAX_PENDING} decisions")
                view.pending.append(proposal.id)
            view.seen = head
        elif view.seen < head and not view.pending:
            page = await self.client.audit_entries(view.seen, event_type="tally", node=member)
            approved = [entry for entry in page.items if entry.data.get("decision") == Decision.APPROVED]
            view.pending.extend(entry.proposal_id for entry in approved)
            view.seen = page.items[-1].sequence + 1 if page.items else head
        fetched = 0
        while view.pending and fetched < CERTIFICATES_A_LOOK:
            if view.pending[0] not in self._kept:
                await self._keep(view.pending[0], member)
                fetched += 1
            view.pending.popleft()
        if view.pending or view.seen < head:
            return True
        self._fresh.add(member)
        if len(self._fresh.intersection(self._epoch.ids)) >= _informed(self._epoch):
            self.gate.checked()
            self._fresh.clear()
        return False

    async def _keep(self, proposal_id: str, member: str) -> None:
        """Give the gate the certificate of a decision."""
        text, report = await self._proof(proposal_id, member)
        if report.epoch < self._epoch.number and not await self._is_on_record(report.sequence, report.entry_hash):
            raise ResponseError(f"nobody else has {proposal_id} on record as it has")
        self.gate.keep(text)
        _remember(self._kept, proposal_id, None, MAX_PENDING)

    async def _is_on_record(self, sequence: int, entry_hash: str) -> bool | None:
        """Whether f + 1 members have an entry on record; None if no more than f answer. Who has stolen a quorum of keys
        that were replaced since can sign a past that never was.
        """

        async def has(member: str) -> bool:
            page = await self.client.audit_entries(sequence, 1, node=member)
            return any(entry.hash == entry_hash for entry in page.items)

        answered = having = 0
        async with aclosing(_answers(map(has, self._epoch.ids))) as answers:
            async for answer in answers:
                answered, having = answered + 1, having + answer
                if having > self._epoch.max_faulty:
                    return True
        return False if answered > self._epoch.max_faulty else None

    # Orders.

    def _begin(self) -> None:
        """Begin whatever may be done now."""
        now = time.monotonic()
        self._not_before = {key: at for key, at in self._not_before.items() if at > now}
        for digest, attempt in self.log.undelivered():
            self._bring(digest, attempt)
        members = self._epoch
        if (self.name, self.key.public_key) not in {(one.id, one.public_key) for one in members.executors}:
            self._tell(
                str(members.number),
                f"{self.name} is no executor of epoch {members.number} with this key: nothing is done",
            )
            return
        views = (view.due for member, view in self._views.items() if member in members)
        counts = Counter(chain.from_iterable(views))
        for due in sorted(counts, key=lambda due: (len(due.proposal_id), due.proposal_id)):
            if counts[due] < _needed(due.action, members):
                continue
            if (done := self._done.get(due.key)) is not None:
                self._bring(due.key, done)
            elif self._may_begin(due):
                self._acting.add(due.where)
                self._tasks.create_task(self._carry_out(due))

    def _may_begin(self, due: Task) -> bool:
        attempts = self.log.attempts(due.key)
        if due.where in self._acting or len(self._acting) >= AT_ONCE or due.key in self._not_before:
            return False
        if attempts and attempts[-1].is_undelivered:
            return False
        if self._is_given_up(due):
            self._tell(
                due.key,
                f"{due.proposal_id} is given up: {len(attempts)} attempts failed. Act by hand, or start the "
                f"executor with --retry {due.proposal_id}.",
            )
            return False
        return True

    def _is_given_up(self, due: Task) -> bool:
        return len(self.log.attempts(due.key)) >= MAX_ATTEMPTS and due.proposal_id not in self._to_retry

    async def _carry_out(self, due: Task) -> None:
        """Act on a decision, if its certificate says so and nothing speaks against it."""
        self._not_before[due.key] = time.monotonic() + POLL_SECONDS
        try:
            order = await self._verified(due)
            if order is not None:
                await self._attempt(order)
        finally:
            self._acting.discard(due.where)
        self._begin()

    async def _verified(self, due: Task) -> Order | None:
        """The order that a decision's certificate makes of it. So many members are asked that one of them is honest."""
        listing = [member for member, view in self._views.items() if due in view.due]
        questions = [self._proof(due.proposal_id, member) for member in self._draw(listing)]
        problem = "nobody who lists it could prove it"
        async with aclosing(_answers(questions)) as answers:
            async for text, report in answers:
                said = Task(report.digest, report.proposal_id, report.action, report.target)
                if said != due or not report.authorises:
                    problem = f"its certificate says {report.decision} of {report.proposal_id}"
                    continue
                if report.evidence is None:  # correct members keep it while the decision is due
                    problem = "its certificate comes without the evidence"
                    continue
                if problem := self.gate.objection(report):
                    break
                facts = report.evidence, report.height, report.time_ms, text
                return Order(due.key, due.proposal_id, due.action, due.target, *facts)
        self._tell(due.key, f"{due.proposal_id} is not acted upon: {problem}")
        return None

    async def _proof(self, proposal_id: str, member: str) -> tuple[str, CertificateReport]:
        """The certificate that a member has for a decision, and what it proves."""
        known = self.gate.known.copy()  # what one member can prove about epochs is not known yet
        found = await self.client.certificate(proposal_id, known=known, node=member)
        if found.report is None or known.latest.number > self._epoch.number:
            raise ResponseError(f"{proposal_id} was decided by members who are not known yet")
        return found.text, found.report

    async def _attempt(self, order: Order) -> None:
        attempts = len(self.log.attempts(order.key))
        if attempts >= MAX_ATTEMPTS:
            logger.info("%s is tried again, as asked", order.proposal_id)
            self._to_retry.discard(order.proposal_id)
            self._told.discard(order.key)
            self.log.again(order.key)
            attempts = 0
        logger.info("acting on %s: %s %s", order.proposal_id, order.action, order.target)
        self.log.begin(order.key)
        try:
            result = await self.act(order)
        except Exception as error:  # whatever a command or webhook does must not stop the others
            logger.exception("acting on %s raised", order.proposal_id)
            result = Result(ExecutionOutcome.FAILED, f"{type(error).__name__}: {error}")
        detail = _shortened(result.detail)
        logger.info("%s of %s: %s", result.outcome.value, order.proposal_id, detail)
        # Nothing was done before it was decided, whatever this clock says.
        self.log.end(order.key, result.outcome, detail, max(time.time_ns() // 1_000_000, order.decided_ms))
        self._not_before[order.key] = time.monotonic() + FIRST_RETRY_SECONDS * 2**attempts

    # Receipts.

    def _bring(self, digest: str, attempt: Attempt) -> None:
        """Have the receipt of an attempt ordered, unless it is on its way or was brought just now."""
        receipt = f"receipt on {digest}"
        if receipt not in self._not_before:
            self._not_before[receipt] = math.inf
            self._tasks.create_task(self._deliver(receipt, digest, attempt))

    async def _deliver(self, receipt: str, digest: str, attempt: Attempt) -> None:
        """Report an attempt to so many members that one of them is honest, and note it."""
        members = self._draw([member for member, view in self._views.items() if not view.problem])
        if any(await asyncio.gather(*(self._report(digest, attempt, member) for member in members))):
            if attempt.outcome is ExecutionOutcome.SUCCEEDED:
                _remember(self._done, digest, replace(attempt, is_delivered=True), MAX_LISTED)
            if attempt.is_undelivered:
                self.log.delivered(digest)
        self._not_before[receipt] = time.monotonic() + FIRST_RETRY_SECONDS

    async def _report(self, digest: str, attempt: Attempt, member: str) -> bool:
        """Whether a member says that this is over."""
        try:
            epoch = (await self.client.members(node=member)).epoch  # which a member may end by coming back
            await self.client.report_execution(self._sign(digest, attempt, epoch), node=member)
        except ConflictError as error:
            logger.warning("the receipt on %s was refused: %s", digest[:16], error)
            return error.reason != "EPOCH_OVER"  # signed for the new one in the next round
        except ReplicationError as error:
            logger.warning("the receipt on %s waits: %s", digest[:16], error)
            return False
        return True

    def _sign(self, digest: str, attempt: Attempt, epoch: int) -> Signed:
        record = Receipt(self._cluster, epoch, digest, attempt.outcome.value, attempt.detail, attempt.ended_ms)
        return Signed.by(self.name, self.key, record)

    def _draw(self, members: list[str]) -> list[str]:
        """f + 1 of these members, others each time."""
        return SystemRandom().sample(members, min(len(members), self._epoch.max_faulty + 1))

    def _tell(self, digest: str, text: str) -> None:
        """Log once for each proposal."""
        if digest not in self._told:
            if len(self._told) >= MAX_LISTED:
                self._told.clear()
            self._told.add(digest)
            logger.error("%s", text)


def _needed(action: str, members: Epoch) -> int:
    """How many members have to list a decision as due.

    f + 1 are enough for one of them to be honest. It may lag behind, though, and not know yet what came later: that is
    not enough to let a target run.
    """
    return _informed(members) if action in OPENING_ACTIONS else members.max_faulty + 1


def _informed(members: Epoch) -> int:
    """How many members it takes for one of them to be honest and to have committed to whatever was decided last."""
    return members.n - members.quorum + members.max_faulty + 1


async def _answers(questions: Iterable[Coroutine[Any, Any, T]]) -> AsyncGenerator[T, None]:
    """Answers of several members as they come, without those that fail. What is still asked in the end is given up."""
    asked = [asyncio.ensure_future(question) for question in questions]
    try:
        for answer in asyncio.as_completed(asked):
            try:
                yield await answer
            except ReplicationError as error:
                logger.debug("not answered: %s", error)
    finally:
        for question in asked:
            question.cancel()
        await asyncio.gather(*asked, return_exceptions=True)


def _remember(known: OrderedDict[str, T], key: str, value: T, limit: int) -> None:
    """Add to what is known, and forget the oldest beyond a limit."""
    known[key] = value
    if len(known) > limit:
        known.popitem(last=False)


def _shortened(detail: str) -> str:
    """A detail that fits into a receipt: valid text of at most 1 KiB."""
    raw = detail.encode("utf-8", "replace")
    return raw.decode("utf-8") if len(raw) <= MAX_TEXT else raw[: MAX_TEXT - 3].decode("utf-8", "ignore") + "..."
