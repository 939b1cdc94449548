"""Replicas of one workload, which all resume the same steps while their pods are replaced.

The Kubernetes pods of a workload each have their own sidecar, so no single sidecar knows which approvals were used. In
the plan "replicas" of `runs`, every pod requests the same reviewed calls, which are the *steps*, and the approvers
approve every review that they see. Even so, each step must run at most once in the whole workload, which is the threat
model's guarantee Fidelity.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from itertools import count
from typing import Final

from acp_harness.simulation.deployment.agents import Agents, Sidecar
from acp_harness.simulation.deployment.cluster import REVIEWED_TOOL, Cluster
from agent_consensus.calls import ToolCall
from replication.errors import PermitError, RemoteError

WORKLOAD: Final = "workload"
REPLICAS: Final = 3
ROUNDS: Final = 3
ROUND_SECONDS: Final = 4


def resume_everywhere(cluster: Cluster, agents: Agents) -> None:
    """In each round, add a step, let every replica request all steps so far, and replace one pod."""
    workload = _Workload(cluster)
    pods = [workload.new_pod() for _ in range(REPLICAS)]
    agents.work(2 * ROUND_SECONDS)
    for round_number in range(ROUNDS):
        cluster.humans.block(1)
        for pod in pods:
            for step in range(round_number + 1):
                pod.process.start(workload.resume(pod, f"step-{step}"))
        # The first round is undisturbed, so that the later pods meet a step that has run.
        cluster.humans.block(cluster.rng.uniform(0, ROUND_SECONDS) if round_number else ROUND_SECONDS)
        pods.pop(cluster.rng.randrange(REPLICAS)).process.kill()
        pods.append(workload.new_pod())
    cluster.humans.block(ROUND_SECONDS)
    for pod in pods:
        pod.process.kill()


class _Workload:
    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._numbers = count()
        self._ran: set[str] = set()

    def new_pod(self) -> Sidecar:
        return Sidecar(self._cluster, WORKLOAD, (WORKLOAD,), pod=f"pod-{next(self._numbers)}")

    async def resume(self, pod: Sidecar, step: str) -> None:
        engine = self._cluster.engine
        call = ToolCall(agent=WORKLOAD, tool=REVIEWED_TOOL, arguments=b"{}", idempotency_key=step, step=step)
        for wait_seconds in (0, ROUND_SECONDS):
            try:
                await pod.enforcer.admit(call, wait_seconds)
            except PermitError as error:
                engine.fired[f"replicas: {error.reason}"] += 1
                if error.proposal_id:
                    self._cluster.humans.start(self._approve(error.proposal_id))
            else:
                engine.fired["replicas: a step ran"] += 1
                if step in self._ran:
                    engine.violate("tool call", f"the replicas of {WORKLOAD} ran {step} twice")
                self._ran.add(step)
                return

    async def _approve(self, proposal_id: str) -> None:
        await asyncio.sleep(self._cluster.rng.uniform(0.1, 1))
        with suppress(RemoteError):
            await self._cluster.review(await self._cluster.operators.get_proposal(proposal_id), "approve")
