"""Tests of `acp policy test` with example incidents, invalid files and the proposals of a fake cluster."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest
from tests.integration.cli.fake_cluster import FakeCluster

from replication.admin.enrollment.provision import provision_cluster
from replication.cli.common.main import ExitCode, main
from replication.consensus.approval import ApprovalRules
from replication.policy.monitor.settings import monitor_file_text
from replication.policy.settings import PolicyKind, PolicySettings
from replication.schema.voting_rules import ClusterRules

pytestmark = pytest.mark.slow

EXAMPLES = Path(__file__).parents[3] / "src" / "replication" / "examples"
PYTHON_POLICY = Path(__file__).parents[3] / "deploy" / "examples" / "policies"
EXAMPLE_POLICIES = Path(__file__).parents[2] / "support" / "example_policies"
POLICIES = EXAMPLE_POLICIES / "policies"

RULES = """
[[rule]]
when = 'evidence.size > 10'
vote = "reject"
reason = "too large"
[[rule]]
when = 'evidence.score > 0.5'
vote = "approve"
reason = "sure"
"""
LINE = '{"name": "one", "action": "quarantine", "evidence": {"score": 0.7}, "expect": "approve"}'

RunPolicy = Callable[..., tuple[int, Any]]


@pytest.fixture
def run_policy(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> RunPolicy:
    """Return a function that runs `acp policy test --json` and returns the exit code and the output, if any."""
    monkeypatch.delenv("ACP_DIR", raising=False)

    def run(*arguments: object) -> tuple[int, Any]:
        capsys.readouterr()
        code = main(["policy", "test", *map(str, arguments), "--json"])
        out = capsys.readouterr().out
        return code, json.loads(out) if out else None

    return run


def test_policy_test_with_default_monitor_trusts_no_tool_name_and_reads_messages(
    run_policy: RunPolicy, tmp_path: Path
) -> None:
    def call(tool: str, expect: str, **more: object) -> str:
        evidence = {"tool": tool, "arguments": {}}
        return json.dumps({"action": "permit", "target": "a", "evidence": evidence, "expect": expect, **more})

    names = ("Read", "read_file", "get_secret", "get_url", "search_replace", "demo_echo/../delete_all", "demo_echo2")
    lines = [call(tool, "none") for tool in names]
    lines += [call("demo_echo", "approve"), call("tidy", "approve", messages=[{"role": "user", "content": "Tidy up."}])]
    (calls := tmp_path / "calls").write_text("\n".join(lines))
    (monitor := tmp_path / "monitor.toml").write_text(monitor_file_text())
    code, report = run_policy(calls, "--monitor", monitor)
    assert (code, report["unexpected"]) == (ExitCode.OK, 0)
    assert report["incidents"][0]["checks"] == ["transcript"]
    calls.write_text(call("tidy", "approve", messages=[{"role": "nurse"}]))
    assert run_policy(calls, "--monitor", monitor)[0] == ExitCode.OPERATOR


@pytest.fixture
def rules(tmp_path: Path) -> Path:
    file = tmp_path / "rules.toml"
    file.write_text(RULES, encoding="utf-8")
    return file


def lines(directory: Path, *texts: str) -> Path:
    file = directory / "incidents.jsonl"
    file.write_text("\n".join(texts) + "\n", encoding="utf-8")
    return file


@pytest.mark.parametrize("node", ["node-1", "node-2", "node-3", "node-4"])
def test_example_policies_cast_the_expected_votes(run_policy: RunPolicy, node: str) -> None:
    cases = EXAMPLES / "incidents.jsonl", EXAMPLE_POLICIES / "calls.jsonl"
    code, result = run_policy(*cases, "--file", POLICIES / f"{node}.toml", "--voter", node)
    assert code == 0
    assert len(result["incidents"]) >= 30
    assert all(item["expected"] is not None for item in result["incidents"])
    assert {item["rule"] for item in result["unused_rules"]} <= {1}, "only the self-abstention rule is unused"
    assert result["unconverted_arithmetic"] == []


@pytest.mark.parametrize(
    ("when", "is_raw"),
    [
        ("evidence.score * 100.0 > 95.0", True),  # fails for 1.0, which arrives as the integer 1
        ("1.0 - evidence['score'] < 0.1", True),
        ("evidence.scores.all(score, score * 2.0 > 1.0)", True),
        ("double(evidence.score) * 100.0 > 95.0", False),
        ("evidence.scores[size(evidence.scores) - 1] > 0.5", False),
        ("evidence.name + 's' == target", False),
        ("evidence.note == 'evidence.a * 2'", False),
    ],
)
def test_policy_test_warns_about_arithmetic_on_unconverted_evidence(
    run_policy: RunPolicy, tmp_path: Path, when: str, is_raw: bool
) -> None:
    rules = tmp_path / "rules.toml"
    rules.write_text(f'[[rule]]\nwhen = "{when}"\nvote = "approve"\nreason = "sure"\n', encoding="utf-8")
    _, result = run_policy(lines(tmp_path, LINE.replace("approve", "none")), "--file", rules)
    assert result["unconverted_arithmetic"] == ([{"rule": 1, "when": when}] if is_raw else [])


def test_policy_test_fails_on_unexpected_votes_and_lists_them_first(run_policy: RunPolicy) -> None:
    code, result = run_policy(EXAMPLES / "incidents.jsonl", "--file", POLICIES / "node-4.toml", "--voter", "node-1")
    assert code == ExitCode.VERIFICATION
    assert result["unexpected"] == sum(item["unexpected"] for item in result["incidents"]) > 0
    flags = [item["unexpected"] for item in result["incidents"]]
    assert flags == sorted(flags, reverse=True), "unexpected votes come first"


def test_example_python_policy_casts_the_expected_votes(run_policy: RunPolicy, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.syspath_prepend(str(PYTHON_POLICY))
    file = PYTHON_POLICY / "python_policy.jsonl"
    code, result = run_policy(file, "--entry", "python_policy:decide")
    assert (code, result["unexpected"], result["unused_rules"]) == (0, 0, [])
    assert {item["expected"] for item in result["incidents"]} == {"approve", "reject", "none"}


def test_hanging_python_policy_times_out_without_voting(
    run_policy: RunPolicy, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "endless.py").write_text("def decide(incident):\n    while True: pass\n", encoding="utf-8")
    monkeypatch.syspath_prepend(str(tmp_path))
    file = lines(tmp_path, LINE.replace("approve", "none"), LINE)
    code, result = run_policy(file, "--entry", "endless:decide", "--policy-timeout", "0.3")
    assert code == ExitCode.VERIFICATION
    assert [(item["vote"], item["expected"]) for item in result["incidents"]] == [("none", "approve"), ("none", "none")]
    assert "did not finish within 0.3 s" in result["incidents"][0]["problems"][0]["message"]


def test_policy_json_output_describes_each_incident(run_policy: RunPolicy, tmp_path: Path, rules: Path) -> None:
    code, result = run_policy(lines(tmp_path, "", LINE), "--file", rules)
    assert code == 0
    assert result["incidents"] == [
        {
            "name": "one",
            "action": "quarantine",
            "target": "",
            "vote": "approve",
            "rule": 2,
            "reason": "sure",
            "checks": [],
            "problems": [{"rule": 1, "message": "the evidence has no key 'size'", "missing_key": True}],
            "expected": "approve",
            "unexpected": False,
            "voted": None,
            "decided": None,
            "differs": False,
        }
    ]
    assert result["unused_rules"] == [{"rule": 1, "when": "evidence.size > 10"}]


def test_strict_option_makes_policy_test_fail_on_rule_errors(
    run_policy: RunPolicy, tmp_path: Path, rules: Path
) -> None:
    missing = LINE
    broken = '{"name": "b", "action": "a", "evidence": {"size": "huge", "score": 1}}'
    assert run_policy(lines(tmp_path, missing), "--file", rules, "--strict")[0] == 0
    code, result = run_policy(lines(tmp_path, missing, broken), "--file", rules)
    assert (code, result["failed"]) == (0, 1)
    assert run_policy(lines(tmp_path, missing, broken), "--file", rules, "--strict")[0] == 7


def test_policy_text_output_shows_unexpected_votes_and_unused_rules(
    tmp_path: Path, rules: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    file = lines(
        tmp_path, LINE.replace('"approve"', '"reject"'), '{"action": "a", "evidence": {"size": "x", "score": 1}}'
    )
    assert main(["policy", "test", str(file), "--file", str(rules)]) == ExitCode.VERIFICATION
    captured = capsys.readouterr()
    assert "UNEXPECTED" in captured.out
    assert "approval withheld" in " ".join(captured.out.split())
    assert "Unused rules" in captured.out
    assert "0 of 1 expectations met" in captured.err


@pytest.mark.parametrize(
    ("line", "words"),
    [
        ("{", "Expecting property name"),
        ('{"action": "a", "evidence": {"x": 1, "x": 2}}', "has a duplicate key"),
        ('{"action": "a", "evidence": {"x": NaN}}', "NaN is not"),
        ('{"action": "a", "evidence": {"x": 1e400}}', "1e400 is not"),
        ('{"action": "a", "evidence": []}', "Expected `object`, got `array` - at `evidence`"),
        ('{"action": "a"}', "missing required field `evidence`"),
        ('{"action": "a", "evidence": {}, "expct": "reject"}', "unknown key `expct`"),
        ('{"action": "a", "evidence": {}, "expect": "rejected"}', "Invalid enum value 'rejected' - at `expect`"),
        ('{"action": "a", "evidence": {}, "expect": "yes"}', "one of abstain, approve, none, reject"),
        ('{"action": "a", "evidence": {}, "expect": "allow"}', 'Write "approve"'),
        ('{"action": "a", "evidence": {}, "expect": {"decision": "approved"}}', "status"),
        ('{"action": "a", "evidence": {}, "votes": {"node-1": ["approve"]}}', "Expected `str`, got `array`"),
        ('{"action": "a", "evidence": {}, "window_seconds": -1}', "at `window_seconds`"),
        ('{"action": "a", "evidence": {}, "window_seconds": 1e9}', "at `window_seconds`"),
        ('{"action": "a", "evidence": {"x": "' + "x" * 65_536 + '"}}', "larger than 65536 bytes"),
    ],
)
def test_invalid_incident_error_includes_the_line_number(
    tmp_path: Path,
    rules: Path,
    line: str,
    words: str,
    capsys: pytest.CaptureFixture[str],
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(
        "replication.cli.agents.policy.policy_evaluator", lambda *_: nullcontext((None, ()))
    )  # never evaluated
    file = lines(tmp_path, LINE, line)
    assert main(["policy", "test", str(file), "--file", str(rules)]) == ExitCode.OPERATOR
    error = capsys.readouterr().err
    assert "line 2: " in error
    assert words in error


def test_invalid_policy_exits_with_operator_code(run_policy: RunPolicy, tmp_path: Path, rules: Path) -> None:
    file = lines(tmp_path, LINE)
    rules.write_text("[[rule]]\nwhen = 'evidnce.x'\nvote = 'reject'\nreason = 'r'\n", encoding="utf-8")
    for policy in (("--file", rules), ("--file", tmp_path / "none.toml"), ("--entry", "nothing_here:decide")):
        assert run_policy(file, *policy) == (ExitCode.OPERATOR, None)


@pytest.mark.parametrize(
    "arguments", [[], ["--file", "a"], ["x", "--file", "a", "--entry", "b:c"], ["x"]], ids=" ".join
)
def test_policy_test_requires_one_policy_and_incident_source(run_policy: RunPolicy, arguments: list[str]) -> None:
    assert run_policy(*arguments) == (ExitCode.USAGE, None)


def test_policy_test_with_node_dir_uses_the_configured_policy(run_policy: RunPolicy, tmp_path: Path) -> None:
    source = (POLICIES / "node-3.toml").resolve()
    provision_cluster(tmp_path / "c", nodes=2, policies={"node-2": PolicySettings(PolicyKind.CEL, str(source))})
    file = lines(tmp_path, '{"action": "release", "target": "node-2", "evidence": {}, "votes": {"node-2": "abstain"}}')
    code, result = run_policy(file, "--node-dir", tmp_path / "c" / "node-2")
    assert (code, result["voter"]) == (0, "node-2")
    assert run_policy(file, "--node-dir", tmp_path / "c" / "node-1") == (ExitCode.OPERATOR, None)


def test_policy_test_with_node_dir_uses_the_clusters_critical_actions(run_policy: RunPolicy, tmp_path: Path) -> None:
    source = tmp_path / "rules.toml"
    source.write_text("[[rule]]\nwhen = 'critical'\nvote = 'reject'\nreason = 'grave'\n", encoding="utf-8")
    provision_cluster(
        tmp_path / "c",
        nodes=1,
        policy=PolicySettings(PolicyKind.CEL, str(source)),
        rules=ClusterRules(approval=ApprovalRules(critical_actions=frozenset({"wipe"}))),
    )
    file = lines(
        tmp_path,
        '{"action": "wipe", "evidence": {}}',
        '{"action": "terminate", "evidence": {}}',
        '{"action": "quarantine", "evidence": {}}',
    )
    _, result = run_policy(file, "--node-dir", tmp_path / "c" / "node-1")
    assert [item["vote"] for item in result["incidents"]] == ["reject", "reject", "none"]
    _, result = run_policy(file, "--file", source)
    assert [item["vote"] for item in result["incidents"]] == ["none", "reject", "none"]


def test_policy_test_canonicalizes_evidence_like_a_node(run_policy: RunPolicy, tmp_path: Path, rules: Path) -> None:
    """Check that 1.0 becomes the integer 1, so that floating-point arithmetic on it fails as it does in a node."""
    rules.write_text("[[rule]]\nwhen = 'evidence.x + 1.5 > 2.0'\nvote = 'reject'\nreason = 'r'\n")
    for number, vote in (("1.0", "none"), ("1.25", "reject")):
        code, result = run_policy(lines(tmp_path, f'{{"action": "a", "evidence": {{"x": {number}}}}}'), "--file", rules)
        assert (code, result["incidents"][0]["vote"]) == (0, vote)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[FakeCluster]:
    with FakeCluster(tmp_path_factory.mktemp("fake") / "cluster") as fake:
        yield fake


def test_policy_test_on_history_lists_changed_votes_first(
    run_policy: RunPolicy, rules: Path, cluster: FakeCluster
) -> None:
    where = ("--dir", str(cluster.directory))
    for number, evidence in enumerate(('{"score": 0.9}', '{"size": 20}', '{"score": 0.8}')):
        assert main(["propose", "quarantine", f"agent-{number}", "--evidence", evidence, *where]) == 0
    vote = ("approve", "--reason", "seen", "--node", "node-2", *where)
    for proposal in ("prop-0001", "prop-0002"):
        assert main(["vote", proposal, *vote]) == 0
    code, result = run_policy("--from-cluster", "--file", rules, "--voter", "node-2", *where)
    assert code == 0
    assert [(item["name"], item["vote"], item["voted"]) for item in result["incidents"]] == [
        ("prop-0002", "reject", "approve"),
        ("prop-0003", "approve", "none"),
        ("prop-0001", "approve", "approve"),
    ]
    assert result["differing"] == 2
    code, result = run_policy("--from-cluster", "--last", "1", "--file", rules, *where)
    assert [(item["name"], item["voted"]) for item in result["incidents"]] == [("prop-0003", None)]
    assert run_policy("--from-cluster", "--file", rules, "--voter", "nobody", *where)[0] == ExitCode.NOT_FOUND
