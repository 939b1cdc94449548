"""The exceptions of `replication.policy` that have an error code. `replication.errors` has their public bases."""

from __future__ import annotations

from replication.errors import (
    OperatorError,
)


class PolicyError(OperatorError, reason="POLICY_INVALID"):
    """A policy cannot be loaded.

    A policy file is unreadable or invalid, or a Python function cannot be loaded.
    Correct the file, rule or key that the message names, and check the result with `acp policy test`.
    """
