"""Reading voting rules from a TOML file.

The file has the keys of `ClusterRules`, all of which are optional:

    quorum_fraction = "1/2"
    supermajority_threshold = "3/4"
    default_window_ms = 120000

    [approval]                       # see `replication.consensus.approval`
    reason_required = true
"""

from __future__ import annotations

from pathlib import Path

from replication._util.codec import from_builtins
from replication._util.files import read_file
from replication._util.limits import MAX_GENESIS_BYTES
from replication._util.toml import parse_toml
from replication.admin.enrollment.provision import DEFAULT_RULES
from replication.errors import OperatorError
from replication.schema.voting_rules import ClusterRules


def read_rules(path: Path | None) -> ClusterRules:
    """Read voting rules from a TOML file, using `DEFAULT_RULES` for omitted keys or if `path` is None.

    Raises:
        OperatorError: The file cannot be read, or a key has an invalid value.
    """
    if path is None:
        return DEFAULT_RULES
    try:
        table = parse_toml(read_file(path, MAX_GENESIS_BYTES).decode("utf-8"))
        return from_builtins({"max_active_proposals": DEFAULT_RULES.max_active_proposals, **table}, ClusterRules)
    except ValueError as error:  # Covers invalid TOML, invalid UTF-8 and invalid rules.
        raise OperatorError(
            f"Invalid voting rules in {path}: {error!s:.300}. Correct the file and try again."
        ) from error
