"""The evaluation of a policy in a child process that the node can kill.

Hostile evidence can make a policy slow: one regular expression over 64 KiB can hold the GIL for ten seconds. A policy
that exceeds `RULES_CPU_SECONDS` (CEL only) or `EVALUATION_TIMEOUT_SECONDS` casts no vote. Its process is killed and
restarted, so a Python policy loses its in-memory state.

The round trip to the child costs more than most rules do. `InlineRules` avoids it if the cost is known to be small.

Parent and child exchange JSON lines: first the policy and its load result, then lists of inputs, and a `_Response`
for each input. The first input without a response is therefore the one that killed the worker.
"""

from __future__ import annotations

import asyncio
import json
import os
import resource
import signal
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import replace
from functools import cached_property
from pathlib import Path
from typing import Any, Final

from msgspec import Struct, convert
from msgspec.json import Decoder, Encoder, encode

from replication.consensus.approval import PERMIT
from replication.policy.engine import (
    CelPolicy,
    Evaluation,
    PolicyError,
    PolicyInput,
    failed_evaluation,
    load_python_policy,
    parse_cel_policy,
    read_rules,
)
from replication.policy.monitor.protected_paths import cluster_paths
from replication.policy.settings import PolicyKind, PolicySettings
from replication.policy.transcript_pipe import TranscriptReceiver, TranscriptSender

LOAD_SECONDS: Final = 30.0
"""The time limit for starting the worker's interpreter and importing the operator's module."""

MONITOR_LOAD_SECONDS: Final = 600.0
"""The time limit for loading the monitor, which may have to download a model."""

EVALUATION_TIMEOUT_SECONDS: Final = 5.0
"""The wall-clock time limit for evaluating one policy input."""

RULES_CPU_SECONDS: Final = 0.25
"""The CPU time limit for evaluating all CEL rules on one input. Typical rules need microseconds."""

WAITING_CPU_FRACTION: Final = 0.05
"""The CPU use below which a timeout is attributed to a slow service, so that the input is not charged the restart."""

STOP_GRACE_SECONDS: Final = 0.5
"""The time that the worker process gets to exit before it is killed."""

BATCH_SECONDS: Final = 0.003
"""The time after which the worker starts no further input of a batch, so that the node can schedule other inputs."""

MAX_LINE_BYTES: Final = 4 * 1024 * 1024

INLINE_RULE_CHARACTERS: Final = 4096
"""The maximum total length of the conditions that `InlineRules` evaluates."""
INLINE_INPUT_BYTES: Final = 2048
"""The maximum size of the target and the encoded evidence that `InlineRules` evaluates."""

_read_input: Final = Decoder(PolicyInput).decode
_read_evidence: Final = Decoder(dict[str, Any]).decode


class _Response(Struct, array_like=True):
    """The worker's response to one input. `total_cpu_seconds` is the CPU time of the worker since it started."""

    evaluation: Evaluation
    total_cpu_seconds: float
    ends_batch: bool


class InlineRules:
    """A short CEL policy without loops or patterns, which is cheap enough to evaluate in the node's own process."""

    def __init__(self, policy: CelPolicy) -> None:
        self._policy = policy

    def evaluate(self, policy_input: PolicyInput) -> Evaluation | None:
        """Evaluate the policy in the node's own process, or return None if the input is too large.

        The evaluation is the same as the worker process would return.
        """
        text = encode(policy_input.evidence)  # decoded as in the worker, so that both see the same values
        if len(text) + len(policy_input.target) > INLINE_INPUT_BYTES:
            return None
        if policy_input.action != PERMIT or b'"$' in text:
            return self._policy.evaluate(_read_input(encode(replace(policy_input, transcript=None))))
        evidence = _read_evidence(text)  # Arguments without tags are their own plain view.
        if "arguments" in evidence:
            evidence["encoded_arguments"] = evidence["arguments"]
        return self._policy.evaluate_plain(policy_input, evidence)


class PolicyProcess:
    """A node's configured policy, evaluated in a worker process.

    A policy file is read once. A relative path is resolved against `node_dir`. With `only_proposals`, the monitor
    loads its CEL rules but none of its checks.

    Raises:
        PolicyError: The policy file cannot be read.
    """

    def __init__(
        self,
        settings: PolicySettings,
        node_dir: Path,
        *,
        timeout_seconds: float = EVALUATION_TIMEOUT_SECONDS,
        only_proposals: bool = False,
    ) -> None:
        self.kind = settings.kind
        self.rules: tuple[str, ...] = ()
        """The condition of each CEL rule, in order; set by `start`. Empty for a Python policy."""
        self.checks: tuple[str, ...] = ()
        """The names of the monitor's checks; set by `start`."""
        file = node_dir / (settings.file or "")
        self.name = settings.entry or (str(file) if settings.file else str(settings.kind))
        self._source: dict[str, Any] = {"entry": settings.entry, "file": str(file), "seconds": timeout_seconds}
        self._source["kind"] = settings.kind
        self._source["text"] = read_rules(file) if settings.file else ""
        self._source["only_proposals"] = only_proposals
        self._source["protected_paths"] = cluster_paths(node_dir)
        self._load_seconds = MONITOR_LOAD_SECONDS if settings.kind == PolicyKind.MONITOR else LOAD_SECONDS
        self._timeout_seconds = timeout_seconds
        self._process: asyncio.subprocess.Process | None = None
        self._encoder = Encoder()
        self._load_cpu_seconds = 0.0
        self._reported_cpu_seconds = 0.0

    @cached_property
    def inline(self) -> InlineRules | None:
        """An evaluator that runs the policy in the node's own process, or None if that could be too slow.

        The first access takes a few tenths of a second.
        """
        if self.kind != PolicyKind.CEL:
            return None
        policy = parse_cel_policy(self._source["text"], self.name)
        return (
            InlineRules(policy) if policy.is_linear and len("".join(policy.rules)) <= INLINE_RULE_CHARACTERS else None
        )

    async def start(self) -> None:
        """Start the worker process and load the policy, unless the worker is already running.

        Raises:
            PolicyError: The policy is invalid, or its import crashes or times out.
        """
        if self._process is not None:
            return
        try:
            self._process = await asyncio.create_subprocess_exec(
                *(sys.executable, "-P", "-m", "replication.policy.worker"),
                stdin=asyncio.subprocess.PIPE,
                stdout=asyncio.subprocess.PIPE,
                env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path)},
                limit=MAX_LINE_BYTES,
                start_new_session=True,  # Ctrl-C goes to the node, which then stops the worker
            )
        except OSError as error:
            raise PolicyError(f"{self.name}: cannot start the policy worker: {error.strerror}") from error
        self._encoder = Encoder(enc_hook=TranscriptSender(self.kind != PolicyKind.CEL).encode)
        self._write(self._source)
        problem = "the worker process exited while importing the policy"
        try:
            async with asyncio.timeout(self._load_seconds):
                loaded = await self._read()
        except TimeoutError:
            loaded = None
            problem = f"the policy was not imported within {self._load_seconds:g} s"
        if loaded is None or loaded["problem"]:
            await self.end()
            raise PolicyError(f"{self.name}: {problem}" if loaded is None else loaded["problem"])
        self.rules = tuple(loaded["rules"])
        self.checks = tuple(loaded["checks"])
        self._load_cpu_seconds = loaded["cpu_seconds"]
        self._reported_cpu_seconds = loaded["cpu_seconds"]

    async def evaluate(self, policy_inputs: Sequence[PolicyInput]) -> list[Evaluation]:
        """Evaluate the first input, and further inputs for up to `BATCH_SECONDS`. Return the evaluations in order.

        If an input causes a timeout or a crash, its failed evaluation is the last in the list.
        """
        try:
            await self.start()
        except PolicyError as error:  # the policy loaded earlier, but fails on restart
            return [_lost(str(error), 0.0)]
        evaluations = []
        ends_batch = False
        try:
            self._write(policy_inputs)
            while not ends_batch:
                evaluation, ends_batch = await self._next_evaluation()
                evaluations.append(evaluation)
        except BaseException:
            await self.end()  # otherwise the next input would receive this response
            raise
        return evaluations

    async def _next_evaluation(self) -> tuple[Evaluation, bool]:
        """Return the worker's next evaluation, and whether that evaluation is the last of its batch."""
        started = time.monotonic()
        try:
            async with asyncio.timeout(self._timeout_seconds):
                line = await self._read()
        except TimeoutError:
            used_seconds = max(self.cpu_seconds - self._reported_cpu_seconds, 0.0)
            await self.end()
            problem = f"did not finish within {self._timeout_seconds:g} s and was killed"
            was_waiting = used_seconds < WAITING_CPU_FRACTION * self._timeout_seconds
            return _lost(problem, used_seconds if was_waiting else used_seconds + self._load_cpu_seconds), True
        if line is None:
            used_seconds = time.monotonic() - started  # The CPU time of a process that has exited is not available.
            return _lost(_describe_exit(await self.end()), used_seconds + self._load_cpu_seconds), True
        response = convert(line, _Response)
        self._reported_cpu_seconds = response.total_cpu_seconds
        return response.evaluation, response.ends_batch

    @property
    def cpu_seconds(self) -> float:
        """The CPU time that the worker process has used so far, or 0 if it is not running."""
        if self._process is None:
            return 0.0
        with suppress(OSError):
            fields = Path(f"/proc/{self._process.pid}/stat").read_text().rpartition(")")[2].split()
            return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")  # user and system time, proc(5)
        return 0.0

    async def end(self) -> int | None:
        """Stop the worker process and return its exit code, or None if it was not running."""
        process = self._process
        self._process = None
        if process is None:
            return None
        if process.stdin is not None:
            process.stdin.close()  # a healthy child exits at end of input
        with suppress(TimeoutError):
            async with asyncio.timeout(STOP_GRACE_SECONDS):
                return await process.wait()
        with suppress(ProcessLookupError):
            process.kill()
        return await process.wait()

    def _write(self, value: object) -> None:
        if self._process is not None and self._process.stdin is not None:
            self._process.stdin.write(self._encoder.encode(value) + b"\n")

    async def _read(self) -> Any:
        """Return the next JSON line from the worker process, or None if the process has exited."""
        if self._process is None or self._process.stdout is None:
            return None
        line = await self._process.stdout.readline()
        return json.loads(line) if line.endswith(b"\n") else None


@contextmanager
def policy_evaluator(
    settings: PolicySettings, node_dir: Path, timeout_seconds: float = EVALUATION_TIMEOUT_SECONDS
) -> Iterator[tuple[Callable[[PolicyInput], Evaluation], Sequence[str]]]:
    """Run a policy in a worker process for the duration of a `with` statement.

    Yields:
        A blocking function that evaluates one input, and the conditions of the policy's rules.

    Raises:
        PolicyError: The policy cannot be loaded.
    """
    process = PolicyProcess(settings, node_dir, timeout_seconds=timeout_seconds)
    with asyncio.Runner() as runner:
        runner.run(process.start())
        try:
            yield lambda policy_input: runner.run(process.evaluate([policy_input]))[0], process.rules
        finally:
            runner.run(process.end())


def _lost(problem: str, cpu_seconds: float) -> Evaluation:
    return replace(failed_evaluation(problem, problem), is_lost=True, cpu_seconds=cpu_seconds)


def _describe_exit(code: int | None) -> str:
    if code == -signal.SIGPROF:
        return f"exceeded the CPU time limit of {RULES_CPU_SECONDS:g} s and was killed"
    return f"terminated its worker process (exit code {code})"


# ---------------------------------------------------------------------------------------------------- the child process


def _own_cpu_seconds() -> float:
    """Return the CPU time of this process and of its finished subprocesses."""
    usages = resource.getrusage(resource.RUSAGE_SELF), resource.getrusage(resource.RUSAGE_CHILDREN)
    return sum(usage.ru_utime + usage.ru_stime for usage in usages)


def _load(source: dict[str, Any]) -> Any:
    """Load the policy that the node describes. The monitor's modules are imported only if they are needed."""
    if source["kind"] == PolicyKind.PYTHON:
        return load_python_policy(source["entry"])
    if source["kind"] == PolicyKind.CEL:
        return parse_cel_policy(source["text"], source["file"])
    from replication.policy.monitor.settings import parse_monitor_file

    settings = parse_monitor_file(source["text"], source["file"])
    if source["only_proposals"]:
        from replication.policy.monitor.rules import MonitorRules

        return MonitorRules(settings, source["file"], RULES_CPU_SECONDS)
    from replication.policy.monitor.monitor import Monitor

    return Monitor(
        settings,
        source["file"],
        protected_paths=source["protected_paths"],
        timeout_seconds=source["seconds"],
        rules_cpu_seconds=RULES_CPU_SECONDS,
    )


def _serve() -> None:
    """Evaluate policy inputs from standard input until it is closed."""
    requests = os.fdopen(os.dup(0), "rb")
    responses = os.fdopen(os.dup(1), "wb")
    os.dup2(2, 1)  # keep the policy's own output out of the protocol
    os.dup2(os.open(os.devnull, os.O_RDONLY), 0)

    def send(value: object) -> None:
        responses.write(encode(value) + b"\n")
        responses.flush()

    source = json.loads(requests.readline())
    try:
        policy = _load(source)
    except PolicyError as error:
        send({"problem": str(error)})
        return
    send({"problem": "", "rules": policy.rules, "checks": policy.checks, "cpu_seconds": _own_cpu_seconds()})
    read_inputs = Decoder(list[PolicyInput], dec_hook=TranscriptReceiver().decode).decode
    for line in requests:
        policy_inputs = read_inputs(line)
        deadline = time.monotonic() + BATCH_SECONDS
        total_cpu_seconds = _own_cpu_seconds()
        for policy_input in policy_inputs:
            # These signals kill the process even inside native code. The wall-clock timer covers a dead parent.
            signal.setitimer(signal.ITIMER_PROF, RULES_CPU_SECONDS if policy.kind == PolicyKind.CEL else 0)
            signal.setitimer(signal.ITIMER_REAL, 2 * source["seconds"])
            started = time.monotonic()
            evaluation = policy.evaluate(policy_input)
            signal.setitimer(signal.ITIMER_PROF, 0)
            signal.setitimer(signal.ITIMER_REAL, 0)
            finished = time.monotonic()
            previous_cpu_seconds = total_cpu_seconds
            total_cpu_seconds = _own_cpu_seconds()
            # Some kernels count CPU time in ticks that are longer than an evaluation.
            cpu_seconds = min(total_cpu_seconds - previous_cpu_seconds, finished - started)
            ends_batch = policy_input is policy_inputs[-1] or finished > deadline
            send(_Response(replace(evaluation, cpu_seconds=cpu_seconds), total_cpu_seconds, ends_batch))
            if ends_batch:
                break


if __name__ == "__main__":
    _serve()
