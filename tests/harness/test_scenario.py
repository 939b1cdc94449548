"""Tests of scenario parsing and validation, the built-in scenarios, fault schedules and target selection."""

from __future__ import annotations

import random
from pathlib import Path

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace

from acp_harness.faults.errors import ScenarioError
from acp_harness.faults.kinds.network_faults import Partition
from acp_harness.faults.kinds.node_faults import Censor
from acp_harness.faults.kinds.process_faults import Kill, Pause
from acp_harness.faults.scenario import (
    FAULT_KINDS,
    SELECTORS,
    FaultLog,
    RandomFaults,
    find_scenario,
    load_scenarios,
    make_schedule,
    parse_scenario,
    read_scenario,
    resolve_targets,
    scenario_directory,
    with_nodes,
)
from acp_harness.faults.settings import ClusterSettings, Expectations, Group, WorkloadSettings
from replication.errors import OperatorError

VOTERS = tuple(f"node-{number}" for number in range(1, 8))
HEAD = 'name = "a-scenario"\ngroup = "process"\ndescription = "What it shows."\n'
KILL = '[[faults]]\nkind = "kill"\n'
ADD = '[[faults]]\nkind = "add-voters"\n'
FULL = (
    HEAD
    + """
seed = 7

[cluster]
nodes = 7
policy = "manual"
timing = { idle_timeout_ms = 400 }

[workload]
duration_seconds = 12
proposers = 3
timeout_seconds = 3

[[faults]]
kind = "kill"
target = ["coordinator", "node-7"]
start_seconds = 2
duration_seconds = 3.5

[[faults]]
kind = "partition"
shape = "ring"
start_seconds = 6
permanent = true

[random]
start_seconds = 2
interval_seconds = [0.5, 1]
duration_seconds = [1, 2]
max_concurrent = 2

[[random.faults]]
kind = "pause"
target = "minority"

[expect]
recovery_seconds = 9
max_stall_seconds = 2.5
view_changes = [1, 4]
forbid_equivocation_proofs = true
"""
)


def test_parse_scenario_with_every_table_returns_all_settings() -> None:
    scenario = parse_scenario(FULL, "file")
    assert (scenario.name, scenario.group, scenario.seed) == ("a-scenario", Group.PROCESS, 7)
    assert scenario.cluster == ClusterSettings(nodes=7, policy="manual", timing={"idle_timeout_ms": 400})
    assert scenario.workload == WorkloadSettings(duration_seconds=12.0, proposers=3, timeout_seconds=3.0)
    assert scenario.faults == (
        Kill(target=("coordinator", "node-7"), start_seconds=2.0, duration_seconds=3.5),
        Partition(shape="ring", start_seconds=6.0, permanent=True),
    )
    pauses = (Pause(target="minority"),)
    assert scenario.random == RandomFaults(
        faults=pauses, start_seconds=2.0, interval_seconds=(0.5, 1.0), duration_seconds=(1.0, 2.0), max_concurrent=2
    )
    assert scenario.expect == Expectations(
        recovery_seconds=9.0, max_stall_seconds=2.5, view_changes=(1, 4), forbid_equivocation_proofs=True
    )


@pytest.mark.parametrize(
    ("text", "fragment"),
    [
        ("name = ", "is not valid TOML"),
        (KILL, "missing required field `name`"),
        (HEAD, "has no faults"),
        (HEAD.replace("a-scenario", "A Scenario") + KILL, "`name`"),
        (HEAD.replace("process", "weather") + KILL, "'weather'"),
        (HEAD + "speed = 1\n" + KILL, "unknown field `speed`"),
        (HEAD + '[cluster]\nnodes = "four"\n' + KILL, "`cluster.nodes`"),
        (HEAD + "[cluster]\nnodes = 32\n" + KILL, "<= 31"),
        (HEAD + '[cluster]\npolicy = "perhaps"\n' + KILL, "`cluster.policy`"),
        (HEAD + "[cluster]\ntiming = { idle_timeout = 5 }\n" + KILL, "cluster.timing.idle_timeout"),
        (HEAD + "[cluster]\ntiming = { idle_timeout_ms = 1 }\n" + KILL, "idle_timeout_ms = 1 is out of range"),
        (HEAD + "[cluster]\nrules = { max_clock_skew = 500 }\n" + KILL, 'did you mean "max_clock_skew_ms"?'),
        (HEAD + "[cluster]\nrules = { max_status_list_age_ms = 1 }\n" + KILL, "cluster.rules: max_status_list_age_ms"),
        (HEAD + ADD + '[[faults]]\nkind = "latency"\n', "the voters cannot change"),
        (HEAD + ADD + '[[faults]]\nkind = "lose-cluster"\n', "the voters cannot change"),
        (HEAD + '[[faults]]\nkind = "restore-voter"\n', "cluster.nodes = 1"),
        (HEAD + '[cluster]\nnodes = 1\n[[faults]]\nkind = "restore-voter"\n' + ADD, "must be the only fault"),
        (HEAD + "[cluster]\nnamespaces = true\n" + ADD, "the voters cannot change"),
        (HEAD + '[random]\n[[random.faults]]\nkind = "replace-voters"\n', "only one at a time"),
        (HEAD + '[[faults]]\nkind = "kill-executor"\n', "set cluster.executors"),
        (HEAD + '[[faults]]\nkind = "pause-executor"\ntarget = "node-1"\n', "`faults[0].target`"),
        (HEAD + '[cluster]\nexecutors = 1\n[[faults]]\nkind = "lose-cluster"\n', "combined with cluster.executors"),
        (HEAD + "[workload]\nduration_seconds = -1\n" + KILL, "`workload.duration_seconds`"),
        (HEAD + "[[faults]]\nstart_seconds = 1\n", "missing required field `kind`"),
        (HEAD + '[[faults]]\nkind = "kil"\n', 'did you mean "kill"?'),
        (HEAD + KILL + 'target = "node-5"\n', "unknown target 'node-5'"),
        (HEAD + KILL + "target = 3\n", "`faults[0].target`"),
        (HEAD + KILL + "target = []\n", "target is empty"),
        (HEAD + KILL + "shape = 3\n", "unknown field `shape`"),
        (HEAD + KILL + "start_seconds = 7\nduration_seconds = 2\n", "ends after workload"),
        (HEAD + KILL + "permanent = true\nduration_seconds = 2\n", "mutually exclusive"),
        (HEAD + KILL + "until_view_change = true\n", "until_view_change requires duration_seconds"),
        (HEAD + '[[faults]]\nkind = "duplicate-process"\nduration_seconds = 2\n', "is instantaneous"),
        (HEAD + '[[faults]]\nkind = "partition"\nshape = "star"\n', "'star'"),
        (HEAD + '[[faults]]\nkind = "censor"\n', "missing required field `authors`"),
        (HEAD + '[[faults]]\nkind = "link-down"\n', "set cluster.namespaces = true"),
        (HEAD + '[cluster]\nnamespaces = true\n[[faults]]\nkind = "latency"\n', "requires TCP proxies"),
        (HEAD + '[random]\n[[random.faults]]\nkind = "kill"\nstart_seconds = 2\n', "are scheduled at random"),
        (
            HEAD + '[random]\nstart_seconds = 99\n[[random.faults]]\nkind = "kill"\n',
            "must be less than workload.duration_seconds",
        ),
        (
            HEAD + '[random]\ninterval_seconds = [3, 1]\n[[random.faults]]\nkind = "kill"\n',
            "must be [minimum, maximum]",
        ),
        (HEAD + KILL + "[expect]\nview_changes = [3, 1]\n", "the minimum exceeds the maximum"),
    ],
)
def test_parse_scenario_with_invalid_setting_names_file_and_problem(text: str, fragment: str) -> None:
    with pytest.raises(ScenarioError) as raised:
        parse_scenario(text, "file")
    assert fragment in str(raised.value)
    assert str(raised.value).startswith("file")


def test_read_scenario_with_missing_binary_or_oversized_file_fails(tmp_path: Path) -> None:
    with pytest.raises(ScenarioError, match="cannot be read"):
        read_scenario(tmp_path / "nothing.toml")
    (tmp_path / "bytes.toml").write_bytes(b"caf\xe9 ")
    with pytest.raises(ScenarioError, match="is not UTF-8"):
        read_scenario(tmp_path / "bytes.toml")
    (tmp_path / "large.toml").write_bytes(b"#" * 300_000)
    with pytest.raises(ScenarioError, match="is larger than"):
        read_scenario(tmp_path / "large.toml")


def test_scenario_rejects_incompatible_cluster_size() -> None:
    scenario = parse_scenario(HEAD + KILL + 'target = "node-4"\n', "file")
    assert with_nodes(scenario, 7).cluster.nodes == 7
    with pytest.raises(ScenarioError, match="target 'node-4'"):
        with_nodes(scenario, 3)
    with pytest.raises(ScenarioError, match="Choose 1 to 31"):
        with_nodes(scenario, 32)


# -------------------------------------------------------------------------------------------------- built-in scenarios


def test_built_in_scenarios_cover_all_groups_and_portable_fault_kinds() -> None:
    scenarios = load_scenarios(scenario_directory())
    assert {scenario.group for scenario in scenarios} == set(Group)
    assert all(len(scenario.description) > 40 for scenario in scenarios)
    used = {fault.kind for scenario in scenarios for fault in scenario.all_faults}
    # A memory limit has no reliable effect, and not every kernel has netem.
    assert FAULT_KINDS.keys() - used == {"memory-limit", "netem"}
    # CI runs every scenario on every change, so their total load is limited to ten minutes.
    assert sum(scenario.workload.duration_seconds for scenario in scenarios) <= 600


def test_scenario_lookup_accepts_name_or_path_and_rejects_mismatches(tmp_path: Path) -> None:
    assert find_scenario("coordinator-killed") == find_scenario(str(scenario_directory() / "coordinator-killed.toml"))
    with pytest.raises(OperatorError, match='did you mean "coordinator-killed"'):
        find_scenario("coordinator-kiled")
    (tmp_path / "other.toml").write_text(HEAD + KILL)
    with pytest.raises(ScenarioError, match="does not match the file name 'other'"):
        load_scenarios(tmp_path)
    with pytest.raises(OperatorError, match="is not a directory"):
        scenario_directory(tmp_path / "nowhere")


def test_fault_kinds_have_descriptions_and_list_their_keys() -> None:
    assert len(FAULT_KINDS) > 35
    assert all(len(kind.__doc__ or "") > 10 for kind in FAULT_KINDS.values())
    assert Censor.settings() == {"authors": None}
    assert Partition.settings() == {"direction": "both", "shape": "isolate", "mode": "stall"}


# --------------------------------------------------------------------------------------------------------- the schedule

SCENARIO = parse_scenario(FULL, "file")


@given(st.integers(0, 2**32), st.integers(1, 4))
def test_make_schedule_is_deterministic_and_respects_random_limits(seed: int, max_concurrent: int) -> None:
    assert SCENARIO.random is not None
    scenario = replace(SCENARIO, random=replace(SCENARIO.random, max_concurrent=max_concurrent))
    schedule = make_schedule(scenario, seed)
    assert schedule == make_schedule(scenario, seed)
    assert [planned.number for planned in schedule] == list(range(1, len(schedule) + 1))
    random_faults = [planned for planned in schedule if planned.is_random]
    assert len(schedule) - len(random_faults) == 2
    for planned in random_faults:
        assert 2_000 <= planned.start_ms < (planned.end_ms or 0) <= 12_000
        overlapping = [other for other in random_faults if other.start_ms <= planned.start_ms < (other.end_ms or 0)]
        assert len(overlapping) <= max_concurrent
    assert msgspec.json.decode(msgspec.json.encode(schedule), type=tuple[FaultLog, ...]) == schedule


@given(st.sampled_from(sorted(SELECTORS)), st.integers(1, 7), st.integers(0, 6), st.integers())
def test_resolve_targets_returns_voters_that_match_selector(
    selector: str, nodes: int, coordinator: int, seed: int
) -> None:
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


def test_resolve_targets_follows_cluster_order_and_removes_duplicates() -> None:
    rng = random.Random(1)
    assert resolve_targets(["next-coordinator"], VOTERS[:4], "node-4", rng) == ("node-1",)
    assert resolve_targets(["node-3", "node-1", "node-3"], VOTERS[:4], "node-4", rng) == ("node-1", "node-3")
