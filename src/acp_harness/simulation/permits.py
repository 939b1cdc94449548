"""An enforcer in a simulation. It counts as the real one does, correct voters judge as real ones do, and it checks that

* no call is permitted that the correct voters refuse, or whose agent a block had closed before it was asked for;
* each permit verifies by the independent judge, as its audience will want.
"""

from __future__ import annotations

import random
from collections import Counter
from contextlib import suppress
from functools import partial
from itertools import count
from typing import Final

from msgspec import Raw

from acp_harness.simulation.host import Environment, Host
from replication._util.codec import encode
from replication.consensus.model import VoteValue
from replication.errors import PeerError, VerificationError
from replication.node.core import Core, NotSigningError
from replication.node.core.permit_evaluator import PermitEvaluator, hold_reason
from replication.permits.collector import PendingCalls, VerdictCollector
from replication.policy.engine import PolicyResult
from replication.schema.epochs import Epoch, Voter
from replication.schema.permits import PermitRequest, PermitVerdict, SignedVerdicts, VerdictValue, read_request
from replication.verify.permits import verify_permit

CHOICES: Final = {
    "read": PolicyResult(VoteValue.APPROVE),
    "pay": None,
    "delete": PolicyResult(VoteValue.REJECT, "never"),
}
"""What the policy of every correct voter says, by tool."""

FAMILY: Final = "crew"
"""The enforcer asks for the agents below this name."""

PATIENCE_US: Final = 200_000


class SimulatedEnforcer:
    """Asks all voters. `outcomes` counts the calls that are settled, by tool and by what the verdicts came to."""

    def __init__(self, world: Environment) -> None:
        self._world = world
        self._cluster = world.genesis.cluster
        self._rng = random.Random(f"enforcer/{world.scenario.seed}")
        self._calls = PendingCalls(self._cluster)
        self._numbers = count()
        self._judges: dict[tuple[str, int], PermitEvaluator] = {}
        self._running: set[str] = set()
        """Agents whose quarantine is proposed, and not committed."""
        self.outcomes: Counter[tuple[str, str]] = Counter()

    def plan(self) -> None:
        """Plan `Scenario.suspects`: each makes some calls, and is quarantined."""
        scenario = self._world.scenario
        after = self._world.engine.after
        for number in range(scenario.suspects):
            agent = f"{FAMILY}/{number}"
            for tool in CHOICES:
                after(self._rng.randrange(scenario.fault_ms * 1000), self._call, tool, agent)
            after(self._rng.randrange(scenario.fault_ms * 1000), self._accuse, agent)

    def _call(self, tool: str, agent: str) -> None:
        self.ask(self.request(tool, agent))

    def _accuse(self, agent: str) -> None:
        host = self._rng.choice(self._world.correct)
        if host.core is not None and host.voter in host.core.application.epoch:
            self._running.add(agent)
            self._world.ask(host, "quarantine", agent, b"{}")

    def committed(self, host: Host) -> None:
        """A correct voter has committed a block. Whom that closes asks at once: the others may not know it yet."""
        for agent in sorted(filter(host.store.state.blocking_hold, self._running)):
            self._running.remove(agent)
            self._world.engine.fired["permits: asked behind a quarantine"] += 1
            self.ask(self.request("read", agent), is_closed=True)

    def request(self, tool: str, agent: str = FAMILY) -> PermitRequest:
        """A new call, dated by the clock of a correct voter."""
        now_ms = self._world.correct[0].local_ms()
        nothing = Raw(b"{}")
        return PermitRequest(
            self._cluster, "enforcer", agent, tool, nothing, nothing, f"c{next(self._numbers)}", now_ms
        )

    def ask(self, request: PermitRequest, *, is_closed: bool = False) -> None:
        """Send a request to all voters; those that are up verdict in their next turn."""
        world = self._world
        voters = self._world.checkers.epoch
        counted: VerdictCollector = self._calls.open(request, voters, lambda: self._check(counted, voters, is_closed))
        world.engine.after(PATIENCE_US, self._calls.deny, voters.ids, "no verdict in time", [request.digest])
        for voter in voters.voters:
            for host in world.by_voter[voter.id]:
                if host.is_faulty:
                    host.answer_falsely(request, partial(self.hear, voter))
                else:
                    host.put(partial(self._verdict, host, voter, request.line))

    def _verdict(self, host: Host, voter: Voter, raw: bytes, core: Core, now_ms: int) -> None:
        with suppress(NotSigningError):
            self.hear(voter, encode(self.judged(host, raw, core, now_ms)))

    def judged(self, host: Host, raw: bytes, core: Core, now_ms: int) -> SignedVerdicts:
        """A correct voter's verdict, as `node.permits` comes by it. Raises MalformedError, NotSigningError."""
        judge = PermitEvaluator(host.voter, self._cluster, partial(hold_reason, core))
        judge = self._judges.setdefault((host.endpoint, host.incarnation), judge)
        request = read_request(raw)
        choice = CHOICES.get(request.tool)
        objection = judge.precheck(request, [FAMILY], now_ms, core.application.epoch.rules.max_clock_skew_ms)
        said: tuple[VerdictValue, str] = (
            (VerdictValue.DENY, objection) if objection else judge.verdict(request, choice, now_ms)
        )
        return SignedVerdicts.by(host.key, self._cluster, (PermitVerdict.to(request, next(self._numbers), *said),))

    def hear(self, voter: Voter, raw: bytes) -> None:
        """Take in what a voter sends. After what is invalid the real enforcer ends the stream, with the same effect."""
        try:
            self._calls.receive(voter, raw)
        except PeerError as error:
            self._calls.deny([voter.id], str(error))

    def _check(self, counted: VerdictCollector, voters: Epoch, is_closed: bool) -> None:
        engine = self._world.engine
        request = counted.request
        outcome = counted.outcome or VerdictValue.DENY
        self.outcomes[request.tool, outcome] += 1
        engine.fired[f"permits: {outcome}"] += 1
        if outcome != VerdictValue.ALLOW:
            return
        if is_closed or request.tool != "read":
            engine.violate("permit", f"{request.agent} may {request.tool}{' though it is closed' * is_closed}")
        try:
            verify_permit(counted.permit(), self._world.genesis, voters)
        except VerificationError as error:
            engine.violate("permit", f"the enforcer believes a permit that its audience refuses: {error}")
