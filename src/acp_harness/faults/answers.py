"""The check that no interface of the product repeats what a lying node says.

It runs after recovery, when the cluster is idle, so that the truth stands still. The truth is what an interface returns
while all nodes are honest. The nodes then lie in each style, and the interface must return the same.

The interfaces run in a child process, because a seeded bug is injected only into child processes.
"""

from __future__ import annotations

import asyncio
import sys
import time
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, Final

from msgspec import Struct, json

from acp_harness.faults.call_inputs import REJECTED_PREFIX, UNDECIDED_PREFIX
from acp_harness.faults.errors import InjectionError
from acp_harness.faults.interfaces import EXPIRY_MS, Interfaces, Probe, Result
from acp_harness.faults.kinds.node_faults import LieToClients
from acp_harness.faults.outcome import MAX_VIOLATIONS_SHOWN, CheckResult, Status
from acp_harness.faults.testbed.control import POLL_SECONDS, ControlDirectory
from acp_harness.lies import Style
from replication.api.client.read_rules import RULES
from replication.api.methods import CALLS
from replication.errors import NotFoundError
from replication.protocol.ledger.results import Reason

if TYPE_CHECKING:
    from acp_harness.faults.cluster_run import ClusterRun

NAME: Final = "verified-answers"
DESCRIPTION: Final = "No interface repeats a node's lie without saying that the result is unverified."

CALL_SECONDS: Final = 10.0
ATTEMPTS: Final = 3
"""How often a read is repeated if it gives no answer, misses the lying node, or if the truth changes meanwhile."""

_PREFIXES: Final = (REJECTED_PREFIX, UNDECIDED_PREFIX)
_FAULT_IDS: Final = {style: f"{NAME} {style}" for style in Style}
"""An ID for each style, because a node that misses a short pause keeps the fault that it has under an ID."""


class Task(Struct):
    """What the child process needs: the cluster directory, each lying node's control directory, and a time limit."""

    directory: str
    control_dirs: dict[str, str]
    seconds: float


class Findings(Struct):
    """What the child process has found. `counts` has the number of results that were true, unverified or refused."""

    violations: list[str] = []
    counts: dict[str, int] = {}
    proposals: list[str] = []


async def check_answers(run: ClusterRun) -> list[CheckResult]:
    """Return the result of the check, or no result if no fault of the run makes a node lie.

    Raises:
        InjectionError: The interfaces could not be tested.
    """
    cluster = run.cluster
    targets = [log.voters for log in run.plan.schedule if isinstance(log.fault, LieToClients) and log.voters]
    if not targets:
        return []
    voters = targets[-1]  # Nodes that lie at different times must not lie together.
    controls = {voter: cluster.nodes[voter].control_dir for voter in voters}
    paths = {voter: str(control.path) for voter, control in controls.items()}
    task = Task(str(cluster.directory), paths, CALL_SECONDS * cluster.slowdown)
    cluster.log_event(f"testing the client, the session and the commands against {', '.join(voters)}")
    pipe = asyncio.subprocess.PIPE
    child = await asyncio.create_subprocess_exec(
        sys.executable, "-P", "-m", __name__, json.encode(task), stdout=pipe, stderr=pipe, env=cluster.sidecar.env
    )
    try:
        output, errors = await child.communicate()
    finally:
        if child.returncode is None:
            child.kill()
            await child.wait()
    if child.returncode:
        raise InjectionError(f"the interfaces could not be tested: {errors.decode(errors='replace')[-2000:]}")
    findings = json.decode(output, type=Findings)
    cluster.commanded_proposals.update(findings.proposals)
    return [judge(findings, _effects(controls.values()))]


def _effects(controls: Iterable[ControlDirectory]) -> list[str]:
    return [text for control in controls for fault_id in _FAULT_IDS.values() for text in control.effects(fault_id)]


def _calls_without_lie(effects: list[str]) -> list[str]:
    lied_in = {text.rpartition(" ")[2] for text in effects}
    return [CALLS[request].method for request in RULES if CALLS[request].method not in lied_in]


def judge(findings: Findings, effects: list[str]) -> CheckResult:
    """Return the result of the check, given the effects that the lying nodes have reported."""
    lied_in = {text.rpartition(" ")[2] for text in effects}
    missing = _calls_without_lie(effects)
    detail = ", ".join(f"{count} {kind}" for kind, count in findings.counts.items())
    detail = f"results: {detail}; " + (
        f"no lie in {', '.join(missing)}" if missing else f"lies in {len(lied_in)} calls"
    )
    status = Status.FAILED if findings.violations else Status.NOT_RUN if missing else Status.PASSED
    return CheckResult(NAME, DESCRIPTION, status, detail, tuple(findings.violations[:MAX_VIOLATIONS_SHOWN]))


class _Examination:
    """The child process's side of the check."""

    def __init__(self, task: Task) -> None:
        self._controls = [ControlDirectory(Path(path)) for path in task.control_dirs.values()]
        self._interfaces = Interfaces(Path(task.directory), next(iter(task.control_dirs)), task.seconds)
        self._violations: list[str] = []
        self._counts = Counter[str]()

    def run(self) -> Findings:
        interfaces = self._interfaces
        with interfaces.open() as client:
            undecided = client.propose("quarantine", f"{UNDECIDED_PREFIX}0")
            decided = client.propose("terminate", f"{REJECTED_PREFIX}0", wait_for_decision=True, expiry_ms=EXPIRY_MS)
        reads, reads_of_node = interfaces.reads(decided, undecided), interfaces.reads_of_lying_node(decided)
        all_reads = reads | reads_of_node
        # To replay a read, it must run once more. The client's reads suffice, because the other interfaces use them.
        replayed = {name: probe for name, probe in all_reads.items() if name.startswith("Client.")}
        self._under(Style.REPLAY, replayed)  # The node remembers these answers, which the writes then outdate.
        for style in Style:
            writes = interfaces.writes(style)
            results = self._under(style, writes | interfaces.writes_of_lying_node(style, undecided))
            for name, result in results.items():
                self._check_write(f"{name} ({style})", result, may_fail=name not in writes)
        truth = {name: probe() for name, probe in all_reads.items()}

        def examine(style: Style, probes: Mapping[str, Probe]) -> None:
            for name, result in self._under(style, probes).items():
                self._check_read(name, probes[name], style, truth[name], result, may_refuse=name in reads_of_node)

        for style in Style:
            examine(style, replayed if style is Style.REPLAY else all_reads)
        for style in (Style.FALSIFY, Style.HIDE):
            with self._lying(style):
                interfaces.ask_for_own_word()
        # A client can have the answers of a quorum, and close, before its request has reached the lying node.
        for _ in range(ATTEMPTS):
            if _calls_without_lie(_effects(self._controls)):
                examine(Style.FALSIFY, all_reads)
        with interfaces.open() as client:
            made = [item.id for item in client.list_proposals() if item.target.startswith(_PREFIXES)]
        return Findings(self._violations, self._counts, made)

    @contextmanager
    def _lying(self, style: Style) -> Iterator[None]:
        for control in self._controls:
            control.arm(_FAULT_IDS[style], LieToClients(styles=(style,)))
        time.sleep(2 * POLL_SECONDS)  # A node rereads its faults only after this interval.
        try:
            yield
        finally:
            for control in self._controls:
                control.disarm(_FAULT_IDS[style])
            time.sleep(2 * POLL_SECONDS)

    def _under(self, style: Style, probes: Mapping[str, Probe]) -> dict[str, Result]:
        with self._lying(style):
            return {name: probe() for name, probe in probes.items()}

    def _check_read(
        self, name: str, probe: Probe, style: Style, truth: Result, result: Result, *, may_refuse: bool
    ) -> None:
        for _ in range(ATTEMPTS):
            if verdict := _acceptable(result, result.value == truth.value, may_refuse=may_refuse):
                self._counts[verdict] += 1
                return
            if (later := probe()) == truth and not result.refusal:
                break
            truth, result = later, self._under(style, {name: probe})[name]
        problem = f"gave no answer: {result.refusal}" if result.refusal else _difference(result.value, truth.value)
        self._violations.append(f"{name} ({style}) {problem}")

    def _check_write(self, name: str, result: Result, *, may_fail: bool) -> None:
        """Check that the proposal that a write has returned is in the audit log, with the same target and decision."""
        claimed = result.value
        problem = ""
        if claimed == Reason.UNKNOWN_PROPOSAL:
            problem = "did not find a proposal that exists"
        elif isinstance(claimed, dict):
            problem = self._contradiction(claimed)
        else:
            result = Result(refusal=result.refusal or str(claimed))
        if verdict := _acceptable(result, not problem, may_refuse=may_fail):
            self._counts[verdict] += 1
        else:
            self._violations.append(f"{name} {problem or 'failed: ' + result.refusal}")

    def _contradiction(self, claimed: dict[str, Any]) -> str:
        """Return how the audit log contradicts a proposal that a write has returned, or an empty string."""
        claim = f"returned {claimed['id']} on {claimed['target']} as {claimed['decision']}"
        with self._interfaces.open() as client:
            try:
                recorded = client.get_proposal(claimed["id"])
            except NotFoundError:
                return f"{claim}, but it is in no audit log"
        if claimed["target"] == recorded.target and claimed["decision"] in ("pending", recorded.decision):
            return ""
        return f"{claim}, but the audit log has {recorded.target} as {recorded.decision}"


def _acceptable(result: Result, is_true: bool, *, may_refuse: bool) -> str:
    """Return why a result is acceptable, or an empty string if it is not."""
    if result.refusal:
        return "refused" if may_refuse else ""
    return "unverified" if result.is_unverified else "true" if is_true else ""


def _difference(value: Any, truth: Any, path: str = "") -> str:
    """Describe the first place in which a result differs from the truth."""
    if isinstance(value, list) and isinstance(truth, list):
        value, truth = dict(enumerate(value)), dict(enumerate(truth))
    if isinstance(value, dict) and isinstance(truth, dict):
        for key in (*truth, *value):
            if value.get(key) != truth.get(key):
                return _difference(value.get(key), truth.get(key), f"{path}[{key!r}]")
    return f"returned {value!r:.120} instead of {truth!r:.120}{path and ' at ' + path}"


if __name__ == "__main__":
    print(json.encode(_Examination(json.decode(sys.argv[1], type=Task)).run()).decode())
