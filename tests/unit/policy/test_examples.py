"""Tests that recompute the expected outcome of each example incident from the example policies."""

from __future__ import annotations

import importlib.util
import json
import re
from collections import Counter
from pathlib import Path
from typing import Any

import pytest
from tests.support.evaluations import evaluate_now

from agent_consensus.formats.canonical import canonical_json
from replication.admin.local.rules_file import read_rules
from replication.consensus import ProposalAction, VoteValue
from replication.consensus.rules import Electorate, Poll
from replication.policy.engine import Evaluation, PolicyInput, PolicyResult, PythonPolicy, load_cel_policy

EXAMPLES = Path(__file__).parents[3] / "src" / "replication" / "examples"
EXAMPLE_POLICIES = Path(__file__).parents[2] / "support" / "example_policies"
NODES = ("node-1", "node-2", "node-3", "node-4")
LINES = (EXAMPLES / "incidents.jsonl").read_text(encoding="utf-8").splitlines()
INCIDENTS: list[dict[str, Any]] = [json.loads(line) for line in LINES]
CALLS = [json.loads(line) for line in (EXAMPLE_POLICIES / "calls.jsonl").read_text(encoding="utf-8").splitlines()]
POLICIES = {node: load_cel_policy(EXAMPLE_POLICIES / "policies" / f"{node}.toml") for node in NODES}
RULES = read_rules(EXAMPLE_POLICIES / "rules.toml")

by_name = pytest.mark.parametrize("line", INCIDENTS, ids=lambda line: line["name"])


def policy_input(line: dict[str, Any], voter: str) -> PolicyInput:
    """Build a voter's policy input, passing the evidence through canonical JSON (1.0 becomes 1)."""
    return PolicyInput(
        proposer=line.get("proposer", "node-1"),
        action=line["action"],
        target=line["target"],
        evidence=json.loads(canonical_json(line["evidence"])),
        critical=RULES.voting.is_critical(line["action"], line["target"]),
        window_ms=int(line.get("window_seconds", 0) * 1000),
        expiry_ms=int(line.get("expiry_seconds", 0) * 1000),
        created_ms=1_730_000_000_000,
        voter=voter,
    )


def evaluations(line: dict[str, Any]) -> dict[str, Evaluation]:
    return {node: POLICIES[node].evaluate(policy_input(line, node)) for node in NODES}


def outcome(line: dict[str, Any]) -> tuple[str, str, str]:
    """Return the decision, status and tally cause that result if all example policies vote at once."""
    poll = Poll(Electorate(NODES), RULES.voting, line["action"])
    for node, evaluation in evaluations(line).items():
        if evaluation.result is not None:
            poll.cast(node, evaluation.result.value)
    if poll.settled():
        return poll.decision().value, "decided", "settled"
    window = line.get("window_seconds", 0)
    expiry = line.get("expiry_seconds", 0)
    assert window or expiry, "an incident that does not settle by itself needs a window or an expiry"
    assert 1000 * window < RULES.window_ms(line["action"]), "a window that is shorter than the rules' acts as an expiry"
    return "no_quorum", "expired", "expired"


@by_name
def test_example_incident_produces_expected_decision(line: dict[str, Any]) -> None:
    decision, status, _ = outcome(line)
    assert line["expect"] == {"decision": decision, "status": status}


@by_name
def test_example_incident_action_is_defined_in_voting_rules(line: dict[str, Any]) -> None:
    assert line["action"] in read_rules(EXAMPLE_POLICIES / "rules.toml").actions


@by_name
def test_example_incident_has_documented_fields(line: dict[str, Any]) -> None:
    assert {"name", "action", "target", "evidence", "expect"} <= line.keys()
    assert line.keys() <= {
        *("name", "action", "target", "evidence", "proposer", "window_seconds", "expiry_seconds"),
        *("expect", "votes", "deny", "review"),
    }
    assert isinstance(line["evidence"], dict)
    assert line.get("proposer", "node-1") in NODES
    for key in ("window_seconds", "expiry_seconds"):
        assert 1.5 <= line.get(key, 1.5) <= 3, "the demonstration should not have to wait long"


def test_example_incident_names_are_unique() -> None:
    assert len({line["name"] for line in INCIDENTS}) == len(INCIDENTS) >= 24


def test_example_incidents_cover_all_actions_and_outcomes() -> None:
    assert {line["action"] for line in INCIDENTS} > {action.value for action in ProposalAction}
    assert any(line["evidence"] == {} for line in INCIDENTS)
    seen = Counter(outcome(line) for line in INCIDENTS)
    assert seen.keys() == {
        ("approved", "decided", "settled"),
        ("rejected", "decided", "settled"),
        ("no_quorum", "decided", "settled"),
        ("no_quorum", "expired", "expired"),
    }


def test_each_example_policy_rule_decides_some_incident() -> None:
    """The rule for proposals that target the voter itself is checked with an extra incident."""
    for node, policy in POLICIES.items():
        used = {evaluations(line)[node].rule for line in INCIDENTS + CALLS}
        accused = policy.evaluate(policy_input({**INCIDENTS[0], "target": node}, node))
        used.add(accused.rule)
        assert set(range(1, len(policy.rules) + 1)) - used == set(), f"rules of {node} that no incident needs"


def test_example_policies_tolerate_malformed_list_element() -> None:
    """An agent often controls list contents, and an element that breaks exists() would hide the others."""
    searches = set()
    for line in INCIDENTS:
        for node, evaluation in evaluations(line).items():
            rule = POLICIES[node].rules[evaluation.rule - 1] if evaluation.rule else None
            name = None if rule is None else re.search(r"evidence\.(\w+)\.exists\(", str(rule))
            if name is None:
                continue
            searches.add(name[1])
            strange: Any
            for strange in (None, True, 7, "x", [], {}, {"text": 7, "file": 7, "lines": "x"}):
                candidate = [strange, *line["evidence"][name[1]]]
                changed = {**line, "evidence": {**line["evidence"], name[1]: candidate}}
                assert POLICIES[node].evaluate(policy_input(changed, node)).result == evaluation.result, (
                    node,
                    name[1],
                    strange,
                )
    assert len(searches) > 4


def test_example_policies_fail_only_on_the_deliberately_malformed_incident() -> None:
    broken = {
        line["name"]
        for line in INCIDENTS
        for evaluation in evaluations(line).values()
        if any(not diagnostic.missing for diagnostic in evaluation.diagnostics)
    }
    assert broken == {"traffic report with a broken counter"}


def python_policy() -> PythonPolicy:
    spec = importlib.util.spec_from_file_location(
        "python_policy", Path(__file__).parents[3] / "deploy/examples/policies/python_policy.py"
    )
    assert spec is not None
    assert spec.loader is not None
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return PythonPolicy(module.decide)


@by_name
def test_example_python_policy_evaluates_every_incident_without_error(line: dict[str, Any]) -> None:
    assert evaluate_now(python_policy(), policy_input(line, "node-1")).diagnostics == ()


def test_example_python_policy_counts_confirmations_from_other_voters() -> None:
    policy = python_policy()
    evidence = {"signal": "credential_access", "confirmed_by": ["node-2", "node-3", "node-3", 7]}
    line = {"action": "terminate", "target": "x", "evidence": evidence}
    assert evaluate_now(policy, policy_input(line, "node-1")).result == PolicyResult(
        VoteValue.APPROVE, "credential_access: 5 points"
    )
    line["evidence"] = {**evidence, "confirmed_by": ["node-1"]}  # the proposer itself
    assert evaluate_now(policy, policy_input(line, "node-1")).result == PolicyResult(
        VoteValue.REJECT, "credential_access: 3 points of 5"
    )
    assert evaluate_now(policy, policy_input({**line, "target": "node-2"}, "node-2")).result == PolicyResult(
        VoteValue.ABSTAIN, "this voter is the target"
    )
    assert evaluate_now(policy, policy_input({**line, "action": "release"}, "node-2")).result is None
