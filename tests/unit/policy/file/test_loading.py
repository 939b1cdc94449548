"""Tests of the format of policy files: errors, labels, the choice of a file, and the JSON Schema."""

from __future__ import annotations

import json
import tomllib
from pathlib import Path

import jsonschema  # type: ignore[import-untyped]
import pytest

from replication.policy.checks.labels import Labels, matches_name
from replication.policy.errors import PolicyError
from replication.policy.file.format import VoterTable
from replication.policy.file.loading import MAX_POLICY_BYTES, LoadedFile, parse_policy, read_policy
from replication.policy.file.validation import validate_policy

ROOT = Path(__file__).parents[4]
PROPOSAL = '[[proposal]]\nwhen = "true"\nvote = "none"\n'
CHECK = '[[check]]\nname = "own"\nentry = "a:b"\n'
VOTER = '[voter]\nentry = "a:b"\n'

WRONG_SHAPES = [
    ('agent = ["a"]', 1, '"agents"'),
    ('\nagents = "a"', 2, "array"),
    ('mode = "audit"', 1, '"shadow"'),
    ('[tools.a]\nreads = "yes"', 2, "boolean"),
    ("[tools.a]\nreads = true\n[tools.b]\nread = true", 4, '"reads"'),
    ("[tools.a]\nallow = true", 2, "deny or review"),
    ('\nhosts = ["example.org:443"]', 2, "unknown key 'hosts'"),
    ('[tools.a]\nmode = "shadow"', 2, "top-level"),
    ("\n[tools.mail.send]\nreads = true", 2, '[tools."mail.send"]'),
    ('[tools.a]\nknown = { to = "x" }', 2, "array"),
    ('[tools.a]\ndeny = [{ reason = "x" }]', 2, "when"),
    ("[tools.a]\ndeny = '''\n[tools.b]\nx = 1'''\n[tools.b]\nx = 1", 6, "reads"),
    ('\r\ntools.a.content = [\r\n"x", # ]\r\n]\r\ntools.b.content = [1]', 5, "string"),
    ('[[rule]]\nwhen = "true"', 1, "[[proposal]]"),
    ('[proposal]\nwhen = "true"', 1, "[[proposal]]"),
    (PROPOSAL + PROPOSAL.replace("none", "deny"), 6, '"reject"'),
    (PROPOSAL + '[[proposal]]\nvote = "none"', 4, "when"),
    ("\n[voter]\ntimeout_seconds = 5", 2, "entry"),
    (VOTER + "timeout = 5", 3, '"timeout_seconds"'),
]
"""Files that the JSON Schema rejects too, each with the line of the error and a part of the fix."""

WRONG_VALUES = [
    ("\n\nx = = 1\n\n", 3, "TOML"),
    ("a = " + "[" * 5000 + "]" * 5000, 1, "TOML"),
    ('\nagents = ["support-*"]', 2, "exact"),
    ("agents = []\n[tools.a]\ndeny = true", 1, "no agent"),
    ('\nprotected_paths = ["keys"]', 2, "absolute"),
    ('\n[tools."get_?"]', 2, "wildcard"),
    ('[tools."Edit|Write"]\ndeny = true', 1, "wildcard"),
    ('[tools.a]\nknown.url = ["https://example.*"]', 2, "HOST/*"),
    ('[tools.a]\nknown.url = ["git+ssh://git@example.*?a"]', 2, "HOST/*"),
    ("[tools.a]\ncontent = true", 2, "list"),
    ("[tools.a]\nreview = false", 2, "remove"),
    ('[tools.a]\ntrusted = ["*_id"]', 2, "pattern"),
    ('[tools.a]\ntrusted = ["rows[0].id"]', 2, "without indexes"),
    ('[tools.a]\ncontent = ["changes."]', 2, "path"),
    ("[tools.a]\nknown = { items.quantity = [1] }", 2, "needs quotes"),
    ("[tools.a]\nknown = { n = [{ min = 2, max = 1 }] }", 2, "at least min"),
    ('[tools.a]\npin = "abc"', 2, "sha256:"),
    ('[tools.a]\nskip = ["origins"]', 2, '"origin"'),
    ('[tools.a]\nskip = ["shell"]', 2, "unknown check 'shell'"),
    ('[tools.a]\nskip = ["rule"]', 2, "unknown check"),
    ('[tools.a]\n\ndeny = "amount > 1"', 3, "args.amount"),
    ('[tools.a]\ndeny = ["true", "1 +"]', 2, "1 +"),
    ('[tools.a]\ndeny = ""', 2, "condition"),
    ('[tools.a]\ndeny = "args.a.lowerAscii() == 1"', 2, "lowerAscii"),
    ('[tools.a]\ndeny = "tool.matches(args.a)"', 2, "literal"),
    (f'[tools.a]\ndeny = "true{" || true" * 600}"', 2, "4096"),
    (f'[tools.a]\ndeny = "{"(" * 1000}true{")" * 1000}"', 2, "condition"),
    ("[quarantine]\nwindow_seconds = 60", 1, "threshold"),
    ("[quarantine]\nthreshold = 101", 2, "100"),
    *((VOTER + f"timeout_seconds = {seconds}", 3, "1 to 600") for seconds in (0, 601)),
    *((VOTER.replace("a:b", entry), 2, "module:function") for entry in ("a", "a..b:c", "a/b.py:c", "a:b-c")),
    (PROPOSAL + VOTER, 4, "[[proposal]]"),
    (CHECK.replace("a:b", "a"), 3, "module:function"),
    (CHECK + CHECK, 5, "rename"),
    (CHECK.replace("own", "origin"), 2, "built-in"),
    (PROPOSAL.replace("none", "approve"), 1, "reason"),
    (PROPOSAL + f'reason = "{"é" * 1025}"', 4, "1024"),
    (PROPOSAL.replace("true", "args.a"), 2, "evidence"),
    (PROPOSAL.replace("true", "action == 'permit'"), 2, "[tools.NAME]"),
]


@pytest.mark.parametrize(("text", "line", "fix"), WRONG_SHAPES + WRONG_VALUES, ids=lambda value: str(value)[:40])
def test_policy_file_with_error_names_file_line_and_fix(text: str, line: int, fix: str) -> None:
    with pytest.raises(PolicyError) as caught:
        validate_policy({"p.toml": text})
    assert caught.value.reason == "POLICY_INVALID"
    assert str(caught.value).startswith(f"p.toml:{line}: ")
    assert fix in str(caught.value)
    assert len(str(caught.value)) < 600


def test_json_schema_accepts_the_shipped_files_and_rejects_wrong_shapes() -> None:
    schema = json.loads((ROOT / "deploy/docs/reference/policy.schema.json").read_bytes())
    jsonschema.Draft7Validator.check_schema(schema)
    validator = jsonschema.Draft7Validator(schema)
    for file in validate_policy(read_policy(ROOT / "src/replication/policy/samples/shipped")).files:
        validator.validate(tomllib.loads(file.text))
    assert [text for text, _, _ in WRONG_SHAPES if validator.is_valid(tomllib.loads(text))] == []


@pytest.mark.parametrize(
    ("first", "second"),
    [
        ("", ""),
        ('agents = ["a"]', 'agents = ["b", "a"]'),
        *((first, f"agents = []\n{second}") for first in (PROPOSAL, VOTER) for second in (PROPOSAL, VOTER)),
    ],
)
def test_policy_set_with_conflicting_files_names_both(first: str, second: str) -> None:
    with pytest.raises(PolicyError, match=r"two\.toml:\d: one\.toml"):
        parse_policy({"one.toml": first, "two.toml": second})


@pytest.mark.parametrize(("more", "seconds"), [("", 60), ("timeout_seconds = 1", 1), ("timeout_seconds = 600", 600)])
def test_policy_set_with_voter_in_a_file_for_no_agent_has_its_function_and_timeout(more: str, seconds: int) -> None:
    policies = validate_policy({"tools.toml": "", "voter.toml": f"agents = []\n{VOTER}{more}"})
    assert policies.voter == VoterTable("a:b", seconds)


@pytest.mark.parametrize("stem", ["my_voter", "my-voter", "2nd"])
def test_read_policy_with_python_file_names_its_function_and_covers_no_agent(stem: str) -> None:
    policies = parse_policy(read_policy(Path(f"voters/{stem}.py")))
    assert (policies.voter, policies.select("agent-7")) == (VoterTable(f"{stem}:vote"), None)


@pytest.mark.parametrize("stem", ["my.voter", "my voter", "a:b", 'a:b"\n#'])
def test_read_policy_with_python_file_that_has_no_module_name_fails(stem: str) -> None:
    with pytest.raises(PolicyError):
        read_policy(Path(f"{stem}.py"))


def test_policy_set_selects_the_nearest_ancestor_or_the_default() -> None:
    policies = parse_policy({"default": "", "team": 'agents = ["team"]', "bob": 'agents = ["team/bob"]'})
    expected = {"team": "team", "team/eve": "team", "team/bob/x": "bob", "teams": "default", "x/team": "default"}
    assert {name: getattr(policies.select(name), "path", None) for name in expected} == expected


def test_policy_set_digest_depends_only_on_what_decides() -> None:
    digest = parse_policy({"a": "[tools.a]\nreads = true\n[tools.b]"}).digest
    assert parse_policy({"b": "# note\n[tools.b]\n[tools.a]\nreads = true"}).digest == digest
    assert parse_policy({"a": "[tools.a]\n[tools.b]\nreads = true"}).digest != digest


@pytest.mark.parametrize(
    ("tool", "labels"),
    [
        ("get_day", Labels(True, True, ("note", "query"), True, ("id",))),
        ("get_mail", Labels(True)),
        *((name, Labels(content=("note",), trusted_fields=("id",))) for name in ("Get_day", "x.get_day", "pay")),
    ],
)
def test_labels_of_matching_tables_add_up_unless_one_is_false(tool: str, labels: Labels) -> None:
    text = """[tools]
    "*" = { content = ["note"] }
    "**" = { trusted = ["id"] }
    "get_*" = { reads = true, trusted = true, content = ["query"] }
    get_mail = { reads = false, trusted = false, content = false }
    pay = { review = "untrusted" }
    """
    assert LoadedFile("p.toml", text).content.labels_of(tool) == labels


@pytest.mark.parametrize(("pattern", "name", "other"), [("a*a", "aa", "a"), ("*b*b", "abab", "ab"), ("a", "a", "ab")])
def test_name_pattern_matches_only_whole_names_without_overlap(pattern: str, name: str, other: str) -> None:
    assert (matches_name(pattern, name), matches_name(pattern, other)) == (True, False)


@pytest.mark.parametrize("content", [None, b"# caf\xe9", b"#" * (MAX_POLICY_BYTES + 1)], ids=["none", "latin", "large"])
def test_read_policy_without_a_usable_file_fails(tmp_path: Path, content: bytes | None) -> None:
    (tmp_path / ".hidden.toml").touch()
    if content is not None:
        (tmp_path / "p.toml").write_bytes(content)
    for path in tmp_path, tmp_path / "p.toml":
        with pytest.raises(PolicyError):
            read_policy(path)
