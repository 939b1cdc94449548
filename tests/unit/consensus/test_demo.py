"""`python -m replication.consensus`: exit codes, text and JSON."""

from __future__ import annotations

import json
from typing import Any

import pytest

from replication.consensus.__main__ import main


def output_of(capsys: pytest.CaptureFixture[str], *arguments: str) -> str:
    assert main(arguments) == 0
    captured = capsys.readouterr()
    assert captured.err == ""
    return captured.out


def account_of(capsys: pytest.CaptureFixture[str], *arguments: str) -> dict[str, Any]:
    account = json.loads(output_of(capsys, "--json", *arguments))
    assert isinstance(account, dict)
    return account


def test_demo_with_defaults_decides_three_proposals_with_five_voters(capsys: pytest.CaptureFixture[str]) -> None:
    account = account_of(capsys)
    assert account["voters"] == [f"monitor-{number}" for number in range(1, 6)]
    assert (account["byzantine"], account["refused"]) == ([], [])
    assert [
        (proposal["id"], proposal["action"], proposal["decision"], proposal["status"], proposal["approve"])
        for proposal in account["proposals"]
    ] == [
        ("prop-0001", "quarantine", "approved", "executed", 5),
        ("prop-0002", "terminate", "approved", "executed", 5),
        ("prop-0003", "release", "rejected", "decided", 0),
    ]
    assert account["summary"]["audit_chain_valid"] is True
    assert account["summary"]["voting_blocs"] == [account["voters"]]


@pytest.mark.parametrize(("voters", "faulty"), [(1, 0), (3, 0), (4, 1), (7, 2), (10, 3), (100, 33)])
def test_demo_with_f_byzantine_voters_reaches_the_same_decisions(
    voters: int, faulty: int, capsys: pytest.CaptureFixture[str]
) -> None:
    honest = account_of(capsys, "--voters", str(voters))
    attacked = account_of(capsys, "--voters", str(voters), "--byzantine")
    assert attacked["byzantine"] == attacked["voters"][voters - faulty :]
    assert len(attacked["byzantine"]) == faulty
    for before, after in zip(honest["proposals"], attacked["proposals"], strict=True):
        assert (before["decision"], before["status"]) == (after["decision"], after["status"])
        assert min(after["approve"], after["reject"]) == faulty
    assert len(attacked["refused"]) == 3 * faulty  # each tried to vote twice on each proposal
    assert attacked["summary"]["audit_entries"] == honest["summary"]["audit_entries"]


def test_demo_text_output_has_decisions_and_summary(capsys: pytest.CaptureFixture[str]) -> None:
    text = output_of(capsys, "--voters", "4", "--byzantine")
    assert text.startswith("4 voters; Byzantine: monitor-4\n")
    assert "prop-0002  terminate agent-23: 3 approve, 1 reject -> approved by supermajority, executed\n" in text
    assert "refused: Voter 'monitor-4' has already voted" in text
    assert "\nAgent Consensus Protocol Summary\n" in text
    assert "Byzantine: none" in output_of(capsys)


def test_demo_output_is_deterministic(capsys: pytest.CaptureFixture[str]) -> None:
    assert output_of(capsys, "--byzantine", "--json") == output_of(capsys, "--byzantine", "--json")


@pytest.mark.parametrize("voters", ["0", "-1", "101", "many", "2.5"])
def test_demo_with_invalid_voter_count_exits_with_usage_error(voters: str, capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as caught:
        main(["--voters", voters])
    captured = capsys.readouterr()
    assert caught.value.code == 2
    assert captured.out == ""
    assert voters in captured.err


def test_demo_help_lists_all_options(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit) as caught:
        main(["--help"])
    assert caught.value.code == 0
    text = capsys.readouterr().out
    assert all(option in text for option in ("--voters", "--byzantine", "--json"))
