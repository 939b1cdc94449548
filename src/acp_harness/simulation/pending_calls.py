"""The life cycle of tool calls that need approvers: submission, withdrawal, and attacks by Byzantine proposers.

The replay of each voter's audit log checks the ledger's rules. This module adds invariants that hold after every block:

* Every pending call is a request that the enforcement point submitted, and no request has two proposals.
* A call ends only by votes, by its deadline, by a hold, or because the enforcement point withdrew it.
* No call of a blocked agent is pending.
"""

from __future__ import annotations

import random
from functools import partial
from typing import Final

from msgspec.structs import replace

from acp_harness.simulation.host import Environment, Host
from replication.ledger.calls import find_call, proposal_for
from replication.ledger.state import FinishedProposal, OpenProposal
from replication.node.core import Core
from replication.schema.permits import Permit
from replication.schema.records import Close, TallyCause

WITHDRAWAL_KEY: Final = "simulated-key"
"""The key that withdraws every simulated call. Simulated Byzantine voters do not use it."""

SPREAD_US: Final = 400_000
"""The time over which the submissions and the withdrawal of one call are spread."""


class SimulatedCalls:
    """The approval requests of the simulated enforcement point."""

    def __init__(self, world: Environment) -> None:
        self._world = world
        self._rng = random.Random(f"calls/{world.scenario.seed}")
        self._submitted: set[str] = set()
        self._withdrawn: set[str] = set()
        self._proposals: dict[str, str] = {}
        """The digest of each call's proposal, by request digest."""

    def submit(self, permit: Permit) -> None:
        """Submit a call through two correct voters, let the Byzantine voters attack it, and sometimes withdraw it."""
        world = self._world
        self._submitted.add(permit.request.digest)
        steps = [(self._rng.choice(world.correct), partial(self._propose, permit, "")) for _ in range(2)]
        if self._rng.random() < 0.4:
            self._withdrawn.add(permit.request.digest)
            steps.append((self._rng.choice(world.correct), partial(self._withdraw, permit)))
        for host in (host for hosts in world.by_voter.values() for host in hosts if host.is_faulty):
            host.put(partial(self._propose, permit, ""))
            steps += [(host, partial(self._invent, permit)), (host, partial(self._close, permit, ""))]
        for host, step in steps:
            world.engine.after(self._rng.randrange(SPREAD_US), host.put, step)

    def _propose(self, permit: Permit, key: str, core: Core, now_ms: int) -> None:
        salt = self._rng.randbytes(16).hex()
        core.propose(_ignore, *proposal_for(permit, core.application.epoch, core.voter, max(0, now_ms), salt, key))

    def _withdraw(self, permit: Permit, core: Core, now_ms: int) -> None:
        if find_call(core.application.state, permit.request.digest) is None:
            self._propose(permit, WITHDRAWAL_KEY, core, now_ms)
        else:
            self._close(permit, WITHDRAWAL_KEY, core, now_ms)

    def _close(self, permit: Permit, key: str, core: Core, now_ms: int) -> None:
        item = find_call(core.application.state, permit.request.digest)
        if isinstance(item, OpenProposal):
            close = partial(Close, core.genesis.cluster, proposal=item.proposal.digest, withdrawal_key=key)
            core.submit_record(_ignore, close, now_ms)

    def _invent(self, permit: Permit, core: Core, now_ms: int) -> None:
        """Propose a call that no enforcement point requested, with the verdicts on a real call."""
        epoch = core.application.epoch
        real, _ = proposal_for(permit, epoch, core.voter, max(0, now_ms), "0" * 32)
        invented = Permit(replace(permit.request, call_id="invented"), {})
        proposal, disclosure = proposal_for(invented, epoch, core.voter, max(0, now_ms), "0" * 32)
        core.propose(_ignore, replace(proposal, call=real.call), disclosure)

    def committed(self, host: Host) -> None:
        """Check the pending calls in the state of a voter that has committed a block."""
        state = host.store.state
        violate = partial(self._world.engine.violate, "pending call")
        for item in state.block.effects.opened:
            request = item.proposal.request_id
            if item.proposal.call is not None and request not in self._submitted:
                violate(f"{item.id} is a call that the enforcement point never submitted")
            if item.proposal.call and self._proposals.setdefault(request, item.proposal.digest) != item.proposal.digest:
                violate(f"{item.id} is a second proposal for one permit request")
        for item in state.open.values():
            if item.proposal.call is not None and state.blocking_hold(item.proposal.target):
                violate(f"{item.id} is still pending although its agent is blocked")
        for ended in state.block.results.values():
            if ended.request_id in self._proposals:
                self._check_end(ended)

    def _check_end(self, ended: FinishedProposal) -> None:
        engine = self._world.engine
        engine.fired[f"pending calls: {ended.cause}"] += 1
        is_withdrawn = ended.cause == TallyCause.WITHDRAWN
        if ended.cause == TallyCause.CLOSED or (is_withdrawn and ended.request_id not in self._withdrawn):
            engine.violate(
                "pending call", f"a voter ended {ended.id} although the enforcement point did not withdraw it"
            )


def _ignore(*_reply: object) -> None:
    """Discard the reply to a submission. The invariants do not depend on whether a submission succeeds."""
