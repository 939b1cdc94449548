"""Finds the errors in policy files, without importing the checks or an operator's code."""

from __future__ import annotations

from collections.abc import Mapping

from replication.policy.file.limits import compile_limits
from replication.policy.file.loading import PolicySet, parse_policy
from replication.policy.file.proposal_rules import ProposalRules
from replication.policy.file.tool_rules import compile_rules


def validate_policy(texts: Mapping[str, str]) -> PolicySet:
    """Parse the result of `read_policy` and compile its rules, without importing a Python module.

    Raises:
        PolicyError: A file or a rule is invalid.
    """
    policy_set = parse_policy(texts)
    for file in policy_set.files:
        list(compile_rules(file))
        list(compile_limits(file))
        ProposalRules(file)
    return policy_set
