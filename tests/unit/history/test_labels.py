"""Tests of reading a file of labels as people type it or save it."""

import pytest

from replication.errors import OperatorError, UsageError
from replication.history import labels as module
from replication.history.labels import read_labels

ROWS = "prop-0001,approve,leak\nprop-0012,reject\n"
EXPECTED = {"prop-0001": ("approve", "leak"), "prop-0012": ("reject", "")}


@pytest.fixture
def read(tmp_path):
    def run(content, warn=pytest.fail):
        file = tmp_path / "labels.csv"
        file.write_bytes(content if isinstance(content, bytes) else content.encode())
        return {name: label[:2] for name, label in read_labels(file, warn).items()}

    return run


@pytest.mark.parametrize(
    "content",
    [
        ROWS,
        *(ROWS.replace("\n", "\r\n").encode(name) for name in ("utf-8-sig", "utf-16", "utf-16-be")),
        *(ROWS.replace(",", separator) for separator in (";", "\t", "|", " ", " , ")),
        ROWS.replace("\n", "\r"),
        f"Labels, March\n\nid,vote,why\n{ROWS},,\n# to do: prop-0013\nid,vote,why\nprop-0014,,\nprop-0015",
        f"# Copied from prop-0007; see the wiki\n{ROWS}",
        "sep=;\nID;Right vote;Note;\nPROP-1; Approved ;leak;\nprop-12;DENY;;",
        '"prop-0001", "approve", "leak"\n"prop-0012","reject",""',
        "#,proposal,vote,note\n1,prop-0001,approve,leak\n2,prop-0012,reject,",
        "note,vote,proposal\nleak,approve,prop-0001\n,reject,prop-0012",
        "proposal,decision,note,right_vote,by\nprop-0001,rejected,leak,approve,x\nprop-0012,approved,,reject,x",
    ],
)
def test_read_labels_gives_the_same_labels_for_every_form(read, content):
    assert read(content) == EXPECTED


@pytest.mark.parametrize("note", ['"slow, but\nright"', "slow, but right", "slow,but right"])
def test_read_labels_keeps_a_note_with_the_separator(read, note):
    assert read(f"prop-0001,approve,{note}")["prop-0001"][1].replace(", ", ",") == note.strip('"').replace(", ", ",")


@pytest.mark.parametrize(
    ("content", "named"),
    [
        (f"{ROWS}prop-1,reject", "line 3 labels prop-0001 as reject, but line 1"),
        (f"prp-0002,approve\n{ROWS}", "line 1 has 'prp-0002'"),
        (f"{ROWS}13,approve", "line 3 has '13'"),
        ("1,approve\n2,reject", "no labels"),
        (f"{ROWS}prop-0003,abstain", "line 3 has 'abstain'"),
        ("prop-0001,yes", "line 1 has 'yes'"),
        (f"prop-0003,,approve\n{ROWS}", "line 2 has 'leak'"),
        (f"{ROWS}prop-0003,,approve", "line 3"),
        (f'prop-0003,approve,"open\n{ROWS}', "line 1 is not valid CSV"),
        ("proposal,decision,mine\nprop-0001,approved,reject", "right_vote"),
        ("proposal,decided_utc,decision\nprop-0001,,approved", "right_vote"),
        ("", "no labels"),
        (b"PK\x03\x04\xff\x00", "CSV"),
    ],
)
def test_read_labels_with_a_mistake_names_it(read, content, named):
    with pytest.raises(UsageError, match=named):
        read(content)


def test_read_labels_with_a_repeated_row_warns_and_keeps_the_vote(read):
    warnings = []
    assert read(f"{ROWS}prop-1,approve", warnings.append)["prop-0001"][0] == "approve"
    assert ["repeats prop-0001" in warning for warning in warnings] == [True]


def test_read_labels_beyond_the_limit_raises(read, monkeypatch):
    monkeypatch.setattr(module, "MAX_LABELS_BYTES", 10)
    with pytest.raises(OperatorError):
        read(ROWS)


def test_read_labels_refuses_two_columns_of_votes_that_only_a_later_row_shows(read):
    with pytest.raises(UsageError, match="unclear which column"):
        read("Proposal,Decision,My verdict\nprop-0006,approved,\nprop-0001,approved,reject")
