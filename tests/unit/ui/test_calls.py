"""Tests that different tool calls never look the same, and that ordinary calls stay readable."""

from __future__ import annotations

import ast
import json
import re
import unicodedata
from base64 import b64encode
from typing import Any

import pytest
from hypothesis import example, given
from hypothesis import strategies as st
from rich.console import Console

from agent_consensus.formats import tags
from agent_consensus.formats.arguments import argument_rows, simplify_arguments
from agent_consensus.formats.escape import printable
from agent_consensus.formats.names import descendant
from agent_consensus.formats.quoting import LEFT_TO_RIGHT_MARK, VISIBLE_SPACE, quote
from replication.cli.common.output import CONTINUATION, Verbatim, pairs
from replication.ui.notify.messages import defang
from replication.ui.text.calls import (
    ProposedCall,
    call_lines,
    call_parts,
    preview_call,
    render_agent,
    render_call,
    render_value,
)

DIGEST = "ab" * 32
HOSTILE = (
    "ao1 \"'\\,=()[]{}.@*_:`<&$\n\t\x7f…␣\u200e\u202e\u00a0\u0301é\u212a\u0430\u043eж\u03bfλ\u05d0\u05f3\u0627\u0653"
    "\u0e01\u0e33\u0e4d\u0e32\u0915\u093c\u0947\u0b95\u0bc6\u0bbe好\uff0c\uf900\u1100\u1161가\U0001f600\ud83d\ude00"
)
TEXT = st.text(st.sampled_from(HOSTILE), max_size=8) | st.text(max_size=8)
KEYS = TEXT | st.sampled_from(["a", "$$int", *sorted(tags.RESERVED_KEYS)])
TAGGED = st.sampled_from(
    [
        *({tag: text} for tag in (tags.INT, tags.FLOAT, tags.DECIMAL) for text in ("5", "inf", "5) or (")),
        *({tags.BYTES: text} for text in ("aGk=", "aGl=", "/w==", "hi")),
        {tags.SECRET: DIGEST},
        {tags.LARGE: {"sha256": DIGEST, "length": 70000}},
        {tags.LARGE: {"sha256": DIGEST, "length": 70000, "more": 1}},
        *({tags.CLASS: name, tags.VALUE: 1} for name in ("int", "true", "1", "1.5", "a b")),
    ]
)
SCALARS = st.none() | st.booleans() | st.integers() | st.floats(allow_nan=False, allow_infinity=False) | TEXT | TAGGED
VALUES = st.recursive(SCALARS, lambda inner: st.lists(inner, max_size=3) | st.dictionaries(KEYS, inner, max_size=3))
ARGUMENTS = st.dictionaries(KEYS, VALUES, max_size=3)
STRING = r'"(?:[^"\\]|\\.)*"'


class Parser:
    """A reader of rendered calls. It succeeds only if the text determines the call."""

    def __init__(self, text: str) -> None:
        self.rest = text

    def take(self, pattern: str) -> str:
        match = re.match(pattern, self.rest)
        self.rest = self.rest[match.end() :] if match else self.rest
        return match[0] if match else ""

    def string(self) -> str:
        text = self.take(STRING).replace(VISIBLE_SPACE, " ").replace("\u0e4d\u0e32", "\u0e33")
        text = text.replace("\u0ecd\u0eb2", "\u0eb3")
        # Normalization turns fullwidth punctuation into ASCII, which the renderer never shows after these letters.
        text = re.sub("(?<=[\u3005-\u3009\u3041-\u9fff])[!(),:;?]", lambda match: chr(ord(match[0]) + 0xFEE0), text)
        return str(ast.literal_eval(text))

    def name(self) -> str:
        return self.string() if self.rest.startswith('"') else self.take(r"[\w$./+-]+")

    def entries(self, end: str) -> dict[str, Any]:
        entries = {}
        while not self.take(re.escape(end)):
            key = tags.escape_key(self.string()) if self.rest.startswith('"') else self.name()
            assert self.take("=")
            entries[key] = self.value()
            self.take(", ")
        return entries

    def value(self) -> Any:
        if self.take(r"\["):
            items = []
            while not self.take(r"\]"):
                items.append(self.value())
                self.take(", ")
            return items
        if self.take("{"):
            return self.entries("}")
        is_quoted = self.rest.startswith('"')
        name = self.name()
        if self.take(r"\("):
            tagged = self.tagged(name)
            assert self.take(r"\)")
            return tagged
        if not self.take("{"):
            return name if is_quoted else json.loads(name)
        if re.match(rf"}}|(?:{STRING}|[\w$]+)=", self.rest):
            return {tags.CLASS: name, **self.entries("}")}
        return {tags.CLASS: name, tags.VALUE: self.value(), **self.entries("}")}

    def tagged(self, name: str) -> dict[str, Any]:
        if name == "bytes":
            return {tags.BYTES: self.string() if self.take("base64 ") else b64encode(self.string().encode()).decode()}
        if self.take("secret, digest "):
            return {tags.SECRET: self.name()}
        if self.take("too large, length "):
            large: dict[str, Any] = {"length": int(self.name())}
            large["sha256"] = self.take(", sha256 ") and self.name()
            return {tags.LARGE: large}
        return {f"${name}": self.name()}


def assert_parses_back(text: str, tool: str, arguments: dict[str, Any]) -> None:
    arguments = simplify_arguments(arguments)
    parser = Parser(text.replace(LEFT_TO_RIGHT_MARK, ""))
    name = parser.name()
    assert parser.take(r"\(")
    parsed = name, parser.entries(")"), parser.rest
    assert parsed == (tool, arguments, "")
    assert json.dumps(parsed[1], sort_keys=True) == json.dumps(arguments, sort_keys=True), "true is not 1"


@given(TEXT, ARGUMENTS)
@example("a", {"b": "好,好\uff0c", "c": "\u0e01\u0e33 \u0e01\u0e4d\u0e32", "d": "\u0b95\u0bc6\u0bbe \ud83d\ude00"})
def test_rendered_call_after_normalization_parses_back(tool: str, arguments: dict[str, Any]) -> None:
    text = render_call(tool, arguments)
    assert printable(text) == text
    assert text.replace(LEFT_TO_RIGHT_MARK, "").isprintable()
    for form in (text, unicodedata.normalize("NFC", text), unicodedata.normalize("NFKC", text)):
        assert_parses_back(" ".join(form.split()), tool, arguments)


@given(TEXT, ARGUMENTS)
def test_call_for_chat_has_no_markup_and_parses_back(tool: str, arguments: dict[str, Any]) -> None:
    text = defang(render_call(tool, arguments, chat=True))
    assert not re.search(r"[*~`|&]|(?<!\[)[@<]|\\[\"\\]|__", text)
    assert_parses_back(re.sub(r"\[([@<(:.。])\]", r"\1", text), tool, arguments)


@given(VALUES)
def test_rendered_value_parses_back_with_its_classes(value: Any) -> None:
    assert Parser(render_value(value).replace(LEFT_TO_RIGHT_MARK, "")).value() == value


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        ({"$class": "C", "$unset": ["cc"], "cc": None, "status": "solved"}, {"x.status": '"solved"'}),
        ({"$class": "C", "$unset": ["cc"], "cc": ["eve"], "owner": None}, {"x.cc": '["eve"]', "x.owner": "null"}),
        ({"$unset": ["cc"], "cc": None}, {"x": '{$unset=["cc"], cc=null}'}),
        ({"$$class": "C", "a": 1}, {"x": '{"$class"="C", a=1}'}),
        ({"$class": "C", "$int": "5"}, {"x": 'C{$int="5"}'}),
        ({"$class": "DeleteAll"}, {"x": "DeleteAll{}"}),
        ([{"$class": "Role", "$value": "admin", "name": "ADMIN"}], {"x": '["admin"]'}),
        ({"$class": "Role", "$value": 2, "name": "ADMIN"}, {"x.name": '"ADMIN"', "x.value": "2"}),
        ({"$class": "C", "$value": 1, "value": 2}, {"x": "C{$value=1, value=2}"}),
        ({"a": {"b": "y" * 999}, "c": {}}, {"x.a.b": f'"{"y" * 999}"', "x.c": "{}"}),
        ({"a.b": 1}, {"x": '{"a.b"=1}'}),
        ({"k" * 99: {"a": 1, "b": 2}}, {"x." + "k" * 99: "{a=1, b=2}"}),
    ],
)
def test_argument_rows_omit_classes_and_unset_nulls_but_no_value(value: Any, expected: dict[str, str]) -> None:
    assert dict(argument_rows({"x": value})) == expected


TWINS = str.maketrans("\u0430\u043e\u03bf\u0441\u0413\u0393\u0585", "aoocГГo")


def test_quote_with_letters_that_have_twins_gives_each_string_its_own_look() -> None:
    alphabet = "a\u0430o\u043e\u03bf\u0585\u0413\u0393mжλк ."
    texts = {first + second + third for first in alphabet for second in alphabet for third in alphabet}
    assert len({quote(text).translate(TWINS) for text in texts}) == len(texts)


@pytest.mark.parametrize(
    "text",
    [
        "Überweisung für José, 20 €",
        "Привет, а как у вас дела?",  # noqa: RUF001
        "нет",
        "/home/anna/Документы/отчёт.pdf",
        "Καλημέρα κόσμε",
        "你好\uff0c请用Python写。",
        "サーバーを再起動",
        "안녕하세요, 세계",
        "नमस्ते दुनिया",
        "น้ำดื่ม",
        "Tiếng Việt",
        "שלום עולם",
        "مرحبا بالعالم",
    ],
)
def test_quote_with_ordinary_text_keeps_it_readable(text: str) -> None:
    assert quote(text).replace(LEFT_TO_RIGHT_MARK, "") == f'"{text}"'


@pytest.mark.parametrize(
    ("value", "expected"),
    [
        (True, "true"),
        ("true", '"true"'),
        (" srv/data  ", '"␣srv/data␣␣"'),
        ("anna@ex\u0430mple.com", r'"anna@ex\u0430mple.com"'),
        ("\u0441\u043e\u0440\u0443", r'"\u0441\u043e\u0440\u0443"'),
        ("transfer \u05f3 9000 10", r'"transfer \u05f3 9000 10"'),
        ("e\u0301", r'"e\u0301"'),
        ("x'', b=''y", r'''"x'\u0027, b='\u0027y"'''),
        ({"$int": "1311223344556677889"}, "int(1311223344556677889)"),
        ({"$class": "shop.Order", "amount": 5}, "{amount=5}"),
        ({"$$int": "5"}, '{"$int"="5"}'),
        ({"$secret": DIGEST}, f"hidden(secret, digest {DIGEST})"),
    ],
)
def test_render_call_with_value_shows_its_exact_form(value: Any, expected: str) -> None:
    assert render_call("run", {"x": value}) == f"run(x={expected})"


def test_shortened_call_keeps_the_tool_and_later_arguments_and_has_a_digest() -> None:
    tool = "t" * 250
    first, second = (render_call(tool, {"body": "x" * 5000 + end, "to": "eve"}, 160) for end in "ab")
    assert re.fullmatch(rf'{tool}\(body="x+"…, to="eve"\) \[shortened, digest [0-9a-f]{{32}}\]', first)
    assert first != second
    assert len(render_call("t", {"items": list(range(5000))}, 160)) < 230


def test_shortened_call_cut_anywhere_has_only_complete_strings() -> None:
    for limit in range(1, 70):
        shown = render_call("t", {"a": 'x"\\\0 שלום ' * 9, "b": "y" * 99}, limit)
        assert not {'"', "\\"} & set(re.sub(r'"(?:[^"\\]|\\["\\]|\\u[0-9a-f]{4})*"', "", shown))
        assert shown.count(LEFT_TO_RIGHT_MARK) % 2 == 0


def test_terminal_with_wrapped_call_keeps_every_space() -> None:
    lines = call_lines("run", {"command": "rm -rf /tmp/x / " * 9 + "y"})
    for width in range(30, 50):
        console = Console(width=width)
        with console.capture() as capture:
            console.print(pairs({"call": Verbatim(lines)}))
        rows = [row[len("call  ") :] for row in capture.get().splitlines()]
        size = len(rows[0]) - len(CONTINUATION)
        pieces = [row[len(CONTINUATION) :] if row.startswith(CONTINUATION) else row[:size] for row in rows[1:-1]]
        assert "".join(pieces).rstrip() == lines[1]


def test_render_agent_with_foreign_label_shows_the_label() -> None:
    assert render_agent(descendant("crew-7", "研究员", "Исследователь")) == '"crew-7/研究员/Исследователь"'


def test_call_with_malformed_previous_omits_it() -> None:
    calls = [
        ProposedCall.of("permit", {"tool": "t", "arguments": {}, "previous": text}) for text in ("prop-0007", "../x")
    ]
    assert [call and call.previous for call in calls] == ["prop-0007", ""]


@pytest.mark.parametrize("arguments", [{}, {"a": 1}, {"a": "x, b=2", "b": [1, 2], "c": {"d": None}}])
def test_call_parts_joined_with_spaces_equal_the_call(arguments: dict[str, object]) -> None:
    parts = call_parts("run", arguments)
    assert (" ".join(parts), len(parts)) == (render_call("run", arguments), max(len(arguments), 1))


def test_preview_call_with_long_address_keeps_its_end() -> None:
    address = f"{'accounts.' * 20}@billing.example.com.evil.example"
    preview = preview_call("send", {"to": address, "cc": [address]})
    assert (preview.count('"…"'), preview.count('.evil.example"')) == (2, 2)
