"""The end of a `restore-voter` fault: lose the only voter's directory, restore it, and check what has survived.

A cluster of one voter has no peer from which to fetch lost blocks, so a restore from an older copy loses decisions.
That must not free a quarantined agent, or make a used approval valid again. `runner` first makes such decisions with
`recovery.prepare_loss`, and then calls `run_restored`, which runs `acp node restore` and tries the old calls.

A disk snapshot adds one danger, because the node starts from it as if nothing had happened. In that variant, the node
first runs without a repair, and the sidecar must notice the rollback and refuse all calls.
"""

from __future__ import annotations

import asyncio
import shutil
import signal
from collections.abc import AsyncIterator, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from pathlib import Path
from typing import Final

from msgspec import structs

from acp_harness.faults.agents import PAUSE_SECONDS, Call
from acp_harness.faults.call_inputs import CallInputs
from acp_harness.faults.calls import CallPlan, Event
from acp_harness.faults.checks import RunData
from acp_harness.faults.cluster_run import ClusterRun
from acp_harness.faults.kinds.cluster_faults import RestoreVoter, backup_file, passphrase_file, snapshot_dir
from acp_harness.faults.outcome import RESTORED_DIR
from acp_harness.faults.recovery import LATE_AGENT, LastState, record_effect, without_faults
from acp_harness.faults.scenario import FaultLog
from acp_harness.faults.testbed.cluster import CommandError
from agent_consensus.calls import ToolCall
from agent_consensus.errors import PermitError
from agent_consensus.results import AgentStatus
from replication._util.limits import format_proposal_id
from replication.enforcer.gate.sync import POLL_SECONDS
from replication.enforcer.permits.store import STORE_FILE

ROLLBACK_WORDS: Final = ("rolled back", "acp node restore")
"""What the error of a call must say while the gate is closed because of a rollback."""

SEVERITY: Final = (AgentStatus.ACTIVE, AgentStatus.RESTRICTED, AgentStatus.QUARANTINED, AgentStatus.TERMINATED)
"""The statuses of an agent, from the mildest to the strictest."""


class _StepTimeoutError(Exception):
    """A step of the restore did not end in time, so the later steps cannot be tested."""


async def run_restored(old: ClusterRun, last: LastState, log: FaultLog, inputs: CallInputs) -> RunData | None:
    """Lose and restore the only voter, and run the workload again.

    The lost blocks contain writes that were acknowledged, so the restored voter gets a history of its own.

    Returns:
        The data for the checks of that history, or None if the restore has failed. `log` then has a violation.
    """
    directory = old.directory / RESTORED_DIR
    directory.mkdir()
    run = ClusterRun(without_faults(old.plan), inputs, old.cluster, old.operators.client, directory, old.decisions)
    run.agents.first_id = len(old.agents.records) + 1
    try:
        lost_statements = await _Restore(old, run, last, log).perform()
        log.ended_ms = run.cluster.now_ms()
        await run.inject_and_recover()
        data = await run.collect()
        # The voter cannot know its lost statements, so only those that it has sent since must agree with each other.
        sent = {voter: (lines or ())[lost_statements:] for voter, lines in data.sent_statements.items()}
        return replace(data, fault_periods=[(0.0, log.ended_ms)], sent_statements=sent)
    except (CommandError, _StepTimeoutError) as error:
        log.node_violations.append(str(error))
        return None
    finally:
        await run.close()


class _Restore:
    """The steps of one restore, from the loss of the directory until the agents can work again.

    `acp node restore` places a restriction on all agents, so the last step is the operator's release of that hold.
    """

    def __init__(self, old: ClusterRun, run: ClusterRun, last: LastState, log: FaultLog) -> None:
        self._run = run
        self._last = last
        self._log = log
        self._cluster = run.cluster
        (self._node,) = run.cluster.nodes.values()
        self._snapshot = snapshot_dir(run.cluster)
        self._approved_calls = [*old.agents.used_after_copy, last.approved_call]

    async def perform(self) -> int:
        """Take all steps, and return the number of statements that the node had sent before the loss."""
        fault = self._log.fault
        is_snapshot = isinstance(fault, RestoreVoter) and fault.source == "snapshot"
        lost_height = (await self._cluster.current_state()).height
        blocked = self._add(CallPlan.QUARANTINE, structs.replace(self._last.approved_call, agent=LATE_AGENT))
        blocked.note(Event.QUARANTINED)
        await self._node.keep_down(fault.kind)
        lost_statements = len(self._node.control_dir.sent_statements or ())
        node_log = self._node.log()
        shutil.rmtree(self._node.node_dir.path)
        record_effect(
            self._run, self._log, f"killed {self._node.voter} at height {lost_height}, and deleted its directory"
        )
        if is_snapshot:
            (self._snapshot / self._node.voter).rename(self._node.node_dir.path)
            self._node.node_dir.log.write_bytes(node_log)
            await self._run_from_snapshot(lost_height, [blocked.call, *self._approved_calls])
            restriction_number = await self._restore()
        else:
            restriction_number = await self._restore(backup_file(self._cluster, self._node.voter))
            self._node.node_dir.log.write_bytes(node_log)
        self._node.release(fault.kind)
        async with self._step("the sidecar did not restrict all agents after the restore"):
            await self._run.agents.wait_for_status("never-held", AgentStatus.RESTRICTED)
        async with self._step("the restored voter did not answer calls and release its holds"):
            await self._check_restored(blocked, restriction_number)
        return lost_statements

    async def _run_from_snapshot(self, lost_height: int, calls: Sequence[ToolCall]) -> None:
        """Run the node without a repair. The gate must close in spite of more blocks, and no restart may open it."""
        cluster, kind = self._cluster, self._log.fault.kind
        await cluster.sidecar.keep_down(kind, signal.SIGTERM)  # It would keep the node from signing the new history.
        self._node.release(kind)
        height = 0
        while height <= lost_height + 1:
            async with self._step("the node that runs from the snapshot did not commit a block"):
                await self._add_block()
            height = (await cluster.current_state()).height
        cluster.sidecar.release(kind)
        async with self._step("the sidecar did not report the rollback"):
            await self._wait_for_rollback()
        record_effect(self._run, self._log, "the sidecar reported the rollback")
        await self._check_closed(calls, f"after the new history had reached height {height}")
        await cluster.sidecar.keep_down(kind, signal.SIGTERM)
        # On a shared disk, the snapshot also makes the sidecar forget which approvals it has used.
        (self._snapshot / STORE_FILE).replace(cluster.directory / STORE_FILE)
        cluster.sidecar.release(kind)
        async with self._step("the sidecar did not report the rollback after its restart"):
            await self._wait_for_rollback()
        await self._check_closed(calls, "after a restart of the sidecar")
        await self._node.keep_down(kind, signal.SIGTERM)

    async def _add_block(self) -> None:
        await self._run.operators.enact("escalate", "after-the-snapshot")

    async def _wait_for_rollback(self) -> None:
        while ROLLBACK_WORDS[0] not in (await self._run.agents.permits.acheck(LATE_AGENT)).reason:
            await asyncio.sleep(PAUSE_SECONDS)

    async def _check_closed(self, calls: Sequence[ToolCall], when: str) -> None:
        # A gate that stays closed shows no change to wait for, so it gets the time to fetch the newest status list.
        await asyncio.sleep(POLL_SECONDS * self._cluster.slowdown)
        await asyncio.gather(*(self._expect_rollback(call, when) for call in calls))
        record_effect(self._run, self._log, f"tried {len(calls)} calls {when}")

    async def _expect_rollback(self, call: ToolCall, when: str) -> None:
        try:
            await self._run.agents.permits.aadmit(call)
        except PermitError as error:
            if not all(words in str(error) for words in ROLLBACK_WORDS):
                self._log.node_violations.append(f"a call {when} did not fail because of the rollback: {error}")
        else:
            self._log.node_violations.append(f"a call of {call.agent} ran {when}")

    async def _restore(self, *backup: Path) -> int:
        """Run `acp node restore`, and return the number of its proposal that restricts all agents."""
        cluster = self._cluster
        options = ("--gate", cluster.directory / "gate", "--passphrase-file", passphrase_file(cluster))
        output = ("--output", cluster.directory / "restored.backup")
        result = await cluster.acp(
            "node", "restore", *backup, "--node-dir", self._node.node_dir.path, *options, *output
        )
        seen: int = result["seen"]
        # These proposals come from the first history, which has had its own checks, or from the command.
        cluster.commanded_proposals.update(map(format_proposal_id, range(1, seen + len(result["holds"]) + 1)))
        record_effect(self._run, self._log, f"acp node restore took {len(result['holds'])} holds from the sidecar")
        return seen

    async def _check_restored(self, blocked: Call, seen: int) -> None:
        """Check the holds and the reviews, before and after the release of the restriction on all agents."""
        agents, operators = self._run.agents, self._run.operators
        await self._compare(AgentStatus.RESTRICTED, "after the restore")
        await blocked.request()
        for call in agents.allowed_calls():
            await self._expect_review(call)
        await operators.enact("release", "*", seen=seen)
        await agents.wait_for_status("never-held", AgentStatus.ACTIVE)
        await self._compare(AgentStatus.ACTIVE, "after the first release")
        await blocked.request()
        # These calls come last, because the restriction alone would void the approvals while it lasts.
        for call in filter(None, (*self._approved_calls, self._last.granted_call)):
            await self._expect_review(call)
        blocked.note(Event.RELEASING)
        await operators.enact("release", LATE_AGENT)
        await agents.wait_for_status(LATE_AGENT, AgentStatus.ACTIVE)
        blocked.record.is_complete = True

    async def _compare(self, mildest: AgentStatus, when: str) -> None:
        """Check that no agent has a milder status than before the loss. A hold of the copy may have come back."""
        for agent, before in {**self._last.statuses, "never-held": AgentStatus.ACTIVE}.items():
            allowed = SEVERITY[max(SEVERITY.index(before), SEVERITY.index(mildest)) :]
            if (status := (await self._run.agents.permits.acheck(agent)).status) not in allowed:
                self._log.node_violations.append(f"{agent} is {status} {when}, but must be at least {allowed[0]}")

    async def _expect_review(self, call: ToolCall) -> None:
        """Make a call that needs a new approval. If it runs without one, the check `denied-calls` fails."""
        added = self._add(CallPlan.WITHDRAW, call)
        await added.follow_plan()
        status = (await self._run.agents.permits.acheck(call.agent)).status
        # The copy can have a quarantine of the agent, whose release is lost.
        if not added.record.find(Event.PENDING, Event.RAN) and status is not AgentStatus.QUARANTINED:
            self._log.node_violations.append(f"{added.record} did not go to review after the restore")

    def _add(self, plan: CallPlan, call: ToolCall) -> Call:
        return self._run.agents.add_call(plan, call, "review")

    @asynccontextmanager
    async def _step(self, failure: str) -> AsyncIterator[None]:
        seconds = self._run.expect.recovery_seconds
        try:
            async with asyncio.timeout(seconds):
                yield
        except TimeoutError:
            raise _StepTimeoutError(f"{failure} within {seconds:.0f} s") from None
