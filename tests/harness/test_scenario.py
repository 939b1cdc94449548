"""Scenario files: what a good one says, that nothing wrong in one is passed over, and what is drawn from it."""

from __future__ import annotations

import random
from pathlib import Path

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from acp_harness.faults.fault import Group
from acp_harness.faults.network_faults import Partition
from acp_harness.faults.node_faults import Censoring
from acp_harness.faults.process_faults import Kill, Pause
from acp_harness.faults.scenario import (
    FAULTS,
    SELECTORS,
    Bounds,
    ClusterPlan,
    FaultLog,
    RandomFaults,
    ScenarioError,
    WorkloadPlan,
    find_library,
    find_scenario,
    load_library,
    make_schedule,
    parse_scenario,
    read_scenario,
    resolve_targets,
    with_nodes,
)
from replication.errors import OperatorError

VOTERS = tuple(f"node-{number}" for number in range(1, 8))
HEAD = 'name = "a-drill"\ngroup = "process"\nsummary = "What it shows."\n'
KILL = '[[faults]]\nkind = "kill"\n'
FULL = (
    HEAD
    + """
seed = 7

[cluster]
nodes = 7
policy = "manual"
timing = { idle_timeout_ms = 400 }

[workload]
seconds = 12
proposers = 3
call_seconds = 3

[[faults]]
kind = "kill"
target = ["coordinator", "node-7"]
at_seconds = 2
for_seconds = 3.5

[[faults]]
kind = "partition"
shape = "ring"
at_seconds = 6
permanent = true

[random]
from_seconds = 2
every_seconds = [0.5, 1]
for_seconds = [1, 2]
at_once = 2

[[random.faults]]
kind = "pause"
target = "minority"

[bounds]
recover_seconds = 9
stall_seconds = 2.5
view_changes = [1, 4]
innocent = true
"""
)


def test_everything_that_a_file_can_say() -> None:
    scenario = parse_scenario(FULL, "file")
    assert (scenario.name, scenario.group, scenario.seed) == ("a-drill", Group.PROCESS, 7)
    assert scenario.cluster == ClusterPlan(nodes=7, policy="manual", timing={"idle_timeout_ms": 400})
    assert scenario.workload == WorkloadPlan(seconds=12.0, proposers=3, call_seconds=3.0)
    assert scenario.faults == (
        Kill(target=("coordinator", "node-7"), at_seconds=2.0, for_seconds=3.5),
        Partition(shape="ring", at_seconds=6.0, permanent=True),
    )
    pauses = (Pause(target="minority"),)
    assert scenario.random == RandomFaults(
        faults=pauses, from_seconds=2.0, every_seconds=(0.5, 1.0), for_seconds=(1.0, 2.0), at_once=2
    )
    assert scenario.bounds == Bounds(recover_seconds=9.0, stall_seconds=2.5, view_changes=(1, 4), innocent=True)


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("name = ", "is not valid TOML"),
        (KILL, "missing required field `name`"),
        (HEAD, "there are no faults"),
        (HEAD.replace("a-drill", "A Drill") + KILL, "`name`"),
        (HEAD.replace("process", "weather") + KILL, "'weather'"),
        (HEAD + "speed = 1\n" + KILL, "unknown field `speed`"),
        (HEAD + '[cluster]\nnodes = "four"\n' + KILL, "`cluster.nodes`"),
        (HEAD + "[cluster]\nnodes = 32\n" + KILL, "<= 31"),
        (HEAD + '[cluster]\npolicy = "perhaps"\n' + KILL, "`cluster.policy`"),
        (HEAD + "[cluster]\ntiming = { idle_timeout = 5 }\n" + KILL, "cluster.timing.idle_timeout"),
        (HEAD + "[cluster]\ntiming = { idle_timeout_ms = 1 }\n" + KILL, "idle_timeout_ms = 1 is not legal"),
        (HEAD + "[workload]\nseconds = -1\n" + KILL, "`workload.seconds`"),
        (HEAD + "[[faults]]\nat_seconds = 1\n", "missing required field `kind`"),
        (HEAD + '[[faults]]\nkind = "kil"\n', 'did you mean "kill"?'),
        (HEAD + KILL + 'target = "node-5"\n', "neither a voter of 4"),
        (HEAD + KILL + "target = 3\n", "`faults[0].target`"),
        (HEAD + KILL + "target = []\n", "it hits nobody"),
        (HEAD + KILL + "shape = 3\n", "unknown field `shape`"),
        (HEAD + KILL + "at_seconds = 7\nfor_seconds = 2\n", "faults have to fit in"),
        (HEAD + KILL + "permanent = true\nfor_seconds = 2\n", "either permanent or ends"),
        (HEAD + KILL + "until_replaced = true\n", "until_replaced needs for_seconds"),
        (HEAD + '[[faults]]\nkind = "start-twice"\nfor_seconds = 2\n', "it is over at once"),
        (HEAD + '[[faults]]\nkind = "partition"\nshape = "star"\n', "'star'"),
        (HEAD + '[[faults]]\nkind = "censor"\n', "missing required field `authors`"),
        (HEAD + '[[faults]]\nkind = "cable"\n', "set cluster.namespaces = true"),
        (HEAD + '[cluster]\nnamespaces = true\n[[faults]]\nkind = "delay"\n', "works on proxies"),
        (HEAD + '[random]\n[[random.faults]]\nkind = "kill"\nat_seconds = 2\n', "their times are drawn"),
        (HEAD + '[random]\nfrom_seconds = 99\n[[random.faults]]\nkind = "kill"\n', "not before workload.seconds"),
        (HEAD + '[random]\nevery_seconds = [3, 1]\n[[random.faults]]\nkind = "kill"\n', "the shortest comes first"),
        (HEAD + KILL + "[bounds]\nview_changes = [3, 1]\n", "no number lies between these"),
    ],
)
def test_what_is_wrong_is_said_with_its_place(text: str, words: str) -> None:
    with pytest.raises(ScenarioError) as refused:
        parse_scenario(text, "file")
    assert words in str(refused.value)
    assert str(refused.value).startswith("file")


def test_files_that_cannot_be_scenarios(tmp_path: Path) -> None:
    with pytest.raises(ScenarioError, match="cannot be read"):
        read_scenario(tmp_path / "nothing.toml")
    (tmp_path / "bytes.toml").write_bytes(b"\xff\xfe")
    with pytest.raises(ScenarioError, match="is not UTF-8"):
        read_scenario(tmp_path / "bytes.toml")
    (tmp_path / "large.toml").write_bytes(b"#" * 300_000)
    with pytest.raises(ScenarioError, match="is larger than"):
        read_scenario(tmp_path / "large.toml")


def test_another_number_of_nodes_has_to_make_sense() -> None:
    scenario = parse_scenario(HEAD + KILL + 'target = "node-4"\n', "file")
    assert with_nodes(scenario, 7).cluster.nodes == 7
    with pytest.raises(ScenarioError, match="target 'node-4'"):
        with_nodes(scenario, 3)
    with pytest.raises(ScenarioError, match="Choose 1 to 31"):
        with_nodes(scenario, 32)


# --------------------------------------------------------------------------------------------------------- the library


def test_the_library_has_all_groups_and_nearly_all_kinds() -> None:
    scenarios = load_library(find_library())
    assert {scenario.group for scenario in scenarios} == set(Group)
    assert all(len(scenario.summary) > 40 for scenario in scenarios)
    used = {fault.kind for scenario in scenarios for fault in scenario.all_faults}
    # Not reliable enough for a verdict (what a process does without memory), or not on every kernel (netem).
    assert FAULTS.keys() - used == {"little-memory", "packets"}
    # Every scenario runs on every change: ten minutes of load, of the forty that a change may take.
    assert sum(scenario.workload.seconds for scenario in scenarios) <= 600


def test_a_scenario_is_found_by_name_and_by_file(tmp_path: Path) -> None:
    assert find_scenario("coordinator-killed") == find_scenario(str(find_library() / "coordinator-killed.toml"))
    with pytest.raises(OperatorError, match='did you mean "coordinator-killed"'):
        find_scenario("coordinator-kiled")
    (tmp_path / "other.toml").write_text(HEAD + KILL)
    with pytest.raises(ScenarioError, match="but the file is called other"):
        load_library(tmp_path)
    with pytest.raises(OperatorError, match="is not a directory"):
        find_library(tmp_path / "nowhere")


def test_every_kind_says_what_it_does_and_takes() -> None:
    assert len(FAULTS) > 35
    assert all(len(kind.__doc__ or "") > 10 for kind in FAULTS.values())
    assert Censoring.settings() == {"authors": None}
    assert Partition.settings() == {"direction": "both", "shape": "isolate", "how": "stall"}


# --------------------------------------------------------------------------------------------------------- the schedule

SCENARIO = parse_scenario(FULL, "file")


@given(st.integers(0, 2**32), st.integers(1, 4))
def test_a_schedule_is_drawn_from_the_seed_and_keeps_to_its_bounds(seed: int, at_once: int) -> None:
    assert SCENARIO.random is not None
    scenario = replace(SCENARIO, random=replace(SCENARIO.random, at_once=at_once))
    schedule = make_schedule(scenario, seed)
    assert schedule == make_schedule(scenario, seed)
    assert [planned.number for planned in schedule] == list(range(1, len(schedule) + 1))
    drawn = [planned for planned in schedule if planned.drawn]
    assert len(schedule) - len(drawn) == 2
    for planned in drawn:
        assert 2_000 <= planned.start_ms < (planned.end_ms or 0) <= 12_000
        beside = [other for other in drawn if other.start_ms <= planned.start_ms < (other.end_ms or 0)]
        assert len(beside) <= at_once
    assert msgspec.json.decode(msgspec.json.encode(schedule), type=tuple[FaultLog, ...]) == schedule


@given(st.sampled_from(sorted(SELECTORS)), st.integers(1, 7), st.integers(0, 6), st.integers())
def test_selectors_choose_voters(selector: str, nodes: int, coordinator: int, seed: int) -> None:
    voters = VOTERS[:nodes]
    chosen = resolve_targets([selector], voters, voters[coordinator % nodes], random.Random(seed))
    assert chosen
    assert list(chosen) == [voter for voter in voters if voter in chosen]
    if selector.startswith("minority"):
        assert len(chosen) == max((nodes - 1) // 3, 1)
    if "coordinator" in selector and selector != "next-coordinator":
        assert voters[coordinator % nodes] in chosen
    if selector == "follower" and nodes > 1:
        assert voters[coordinator % nodes] not in chosen


def test_the_next_coordinator_is_the_next_in_order() -> None:
    draw = random.Random(1)
    assert resolve_targets(["next-coordinator"], VOTERS[:4], "node-4", draw) == ("node-1",)
    assert resolve_targets(["node-3", "node-1", "node-3"], VOTERS[:4], "node-4", draw) == ("node-1", "node-3")
