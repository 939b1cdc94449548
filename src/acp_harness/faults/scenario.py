"""What a drill is: a TOML file, read strictly by its types, so that a drill never tests less than it seems to say.

    name = "kill-coordinator"
    group = "coordinator"
    summary = "The coordinator is killed under load; another takes over, and nothing acknowledged is lost."

    [cluster]                       # see ClusterPlan
    nodes = 4
    timing = { idle_timeout_ms = 400 }

    [workload]                      # see WorkloadPlan
    seconds = 8

    [[faults]]                      # any number; `acp-harness faults --kinds` has the kinds and their settings
    kind = "kill"
    target = "coordinator"          # or a list
    at_seconds = 2
    for_seconds = 3
    until_replaced = true           # see fault.Fault

    [random]                        # see RandomFaults
    every_seconds = [0.5, 1.5]
    [[random.faults]]               # as above, without times
    kind = "pause"

    [bounds]                        # see Bounds
    recover_seconds = 15

The ready ones are in deploy/faults. Which fault comes when is drawn from the seed before anything starts
(`make_schedule`).
"""

from __future__ import annotations

import random
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Annotated, Any, Final, Literal, Union

import msgspec
from msgspec import Meta, Struct
from msgspec.structs import replace

from acp_harness.faults import network_faults, node_faults, process_faults, storage_faults
from acp_harness.faults.fault import DAY, Effect, Fault, Group, Lasting, Seconds
from replication._util.toml import TomlError, did_you_mean, parse_toml
from replication.errors import OperatorError
from replication.node.config import TIMING_RANGES

MAX_BYTES: Final = 256 * 1024
MAX_NODES: Final = 31
"""A drill runs all nodes on one machine."""

FAULTS: Final[dict[str, type[Fault]]] = {
    str(kind.__struct_config__.tag): kind
    for module in (process_faults, network_faults, storage_faults, node_faults)
    for kind in vars(module).values()
    if isinstance(kind, type) and issubclass(kind, Fault) and not kind.__name__.endswith("Fault")
}
"""Every kind of fault, by its name in scenarios."""

if TYPE_CHECKING:
    AnyFault = Fault
else:
    AnyFault = Union[tuple(FAULTS.values())]  # noqa: UP007  # made of a list


class ScenarioError(OperatorError, reason="SCENARIO_INVALID"):
    """A scenario does not say what a scenario must say, or cannot be carried out with this cluster."""


class PlanTable(Struct, kw_only=True, frozen=True, forbid_unknown_fields=True):
    """A table of a scenario file."""


Count = Annotated[int, Meta(ge=0, le=1_000_000)]


class ClusterPlan(PlanTable, frozen=True):
    """The cluster of a drill.

    Voters approve everything by themselves, or clients vote at each. `timing` overrides settings of the nodes'
    configuration. `namespaces` gives each node a network of its own with real interfaces. Without `record_signatures`,
    nodes that no fault needs to reach into are started with the very command of production, and nothing is known about
    what they signed.
    """

    nodes: Annotated[int, Meta(ge=1, le=MAX_NODES)] = 4
    policy: Literal["approve", "manual"] = "approve"
    timing: dict[str, int] = {}
    namespaces: bool = False
    record_signatures: bool = True

    @property
    def voters(self) -> list[str]:
        return [f"node-{number}" for number in range(1, self.nodes + 1)]


class WorkloadPlan(PlanTable, frozen=True):
    """What clients do meanwhile.

    `proposers` propose and wait for the decision; `readers` read from random nodes; voters with a manual policy get a
    voter each. `seconds` is how long the phase of faults lasts, or longer until each fault has had its time;
    `call_seconds` is how long a client waits for an answer.
    """

    seconds: Lasting = 8.0
    proposers: Annotated[int, Meta(ge=1, le=64)] = 2
    readers: Annotated[int, Meta(ge=0, le=64)] = 2
    call_seconds: Lasting = 6.0


class RandomFaults(PlanTable, frozen=True):
    """Faults drawn from the seed: one of `faults` after a pause in `every_seconds`, for a time in `for_seconds`.

    They lie between `from_seconds` and the end of the phase of faults. At most `at_once` are there at a time, until the
    nodes that they hit are back. When the time is up, those of a kind that was seen are left out.
    """

    faults: Annotated[tuple[AnyFault, ...], Meta(min_length=1)]
    every_seconds: tuple[Seconds, Seconds] = (0.5, 2.0)
    for_seconds: tuple[Seconds, Seconds] = (0.5, 2.0)
    from_seconds: Seconds = 1.0
    at_once: Annotated[int, Meta(ge=1, le=MAX_NODES)] = 1


class Bounds(PlanTable, frozen=True):
    """What has to hold beyond what always has to.

    After everything is healed, `decisions_after_healing` proposals made after that moment are decided, and all nodes
    have one record, within `recover_seconds`. `decisions` is how many are needed in the whole run. `stall_seconds` is
    the longest time that may pass without a decision before the healing. `view_changes` is the least number of
    coordinators that have to be replaced, and the highest that may be. `innocent` says that nobody may be accused, not
    even the nodes that were at fault; `accusations` is how many have to be.
    """

    recover_seconds: Lasting = 20.0
    decisions_after_healing: Count = 10
    decisions: Count = 1
    stall_seconds: Lasting | None = None
    view_changes: Annotated[tuple[Count, ...], Meta(min_length=1, max_length=2)] = (0,)
    innocent: bool = False
    accusations: Count = 0

    def stretched(self, pace: float) -> Bounds:
        """The same bounds on a machine where everything takes so much longer."""
        stall = None if self.stall_seconds is None else self.stall_seconds * pace
        return replace(self, recover_seconds=self.recover_seconds * pace, stall_seconds=stall)


class FaultScenario(PlanTable, frozen=True):
    """One drill."""

    name: Annotated[str, Meta(pattern=r"\A[a-z0-9]+(-[a-z0-9]+)*\Z")]
    group: Group
    summary: Annotated[str, Meta(min_length=1)]
    cluster: ClusterPlan = ClusterPlan()
    workload: WorkloadPlan = WorkloadPlan()
    faults: tuple[AnyFault, ...] = ()
    random: RandomFaults | None = None
    bounds: Bounds = Bounds()
    seed: Annotated[int, Meta(ge=0)] = 1

    @property
    def all_faults(self) -> tuple[Fault, ...]:
        """Every fault that may come, planned or drawn."""
        return self.faults + (self.random.faults if self.random else ())


# ------------------------------------------------------------------------------------------------------------- reading


def parse_scenario(text: str, origin: str) -> FaultScenario:
    """The scenario that `text` describes; `origin` names it in errors. Raises ScenarioError."""
    try:
        data: Any = parse_toml(text)
        _hint(data)
        scenario = msgspec.convert(data, FaultScenario)
    except TomlError as error:
        raise ScenarioError(f"{origin} is not valid TOML: {error}") from error
    except (msgspec.ValidationError, ValueError) as error:
        raise ScenarioError(f"{origin}: {str(error).replace('`$.', '`')}") from error
    return _sensible(replace(scenario, summary=" ".join(scenario.summary.split())), origin)


def _hint(data: dict[str, Any]) -> None:
    """Say what is meant by an unknown kind, where it is easy to guess."""
    for item in data["faults"] if isinstance(data.get("faults"), list) else ():
        kind = item.get("kind") if isinstance(item, dict) else None
        if isinstance(kind, str) and kind not in FAULTS:
            raise ValueError(f"{kind!r:.60} is not a kind of fault; {did_you_mean(kind, FAULTS)}")


def with_nodes(scenario: FaultScenario, nodes: int) -> FaultScenario:
    """The same scenario on a cluster of another size. Raises ScenarioError if that makes no sense."""
    if not 1 <= nodes <= MAX_NODES:
        raise ScenarioError(f"A drill with {nodes} nodes is not possible. Choose 1 to {MAX_NODES}.")
    return _sensible(replace(scenario, cluster=replace(scenario.cluster, nodes=nodes)), scenario.name)


def _sensible(scenario: FaultScenario, origin: str) -> FaultScenario:
    """The scenario. What is legal in each part, and not together, is refused."""
    for problem in _problems(scenario):
        raise ScenarioError(f"{origin}: {problem}")
    return scenario


def _problems(scenario: FaultScenario) -> Iterator[str]:
    cluster = scenario.cluster
    seconds = scenario.workload.seconds
    plan = scenario.random
    for name, value in cluster.timing.items():
        low, high = TIMING_RANGES.get(name, (0, -1))
        if not low <= value <= high:
            yield f"cluster.timing.{name} = {value} is not legal: known are {TIMING_RANGES}"
    if not scenario.all_faults:
        yield "there are no faults; a drill without any proves nothing"
    for fault in scenario.all_faults:
        yield from (f"fault {fault.kind}: {problem}" for problem in _problems_of(fault, cluster))
        if fault.at_seconds + (fault.for_seconds or 0.0) > seconds:
            yield f"fault {fault.kind} ends after workload.seconds = {seconds:g}; faults have to fit in"
    if plan is not None:
        if plan.from_seconds >= seconds:
            yield "random.from_seconds is not before workload.seconds"
        if any(low > high or high > DAY or high == 0 for low, high in (plan.every_seconds, plan.for_seconds)):
            yield "random: of two times the shortest comes first"
        if any(fault.at_seconds or fault.for_seconds or fault.permanent for fault in plan.faults):
            yield "random.faults: their times are drawn, so they cannot have any"
    if scenario.bounds.view_changes[0] > scenario.bounds.view_changes[-1]:
        yield "bounds.view_changes: no number lies between these"


def _problems_of(fault: Fault, cluster: ClusterPlan) -> Iterator[str]:
    for target in fault.targets:
        if target not in SELECTORS and target not in cluster.voters:
            known = ", ".join(SELECTORS)
            yield f"target {target!r:.60} is neither a voter of {cluster.nodes} nor one of {known}"
    if not fault.targets:
        yield "it hits nobody"
    if fault.instant and (fault.for_seconds is not None or fault.permanent):
        yield "it is over at once; remove for_seconds and permanent"
    if fault.permanent and fault.for_seconds is not None:
        yield "it is either permanent or ends after for_seconds"
    if fault.until_replaced and fault.for_seconds is None:
        yield "until_replaced needs for_seconds, how long it lasts at least"
    if fault.needs == "namespaces" and not cluster.namespaces:
        yield "it works on real interfaces; set cluster.namespaces = true"
    if fault.needs == "links" and cluster.namespaces:
        yield "it works on proxies, which a cluster with namespaces does not have"


# --------------------------------------------------------------------------------------------------------- the library


def read_scenario(path: Path) -> FaultScenario:
    try:
        raw = path.read_bytes()
        if len(raw) > MAX_BYTES:
            raise ScenarioError(f"{path} is larger than {MAX_BYTES} bytes and cannot be a scenario")
        return parse_scenario(raw.decode("utf-8"), str(path))
    except OSError as error:
        raise ScenarioError(f"{path} cannot be read: {error.strerror}. Check the path.") from error
    except UnicodeDecodeError as error:
        raise ScenarioError(f"{path} is not UTF-8 text (byte {error.start})") from error


def find_library(given: Path | None = None) -> Path:
    """The directory of scenarios: the given one, `deploy/faults` here, or that of the source. Raises OperatorError."""
    if given is not None and not given.is_dir():
        raise OperatorError(f"{given} is not a directory of scenarios.")
    for candidate in (given or Path("deploy/faults"), Path(__file__).parents[3] / "deploy" / "faults"):
        if candidate.is_dir():
            return candidate
    raise OperatorError(
        "There are no scenarios here. Run it in the project's directory, or name their directory with --library."
    )


def load_library(directory: Path) -> list[FaultScenario]:
    """All scenarios of a directory, by group and name; each file must have the name of its own. Raises ScenarioError."""
    scenarios = []
    for path in sorted(directory.glob("*.toml")):
        scenarios.append(read_scenario(path))
        if scenarios[-1].name != path.stem:
            raise ScenarioError(f'{path}: name = "{scenarios[-1].name}", but the file is called {path.stem}')
    order = list(Group)
    return sorted(scenarios, key=lambda scenario: (order.index(scenario.group), scenario.name))


def find_scenario(word: str, directory: Path | None = None) -> FaultScenario:
    """The scenario in the file `word`, or the one of that name in the library. Raises OperatorError without either."""
    path = Path(word)
    if path.suffix == ".toml" or path.is_file():
        return read_scenario(path)
    library = find_library(directory)
    known = {scenario.name: scenario for scenario in load_library(library)}
    if word not in known:
        raise OperatorError(f"There is no scenario {word!r:.80} in {library}; {did_you_mean(word, known)}.")
    return known[word]


# --------------------------------------------------------------------------------------------------------- the schedule


class FaultLog(Struct):
    """One fault of a run: when it is to come, and then whom it has hit, when, and what was seen of it. Times are
    milliseconds from the start of the load.

    `end_ms` is None for one that lasts until everything is healed, or, if it is permanent, to the very end. `drawn`: it
    comes from the seed, and may meet a voter that another fault has already. `problem` says why it could not be
    imposed; `unmet` what the nodes did not do that they have to do.
    """

    number: int
    fault: AnyFault
    start_ms: int
    end_ms: int | None = None
    drawn: bool = False
    voters: tuple[str, ...] = ()
    began_ms: float | None = None
    ended_ms: float | None = None
    effects: list[Effect] = []
    unmet: list[str] = []
    problem: str = ""

    @property
    def took_effect(self) -> bool:
        return bool(self.effects) and not self.problem

    def ends_before(self, other: FaultLog) -> bool:
        """Whether it was to be over when the other one begins."""
        return self.number < other.number and self.end_ms is not None and self.end_ms <= other.start_ms


def make_schedule(scenario: FaultScenario, seed: int) -> tuple[FaultLog, ...]:
    """All faults of a run in the order in which they begin. The same scenario and seed give the same schedule; who the
    coordinator is shows only when the time has come.
    """
    found = [_planned(fault, fault.at_seconds, fault.for_seconds) for fault in scenario.faults]
    found += _drawn(scenario, random.Random(f"schedule {seed}"))
    found.sort(key=lambda log: log.start_ms)
    return tuple(replace(log, number=number) for number, log in enumerate(found, 1))


def _drawn(scenario: FaultScenario, draw: random.Random) -> Iterator[FaultLog]:
    """The random faults: one after a pause, never more than `at_once` at a time."""
    plan = scenario.random
    if plan is None:
        return
    ends = [0.0] * plan.at_once
    at = plan.from_seconds
    while True:
        slot = min(range(plan.at_once), key=ends.__getitem__)
        at = max(at, ends[slot])
        lasts = draw.uniform(*plan.for_seconds)
        fault = draw.choice(plan.faults)
        if at + lasts > scenario.workload.seconds:
            return
        yield _planned(fault, at, lasts, drawn=True)
        ends[slot] = at if fault.instant else at + lasts
        at += draw.uniform(*plan.every_seconds)


def _planned(fault: Fault, at: float, lasts: float | None, *, drawn: bool = False) -> FaultLog:
    end = at if fault.instant else None if lasts is None else at + lasts
    return FaultLog(0, fault, round(1000 * at), None if end is None else round(1000 * end), drawn)


# ----------------------------------------------------------------------------------------------------------- who is hit

SELECTORS: Final = (
    "coordinator", "next-coordinator", "follower", "random", "minority", "minority-with-coordinator", "majority", "all",
)  # fmt: skip
"""What may stand in place of a voter's id. A minority are as many as may be faulty, a majority one more."""


def resolve_targets(
    targets: Sequence[str], voters: Sequence[str], coordinator: str, draw: random.Random
) -> tuple[str, ...]:
    """The voters that `targets` mean now, in the order of the cluster, each once; the same for the same `draw`."""
    others = [voter for voter in voters if voter != coordinator] or list(voters)
    faulty = max((len(voters) - 1) // 3, 1)
    meant = {
        "coordinator": lambda: [coordinator],
        "next-coordinator": lambda: [voters[(voters.index(coordinator) + 1) % len(voters)]],
        "follower": lambda: [draw.choice(others)],
        "random": lambda: [draw.choice(voters)],
        "minority": lambda: draw.sample(voters, faulty),
        "minority-with-coordinator": lambda: [coordinator, *draw.sample(others, faulty - 1)],
        "majority": lambda: draw.sample(voters, min(faulty + 1, len(voters))),
        "all": lambda: list(voters),
    }
    chosen = {voter for target in targets for voter in (meant[target]() if target in meant else [target])}
    return tuple(voter for voter in voters if voter in chosen)
