"""Tests for what a grant allows when a voter signs a verdict, and for the grants that a node offers to approvers."""

from __future__ import annotations

from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st
from msgspec.structs import replace
from tests.support.policy.evaluations import encoded_call, evaluate_now
from tests.support.protocol.ledger_builder import START_MS, LedgerBuilder

from agent_consensus.formats.canonical import canonical_json
from replication.node.core.tool_calls.grants import GrantIndex
from replication.node.rpc.proposal_responses import proposal_info
from replication.policy.checks.explanations import explain
from replication.policy.file.loading import parse_policy
from replication.policy.file.policy import FilePolicy
from replication.policy.result import Evaluation
from replication.protocol.schema.commands import Revoke
from replication.protocol.schema.masks import mask_text
from replication.protocol.schema.tool_calls.grants import (
    MAX_GRANTS_PER_CALL,
    MAX_VALUE_BYTES,
    Grant,
    grantable_value,
    value_in,
)
from replication.protocol.schema.tool_calls.permits import (
    Permit,
    PermitVerdict,
    SignedVerdicts,
    VerdictValue,
    excerpt_of,
)

pytestmark = pytest.mark.usefixtures("fast_signatures")

ADDRESS = "x@example.com"
TOKEN = "ghp_" + "A" * 36
LONGEST = "x" * (MAX_VALUE_BYTES - 2)
TEXT = """
[tools."pay*"]
content = ["note", "amount"]
review = "has(args.amount) && args.amount > 100"
deny = "has(args.amount) && args.amount > 1000"
"""
POLICY = FilePolicy(parse_policy({"policy.toml": TEXT}))


@pytest.fixture
def builder(fast_signatures: None) -> LedgerBuilder:
    return LedgerBuilder()


def evaluate(arguments: dict[str, Any], tool: str = "pay") -> Evaluation:
    """Evaluate a call without a transcript, so that no value has an origin."""
    return evaluate_now(POLICY, encoded_call(tool, arguments))


def judge(builder: LedgerBuilder, arguments: dict[str, Any], now_ms: int = START_MS, **fields: Any) -> Evaluation:
    index = GrantIndex(builder.store.disclosures.get)
    index.load(builder.store.state.grants)
    request = builder.request(**fields)
    return index.apply([builder.store.state], request, evaluate(arguments, request.tool), now_ms)


@pytest.mark.parametrize(
    ("granted", "arguments", "answer"),
    [
        (ADDRESS, {"to": ADDRESS}, "allow"),
        (ADDRESS, {"to": [ADDRESS], "amount": 5}, "allow"),
        (ADDRESS, {"to": "y@example.com"}, "review"),
        (ADDRESS, {"to": ADDRESS.upper()}, "review"),
        (ADDRESS, {"to": ADDRESS + " "}, "review"),
        (ADDRESS, {"to": f"{ADDRESS},y@example.com"}, "review"),
        (ADDRESS, {"to": {ADDRESS: "y"}}, "review"),
        (ADDRESS, {"cc": ADDRESS}, "review"),
        (ADDRESS, {"to": ADDRESS, "note": "see https://evil.example"}, "review"),
        (ADDRESS, {"to": ADDRESS, "amount": 101}, "review"),
        (ADDRESS, {"to": ADDRESS, "amount": 1001}, "deny"),
        (ADDRESS, {"to": ADDRESS, "amount": "5"}, "invalid"),
        (ADDRESS, {"to": ADDRESS, "note": TOKEN}, "deny"),
        (1, {"to": 1}, "allow"),
        (1, {"to": "1"}, "review"),
        (1, {"to": True}, "review"),
        ("1", {"to": ["1", 1]}, "review"),
        (None, {"to": None}, "allow"),
        ("null", {"to": ["null", None]}, "review"),
        ("[]", {"to": []}, "review"),
        (2.0**53, {"to": {"$int": str(2**53 + 1)}}, "review"),
        pytest.param(LONGEST, {"to": LONGEST}, "allow", id="longest"),
        pytest.param(LONGEST, {"to": LONGEST + "y"}, "review", id="longer"),
    ],
)
def test_grant_allows_only_its_exact_value(
    builder: LedgerBuilder, granted: object, arguments: dict[str, Any], answer: str
) -> None:
    builder.granted(value=canonical_json(granted).decode())
    evaluation = judge(builder, arguments)
    assert evaluation.answer == answer
    assert answer != "allow" or (evaluation.grants, evaluation.reason) == ((1,), "granted by prop-0001")


@pytest.mark.parametrize(
    "other",
    [
        {"agent": "crew"},
        {"agent": "crew/b"},
        {"agent": "crew/a/child"},
        {"fixed_parts": 2},
        {"tool": "pay_all"},
        {"now_ms": START_MS + 100},
        {"requested_ms": START_MS + 100},
    ],
    ids=str,
)
def test_grant_covers_no_other_agent_tool_or_time(builder: LedgerBuilder, other: dict[str, Any]) -> None:
    builder.granted(agent="crew/a", life_ms=100)
    covered: dict[str, Any] = {"agent": "crew/a", "now_ms": START_MS + 99}
    assert judge(builder, {"to": ADDRESS}, **covered).answer == "allow"
    assert judge(builder, {"to": ADDRESS}, **covered | other) == evaluate({"to": ADDRESS})


def test_verdict_names_a_bounded_number_of_grants(builder: LedgerBuilder) -> None:
    values = list(range(MAX_GRANTS_PER_CALL + 1))
    for value in values:
        builder.granted(value=str(value))
    evaluation = judge(builder, {"to": values})
    assert (evaluation.answer, len(evaluation.grants), len(evaluation.findings)) == ("review", MAX_GRANTS_PER_CALL, 1)


@pytest.mark.parametrize(
    ("tool", "arguments"),
    [
        ("unlabeled", {"to": ADDRESS}),
        ("pay", {"to": TOKEN}),
        ("pay", {"to": mask_text(TOKEN)}),
        ("pay", {"to": LONGEST + "y"}),
        ("pay", {"to": {"$secret": "0" * 64}}),
        ("pay", {ADDRESS: "admin"}),
    ],
)
def test_finding_that_no_grant_can_name_is_not_grantable(tool: str, arguments: dict[str, Any]) -> None:
    assert {finding.grantable for finding in evaluate(arguments, tool).findings} == {""}


_LEAVES = st.none() | st.booleans() | st.integers() | st.floats() | st.text() | st.text('x"\n\xe9', min_size=140)


@given(_LEAVES)
def test_value_that_approvers_see_is_the_value_that_the_grant_matches(value: object) -> None:
    findings = [finding for finding in evaluate({"to": value}).findings if finding.check == "origin"]
    for finding, shown in zip(findings, explain(findings, "").findings, strict=True):
        text = grantable_value(shown)
        assert text == grantable_value(finding) == value_in(Grant("a", "pay", "to", text).evidence)


def test_grant_applies_only_if_every_possible_state_has_it(builder: LedgerBuilder) -> None:
    before = builder.store.state
    grant = builder.granted()
    during = builder.store.state
    index = GrantIndex(builder.store.disclosures.get)
    index.load(during.grants)
    after = builder.block(builder.sign("m1", Revoke, proposal_id=grant)).state
    answers = [
        index.apply(states, builder.request(), evaluate({"to": ADDRESS}), builder.now_ms).answer
        for states in ([before, during], [during], [during, after])
    ]
    assert answers == ["review", "allow", "review"]


def test_grant_applies_only_after_its_evidence_has_arrived(builder: LedgerBuilder) -> None:
    builder.granted()
    state = builder.store.state
    fetched: dict[int, Any] = {}
    index = GrantIndex(fetched.get)
    for answer in ("review", "allow"):
        index.load(state.grants, has_new_evidence=bool(fetched))
        assert index.apply([state], builder.request(), evaluate({"to": ADDRESS}), builder.now_ms).answer == answer
        fetched[1] = builder.store.disclosures.get(1)


def test_offers_have_the_ungranted_values_of_enough_voters_with_their_proposals(builder: LedgerBuilder) -> None:
    request = builder.request()
    correct = explain(evaluate({"to": [ADDRESS, "granted", 7], "amount": 500}).findings, "")
    forged = explain(evaluate({"to": "eve@example.net"}).findings, "")
    garbage = replace(forged.findings[0], value="[" * 2000, grantable="literal")
    forged = replace(forged, findings=(*2 * forged.findings, garbage))
    excerpts = {voter: excerpt_of(request, forged if voter == "m4" else correct) for voter in ("m1", "m2", "m4")}
    proofs = {}
    for voter, excerpt in excerpts.items():
        verdict = PermitVerdict.to(request, 1, VerdictValue.REVIEW, "", excerpt=excerpt)
        proofs[voter] = SignedVerdicts.by(builder.keys[voter], request.cluster, (verdict,)).proof(0)
    builder.block(builder.batch(builder.pending_call(Permit(request, proofs, excerpts=tuple(excerpts.values())))))
    builder.granted(value='"granted"')
    supported = builder.grant()
    builder.block(
        builder.batch(builder.grant(), supported, builder.grant(argument="cc"), builder.grant(agent="other")),
        *builder.votes(supported, "m2"),
    )
    offers = proposal_info(builder.store, builder.store.proposals.rows(0, 1)[0]).grant_offers
    proposed = {offer.grant.value: [info.proposal_id for info in offer.proposed] for offer in offers}
    assert proposed == {f'"{ADDRESS}"': ["prop-0004", "prop-0003"], "7": []}
