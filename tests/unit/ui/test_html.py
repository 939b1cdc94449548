"""Tests for HTML escaping and the shared page components."""

from __future__ import annotations

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.support.ui.html_page import Page

from acp_harness.faults.report import bullets, facts, table, verdict
from agent_consensus.formats.escape import printable
from replication.errors import OperatorError
from replication.ui.html import Markup, document, evidence, join, milliseconds, moment, save, text

EVIL = """<script src="x">alert('1')</script><img src=x onerror=alert(2)>" onload="&amp;"""
FRAME = ["html", "head", "meta", "meta", "meta", "title", "style", "body"]


@given(st.text())
def test_document_with_arbitrary_text_creates_no_extra_elements(content: str) -> None:
    page = Page(document(content, [text(content), table(["a"], [[content]], content), bullets([content], content)]))
    shown = ["div", "table", "caption", "thead", "tr", "th", "tbody", "tr", "td", "ul", "li"]
    assert page.tags in (FRAME + shown, [*FRAME, *(tag for tag in shown if tag != "caption" or content)])
    assert page.loads == []


def test_html_components_escape_script_injection() -> None:
    parts = [facts({EVIL: EVIL}), verdict(EVIL, EVIL), join([EVIL, EVIL], EVIL), table([EVIL], [[EVIL]])]
    page = document(EVIL, parts)
    assert {"script", "img"}.isdisjoint(Page(page).tags)
    assert page.count("&lt;script") == 10
    assert 'onload="' not in page


def test_markup_is_not_escaped_twice() -> None:
    inner = text("<b>")
    assert inner == "&lt;b&gt;"
    assert (text(inner), join([Markup("<b>"), "<"])) == (inner, "<b>&lt;")


@pytest.mark.parametrize("char", ["\n", "\x1b", "\x7f", "\u202e", "\ud800", "\u2066"])
def test_text_escapes_control_and_bidirectional_characters(char: str) -> None:
    assert text(f"a{char}b") == f"a{printable(char)}b" != f"a{char}b"
    document(char, []).encode("utf-8")


def test_none_renders_as_dash_and_empty_list_renders_nothing() -> None:
    assert text(None) == "-"
    assert bullets([]) == ""


@pytest.mark.parametrize(
    ("value", "shown"),
    [(None, None), (0, "0 ms"), (999.4, "999 ms"), (1000, "1.00 s"), (119_999, "120.00 s"), (150_000, "2.5 min")],
)
def test_duration_is_formatted_in_ms_seconds_or_minutes(value: float | None, shown: str | None) -> None:
    assert milliseconds(value) == shown


@pytest.mark.parametrize(
    ("at_ms", "shown"),
    [(0, "1970-01-01 00:00:00 UTC"), (2**63 - 1, "9223372036854775808 ms"), (-(10**18), "-1000000000000000000 ms")],
)
def test_timestamp_out_of_calendar_range_is_formatted_as_a_number(at_ms: int, shown: str) -> None:
    assert moment(at_ms) == shown


def test_table_right_aligns_numeric_columns() -> None:
    html = table([">count", "name"], [[1, "a"]])
    assert '<th scope="col" class="number">count</th><th scope="col">name</th>' in html
    assert '<td class="number">1</td><td>a</td>' in html
    with pytest.raises(ValueError, match="zip"):
        table(["one"], [["a", "b"]])


def test_document_has_a_restrictive_content_security_policy() -> None:
    page = document("t", [])
    assert "default-src 'none'; style-src 'unsafe-inline'" in page
    assert page.index("Content-Security-Policy") < page.index("<style>")


def test_save_to_unwritable_path_raises_operator_error(tmp_path: Path) -> None:
    save(tmp_path / "new" / "page.html", "x")
    with pytest.raises(OperatorError, match="could not be written"):
        save(tmp_path / "new", "x")


def test_evidence_html_shows_summary_first_and_nests_values() -> None:
    shown = evidence({"calls": [{"tool": "curl"}], "summary": "It left."})
    assert shown.index("It left.") < shown.index("calls")
    assert '<li><dl class="evidence"><dt class="theirs">tool</dt>' in shown


def test_evidence_html_links_only_plain_https_urls() -> None:
    link = '<a href="https://logs.example/a?b=1&amp;c" target="_blank" rel="noopener noreferrer">'
    assert link in evidence({"a": "See https://logs.example/a?b=1&c."})
    others = ["http://a.example", "javascript:alert(1)//https://a", "https://good.example@evil.example"]
    others += [
        'https://a.example/"onclick="x',
        "https://g\u043eod.example",
        "https://a.example\\@b",
        "https://a/\u202e",
    ]
    assert "<a " not in evidence({"a": others})
