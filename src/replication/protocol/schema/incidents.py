"""The signed form of a *report*: a proposal that names its incident, so that repeats cause one action (§17.17)."""

from __future__ import annotations

import re
from typing import Annotated, Final

from msgspec import Meta

from replication._util.codec import CanonicalStruct
from replication._util.limits import MAX_COOLDOWN_MS, MIN_COOLDOWN_MS

REPORT_ID: Final = r"incident\.[0-9a-f]{32}\.[0-9a-f]{22}"
"""The form of a report's request ID: a hash of the incident's key, and a tag that only identical reports share."""

Cooldown = Annotated[int, Meta(ge=MIN_COOLDOWN_MS, le=MAX_COOLDOWN_MS)]
OptionalReportId = Annotated[str, Meta(pattern=rf"\A(?:{REPORT_ID})?\Z")]

_REPORT_ID: Final = re.compile(REPORT_ID)


class ReportTerms(CanonicalStruct, frozen=True):
    """What a sender accepts as the answer to its report.

    Attributes:
        cooldown_ms: For how long a rejection answers the same report, and an approval that is no hold any report.
        earlier_id: The request ID that the same report had in the previous period. IDs change once in each cooldown,
            so that a node which has seen one cannot use it for long.
    """

    cooldown_ms: Cooldown
    earlier_id: OptionalReportId = ""


def key_hash(request_id: str) -> str:
    """Return the hash of the incident's key in a report's request ID, or "" if the ID has another form."""
    return request_id[9:41] if request_id[:9] == "incident." and _REPORT_ID.fullmatch(request_id) else ""
