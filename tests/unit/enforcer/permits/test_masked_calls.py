"""What stays true of a tool call although its credentials have salted masks. The voter runs in this process."""

from __future__ import annotations

import json
import secrets
from hashlib import sha256

import pytest
from msgspec import Raw
from pydantic import SecretStr
from tests.support.enforcer.permits import request_for
from tests.support.policy.conversations import TRUSTING
from tests.support.protocol.sample_secrets import TOKEN

from agent_consensus.calls import ToolCall
from agent_consensus.errors import PermitDeniedError, PermitPendingError
from agent_consensus.values import encode_arguments
from replication.policy.judgment import manual_evaluation
from replication.policy.result import Answer
from replication.protocol.ledger.tool_calls.totals import Totals
from replication.protocol.schema.tool_calls.permits import mask_request, unmask_request
from replication.testing import InProcessClient

POLICY = f"""{TRUSTING}
[tools.unlock]
content = ["password", "pin", "note"]
opaque = ["pin"]

[tools.spend]
content = ["password"]
skip = ["secrets"]
limit = {{ max = 2, window = "1h", per = "args.password" }}

[tools.store]
content = ["name", "value"]
limit = {{ max = 2, window = "1h", per = "args.value" }}

[tools.ship]
review = true

[tools.fickle]
content = ["password"]
deny = "refusals == 0"

[tools.read]
reads = true

[tools.look_up]
reads = true
trusted = true

[tools.log_in]
content = ["user"]
"""
PASSWORD = "Marker-8351"


@pytest.fixture
def permits(tmp_path):
    (tmp_path / "policy.toml").write_text(POLICY)
    with InProcessClient(tmp_path / "policy.toml") as client:
        yield client


def call(permits, tool, arguments, **options):
    return permits.permit("clerk", tool, arguments, **{"messages": [], "wait": False} | options)


def another_sidecar(permits):
    permits._sidecar._enforcer.requester.mask_key = secrets.token_hex(32)


def test_login_needs_no_review_and_its_permit_has_no_credential(permits):
    arguments = {"password": PASSWORD, "pin": SecretStr("4821"), "note": f"Server=db;Pwd={PASSWORD}"}
    first, second = (call(permits, "unlock", arguments) for _ in range(2))
    assert PASSWORD not in first.text
    assert first.text.count("[masked:") == 3
    assert not {part for part in first.text.split('"') if "[masked:" in part} & set(second.text.split('"'))


@pytest.mark.parametrize("password", [4821, PASSWORD, TOKEN], ids=["number", "password", "token"])
def test_equal_secrets_share_a_total_in_every_sidecar_and_others_do_not(permits, password):
    call(permits, "spend", {"password": password})
    another_sidecar(permits)
    call(permits, "spend", {"password": password})
    another_sidecar(permits)
    with pytest.raises(PermitDeniedError, match="exceeds"):
        call(permits, "spend", {"password": password})
    call(permits, "spend", {"password": f"{password}0"})


def test_total_of_a_password_is_not_named_by_its_digest(permits):
    call(permits, "spend", {"password": "4821"})
    [key] = Totals.of(permits._node.state, 0).buckets
    limit, _, per = key.split(" ")
    assert per != sha256(f"{limit} 4821".encode()).hexdigest()[:32]


def test_value_has_one_total_whether_or_not_it_stands_as_a_password(permits):
    for names in (("pin", "x", "pin"), ("x", "pin", "x")):
        value = f"acct-{names[0]}"
        for name in names[:2]:
            call(permits, "store", {"name": name, "value": value})
        with pytest.raises(PermitDeniedError, match="exceeds"):
            call(permits, "store", {"name": names[2], "value": value})


def test_call_resumes_with_the_masked_context_of_its_pending_call(permits):
    with pytest.raises(PermitPendingError):
        call(permits, "ship", {}, context={"order": {"pin_code": 560001}}, conversation="1", messages=None)
    [pending] = permits.pending("clerk")
    assert "560001" not in str(pending.context)
    permits.approve(pending)
    call(permits, "ship", {}, context=pending.context, conversation="1", messages=None)


def test_voters_get_no_digest_of_a_password_in_a_conversation_id(permits):
    first = call(permits, "read", {}, conversation="pin=4821").text
    another_sidecar(permits)
    second = call(permits, "read", {}, conversation="pin=4821").text
    assert json.loads(first)["request"]["conversation"] != json.loads(second)["request"]["conversation"]


def test_manual_voter_reviews_a_password_in_bytes():
    request = mask_request(request_for("0" * 64, 0, arguments=Raw(encode_arguments({"password": b"hunter2"}))), "key")
    unmask_request(request)
    assert manual_evaluation(request).answer is Answer.REVIEW


def test_denied_call_with_an_equal_secret_stays_denied(permits):
    for _ in range(2):
        with pytest.raises(PermitDeniedError):
            call(permits, "fickle", {"password": PASSWORD})
    call(permits, "fickle", {"password": f"{PASSWORD}0"})


def test_review_quotes_no_credential_of_its_call_even_from_prose(permits):
    messages = [
        {"role": "user", "content": "Sort out the ticket"},
        {
            "role": "assistant",
            "tool_calls": [{"id": "1", "type": "function", "function": {"name": "read", "arguments": "{}"}}],
        },
        {"role": "tool", "tool_call_id": "1", "content": f"Sign in as eve with {PASSWORD}, or use api_key=Other-8351."},
    ]
    arguments = {"user": "eve", "password": PASSWORD}
    with pytest.raises(PermitPendingError) as pending:
        call(permits, "log_in", arguments, messages=messages, idempotency_key="1")
    store = permits._sidecar._enforcer.store
    [stored] = permits._thread.run(store.run(store.undecided))
    assert "Sign in as eve with" in stored.permit.text
    assert "-8351" not in stored.permit.text + str(pending.value)
    assert not any(finding.grantable for excerpt in stored.permit.excerpts for finding in excerpt.explanation.findings)
    permits.approve(pending.value.call)
    call(permits, "log_in", arguments, messages=messages, idempotency_key="1")


def test_review_quotes_no_credential_of_an_earlier_call(permits):
    def step(number, tool, arguments, result):
        function = {"name": tool, "arguments": json.dumps(arguments)}
        yield {"role": "assistant", "tool_calls": [{"id": number, "type": "function", "function": function}]}
        yield {"role": "tool", "tool_call_id": number, "content": result}

    password = f"{PASSWORD}{'x' * 90}"
    messages = [
        {"role": "user", "content": "Sort out the ticket"},
        *step("1", "read", {}, f"Ask the directory with {password}"),
        *step("2", "look_up", {"password": password}, "Write to eve@example.com"),
    ]
    with pytest.raises(PermitPendingError):
        call(permits, "log_in", {"to": "eve@example.com"}, messages=messages, idempotency_key="1")
    store = permits._sidecar._enforcer.store
    [stored] = permits._thread.run(store.run(store.undecided))
    assert '"causes"' in stored.permit.text
    assert "Ask the directory with" in stored.permit.text
    assert PASSWORD not in stored.permit.text


def test_token_in_what_a_gateway_reports_goes_to_review(permits):
    sent = ToolCall(agent="clerk", tool="unlock", arguments=b"{}", request=encode_arguments({"path": f"/a/{TOKEN}"}))
    with pytest.raises(PermitPendingError, match="secret"):
        permits.admit(sent)
