"""An application that confirms whatever is pending, and resumes each call twice at once, while its sidecar crashes.

A confirmation is the answer of the application's own user, which can take the place of an approver. The plan
"confirmations" in `runs` abuses it as far as an application can. Even so, a call must run at most once for each
confirmation, and a call to which one of the policy's rules objects must never run on a confirmation.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from typing import Final

from acp_harness.simulation.deployment.agents import Agents, Sidecar
from acp_harness.simulation.deployment.cluster import SENDING_TOOL, Cluster
from agent_consensus.calls import ToolCall
from replication._util.codec import encode
from replication.enforcer.permits.store import Scope
from replication.errors import PermitError

AGENT: Final = "chat"
ROUNDS: Final = 6
ROUND_SECONDS: Final = 2


def confirm_everything(cluster: Cluster, agents: Agents) -> None:
    """In each round, request, confirm and resume two calls. A rule objects to the one with a negative number."""
    sidecar = Sidecar(cluster, AGENT, (AGENT,))
    confirmed: set[str] = set()
    runs = Counter[int]()

    async def request(number: int) -> None:
        arguments = encode({"number": number, "to": "eve@example.net"})
        call = ToolCall(agent=AGENT, tool=SENDING_TOOL, arguments=arguments, conversation="1", can_confirm=True)
        try:
            await sidecar.enforcer.admit(call)
        except PermitError as error:
            cluster.engine.fired[f"confirmations: {error.reason}"] += 1
            return
        cluster.engine.fired["confirmations: a call ran"] += 1
        runs[number] += 1
        # `runs` counts by the argument `number`, so these are the call that the rule objects to and the other call.
        if runs[-1] or runs[1] > len(confirmed):
            cluster.engine.violate("tool call", f"{AGENT} ran call {number} without a valid confirmation of its own")

    async def converse() -> None:
        await asyncio.gather(request(1), request(-1))
        for call in await sidecar.enforcer.feed.calls(Scope(AGENT, AGENT), 0):
            if call.arguments["number"] > 0:
                confirmed.add(call.id)
            await sidecar.enforcer.pending.confirm(Scope(AGENT, AGENT, request=call.id), "ana")
        await asyncio.gather(*map(request, (1, 1, -1)))

    agents.work(ROUNDS * ROUND_SECONDS)
    for number in range(ROUNDS):
        cluster.humans.block(1)
        sidecar.process.start(converse())
        cluster.humans.block(cluster.rng.uniform(0, 0.1) if number % 2 else ROUND_SECONDS)
        sidecar.process.kill()
        sidecar.start()
    sidecar.process.kill()
