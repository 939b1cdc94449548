"""The patches with which a node runs a user's policy unchanged, and the record of that policy's answers.

A run depends on the outcome of its own proposals, so the harness's rules vote on those. The user's policy gets only the
proposals that are made for it, which their request IDs mark. Each of its answers to them, and each of its failures, is
appended to a file in the node's control directory, because a node's own log leaves out errors that come too quickly.
"""

from __future__ import annotations

import re
import time
from collections.abc import Mapping, Sequence
from dataclasses import replace
from itertools import count
from pathlib import Path
from typing import Any, Final

from msgspec import Struct, json, structs

from acp_harness.faults.hooks import patch_method
from acp_harness.faults.testbed.control import ANSWERS_FILE, SCRIPT_FILE, FaultControl
from acp_harness.faults.workload import FOR_VOTERS_PREFIX
from replication.node.core.state_machine import Core
from replication.node.runtime.driver import Driver
from replication.node.runtime.policy_queue import PolicyQueue
from replication.policy.engine import PolicyErrorLog, ProposalInput, ReleasedHold, WorkerInput
from replication.policy.file.loading import LoadedFile
from replication.policy.file.proposal_rules import ProposalRules
from replication.policy.result import Evaluation
from replication.policy.worker import PolicyProcess
from replication.policy.worker_pipe import Outcome
from replication.protocol.schema.proposals import Proposal
from replication.protocol.schema.tool_calls.permits import PROBE_NAME

TEST_PREFIX: Final = f"{FOR_VOTERS_PREFIX}test-"
"""The start of the request ID of a test's proposal. The test's number and a hyphen follow."""

IN_PROGRESS: Final = "evaluating-*"
"""The pattern of the empty files in a control directory, of which one exists during each evaluation of proposals."""

_CRASHES: Final = ("terminated its worker", "exceeded the CPU time")
"""The starts of the errors for which the policy itself has ended its worker."""

_STOPPED: Final = "was stopped"
"""The error of an evaluation that was in progress when its node shut down."""

_RAISED_TIMEOUT: Final = re.compile(r"raised \w*Timeout")


class NodeScript(Struct, frozen=True):
    """What a node must know about a rehearsal.

    Attributes:
        rules: The policy file that votes on the harness's own proposals.
        holds: The `released_holds` of each test, by its number. A run cannot wait for a hold to reach its age.
    """

    rules: str
    holds: Mapping[int, Sequence[ReleasedHold]]


class PolicyAnswer(Struct, frozen=True):
    """One evaluation by a user's policy.

    Attributes:
        digest: The digest of the proposal, or an empty string for a tool call.
        asked: The monotonic time in seconds at which the node asked.
        answered: The monotonic time in seconds at which the evaluation ended.
        error: What failed and where, or an empty string. It is the same for each failure of one kind.
        details: The same with the text of the exception.
        is_lost: Whether the worker process ended or timed out.
        rules: The locations of the rules that matched.
    """

    digest: str
    answer: str
    reason: str
    asked: float
    answered: float
    error: str = ""
    details: str = ""
    is_lost: bool = False
    rules: tuple[str, ...] = ()

    def may_be_due_to(self, begin: float, end: float) -> bool:
        """Return whether this is a timeout or a lost worker, and no crash, during a fault with these times."""
        # A worker that had most of its time after the fault was not held up by it.
        is_held_up = self.answered - end <= end - self.asked
        is_interrupted = self.is_lost and is_held_up and not self.error.startswith(_CRASHES)
        is_timeout = _RAISED_TIMEOUT.search(self.error) is not None
        return (is_interrupted or is_timeout) and begin <= self.answered and self.asked <= end


class AnswerLog:
    """The harness's view of the answers in one control directory, which grows as the node appends to it."""

    def __init__(self, control_dir: Path) -> None:
        self.answers: list[PolicyAnswer] = []
        self.latest: dict[str, PolicyAnswer] = {}
        """The latest answer by the digest of its proposal."""
        self._file = control_dir / ANSWERS_FILE
        self._offset = 0

    def refresh(self) -> AnswerLog:
        """Read the new answers, and return this log."""
        if self._file.exists():
            with self._file.open("rb") as reader:
                reader.seek(self._offset)
                lines = [line for line in reader if line.endswith(b"\n")]
            self._offset += sum(map(len, lines))
            new = [json.decode(line, type=PolicyAnswer) for line in lines]
            self.answers += new
            self.latest |= {answer.digest: answer for answer in new}
        return self


def install_rehearsal(control: FaultControl) -> None:
    """Patch the node's classes according to the script in its control directory."""
    script = json.decode((control.path / SCRIPT_FILE).read_bytes(), type=NodeScript)
    rules = ProposalRules(LoadedFile("acp-harness.toml", script.rules))
    asked: dict[str, float] = {}
    numbers = count()
    for file in control.path.glob(IN_PROGRESS):  # A killed node has left it.
        file.unlink()

    @patch_method(Core, "take_policy_requests")
    def take_policy_requests(core: Core, method: Any) -> list[tuple[Proposal, bytes]]:
        for_policy = []
        for proposal, evidence in method(core):
            if proposal.request_id.startswith(FOR_VOTERS_PREFIX) or proposal.call or proposal.kind.is_change:
                for_policy.append((proposal, evidence))
            else:
                evaluation = rules.evaluate(control.driver._policy_input(proposal, evidence))
                control.driver._on_evaluation(proposal.digest, evaluation)
        return for_policy

    @patch_method(Driver, "_policy_input")
    def policy_input(driver: Driver, method: Any, proposal: Proposal, evidence: bytes) -> ProposalInput:
        result: ProposalInput = method(driver, proposal, evidence)
        if not proposal.request_id.startswith(TEST_PREFIX):
            return result
        number = proposal.request_id.removeprefix(TEST_PREFIX).partition("-")[0]
        return replace(result, released_holds=script.holds[int(number)])

    @patch_method(PolicyQueue, "ask")
    def ask(queue: PolicyQueue[Any], method: Any, key: Any, question: WorkerInput, *owner: str) -> None:
        asked[_identity(question)] = time.monotonic()
        method(queue, key, question, *owner)

    @patch_method(PolicyProcess, "submit")
    async def submit(process: PolicyProcess, method: Any, questions: Sequence[WorkerInput]) -> list[Outcome]:
        marker = control.path / IN_PROGRESS.replace("*", str(next(numbers)))
        if isinstance(questions[0], ProposalInput):
            marker.touch()
        outcomes: list[Outcome] = await method(process, questions)
        if isinstance(outcomes[-1], Evaluation):
            marker.unlink(missing_ok=True)
        else:
            outcomes[-1].add_done_callback(lambda _: marker.unlink(missing_ok=True))
        return outcomes

    @patch_method(PolicyErrorLog, "add")
    def add(log: PolicyErrorLog, method: Any, question: WorkerInput, evaluation: Evaluation) -> None:
        method(log, question, evaluation)
        now = time.monotonic()
        digest, sender = (
            (question.digest, question.proposer) if isinstance(question, ProposalInput) else ("", question.enforcer)
        )
        began = asked.pop(_identity(question), now)
        answer = PolicyAnswer(digest, evaluation.answer, evaluation.reason, began, now, rules=evaluation.rules)
        if errors := evaluation.errors:
            error = f"{errors[0].rule}: {errors[0].summary}" if errors[0].rule else errors[0].summary
            answer = structs.replace(answer, error=error, details=str(errors[0]), is_lost=evaluation.is_lost)
        if sender != PROBE_NAME and (digest or errors) and answer.error != _STOPPED:
            control.write(ANSWERS_FILE, json.encode(answer))


def _identity(question: WorkerInput) -> str:
    return question.digest if isinstance(question, ProposalInput) else question.call_id
