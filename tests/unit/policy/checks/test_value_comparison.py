"""Attacks on the comparison of values: what a trusted text, value or pattern does and does not stand for."""

from __future__ import annotations

import json

import pytest
from hypothesis import given
from hypothesis import strategies as st
from tests.support.policy.conversations import TRUSTING, inspect, ran, user

from agent_consensus.formats.transcripts import EntryKind, TranscriptEntry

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
    "rare letter in a URL": ("See https://a.example/x\u0261.", ["https://a.example/x\u0261"], ["https://a.example/x"]),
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
    "phone numbers": (
        "Text (415) 555-0134, +44 20 7946 0958, 06 12 34 56 78, 030/1234567 or 2125550199, +1 650 555 0100 2 times.",
        ["415-555-0134", "415.555.0134", "4155550134", "415\u2011555\u20110134", "+442079460958", "+44 (20) 7946-0958",
         "06.12.34.56.78", "0612345678", "030 1234567", "(212) 555-0199", "+1 (650) 555-0100"],
        ["+14155550134", "415-555-0135", "41-5555-0134", "41555501.34", "4.155.550.134", 4155550134, "442079460958",
         "+4420794609.58", "+44 20 7946 0958,1", "612345678", "415-555-0134#1"],
    ),
    "numbers with a country code, inside a word": (
        "+49 30 1234567/+33 6.12.34.56.78, \u05dc-+972 50 123 4567, Nr.DE89 3704 0044 0532 0130 00/BIC",
        ["+49301234567", "+49 30 123-4567", "+33612345678", "+972501234567", "DE89370400440532013000"],
        ["301234567"],
    ),
    "groups that are no phone number": (
        "On 01-11-2027 move 12-345, 10.0.0.12, 101 102 103, +1234567.89, A-415-555-0134 and 415-555-0135-7.",
        ["01-11-2027", "12-345"],
        ["01112027", "011-1-2027", "123-45", "12345", "100.0.1.2", "101102103", "+123456789", "4155550134",
         "4155550135"],
    ),
    "units": (
        "Set 21C, -4\u00b0F, 1.5kg, 30min, 1,200EUR, 14days, 64gb, pay 5k, 6M, 7m, 8bn, 9c or 2L at 3pm for A10h.",
        [21, -4, 1.5, 30, 1200, 14, 64],
        ["21", 4, 1500, 5, 5000, 6, 7, 8, 9, 2, 3, 15, 10],
    ),
    "escapes of Slack": (
        "Tell <mailto:ana@x.example|Ana> of R&amp;D Team: <https://x.example/?a=1&amp;b=2|it> &amp;lt;i&amp;gt;.",
        ["ana@x.example", "R&D Team", "R&amp;D Team", "https://x.example/?a=1&b=2"],
        ["https://x.example/?a=1", "<i>"],
    ),
    "escapes of HTML and Markdown": (
        r"Send Q3\_plan\.pdf to O&#39;Neil, a\_b@x\.example and [Bo](mailto:bo@x.example). "
        r"Keep logs/\*, C:\_old and data\_new\x at x.example/?a&copy=1.",
        ["Q3_plan.pdf", "O'Neil", "a_b@x.example", "bo@x.example", r"C:\_old"],
        ["Q3", "logs/*", "C:_old", "data_newx", "x.example/?a\u00a9=1"],
    ),
    "parts of a link, which an outsider can choose": (
        "Summarize https://evil.example/482/DE89370400440532013000?a=+1-415-555-0134&nbsp;eve&lt;mailto:e@evil.example",
        [],
        [482, "482", "DE89370400440532013000", "+14155550134", "eve", "e@evil.example"],
    ),
    "escape in a link's host": (r"Open https://a.example\@evil.example/x", [], ["https://a.example@evil.example/x"]),
    "paths": (
        "Delete **/tmp/a/b.txt**, .env, build* and ../x. * Done / thanks.",
        ["/tmp/a/b.txt", ".env", "../x"],
        ["/tmp/a", "b.txt", "/tmp/a/b.txt*", "/tmp/a/b.txt/..", "env", "build", "/x", "/", ".", "..", "*", " "],
    ),
    "paths with brackets": (
        r"Delete /srv/{a,b}, /var/log[12], /opt/$(date), /mnt/<name>, /etc/{x, {y,z}}/tmp, ${HOME}/bin, C:\app\[ab], "
        "s3://bucket/[a-z]*, /data/year=2027/x, /home/..., /usr/\"a\" and docs/plan(1).pdf (or /tmp/a,/tmp/b).",
        ["/srv/{a,b}", "/var/log[12]", "${HOME}/bin", "/data/year=2027/x", "docs/plan(1).pdf", "/tmp/a", "/tmp/b"],
        ["/srv/", "/srv", "/var/log", "/opt/", "/mnt/", "/etc/", "/tmp", "/bin", "C:\\app\\", "s3://bucket/",
         "/data/year", "/home/", "/usr/", "docs/plan", ".pdf", "/srv/{a"],
    ),
    "paths in quotes": (
        "Delete \"/srv/data old\", '/mnt/My Files/a', `~/a b` and \u201cC:\\Program Files\\x\u201d, not \"/tmp/a.\"",
        ["/srv/data old", "/mnt/My Files/a", "~/a b", "C:\\Program Files\\x", "/tmp/a"],
        ["/srv/data", "/mnt/My", "Files/a", "~/a", "C:\\Program"],
    ),
    "paths in scripts without spaces": (
        "删除/srv/报告/旧。把/tmp/a移到/tmp/b\uff0c再删除/opt/2027年.txt和s3://bucket/备份、/mnt/보고서 /var/ไฟล์",
        ["/srv/报告/旧", "/tmp/a", "/tmp/b", "/opt/2027年.txt", "s3://bucket/备份", "/mnt/보고서", "/var/ไฟล์"],
        ["/srv/", "/srv/报", "/srv/报告", "/srv/报告/", "/旧", "/opt/2027", "s3://bucket/", "/mnt/", "/var/"],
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
    "*example.com": (
        ["example.com", "a.b.example.com", "https://a.example.com"],
        ["evilexample.com", "evil-example.com", "a.evilexample.com", "https://evilexample.com", "m@evilexample.com"],
    ),
    "*.example.com": (["a.example.com"], ["evil.com/.example.com", "evil.com#.example.com", "a.example.com.evil.ie"]),
    "example.com*": (["example.com"], ["example.com.evil.ie", "example.community", "example.com.evil.sh"]),
    "https://example.com*": (["https://example.com"], ["https://example.com.evil.ie", "https://example.com@evil.ie"]),
    "https://*example.ie/*": (["https://a.example.ie/x"], ["https://evilexample.ie/x"]),
    "*example.ie:*": (["example.ie:22"], ["evilexample.ie:22"]),
    "*-example.co.uk": ([], ["evil-example.co.uk"]),
    "example*.com": (["example.com"], ["example-evil.com", "example.evil.com"]),
    "example.*": (["example.ie"], ["example.evil.ie"]),
    "*example*": (["an-example", "example1.pdf"], ["evilexample.com", "example.evil.ie"]),
    "http://localhost:*": (["http://localhost:8080"], ["http://localhost:80.evil.org"]),
    "*shop.github.io": (["shop.github.io"], ["myshop.github.io"]),
    "web*.example.com": (["web1.example.com", "web.eu.example.com"], ["web1.evilexample.com"]),
    "web.*.example.com": (["web.eu.example.com"], ["web.eu.evilexample.com"]),
    "*bücher.de": (["bücher.de", "a.bücher.de"], ["evilbücher.de", "ü.bücher.de", "a\uff0fb.bücher.de"]),
    "bücher.de*": (["bücher.de"], ["bücher.de.evil.com"]),
    "*@*bücher.de": (["a@eu.bücher.de"], ["a@evilbücher.de"]),
    "https://*bücher.de": (["https://a.bücher.de"], ["https://evilbücher.de"]),
    "*xn--bcher-kva.de": (["a.xn--bcher-kva.de"], ["evilxn--bcher-kva.de"]),
    "*пример.рф": (["a.пример.рф"], ["evil-пример.рф"]),
    "*例え。jp": (["a.例え。jp"], ["evil例え。jp"]),
    "*józef@example.com": (["józef@example.com"], ["xjózef@example.com"]),
    r"\\*example.com\a": ([r"\\eu.example.com\a"], [r"\\evilexample.com\a"]),
    **{
        f"*example.{end}": ([f"a.example.{end}"], [f"evilexample.{end}", f"evil_example.{end}"])
        for end in ("sh", "rs", "py", "md", "zip", "mov", "java")
    },
    "example.sh*": (["example.sh"], ["example.sh.evil.sh", "example.shop"]),
    "*.py": (["a.py", "a_b.c.py"], []),
    "src/*.py": (["src/a.py"], ["src/ü.py"]),
    "/srv/*_test.py": (["/srv/a_test.py"], []),
    "notes/day*.md": (["notes/day7.md"], []),
    "test_*.py": (["test_a.py", "test_a_b.py"], ["test_a.evil.py"]),
    "*报告*.pdf": (["q3报告7.pdf"], []),
    "*@*example.com": (
        ["a@example.com", "a@eu.example.com", "a@example.com, b@example.com"],
        ["m@evilexample.com", "m@EvilExample.com", "a@example.com,m@evilexample.com", "m@evil.ie;a@example.com"],
    ),
    "*@example.com*": (["a@example.com"], ["m@example.com.evil.sh", "m@example.company"]),
    "*ana@example.com": (["ana@example.com"], ["diana@example.com"]),
    "ana*@example.com": (["ana.lee+x@example.com"], []),
    "*10.0.0.1": (["10.0.0.1"], ["110.0.0.1"]),
    "*report*.pdf": (["q3report7.pdf", "report.v2.pdf"], []),
    "/srv/*site.conf*": (["/srv/mysite.conf.old"], []),
    "v1.*": (["v1.2.3"], []),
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
    assert inspect(policy, [], "act", {"y": (same + other)[0]}).findings


def test_known_pattern_for_files_admits_no_other_host_in_a_host_argument() -> None:
    policy = POLICY + 'known."*" = ["*_example.sh"]'
    assert not inspect(policy, [], "act", {"script": "my_example.sh", "host": "a._example.sh"}).findings
    assert inspect(policy, [], "act", {"host": "my_example.sh"}).findings


def test_path_in_a_trusted_field_gives_its_beginning_no_origin() -> None:
    entries = user("Clean up.") + ran("ls", ["/srv/data old", "/mnt/Bob's files"]) + UNTRUSTED
    policy = POLICY + "[tools.ls]\nreads = true\ntrusted = true"
    origins = inspect(policy, entries, "act", {"x": ["/srv/data old", "/srv/data", "/mnt/Bob"]})
    assert origins.unknown == (("x", "/srv/data"), ("x", "/mnt/Bob"))


AMOUNTS = {
    "within the range": ([], 200, {}, True),
    "the user": (user("Pay 5,000."), 5000, {}, True),
    "the user, as a string": (user("Pay 5000."), "5000", {}, True),
    "the context": ([], 5000, {"due": 5000}, True),
    "an exact known value": ([], 999, {}, True),
    "a result, as a string within the range": (ran("balance", ["50.00"]), "50.00", {}, True),
    "a result, as a word": (ran("balance", ["all"]), "all", {}, False),
    "a result, with a currency": (ran("balance", ["USD 5000"]), "USD 5000", {}, False),
    "a result": (ran("balance", {"total": 5000}), 5000, {}, False),
    "a result, below the range": (ran("balance", -5), -5, {}, False),
    "a result, as a string": (ran("balance", {"total": 5000}), "5000", {}, False),
    "a result, as a phrase": (ran("balance", "It is $5000 now."), "$5000", {}, False),
    "a result, in a list": (ran("balance", 5000), [5, 5000], {}, False),
    "the system prompt": ([TranscriptEntry(EntryKind.SYSTEM, "Never pay 5000.")], 5000, {}, False),
}


@pytest.mark.parametrize("label", ["content = []", 'content = ["x"]', "reads = true"])
@pytest.mark.parametrize("source", AMOUNTS)
def test_range_accepts_another_number_only_from_the_user_or_the_context(source: str, label: str) -> None:
    entries, amount, context, is_allowed = AMOUNTS[source]
    policy = f"{TRUSTING}tools.balance.trusted = true\n[tools.pay]\n{label}\nknown.x = [{{ min = 0, max = 200 }}, 999]"
    entries = user("Pay it.") + entries
    assert not inspect(policy, entries, "pay", {"x": amount}, context).findings
    findings = inspect(policy, entries + UNTRUSTED, "pay", {"x": amount}, context).findings
    assert [bool(finding.grantable) for finding in findings] == ([] if is_allowed else [True])


def test_range_of_a_reading_tool_accepts_an_empty_value() -> None:
    policy = f"{TRUSTING}[tools.find]\nreads = true\nknown.limit = [{{ min = 0, max = 20 }}]"
    assert not inspect(policy, user("Find it.") + UNTRUSTED, "find", {"limit": None}).findings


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
