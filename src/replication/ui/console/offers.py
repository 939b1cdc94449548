"""Builds and reads the dialog in which a user allows a call and also grants its values until a date.

A *grant* is a remembered approval of one value, such as an email address, so that later calls with the value need no
review for it. The nodes report which values of a pending call can be granted, as its *offers*. A grant is a proposal
of its own, and users who choose different end times would vote on different proposals. The dialog therefore also
offers the end times that are already proposed.
"""

from __future__ import annotations

import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Final

from starlette.exceptions import HTTPException

from replication._util.codec import digest_of
from replication.api.messages.voting import ProposalInfo
from replication.protocol.schema.tool_calls.grants import Grant
from replication.ui.text.grants import parse_end

DEFAULT_DAYS: Final = 30


@dataclass(frozen=True, slots=True)
class GrantChoice:
    """The values that one dialog offers.

    Attributes:
        grants: The grants without an end time, by the name of their form field.
        ends_ms: The end time that another user has already proposed, or 0 if the user chooses one.
    """

    grants: Mapping[str, Grant]
    ends_ms: int = 0

    @property
    def id(self) -> str:
        """The dialog's ID. It covers the content, so a live update closes an open dialog instead of changing it."""
        return f"grant-{digest_of((list(self.grants), self.ends_ms))[:32]}"


def choices(call: ProposalInfo) -> list[GrantChoice]:
    """Return the ways to grant a pending call's values, with one choice for each end time that is already proposed.

    The last choice always lets the user pick an end time, because a faulty voter could have proposed all the others.
    """
    proposed: dict[int, dict[str, Grant]] = {}
    for offer in call.grant_offers:
        if offer.proposed:
            proposed.setdefault(offer.proposed[0].grant.ends_ms, {})[_field(offer.grant)] = offer.grant
    offered = _offered(call)
    return [*(GrantChoice(grants, end) for end, grants in proposed.items()), GrantChoice(offered)] if offered else []


def chosen_grants(call: ProposalInfo, form: Mapping[str, str], now_ms: int) -> list[Grant]:
    """Return the grants that an operator selected in a dialog.

    Raises:
        HTTPException: No value is selected, or the call does not offer a selected value.
        UsageError: No grant can end on the selected date.
    """
    offered = _offered(call)
    fields = [name for name in form if name.startswith("value-")]
    if not fields:
        raise HTTPException(400, "No value is selected, so the call was not allowed. Go back, and select a value.")
    if not offered.keys() >= set(fields):
        raise HTTPException(409, "A selected value can no longer be granted. Go back, and reload the call's page.")
    proposed = re.fullmatch(r"[0-9]{1,15}", form.get("ends_ms", ""))
    ends_ms = int(proposed[0]) if proposed else parse_end(form.get("until", ""), now_ms)
    return [offered[name].until(ends_ms) for name in fields]


def _offered(call: ProposalInfo) -> dict[str, Grant]:
    return {_field(offer.grant): offer.grant for offer in call.grant_offers}


def _field(grant: Grant) -> str:
    """Name a value by its content. A position would mean another value after an earlier one was granted."""
    return f"value-{digest_of(grant)[:32]}"
