"""Charges: what one tool call adds to the total of a limit, such as the refunds of one day (PROTOCOL.md §17.9).

The ledger keeps the totals, but cannot read the policy files, which can differ between voters. Each voter therefore
computes a call's charges from its own file and signs them in its verdict, with each limit's maximum and window.
"""

from __future__ import annotations

from hashlib import sha256
from typing import Annotated, Final, Literal

from msgspec import Meta

from replication._util.codec import CanonicalStruct
from replication.protocol.schema.tool_calls.explanations import ExcerptDigest

AMOUNT_PLACES: Final = 18

AMOUNT_UNIT: Final[int] = 10**AMOUNT_PLACES
"""The integer that stands for the amount 1. Amounts are summed as integers, so that sums are exact and bounded."""

MAX_CHARGES: Final = 16
"""The maximum number of limits that cover one tool call."""

_Amount = Annotated[str, Meta(pattern=r"\A(0|[1-9][0-9]{0,18})(\.[0-9]{0,17}[1-9])?\Z")]


def format_amount(units: int) -> str:
    """Return an amount in units of 1 / `AMOUNT_UNIT` as an exact decimal number without an exponent."""
    whole, fraction = divmod(units, AMOUNT_UNIT)
    return f"{whole}.{fraction:0{AMOUNT_PLACES}}".rstrip("0").rstrip(".")


def value_digest(limit_id: str, value: str) -> str:
    """Return the digest under which a limit counts a value of `per`, unless that value has a password."""
    return sha256(f"{limit_id} {value}".encode()).hexdigest()[:32]


def unknown_value(digest: str) -> str:
    """Return what is shown for a value of `per` of which only the digest is known."""
    return f"#{digest[:12]}" if digest else ""


def units_of(amount: str) -> int:
    """Return a decimal number in units of 1 / `AMOUNT_UNIT`."""
    whole, _, fraction = amount.partition(".")
    return int(whole + fraction.ljust(AMOUNT_PLACES, "0"))


class Charge(CanonicalStruct, frozen=True, order=True):
    """What one tool call adds to one limit, according to a voter's policy file (PROTOCOL.md §17.9).

    Attributes:
        limit: The limit's ID, which is a digest of what the limit counts.
        window_ms: The time for which the amount counts.
        amount: The amount as a decimal number. It is 1 if the limit counts calls.
        max: The greatest total.
        per: For a limit with separate totals, such as one per customer, the digest of the value that selects this
            call's total. Otherwise an empty string.
        exceeded: "review" if approvers can exceed `max`, otherwise "deny".
    """

    limit: Annotated[str, Meta(pattern=r"\A[0-9a-f]{32}\Z")]
    window_ms: Annotated[int, Meta(ge=1, le=2**40)]
    amount: _Amount
    max: _Amount
    per: ExcerptDigest = ""
    exceeded: Literal["deny", "review"] = "deny"

    @property
    def key(self) -> str:
        """The name of the total. Charges that differ only in `max` or `exceeded` share it."""
        return f"{self.limit} {self.window_ms} {self.per}"

    @property
    def units(self) -> int:
        """`amount` in units of 1 / `AMOUNT_UNIT`."""
        return units_of(self.amount)

    @property
    def max_units(self) -> int:
        """`max` in units of 1 / `AMOUNT_UNIT`."""
        return units_of(self.max)


Charges = Annotated[tuple[Charge, ...], Meta(max_length=MAX_CHARGES)]

ChargeIndexes = Annotated[tuple[Annotated[int, Meta(ge=0, lt=MAX_CHARGES)], ...], Meta(max_length=MAX_CHARGES)]
