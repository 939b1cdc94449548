"""Plain-language descriptions of proposals.

A governance proposal is described from its evidence, because the evidence is the change that takes effect. Its target
is only a label that the proposer chose.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from hashlib import sha256
from typing import Any, Final, NamedTuple

import msgspec

from agent_consensus.formats.canonical import canonical_json
from agent_consensus.formats.escape import concat
from replication._util.codec import decode, encode
from replication._util.errors import MalformedError
from replication._util.plural import pluralize
from replication.api.messages.voting import ProposalInfo
from replication.consensus.approval import GOVERNANCE, PERMIT
from replication.protocol.schema.approvers import Device, DeviceSigned, EnrollApprover, RemoveApprover
from replication.protocol.schema.epochs import (
    Add,
    AddExecutor,
    Approvable,
    Checkpoint,
    Remove,
    RepairClock,
    Replace,
    UpdateRules,
    Voter,
)
from replication.protocol.schema.kinds import ProposalKind
from replication.protocol.schema.restrictions import Restriction
from replication.protocol.schema.tool_calls.grants import Grant, GrantScope
from replication.protocol.schema.voting_rules import ClusterRules, ruled_as
from replication.protocol.verify.epochs import EpochChain
from replication.ui.text.calls import ProposedCall, render_agent, render_call, render_restriction
from replication.ui.text.grants import format_end, grant_scope
from replication.ui.text.holds import summarize

NOT_SET: Final = "not set"

MAX_HEADLINE_ARGUMENTS: Final = 160
"""The number of characters above which a headline shortens the arguments of a tool call."""


class Difference(NamedTuple):
    """The old and new value of a setting that a governance change modifies."""

    name: str
    old: str
    new: str


@dataclass(frozen=True, slots=True)
class Description:
    """A short, human-readable description of a proposal.

    Attributes:
        title: The effect of approving the proposal.
        detail: The most important detail, if any.
        differences: The settings that a governance change modifies.
        call: The tool call of a permit proposal, if it is known.
        restriction: The tool patterns of a restrict proposal.
    """

    title: str
    detail: str = ""
    differences: tuple[Difference, ...] = ()
    call: ProposedCall | None = None
    restriction: Restriction | None = None

    @property
    def headline(self) -> str:
        """The title and the detail of the proposal on one line."""
        return concat(self.title, ": ", self.detail) if self.detail else self.title


def describe_proposal(proposal: ProposalInfo, epochs: EpochChain | None = None) -> Description:
    """Return a human-readable description of a proposal.

    A governance change is compared with the epoch in which it was decided, or with the latest epoch while it is open.
    """
    parts = proposal.action, proposal.target, proposal.evidence
    if proposal.kind is ProposalKind.RELEASE and not proposal.decided:
        return replace(describe(*parts), detail=f"ends {summarize(proposal.ends)}")
    if proposal.grant is not None:
        return describe_grant(proposal.grant)
    if proposal.tool and proposal.evidence is None:
        return describe_call(proposal.target, ProposedCall(proposal.tool, None, {}))
    if epochs is None or not proposal.kind.is_change:
        return describe(*parts, restriction=proposal.restriction)
    epoch = epochs.at_time(proposal.decided_ms) if proposal.decided else epochs.latest
    return describe(*parts, epoch.rules, epoch.voters)


def describe(
    action: str,
    target: str,
    evidence: Mapping[str, Any] | None = None,
    rules: ClusterRules | None = None,
    voters: Iterable[Voter] = (),
    restriction: Restriction | None = None,
) -> Description:
    """Return a human-readable description of a proposal from its action, target and evidence.

    `rules` and `voters` are the values before a governance change, if they are known.
    """
    if action == GOVERNANCE:
        try:
            change = decode(encode(evidence), Approvable | EnrollApprover | RemoveApprover)  # type: ignore[arg-type]
            return describe_change(change, rules, voters)
        except MalformedError:
            return Description("change voters or rules")
    if action == PERMIT:
        return describe_call(target, ProposedCall.of(action, evidence))
    title = concat(action, " ", describe_target(target)) if target else action
    detail = "" if restriction is None else render_restriction(restriction)
    return Description(title, detail, restriction=restriction)


def describe_target(target: str, *, chat: bool = False) -> str:
    """Return a proposal's target as it appears in a sentence.

    A name with spaces is quoted. Otherwise "every agent" or "x: rejected" could be mistaken for the surrounding text.
    """
    return "every agent" if target == "*" else render_agent(target, chat=chat)


def describe_call(agent: str, call: ProposedCall | None) -> Description:
    """Describe a permit proposal. The tool comes before the agent, so that a long name cannot push the tool out."""
    text = "a tool call" if call is None else render_call(call.tool, call.arguments, MAX_HEADLINE_ARGUMENTS)
    return Description(concat("allow ", text, " once for ", render_agent(agent)), call=call)


def describe_logged_grant(target: str, scope: GrantScope, evidence: Mapping[str, Any] | None) -> Description:
    """Describe a grant from an audit entry or a decision certificate, whose evidence may be erased."""
    return describe_grant(Grant.of(target, scope, canonical_json(evidence)))


def describe_grant(grant: Grant) -> Description:
    """Describe a grant proposal with its whole value."""
    return Description(concat("grant ", grant_scope(grant), f" until {format_end(grant.ends_ms)}"))


def describe_change(
    change: Approvable | EnrollApprover | RemoveApprover,
    rules: ClusterRules | None = None,
    voters: Iterable[Voter] = (),
) -> Description:
    """Describe a governance change, including every setting that differs from the current `rules` and `voters`."""
    match change:
        case Add(voter):
            return Description(f"add {voter.id} at {voter.address}", "", _differences({}, _voter_settings(voter)))
        case Remove(voter_id):
            return Description(f"remove {voter_id}")
        case AddExecutor(executor):
            return Description(
                f"add executor {executor.id}", "", _differences({}, {"key": fingerprint(executor.public_key)})
            )
        case Replace(old, voter):
            before = next(
                (_voter_settings(current) for current in voters if current.id == old),
                dict.fromkeys(_voter_settings(voter), "unknown"),
            )
            differences = _differences(before, _voter_settings(voter))
            title = f"change {old}" if old == voter.id else f"replace {old} with {voter.id}"
            if len(differences) == 1 and differences[0].name == "address":
                return Description(
                    f"change the address of {old}", f"from {before['address']} to {voter.address}", differences
                )
            changes = (
                "a new key" if name == "key" and previous != "unknown" else f"{name} {new}"
                for name, previous, new in differences
                if name != "name"
            )
            return Description(title, ", ".join(changes), differences)
        case EnrollApprover(device):
            device_description = device_text(device)
            differences = (Difference("devices", "all existing devices", device_description),)
            return Description(
                f"enroll {change.approver}", f"their only device will be {device_description}", differences
            )
        case Checkpoint(height):
            return Description(f"archive the blocks up to {height}", "the nodes decide this by themselves")
        case RemoveApprover(approver):
            return Description(f"remove approver {approver}")
        case RepairClock():
            return Description("repair the clock", "ends all open proposals, and voids all unused approvals")
        case UpdateRules(new_rules):
            return Description("change the rules") if rules is None else _describe_rule_change(rules, new_rules)


def fingerprint(key: bytes) -> str:
    """Return the first 80 bits of a public key's SHA-256 hash, in groups that are easy to compare by eye."""
    return sha256(key).digest()[:10].hex("-", 2)


def device_text(request: DeviceSigned[Device]) -> str:
    """Describe a new device by its label, its key fingerprint and the location of its key."""
    return f"{request.record.label} (key {fingerprint(request.key)}, in {request.record.origin or 'a key file'})"


def _voter_settings(voter: Voter) -> dict[str, str]:
    key = fingerprint(voter.public_key)
    return {"name": voter.id, "key": key, "address": voter.address, "weight": str(voter.weight)}


def _differences(old: Mapping[str, str], new: Mapping[str, str]) -> tuple[Difference, ...]:
    rows = (Difference(name, old.get(name, NOT_SET), new.get(name, NOT_SET)) for name in {**old, **new})
    return tuple(row for row in rows if row.old != row.new)


def _describe_rule_change(old: ClusterRules, new: ClusterRules) -> Description:
    """Summarize a change of the voting rules: the most important changed setting, and how many settings differ.

    A dropped approval requirement is more important than any other difference.
    """
    differences = _differences(
        *(_flatten_settings(msgspec.to_builtins(rules, enc_hook=str, order="sorted")) for rules in (old, new))
    )
    if not differences:
        return Description("change the rules", "no changes")
    first = _describe_requirement_change(old, new) or "{} from {} to {}".format(*differences[0])
    return Description(
        "change the rules",
        first + (f" ({len(differences)} settings differ)" if len(differences) > 1 else ""),
        differences,
    )


def _flatten_settings(table: Mapping[str, Any], path: str = "") -> dict[str, str]:
    """Return every value of the voting rules by its dotted TOML key.

    The traversal is generic, so that settings added in the future are always shown to approvers.
    """
    settings: dict[str, str] = {}
    for name, value in table.items():
        key = path + (json.dumps(name) if "." in name else name)  # An unquoted dot could mask another key.
        if isinstance(value, dict):
            settings |= _flatten_settings(value, f"{key}.")
            if path == "approval.actions.":  # Naming an action is enough to make the cluster accept it.
                settings |= {} if name in ClusterRules().actions else {key: "accepted"}
        elif value is not None:
            settings[key] = value if isinstance(value, str) else json.dumps(value)
    return settings


def _describe_requirement_change(old: ClusterRules, new: ClusterRules) -> str:
    """Describe the most significant change in required approvals, or return "" if there is none.

    Requirements that become weaker take priority over requirements that become stronger.
    """
    # The actions by rank and phrase. The rank is 0 for the loss of all approvers, 1 for fewer approvals and 2 for more.
    changes: dict[tuple[int, str], list[str]] = {}
    for action in sorted(set(map(ruled_as, old.actions & new.actions))):
        before, after = ({rule.group: rule for rule in rules.approval.group_rules(action)} for rules in (old, new))
        had_approver, has_approver = (
            any(name[:1] == "@" for rule in groups.values() for name in rule.voters) for groups in (before, after)
        )
        if had_approver and not has_approver:
            changes.setdefault((0, "no human approver"), []).append(action)
        for group in before | after:
            old_count, new_count = (groups[group].approvals if group in groups else 0 for groups in (before, after))
            if old_count != new_count:
                phrase = (
                    f"{pluralize(new_count, 'approval')} from group {group} instead of {old_count}"
                    if new_count
                    else f"no approval from group {group}"
                )
                changes.setdefault((1 if new_count < old_count else 2, phrase), []).append(action)
    if not changes:
        return ""
    (_, phrase), actions = min(changes.items())
    return f"{actions[0]} would need {phrase}" if len(actions) == 1 else f"{len(actions)} actions would need {phrase}"
