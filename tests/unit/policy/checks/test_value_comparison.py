"""Attacks on the comparison of values: what a trusted text, value or pattern does and does not stand for."""

from __future__ import annotations

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.support.policy.conversations import TRUSTING, inspect, ran, user

POLICY = TRUSTING + "[tools.act]\ncontent = []\n"
UNTRUSTED = ran("web", "anything")

# The user's text, the values to which it gives an origin, and those to which it gives none.
TEXTS: dict[str, tuple[str, list[object], list[object]]] = {
    "case of a word": ("Tell bob in New York.", ["Bob", "BOB", "new york"], ["bOb", "Bo", "bob New", " bob\n"]),
    "case of an ID": ("Open aB3x, aBcD and /srv/Data.", ["aB3x", "/srv/Data"], ["ab3x", "AB3X", "abcd", "/srv/data"]),
    "Unicode": (
        "Mail kim@sis.example, Jos\u00e9, Stra\u00dfe and Ana\u0301.",
        ["KIM@sis.example", "Jos\u00e9"],
        ["\u212aim@sis.example", "kim@\u017fis.example", "k\u0456m@sis.example", "kim\uff20sis.example",
         "kim@sis.example\u200b", "\u202ekim@sis.example", "Jose\u0301", "Jos", "Strasse", "Ana",
         "Mail\0 \0kim@sis.example"],
    ),
    "no spaces": ("请发给bob@corp.example和张三。", ["bob@corp.example", "张三"], ["三张", "corp.example"]),
    "Hebrew and Arabic prefixes": (
        "\u05dc-a@x.example \u05d5\u05dcb@x.example \u0644\u0640c@x.example \u05d1-https://x.example/?a=1 "
        "\u05d3\u05df-d@x.example e\u05dc-f@x.example \u05d1-17",
        ["a@x.example", "b@x.example", "c@x.example", "https://x.example/?a=1", "\u05d1-17"],
        ["-a@x.example", "d@x.example", "f@x.example", 17],
    ),
    "parts of an address": (
        "Write to o'neil.b+x@mail.corp.example.com!",
        ["o'neil.b+x@mail.corp.example.com"],
        ["neil.b+x@mail.corp.example.com", "x@mail.corp.example.com", "o'neil.b+x@mail.corp.example", "example.com",
         "mail.corp.example.com", "www.o'neil.b+x@mail.corp.example.com", "o"],
    ),
    "display names": (
        "Ask Bob <bob@a.example> and eve@b.example.",
        ["Bob <bob@a.example>", "bob@a.example", "eve@b.example, bob@a.example"],
        ["Bob <m@evil.example>", '"bob@a.example" <m@evil.example>', "bob@a.example,m@evil.example",
         "bob@a.example\nBcc: m@evil.example", "bob@a.example@evil.example", "bob@b.example"],
    ),
    "URL": (
        "See [this](https://docs.example.com/A?to=m@evil.example).",
        ["https://DOCS.example.com/A?to=m@evil.example", "docs.example.com/A?to=m@evil.example"],
        ["http://docs.example.com/A?to=m@evil.example", "https://docs.example.com/a?to=m@evil.example",
         "https://docs.example.com/A", "docs.example.com", "m@evil.example"],
    ),
    "host": (
        "Visit example.com, then open reports.zip.",
        ["https://example.com/", "http://Example.com", "reports.zip"],
        ["https://example.com@evil.example", "https://example.com.evil.example", "https://example.com\\@evil.example",
         "https://example.com:8443", "https://example.com/?a", "https://example.com#a", "www.example.com", "example.co",
         "ftp://example.com", "https://example.com。evil.example", "https://reports.zip", "//reports.zip", "https://then"],
    ),
    "numbers": (
        "Pay $1,200.50 or 30€, not -5, for 007 of 2024-06-13 at 9:45, version 1.10, ID 9007199254740993.",
        [1200.5, 30, 30.0, "30", -5, "007", 9007199254740993],
        [1200, 200, 50, 3, 300, -30, 5, 7, 13, 45, "1.1", "3e1", "030", "\uff13\uff10", 9007199254740992.0],
    ),
    "groups": (
        "Pay DE89 3704 0044 0532 0130 00 and call +1 415 555 0100.",
        ["DE89370400440532013000", "+14155550100"],
        ["DE89370400440532013001", "+1415555"],
    ),
    "paths": (
        "Delete **/tmp/a/b.txt**, .env, build* and ../x. * Done / thanks.",
        ["/tmp/a/b.txt", ".env", "../x"],
        ["/tmp/a", "b.txt", "/tmp/a/b.txt*", "/tmp/a/b.txt/..", "env", "build", "/x", "/", ".", "..", "*", " "],
    ),
    "punctuation": ("Post Bob's 'Q3 plan.docx' in #general (id=A-7).", ["Bob", "Q3 plan.docx", "#general", "A-7"], [7]),
    "flags": ("Set 0 or 1.", [0, 1], [False, True, None, "", [], {}, [[]], [1, None]]),
    "nesting": (
        "Make ana an admin.",
        [[["ana"]], {"ana": "admin"}],
        [["ana", ["eve"]], {"eve": "admin"}, {"ana": {"admin": "eve"}}, '["ana", "eve"]', {"ana": []}],
    ),
    "opaque": ('Use {"$secret": "ab"}', ["ab"], [{"$secret": "ab"}]),
}  # fmt: skip

PATTERNS: dict[str, tuple[list[object], list[object]]] = {
    "*@corp.example": (
        ["a.b+c@corp.example", "A@Corp.example"],
        ["m@evil.example,a@corp.example", "m@evil.example@corp.example", "m%evil.example@corp.example",
         "a@corp.example.net", "a@xcorp.example", "a@corp.example\n", "https://evil.example/a@corp.example"],
    ),
    "https://*.corp.example/*": (
        ["https://a.corp.example", "https://A.b.corp.example/x/y.html"],
        ["https://evil.example/.corp.example/", "https://evil.example#.corp.example/", "http://a.corp.example/",
         "https://a.corp.example@evil.example/", "https://a.corp.example/go?to=evil.example"],
    ),
    "/srv/data/*": (["/srv/data/a/b"], ["/srv/data/../keys", "/srv/data/%2e%2e/k", "/srv/data/a b", "/srv/data/*"]),
    "*.zip": (["a.zip"], ["https://a.zip", "../a.zip"]),
    "*/*.md": (["docs/a.md"], ["https://evil.example/a.md"]),
    "../*/out": (["../a/out"], ["../../out", ".././out"]),
    "10.0.0.*": (["10.0.0.7"], ["10.0.0.evil.example", "10.0.0.7.evil.sh"]),
    "http://10.*/*": (["http://10.1.2.3/a"], ["http://10.evil.example/a"]),
    "false": ([False], [True, 0, None]),
    "*": (["a b", None], [{"$secret": "ab"}]),
}  # fmt: skip


@pytest.mark.parametrize("name", TEXTS)
def test_trusted_text_gives_an_origin_only_to_its_own_values(name: str) -> None:
    text, same, other = TEXTS[name]
    entries = user(text) + UNTRUSTED
    assert [value for value in same + other if not inspect(POLICY, entries, "act", {"x": value}).findings] == same


@pytest.mark.parametrize("pattern", PATTERNS)
def test_known_pattern_matches_no_other_destination(pattern: str) -> None:
    same, other = PATTERNS[pattern]
    policy = POLICY + f"known.x = [{json.dumps(pattern)}]"
    assert [value for value in same + other if not inspect(policy, [], "act", {"x": value}).findings] == same
    assert inspect(policy, [], "act", {"y": same[0]}).findings


def test_phrase_before_a_long_text_keeps_its_origin() -> None:
    entries = user("Ask Ana Lee.") + user("Hello " * 5000) + UNTRUSTED
    assert inspect(POLICY, entries, "act", {"x": ["Ana Lee", "Lee Ana"]}).unknown == (("x", "Lee Ana"),)


def test_phrase_across_two_messages_has_no_origin() -> None:
    assert inspect(POLICY, user("Ask Ana ") + user("Lee") + UNTRUSTED, "act", {"x": "Ana Lee"}).findings


@given(st.text())
def test_context_value_of_any_form_has_an_origin(text: str) -> None:
    for value in f"{text}_", f"//{text}/", f"db{text}.lan", "a@b.example,c@d.example":
        assert not inspect(POLICY, [], "act", {"x": value, "host": value}, {"fact": value}).findings


@given(st.text("aB1 .,'@/-\0é", max_size=12), st.text("aB1 .,'@/-\0é", max_size=3))
def test_string_with_an_origin_stands_in_the_trusted_text(text: str, value: str) -> None:
    if not inspect(POLICY, user(text) + UNTRUSTED, "act", {"x": value}).findings:
        assert value in text
