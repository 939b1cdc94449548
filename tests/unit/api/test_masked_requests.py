"""What a client masks and salts before it sends or signs a request."""

from __future__ import annotations

import asyncio
from typing import Any
from unittest.mock import AsyncMock

import pytest
from hypothesis import given
from hypothesis import strategies as st

from replication._util.limits import MAX_TEXT
from replication.admin.executor.actions import shorten
from replication.api.client import AsyncClient
from replication.api.client.salts import choose_id_and_salt, retry_id
from replication.api.evidence import mask_evidence, read_evidence
from replication.api.incidents import as_report
from replication.api.messages.voting import ProposeRequest
from replication.errors import UsageError
from replication.protocol.schema.free_text import mask_reason

TOKEN = "ghp_" + "hunter2".ljust(36, "0")
PIECES = ("pwd=abc ", "password=", "cookie: a=", "mysql -p", "x" * 97, " ", '"', "://u:", "@", TOKEN + " ")


@given(st.lists(st.sampled_from(PIECES), max_size=30), st.integers(0, MAX_TEXT))
def test_masked_reason_fits_and_is_one_that_a_node_accepts(pieces: list[str], padding: int) -> None:
    text = "y" * padding + " " + "".join(pieces)
    for fitted in mask_reason(text), shorten(text):
        assert len(fitted) <= MAX_TEXT
        assert mask_reason(fitted) == fitted


def test_reason_whose_cut_makes_a_credential_is_masked_again() -> None:
    assert mask_reason("y" * (MAX_TEXT - 14) + " password=none and more").endswith(" password=[ma…")


def test_client_masks_a_reason_and_a_detail_before_it_sends_them() -> None:
    client: Any = object.__new__(AsyncClient)
    client._write = AsyncMock()
    asyncio.run(client.vote("prop-0001", "approve", "pwd=hunter2", node="m1"))
    asyncio.run(client.record_execution("prop-0001", "failed", "pwd=hunter2", node="m1"))
    vote, receipt = (call.args[0] for call in client._write.call_args_list)
    assert vote.reason == receipt.detail == "pwd=[masked:password]"


def test_evidence_is_masked_as_it_would_be_stored() -> None:
    written = {"name": "db", "key": "password", "value": "hunter2", "pin": 1234.0}
    masked = {"name": "db", "key": "password", "value": "[masked:password]", "pin": "[masked:number]"}
    assert mask_evidence("escalate", written) == masked
    assert mask_evidence("governance", written) is written


@pytest.mark.parametrize("text", [f'{{"{TOKEN}": NaN}}', f'{{"{TOKEN}": 1, "{TOKEN}": 2}}'])
def test_error_about_evidence_quotes_no_credential(text: str) -> None:
    with pytest.raises(UsageError, match=r"\[masked:github-token\]"):
        read_evidence(text)


def test_hash_of_an_incident_confirms_no_guess_of_a_password() -> None:
    right, wrong, other = (
        as_report(ProposeRequest("", "escalate", incident=key), b"secret", 0)
        for key in ("a pwd=hunter2", "a pwd=hunter3", "b pwd=hunter2")
    )
    assert right == wrong != other


def test_salt_of_a_chosen_id_follows_from_the_retry_id_but_not_from_the_key() -> None:
    request_id, salt = choose_id_and_salt(None, None, b"key")
    retry = retry_id(ProposeRequest(request_id, "escalate", evidence={"a": 1}, salt=salt))
    assert choose_id_and_salt(retry, None, b"key") == (request_id, salt)
    assert choose_id_and_salt(request_id, None, b"key")[1] != salt
    assert retry_id(ProposeRequest(request_id, "escalate", salt=salt)) == request_id


def test_salt_of_a_callers_id_is_the_same_in_each_attempt() -> None:
    request_id, salt = choose_id_and_salt("mine", None, b"key")
    assert choose_id_and_salt("mine", None, b"key") == ("mine", salt)
    assert retry_id(ProposeRequest(request_id, "escalate", evidence={"a": 1}, salt=salt)) == "mine"
