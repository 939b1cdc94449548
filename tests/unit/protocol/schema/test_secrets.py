"""The recognition of secrets, and their masks."""

from __future__ import annotations

import json
import logging
import re
from base64 import b64encode
from hashlib import sha256
from typing import Any

import pytest
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.hazmat.primitives.serialization import BestAvailableEncryption, Encoding, NoEncryption, PrivateFormat
from hypothesis import given
from hypothesis import strategies as st
from msgspec import Raw, structs
from tests.support.enforcer.permits import request_for
from tests.support.protocol.sample_secrets import BODY, KEY, SECRETS, TOKEN, shows_secret

from agent_consensus.formats import tags
from agent_consensus.values import encode_arguments
from replication._util.errors import MalformedError
from replication.errors import InvalidToolCallError
from replication.node.core.tool_calls.permit_evaluator import PermitEvaluator
from replication.node.core.tool_calls.verdict_memory import is_repeatable
from replication.node.setup.log_lines import LineFormatter
from replication.policy.result import Answer, Evaluation
from replication.protocol.schema.call_masks import (
    hides_address,
    mask_fields,
    mask_tokens,
    unmask_fields,
    with_stand_ins,
)
from replication.protocol.schema.masks import mask_document, mask_id, mask_text
from replication.protocol.schema.secrets import KINDS, find_secrets
from replication.protocol.schema.tool_calls.permits import (
    Permit,
    PermitRequest,
    VerdictValue,
    approved_arguments,
    mask_request,
    read_envelope,
    read_request,
    unmask_request,
)

CLUSTER = "0" * 64
MASK = f"[masked:github-token:40:{sha256(TOKEN.encode()).hexdigest()[:32]}]"


SIDECAR_KEY = "5a" * 32
both_protocols = pytest.mark.parametrize("key", ["", SIDECAR_KEY], ids=["protocol 3", "protocol 4"])


def masked_request(key: str = SIDECAR_KEY, /, **arguments: Any) -> PermitRequest:
    return mask_request(request_for(CLUSTER, 0, arguments=Raw(encode_arguments(arguments))), key)


def test_mask_has_a_digest_only_in_a_call_before_protocol_4() -> None:
    text = f"Bearer {TOKEN}; password=hunter2"
    assert mask_text(text) == "Bearer [masked:github-token]; password=[masked:password]"
    assert json.loads(bytes(masked_request("", text=text).arguments)) == {"text": f"Bearer {MASK}; password=hunter2"}
    assert not shows_secret(repr(list(find_secrets(TOKEN))))


@pytest.mark.parametrize(
    "template", ["{}", "see {}. Now", "/?k={}&a=1", "k%3D{}", "a\\n{}\\n", "密钥{}是", "\\u201c{}"]
)
def test_find_secrets_covers_exactly_the_secret(template: str) -> None:
    for secret in SECRETS:
        assert [found.value for found in find_secrets(template.format(secret))] == [secret]


@pytest.mark.parametrize(
    "separator", ["\t", "\f", "\b", "\x1b[1m", "\x1b[1;32m", "\x1b[107m", "\x1b[m", "\x1b[K", "\xff"]
)
def test_secret_stays_recognized_when_transcript_quotes_it(separator: str) -> None:
    for secret in SECRETS:
        text = separator + secret.replace("\n", "\n\t")
        for quoted in (text, json.dumps(text), json.dumps(json.dumps(text)), json.dumps(str(text.encode()))):
            assert len(list(find_secrets(quoted))) == 1


@pytest.mark.parametrize(
    ("prefix", "rest"),
    [
        ("AKIA", "IOSFODNN7EXAMPLE"),
        ("ASIA", "I44QH8DHBEXAMPLE"),
        ("gho_", "16C7e42F292c6912E7710c838347Ae178B4a"),
        ("AIza", "SyDaGmWKa4JsXZ-HjGw7ISLn_3namBGewQe"),
    ],
)
def test_find_secrets_skips_only_the_published_example(prefix: str, rest: str) -> None:
    other = f"{prefix}{rest[:-1]}Q"
    assert [found.value for found in find_secrets(f"{prefix}{rest} {other}")] == [other]
    assert list(find_secrets(prefix + rest + TOKEN))


def test_find_secrets_recognizes_keys_in_common_formats_and_spellings() -> None:
    forms = [
        (form, NoEncryption())
        for form in (PrivateFormat.PKCS8, PrivateFormat.TraditionalOpenSSL, PrivateFormat.OpenSSH)
    ]
    for key in (rsa.generate_private_key(65537, 2048), ec.generate_private_key(ec.SECP256R1())):
        for form, encryption in [*forms, (PrivateFormat.PKCS8, BestAvailableEncryption(b"a"))]:
            pem = key.private_bytes(Encoding.PEM, form, encryption).decode().strip()
            for line_break in ("\n", "\r\n", "\\n", "\\\\n", "\n    ", " ", ""):
                text = pem.replace("\n", line_break)
                assert [found.value for found in find_secrets(f"a {text} b")] == [text]


@pytest.mark.parametrize(
    ("label", "data", "is_key"),
    [
        pytest.param("PGP PRIVATE KEY BLOCK", b"\x94" + bytes(47), True, id="PGP, one-byte length"),
        pytest.param("PGP PRIVATE KEY BLOCK", b"\x95" + bytes(47), True, id="PGP, two-byte length"),
        pytest.param("PGP PRIVATE KEY BLOCK", b"\xc5" + bytes(47), True, id="PGP, current format"),
        pytest.param("PGP PRIVATE KEY BLOCK", b"rm -rf build; " * 4, False, id="PGP, no packet"),
        pytest.param("EC PRIVATE KEY", b"\x30\x25\x02\x01\x01\x04\x20" + bytes(32), True, id="DER"),
        pytest.param("EC PRIVATE KEY", b"\x30\x25\x02\x01\x01\x04\x20" + bytes(31), False, id="DER, cut off"),
    ],
)
def test_find_secrets_in_pem_block_requires_the_structure_of_a_key(label: str, data: bytes, is_key: bool) -> None:
    text = f"-----BEGIN {label}-----\n{b64encode(data).decode()}\n-----END {label}-----"
    assert [found.value for found in find_secrets(text)] == [text] * is_key


def test_mask_json_with_secret_in_place_of_base64_masks_it() -> None:
    """A lenient base64 decoder accepts this text, and finds no secret in the bytes that it returns."""
    assert mask_tokens({tags.BYTES: f"{TOKEN}="}) == {tags.BYTES: f"{MASK}="}
    assert mask_document({tags.BYTES: f"{TOKEN}="}) == {tags.BYTES: "[masked:github-token]="}


@pytest.mark.parametrize(
    "text",
    [
        "echo BEGIN PRIVATE KEY " + "A" * 32 + "\nrm -rf build",
        KEY.replace("\nMC4", "\nMC5"),
        KEY[:60] + "\nrm build\n" + KEY[67:],
        "https://files.example.com/a?token=abcdef123456",
        "DB_PASSWORD=" + BODY,
        "task-" + "0f" * 16,
        MASK,
    ],
)
def test_find_secrets_without_the_form_of_a_secret_finds_nothing(text: str) -> None:
    assert not list(find_secrets(text))


TEXTS = st.lists(
    st.sampled_from([*SECRETS, MASK, MASK[1:], "[", "not-", "masked:", "]", " ", "é", '"']), max_size=5
).map("".join)
VALUES = st.recursive(
    TEXTS | TEXTS.map(str.encode) | TEXTS.map("{}\ud800".format),
    lambda values: st.lists(values, max_size=2) | st.dictionaries(TEXTS, values, max_size=2),
    max_leaves=4,
)


@given(VALUES)
def test_unmask_restores_any_arguments_so_that_none_can_imitate_a_mask(value: Any) -> None:
    original = encode_arguments({"value": value, "real": TOKEN, "imitation": MASK})
    for salt in ("", "salt"):
        assert unmask_fields(*mask_fields([original], salt), salt) == [original]


@pytest.mark.parametrize(
    "value", [{TOKEN: 1}, {1: KEY}, b"\xff" + TOKEN.encode(), TOKEN + "\ud800", (KEY,), KEY + " " * 70_000], ids=type
)
@both_protocols
def test_mask_request_leaves_no_secret_in_any_form_or_field(value: Any, key: str) -> None:
    raw = Raw(encode_arguments({"value": value}))
    request = mask_request(request_for(CLUSTER, 0, arguments=raw, context=raw, request=raw), key)
    assert not shows_secret(request.line.decode() + repr(request))


@pytest.mark.parametrize(
    ("text", "secrets"),
    [
        (TOKEN, []),
        (MASK, []),
        (MASK, [TOKEN[:-1] + "0"]),
        (MASK.replace("40", "41", 1), [TOKEN]),
        (MASK.replace("github", "npm"), [TOKEN]),
        (f"{MASK} {MASK}", [TOKEN]),
        (f"[masked:github-token:4:{sha256(b'rm x').hexdigest()[:32]}]", ["rm x"]),
    ],
)
def test_unmask_with_wrong_masks_or_secrets_is_refused(text: str, secrets: list[str]) -> None:
    with pytest.raises(MalformedError):
        unmask_fields([encode_arguments({"text": text})], secrets, "")


def received(request: PermitRequest, secrets: str | None = None, **changes: Any) -> PermitRequest:
    copy = read_envelope(structs.replace(request, **changes).line, request.secrets if secrets is None else secrets)
    unmask_request(copy, needs_salt=True)
    return copy


def test_voter_restores_a_salted_call_only_with_its_own_salt_and_secrets() -> None:
    request = masked_request(password="hunter2", pin=4821)
    assert json.loads(bytes(received(request).restored["arguments"])) == {"password": "hunter2", "pin": 4821}
    other_salt = request.secrets.replace(request.keys.salt, "0" * 32)
    for secrets in ("", other_salt, *(request.secrets.replace("4821", text) for text in ("4822", "[", '"4821"'))):
        with pytest.raises(MalformedError):
            received(request, secrets)


@pytest.mark.parametrize("arguments", [{"password": "hunter2"}, {"text": TOKEN}])
def test_voter_under_protocol_4_refuses_the_masks_of_protocol_3(arguments: dict[str, str]) -> None:
    with pytest.raises(MalformedError):
        received(masked_request("", **arguments))


@pytest.mark.parametrize("field", ["conversation", "confirmed_by"])
def test_voter_under_protocol_4_refuses_a_password_in_an_id(field: str) -> None:
    received(masked_request(), **{field: mask_id("postgres://app:hunter2@db")})
    with pytest.raises(MalformedError):
        received(masked_request(), **{field: "postgres://app:hunter2@db"})


def test_equal_calls_share_neither_a_mask_nor_the_hash_of_their_conversation() -> None:
    head, raw = "ab" * 32, Raw(encode_arguments({"pin": "4821", "text": TOKEN}))
    calls = [request_for(CLUSTER, 0, arguments=raw, call_id=nonce, transcript=head) for nonce in "ab"]
    first, second = (mask_request(call, SIDECAR_KEY) for call in calls)
    assert not set(re.findall(r"[0-9a-f]{16,}", f"{bytes(first.arguments)!r} {first.transcript} {head}")) & set(
        re.findall(r"[0-9a-f]{16,}", f"{bytes(second.arguments)!r} {second.transcript}")
    )
    assert received(first).head == head
    assert first.keys.salt.encode() not in first.line
    with pytest.raises(MalformedError):
        received(first, first.secrets.replace(head, "cd" * 32))


def test_call_whose_secrets_do_not_fit_into_a_message_is_refused() -> None:
    with pytest.raises(MalformedError, match="too many secrets"):
        masked_request(text="pin=123 " * 6000)


@pytest.mark.parametrize("name", ["agent", "tool"])
def test_read_request_with_secret_in_name_is_refused(name: str) -> None:
    with pytest.raises(MalformedError):
        read_request(request_for(CLUSTER, 0, **{name: TOKEN.lower()}).line)


def test_read_request_with_empty_request_written_out_is_refused() -> None:
    line = request_for(CLUSTER, 0, request=Raw(b"{}")).line
    assert "request" not in read_request(line).evidence
    with pytest.raises(MalformedError):
        read_request(line.replace(b'"requested_ms"', b'"request":{},"requested_ms"'))


@both_protocols
def test_approved_arguments_take_their_secrets_from_the_retry(key: str) -> None:
    permit = Permit(masked_request(key, id=1, token=TOKEN), {})
    assert json.loads(approved_arguments(permit, encode_arguments({"id": 2, "token": TOKEN}), SIDECAR_KEY)) == {
        "id": 1,
        "token": TOKEN,
    }
    with pytest.raises(InvalidToolCallError):
        approved_arguments(permit, encode_arguments({"id": 1, "token": TOKEN + "0"}), SIDECAR_KEY)


def test_stand_in_is_a_secret_of_the_same_kind() -> None:
    for kind in KINDS:
        first, second = (with_stand_ins(f"[masked:{kind}:40:{digit * 32}]") for digit in "01")
        assert [(found.kind, found.value) for found in find_secrets(first)] == [(kind, first)]
        assert first != second


HIDDEN = [
    "https://{}.example.com/",
    "http://a.{}",
    "//{}/a",
    "dig {}.example.com",
    "{}-x.example.com",
    "https://{}\\@github.com",
    "https://{}。com",
    "{}@example.com",
    "A <a+{}@example.com>",
    "a@{}",
    '"{}"@example.com',
    "https://example.com/?to={}@example.com",
]
VISIBLE = ["{}", "Use {}. Then stop.", "https://x:{}@github.com/a", "https://example.com/{}?k={}", "a@example.com {}"]


@pytest.mark.parametrize("template", HIDDEN + VISIBLE)
def test_hides_address_only_inside_host_or_email(template: str) -> None:
    assert hides_address(template.replace("{}", MASK)) == (template in HIDDEN)


@pytest.mark.parametrize(("answer", "restriction"), [(Answer.REVIEW, None), (Answer.ALLOW, (VerdictValue.REVIEW, "a"))])
def test_voter_with_any_policy_sends_no_hidden_address_to_review(answer: Answer, restriction: Any) -> None:
    voter = PermitEvaluator("node-1", CLUSTER, lambda _: "", lambda *_: restriction)
    verdicts = [voter.verdict(masked_request(to=to), Evaluation(answer), 0) for to in (TOKEN, f"{TOKEN}@example.com")]
    assert [verdict.value for verdict in verdicts] == [VerdictValue.REVIEW, VerdictValue.DENY]


def test_restriction_in_shadow_mode_sends_no_hidden_address_to_review() -> None:
    voter = PermitEvaluator("node-1", CLUSTER, lambda _: "", lambda *_: (VerdictValue.REVIEW, "a"))
    request = masked_request(to=f"{TOKEN}@example.com")
    judgment, shadow = voter.in_shadow_mode(request, voter.verdict(request, Evaluation(Answer.ALLOW), 0))
    assert (judgment.value, shadow) == (VerdictValue.DENY, None)


def test_voter_does_not_judge_masked_form_of_pending_call() -> None:
    assert [is_repeatable(masked_request(text=text)) for text in ("ghp_", TOKEN)] == [True, False]


def test_log_line_is_masked() -> None:
    assert "[masked:github-token]" in LineFormatter("node-1").format(logging.makeLogRecord({"name": "a", "msg": TOKEN}))
