"""Reads the voting rules that an operator passes with --rules, or the recovery file of a successor cluster.

A rules file is in TOML, and has the keys of `ClusterRules`, all of which are optional:

    quorum_fraction = "1/2"
    supermajority_threshold = "3/4"
    default_window_ms = 120000

    [approval]                       # see `replication.consensus.approval`
    reason_required = true
"""

from __future__ import annotations

from pathlib import Path

from replication._util.codec import decode_pretty, from_builtins
from replication._util.errors import MalformedError
from replication._util.files import read_file
from replication._util.limits import MAX_GENESIS_BYTES, PROTOCOL_VERSION
from replication._util.toml import parse_toml
from replication.admin.enrollment.enroll import DEFAULT_RULES
from replication.errors import CallerError, OperatorError
from replication.protocol.schema.action_names import misspelling_in_rules
from replication.protocol.schema.recovery import Predecessor, Recovery
from replication.protocol.schema.voting_rules import ClusterRules


def read_rules(
    path: Path | None, protocol_version: int = PROTOCOL_VERSION, in_force: ClusterRules | None = None
) -> ClusterRules:
    """Read voting rules from a TOML file, using `DEFAULT_RULES` for omitted keys or if `path` is None.

    `protocol_version` applies if the file states none. For an existing cluster, pass its current version: raising the
    version stops the nodes of older releases and cannot be undone, so it must never happen by omission. Also pass its
    rules as `in_force`, because their actions remain valid however they are spelled.

    Raises:
        OperatorError: The file cannot be read, a key has an invalid value, or a standard action is misspelled.
    """
    if path is None:
        return DEFAULT_RULES
    try:
        table = parse_toml(read_file(path, MAX_GENESIS_BYTES).decode("utf-8"))
        defaults = {"max_active_proposals": DEFAULT_RULES.max_active_proposals, "protocol_version": protocol_version}
        rules = from_builtins(defaults | table, ClusterRules)
        if problem := misspelling_in_rules(rules, in_force):
            raise ValueError(problem)
    except ValueError as error:  # Covers invalid TOML and invalid rules.
        raise OperatorError(
            f"Invalid voting rules in {path}: {error!s:.300}. Correct the file and try again."
        ) from error
    return rules


def read_founding_options(rules: Path | None, recovery: Path | None) -> tuple[ClusterRules, Predecessor | None]:
    """Return the voting rules of a new cluster and what it carries over, from --rules or --recovery.

    Raises:
        CallerError: Both files are given.
        OperatorError: A file is unreadable or invalid.
    """
    if recovery is None:
        return read_rules(rules), None
    if rules is not None:
        raise CallerError("The recovery file has the voting rules. To change them, pass --rules to acp admin recover.")
    try:
        document = decode_pretty(read_file(recovery, MAX_GENESIS_BYTES), Recovery)
        document.predecessor.check()
    except (MalformedError, ValueError) as error:
        raise OperatorError(
            f"{recovery} is not a valid recovery file: {error!s:.300}. Use recovery.json from acp admin recover."
        ) from error
    return document.rules, document.predecessor
