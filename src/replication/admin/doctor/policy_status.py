"""The sentences about a voter's policy that `acp status`, `acp doctor` and the console share.

A node keeps running its previous policy until a reload succeeds, so the files on its disk may not be what decides its
votes. Its status therefore includes a `PolicyInfo`, which `policy_problems` turns into problems with advice: a failed
reload, an edit that is not active, or errors that the policy has raised.

A faulty node can put any text in that report, so long values are shortened here. The caller escapes the sentences.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final, NamedTuple

from replication._util.grouping import group_by_key
from replication._util.plural import pluralize
from replication.api.messages.cluster import WITHHELD, PolicyInfo
from replication.policy.errors import DECLARE_FILES, UNDECLARED

MAX_NAME_CHARACTERS: Final = 40
MAX_ERROR_CHARACTERS: Final = 600

RESTART_WARNING: Final = (
    "Do not restart a node before the error is corrected: a node cannot start while its policy files or Python modules "
    "fail to load."
)

ERRORS: Final = "errors"
"""The label of the problems of a policy that make tool calls or votes fail."""


class PolicyProblem(NamedTuple):
    """A problem that a node reports about its policy.

    Attributes:
        label: A few words for a table cell or a badge.
        message: The problem, as a clause without a final period.
        advice: The fix, in complete sentences.
    """

    label: str
    message: str
    advice: str


def describe_policy(policy: PolicyInfo) -> str:
    """Return the kind of a policy, or its voter function if it has one."""
    return _clip(policy.voter or policy.kind, MAX_NAME_CHARACTERS)


def short_digest(policy: PolicyInfo) -> str:
    """Return the digest of the active policy. Voters with the same digest run the same policy."""
    return policy.digest[:12]


def policy_problems(policy: PolicyInfo) -> list[PolicyProblem]:
    """Return the problems that a node reports about its policy. Without any, all edits are active."""
    problems = []
    if policy.load_error:
        message = f"the last reload failed, and the previous policy is still active: {_clip(policy.load_error)}"
        advice = f"Correct the error, and run acp policy reload. {RESTART_WARNING}"
        problems.append(PolicyProblem("reload failed", message, advice))
    elif policy.pending_change:
        files = _clip(", ".join(policy.changed_files)) or "the policy"
        message = f"the edit of {files} is not active"
        problems.append(PolicyProblem("edit not active", message, "Run acp policy reload."))
    for error, ids in list(group_by_key((item.error, item.proposal_id) for item in policy.failed_votes).items())[:3]:
        others = f" and {len(ids) - 1} more" if ids[1:] else ""
        fix = "Correct the policy and run acp policy reload, or restore the service that a voter function asks."
        advice = f"{_fix_for(error, fix)} The node tries again while a proposal is open. To decide now, use acp vote."
        message = f"no vote on {ids[0]}{others}, because {describe_failure(error)}"
        problems.append(
            PolicyProblem("approval withheld", message, "Start or upgrade those voters, or withdraw the proposal.")
            if error.startswith(WITHHELD)
            else PolicyProblem(ERRORS, message, advice)
        )
    if policy.recent_errors and not any(item.error.endswith(policy.last_error) for item in policy.failed_votes):
        message = (
            f"the policy failed {pluralize(policy.recent_errors, 'time')} in the last five minutes, most recently: "
            f"{_clip(policy.last_error)}"
        )
        advice = "Correct the policy, check it with acp policy test, and run acp policy reload."
        problems.append(PolicyProblem(ERRORS, message, _fix_for(policy.last_error, advice)))
    if policy.restart_keys:
        message = f"the edit of {_clip(', '.join(policy.restart_keys))} in the configuration is not active"
        problems.append(PolicyProblem("restart needed", message, "Restart the node."))
    return problems


def _fix_for(error: str, usual: str) -> str:
    return f"{DECLARE_FILES} Then run acp policy reload." if error.endswith(UNDECLARED) else usual


def failed_votes(policies: Mapping[str, PolicyInfo | None], proposal_id: str) -> dict[str, str]:
    """Return the reason for each missing vote on a proposal that a node blames on its policy, by node."""
    failures = ((node, item) for node, policy in policies.items() if policy for item in policy.failed_votes)
    return {node: describe_failure(item.error) for node, item in failures if item.proposal_id == proposal_id}


def describe_failure(error: str) -> str:
    """Return a clause with the value of `FailedVote.error`."""
    return f"the policy {_clip(error)}"


def problems_by_nodes(policies: Mapping[str, PolicyInfo]) -> dict[PolicyProblem, list[str]]:
    """Return each distinct problem with the sorted names of the nodes that report it."""
    return group_by_key(
        (problem, node) for node, policy in sorted(policies.items()) for problem in policy_problems(policy)
    )


def _clip(text: str, limit: int = MAX_ERROR_CHARACTERS) -> str:
    return text.rstrip(".") if len(text) <= limit else f"{text[:limit]}…"


def describe_new_limits(names: Iterable[str]) -> list[str]:
    """Return a sentence for each distinct limit that a change of policy starts from zero."""
    return [
        f"The limit {name} starts from zero, because it is new or counts differently." for name in sorted(set(names))
    ]
