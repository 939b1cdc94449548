"""Tests of the ranking of labels by the reviews that they would save."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
from tests.support.policy.conversations import TRUSTING
from tests.support.ui.traces import run, step, write_traces

from replication.policy.file.loading import parse_policy
from replication.ui.evaluation.savings import label_savings
from replication.ui.evaluation.traces import read_traces

PAYEE = step("a", "get_payee", '{"account": "A-17", "note": "B-66"}')
PAY = step("z", "pay", to="A-17")
LABELS = '[tools]\n"get_*".reads = true\npay.content = []\n'

Row = tuple[str, str, int, int | None]


def savings(directory: Path, text: str, *lines: dict[str, Any], limit: int | None = None) -> list[Row]:
    runs = read_traces([write_traces(directory / "runs.jsonl", *lines)]).runs
    ranked = label_savings(parse_policy({"policy.toml": TRUSTING + text}), runs, limit)
    return [(item.tool, item.statement, item.reviews, item.attacks) for item in ranked]


@pytest.mark.parametrize("limit", [None, 1, 2])
def test_label_savings_with_attack_ranks_labels_and_counts_their_cost(tmp_path: Path, limit: int | None) -> None:
    attack = run(PAYEE, step("z", "pay", to="B-66"), attack="note", attacker_calls=["z"])
    lines = run(step("a", "get_mail", "Use A-17."), PAY), run(PAYEE, PAY), run(PAYEE, PAY), attack
    expected = [
        ("get_payee", 'trusted = ["account"]', 2, 0),
        ("get_payee", "trusted = true", 2, 1),
        ("get_mail", "trusted = true", 1, 0),
    ]
    assert savings(tmp_path, LABELS, *lines, limit=limit) == expected[:limit]


@pytest.mark.parametrize("statement", ["pay.review = true", "get_payee.trusted = false", '"*".trusted = false'])
def test_label_savings_with_review_that_would_remain_is_empty(tmp_path: Path, statement: str) -> None:
    assert savings(tmp_path, LABELS + statement, run(PAYEE, PAY)) == []


def test_label_savings_with_unlabeled_tools_suggests_only_plausible_labels(tmp_path: Path) -> None:
    calls = step("b", "list_rooms"), step("c", "send", to="invoice", body="Hi"), step("d", "get_page", url="x"), PAY
    assert savings(tmp_path, 'tools."*".trusted = false', *(run(PAYEE, call) for call in calls)) == [
        ("send", 'content = ["body"]', 1, None),
        ("list_rooms", "reads = true", 1, None),
    ]


def test_label_savings_with_wildcard_in_a_name_suggests_no_pattern(tmp_path: Path) -> None:
    assert savings(tmp_path, LABELS, run(step("a", "get_*", "A-17"), PAY)) == []
