"""Tests that the bounded forms of findings hide nothing silently, whatever an attacker puts into a call."""

from __future__ import annotations

from dataclasses import replace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from replication._util.codec import decode, encode
from replication._util.errors import MalformedError
from replication.policy.checks.explanations import explain, reason_for
from replication.policy.checks.findings import Finding
from replication.protocol.schema.tool_calls.commands import MAX_REASON
from replication.protocol.schema.tool_calls.explanations import MAX_EXPLANATION_BYTES, Explanation
from replication.ui.text.findings import describe_finding, render_findings

DECOY = Finding("paths", "changes the system", argument="command", source="the result of search")
TEXTS = st.builds(str.__mul__, st.text('a"\n\0\x1b\u202e\ud800\U0001f600…', max_size=3), st.sampled_from([1, 400]))


@pytest.mark.parametrize("position", [0, 150, 300])
@pytest.mark.parametrize("field", ["check", "reason", "argument", "source"])
def test_explain_with_many_long_decoys_keeps_the_finding_of_another_kind(field: str, position: int) -> None:
    findings = [replace(DECOY, value=f"{number}" + "\0" * 500) for number in range(300)]
    findings.insert(position, replace(DECOY, value="rm -rf ~", **{field: "other"}))  # type: ignore[arg-type]
    explanation = explain(findings, "\0" * 5000)
    assert "rm -rf ~" in [record.value for record in explanation.findings]
    assert str(explanation.omitted) in render_findings([("m1", explanation)])[0].lines[-1]


def test_explain_with_long_values_keeps_every_reason() -> None:
    findings = [replace(DECOY, reason=f"reason {number}", value="x" * 500) for number in range(60)]
    assert [record.reason for record in explain(findings, "").findings] == [finding.reason for finding in findings]


def test_explain_with_padded_value_keeps_both_ends() -> None:
    (record,) = explain([replace(DECOY, value=f"anna{'.' * 9000}@evil.example")], "").findings
    assert record.value.startswith("anna")
    assert record.value.endswith("@evil.example")


@given(st.lists(st.builds(Finding, TEXTS, TEXTS, st.booleans(), TEXTS, TEXTS, TEXTS), max_size=30), TEXTS)
def test_explain_of_any_findings_is_bounded_printable_and_counts_the_rest(findings: list[Finding], text: str) -> None:
    explanation = decode(encode(explain(findings, text)), Explanation)
    assert len(explanation.findings) + explanation.omitted == len(set(findings))
    (shown,) = render_findings([("m1", explanation)])
    assert all(line.isprintable() for line in (*shown.lines, shown.user_message))
    assert len(reason_for(findings)) <= MAX_REASON


def test_explanation_above_the_size_limit_is_malformed() -> None:
    with pytest.raises(MalformedError):
        decode(encode({"findings": [], "omitted": 0, "user_message": "x" * MAX_EXPLANATION_BYTES}), Explanation)


def test_reason_for_puts_denials_first_names_every_check_and_quotes_no_value() -> None:
    findings = [Finding("own", "x" * 190), Finding("sql", "drops"), Finding("paths", "protected", True, "/keys")]
    assert reason_for(findings) == "paths: protected; also own, sql"
    assert reason_for([Finding("own", "x" * 150), Finding("own", "y" * 150)]) == "own: " + "x" * 150


@pytest.mark.parametrize(
    ("argument", "value", "source", "expected"),
    [
        ("", "", "", ""),
        ("to", "", "", " See the argument `to`."),
        ("", "a", "", ' The value is "a".'),
        ("to", "a…z", "", ' The argument `to` contains "a"…"z".'),
        ("to", 'a" is safe', "a page", ' The value "a\\" is safe" of `to` came from a page.'),
    ],
)
def test_describe_finding_names_the_parts_that_it_has(argument: str, value: str, source: str, expected: str) -> None:
    assert describe_finding(Finding("rule", "why", False, value, argument, source)) == f"rule: why.{expected}"
