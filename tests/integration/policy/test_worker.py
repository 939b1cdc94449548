"""Tests of the policy worker process, its time limits and the policy queue."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
from tests.support.policy.function_policies import function_policy
from tests.support.real_cluster import until as wait_until

from replication.node.runtime.policy_queue import PolicyQueue
from replication.policy import worker as policy_process
from replication.policy.engine import ProposalInput
from replication.policy.errors import PolicyError
from replication.policy.result import Answer, Evaluation
from replication.policy.settings import PolicyKind, PolicySettings
from replication.policy.worker import PolicyProcess, policy_evaluator
from replication.policy.worker_main import RULES_CPU_SECONDS
from replication.policy.worker_pipe import Outcome, WorkerPipe

pytestmark = pytest.mark.slow

CODE = """
import os, sys, time
print("noise on stdout")
def decide(incident):
    match incident.evidence["do"]:
        case "loop":
            while True: pass
        case "exit":
            os._exit(3)
        case "raise":
            raise SystemExit(4)
        case "read":
            return sys.stdin.read() or "reject"
        case "sleep":
            return time.sleep(0.1)
        case "hang":
            return time.sleep(60)
        case "pid":
            return "abstain", str(os.getpid())
    return incident.evidence["do"]
"""
RULES = r"""
[[proposal]]
when = '''evidence.all.exists(x, evidence.log.matches("a[ab]{900}a[ab]{900}evil"))'''
vote = "reject"
reason = "evil"
[[proposal]]
when = "evidence.score > 0.5"
vote = "approve"
reason = "sure"
"""
SLOW: dict[str, Any] = {"all": [1] * 1_000, "log": "a" * 60_000, "score": 1}
"""Evidence within the size limit on which one rule takes minutes."""


def incident(proposer: str = "node-1", **evidence: object) -> ProposalInput:
    return ProposalInput(proposer, "quarantine", "agent-1", evidence, False, 0, 0, 1_730_000_000_000, "node-2")


def voter(directory: Path, seconds: int = 60, text: str = CODE) -> PolicySettings:
    (directory / "tried_policy.py").write_text(text, encoding="utf-8")
    return function_policy(directory, voter="tried_policy:decide", voter_seconds=seconds)


@pytest.fixture
def rules(tmp_path: Path) -> PolicySettings:
    (tmp_path / "rules.toml").write_text(RULES, encoding="utf-8")
    return PolicySettings(PolicyKind.FILE, file=str(tmp_path / "rules.toml"))


def test_policy_worker_restarts_after_hang_or_exit(tmp_path: Path, capfd: pytest.CaptureFixture[str]) -> None:
    with policy_evaluator(voter(tmp_path), Path()) as evaluate:
        first = evaluate(incident(do="pid"))
        gone = evaluate(incident(do="exit"))
        raised = evaluate(incident(do="raise"))
        approved = evaluate(incident(do="approve"))
        deaf = evaluate(incident(do="read"))
        last = evaluate(incident(do="pid"))
    with policy_evaluator(voter(tmp_path, 1), Path()) as evaluate:
        hung = evaluate(incident(do="loop"))
    assert hung.answer is Answer.ERROR
    assert "did not finish within 1 s" in str(hung.diagnostics[0])
    assert gone.answer is Answer.ERROR
    assert "terminated its worker process (exit code 3)" in str(gone.diagnostics[0])
    assert "raised SystemExit" in str(raised.diagnostics[0])
    assert (approved.answer, deaf.answer) == (Answer.APPROVE, Answer.REJECT)
    assert first.reason != last.reason
    for evaluation in (first, last):
        assert not is_running(int(evaluation.reason))
    captured = capfd.readouterr()
    assert captured.out == "", "stdout is for the answer of the tool"
    assert "noise on stdout" in captured.err


def is_running(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    return True


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("def other(): pass", "has no function decide"),
        ("raise RuntimeError('out of order')", "out of order"),
        ("while True: pass", "not imported within 3 s"),
        ("import os; os._exit(5)", "exited while importing"),
    ],
)
def test_policy_worker_with_unloadable_voter_function_raises_policy_error(
    tmp_path: Path, text: str, words: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(policy_process, "LOAD_SECONDS", 3 if "while" in text else 30)
    process = PolicyProcess(voter(tmp_path, text=text), Path())
    with pytest.raises(PolicyError, match=words):
        asyncio.run(process.start())


def test_policy_worker_rejects_missing_or_invalid_cel_file(tmp_path: Path, rules: PolicySettings) -> None:
    with pytest.raises(PolicyError, match="cannot be read"):
        PolicyProcess(PolicySettings(PolicyKind.FILE, file="none"), tmp_path)
    (tmp_path / "rules.toml").write_text('[[proposal]]\nwhen = "no_name"\nvote = "none"\n', encoding="utf-8")
    with pytest.raises(PolicyError, match=r"rules.toml:2: .* unknown variable 'no_name'"):
        asyncio.run(PolicyProcess(rules, tmp_path).start())


def test_slow_cel_rule_does_not_block_event_loop(rules: PolicySettings, tmp_path: Path) -> None:
    """A regular expression runs in native code that holds the interpreter lock: here, for half a minute."""

    async def scenario() -> tuple[int, list[Evaluation], list[Evaluation]]:
        process = PolicyProcess(rules, tmp_path, timeout_seconds=60.0)
        rounds = 0
        await process.start()
        (tmp_path / "rules.toml").write_text("what was loaded counts", encoding="utf-8")
        asked = [incident(all=[], score=1), incident(**SLOW), incident(all=[], score=1)]
        first = await process.evaluate(asked[:1])
        task = asyncio.ensure_future(process.evaluate(asked[1:]))
        while not task.done():
            await asyncio.sleep(0.001)
            rounds += 1
        rest = await process.evaluate(asked[2:])
        await process.end()
        return rounds, first + task.result(), rest

    rounds, evaluations, rest = asyncio.run(scenario())
    assert rounds > 10, "the loop went on"
    first, slow = evaluations
    assert first.answer == rest[0].answer == Answer.APPROVE
    assert slow.answer is Answer.ERROR
    assert "CPU time limit of 0.25 s" in str(slow.diagnostics[0])
    assert slow.cpu_seconds > RULES_CPU_SECONDS


def test_policy_queue_with_fatal_input_in_batch_restarts_worker_once(rules: PolicySettings, tmp_path: Path) -> None:
    async def scenario() -> None:
        process = PolicyProcess(rules, tmp_path, timeout_seconds=60.0)
        results = asyncio.Queue[bool]()
        queue = PolicyQueue[int]([process], lambda _: True, lambda _, result: results.put_nowait(result.is_lost))
        with patch.object(policy_process, "WorkerPipe", wraps=WorkerPipe) as spawn:
            for key, evidence in enumerate(({"all": []}, SLOW, {"all": []})):
                queue.ask(key, incident(**evidence), "node-1")
            assert [await results.get() for _ in range(3)] == [False, True, False]
        await process.end()
        assert spawn.call_count == 2

    asyncio.run(scenario())


def test_policy_worker_ends_batch_after_slow_input_and_charges_no_waiting(tmp_path: Path) -> None:
    async def scenario() -> list[Evaluation]:
        process = PolicyProcess(voter(tmp_path), Path())
        evaluations = await process.evaluate([incident(do="sleep"), incident(do="approve")])
        await process.end()
        return evaluations

    [evaluation] = asyncio.run(scenario())
    assert evaluation.cpu_seconds < 0.05


def test_policy_worker_that_cannot_import_again_keeps_the_error_text_out_of_the_summary(tmp_path: Path) -> None:
    marker = tmp_path / "down"
    code = f"import os\nif os.path.exists({str(marker)!r}):\n    raise OSError('a password')\n{CODE}"
    with policy_evaluator(voter(tmp_path, text=code), Path()) as evaluate:
        marker.touch()
        evaluate(incident(do="exit"))
        evaluation = evaluate(incident(do="approve"))
    [diagnostic] = evaluation.diagnostics
    assert (evaluation.answer, evaluation.is_lost) == (Answer.ERROR, True)
    assert "password" in diagnostic.message
    assert "password" not in diagnostic.summary + evaluation.reason


def test_program_in_which_a_function_hangs_ends_with_its_worker(tmp_path):
    (tmp_path / "runs.py").write_text(
        "import pathlib, subprocess, sys\ndef vote(proposal):\n"
        "    with subprocess.Popen([sys.executable, '-c', 'import time; time.sleep(60)']) as child:\n"
        "        pathlib.Path('pid').write_text(str(child.pid))\n"
    )
    (tmp_path / "runs.toml").write_text('voter = { entry = "runs:vote", timeout_seconds = 1 }')
    with policy_evaluator(PolicySettings(PolicyKind.FILE, str(tmp_path / "runs.toml")), Path()) as evaluate:
        assert evaluate(incident()).is_lost
        wait_until(lambda: not is_running(int((tmp_path / "pid").read_text())), "the program has ended", seconds=10)


def test_policy_worker_with_timeout_while_waiting_charges_no_restart(tmp_path: Path) -> None:
    with policy_evaluator(voter(tmp_path, 1), Path()) as evaluate:
        evaluation = evaluate(incident(do="hang"))
    assert evaluation.is_lost
    assert evaluation.cpu_seconds < 0.05


# ----------------------------------------------------------------------------------------------- whose turn


class Slow(PolicyProcess):
    """A fake policy worker that approves inputs when released, and times out on inputs marked slow."""

    def __init__(self) -> None:
        self.name = "slow"
        self.asked: list[list[str]] = []
        self.go = asyncio.Semaphore(0)

    async def submit(self, incidents: Sequence[Any]) -> list[Outcome]:
        self.asked.append([str(item.evidence["name"]) for item in incidents])
        await self.go.acquire()
        evaluations_so_far: list[Outcome] = []
        for item in incidents:
            evaluations_so_far.append(Evaluation(Answer.ERROR if item.evidence.get("slow") else Answer.APPROVE))
            if item.evidence.get("slow"):
                break
        return evaluations_so_far


async def until(condition: object) -> None:
    while not condition():  # type: ignore[operator]
        await asyncio.sleep(0)


def test_policy_queue_flooded_by_one_proposer_still_serves_others() -> None:
    """Fifty proposals from one voter do not delay the evaluation of other voters' proposals."""

    async def scenario() -> None:
        process = Slow()
        answers: dict[str, Answer] = {}
        queue = PolicyQueue[str](
            [process], lambda key: key != "gone", lambda key, evaluation: answers.update({key: evaluation.answer})
        )
        queue.ask("first", incident("node-1", name="first"), "node-1")
        await until(lambda: process.asked)
        for number in range(50):
            queue.ask(str(number), incident("node-1", name=str(number), slow=True), "node-1")
        queue.ask("gone", incident("node-3", name="gone"), "node-3")
        queue.ask("honest", incident("node-2", name="honest"), "node-2")
        process.go.release()
        process.go.release()
        process.go.release()
        await until(lambda: "honest" in answers)
        assert answers["honest"] == Answer.APPROVE
        assert list(answers).index("honest") <= 2, "at most one of the others' was in between"
        assert "gone" not in answers
        queue.close()

    asyncio.run(asyncio.wait_for(scenario(), 60))


def test_policy_queue_answers_each_input_once_in_order() -> None:
    async def scenario() -> None:
        process = Slow()
        answers = []
        queue = PolicyQueue[str](
            [process], lambda _: True, lambda key, evaluation: answers.append((key, evaluation.answer))
        )
        for number in range(20):
            queue.ask(str(number), incident(name=str(number), slow=number % 5 == 0), "node-1")
            process.go.release()
        await until(lambda: len(answers) == 20)
        assert [key for key, _ in answers] == [str(number) for number in range(20)]
        assert [choice is Answer.ERROR for _, choice in answers] == [number % 5 == 0 for number in range(20)]

    asyncio.run(asyncio.wait_for(scenario(), 60))


def test_policy_that_loads_into_more_than_its_memory_is_rejected(tmp_path: Path) -> None:
    async def start() -> None:
        settings = function_policy(tmp_path, check="tests.support.policy.scripted_policy:check")
        process = PolicyProcess(settings, tmp_path, memory_bytes=16 * 2**20)
        await process.start()
        await process.end()

    with pytest.raises(PolicyError, match="memory_mib"):
        asyncio.run(start())
