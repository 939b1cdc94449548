"""Voting rules as an approver writes them: a TOML file with the keys of `Rules`, all optional.

quorum_fraction = "1/2"
supermajority_threshold = "3/4"
default_window_ms = 120000

[approval]                       # see `replication.consensus.approval`
reason_required = true
"""

from __future__ import annotations

from pathlib import Path

from replication._util.codec import read
from replication._util.files import read_file
from replication._util.limits import MAX_GENESIS_BYTES
from replication._util.toml import parse_toml
from replication.admin.provision import DEFAULT_RULES
from replication.errors import OperatorError
from replication.schema.voting_rules import Rules


def read_rules(path: Path | None) -> Rules:
    """The rules in a file, with `DEFAULT_RULES` for omitted keys or if `path` is None.

    Raises OperatorError that names the key, and what is wrong.
    """
    if path is None:
        return DEFAULT_RULES
    try:
        table = parse_toml(read_file(path, MAX_GENESIS_BYTES).decode("utf-8"))
        return read({"max_active_proposals": DEFAULT_RULES.max_active_proposals, **table}, Rules)
    except ValueError as error:  # of TOML, UTF-8 and the rules
        raise OperatorError(f"{path}: {error!s:.300}. Correct the rule.") from error
