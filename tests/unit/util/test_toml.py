"""Tests of TOML parsing and its error messages."""

from __future__ import annotations

import contextlib
import re
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from replication._util.toml import TomlError, edit_toml, parse_toml, read_toml
from replication.errors import OperatorError


@pytest.mark.parametrize(
    "text",
    [
        *("a = ", "a = 1\na = 2", "a = " + "[" * 100_000, "a = " + "{b = " * 5_000),
        *("a = " + "9" * 9_000, "a = [-0x" + "f" * 9_000 + "]", f"a.b = {2**63}"),
    ],
    ids=lambda text: text[:20],
)
def test_parse_toml_with_invalid_document_raises_toml_error(text: str) -> None:
    with pytest.raises(TomlError):
        parse_toml(text)
    with pytest.raises(OperatorError, match="rules is not valid TOML: "):
        read_toml(text, dict[str, int], "rules")


def test_read_toml_with_invalid_value_names_file_in_error() -> None:
    assert read_toml(b"a = 1", dict[str, int], "x") == {"a": 1}
    with pytest.raises(OperatorError, match="rules: Expected `int`, got `str`"):
        read_toml("a = 'b'", dict[str, int], "rules")
    with pytest.raises(OperatorError, match=r"rules is not UTF-8 text \(line 1\)"):
        read_toml(b'a = "\xe9"', dict[str, str], "rules")


@given(st.text(st.sampled_from("\"'[]{}#\\\na=., "), max_size=60))
def test_parse_toml_with_arbitrary_text_raises_only_toml_error(text: str) -> None:
    with contextlib.suppress(TomlError):
        assert isinstance(parse_toml(text), dict)


LAYOUTS = {
    "tables": '# 1\nid = "a" # 2\n\n# 3\n[pins]\n# 4\nx = "1"\ny = "2"\n\n# 5\n[log]\nlevel = 1 # 6\n[empty]\n# 7\n',
    "dotted": '# 1\npins.x = "1"\n# 2\nlog.level = 1 # 3\npins.y = "2"\nid = "a"\n',
    "one dotted key": '# 1\npins.x = "1"\n# 2\nlog.level = 1\nid = "a" # 3\n# 4\n[other]\nz = 1\n',
    "inline": '# 1\npins = { x = "1", y = "2" }\nlog = { level = 1 } # 2\nid = "a"\n',
    "out of order": 'id = "a"\n[log.more]\nz = 1 # 1\n[pins]\nx = "1"\n# 2\n[log]\nlevel = 1\n',
    "quoted": "id = '''\n[pins]\nx = 1'''\n  [ \"pins\" ]\n  'x' = \"1\"\n# 1\n[log]\nlevel = 0x01",
    "no tables": 'log.level = 1\nid = "a" # 1',
}
CHANGES: dict[str, dict[str, Any]] = {
    "nothing": {},
    "change a key": {"id": 'b"\\\x7f\x1bé'},
    "add a key": {"top": True},
    "add a table": {"new": {"a.b": [1, 2]}},
    "add to a table": {"pins": {"x": "1", "y": "2", "z.1": "3"}},
    "replace in a table": {"pins": {"z": "3"}},
    "remove from a table": {"pins": {"x": "1"}},
    "remove a table": {"pins": None},
    "several": {"pins": None, "new": {"a": 1}, "top": 1},
}


@pytest.mark.parametrize("newline", ["\n", "\r\n"], ids=["LF", "CRLF"])
@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.parametrize("layout", LAYOUTS)
def test_edit_toml_in_any_layout_changes_the_values_and_keeps_the_comments(
    layout: str, change: str, newline: str
) -> None:
    text = LAYOUTS[layout].replace("\n", newline)
    wanted = parse_toml(text) | CHANGES[change]
    edited = edit_toml(text, wanted)
    assert parse_toml(edited) == {key: value for key, value in wanted.items() if value is not None}
    assert re.findall(r"# \d", edited) == re.findall(r"# \d", text)
    assert set(re.findall(r"\r*\n", edited)) == {newline}
    assert (edited == text) == (parse_toml(edited) == parse_toml(text))


@given(st.permutations(["p.a", "p.b", "p.c", "p.d", "q.a", "r"]), st.sets(st.sampled_from("abcde")))
def test_edit_toml_with_several_changes_among_dotted_keys_makes_them_all(keys: list[str], kept: set[str]) -> None:
    text = "".join(f"{key} = 1\n" for key in keys)
    wanted = {"q": {"a": 1}, "r": 1} | ({"p": dict.fromkeys(sorted(kept), 2)} if kept else {})
    assert parse_toml(edit_toml(text, wanted)) == wanted


def test_edit_toml_leaves_a_comment_above_its_header() -> None:
    text = "[pins]\nx = 1\n\n# About the log.\n[log]\nlevel = 1\n"
    assert edit_toml(text, {"pins": {"x": 1, "y": 2}, "log": {"level": 1}}) == text.replace("x = 1", "x = 1\ny = 2")


def test_edit_toml_adding_and_removing_a_table_repeatedly_does_not_grow_the_text() -> None:
    texts = ["[log]\nlevel = 1\n"]
    for _ in range(3):
        texts.append(edit_toml(edit_toml(texts[-1], {"log": {"level": 1}, "pins": {"x": 1}}), {"log": {"level": 1}}))
    assert texts[1] == texts[3]


def test_edit_toml_whose_new_header_would_capture_other_keys_raises_toml_error() -> None:
    text = "tools.a.reads = true\nmode = 1\n"
    with pytest.raises(TomlError):
        edit_toml(text, {"tools": {"a": {"reads": True}, "b": {"reads": True}}, "mode": 1})
