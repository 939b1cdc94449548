"""Refuses the credentials that a node cannot mask, because they are part of a name or of someone else's signature.

These are no rules of the ledger, so a log that has such a credential still verifies.
"""

from __future__ import annotations

from collections.abc import Iterable

from replication._util.limits import MASKS_VERSION
from replication.node.runtime.status import field_error
from replication.protocol.schema.epochs import Epoch
from replication.protocol.schema.free_text import mask_reason
from replication.protocol.schema.masks import mask_document, mask_id
from replication.protocol.schema.secrets import find_secrets


def refuse_credential(field: str, value: object, advice: str = "Remove it") -> None:
    """Raise `RequestRejectedError` if the JSON value of a request's field has a credential."""
    if (mask_id(value) if isinstance(value, str) else mask_document(value)) != value:
        raise field_error(field, f"contains a credential, which the audit log would keep. {advice}.")


def refuse_token(field: str, tools: Iterable[str]) -> None:
    """Refuse the names or patterns of tools if one has a token. Positions do not count: `secrets:list` is a name."""
    for tool in tools:
        refuse_credential(field, [secret.value for secret in find_secrets(tool)])


def require_masked(field: str, text: str, epoch: Epoch) -> None:
    """Raise `RequestRejectedError` if the signer of a reason or a detail should have masked it."""
    if epoch.rules.protocol_version >= MASKS_VERSION and mask_reason(text) != text:
        problem = "has a credential in its signed text, which the audit log would keep"
        raise field_error(field, f"{problem}. Remove it and sign again, or upgrade the signer, which then masks it.")
