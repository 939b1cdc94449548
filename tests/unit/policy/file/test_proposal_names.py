"""Tests that rules, tests and voting rules cannot name an action or a target that no proposal has."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from replication.admin.local.rules_file import read_rules
from replication.consensus.approval import ApprovalRules
from replication.errors import OperatorError
from replication.policy.errors import PolicyError
from replication.policy.evaluation.cases import cases_in
from replication.policy.file.loading import LoadedFile
from replication.policy.file.validation import validate_policy
from replication.protocol.schema.action_names import intended_action
from replication.protocol.schema.voting_rules import ClusterRules


def load_rule(when: str) -> None:
    validate_policy({"p.toml": f'[[proposal]]\nvote = "none"\nwhen = {json.dumps(when)}'})


@pytest.mark.parametrize(
    "when",
    [
        'action == "Terminate"',
        "evidence.score > 0.9 && action!='terminate '",
        '!("Terminate" == action)',
        '(action) == (r"Terminate")',
        'action == "\\x54erminate" ? true : false',
        'action in ["quarantine", "Terminate"]',
        'action in {"Terminate": 1}',
        'action.startsWith("Term")',
        'action.matches("^Terminate$")',
        'action == ""',
        'action == "quarentine"',
        '"permit" == action',
        'action == "grant"',
        'released_holds.all(hold, hold.action == "Quarantine")',
        'released_holds.filter(a, size(a.deny) > 0).exists(b, !b.pending && b["action"] != "release")',
        'released_holds[0].action in ["escalate"]',
        'target == "agent-7 "',
        'target in ["a", "crew/büro"]',
        'target.endsWith("ü")',
        'action == "quarantine" && target == "crew/*"',
    ],
)
def test_rule_with_an_impossible_name_fails_to_load(when: str) -> None:
    with pytest.raises(PolicyError, match=r"p\.toml:3: when compares"):
        load_rule(when)


@pytest.mark.parametrize(
    "when",
    [
        'action in ["quarantine", "restart", "isolate"] && target != "*" && target != ""',
        'action != "" && action != "permit" && !(action in ["grant"])',
        'evidence.action == "Terminate" && evidence["target"] == "a "',
        'evidence.calls.exists(action, action == "GET") || evidence.calls.exists(hold, hold.action == "GET")',
        'released_holds.all(h, h.action == "restrict") && evidence.calls.all(h, h.action == "GET")',
        'evidence.released_holds.all(h, h.action == "GET")',
        'action + "!" == "Terminate!" || "A" + action == "Aterminate"',
        'evidence.note == \'action == "Terminate"\' // action == "X"\n',
        'action in {"terminate": "Kill"} && action.matches("(?i)TERMINATE")',
        'action == "escalate" && target == "https://example.com//x" && target.startsWith("Agent ")',
        'action.matches("^grants$")',
    ],
)
def test_rule_with_possible_names_loads(when: str) -> None:
    load_rule(when)


def case_of(*keys: str, rules: ClusterRules = ClusterRules()) -> list:  # noqa: B008
    tests = "".join(f'[[test]]\nexpect = "none"\n{text}\n' for text in keys)
    return [case.policy_input for case in cases_in(LoadedFile("t.toml", tests), "agent", "voter", rules.voting)]


@pytest.mark.parametrize(
    ("action", "target"),
    [("Quarantine", "a"), ("quarantine", "agent-7 "), ("release", "crew/*"), ("terminate", ""), ("grant", "a")],
)
def test_test_with_an_impossible_name_fails_to_load(action: str, target: str) -> None:
    with pytest.raises(PolicyError, match=r"t\.toml:[23]"):
        LoadedFile("t.toml", f'[[test]]\naction = "{action}"\ntarget = "{target}"\nexpect = "none"')


def test_test_with_a_misspelled_action_needs_voting_rules_that_name_it() -> None:
    with pytest.raises(PolicyError, match='"quarantine"'):
        case_of('action = "quarentine"')
    rules = ClusterRules(approval=ApprovalRules(critical_actions=frozenset({"quarentine"})))
    assert case_of('action = "quarentine"', rules=rules)[0].critical


def test_tests_are_replays_with_distinct_stable_digests_and_encoded_targets() -> None:
    keys = ['action = "quarantine"\ntarget = "crew/büro"'] * 2
    first, second = case_of(*keys)
    assert (first.is_replay, first.target) == (True, "crew/b%C3%BCro")
    assert second.digest != first.digest == case_of(*keys)[0].digest


MISSPELLINGS = {
    "quarantine": "quarentine quarantene quarintene carantine qaurantine quarantined quarantining quaran-tine",
    "terminate": "termiante terminat termenat termination terminates",
    "escalate": "escelate escalte escalation esculat",
    "release": "relase relaese releace released",
    "restrict": "restict retsrict restriction restricted",
    "governance": "governence govenance",
    "permit": "permits premit permitt",
    "grant": "grnat grants",
}
CUSTOM = (
    "isolate reconnect restart revoke rotate restore retract redirect restrain relocate replace rebase reload resume "
    "throttle promote commit submit drain evacuate migrate terminate-vm unquarantine unrestrict deescalate "
    "de-escalate quarantine2 auto.release lease"
)


def test_intended_action_tells_misspellings_from_custom_actions() -> None:
    expected = {name: action for action, names in MISSPELLINGS.items() for name in names.split()}
    expected |= dict.fromkeys((*CUSTOM.split(), *MISSPELLINGS), "")
    assert {name: intended_action(name) for name in expected} == expected


@pytest.mark.parametrize("text", ['critical_actions = ["quarentine"]', "actions.quarentine.reason_required = true"])
def test_voting_rules_with_a_misspelling_are_refused_unless_it_is_in_force(text: str, tmp_path: Path) -> None:
    file = tmp_path / "rules.toml"
    file.write_text(f"[approval]\n{text}")
    with pytest.raises(OperatorError, match='Write "quarantine"'):
        read_rules(file)
    in_force = ClusterRules(approval=ApprovalRules(critical_actions=frozenset({"quarentine"})))
    assert "quarentine" in read_rules(file, in_force=in_force).actions
