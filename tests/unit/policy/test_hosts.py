"""Tests of destinations, of the `hosts` key, and of how a connection is shown."""

from __future__ import annotations

import pytest

from replication.policy.connections import evaluate_connection
from replication.policy.errors import PolicyError
from replication.policy.file.loading import parse_policy
from replication.protocol.schema.connections import CONNECT, Destination
from replication.ui.text.calls import ProposedCall, call_lines, call_parts, render_call
from replication.ui.text.describe import describe_call

POLICY = parse_policy({"a.toml": 'agents = ["coder"]\nhosts = ["a.example:443", "*.b.example:443", "[::1]:5432"]'})


@pytest.mark.parametrize(
    ("text", "canonical"),
    [
        ("A.Example.:443", "a.example:443"),
        ("1.example:1", "1.example:1"),
        ("[0:0::0A]:80", "[::a]:80"),
        ("[::ffff:7f00:1]:80", "127.0.0.1:80"),
    ],
)
def test_destination_in_any_spelling_has_one_form(text: str, canonical: str) -> None:
    assert str(Destination.parse(text)) == canonical


def test_destination_that_is_malformed_or_ambiguous_is_refused() -> None:
    numbers = "127.1", "2130706433", "0X7F000001", "0x7f.0.0.1", "0177.0.0.1", "1.2.3.0x4.", "::1", "[fe80::1%eth0]"
    names = (
        "",
        "a..b",
        "a@b",
        "a/b",
        "a b",
        "a\n",
        "a\0b",
        "*.a.b",
        "\N{KELVIN SIGN}.example",
        "[a.b]",
        "a." * 127 + "a",
    )
    for text in *(f"{host}:80" for host in numbers + names), "a", "a:0", "a:080", "a:65536", "a:80\n":
        with pytest.raises(ValueError, match=r"."):
            Destination.parse(text)


@pytest.mark.parametrize(
    ("arguments", "answer"),
    [
        ({"destination": "a.example:443"}, "allow"),
        ({"destination": "x.y.b.example:443"}, "allow"),
        ({"private_address": "[::1]:5432"}, "allow"),
        ({"destination": "a.example:80"}, "review"),
        ({"destination": "x.a.example:443"}, "review"),
        ({"destination": "a.example.org:443"}, "review"),
        ({"destination": "b.example:443"}, "review"),
        ({"destination": "xb.example:443"}, "review"),
        ({"destination": "x.b.example:4430"}, "review"),
        ({"private_address": "[::1]:22"}, "deny"),
        ({"destination": "A.example:443"}, "invalid"),
        ({"destination": ["a.example:443"]}, "invalid"),
        ({"destination": "a.example:443", "more": 1}, "invalid"),
        ({"host": "a.example:443"}, "invalid"),
        ({}, "invalid"),
    ],
)
def test_connection_is_allowed_only_by_the_hosts_of_its_agent(arguments: dict[str, object], answer: str) -> None:
    assert evaluate_connection(POLICY, "coder", arguments).answer == answer
    assert evaluate_connection(POLICY, "other", arguments).answer != "allow"
    assert evaluate_connection(None, "coder", arguments).answer != "allow"


def test_policy_file_with_a_setting_that_would_not_work_is_refused() -> None:
    entries = "a.example", "https://a.example:443", "A.example:443", "*:443", "*.com:443", "*.1.2.3.4:1", "a*.b.c:1"
    for text in *(f'hosts = ["{entry}"]' for entry in entries), f'tools."{CONNECT}".deny = true':
        with pytest.raises(PolicyError, match=r"a\.toml:1"):
            parse_policy({"a.toml": text})


def test_connection_is_shown_in_full_and_unlike_any_tool() -> None:
    arguments = {"destination": "good.org." * 25 + "evil.example:443"}
    shown = f"connect to {arguments['destination']}"
    assert call_lines(CONNECT, arguments) == call_parts(CONNECT, arguments) == [shown]
    assert (
        describe_call("coder", ProposedCall(CONNECT, arguments, {})).title
        == f"{shown} for coder, until the program exits"
    )
    for tool in shown, "connect", CONNECT.upper(), f"x.{CONNECT}":
        assert not render_call(tool, arguments).startswith("connect to")
