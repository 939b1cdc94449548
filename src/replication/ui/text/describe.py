"""What a proposal asks for, in words that can be read aloud, and for a change of voters or rules what would differ.

Pure. A change is worded from its evidence, which is what takes effect. Its target is only the proposer's label.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, replace
from hashlib import sha256
from typing import Any, Final, NamedTuple

import msgspec

from replication._util.codec import MalformedError, decode, encode
from replication.api.messages import ProposalInfo
from replication.consensus.approval import GOVERNANCE
from replication.consensus.holds import RELEASE
from replication.schema.epochs import Add, AddExecutor, Approvable, Remove, Replace, UpdateRules, Voter
from replication.schema.records import Device, DeviceSigned, EnrollApprover, RemoveApprover
from replication.schema.voting_rules import Rules
from replication.ui.text.holds import summarize
from replication.verify import EpochChain

NOT_SET: Final = "not set"

_REFUSALS: Final = {
    # A rejection lifts nothing, so none of these promises that the agent runs.
    "quarantine": "Do not quarantine",
    "terminate": "Do not terminate",
    "restrict": "Do not restrict",
    "release": "Do not release",
    "escalate": "Do not escalate",
    "permit": "Refuse the call",
    GOVERNANCE: "Change nothing",
}


class Difference(NamedTuple):
    """One setting before and after a change."""

    name: str
    old: str
    new: str


@dataclass(frozen=True, slots=True)
class Description:
    """`deed` is what an approval does and `refusal` what a rejection does, each short enough for a button."""

    deed: str
    detail: str = ""
    differences: tuple[Difference, ...] = ()
    refusal: str = _REFUSALS[GOVERNANCE]

    @property
    def headline(self) -> str:
        return f"{self.deed}: {self.detail}" if self.detail else self.deed


def matter_of(proposal: ProposalInfo, known: EpochChain | None = None) -> Description:
    """A proposal in words. A change is compared with the epoch that decided it, or while it is open with the latest."""
    asked = proposal.action, proposal.target, proposal.evidence
    if proposal.action == RELEASE and not proposal.decided:
        return replace(describe(*asked), detail=f"ends {summarize(proposal.ends)}")
    if known is None or proposal.action != GOVERNANCE:
        return describe(*asked)
    epoch = known.epochs[sum(not proposal.decided or end.time_ms < proposal.decided_ms for end in known.ends)]
    return describe(*asked, epoch.rules, epoch.voters)


def describe(
    action: str,
    target: str,
    evidence: Mapping[str, Any] | None = None,
    rules: Rules | None = None,
    voters: Iterable[Voter] = (),
) -> Description:
    """As `matter_of`, from the parts. `rules` and `voters` are those before a change, as far as they are known."""
    if action == GOVERNANCE:
        try:
            change = decode(encode(evidence), Approvable | EnrollApprover | RemoveApprover)  # type: ignore[arg-type]
            return describe_change(change, rules, voters)
        except MalformedError:
            return Description("change voters or rules")
    whom = "every agent" if target == "*" else _name(target)
    deed = f"{'end' if (action, target) == ('terminate', '*') else action} {whom}".strip()
    if action == "permit":
        tool = (evidence or {}).get("tool")
        deed = f"let {whom} call {_name(tool) if isinstance(tool, str) else 'a tool'} once"
    return Description(deed, refusal=_REFUSALS.get(action, "Do not do it"))


def describe_change(
    change: Approvable | EnrollApprover | RemoveApprover, rules: Rules | None = None, voters: Iterable[Voter] = ()
) -> Description:
    """A change in words, with every setting that differs from `rules` and `voters`."""
    match change:
        case Add(voter):
            return Description(f"add {voter.id} at {voter.address}", "", _differences({}, _seat(voter)))
        case Remove(gone):
            return Description(f"remove {gone}")
        case AddExecutor(executor):
            return Description(
                f"add executor {executor.id}", "", _differences({}, {"key": fingerprint(executor.public_key)})
            )
        case Replace(old, voter):
            before = next((_seat(one) for one in voters if one.id == old), dict.fromkeys(_seat(voter), "unknown"))
            found = _differences(before, _seat(voter))
            deed = f"change {old}" if old == voter.id else f"replace {old} by {voter.id}"
            news = ("a new key" if name == "key" else f"{name} {new}" for name, _, new in found if name != "name")
            return Description(deed, ", ".join(news), found)
        case EnrollApprover(device):
            only = device_text(device)
            found = (Difference("devices", "any that they have", only),)
            return Description(f"enroll {change.approver}", f"their only device will be {only}", found)
        case RemoveApprover(approver):
            return Description(f"dismiss {approver}")
        case UpdateRules(wanted):
            return Description("change the rules") if rules is None else _amendment(rules, wanted)


def fingerprint(key: bytes) -> str:
    """The first 80 bits of a public key's SHA-256, grouped for comparing by eye."""
    return sha256(key).digest()[:10].hex("-", 2)


def device_text(claim: DeviceSigned[Device]) -> str:
    """A new device in words."""
    return f"{claim.record.label} (key {fingerprint(claim.key)}, in {claim.record.place or 'a key file'})"


def _name(text: str) -> str:
    """Quote a name that could pass for words of ours, such as "every agent" or "x: rejected"."""
    return text if re.fullmatch(r"[^\s\"]*", text) else f'"{text.replace(chr(34), chr(39))}"'


def _seat(voter: Voter) -> dict[str, str]:
    key = fingerprint(voter.public_key)
    return {"name": voter.id, "key": key, "address": voter.address, "weight": str(voter.weight)}


def _differences(old: Mapping[str, str], new: Mapping[str, str]) -> tuple[Difference, ...]:
    rows = (Difference(name, old.get(name, NOT_SET), new.get(name, NOT_SET)) for name in {**old, **new})
    return tuple(row for row in rows if row.old != row.new)


def _amendment(old: Rules, new: Rules) -> Description:
    """The headline names one change, a dropped requirement before any other, and counts the settings that differ."""
    found = _differences(*(_settings(msgspec.to_builtins(one, enc_hook=str, order="sorted")) for one in (old, new)))
    if not found:
        return Description("change the rules", "nothing differs")
    first = _requirement(old, new) or "{} from {} to {}".format(*found[0])
    return Description("change the rules", first + (f" ({len(found)} settings differ)" if found[1:] else ""), found)


def _settings(table: Mapping[str, Any], path: str = "") -> dict[str, str]:
    """Every value of the rules by its dotted TOML key. Generic, so that no future rule can change unseen."""
    found: dict[str, str] = {}
    for name, value in table.items():
        key = path + (json.dumps(name) if "." in name else name)  # unquoted, a name could mask another key
        if isinstance(value, dict):
            found |= _settings(value, f"{key}.")
            if path == "approval.actions.":  # merely naming an action makes the cluster accept it
                found |= {} if name in Rules().actions else {key: "accepted"}
        elif value is not None:
            found[key] = value if isinstance(value, str) else json.dumps(value)
    return found


def _requirement(old: Rules, new: Rules) -> str:
    """The greatest change in whose approvals actions need, losses first; empty if there is none."""
    changes: dict[tuple[int, str], list[str]] = {}
    for action in sorted(old.actions & new.actions):
        before, after = ({rule.group: rule for rule in one.approval.group_rules(action)} for one in (old, new))
        had, has = (any(name[:1] == "@" for rule in one.values() for name in rule.voters) for one in (before, after))
        if had and not has:
            changes.setdefault((0, "no approver any more"), []).append(action)
        for group in before | after:
            was, now = (one[group].approvals if group in one else 0 for one in (before, after))
            if was != now:
                words = f"{now} of group {group} instead of {was}" if now else f"nobody of group {group} any more"
                changes.setdefault((1 if now < was else 2, words), []).append(action)
    if not changes:
        return ""
    (_, words), actions = min(changes.items())
    return f"{actions[0]} needs {words}" if len(actions) == 1 else f"{len(actions)} actions need {words}"
