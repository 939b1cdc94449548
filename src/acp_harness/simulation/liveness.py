"""The two liveness invariants, checked on outcomes while the faulty voters stay connected and cast no votes.

* **progress**: a proposal that all correct voters approve is approved on every correct node within a bounded time.
* **status list age**: no correct node's status list is ever older than the rule `max_status_list_age_ms`.

Counting blocks would show neither: a faulty coordinator can commit blocks forever and keep one voter's votes out of
all of them. With n = 3f + 1 and no votes from the faulty voters, every decision needs every correct voter.
"""

from __future__ import annotations

from typing import Final

from acp_harness.simulation.host import Environment, Host
from replication.consensus.model import Decision
from replication.protocol.ledger.state import FinishedProposal

MAX_LIST_AGE_MS: Final = 20_000
"""The maximum status list age in liveness runs, which is the lowest that the default clock skew allows."""

APPROVAL_BOUND_MS: Final = 25_000
"""The bound on progress, from the deadlines in PROTOCOL.md §18 at the default timeouts.

A faulty coordinator can delay the batch and each of three ballots by 2.4 s, and each of two fetches by 5 s. The rest is
for fetching evidence, for view changes, and for the blocks themselves.
"""

REQUESTS: Final = ("quarantine", "terminate", "release")
"""The actions that clients propose, in order.

A release takes a different path from the others, because voters vote on it only after its proposal is committed.
"""

REQUEST_INTERVAL_MS: Final = 1_500
CHECK_INTERVAL_MS: Final = 250
MAX_EVENTS: Final = 2_000_000


class LivenessChecker:
    """A checker that submits proposals to connected correct nodes and reports liveness violations."""

    def __init__(self, world: Environment, hosts: list[Host]) -> None:
        self.slowest_approval_ms = 0
        self.oldest_list_ms = 0
        self._world = world
        self._hosts = hosts
        self._waiting: dict[str, int] = {}
        """The submission time in microseconds of each request that some node has not yet approved, by request ID."""

    def run(self, quiet_ms: int = MAX_LIST_AGE_MS + 2_000) -> None:
        """Leave the cluster idle for `quiet_ms`, then submit the proposals and wait for their approval.

        The idle period comes first because any request makes the nodes replace a coordinator that commits nothing.
        """
        self._run_for(quiet_ms)
        for number, action in enumerate(REQUESTS):
            host = self._hosts[-1 - number % len(self._hosts)]
            request = self._world.ask(host, action, f"suspect-{number}", b'{"score":0.97}')
            self._waiting[f"r{request}"] = self._world.engine.now_us
            self._run_for(REQUEST_INTERVAL_MS)
        while self._waiting and not self._world.engine.violations:
            self._run_for(CHECK_INTERVAL_MS)

    def _run_for(self, duration_ms: int) -> None:
        engine = self._world.engine
        for _ in range(duration_ms // CHECK_INTERVAL_MS):
            if engine.violations:
                return
            if not engine.run(engine.now_us + 1000 * CHECK_INTERVAL_MS, max_events=MAX_EVENTS):
                engine.violate("progress", f"the run needs more than {MAX_EVENTS} events")
            self._check_list_age()
            self._check_approvals()

    def _check_list_age(self) -> None:
        for host in self._hosts:
            if host.core is None:
                continue
            head = host.core.replica.head
            # Between blocks, a quorum renews the status list by attesting that the head is still the newest block.
            fresh = host.core.replica.fresh
            age_ms = host.local_ms() - max(head.time_ms, 0 if fresh is None else fresh.record.time_ms)
            self.oldest_list_ms = max(self.oldest_list_ms, age_ms)
            if age_ms > host.core.application.epoch.rules.max_status_list_age_ms:
                self._world.engine.violate("status list age", f"the status list of {host.endpoint} is {age_ms} ms old")

    def _check_approvals(self) -> None:
        engine = self._world.engine
        for request_id, asked_us in list(self._waiting.items()):
            waited_ms = (engine.now_us - asked_us) // 1000
            self.slowest_approval_ms = max(self.slowest_approval_ms, waited_ms)
            lacking = [host.endpoint for host in self._hosts if not _has_approved(host, request_id)]
            if not lacking:
                del self._waiting[request_id]
            elif waited_ms > APPROVAL_BOUND_MS:
                engine.violate("progress", f"{request_id} is not approved on {', '.join(lacking)} after {waited_ms} ms")


def _has_approved(host: Host, request_id: str) -> bool:
    proposals = host.store.state.requested(request_id)
    return any(isinstance(known, FinishedProposal) and known.decision is Decision.APPROVED for known in proposals)
