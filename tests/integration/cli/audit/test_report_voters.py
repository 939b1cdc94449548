"""Tests of how `acp audit report` judges the voters of an exported audit log."""

import csv
import io
import json
from dataclasses import replace

import pytest
from tests.support.protocol.late_votes import late, late_ledger, settle
from tests.support.protocol.ledger_builder import OPEN_ENDED, LedgerBuilder

from replication.cli.common.main import ExitCode, main
from replication.consensus.approval import ActionRules, ApprovalRules
from replication.protocol.schema.epochs import UpdateRules

pytestmark = pytest.mark.usefixtures("fast_signatures")

WINDOW_MS = 60_000
HUMANS = ApprovalRules(groups={"humans": frozenset({"m4"})}, actions={"escalate": ActionRules(requires={"humans": 1})})


@pytest.fixture
def report(tmp_path, capsys):
    """Return a function that runs the command on a ledger's export, and returns its output."""

    def run(builder, *arguments, labels=None, code=ExitCode.OK):
        (tmp_path / "genesis.json").write_bytes(builder.genesis.raw)
        (tmp_path / "audit.jsonl").write_bytes(b"".join(builder.export()))
        if labels is not None:
            (tmp_path / "labels.csv").write_text(labels, encoding="utf-8")
            arguments += ("--labels", tmp_path / "labels.csv")
        files = "--from", tmp_path / "audit.jsonl", "--genesis", tmp_path / "genesis.json"
        assert main(["audit", "report", *map(str, (*files, *arguments))]) == code
        return capsys.readouterr()

    return run


def column(output, key):
    return [voter[key] for voter in json.loads(output.out)["voters"]]


def words(text):
    return " ".join(text.split())


@pytest.mark.parametrize("has_ended", [False, True])
@pytest.mark.parametrize(
    ("options", "votes", "absent"),
    [
        ({}, {"approve": "m1 m2 m3"}, [0, 0, 0, 0]),
        ({}, {"approve": "m1 m2", "reject": "m3"}, [0, 0, 0, 1]),
        ({}, {"approve": "m1"}, [0, 1, 1, 1]),
        ({}, {"abstain": "m1 m2"}, [0, 0, 0, 0]),
        ({"rules": replace(OPEN_ENDED, approval=HUMANS)}, {"approve": "m1 m2 m3"}, [0, 0, 0, 1]),
        ({"voters": 5, "rules": replace(OPEN_ENDED, approval=HUMANS)}, {"approve": "m1 m2 m3 m5"}, [0, 0, 0, 1, 0]),
        (
            {"voters": 7, "rules": replace(OPEN_ENDED, approval=HUMANS)},
            {"approve": "m1 m2 m3 m5 m6"},
            [0, 0, 0, 1, 0, 0, 0],
        ),
        (
            {"rules": replace(OPEN_ENDED, approval=ApprovalRules(proposer_counts=False))},
            {"approve": "m2"},
            [0, 0, 1, 1],
        ),
    ],
)
def test_voter_is_absent_when_needed_only_if_its_vote_could_change_the_decision(
    report, options, votes, absent, has_ended
):
    rules = replace(options.get("rules", OPEN_ENDED), default_window_ms=WINDOW_MS)
    builder = LedgerBuilder(options.get("voters", 4), rules=rules)
    settle(builder, builder.proposal("escalate", window_ms=WINDOW_MS), **votes)
    builder.block(after_ms=WINDOW_MS if has_ended else 1)
    assert column(report(builder, "--json"), "absent_when_needed") == absent


def test_vote_after_the_window_is_an_absence_and_a_delay(report):
    builder = late_ledger()
    for number in range(18):
        settle(builder, builder.proposal(target=f"agent-{number}"), approve="m4 m1 m2")
    for _ in range(2):
        proposal = settle(builder, builder.proposal("escalate", window_ms=WINDOW_MS), approve="m1 m2")
        builder.block(after_ms=WINDOW_MS)
        builder.block(late(builder, proposal, voted_ms=builder.now_ms))
    output = report(builder, "--json")
    assert (column(output, "missed"), column(output, "absent_when_needed")) == ([0, 0, 20, 0], [0, 0, 2, 2])
    assert column(output, "median_delay_ms") == [0, 0, None, 0]
    assert column(output, "p95_delay_ms") == [0, 0, None, WINDOW_MS]
    assert column(output, "failures") == column(output, "wrong_approvals") == [None] * 4
    assert words(report(builder).out).count(" unknown m") == 3


def test_canceled_proposal_and_unanswered_call_need_no_voter(report):
    builder = LedgerBuilder()
    settle(builder, approve="m1")
    builder.decide("release")
    builder.block(builder.batch(builder.pending_call(builder.request())))
    output = report(builder, "--json", labels="prop-0001,approve")
    document = json.loads(output.out)
    assert [item["cause"] for item in document["proposals"]] == ["released", "settled", ""]
    assert (column(output, "absent_when_needed"), document["wrong_decisions"]) == ([0] * 4, [])


def test_absence_follows_the_rules_under_which_the_proposal_was_made(report):
    builder = LedgerBuilder(7, rules=replace(OPEN_ENDED, approval=HUMANS))
    settle(builder, builder.proposal("escalate"), approve="m1 m2 m3 m5 m6")
    builder.change(UpdateRules(OPEN_ENDED))
    assert column(report(builder, "--json"), "absent_when_needed") == [0, 0, 0, 1, 0, 0, 0]


@pytest.fixture
def judged():
    builder = late_ledger()
    builder.block(late(builder, settle(builder)))
    settle(builder, builder.proposal("escalate"), reject="m1 m2 m3")
    settle(builder, builder.proposal("escalate", window_ms=WINDOW_MS), approve="m1", abstain="m2")
    builder.block(after_ms=WINDOW_MS)
    settle(builder, builder.proposal(target="agent-8"), reject="m4", approve="m1 m2 m3")
    settle(builder, builder.proposal(target="agent-9"))
    return builder


LABELS = "prop-0001,reject,=a drill\nprop-0002,approve\nprop-0003,approve\nprop-0004,approve\n"


def test_labels_count_wrong_votes_and_decisions_in_every_format(report, judged):
    output = report(judged, "--json", labels=LABELS)
    assert column(output, "wrong_approvals") == [1, 1, 1, 0]
    assert column(output, "wrong_rejections") == [1, 1, 1, 1]
    assert column(output, "right_votes") == [2, 1, 1, 1]
    document = json.loads(output.out)
    assert document["labeled"] == 4
    assert [tuple(item.values()) for item in document["wrong_decisions"]] == [
        ("prop-0001", "approved", "reject", "=a drill"),
        ("prop-0002", "rejected", "approve", ""),
        ("prop-0003", "expired", "approve", ""),
    ]
    text = words(report(judged, labels=LABELS).out)
    assert all(part in text for part in ("m1 2 1 1 m2 1 1 1 m3 1 1 1 m4 1 0 1", "3 of 4", "reject =a drill"))
    assert "reject =a drill" in words(report(judged, "--voter", "m4", labels=LABELS).out)
    sheet = report(judged, "--format", "csv", labels=LABELS).out
    assert [list(row.values())[-5:] for row in csv.DictReader(io.StringIO(sheet))] == [
        ["", "reject", "'=a drill", "yes", "m1\nm2\nm3"],
        ["", "approve", "", "yes", "m1\nm2\nm3"],
        ["m3\nm4", "approve", "", "yes", ""],
        ["", "approve", "", "no", "m4"],
        ["", "", "", "", ""],
    ]
    assert json.loads(report(judged, "--json", labels=sheet).out)["voters"] == document["voters"]


def test_label_of_a_proposal_that_does_not_exist_is_refused(report, judged):
    output = report(judged, labels=f"{LABELS}prop-0006,reject", code=ExitCode.USAGE)
    assert (output.out, "prop-0006 (line 5)" in words(output.err)) == ("", True)


def test_label_outside_the_filter_is_named_and_not_counted(report, judged):
    output = report(judged, "--json", "--action", "quarantine", labels=LABELS)
    assert json.loads(output.out)["labeled"] == 2
    assert "prop-0002 (line 2), prop-0003 (line 3)." in words(output.err)


def test_note_of_a_label_cannot_control_the_terminal(report, judged):
    assert "\x1b" not in report(judged, labels="prop-0001,reject,\x1b[2J[red]").out


def test_shared_dissent_in_late_votes_names_the_colluders_and_agreement_names_nobody(report):
    builder = late_ledger(7)
    assert "not tested" in report(builder).out
    for number in range(25):
        proposal = settle(builder, builder.proposal(target=f"agent-{number}"), approve="m1 m2 m3 m4 m5")
        builder.block(*(late(builder, proposal, "approve" if number < 20 else "reject", name) for name in ("m6", "m7")))
        if number == 19:
            text = words(report(builder).out)
            assert ("none beyond chance in 20 proposals" in text, "bloc" in text) == (True, False)
    dissent = json.loads(report(builder, "--json").out)["shared_dissent"]
    assert (dissent["groups"], dissent["proposals"], dissent["pairs"][0]["shared"]) == ([["m6", "m7"]], 25, 5)
    assert "m6, m7 5 1.0 2e-05" in words(report(builder).out)
