"""Finds out which policy judges an agent, without trusting any single voter. The result authorizes nothing."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection
from contextlib import aclosing
from typing import Final

from replication.api.client.config import Endpoint
from replication.api.client.transport import Transport, hedged
from replication.api.messages import AgentPolicy, GetAgentPolicyRequest
from replication.errors import PermissionDeniedError, ReplicationError, UnavailableError
from replication.protocol.schema.epochs import Epoch, Voter

REQUEST_SECONDS: Final = 5.0


async def request_policy(transport: Transport, voters: Epoch, agent: str) -> AgentPolicy:
    """Ask all voters which policy judges the agent with a fixed name, and combine their responses.

    Returns:
        The policy. Its kind and file are empty unless more than f voters report the same ones. It counts as being in
        shadow mode unless a quorum enforces it, because only a quorum has enough correct voters to stop a call.

    Raises:
        PermissionDeniedError: The enforcer's TLS certificate does not name the agent.
        UnavailableError: Fewer voters than a quorum responded.
    """

    async def ask(voter: Voter) -> object:
        endpoint = Endpoint(voter.address, voter.id)
        return await transport.call_once(endpoint, GetAgentPolicyRequest(agent), REQUEST_SECONDS)

    policies: list[AgentPolicy] = []
    errors: dict[str, ReplicationError] = {}
    async with aclosing(hedged(ask, voters.voters, 0)) as attempts:
        async for voter, attempt, _ in attempts:
            try:
                policies.append(attempt.result())
            except ReplicationError as error:
                errors[voter.id] = error
            in_shadow = sum(policy.is_shadow for policy in policies)
            if max(in_shadow, len(policies) - in_shadow) >= voters.quorum:
                break
    if len(policies) >= voters.quorum:
        return _combine(policies, voters)
    if sum(isinstance(error, PermissionDeniedError) for error in errors.values()) > voters.max_faulty:
        raise PermissionDeniedError(
            f"The enforcer's TLS certificate may not act as {agent}. Select one of its agents with --agent."
        )
    raise UnavailableError(
        f"Only {len(policies)} of {voters.n} voters responded. Start the cluster, or run acp doctor. The first "
        f"error was: {errors[min(errors)]}"
    )


def _combine(policies: Collection[AgentPolicy], voters: Epoch) -> AgentPolicy:
    is_shadow = sum(not policy.is_shadow for policy in policies) < voters.quorum
    [((kind, file), count)] = Counter((policy.kind, policy.file) for policy in policies).most_common(1)
    return AgentPolicy(kind, file, is_shadow) if count > voters.max_faulty else AgentPolicy(is_shadow=is_shadow)
