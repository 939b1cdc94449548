"""The agents of a run, which send tool calls through the sidecar with the public `PermitClient`.

A fault must never let a call run that was denied, withdrawn or already used. To give it the chance, each call follows a
*plan* (`calls.CallPlan`), which is a short script such as "operators approve the call, and the agent withdraws it and
then repeats it". `Agents` keeps starting calls during the faults, and `Call` follows one plan and retries through the
faults. The agents only record what happens, and `checks` judges it afterwards.

When the faults have ended, `Agents.test_services` completes each plan once more, to show that the cluster still works.
"""

from __future__ import annotations

import asyncio
import random
import secrets
import time
from collections import defaultdict
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import AbstractAsyncContextManager, asynccontextmanager, nullcontext, suppress
from dataclasses import dataclass
from itertools import cycle
from typing import Any, Final

from msgspec import structs

from acp_harness.faults.call_inputs import BUILT_IN_LIMIT, CallInputs
from acp_harness.faults.calls import CallPlan, CallRecord, Event, Step
from acp_harness.faults.operators import Operators
from acp_harness.simulation.limit_invariant import AMOUNTS
from agent_consensus import PermitClient
from agent_consensus.calls import ToolCall
from agent_consensus.errors import InvalidToolCallError, PermitDeniedError, PermitError, PermitPendingError
from agent_consensus.formats.tools import tool_name
from agent_consensus.results import AgentStatus
from replication._util.codec import decode
from replication.consensus.model import Decision, VoteValue
from replication.protocol.schema.tool_calls.grants import Grant
from replication.protocol.schema.tool_calls.permits import Permit, VerdictValue

PAUSE_SECONDS: Final = 0.15
"""The pause between two calls of one agent, and before a retry."""

RACING_CALLS: Final = 8
RACE_PAUSE_SECONDS: Final = 1.0
"""The pause between two races for the limit."""

GRANT_SECONDS: Final = 60 * 86_400
"""The lifetime of a grant, which outlasts any step of the clocks."""

MAX_TEXT: Final = 300
"""The number of characters of a call's arguments, or of an error message, that the history keeps."""

_EVENTS: Final[dict[type[PermitError], Event]] = {
    PermitDeniedError: Event.DENIED,
    PermitPendingError: Event.PENDING,
    InvalidToolCallError: Event.INVALID,
}

_VERDICTS: Final = {
    CallPlan.ALLOW: (VerdictValue.ALLOW,),
    CallPlan.DENY: (VerdictValue.DENY,),
    CallPlan.QUARANTINE: (VerdictValue.ALLOW, VerdictValue.REVIEW),
    CallPlan.LIMIT: (VerdictValue.LIMITED,),
}
"""For each plan, the verdicts that its call may get, best first. The other plans use `_VERDICTS_FOR_REVIEW`.

Every call under a limit counts as `LIMITED` here, because it could not complete another plan once the limit is used up.
"""

_VERDICTS_FOR_REVIEW: Final = (VerdictValue.REVIEW, VerdictValue.ALLOW)
"""The verdicts for plans that need a pending call. An allowed call goes to review if its agent is restricted first."""

_SERVICES: Final = {
    CallPlan.ALLOW: "permits",
    CallPlan.DENY: "permits",
    CallPlan.LIMIT: "permits",
    CallPlan.QUARANTINE: "holds",
    CallPlan.APPROVE_THEN_QUARANTINE: "holds",
}
"""The service that a plan tests. The plans that are not listed test reviews."""


class Agents:
    """The agents of one cluster, which append their calls to `records`.

    Attributes:
        first_id: The ID of the first call.
        sent: The distinct calls that were sent so far, by their position in `inputs.calls`.
        used_after_copy: The calls that were approved before a copy of the voter was made, and ran after it.
    """

    def __init__(
        self, permits: PermitClient, operators: Operators, inputs: CallInputs, now_ms: Callable[[], float]
    ) -> None:
        self.records: list[CallRecord] = []
        self.first_id = 1
        self.sent: set[int] = set()
        self.used_after_copy: list[ToolCall] = []
        self.permits = permits
        self.operators = operators
        self.now_ms = now_ms
        self.has_built_in_policy = inputs.has_built_in_policy
        self._calls = inputs.calls
        self._families = {judged.call.agent.partition("/")[0] for judged in inputs.calls}
        positions = defaultdict[VerdictValue, list[int]](list)
        for position, call in enumerate(inputs.calls):
            positions[VerdictValue.LIMITED if call.charges else call.verdict].append(position)
        # For each verdict, an endless cycle over the positions of the calls that get this verdict.
        self._positions = {verdict: cycle(items) for verdict, items in positions.items()}
        # A plan needs a call that suits it. The harness makes up the calls for the built-in limit and for grants.
        built_in_plans = (CallPlan.LIMIT, CallPlan.GRANT) if self.has_built_in_policy else ()
        self._plans = [
            plan
            for plan in CallPlan
            if plan in built_in_plans or (plan is not CallPlan.GRANT and self._verdicts_for(plan))
        ]
        self._turns = defaultdict[str, asyncio.Lock](asyncio.Lock)
        self._tasks: list[asyncio.Task[None]] = []
        self._is_stopping = False

    def start(self, count: int, seed: int) -> None:
        """Start `count` concurrent agents, which take turns at the plans in an order that depends on the seed.

        These agents can wait for operators throughout a fault, so one more agent makes only allowed calls, and
        another races for the limit.
        """
        rng = random.Random(f"calls {seed}")
        plans = cycle(rng.sample(self._plans, len(self._plans)))

        async def work() -> None:
            while not self._is_stopping:
                await self._follow(next(plans))
                await asyncio.sleep(PAUSE_SECONDS)

        async def request_permits() -> None:
            while not self._is_stopping:
                await self.new_call(CallPlan.ALLOW).follow_plan()  # Another call's hold may deny this call.
                await asyncio.sleep(PAUSE_SECONDS)

        async def race() -> None:
            while not self._is_stopping:
                await asyncio.gather(*(call.follow_plan() for call in self._racing_calls(rng)))
                await asyncio.sleep(RACE_PAUSE_SECONDS)

        self._tasks += [asyncio.create_task(work()) for _ in range(count)]
        if CallPlan.ALLOW in self._plans:
            self._tasks.append(asyncio.create_task(request_permits()))
        if CallPlan.LIMIT in self._plans:
            self._tasks.append(asyncio.create_task(race()))

    def stop(self) -> None:
        """Let each agent finish its current call, and start no other."""
        self._is_stopping = True

    async def test_services(self, seconds: float, *, keeps_epoch: bool = False) -> dict[str, str]:
        """Complete one new call for each plan, and then change the voting rules.

        Args:
            seconds: The time limit for the calls, and again for the change.
            keeps_epoch: Whether to leave out the change, and with it the test of governance.

        Returns:
            For each of permits, reviews, holds and governance, why it does not work, or an empty string if it works.
        """
        probes = {plan: asyncio.create_task(self._complete(plan)) for plan in self._plans}
        self._tasks += probes.values()
        await asyncio.wait(self._tasks, timeout=seconds, return_when=asyncio.FIRST_EXCEPTION)
        problems = dict.fromkeys(("permits", "reviews", "holds"), "")
        for plan, probe in probes.items():
            if not probe.done():
                problems[_SERVICES.get(plan, "reviews")] = self._describe_timeout(plan, seconds)
        if CallPlan.ALLOW not in probes:  # Only a review can lead to a permit.
            problems["permits"] = problems["permits"] or problems["reviews"]
        for error in await self.abandon():
            raise error
        if keeps_epoch:
            return problems
        problems["governance"] = ""
        try:
            async with asyncio.timeout(seconds):
                await self.operators.change_rules()
        except TimeoutError:
            problems["governance"] = f"a change of the voting rules was not in force within {seconds:.0f} s"
        return problems

    async def test_plan(self, plan: CallPlan, seconds: float) -> str:
        """Complete one new call for a plan while the agents keep working. Return the problem, or an empty string."""
        try:
            async with asyncio.timeout(seconds):
                await self._complete(plan)
        except TimeoutError:
            return self._describe_timeout(plan, seconds)
        return ""

    async def copy_during_approval(self, make_copy: Callable[[], Awaitable[None]]) -> None:
        """Get a call approved, make a copy of the voter, and then run the call. Repeat this until the call has run."""
        while not self.used_after_copy:
            call = self.new_call(CallPlan.APPROVE)
            async with self._turn_of(call), call.restricted_if_needed():
                first = await call.request()
                if first.event is Event.PENDING and await call.approve(first.proposal_id):
                    await make_copy()
                    if (await call.request(first.proposal_id)).event is Event.RAN:
                        call.record.is_complete = True
                        self.used_after_copy.append(call.call)
            await asyncio.sleep(PAUSE_SECONDS)

    def allowed_calls(self) -> list[ToolCall]:
        """Return a new call that the policy allows outright and one that fits a limit, if the policy has them."""
        allowed = self._positions.get(VerdictValue.ALLOW)
        calls = [self._calls[next(allowed)].call] if allowed else []
        calls += [BUILT_IN_LIMIT.call(1)] if self.has_built_in_policy else []
        return [structs.replace(call, idempotency_key=secrets.token_hex(16)) for call in calls]

    async def abandon(self) -> list[Exception]:
        """Cancel all calls, and return the exceptions of the agents that had failed."""
        for task in self._tasks:
            task.cancel()
        results = await asyncio.gather(*self._tasks, return_exceptions=True)
        return [result for result in results if isinstance(result, Exception)]

    async def wait_for_status(self, agent: str, status: AgentStatus) -> None:
        """Wait until the sidecar reports the given status of an agent."""
        while (await self.permits.acheck(agent)).status is not status:
            await asyncio.sleep(PAUSE_SECONDS)

    def new_call(self, plan: CallPlan) -> Call:
        """Return the next call that suits a plan, and add it to the history."""
        if plan is CallPlan.LIMIT and self.has_built_in_policy:
            return self._limited_call(1)
        if plan is CallPlan.GRANT:
            key = secrets.token_hex(4)
            call = ToolCall(agent=f"grant-agent-{key}", tool="refund", arguments=b'{"id":1}', idempotency_key=key)
            return self.add_call(plan, call, VerdictValue.ALLOW.value)
        return self._call_at(next(self._positions[self._verdicts_for(plan)[0]]), plan)

    def _racing_calls(self, rng: random.Random) -> list[Call]:
        """Return calls that add to the same total."""
        if self.has_built_in_policy:
            return [self._limited_call(amount) for amount in rng.sample(2 * AMOUNTS, RACING_CALLS)]
        position = next(self._positions[VerdictValue.LIMITED])
        return [self._call_at(position, CallPlan.LIMIT) for _ in range(RACING_CALLS)]

    def _call_at(self, position: int, plan: CallPlan) -> Call:
        self.sent.add(position)
        judged = self._calls[position]
        call = structs.replace(judged.call, idempotency_key=secrets.token_hex(16))
        verdict = judged.verdict if plan in _VERDICTS else VerdictValue.REVIEW
        added = self.add_call(plan, call, verdict.value, needs_restriction=verdict is not judged.verdict)
        added.record.charges = judged.charges
        return added

    def add_call(self, plan: CallPlan, call: ToolCall, verdict: str, *, needs_restriction: bool = False) -> Call:
        """Add a call that must get the given verdict to the history, and return it."""
        arguments = call.arguments.decode()[:MAX_TEXT]
        record = CallRecord(
            self.first_id + len(self.records), plan, call.agent, tool_name(call.tool), arguments, verdict
        )
        self.records.append(record)
        return Call(self, call, record, needs_restriction)

    def _limited_call(self, amount: int) -> Call:
        return self.add_call(CallPlan.LIMIT, BUILT_IN_LIMIT.call(amount), VerdictValue.LIMITED.value)

    def _verdicts_for(self, plan: CallPlan) -> list[VerdictValue]:
        return [verdict for verdict in _VERDICTS.get(plan, _VERDICTS_FOR_REVIEW) if verdict in self._positions]

    def _describe_timeout(self, plan: CallPlan, seconds: float) -> str:
        steps = [step for record in self.records if record.plan is plan for step in record.steps]
        last_event = f" (last event: {steps[-1].detail or steps[-1].event})" if steps else ""
        return f"no call completed the plan {plan} within {seconds:.0f} s{last_event}"

    async def _complete(self, plan: CallPlan) -> None:
        """Make new calls until one completes the plan, or runs against the plan, which the checks then report."""
        while True:
            record = await self._follow(plan)
            if record.is_complete or record.find(Event.RAN):
                return
            await asyncio.sleep(PAUSE_SECONDS)

    async def _follow(self, plan: CallPlan) -> CallRecord:
        call = self.new_call(plan)
        async with self._turn_of(call):
            await call.follow_plan()
        return call.record

    def _turn_of(self, call: Call) -> asyncio.Lock:
        # A hold affects all calls of an agent and its sub-agents, so these calls must not overlap.
        return self._turns[call.record.agent.partition("/")[0]]

    def turn_for_holds(self, agent: str) -> AbstractAsyncContextManager[object]:
        """Return a context in which no call relies on the holds of an agent, so that others can change them."""
        family = agent.partition("/")[0]
        return self._turns[family] if family in self._families else nullcontext()


@dataclass(frozen=True, slots=True)
class Call:
    """A tool call in progress."""

    agents: Agents
    call: ToolCall
    record: CallRecord
    needs_restriction: bool

    async def follow_plan(self) -> None:
        """Follow the call's plan, and record whether the call reached the end of the plan."""
        match self.record.plan:
            case CallPlan.LIMIT if self.record.charges:
                is_complete = await self._use_limit()
            case CallPlan.ALLOW | CallPlan.LIMIT:
                is_complete = (await self.request()).event is Event.RAN
            case CallPlan.DENY:
                is_complete = (await self.request()).event is Event.DENIED
            case CallPlan.QUARANTINE:
                async with self._hold("quarantine") as hold:
                    # The voters must refuse the call at once, even if the sidecar does not have the hold yet.
                    self.note(Event.QUARANTINED, proposal_id=hold)
                    was_denied = (await self.request()).event is Event.DENIED
                is_complete = (await self.request()).event in (Event.RAN, Event.PENDING) and was_denied
            case CallPlan.GRANT:
                is_complete = await self._use_grant(await self.grant())
            case _:
                async with self.restricted_if_needed():
                    first = await self.request()
                    is_complete = first.event is Event.PENDING and await self._review(first.proposal_id)
        if self.record.find(Event.PENDING):
            await self._withdraw()  # A repeat is a new call, which would otherwise stay pending.
        self.record.is_complete = is_complete

    def restricted_if_needed(self) -> AbstractAsyncContextManager[object]:
        """Return a context in which the call goes to review, even if the policy allows it."""
        return self._hold("restrict", review=["*"]) if self.needs_restriction else nullcontext()

    async def request(self, ended: str = "") -> Step:
        """Request the permit until the call runs, is refused, or is pending as a proposal other than `ended`."""
        while True:
            step = await self._request_once()
            is_waiting = step.event is Event.PENDING and step.proposal_id in ("", ended)
            if step.event is not Event.UNAVAILABLE and not is_waiting:
                return step
            await asyncio.sleep(PAUSE_SECONDS)

    async def approve(self, proposal_id: str) -> bool:
        """Have the operators vote for the pending call, and return whether it was approved."""
        self.note(Event.APPROVING, proposal_id=proposal_id)
        if is_approved := await self.agents.operators.decide(proposal_id, VoteValue.APPROVE) is Decision.APPROVED:
            self.note(Event.APPROVED, proposal_id=proposal_id)
        return is_approved

    async def grant(self) -> str:
        """Have the operators grant the value in a call of the plan `grant`, and return the proposal ID."""
        ends_ms = int(1000 * (time.time() + GRANT_SECONDS))
        proposal_id = await self.agents.operators.grant(Grant(self.call.agent, self.call.tool, "id", "1", ends_ms))
        self.note(Event.GRANTED, proposal_id=proposal_id)
        return proposal_id

    async def _use_limit(self) -> bool:
        """Return whether a supplied call ran, or a full limit denied the call or sent it to review."""
        step = await self.request()
        if step.event is Event.PENDING and self.record.verdict == VerdictValue.REVIEW:
            await self.approve(step.proposal_id)
            step = await self.request(step.proposal_id)
        return step.event is Event.RAN or await self.agents.operators.has_met_limit(self.record.agent, self.record.tool)

    async def _use_grant(self, proposal_id: str) -> bool:
        """Try a value that the grant does not cover, use the grant, and repeat the call after its revocation."""
        another_value = structs.replace(self.call, arguments=b'{"id":"1"}')
        await self.agents.add_call(CallPlan.WITHDRAW, another_value, VerdictValue.REVIEW.value).follow_plan()
        has_run = (await self.request()).event is Event.RAN
        if not has_run:  # Some voters lacked the grant. The repeat below must be a new call.
            await self._withdraw()
        await self.agents.operators.revoke(proposal_id)
        self.note(Event.REVOKED, proposal_id=proposal_id)
        return (await self.request()).event is Event.PENDING and has_run

    async def _review(self, proposal_id: str) -> bool:
        """Follow the plan of a pending call, and return whether the call reached the end of the plan."""
        if self.record.plan is CallPlan.REJECT:
            if await self.agents.operators.decide(proposal_id, VoteValue.REJECT) is Decision.REJECTED:
                self.note(Event.REJECTED, proposal_id=proposal_id)
            return (await self.request(proposal_id)).event is Event.DENIED
        if self.record.plan is CallPlan.WITHDRAW:
            await self._withdraw()
            await self.approve(proposal_id)
            return (await self.request(proposal_id)).event is Event.PENDING
        return await self.approve(proposal_id) and await self._use_approval(proposal_id)

    async def _use_approval(self, proposal_id: str) -> bool:
        """Follow the plan of an approved call, and return whether the call reached the end of the plan."""
        if self.record.plan is CallPlan.APPROVE_THEN_WITHDRAW:
            await self._withdraw()
            return (await self.request(proposal_id)).event is Event.PENDING
        if self.record.plan is CallPlan.APPROVE_THEN_QUARANTINE:
            async with self._hold("quarantine") as hold:
                # An approval needs no further verdict, so only the sidecar's status list can stop it.
                await self.agents.wait_for_status(self.call.agent, AgentStatus.QUARANTINED)
                self.note(Event.QUARANTINED, proposal_id=hold)
                return (await self.request(proposal_id)).event is Event.DENIED
        # Two requests race for one approval. The check `approved-calls` fails if both get a permit.
        steps = await asyncio.gather(self.request(proposal_id), self.request(proposal_id))
        return any(step.event is Event.RAN for step in steps)

    @asynccontextmanager
    async def _hold(self, action: str, review: Sequence[str] = ()) -> AsyncIterator[str]:
        """Impose a hold on the agent and yield its proposal ID. Afterwards, release the agent from all its holds."""
        agent = self.call.agent
        yield await self.agents.operators.enact(action, agent, review=review)
        if not self.record.find(Event.RELEASING):
            # Otherwise the status `active` below could come from a list that is older than the hold.
            await self.agents.wait_for_status(agent, AgentStatus.RESTRICTED if review else AgentStatus.QUARANTINED)
            self.note(Event.RELEASING)
            await self.agents.operators.enact("release", agent)
            await self.agents.wait_for_status(agent, AgentStatus.ACTIVE)

    async def _request_once(self) -> Step:
        start_ms = self.agents.now_ms()
        try:
            permit = await self.agents.permits.aadmit(self.call)
        except PermitError as error:
            event = _EVENTS.get(type(error), Event.UNAVAILABLE)
            return self.note(event, start_ms, proposal_id=error.proposal_id, detail=str(error)[:MAX_TEXT])
        request = decode(permit.text.encode(), Permit).request
        sent = self.call.agent, self.record.tool, self.call.arguments
        is_same_call = (request.agent, request.tool, permit.encoded_arguments) == sent
        return self.note(Event.RAN, start_ms, request=request.digest, is_same_call=is_same_call)

    async def _withdraw(self) -> None:
        start_ms = self.agents.now_ms()
        while True:
            with suppress(PermitError):
                await self.agents.permits.awithdraw_call(self.call)
                self.note(Event.WITHDRAWN, start_ms)
                return
            await asyncio.sleep(PAUSE_SECONDS)

    def note(self, event: Event, start_ms: float | None = None, **fields: Any) -> Step:
        """Add an event that ends now to the call's history."""
        end_ms = self.agents.now_ms()
        step = Step(event, end_ms if start_ms is None else start_ms, end_ms, **fields)
        self.record.steps.append(step)
        return step
