"""The exceptions of `replication.ui` that have an error code. `replication.errors` has their public bases."""

from __future__ import annotations

from replication.errors import (
    OperatorError,
)


class TraceError(OperatorError, reason="TRACE_INVALID"):
    """A trace file is unreadable or malformed, or the traces contain nothing to evaluate.

    Correct the file and the line that the message names. `deploy/docs/reference/traces.md` describes the formats.
    """
