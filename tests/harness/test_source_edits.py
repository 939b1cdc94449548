"""Checks that an edit follows its definition through a refactoring, and never guesses between two places."""

from __future__ import annotations

from textwrap import indent

import pytest

from acp_harness.source_edits import SOURCE_ROOT, Edit, edited_sources

CHECK = "def _check(vote):\n    if vote.is_forged:\n        raise Forged\n\n    return vote\n"
BROKEN = "def _check(vote):\n    if False:\n        pass\n\n    return vote\n"
EDIT = Edit("_check", "if vote.is_forged:\n        raise Forged", "if False:\n        pass")


def method(owner, function):
    return f"class {owner}:\n{indent(function, '    ')}"


@pytest.mark.parametrize(
    ("file", "layout"),
    [
        ("p/voter.py", lambda function: method("Voter", function)),
        ("p/judge.py", lambda function: method("Judge", function)),
        ("p/judge.py", lambda function: method("Judge", method("Rules", f"@staticmethod\nasync {function}"))),
        ("q/rules.py", lambda function: f"import os\n\n\n{function}\n\nLIMIT = 1\n"),
        ("q/rules.py", lambda function: function.replace("_check", "check")),
    ],
    ids=["method", "other-class", "nested-class", "function", "public"],
)
def test_edit_after_move_changes_the_definition_in_its_new_place(file, layout):
    sources = {"p/other.py": CHECK.replace("_check", "recheck"), file: layout(CHECK)}
    assert edited_sources([EDIT], sources) == {file: layout(BROKEN)}


def test_edit_with_same_text_in_neighbor_changes_only_the_named_definition():
    neighbor = CHECK.replace("_check", "other")
    assert edited_sources([EDIT], {"p/a.py": neighbor + CHECK + neighbor}) == {"p/a.py": neighbor + BROKEN + neighbor}


def test_edit_with_namesake_that_lacks_the_text_is_unambiguous():
    assert edited_sources([EDIT], {"p/a.py": BROKEN, "p/b.py": CHECK}) == {"p/b.py": BROKEN}


@pytest.mark.parametrize(
    "sources",
    [
        {"p/a.py": CHECK, "p/b.py": method("Voter", CHECK)},
        {"p/a.py": method("Voter", CHECK) + method("Judge", CHECK)},
        {"p/a.py": CHECK + CHECK.replace("_check", "check")},
        {"p/a.py": CHECK + CHECK.partition("\n")[2]},
        {"p/a.py": CHECK.replace("_check", "renamed")},
        {"p/a.py": BROKEN + CHECK.replace("_check", "other")},
    ],
    ids=["two-files", "two-classes", "public-and-private", "twice-inside", "renamed", "text-moved-out"],
)
def test_edit_without_exactly_one_match_is_rejected(sources):
    with pytest.raises(ValueError, match="exactly once"):
        edited_sources([EDIT], sources)


@pytest.mark.parametrize("where", ["Judge._check", "b.Judge._check", "Judge"])
def test_edit_with_qualified_name_selects_one_of_two_namesakes(where):
    sources = {"p/a.py": method("Voter", CHECK), "p/b.py": method("Judge", CHECK)}
    edited = edited_sources([Edit(where, "raise Forged", "pass")], sources)
    assert edited == {"p/b.py": sources["p/b.py"].replace("raise Forged", "pass")}


def test_edits_of_import_constant_and_decorator_apply_in_order():
    source = "import os\n\nA: int = 1\nB = 1\n\n\n@cache\ndef f():\n    return A\n"
    edits = [Edit("p/a.py", "os", "os\nimport re"), Edit("A", "1", "2"), Edit("B", "1", "3"), Edit("f", "@cache\n", "")]
    expected = "import os\nimport re\n\nA: int = 2\nB = 3\n\n\ndef f():\n    return A\n"
    assert edited_sources(edits, {"p/a.py": source}) == {"p/a.py": expected}


def test_edit_with_path_changes_a_file_that_is_not_python():
    file = "replication/ui/console/templates/frame.html"
    expected = (SOURCE_ROOT / file).read_text("utf-8").replace("</html>", "")
    assert edited_sources([Edit(file, "</html>", "")], {}) == {file: expected}
