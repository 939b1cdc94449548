"""The scenario file format, the built-in scenarios and the fault schedule.

A scenario is a TOML file. Parsing is strict, so that a misspelled key cannot silently weaken a test.

    name = "kill-coordinator"
    group = "coordinator"
    description = "Kills the coordinator under load. Another node must take over."

    [workload]
    duration_seconds = 8

    [[faults]]
    kind = "kill"
    target = "coordinator"
    start_seconds = 2
    duration_seconds = 3

    [expect]
    view_changes = [1]

The built-in scenarios are package data in `acp_harness/scenarios`. `make_schedule` derives the order and times of all
faults from the seed before the cluster starts.
"""

from __future__ import annotations

import random
from collections.abc import Iterator, Sequence
from importlib.resources import files
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final, Union

import msgspec
from msgspec import Meta
from msgspec.structs import replace

from acp_harness.faults.errors import ScenarioError
from acp_harness.faults.kinds import (
    cluster_faults,
    executor_faults,
    membership_faults,
    network_faults,
    node_faults,
    process_faults,
    storage_faults,
)
from acp_harness.faults.kinds.fault import Fault, FaultObservations, Requirement
from acp_harness.faults.settings import (
    DAY,
    MAX_NODES,
    ClusterSettings,
    Expectations,
    Group,
    ScenarioTable,
    Seconds,
    WorkloadSettings,
)
from acp_harness.faults.testbed.cluster import voting_rules
from agent_consensus.errors import did_you_mean
from replication._util.files import read_file
from replication._util.toml import TomlError, parse_toml
from replication.errors import OperatorError
from replication.node.setup.config import TIMING_RANGES

MAX_BYTES: Final = 256 * 1024

FAULT_KINDS: Final[dict[str, type[Fault]]] = {
    str(kind.__struct_config__.tag): kind
    for module in (
        process_faults,
        network_faults,
        storage_faults,
        node_faults,
        cluster_faults,
        membership_faults,
        executor_faults,
    )
    for kind in vars(module).values()
    if isinstance(kind, type) and issubclass(kind, Fault) and not kind.__name__.endswith("Fault")
}
"""All fault classes, by their `kind` in scenario files."""

if TYPE_CHECKING:
    AnyFault = Fault
else:
    AnyFault = Union[tuple(FAULT_KINDS.values())]  # noqa: UP007  # The union is built at run time.


class RandomFaults(ScenarioTable, frozen=True):
    """Faults that the harness chooses and schedules at random, based on the seed.

    When the fault phase ends, some random faults may not have started yet. The harness skips such a fault if another
    fault of the same kind has already taken effect.
    """

    faults: Annotated[tuple[AnyFault, ...], Meta(min_length=1)]
    """The faults to choose from, as `[[random.faults]]` tables without `start_seconds`, `duration_seconds` or
    `permanent`.
    """
    interval_seconds: tuple[Seconds, Seconds] = (0.5, 2.0)
    """The range of the time between the starts of two random faults, as `[minimum, maximum]` in seconds."""
    duration_seconds: tuple[Seconds, Seconds] = (0.5, 2.0)
    """The range of each random fault's duration, as `[minimum, maximum]` in seconds."""
    start_seconds: Seconds = 1.0
    """The start of the first random fault, in seconds since the workload started."""
    max_concurrent: Annotated[int, Meta(ge=1, le=MAX_NODES)] = 1
    """The maximum number of random faults that are active at once. A fault is active until its nodes have recovered."""


class FaultScenario(ScenarioTable, frozen=True):
    """A fault scenario: a cluster, a workload, the faults to inject and the expected results."""

    name: Annotated[str, Meta(pattern=r"\A[a-z0-9]+(-[a-z0-9]+)*\Z")]
    """The scenario's name, in lowercase words joined by hyphens. In a scenario directory, it must match the file name.
    """
    group: Group
    """The category under which the scenario is listed."""
    description: Annotated[str, Meta(min_length=1)]
    """A description of the faults and the expected behavior. `acp-harness list` shows the first sentence."""
    cluster: ClusterSettings = ClusterSettings()
    """The cluster to start."""
    workload: WorkloadSettings = WorkloadSettings()
    """The client load."""
    faults: tuple[AnyFault, ...] = ()
    """The faults with fixed start times, as `[[faults]]` tables. A scenario needs at least one fixed or random fault.
    """
    random: RandomFaults | None = None
    """The faults with random start times."""
    expect: Expectations = Expectations()
    """The limits that the run must meet."""
    seed: Annotated[int, Meta(ge=0)] = 1
    """The seed for random faults, target selection and the workload. `--seed` overrides it."""

    @property
    def all_faults(self) -> tuple[Fault, ...]:
        """The scenario's fixed faults, followed by its candidates for random faults."""
        return self.faults + (self.random.faults if self.random else ())


# ------------------------------------------------------------------------------------------------------------- reading


def parse_scenario(text: str, origin: str) -> FaultScenario:
    """Parse and validate a scenario.

    Args:
        text: The TOML text.
        origin: The file name to use in error messages.

    Raises:
        ScenarioError: The text is not a valid scenario.
    """
    try:
        data: Any = parse_toml(text)
        _check_kinds(data)
        scenario = msgspec.convert(data, FaultScenario)
    except TomlError as error:
        raise ScenarioError(f"{origin} is not valid TOML: {error}") from error
    except (msgspec.ValidationError, ValueError) as error:
        raise ScenarioError(f"{origin}: {str(error).replace('`$.', '`')}") from error
    return _validate(replace(scenario, description=" ".join(scenario.description.split())), origin)


def _check_kinds(data: dict[str, Any]) -> None:
    """Raise ValueError with a spelling suggestion if a fixed fault has an unknown kind."""
    for item in data["faults"] if isinstance(data.get("faults"), list) else ():
        kind = item.get("kind") if isinstance(item, dict) else None
        if isinstance(kind, str) and kind not in FAULT_KINDS:
            raise ValueError(f"unknown fault kind {kind!r:.60}; {did_you_mean(kind, FAULT_KINDS)}")


def with_nodes(scenario: FaultScenario, nodes: int) -> FaultScenario:
    """Return a copy of the scenario with a different cluster size.

    Raises:
        ScenarioError: The size is out of range, or a fault targets a node that would not exist.
    """
    if not 1 <= nodes <= MAX_NODES:
        raise ScenarioError(f"Cannot run a scenario with {nodes} nodes. Choose 1 to {MAX_NODES}.")
    return _validate(replace(scenario, cluster=replace(scenario.cluster, nodes=nodes)), scenario.name)


def _validate(scenario: FaultScenario, origin: str) -> FaultScenario:
    """Return the scenario, or raise ScenarioError if its settings conflict with each other."""
    for problem in _problems(scenario):
        raise ScenarioError(f"{origin}: {problem}")
    return scenario


def _problems(scenario: FaultScenario) -> Iterator[str]:
    cluster = scenario.cluster
    seconds = scenario.workload.duration_seconds
    plan = scenario.random
    for name, value in cluster.timing.items():
        if name not in TIMING_RANGES:
            yield f"unknown key cluster.timing.{name}; {did_you_mean(name, TIMING_RANGES)}"
            continue
        low, high = TIMING_RANGES[name]
        if not low <= value <= high:
            yield f"cluster.timing.{name} = {value} is out of range; use a value from {low} to {high}"
    try:
        voting_rules(cluster)
    except ValueError as error:
        yield f"cluster.rules: {error}"
    if not scenario.all_faults:
        yield "the scenario has no faults; add a [[faults]] or [[random.faults]] table"
    for fault in scenario.all_faults:
        yield from (f"fault {fault.kind}: {problem}" for problem in _problems_of(fault, cluster))
        if fault.start_seconds + (fault.duration_seconds or 0.0) > seconds:
            yield f"fault {fault.kind} ends after workload.duration_seconds = {seconds:g}; lengthen the workload"
    if plan is not None:
        if plan.start_seconds >= seconds:
            yield "random.start_seconds must be less than workload.duration_seconds"
        if any(low > high or high > DAY or high == 0 for low, high in (plan.interval_seconds, plan.duration_seconds)):
            yield (
                "random.interval_seconds and random.duration_seconds must be [minimum, maximum] with a maximum above 0"
            )
        if any(fault.start_seconds or fault.duration_seconds or fault.permanent for fault in plan.faults):
            yield "random.faults are scheduled at random; remove start_seconds, duration_seconds and permanent"
    restores = [fault for fault in scenario.all_faults if isinstance(fault, cluster_faults.RestoreVoter)]
    losses = [fault for fault in scenario.all_faults if isinstance(fault, cluster_faults.LoseCluster)]
    if restores and (scenario.all_faults != (restores[0],) or plan or cluster.nodes > 1 or cluster.namespaces):
        yield "fault restore-voter must be the only fault, in [[faults]], with cluster.nodes = 1 and no namespaces"
    if losses and (len(losses) > 1 or losses[0] not in scenario.faults or cluster.namespaces):
        yield "fault lose-cluster can occur only once, in [[faults]], and not with cluster.namespaces"
    if cluster.executors and (losses or restores):
        yield "faults lose-cluster and restore-voter cannot be combined with cluster.executors"
    required = {fault.requires for fault in scenario.all_faults}
    if Requirement.NEW_NODES in required and (Requirement.PROXIES in required or cluster.namespaces or losses):
        yield "the voters cannot change in a scenario with TCP proxies, cluster.namespaces or lose-cluster"
    if plan is not None and any(fault.requires is Requirement.NEW_NODES for fault in plan.faults):
        yield "the voters can change only one at a time; move add-voters and replace-voters to [[faults]]"
    if scenario.expect.view_changes[0] > scenario.expect.view_changes[-1]:
        yield "expect.view_changes must be [minimum] or [minimum, maximum], but the minimum exceeds the maximum"


def _problems_of(fault: Fault, cluster: ClusterSettings) -> Iterator[str]:
    is_for_executors = fault.requires is Requirement.EXECUTORS
    if is_for_executors and not cluster.executors:
        yield "this fault kind requires executors; set cluster.executors = 2"
    for target in () if is_for_executors else fault.targets:
        if target not in SELECTORS and target not in cluster.voters:
            known = ", ".join(SELECTORS)
            yield f"unknown target {target!r:.60}; use node-1 to node-{cluster.nodes} or one of {known}"
    if not fault.targets:
        yield "target is empty; specify at least one node or selector"
    if fault.is_instantaneous and (fault.duration_seconds is not None or fault.permanent):
        yield "this fault kind is instantaneous; remove duration_seconds and permanent"
    if fault.permanent and fault.duration_seconds is not None:
        yield "permanent and duration_seconds are mutually exclusive; remove one of the two keys"
    if fault.until_view_change and fault.duration_seconds is None:
        yield "until_view_change requires duration_seconds, the minimum duration of the fault"
    if fault.requires is Requirement.NAMESPACES and not cluster.namespaces:
        yield "this fault kind requires network namespaces; set cluster.namespaces = true"
    if fault.requires is Requirement.PROXIES and cluster.namespaces:
        yield "this fault kind requires TCP proxies; remove cluster.namespaces = true"


# ------------------------------------------------------------------------------------------------------ scenario files


def read_scenario(path: Path) -> FaultScenario:
    """Read and validate a scenario file, raising ScenarioError if it is unreadable or invalid."""
    return parse_scenario(read_file(path, MAX_BYTES, ScenarioError).decode(), str(path))


def scenario_directory(directory: Path | None = None) -> Path:
    """Return `directory`, or the directory of the built-in scenarios if it is None.

    Raises:
        OperatorError: `directory` is not a directory.
    """
    if directory is None:
        return Path(str(files("acp_harness") / "scenarios"))
    if not directory.is_dir():
        raise OperatorError(f"{directory} is not a directory. Pass a directory of scenario files to --scenario-dir.")
    return directory


def load_scenarios(directory: Path) -> list[FaultScenario]:
    """Return all scenarios in a directory, sorted by group and name.

    Raises:
        ScenarioError: A file is invalid, or a scenario's name differs from its file name.
    """
    scenarios = []
    for path in sorted(directory.glob("*.[tT][oO][mM][lL]")):
        scenarios.append(read_scenario(path))
        if scenarios[-1].name != path.stem:
            raise ScenarioError(
                f"{path}: name {scenarios[-1].name!r} does not match the file name {path.stem!r}; make them equal"
            )
    order = list(Group)
    return sorted(scenarios, key=lambda scenario: (order.index(scenario.group), scenario.name))


def find_scenario(name_or_path: str, directory: Path | None = None) -> FaultScenario:
    """Return the scenario in the given file, or the scenario with the given name.

    Args:
        name_or_path: The path of a scenario file, or the name of a scenario.
        directory: The directory in which to look up names. Defaults to the built-in scenarios.

    Raises:
        OperatorError: The scenario does not exist or is invalid.
    """
    path = Path(name_or_path)
    if path.suffix.lower() == ".toml" or path.is_file():
        return read_scenario(path)
    known = {scenario.name: scenario for scenario in load_scenarios(scenario_directory(directory))}
    if name_or_path not in known:
        raise OperatorError(f"Unknown scenario {name_or_path!r:.80}; {did_you_mean(name_or_path, known)}")
    return known[name_or_path]


# --------------------------------------------------------------------------------------------------------- the schedule


class FaultLog(FaultObservations):
    """An entry of the fault schedule, which also records what happened when the fault was injected.

    Times are in milliseconds since the workload started.
    """

    number: int
    fault: AnyFault
    start_ms: int
    """The scheduled start."""
    end_ms: int | None = None
    """The scheduled end, or None if the fault is permanent or lasts until the end of the fault phase."""
    is_random: bool = False
    """Whether the fault was chosen at random, in which case it may target a node that is already down."""
    began_ms: float | None = None
    """The actual start, or None if the fault was not injected."""
    ended_ms: float | None = None
    """The actual end, or None if the fault was not healed."""
    problem: str = ""
    """The reason why the injection failed or was skipped. Empty if the injection succeeded."""

    @property
    def took_effect(self) -> bool:
        """Whether the fault was injected successfully and had an observable effect."""
        return bool(self.effects) and not self.problem

    def ends_before(self, other: FaultLog) -> bool:
        """Return whether this fault is scheduled to end before the other fault starts."""
        return self.number < other.number and self.end_ms is not None and self.end_ms <= other.start_ms


def make_schedule(scenario: FaultScenario, seed: int) -> tuple[FaultLog, ...]:
    """Return all faults of a run, ordered by start time.

    The same scenario and seed always give the same schedule. Targets such as `coordinator` are resolved at injection
    time.
    """
    entries = [_schedule_entry(fault, fault.start_seconds, fault.duration_seconds) for fault in scenario.faults]
    entries += _random_faults(scenario, random.Random(f"schedule {seed}"))
    entries.sort(key=lambda log: log.start_ms)
    return tuple(replace(log, number=number) for number, log in enumerate(entries, 1))


def _random_faults(scenario: FaultScenario, rng: random.Random) -> Iterator[FaultLog]:
    """Yield the scenario's random faults, with at most `max_concurrent` overlapping at any time."""
    settings = scenario.random
    if settings is None:
        return
    ends = [0.0] * settings.max_concurrent
    start = settings.start_seconds
    while True:
        slot = min(range(settings.max_concurrent), key=ends.__getitem__)
        start = max(start, ends[slot])
        duration = rng.uniform(*settings.duration_seconds)
        fault = rng.choice(settings.faults)
        if start + duration > scenario.workload.duration_seconds:
            return
        yield _schedule_entry(fault, start, duration, is_random=True)
        ends[slot] = start if fault.is_instantaneous else start + duration
        start += rng.uniform(*settings.interval_seconds)


def _schedule_entry(fault: Fault, start: float, duration: float | None, *, is_random: bool = False) -> FaultLog:
    end = start if fault.is_instantaneous else None if duration is None else start + duration
    return FaultLog(0, fault, round(1000 * start), None if end is None else round(1000 * end), is_random)


# ---------------------------------------------------------------------------------------------------- target selection

SELECTORS: Final = {
    "coordinator": "The current coordinator.",
    "next-coordinator": "The voter that becomes coordinator at the next view change.",
    "follower": "A random voter other than the coordinator.",
    "random": "A random voter.",
    "minority": "f random voters, where f = (n - 1) / 3, rounded down, is the number of tolerated faults (at least 1).",
    "minority-with-coordinator": "The coordinator and f - 1 other random voters.",
    "majority": "f + 1 random voters, which is one more than the cluster tolerates.",
    "all": "All voters.",
}
"""The selectors that a fault's `target` accepts in place of a voter ID, with their descriptions."""


def resolve_targets(
    targets: Sequence[str], voters: Sequence[str], coordinator: str, rng: random.Random
) -> tuple[str, ...]:
    """Return the voters that `targets` select, in cluster order and without duplicates."""
    others = [voter for voter in voters if voter != coordinator] or list(voters)
    faulty = max((len(voters) - 1) // 3, 1)
    selectors = {
        "coordinator": lambda: [coordinator],
        "next-coordinator": lambda: [voters[(voters.index(coordinator) + 1) % len(voters)]],
        "follower": lambda: [rng.choice(others)],
        "random": lambda: [rng.choice(voters)],
        "minority": lambda: rng.sample(voters, faulty),
        "minority-with-coordinator": lambda: [coordinator, *rng.sample(others, faulty - 1)],
        "majority": lambda: rng.sample(voters, min(faulty + 1, len(voters))),
        "all": lambda: list(voters),
    }
    chosen = {voter for target in targets for voter in (selectors[target]() if target in selectors else [target])}
    return tuple(voter for voter in voters if voter in chosen)
