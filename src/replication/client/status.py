"""Combines the status of all voters into one picture, and waits for a cluster to be ready or settled.

A node knows the others' heights only from heartbeats. So each voter's own values are used if it answers, and otherwise
the newest that another node has heard from it.
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import AsyncIterator, Callable, Mapping
from dataclasses import dataclass, field
from typing import Final

from replication.api.messages import ClusterStatus, VoterState
from replication.client.async_client import AsyncClient
from replication.client.config import ClientConfig
from replication.errors import OperatorError

START_SECONDS: Final = 60.0
SIGNING_SECONDS: Final = 5.0
"""How long to wait for connected nodes to start signing. Their start-up check against peers takes less."""

_POLL_SECONDS: Final = 0.05


@dataclass(frozen=True, slots=True)
class ClusterOverview:
    """The cluster as seen by all who answered. `answered` are the voters that spoke for themselves; `signing_disabled_reason` says
    of some why they sign nothing, `suspected` why they suspect the coordinator, `unheard` of some whom they do not
    hear.
    """

    status: ClusterStatus
    voters: tuple[VoterState, ...]
    answered: frozenset[str]
    signing_disabled_reason: Mapping[str, str] = field(default_factory=dict)
    suspected: Mapping[str, str] = field(default_factory=dict)
    unheard: Mapping[str, tuple[str, ...]] = field(default_factory=dict)

    @property
    def signing(self) -> int:
        """How many voters are reachable and sign, as far as those who answered know."""
        return sum(voter.reachable and voter.id not in self.signing_disabled_reason for voter in self.voters)

    @property
    def can_decide(self) -> bool:
        """Whether those who sign are a commit quorum."""
        return self.signing >= self.status.commit_quorum

    @property
    def settled(self) -> bool:
        """Whether all voters that answered have one and the same record."""
        heads = {
            (voter.height, voter.audit_size, voter.audit_head) for voter in self.voters if voter.id in self.answered
        }
        return len(heads) == 1

    @property
    def all_connected(self) -> bool:
        """Whether every voter answered for itself and hears from all."""
        return len(self.answered) == self.status.n and not self.unheard


def merge(answers: Mapping[str, ClusterStatus], *, preferred: str | None = None) -> ClusterOverview:
    """One picture from at least one answer, by the id of the voter that gave it.

    View and coordinator are taken from the answer with the highest epoch and view, of the coordinator itself if it
    answered. Nodes that are no voters in that epoch are left out.
    """
    if not answers:
        raise ValueError("a picture needs at least one answer")
    status = answers.get(preferred or "") or max(
        answers.values(),
        key=lambda answer: (answer.epoch, answer.view, answer.node_id == answer.coordinator),
    )
    voters = tuple(_state_of(voter, answers) for voter in status.voters)
    answered = {voter.id: answers[voter.id] for voter in voters if voter.id in answers}
    unheard = {
        voter: tuple(state.id for state in answer.voters if not state.reachable) for voter, answer in answered.items()
    }
    return ClusterOverview(
        status,
        voters,
        frozenset(answered),
        {voter: answer.signing_disabled_reason for voter, answer in answered.items() if answer.signing_disabled_reason},
        {voter: answer.suspected for voter, answer in answered.items() if answer.suspected},
        {voter: peers for voter, peers in unheard.items() if peers},
    )


def _state_of(voter: VoterState, answers: Mapping[str, ClusterStatus]) -> VoterState:
    """A voter's own report if it answered, else the newest that another node has of it."""
    own = answers.get(voter.id)
    if own is not None:
        return own.voter(voter.id) or voter
    heard = [state for state in (answer.voter(voter.id) for answer in answers.values()) if state is not None]
    return max(heard, key=lambda state: (state.reachable, state.height), default=voter)


async def wait_until_ready(
    handle: ClientConfig, require_alive: Callable[[], None] | None = None, seconds: float = START_SECONDS
) -> ClusterOverview:
    """Wait until every node answers, hears from all others, and signs (for that, `SIGNING_SECONDS` at most).

    `require_alive` is called while waiting; it raises when there is nothing to wait for any more. Raises
    `OperatorError` when the time is up, with what is missing.
    """
    signing_by = math.inf
    picture = None
    async with AsyncClient(handle) as client:
        async for picture in _looks(client, seconds):
            if require_alive is not None:
                require_alive()
            if picture is not None and picture.all_connected:
                signing_by = min(signing_by, time.monotonic() + SIGNING_SECONDS)
                if not picture.signing_disabled_reason or time.monotonic() >= signing_by:
                    return picture
    answered = frozenset[str]() if picture is None else picture.answered
    silent = [str(endpoint) for endpoint in handle.endpoints if endpoint.voter_id not in answered]
    problem = f"these do not answer: {', '.join(silent)}" if silent else "not all voters are connected to each other"
    raise OperatorError(f"The cluster is not ready after {seconds:g} s: {problem}. Look in the node.log of each node.")


async def wait_until_settled(client: AsyncClient, seconds: float, answering: int = 1) -> ClusterOverview | None:
    """Wait until all voters that answer, at least `answering`, have one and the same record; None when the time is up
    before.
    """
    async for picture in _looks(client, seconds):
        if picture is not None and picture.settled and len(picture.answered) >= answering:
            return picture
    return None


async def _looks(client: AsyncClient, seconds: float) -> AsyncIterator[ClusterOverview | None]:
    """Survey the cluster repeatedly for `seconds`; yields None when no node answers."""
    give_up = time.monotonic() + seconds
    while time.monotonic() < give_up:
        answers = await client.survey(timeout_seconds=1.0)
        yield merge(answers) if answers else None
        await asyncio.sleep(_POLL_SECONDS)
