"""A guard in a simulation. It counts as the real one does, correct members judge as real ones do, and it checks that

* no call is permitted that the correct members refuse, or whose agent a block had closed before it was asked for;
* each permit verifies by the independent judge, as its taker will want.
"""

from __future__ import annotations

import random
from collections import Counter
from contextlib import suppress
from functools import partial
from itertools import count
from typing import TYPE_CHECKING, Final

from msgspec import Raw

from replication._util.codec import encode
from replication.consensus.model import VoteValue
from replication.errors import PeerError
from replication.node.core import Core, NotSigningError
from replication.node.permit_evaluator import PermitJudge
from replication.node.rpc.permit_service import why_closed
from replication.permits.collector import AnswerCount, OpenCalls
from replication.policy.engine import Choice
from replication.schema.epochs import Epoch, Member
from replication.schema.permits import AnswerValue, PermitAnswer, PermitRequest, SignedAnswers, read_request
from replication.verify import VerificationError
from replication.verify.permits import verify_permit

if TYPE_CHECKING:
    from acp_harness.simulation.host import Host
    from acp_harness.simulation.world import World

CHOICES: Final = {"read": Choice(VoteValue.APPROVE), "pay": None, "delete": Choice(VoteValue.REJECT, "never")}
"""What the policy of every correct member says, by tool."""

FAMILY: Final = "crew"
"""The guard asks for the agents below this name."""

PATIENCE_US: Final = 200_000


class SimulatedGuard:
    """Asks all members. `outcomes` counts the calls that are settled, by tool and by what the answers came to."""

    def __init__(self, world: World) -> None:
        self._world, self._cluster = world, world.genesis.cluster
        self._rng = random.Random(f"guard/{world.scenario.seed}")
        self._calls, self._numbers = OpenCalls(self._cluster), count()
        self._judges: dict[tuple[str, int], PermitJudge] = {}
        self._running: set[str] = set()
        """Agents whose quarantine is proposed, and not committed."""
        self.outcomes: Counter[tuple[str, str]] = Counter()

    def plan(self) -> None:
        """Plan `Scenario.suspects`: each makes some calls, and is quarantined."""
        scenario, after = self._world.scenario, self._world.engine.after
        for number in range(scenario.suspects):
            agent = f"{FAMILY}/{number}"
            for tool in CHOICES:
                after(self._rng.randrange(scenario.fault_ms * 1000), self._call, tool, agent)
            after(self._rng.randrange(scenario.fault_ms * 1000), self._accuse, agent)

    def _call(self, tool: str, agent: str) -> None:
        self.ask(self.request(tool, agent))

    def _accuse(self, agent: str) -> None:
        host = self._rng.choice(self._world.correct)
        if host.core is not None and host.member in host.core.application.epoch:
            self._running.add(agent)
            self._world.ask(host, "quarantine", agent, b"{}")

    def committed(self, host: Host) -> None:
        """A correct member has committed a block. Whom that closes asks at once: the others may not know it yet."""
        for agent in sorted(filter(host.store.state.blocking_hold, self._running)):
            self._running.remove(agent)
            self._world.engine.fired["permits: asked behind a quarantine"] += 1
            self.ask(self.request("read", agent), is_closed=True)

    def request(self, tool: str, agent: str = FAMILY) -> PermitRequest:
        """A new call, dated by the clock of a correct member."""
        now_ms, nothing = self._world.correct[0].local_ms(), Raw(b"{}")
        return PermitRequest(self._cluster, "guard", agent, tool, nothing, nothing, f"c{next(self._numbers)}", now_ms)

    def ask(self, request: PermitRequest, *, is_closed: bool = False) -> None:
        """Send a request to all members; those that are up answer in their next turn."""
        world, members = self._world, self._world.checkers.epoch
        counted: AnswerCount = self._calls.open(request, members, lambda: self._check(counted, members, is_closed))
        world.engine.after(PATIENCE_US, self._calls.refuse, members.ids, "no answer in time", [request.digest])
        for member in members.members:
            for host in world.by_member[member.id]:
                if host.is_faulty:
                    host.answer_falsely(request, partial(self.hear, member))
                else:
                    host.put(partial(self._answer, host, member, request.line))

    def _answer(self, host: Host, member: Member, raw: bytes, core: Core, now_ms: int) -> None:
        with suppress(NotSigningError):
            self.hear(member, encode(self.judged(host, raw, core, now_ms)))

    def judged(self, host: Host, raw: bytes, core: Core, now_ms: int) -> SignedAnswers:
        """A correct member's answer, as `node.permits` comes by it. Raises MalformedError, NotSigningError."""
        judge = PermitJudge(host.member, self._cluster, partial(why_closed, core))
        judge, request = self._judges.setdefault((host.endpoint, host.incarnation), judge), read_request(raw)
        choice = CHOICES.get(request.tool)
        objection = judge.objection(request, [FAMILY], now_ms, core.application.epoch.rules.clock_bound_ms)
        said: tuple[AnswerValue, str] = ("no", objection) if objection else judge.answer(request, choice, now_ms)
        return SignedAnswers.by(host.key, self._cluster, (PermitAnswer.to(request, next(self._numbers), *said),))

    def hear(self, member: Member, raw: bytes) -> None:
        """Take in what a member sends. After what is invalid the real guard ends the stream, with the same effect."""
        try:
            self._calls.hear(member, raw)
        except PeerError as error:
            self._calls.refuse([member.id], str(error))

    def _check(self, counted: AnswerCount, members: Epoch, is_closed: bool) -> None:
        engine, request, outcome = self._world.engine, counted.request, counted.outcome or "no"
        self.outcomes[request.tool, outcome] += 1
        engine.fired[f"permits: {outcome}"] += 1
        if outcome != "yes":
            return
        if is_closed or request.tool != "read":
            engine.violate("permit", f"{request.agent} may {request.tool}{' though it is closed' * is_closed}")
        try:
            verify_permit(counted.permit(), self._world.genesis, members)
        except VerificationError as error:
            engine.violate("permit", f"the guard believes a permit that its taker refuses: {error}")
