"""The exceptions of `replication.policy` that have an error code. `replication.errors` has their public bases."""

from __future__ import annotations

from typing import Final

from replication._util.errors import KeyFileError
from replication.errors import OperatorError

UNDECLARED: Final = "a file that it needs may not have been copied"
"""The cause that the summary of a failure names if a file or a module is missing."""

DECLARE_FILES: Final = (
    "A node gets only the imported modules and the declared files, so list any other in the module, as in "
    'ACP_FILES = ["blocked.txt", "rules/*.py"], or under files in the policy file.'
)


class PolicyError(OperatorError, reason="POLICY_INVALID"):
    """A policy cannot be loaded.

    A policy file is unreadable or invalid, or a Python function cannot be loaded.
    Correct the file, rule or key that the message names, and check the result with `acp policy test`.
    """


class TraceError(OperatorError, reason="TRACE_INVALID"):
    """A trace file is unreadable or malformed, or the traces contain nothing to evaluate.

    Correct the file and the line that the message names. `deploy/docs/reference/traces.md` describes the formats.
    """


class UntrustedCodeError(PolicyError, KeyFileError):
    """Another user can change a policy's code, so root does not run it.

    Run the command as the node's user, or check the files and let only root write to them.
    """
