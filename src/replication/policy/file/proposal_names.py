"""Finds the actions and targets that a rule or a test names although no proposal can have them.

A rule that can never match looks like a safeguard, and lets a later rule approve what it was meant to reject.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from agent_consensus.formats.names import AGENT_FORM, TARGET_FORM, encode_name, is_family, is_target
from replication.consensus.approval import PERMIT
from replication.consensus.holds import HOLD_ACTIONS, STATUS_ACTIONS
from replication.consensus.model import ACTION_FORM, is_action
from replication.policy.comparisons import LiteralComparison, comparisons_in
from replication.protocol.schema.action_names import misspelling_in
from replication.protocol.schema.voting_rules import GRANT

UNSEEN_ACTIONS: Final = {
    PERMIT: "a proposal rule never sees a tool call; write the rule under [tools.NAME]",
    GRANT: "a policy never sees a grant, because only humans decide on it",
}
"""The actions that never reach a proposal rule, each with its explanation."""


def action_problem(action: str) -> str:
    """Return the reason why no proposal can have an action, or an empty string."""
    return "" if is_action(action) else f"an action has {ACTION_FORM}"


def target_problem(target: str, *, names_agent: bool) -> str:
    """Return the reason why no proposal can have a target, or an empty string. A hold or release `names_agent`."""
    if target and not is_target(target):
        encoded = encode_name(target)
        return f'a voter receives it as "{encoded}"' if is_target(encoded) else f"a target has {TARGET_FORM}"
    return f"the target of this action is * or has {AGENT_FORM}" if names_agent and not is_family(target) else ""


def condition_problems(source: str) -> Iterator[str]:
    """Yield a sentence about each impossible name in the valid CEL condition of a proposal rule."""
    comparisons = list(comparisons_in(source))
    actions = {item.text for item in comparisons if item.subject == "action"}
    # Only a plain conjunction certainly ties its targets to its actions.
    names_agent = bool(actions) and actions <= STATUS_ACTIONS and not any(sign in source for sign in ("!", "||", "?"))
    for comparison in comparisons:
        if problem := _problem(comparison, names_agent):
            yield f"when compares {comparison.subject} with {comparison.text!r:.80}, which is impossible: {problem}"


def _problem(comparison: LiteralComparison, names_agent: bool) -> str:
    subject, operator, text = comparison
    if subject == "target":
        return target_problem(text, names_agent=names_agent) if comparison.is_whole else _part_problem(text)
    if subject not in ("action", "released_holds.action") or (operator, text) == ("!=", ""):
        return ""
    if not comparison.is_whole:
        return action_problem(f"a{text}")
    if subject != "action" and text not in HOLD_ACTIONS:
        return f"the action of a hold is one of {', '.join(sorted(HOLD_ACTIONS))}"
    unseen = UNSEEN_ACTIONS.get(text, "") if operator == "==" else ""  # Excluding such an action is harmless.
    if misspelling := misspelling_in([text]):
        return f'{misspelling}. If your voting rules already define it, write action.matches("^({text})$")'
    return unseen or action_problem(text)


def _part_problem(text: str) -> str:
    return "" if is_target(f"a{text}a") else f"a target has {TARGET_FORM}"
