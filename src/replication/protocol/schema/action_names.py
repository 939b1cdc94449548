"""Tells a misspelled standard action from a custom action.

Voting rules define a custom action just by naming it, so a misspelling is valid, and leaves the action that was meant
under the weakest rules. This check applies only to what an operator submits. It is no rule of the ledger, which must
keep accepting the rules that are in force.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

from replication._util.codec import decode
from replication._util.errors import MalformedError
from replication.protocol.schema.epochs import UpdateRules
from replication.protocol.schema.voting_rules import KNOWN_ACTIONS, ClusterRules

_LONG_NAME: Final = 9
"""The length from which no other word is two edits away from an action, as restart is from restrict."""


def intended_action(name: str) -> str:
    """Return the standard action that a name misspells or inflects, or an empty string."""
    if name in KNOWN_ACTIONS:
        return ""
    return next((action for action in sorted(KNOWN_ACTIONS) if _resembles(name, action)), "")


def _resembles(name: str, action: str) -> bool:
    if re.fullmatch(rf"(un|de|re){action}|{action}([_.-]\w+|\d+)|\w+[_.-]{action}", name):
        return False  # A deliberate variant, such as unquarantine or terminate-vm.
    if re.fullmatch(rf"{action.removesuffix('e')}(e?s|t?ed|t?ing|ion)", name):
        return True
    may_differ_twice = len(action) >= _LONG_NAME or _consonants(name) == _consonants(action)
    return _is_within(name, action, 2 if may_differ_twice else 1)


def _consonants(name: str) -> str:
    return re.sub(r"(.)\1+", r"\1", re.sub("[aeiouy]", "", name))


def _is_within(name: str, action: str, edits: int) -> bool:
    """Return whether some insertions, deletions, replacements or swaps of neighbors turn a name into an action."""
    if name == action or not edits:
        return name == action
    if name[:1] == action[:1]:
        return _is_within(name[1:], action[1:], edits)
    swapped = name[1::-1] + name[2:]
    rests = (name[1:], action), (name, action[1:]), (name[1:], action[1:]), (swapped, action)
    return any(_is_within(*rest, edits - 1) for rest in rests)


def misspelling_in(names: Iterable[str]) -> str:
    """Return a clause about the first of some names that misspells a standard action, or an empty string."""
    for name in sorted(names):
        if action := intended_action(name):
            return f'"{name}" is not a standard action. Write "{action}", or give a custom action a less similar name'
    return ""


def misspelling_in_rules(rules: ClusterRules, in_force: ClusterRules | None = None) -> str:
    """Return `misspelling_in` for the actions that new voting rules add to those in force."""
    return misspelling_in(rules.actions - (KNOWN_ACTIONS if in_force is None else in_force.actions))


def misspelling_in_change(change: bytes, in_force: ClusterRules) -> str:
    """Return `misspelling_in_rules` for the evidence of a governance proposal, which may be any other change."""
    try:
        return misspelling_in_rules(decode(change, UpdateRules).rules, in_force)
    except MalformedError:
        return ""
