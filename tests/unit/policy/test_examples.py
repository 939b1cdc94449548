"""Runs the tests in the example policies, whose rules about proposals use most of CEL."""

from __future__ import annotations

import re
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from replication.policy import ProposalInput
from replication.policy.evaluation.cases import Case, cases_in
from replication.policy.file.loading import LoadedFile
from replication.policy.file.proposal_rules import ProposalRules
from replication.protocol.schema.voting_rules import ClusterRules

EXAMPLES = Path(__file__).parents[2] / "support" / "example_policies"
NODES = ("node-1", "node-2", "node-3", "node-4")


def load(node: str) -> tuple[ProposalRules, list[Case]]:
    file = LoadedFile(node, (EXAMPLES / f"{node}.toml").read_text(encoding="utf-8"))
    return ProposalRules(file), cases_in(file, "agent", node, ClusterRules().voting)


@pytest.mark.parametrize("node", NODES)
def test_example_policy_with_its_tests_passes_and_uses_every_rule(node: str) -> None:
    rules, cases = load(node)
    unused = {location for location, _ in rules.conditions}
    for case in cases:
        assert isinstance(case.policy_input, ProposalInput)
        evaluation = rules.evaluate(case.policy_input)
        assert evaluation.answer == case.expected, case.name
        assert all(diagnostic.missing for diagnostic in evaluation.diagnostics) or "broken" in case.name
        unused -= set(evaluation.rules)
    assert not unused


def test_example_policies_tolerate_malformed_list_element() -> None:
    """An agent often controls list contents, and an element that breaks exists() would hide the others."""
    searches = set()
    strange: Any
    for rules, cases in map(load, NODES):
        for proposal in (case.policy_input for case in cases):
            assert isinstance(proposal, ProposalInput)
            matched = rules.evaluate(proposal)
            source = "".join(when.source for location, when in rules.conditions if location in matched.rules)
            if (name := re.search(r"evidence\.(\w+)\.exists\(", source)) is None:
                continue
            searches.add(name[1])
            for strange in (None, True, 7, "x", [], {}, {"text": 7, "file": 7, "lines": "x"}):
                evidence = {**proposal.evidence, name[1]: [strange, *proposal.evidence[name[1]]]}
                changed = rules.evaluate(replace(proposal, evidence=evidence))
                assert (changed.answer, changed.rules) == (matched.answer, matched.rules), strange
    assert len(searches) > 4
