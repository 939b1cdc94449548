"""Checks that the tables of seeded bugs are consistent, and that a bug reaches the process that is tested.

`make lint` checks the bugs' quotations, and `make bugs` checks that each bug is detected, which takes much longer.
"""

from __future__ import annotations

import builtins
import re
import subprocess
import symtable
import sys
from dataclasses import replace
from functools import cache
from types import SimpleNamespace
from typing import Any

import pytest
from tests.docs.pages import DOCS
from tests.mutation.mutants import MUTANTS, MUTANTS_BY_GUARANTEE
from tests.mutation.quotations import ALL_BUGS, SOURCES, stale_quotation
from tests.mutation.runner import Mutant, first_failure
from tests.support.protocol.ledger_builder import LedgerBuilder

from acp_harness.bugs import (
    BUGS,
    DEPLOYMENT,
    ENUMERATED,
    NODE_BUGS,
    SCENARIO_BUGS,
    STRATEGIES,
    TWINS,
    Bug,
    find_bug,
    inject,
)
from acp_harness.faults.scenario import find_scenario
from acp_harness.simulation.attacks import BadFetch
from acp_harness.simulation.deployment.runs import PLANS
from acp_harness.simulation.enumeration import Case, rows
from acp_harness.simulation.families import FAMILIES
from acp_harness.simulation.signatures import fast_signatures
from acp_harness.simulation.strategies import matching
from acp_harness.source_edits import Edit, edited_sources


def undefined_names(source: str) -> set[str]:
    """Return the global names that a module reads, but neither defines nor imports."""
    module = symtable.symtable(source, "<source>", "exec")
    defined = {symbol.get_name() for symbol in module.get_symbols() if symbol.is_local()}
    used: set[str] = set()
    scopes = [module]
    while scopes:
        scope = scopes.pop()
        scopes += scope.get_children()
        used |= {symbol.get_name() for symbol in scope.get_symbols() if symbol.is_global()}
    return used - defined - set(dir(builtins))


@cache
def original_undefined_names(file: str) -> set[str]:
    return undefined_names(SOURCES[file])


@pytest.mark.slow
@pytest.mark.parametrize("bug", ALL_BUGS.values(), ids=ALL_BUGS.keys())
def test_seeded_bug_patch_applies_at_exactly_one_place_and_compiles(bug: Bug | Mutant) -> None:
    assert all(edit.old != edit.new for edit in bug.edits)
    for file, source in edited_sources(bug.edits, SOURCES).items():
        if file.endswith(".py"):
            compile(source, file, "exec", dont_inherit=True)
            assert undefined_names(source) <= original_undefined_names(file)


@pytest.mark.parametrize(
    "change",
    [
        {"old": "no such text"},
        {"old": " "},
        {"where": "renamed"},
        {"where": "replication/moved.py"},
        {"keyword": "renamed"},
        {"test_file": "moved.py"},
    ],
    ids=str,
)
def test_quotation_check_reports_each_kind_of_stale_mutant(change: dict[str, str]) -> None:
    mutant = MUTANTS["progress/idle-commands-never-deferred"]
    assert stale_quotation(mutant) is None
    assert stale_quotation(replace(mutant, **change))


def test_mutants_are_listed_only_under_guarantees_of_the_threat_model() -> None:
    section = (DOCS / "concepts/threat-model.md").read_text(encoding="utf-8").split("\n## Guarantees\n")[1]
    assert MUTANTS_BY_GUARANTEE.keys() <= set(re.findall(r"^\| ([^|]+) \|", section.split("\n## ")[0], re.M))


@cache
def enumerated_rows() -> dict[str, list[Case]]:
    with fast_signatures():
        return rows()


@pytest.mark.parametrize("bug", [bug for bug in BUGS if "gossip" not in bug.family], ids=lambda bug: bug.name)
def test_every_seeded_simulator_bug_has_a_scenario(bug: Bug) -> None:
    """The gossip row is excluded, because it exists only after its bug has added the message type."""
    if bug.family.startswith(ENUMERATED):
        wanted = bug.family.removeprefix(ENUMERATED)
        assert any(
            row.startswith(wanted) or any(case.name == wanted for case in cases)
            for row, cases in enumerated_rows().items()
        )
    elif bug.family.startswith(STRATEGIES):
        assert matching(bug.family.removeprefix(STRATEGIES))
    elif bug.family.startswith(DEPLOYMENT):
        assert bug.family.removeprefix(DEPLOYMENT) in PLANS
    else:
        assert bug.family in (TWINS, *FAMILIES)


@pytest.mark.parametrize("name", SCENARIO_BUGS)
def test_bug_table_names_only_existing_bugs_and_scenarios(name: str) -> None:
    scenario, _ = SCENARIO_BUGS[name]
    assert find_bug(name).name == name
    assert find_scenario(scenario, None).name == scenario


def test_every_node_bug_has_a_fault_scenario() -> None:
    assert {bug.name for bug in NODE_BUGS} <= SCENARIO_BUGS.keys()


def test_seeded_bug_names_are_unique() -> None:
    assert len(ALL_BUGS) == len(BUGS) + len(NODE_BUGS) + sum(map(len, MUTANTS_BY_GUARANTEE.values()))
    assert len(BUGS) + len(NODE_BUGS) >= 40


def test_no_mutant_repeats_another() -> None:
    assert len({(mutant.test_file, mutant.keyword, *mutant.edits) for mutant in MUTANTS.values()}) == len(MUTANTS)


@pytest.mark.parametrize(("package", "error"), [("replication", "PeerError"), ("agent_consensus", "CallerError")])
def test_child_process_imports_patched_source(package: str, error: str) -> None:
    edit = Edit(f"{package}.errors.{error}", f"class {error}(", f'print("injected")\nclass {error}(')
    with inject([edit]) as environment:
        output = subprocess.check_output([sys.executable, "-P", "-c", "import replication.errors"], env=environment)
    assert output == b"injected\n"


def test_mutation_runner_raises_on_invalid_mutant() -> None:
    mutant = MUTANTS["progress/idle-commands-never-deferred"]
    broken = Mutant("broken", mutant.test_file, mutant.keyword, mutant.where, mutant.old, "if entry.no_such_field:")
    with pytest.raises(RuntimeError, match="AttributeError"):
        first_failure(broken)


@pytest.mark.usefixtures("fast_signatures")
def test_catch_up_scenario_first_serves_a_certificate_with_too_few_signatures() -> None:
    """The scenario needs this forgery to detect `fetched-blocks-unchecked` reliably, and only its seed selects it."""
    fault: Any = find_scenario(SCENARIO_BUGS["fetched-blocks-unchecked"][0]).faults[-1]
    builder = LedgerBuilder()
    builder.block()
    [committed] = builder.committed
    host = SimpleNamespace(
        world=SimpleNamespace(coalition=None, names=builder.epoch.ids),
        voter=fault.target,
        endpoint=fault.target,
        seed=fault.seed,
        fire=lambda _: None,
    )

    [(block, certificate)] = BadFetch(host).serve([(committed.block, committed.certificate)])

    assert block == committed.block
    assert len(certificate.signatures) < builder.epoch.quorum
