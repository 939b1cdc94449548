"""One drill from beginning to end: make the cluster, load it, break it, heal it, and judge what is left.

RUN_DIR/
  run.json                    what is run: enough to run it again (`acp-harness replay`)
  history.jsonl               every operation of every client
  samples.jsonl               the nodes, a few times a second
  exports/                    every node's record
  inside/, logs/              what nodes said and what they printed
  result.json, report.html    the verdict
  cluster/                    the cluster's own files; only kept if asked for
"""

from __future__ import annotations

import asyncio
import os
import platform
import shutil
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Collection, Sequence
from dataclasses import replace
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, Final, Protocol

from acp_harness.bugs import find_bug
from acp_harness.faults.checks import ExportedRecord, Material, run_checks
from acp_harness.faults.cluster import ClusterUnderTest, Sample, running, sample
from acp_harness.faults.fault import NotPossibleError
from acp_harness.faults.injector import Imposer
from acp_harness.faults.namespaces import fresh_network_command, why_not
from acp_harness.faults.outcome import (
    RESULT_FILE,
    RunPlan,
    RunResult,
    Verdict,
    judge,
    read_file,
    read_result,
    write_file,
    write_lines,
)
from acp_harness.faults.scenario import FaultScenario, make_schedule
from acp_harness.faults.workload import Workload, decision_times
from replication import __version__
from replication.client import AsyncClient, RemoteError, ResponseError, merge, open_directory
from replication.errors import OperatorError
from replication.verify import VerificationError

RUN_FILE: Final = "run.json"
APART: Final = "ACP_DRILL_APART"
"""Set in the environment of a process that has a network of its own."""

TICK_SECONDS: Final = 0.1
SURVEY_SECONDS: Final = 3.0
EXPORT_SECONDS: Final = 60.0
CERTIFICATE_SECONDS: Final = 5.0
CERTIFICATES: Final = 12
"""How many decisions are proven at the end, spread over the record, each by another node."""


class Tell(Protocol):
    """Told how a run is going, for the approver who waits: what has happened, or, `passing`, how things are now."""

    def __call__(self, text: str, *, passing: bool = False) -> None: ...


def plan_run(scenario: FaultScenario, seed: int | None = None, bug: str = "") -> RunPlan:
    """Draw the schedule of a run; without a seed, that of the scenario."""
    chosen = scenario.seed if seed is None else seed
    return RunPlan(scenario, chosen, make_schedule(scenario, chosen), bug)


def write_plan(plan: RunPlan, directory: Path) -> None:
    directory.mkdir(parents=True, exist_ok=True)
    write_file(directory / RUN_FILE, plan)


def read_plan(directory: Path) -> RunPlan:
    """The plan of an earlier run. Raises OperatorError if the directory is not that of a run."""
    return read_file(directory / RUN_FILE, RunPlan, "the plan of a run", "an earlier run")


def result_of(plan: RunPlan, directory: Path, verdict: Verdict, reasons: Sequence[str], **more: Any) -> RunResult:
    """The result of a run, which is kept in its directory too."""
    result = RunResult(plan=plan, verdict=verdict, reasons=tuple(reasons), **more)
    write_file(directory / RESULT_FILE, result)
    return result


async def run_apart(plan: RunPlan, directory: Path, *, keep: bool = False) -> RunResult:
    """Have `acp-harness replay` run a plan in a process with a fresh network, for nodes with networks of their own. It says
    itself how it is going.

    Where the machine does not allow that, the result is NOT RUN, with the reason.
    """
    if reason := await asyncio.to_thread(why_not):
        write_plan(plan, directory)
        return result_of(plan, directory, Verdict.NOT_RUN, [reason])
    with TemporaryDirectory(prefix="acp-plan-") as asked:
        write_plan(plan, Path(asked))
        command = [*fresh_network_command(), sys.executable, "-P", "-m", "acp_harness", "replay", asked]
        command += ["--dir", str(directory), *(["--keep"] if keep else [])]
        child = await asyncio.create_subprocess_exec(
            *command, stdout=subprocess.DEVNULL, start_new_session=True, env={**os.environ, APART: "yes"}
        )
        try:
            code = await child.wait()
        finally:
            if child.returncode is None:
                child.terminate()
                await child.wait()
    if not (directory / RESULT_FILE).exists():
        raise OperatorError(f"The run in a network of its own ended with exit code {code}, and has no result.")
    return read_result(directory)


async def carry_out(plan: RunPlan, directory: Path, tell: Tell, *, keep: bool = False) -> RunResult:
    """Run a plan in `directory`, which must be new or empty, and return the result.

    With `keep`, the cluster's own files stay. Raises OperatorError when the cluster cannot be started.
    """
    began = time.monotonic()
    write_plan(plan, directory)
    found: dict[str, Any] = {}
    try:
        material, found["figures"] = await _perform(plan, directory, tell)
        tell("checking", passing=True)
        found["checks"] = tuple(await asyncio.to_thread(run_checks, material))
        verdict, reasons = judge(found["checks"], plan.schedule)
    except NotPossibleError as error:
        verdict, reasons = Verdict.NOT_RUN, [str(error)]
    finally:
        _tidy(directory, keep)
    return result_of(plan, directory, verdict, reasons, seconds=round(time.monotonic() - began, 3), **found)


async def _perform(plan: RunPlan, directory: Path, tell: Tell) -> tuple[Material, dict[str, Any]]:
    """All that happens while the cluster runs: what the checks are to judge, and the figures."""
    scenario = plan.scenario
    samples = list[Sample]()
    tell(f"starting {scenario.cluster.nodes} nodes", passing=True)
    async with running(scenario, directory, plan.seed, find_bug(plan.bug) if plan.bug else None) as site:
        site.say = lambda text: tell(f"  {site.now_ms() / 1000:7.2f} s  {text}")
        imposer = Imposer(plan.schedule, site, plan.seed, scenario.random.at_once if scenario.random else 1)
        workload = Workload(site.operator, scenario, plan.seed, site.now_ms)
        background = asyncio.gather(sample(site, samples), _watch(site, workload, imposer, tell))
        try:
            material = await _break(plan, site, workload, imposer, directory / "exports")
        finally:
            broken = background.done() and not background.cancelled()
            background.cancel()
            await asyncio.gather(background, workload.abandon(), imposer.close(), return_exceptions=True)
            write_lines(directory / "history.jsonl", workload.operations)
            write_lines(directory / "samples.jsonl", samples)
        if broken:
            background.result()  # raises what ended it
    return material, _figures(material, samples, site)


async def _break(
    plan: RunPlan, site: ClusterUnderTest, workload: Workload, imposer: Imposer, exports: Path
) -> Material:
    """Load the cluster, impose the faults, heal, wait for the recovery, and fetch everything."""
    bounds = plan.scenario.bounds.stretched(site.pace)
    workload.start()
    imposer.start()
    await asyncio.sleep(max(plan.scenario.workload.seconds - site.now_ms() / 1000, 0))
    await imposer.heal()
    healed_ms = site.now_ms()
    site.say("everything is healed")
    while site.now_ms() < healed_ms + bounds.recover_seconds * 1000:
        if len(decision_times(workload.operations, healed_ms)) >= bounds.decisions_after_healing:
            break
        await asyncio.sleep(TICK_SECONDS)
    await workload.stop()
    abandoned = imposer.hit(lambda fault: fault.permanent)
    expected = [voter for voter in site.voters if voter not in abandoned]
    is_settled = await wait_for_one_record(site.observer, expected, bounds.recover_seconds)
    ends = [(voter, ended) for voter, node in site.nodes.items() for ended in node.exits]
    return Material(
        genesis=site.genesis,
        operations=workload.operations,
        bounds=bounds,
        healed_ms=healed_ms,
        end_ms=site.now_ms() if is_settled else None,
        lags=site.lags,
        culprits=imposer.hit(lambda fault: fault.blames),
        robbed=imposer.hit(lambda fault: fault.robs),
        said={voter: node.inside.said for voter, node in site.nodes.items()},
        unexpected_ends=[f"{voter} ended by itself: {ended}" for voter, ended in ends if not ended.expected],
        unmet=[text for log in plan.schedule for text in log.unmet],
        **await _gather(site, expected, exports),
    )


async def _watch(site: ClusterUnderTest, workload: Workload, imposer: Imposer, tell: Tell) -> None:
    """Notice processes that end, and a machine that stands still, and say how things are."""
    while True:
        for node in site.nodes.values():
            node.notice_end()
        done = f"{site.now_ms() / 1000:.1f} s, {len(decision_times(workload.operations))} decisions"
        tell("; ".join([done, *imposer.active.values()]), passing=True)
        due_ms = site.now_ms() + TICK_SECONDS * 1000
        await asyncio.sleep(TICK_SECONDS)
        site.note_wait(due_ms)


def _tidy(directory: Path, keep: bool) -> None:
    """Keep the nodes' logs; remove the cluster's own files, keys and all, unless they are to be kept."""
    cluster = directory / "cluster"
    logs = directory / "logs"
    logs.mkdir(exist_ok=True)
    for log in cluster.glob("*/node.log"):
        shutil.copyfile(log, logs / f"{log.parent.name}.log")
    if not keep:
        shutil.rmtree(cluster, ignore_errors=True)


async def wait_for_one_record(client: AsyncClient, voters: Collection[str], seconds: float) -> bool:
    """Wait until all of `voters` answer and have one and the same record; False when the time is up."""
    give_up = time.monotonic() + seconds
    while True:
        answers = await client.survey(timeout_seconds=SURVEY_SECONDS)
        if set(voters) <= set(answers) and merge({voter: answers[voter] for voter in voters}).settled:
            return True
        if time.monotonic() > give_up:
            return False
        await asyncio.sleep(TICK_SECONDS)


async def _gather(site: ClusterUnderTest, voters: Collection[str], exports: Path) -> dict[str, Any]:
    """Fetch the export of each of `voters` and keep it as a file, and certificates of decisions from all over the
    record, each asked of another node.
    """
    records: dict[str, ExportedRecord] = {}
    missing: dict[str, str] = {}
    certificates: dict[tuple[str, str], str] = {}
    exports.mkdir(exist_ok=True)
    # Without a genesis file the client hands out what it gets: the checks are to judge it.
    async with AsyncClient(replace(open_directory(site.directory, "viewer"), genesis=None), rounds=2) as client:
        for voter in voters:
            try:
                lines = client.export_chain(node=voter, timeout_seconds=EXPORT_SECONDS)
                record = ExportedRecord(tuple([f"{line}\n".encode() async for line in lines]))
                await asyncio.to_thread((exports / f"{voter}.jsonl").write_bytes, b"".join(record.lines))
                record.headers  # noqa: B018  # it is read once here, to know that it can be
                records[voter] = record
            except (RemoteError, ResponseError, ValueError, VerificationError) as error:
                missing[voter] = f"{type(error).__name__}: {error}"
        decided = list(max(records.values(), key=lambda record: len(record.lines), default=ExportedRecord()).decisions)
        for index, name in enumerate(decided[:: max(len(decided) // CERTIFICATES, 1)]):
            node = sorted(records)[index % len(records)]
            try:
                answer = await client.certificate(name, node=node, timeout_seconds=CERTIFICATE_SECONDS * site.pace)
                certificates[name, node] = answer.text
            except (RemoteError, ResponseError) as error:
                missing[f"{node}, certificate of {name}"] = str(error)
    return {"records": records, "missing": missing, "certificates": certificates}


def _figures(material: Material, samples: Sequence[Sample], site: ClusterUnderTest) -> dict[str, Any]:
    latencies = sorted(item.latency_ms for item in material.answered("propose") if item.latency_ms is not None)
    times = decision_times(material.operations)
    healed_ms = material.healed_ms
    recovered = [time - healed_ms for time in times if time >= healed_ms]
    return {
        "operations": len(material.operations),
        "ends": Counter(item.outcome for item in material.operations),
        "decisions": len(times),
        "latency_p50_ms": _percentile(latencies, 0.50),
        "latency_p99_ms": _percentile(latencies, 0.99),
        "healed_ms": healed_ms,
        "first_decision_after_healing_ms": round(recovered[0]) if recovered else None,
        "one_record_after_healing_ms": None if material.end_ms is None else round(material.end_ms - healed_ms),
        "height": len(material.longest.headers) - 1,
        "view_changes": material.longest.count("coordinator"),
        "highest_view": max((sample.view or 0 for sample in samples), default=0),
        "memory_max_mib": round(max((sample.memory_kib or 0 for sample in samples), default=0) / 1024, 1),
        "statements_logged": sum(len(said or ()) for said in material.said.values()),
        "pace": round(site.pace, 2),
        "stood_still_ms": round(sum(end - begin for begin, end in site.lags)),
        "version": __version__,
        "python": platform.python_version(),
        "system": platform.platform(),
    }


def _percentile(ordered: Sequence[float], share: float) -> float | None:
    """The value at a share of an ordered list (nearest rank)."""
    return round(ordered[min(int(len(ordered) * share), len(ordered) - 1)], 3) if ordered else None
