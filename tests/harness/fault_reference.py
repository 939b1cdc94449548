"""Generation of the fault scenario reference page from the harness's types, docstrings and built-in scenarios."""

from __future__ import annotations

import ast
import inspect
import json
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from functools import cache
from itertools import pairwise
from typing import Any, get_args

import msgspec
from msgspec import Struct, structs
from msgspec import inspect as types
from tests.docs.reference.markdown import link

from acp_harness.faults.calls import CallPlan
from acp_harness.faults.checks import CHECKS
from acp_harness.faults.kinds import (
    cluster_faults,
    executor_faults,
    membership_faults,
    network_faults,
    node_faults,
    process_faults,
    storage_faults,
)
from acp_harness.faults.kinds.fault import Fault, Requirement
from acp_harness.faults.outcome import Status
from acp_harness.faults.scenario import (
    FAULT_KINDS,
    SELECTORS,
    FaultScenario,
    RandomFaults,
    load_scenarios,
    scenario_directory,
)
from acp_harness.faults.settings import ClusterSettings, Expectations, WorkloadSettings
from acp_harness.simulation.attacks import ATTACKS

TABLES: dict[str, type[Struct]] = {
    "cluster": ClusterSettings,
    "workload": WorkloadSettings,
    "random": RandomFaults,
    "expect": Expectations,
}
FAULT_SECTIONS = {
    "Process faults": process_faults,
    "Network faults": network_faults,
    "Storage faults": storage_faults,
    "Faults inside a node": node_faults,
    "Faults of the whole cluster": cluster_faults,
    "Membership changes": membership_faults,
    "Executor faults": executor_faults,
}
ATTACK_NAMES: tuple[str, ...] = get_args(node_faults.AttackName)
KEY_COLUMNS = ("Key", "Type", "Default", "Description")

OWN_CHECKS = {
    "`voter-function`": "No voter function, `[[proposal]]` rule or custom check raises an exception, crashes or "
    "returns an invalid result, and none times out, except while a fault holds up its own node. "
    "The run waits for a voter that is still working, and lists the rules that no proposal matched.",
    "`expected-decision FILE:LINE`": "Each proposal of this test in `--proposals` gets the expected decision.",
    "`policy-tests`": "Each policy gives the answers that the `[[test]]` tables in its own files expect. They run "
    "before the cluster starts, as in `acp policy test`.",
}
TEST_KEYS = {
    '`expect = "approve"` or `"reject"`': "The cluster approves or rejects the proposal without a human. If every "
    "voter has answered and the proposal is still open, the count at the end of its voting window is the decision.",
    '`expect = "none"` or `"abstain"`': "The voters neither approve nor reject it, even when its window ends.",
    "`released_holds`": "Operators first impose these holds. The voters receive them with the ages in the test.",
    "`proposer`": "The node that proposes. By default any node, or `node-1` if `approval.proposer_counts` is false.",
}
NOT_COVERED = (
    "A policy file names `approvers`, or the voting rules need approvers for a hold, a release or a tool call.",
    "A policy file has `[quarantine]`, and a call in `--calls` counts as an attack. Otherwise it stays in force.",
    "A policy votes on no sample, and there is no `--proposals`.",
    "A test in `--proposals` is a tool call outside the policy's own files, a grant or a governance change.",
    "The voters decide differently on a repeated test, even with a new target.",
    "The voters' limits differ on a call in `--calls`, or their verdicts do while the scenario changes the voters.",
    "A policy asks a service, and the scenario puts each node into a network namespace.",
    "One of several scenarios lacks a node that `--policy` or `--rules` names, or a scenario replaces a group's voter.",
)

Row = tuple[str, str, str, str]


def render_reference() -> str:
    """Return the Markdown reference of scenario keys, fault kinds, checks and built-in scenarios.

    Raises:
        LookupError: A scenario key has no docstring.
    """
    parts = (_introduction(), _scenarios(), _checks(), _tool_calls(), _own_cluster(), _file_format(), _fault_kinds())
    return "\n\n".join(paragraph for part in parts for paragraph in part) + "\n"


def _introduction() -> Iterator[str]:
    yield "# Fault scenario reference"
    yield (
        "A fault scenario is a TOML file that `acp-harness run` executes on a temporary cluster. "
        "For a tutorial, see the [fault injection guide](../cluster/fault-injection.md)."
    )
    tasks = {
        "Choose a scenario": ["Built-in scenarios"],
        "Read a result": ["Checks", "Tool calls"],
        "Test your voters": ["Your own cluster"],
        "Write a scenario": ["Scenario file", "Target selectors", "Fault kinds", "Byzantine attacks"],
    }
    yield _table(("Task", "Sections"), ((task, ", ".join(map(link, headings))) for task, headings in tasks.items()))


def _file_format() -> Iterator[str]:
    yield "## Scenario file"
    yield "Unknown keys are errors."
    yield _key_table(FaultScenario)
    for name, table in TABLES.items():
        yield f"### `[{name}]`"
        yield _docstring(table)
        yield _key_table(table)
    yield "### `[[faults]]`"
    yield "Each fault has a `kind`, the keys that are listed under [that kind](#fault-kinds), and these common keys."
    yield _key_table(Fault)
    yield "### Target selectors"
    yield "A selector is resolved when the fault is injected."
    yield _table(("Selector", "Nodes"), ((f"`{name}`", text) for name, text in SELECTORS.items()))


def _fault_kinds() -> Iterator[str]:
    yield "## Fault kinds"
    sections = {
        heading: {name: kind for name, kind in FAULT_KINDS.items() if kind.__module__ == module.__name__}
        for heading, module in FAULT_SECTIONS.items()
    }
    index = ((link(heading), ", ".join(link(f"`{name}`") for name in kinds)) for heading, kinds in sections.items())
    yield _table(("Group", "Kinds"), index)
    yield (
        "An instantaneous fault accepts neither `duration_seconds` nor `permanent`. "
        "Some fault kinds require a cluster feature:"
    )
    yield _table(("Feature", "Description"), ((item, _attribute_doc(Requirement, item.name)) for item in Requirement))
    for heading, kinds in sections.items():
        yield f"### {heading}"
        counts = Counter(row for kind in kinds.values() for row in _key_rows(kind) if row[0] not in _common_keys())
        shared = {row[0]: row for row, count in counts.items() if count > 1}
        if shared:
            yield "Several of these kinds take the following keys."
            yield _table(KEY_COLUMNS, shared.values())
        for name, kind in kinds.items():
            yield from _fault_kind(name, kind, shared)
    yield "### Byzantine attacks"
    yield "These are the values for the `attacks` key of the [`byzantine`](#byzantine) fault."
    yield _table(("Attack", "What the attacker does"), ((f"`{name}`", _attack(name)) for name in ATTACK_NAMES))


def _attack(name: str) -> str:
    text = re.sub(r"^An attack (that|in which) ", "", _docstring(ATTACKS[name]).split("\n\n")[0])
    return text[0].upper() + text[1:]


def _common_keys() -> dict[str, Row]:
    return {row[0]: row for row in _key_rows(Fault)}


def _fault_kind(name: str, kind: type[Fault], shared: dict[str, Row]) -> Iterator[str]:
    """Yield the section of a fault kind, which only names the keys that its group or all faults share."""
    yield f"#### `{name}`"
    yield _docstring(kind)
    notes = [f"Requires {kind.requires}."] * (kind.requires is not None) + ["Instantaneous."] * kind.is_instantaneous
    own, named = [], []
    for row in _key_rows(kind):
        key, values, default, description = row
        if key in _common_keys():
            if row != _common_keys()[key]:
                notes.append(f"{key} {'defaults to' if values == _common_keys()[key][1] else 'must be'} {default}.")
        elif key in shared and (values, description) == (shared[key][1], shared[key][3]):
            named.append(key if row == shared[key] else f"{key} (default {default})")
        else:
            usage = default if default == "required" else f"default {default}"
            own.append(f"- {key} ({values}; {usage}): {' '.join(description.split())}")
    if named:
        notes.append(f"Takes {', '.join(named)}.")
    if notes:
        yield " ".join(notes)
    if own:
        yield "\n".join(own)


def _tool_calls() -> Iterator[str]:
    yield "## Tool calls"
    yield "Each tool call of a run follows one of these plans. After the faults, the harness completes each plan again."
    yield _table(("Plan", "Description"), ((f"`{plan}`", _attribute_doc(CallPlan, plan.name)) for plan in CallPlan))


def _own_cluster() -> Iterator[str]:
    yield "## Your own cluster"
    yield (
        "Each node runs the copy of your policy that `acp up` would give it. Your voter function or `[[proposal]]` "
        "rules vote on the tests of `--proposals`, or without that option on samples with evidence such as "
        '`{"score": 0.42}`. The harness votes on the proposals that it needs for its other checks. '
        "These checks are added:"
    )
    yield _table(("Check", "Property"), OWN_CHECKS.items())
    yield "### Expected decisions"
    yield _table(("In a test", "Meaning"), TEST_KEYS.items())
    yield (
        "Each test is proposed before the faults, when each fault begins, and after the faults. The tests of one "
        "target keep their order, and operators release each hold that a test has caused. A fault may delay a "
        "decision until "
        "its node is back, but every decision must be the expected one. `decisions.jsonl` in the output directory has "
        "each proposal with its votes."
    )
    yield (
        "Because a voter may rightly reject a repeat, the harness first repeats the tests without faults. If the "
        "decisions change, it gives the target a new name in each round, such as `agent-7-2`."
    )
    yield (
        "If your voting rules make every action wait for a voter that is down, as `proposer_counts = false` does among "
        "four, the scenario's `max_stall_seconds` does not apply."
    )
    yield "### What a run cannot cover"
    yield "A policy in shadow mode is refused. In these cases, the result is NOT RUN, and names the cause:"
    yield "\n".join(f"- {case}" for case in NOT_COVERED)


def _checks() -> Iterator[str]:
    yield "## Checks"
    yield "Every run ends with the following checks."
    yield _table(("Check", "Property"), ((f"`{name}`", _docstring(check)) for name, check in CHECKS.items()))
    yield "A run has one of three results."
    yield _table(("Result", "Meaning"), ((item.upper(), _attribute_doc(Status, item.name)) for item in Status))


def _scenarios() -> Iterator[str]:
    yield "## Built-in scenarios"
    groups: dict[str, list[tuple[str, str]]] = {}
    for scenario in load_scenarios(scenario_directory()):
        groups.setdefault(scenario.group, []).append((f"`{scenario.name}`", scenario.description))
    for group, rows in groups.items():
        yield f"### {group.capitalize()} scenarios"
        yield _table(("Scenario", "Description"), rows)


def _key_table(struct: type[Struct]) -> str:
    return _table(KEY_COLUMNS, _key_rows(struct))


def _key_rows(struct: type[Struct]) -> list[Row]:
    """Return the name, type, default and docstring of each field of a struct."""
    return [
        (f"`{field.name}`", _type(types.type_info(field.type)), _default(field), _attribute_doc(struct, field.name))
        for field in structs.fields(struct)
    ]


def _type(info: types.Type) -> str:
    """Return the TOML type and the permitted values of a field."""
    match info:
        case types.IntType() | types.FloatType():
            name = "integer" if isinstance(info, types.IntType) else "number"
            if info.le is not None:
                return f"{name}, {info.ge:.10g} to {info.le:.10g}"
            return name if info.ge is None else f"{name}, at least {info.ge:.10g}"
        case types.LiteralType() if set(info.values) == set(ATTACK_NAMES):
            return "[attack names](#byzantine-attacks)"
        case types.LiteralType():
            return ", ".join(f"`{value}`" for value in info.values)
        case types.EnumType():
            return ", ".join(f"`{item.value}`" for item in info.cls)
        case types.UnionType():
            return " or ".join(dict.fromkeys(_type(item) for item in info.types if item != types.NoneType()))
        case types.VarTupleType():
            return f"array ({_type(info.item_type)})"
        case types.TupleType():
            return f"array of {len(info.item_types)} ({_type(info.item_types[0])})"
        case types.StrType():
            return "string"
        case types.BoolType():
            return "boolean"
        case types.StructType() | types.DictType():
            return "table"
    raise TypeError(f"cannot describe the type {info}")


def _default(field: structs.FieldInfo) -> str:
    if field.required:
        return "required"
    value: Any = field.default_factory() if callable(field.default_factory) else field.default
    if isinstance(value, Struct):
        return "see below"
    return "none" if value is None else f"`{json.dumps(msgspec.to_builtins(value))}`"


def _docstring(item: object) -> str:
    return inspect.cleandoc(item.__doc__ or "")


def _attribute_doc(owner: type, name: str) -> str:
    """Return the docstring of an attribute, searching the base classes if the class only overrides its default."""
    for base in owner.__mro__:
        if base.__module__.startswith("acp_harness.") and name in _attribute_docs(base):
            return _attribute_docs(base)[name]
    raise LookupError(f"{owner.__name__}.{name} has no docstring")


@cache
def _attribute_docs(owner: type) -> dict[str, str]:
    """Return the string literals that follow the assignments in a class body, by attribute name."""
    definition = ast.parse(inspect.getsource(owner)).body[0]
    assert isinstance(definition, ast.ClassDef)
    docs = {}
    for statement, following in pairwise(definition.body):
        match statement, following:
            case (
                ast.AnnAssign(target=ast.Name(id=name)) | ast.Assign(targets=[ast.Name(id=name)]),
                ast.Expr(value=ast.Constant(value=str(text))),
            ):
                docs[name] = text
    return docs


def _table(columns: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    lines = [columns, ["---"] * len(columns), *rows]
    return "\n".join(f"| {' | '.join(_cell(cell) for cell in line)} |" for line in lines)


def _cell(text: str) -> str:
    return " ".join(text.split()).replace("|", "\\|")
