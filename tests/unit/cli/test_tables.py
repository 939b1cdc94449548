"""Tests of the layout of the tables that commands print."""

from __future__ import annotations

import io

from rich.console import Console

from replication.cli.common.output import table

ROWS = [("請求書", 7, ["approved", "a\nb"], None), ("two more words", 1234, "x", "")]


def printed(width: int, *, has_color: bool = False) -> list[str]:
    stream = io.StringIO()
    colors = "standard" if has_color else None
    console = Console(file=stream, width=width, color_system=colors, no_color=False)
    console.print(table("", ("name", ">count", "notes", "unused"), ROWS), crop=False)
    return stream.getvalue().splitlines()


def test_table_aligns_wide_characters_numbers_and_escaped_lines() -> None:
    assert printed(80) == [
        "name            count  notes   ",
        "請求書              7  approved",
        "                       a\\nb    ",
        "two more words   1234  x       ",
    ]


def test_table_wraps_between_words_and_then_becomes_a_list() -> None:
    assert printed(26)[-2:] == ["two more    1234  x       ", "words                     "]
    assert [line.rstrip() for line in printed(20)[:4]] == [
        "name   請求書",
        "count  7",
        "notes  approved",
        "       a\\nb",
    ]


def test_table_has_a_bold_header_and_colors_only_known_words() -> None:
    header, first, second, _ = printed(80, has_color=True)
    assert ("\x1b[1mname" in header, "\x1b[32mapproved" in first, "\x1b" in second) == (True, True, False)
