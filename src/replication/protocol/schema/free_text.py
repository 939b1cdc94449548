"""Masks the fields that have more to them than plain text: a limit on their length, or a name that they stand under."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from replication._util.limits import truncate_text
from replication.protocol.schema.masks import mask_document, mask_text, settled


def mask_reason(text: str, shorten: Callable[[str], str] = truncate_text) -> str:
    """Mask the reason of a vote or the detail of a receipt, and shorten it to its limit.

    A cut can make text look like a credential, and a node refuses a signed text that this function would change. Both
    steps therefore repeat until nothing changes.
    """
    return str(settled(lambda current: shorten(mask_text(current)), text))


def mask_argument(name: str, value: Any) -> Any:
    """Mask a JSON value that stands under a name, such as `password`."""
    [masked] = mask_document({name: value}).values()
    return masked
