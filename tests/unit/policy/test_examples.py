"""The examples of the project: every expected outcome is computed again from policies and voting rules."""

from __future__ import annotations

import importlib.util
import json
import re
from collections import Counter
from pathlib import Path
from typing import Any

import pytest

from replication.admin.rules_file import read_rules
from replication.consensus import ProposalAction, VoteValue
from replication.consensus.canonical import canonical_json
from replication.consensus.rules import Electorate, Poll
from replication.policy.engine import Judgment, PolicyInput, PolicyResult, PythonPolicy, load_cel_policy

EXAMPLES = Path(__file__).parents[3] / "src" / "replication" / "examples"
NODES = ("node-1", "node-2", "node-3", "node-4")
LINES = (EXAMPLES / "incidents.jsonl").read_text(encoding="utf-8").splitlines()
INCIDENTS: list[dict[str, Any]] = [json.loads(line) for line in LINES]
CALLS = [json.loads(line) for line in (EXAMPLES / "calls.jsonl").read_text(encoding="utf-8").splitlines()]
POLICIES = {node: load_cel_policy(EXAMPLES / "policies" / f"{node}.toml") for node in NODES}
RULES = read_rules(EXAMPLES / "rules.toml")

by_name = pytest.mark.parametrize("line", INCIDENTS, ids=lambda line: line["name"])


def paper(line: dict[str, Any], voter: str) -> PolicyInput:
    """What the voter's policy sees, after the evidence has travelled as canonical JSON (1.0 arrives as 1)."""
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


def judgments(line: dict[str, Any]) -> dict[str, Judgment]:
    return {node: POLICIES[node].judge(paper(line, node)) for node in NODES}


def outcome(line: dict[str, Any]) -> tuple[str, str, str]:
    """Decision, status and cause, by the rules of the replicated application, if all vote at once."""
    poll = Poll(Electorate(NODES), RULES.voting, line["action"])
    for node, judgment in judgments(line).items():
        if judgment.choice is not None:
            poll.cast(node, judgment.choice.value)
    if poll.settled():
        return poll.decision().value, "decided", "settled"
    window = line.get("window_seconds", 0)
    expiry = line.get("expiry_seconds", 0)
    assert window or expiry, "an incident that does not settle by itself needs a window or an expiry"
    assert 1000 * window < RULES.window_ms(line["action"]), "a window that is shorter than the rules' acts as an expiry"
    return "no_quorum", "expired", "expired"


@by_name
def test_outcome_is_as_expected(line: dict[str, Any]) -> None:
    decision, status, _ = outcome(line)
    assert line["expect"] == {"decision": decision, "status": status}


@by_name
def test_the_rules_know_the_action(line: dict[str, Any]) -> None:
    assert line["action"] in read_rules(EXAMPLES / "rules.toml").actions


@by_name
def test_line_has_the_documented_form(line: dict[str, Any]) -> None:
    assert {"name", "action", "target", "evidence", "expect"} <= line.keys()
    assert line.keys() <= {
        *("name", "action", "target", "evidence", "proposer", "window_seconds", "expiry_seconds"),
        *("expect", "execute", "votes"),
    }
    assert isinstance(line["evidence"], dict)
    assert line.get("proposer", "node-1") in NODES
    assert line.get("execute", False) <= (line["expect"]["decision"] == "approved")
    for key in ("window_seconds", "expiry_seconds"):
        assert 1.5 <= line.get(key, 1.5) <= 3, "the demonstration should not have to wait long"


def test_names_are_unique() -> None:
    assert len({line["name"] for line in INCIDENTS}) == len(INCIDENTS) >= 24


def test_variety() -> None:
    assert {line["action"] for line in INCIDENTS} > {action.value for action in ProposalAction}
    assert any(line["evidence"] == {} for line in INCIDENTS)
    seen = Counter(outcome(line) for line in INCIDENTS)
    assert seen.keys() == {
        ("approved", "decided", "settled"),
        ("rejected", "decided", "settled"),
        ("no_quorum", "decided", "settled"),
        ("no_quorum", "expired", "expired"),
    }


def test_no_rule_is_dead() -> None:
    """Each rule decides at least one incident; the one about oneself, an incident about oneself."""
    for node, policy in POLICIES.items():
        used = {judgments(line)[node].rule for line in INCIDENTS + CALLS}
        accused = policy.judge(paper({**INCIDENTS[0], "target": node}, node))
        used.add(accused.rule)
        assert set(range(1, len(policy.rules) + 1)) - used == set(), f"rules of {node} that no incident needs"


def test_a_strange_element_hides_no_other() -> None:
    """The suspect often chooses what is in a list. What breaks exists() would end the search before the proof."""
    searches = set()
    for line in INCIDENTS:
        for node, judgment in judgments(line).items():
            rule = POLICIES[node].rules[judgment.rule - 1] if judgment.rule else None
            name = None if rule is None else re.search(r"evidence\.(\w+)\.exists\(", str(rule))
            if name is None:
                continue
            searches.add(name[1])
            strange: Any
            for strange in (None, True, 7, "x", [], {}, {"text": 7, "file": 7, "lines": "x"}):
                found = [strange, *line["evidence"][name[1]]]
                changed = {**line, "evidence": {**line["evidence"], name[1]: found}}
                assert POLICIES[node].judge(paper(changed, node)).choice == judgment.choice, (node, name[1], strange)
    assert len(searches) > 4


def test_rules_break_only_on_the_incident_made_for_it() -> None:
    broken = {
        line["name"]
        for line in INCIDENTS
        for judgment in judgments(line).values()
        if any(not diagnostic.missing for diagnostic in judgment.diagnostics)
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
def test_python_policy_judges_every_incident_without_error(line: dict[str, Any]) -> None:
    assert python_policy().judge(paper(line, "node-1")).diagnostics == ()


def test_python_policy_weighs_confirmations() -> None:
    policy = python_policy()
    evidence = {"signal": "credential_access", "confirmed_by": ["node-2", "node-3", "node-3", 7]}
    line = {"action": "terminate", "target": "x", "evidence": evidence}
    assert policy.judge(paper(line, "node-1")).choice == PolicyResult(VoteValue.APPROVE, "credential_access: 5 points")
    line["evidence"] = {**evidence, "confirmed_by": ["node-1"]}  # the proposer itself
    assert policy.judge(paper(line, "node-1")).choice == PolicyResult(
        VoteValue.REJECT, "credential_access: 3 points of 5"
    )
    assert policy.judge(paper({**line, "target": "node-2"}, "node-2")).choice == PolicyResult(
        VoteValue.ABSTAIN, "I am the one accused"
    )
    assert policy.judge(paper({**line, "action": "release"}, "node-2")).choice is None
