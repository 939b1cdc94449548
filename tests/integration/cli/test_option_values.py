"""Every option of `acp` and `acp-harness` that takes a duration or a list goes through the one parser."""

from __future__ import annotations

import re
import shlex

import pytest
import typer
from tests.docs.reference.cli import programs

from replication._util.names import split_names
from replication.admin.issuer.tokens import token_command
from replication.cli.common.options import parse_agent_name
from replication.errors import CallerError
from replication.protocol.crypto.roles import Role

TEXT_DURATIONS = {"--cooldown", "--every", "--expires", "--lifetime"}
"""The options that have no default unit. Their commands call `parse_duration_ms`."""

FILE_LISTS = {"--archives", "--calls", "--from", "--gate", "--policy", "--proposals"}


def walk(command, name):
    yield from ((f"{name} {parameter.opts[0]}", command, parameter) for parameter in command.params)
    for verb, subcommand in getattr(command, "commands", {}).items():
        yield from walk(subcommand, f"{name} {verb}")


@pytest.fixture(scope="module")
def parameters():
    """The parameters by command line, each with a function that gives the value that its command receives."""
    return {
        line: (item, lambda value, item=item, command=command: item.process_value(typer.Context(command), value))
        for name, program in programs().items()
        for line, command, item in walk(program, name)
    }


def test_every_duration_option_takes_units_and_refuses_nonsense(parameters):
    words = r"timeout|window|expir|every|interval|grace|second|days|lifetime|cooldown|delay|duration|wait|ttl|-ms$"
    found = set()
    for line, (item, parse) in parameters.items():
        kind, option = item.type_descriptor.annotation, item.opts[0]
        if option in TEXT_DURATIONS:
            assert item.metavar == "DURATION", line
        elif kind is float or item.metavar == "DURATION" or (kind is not bool and re.search(words, option)):
            found.add(option)
            unit = {"DURATION": 1, "DAYS": 86_400}[item.metavar]
            assert [parse("36h"), parse("1 d 12 h"), parse("2.5")] == [129_600 / unit, 129_600 / unit, 2.5], line
            assert item.default is None or parse(item.default) == float(item.default[:-1]), line
            for text in ("nan", "inf", "-1", "1e30", "soon", *(["0"] if item.min else [])):
                with pytest.raises(CallerError, match=option):
                    parse(text)
    assert found >= {"--timeout", "--window", "--expiry", "--grace", "--wait", "--days", "--seconds"}


def test_every_list_option_splits_its_values(parameters):
    found = set()
    for line, (item, parse) in parameters.items():
        if item.multiple and item.opts[0] in FILE_LISTS:
            assert not item.callback, line
        elif item.multiple:
            found.add(item.opts[0])
            assert item.metavar.endswith(",..."), line
            words = ["c d"] if item.opts[0] == "--agent" else ["c", "d"]
            assert parse(["a,b", " c d ,, e,", "", '"f, g"']) == ["a", "b", *words, "e", "f, g"], line
            with pytest.raises(CallerError, match="is empty"):
                parse([" , "])
        else:
            assert not re.search("(?i)comma-|commas|repeat(ed|able)\\.", item.help or ""), line
    assert found >= {"--agent", "--hosts", "--voter", "--executor", "--action", "--deny", "--endpoint", "--follow"}


def test_single_agent_is_never_a_list(parameters):
    singles = [parse for item, parse in parameters.values() if is_agent(item) and not item.multiple]
    assert len(singles) >= 6
    for parse in singles:
        assert [parse("Support Bot"), parse('"a,b"')] == ["Support Bot", "a,b"]
        with pytest.raises(CallerError, match="takes one name"):
            parse("a,b")


def is_agent(item):
    return getattr(item.callback, "__wrapped__", None) is parse_agent_name


def test_blank_belongs_to_an_agent_but_not_to_a_tool(parameters, capsys):
    _, agents = parameters["acp admin issuer token --agent"]
    assert agents(["a, crew/Triage Agent , b"]) == ["a", "crew/Triage Agent", "b"]
    assert "takes 'crew/Triage Agent' as one name" in capsys.readouterr().err
    assert parameters["acp propose --deny"][1](["git/push git/tag"]) == ["git/push", "git/tag"]
    names = ["a,b", "Support Bot", "crew"]
    assert agents(shlex.split(token_command(Role.ENFORCER, "host", names))[7::2]) == names


def test_url_keeps_its_commas():
    assert split_names("http://u:p,w@a/x,https://b, http://c,") == ["http://u:p,w@a/x", "https://b", "http://c"]
