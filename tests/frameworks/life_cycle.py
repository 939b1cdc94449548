"""The life cycle of a tool call, as tests that the OpenAI Agents and Pydantic AI modules inherit."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, ClassVar

import pytest
from tests.frameworks.conftest import GatedWorld, open_calls
from tests.support.admin.replicas import running_replica
from tests.support.enforcer.pending_calls import new_agent
from tests.support.enforcer.permits import approvers_decide
from tests.support.real_cluster import Cluster, until

from agent_consensus import Gate, PermitClient
from replication.errors import AgentBlockedError, AlreadyResumedError, CallerError, PermitUnavailableError


class Run:
    """One conversation, in which the model makes one parallel `pay` call for each amount.

    All conversations use the same provider call IDs. A step keeps only `saved`, which is text, and creates the agent,
    the integration and the permit client again, as another process would.
    """

    def __init__(self, source: Cluster | Gate, *amounts: int | dict[str, Any], name: str = "", **options: Any) -> None:
        self.source = source
        self.name = name or new_agent()
        self.calls = [amount if isinstance(amount, dict) else {"amount": amount} for amount in amounts]
        self.options = options
        self.paid: list[int] = []
        self.saved = ""
        """The framework's serialized state after the first pause."""
        self.is_paused = False

    def pay(self, amount: int = 9000, abroad: bool = False) -> str:
        """Pay an amount."""
        self.paid.append(amount)
        return "paid"

    def step(self, cancel_when: Callable[[], object] | None = None) -> str:
        """Start the run or resume it from `saved`, and return the messages that the model received."""
        if isinstance(self.source, Gate):
            return self.execute(self.source, cancel_when)
        return self.execute(self.source.permits(), cancel_when)

    def execute(self, permits: PermitClient | Gate, cancel_when: Callable[[], object] | None) -> str:
        raise NotImplementedError


def run_async(coroutine: Coroutine[Any, Any, str], cancel_when: Callable[[], object] | None) -> str:
    """Run a coroutine, and cancel it when the function `cancel_when` returns."""

    async def run() -> str:
        task = asyncio.create_task(coroutine)
        if cancel_when is None:
            return await task
        await asyncio.to_thread(cancel_when)
        task.cancel()
        await asyncio.wait([task])
        return ""

    return asyncio.run(run())


def decide(cluster: Cluster, agent: str, vote: str = "approve") -> None:
    """Vote on the agent's oldest pending call, and wait until every node knows the decision."""
    approvers_decide(cluster, agent, vote)
    cluster.settle()


class LifeCycleTests:
    """The behavior that all three integrations share."""

    run: ClassVar[type[Run]]

    def test_run_resumed_with_another_context_cannot_use_the_approval(self, bank: Cluster) -> None:
        facts = {"user": "anna"}
        run = self.run(bank, 2000, context=lambda _: facts)
        run.step()
        decide(bank, run.name)
        facts["user"] = "ben"
        run.step()
        assert (run.paid, run.is_paused) == ([], True)
        decide(bank, run.name, "reject")
        facts["user"] = "anna"
        run.step()
        assert run.paid == [2000]

    def test_parallel_calls_run_if_allowed_and_return_the_reason_if_denied(self, bank: Cluster) -> None:
        run = self.run(bank, 9000, 900)
        assert "too much" in run.step()
        assert run.paid == [900]

    def test_call_without_a_slot_tells_the_model_and_the_run_continues(self, bank: Cluster, crowded: str) -> None:
        run = self.run(bank, 2000, 900, name=crowded)
        assert "retry later" in run.step()
        assert (run.paid, run.is_paused) == ([900], False)

    def test_approval_is_used_once_and_only_by_its_conversation(self, bank: Cluster) -> None:
        first = self.run(bank, 2000)
        first.step()
        assert (first.is_paused, first.paid) == (True, [])
        decide(bank, first.name)
        second = self.run(bank, 2000, name=first.name)
        second.step()
        assert (second.is_paused, second.paid) == (True, [])
        first.step()
        assert (first.is_paused, first.paid) == (False, [2000])
        with pytest.raises(AlreadyResumedError):
            first.step()  # The saved state is replayed.
        assert (first.paid, len(bank.permits().pending(first.name))) == ([2000], 1)

    def test_run_resumed_at_another_replica_stays_paused_and_runs_once(self, bank: Cluster) -> None:
        run = self.run(bank, 2000)
        with running_replica(bank, run.name) as first, running_replica(bank, run.name) as second:
            run.execute(PermitClient(first.address), None)
            bank.settle()
            with pytest.raises(PermitUnavailableError):
                run.execute(PermitClient(second.address), None)
            decide(bank, run.name)
            with pytest.raises(AlreadyResumedError):
                run.execute(PermitClient(second.address), None)
            run.execute(PermitClient(first.address), None)
        assert run.paid == [2000]

    def test_resume_of_withdrawn_call_tells_the_model_and_opens_no_review(self, bank: Cluster) -> None:
        run = self.run(bank, 2000)
        run.step()
        permits = bank.permits()
        permits.withdraw(*permits.pending(run.name))
        assert "withdrawn" in run.step()
        assert (run.paid, permits.pending(run.name)) == ([], [])

    def test_early_resume_pauses_again_and_rejection_reaches_the_model(self, bank: Cluster) -> None:
        run = self.run(bank, 2000)
        run.step()
        run.step()
        bank.settle()
        assert (run.is_paused, len(open_calls(bank, run.name))) == (True, 1)
        decide(bank, run.name, "reject")
        assert "was denied in review, I looked at it" in run.step()
        assert run.paid == []

    def test_pause_does_not_repeat_an_allowed_parallel_call(self, bank: Cluster) -> None:
        run = self.run(bank, 900, 2000)
        run.step()
        decide(bank, run.name)
        run.step()
        assert run.paid == [900, 2000]

    def test_canceled_run_withdraws_its_pending_call(self, bank: Cluster) -> None:
        run = self.run(bank, 2000, wait=True)
        run.step(cancel_when=lambda: until(lambda: open_calls(bank, run.name)))
        until(lambda: not open_calls(bank, run.name), "the call is withdrawn")
        assert run.paid == []

    def test_outage_ends_the_run_with_a_different_error_than_a_denial(
        self, bank: Cluster, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        async def fail(*_: object) -> None:
            raise PermitUnavailableError("no quorum", reasons={"node-1": "unreachable"})

        monkeypatch.setattr(PermitClient, "aadmit", fail)
        run = self.run(bank, 900)
        with pytest.raises(PermitUnavailableError) as raised:
            run.step()
        assert (raised.value.reasons, run.paid) == ({"node-1": "unreachable"}, [])

    def test_exempt_pattern_without_a_tool_is_an_error(self, bank: Cluster) -> None:
        run = self.run(bank, 900, exempt=["pays"])
        with pytest.raises(CallerError, match="matches no tool"):
            run.step()
        assert run.paid == []

    def test_exempt_tool_runs_without_a_permit(self, bank: Cluster) -> None:
        run = self.run(bank, 9000, exempt=["*pay"])
        run.step()
        assert run.paid == [9000]

    def test_gate_only_run_ends_on_a_hold(self, world: GatedWorld) -> None:
        run = self.run(world.gate, 9000, name="agent-7")
        run.step()
        world.decide("quarantine")
        with pytest.raises(AgentBlockedError):
            run.step()
        assert run.paid == [9000]

    def test_hold_between_model_response_and_tool_call_ends_the_run(
        self, world: GatedWorld, monkeypatch: pytest.MonkeyPatch
    ) -> None:
        results = [world.gate.check("agent-7")]
        world.decide("quarantine")
        check = world.gate.check
        world.answer_checks_with(lambda agent: results.pop() if results else check(agent), monkeypatch)
        run = self.run(world.gate, 900, name="agent-7")
        with pytest.raises(AgentBlockedError):
            run.step()
        assert run.paid == []
