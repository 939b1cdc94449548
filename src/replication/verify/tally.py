"""The tally, counted a second time from the signed votes alone.

Rules: who approves or rejects takes part; fewer than max(⌈n · quorum_fraction⌉, 2f + 1) of them is no quorum. Approval
needs the threshold's share of the weight that takes part (meeting it exactly is enough), more weight for than against,
enough approving heads (f + 1; for what is critical as many as a certificate has signers), and what groups the rules ask
for. All else with a quorum is a rejection.
"""

from __future__ import annotations

import re
from collections.abc import Container, Mapping
from dataclasses import dataclass, field, replace
from fractions import Fraction
from typing import Any

from replication._util.limits import number_of
from replication.consensus.canonical import parse_canonical
from replication.consensus.errors import CanonicalJSONError
from replication.consensus.model import is_target
from replication.schema.epochs import Epoch
from replication.schema.records import CountedApproval, Disclosure, Inline, Proposal, Tally, evidence_text
from replication.schema.voting_rules import Rules
from replication.verify.errors import VerificationError, require

_CRITICAL = ("terminate", "escalate", "release", "governance", "permit")
_ABOUT_AGENTS = ("quarantine", "terminate", "release", "restrict", "permit")
HOLDS = ("quarantine", "terminate", "restrict")
_BAD_PART = re.compile(r"/(\.{0,2}|\*)/| /|/ ")
_LONGEST_LIFE_MS = 7 * 24 * 3600 * 1000


def signers_needed(voters: int) -> int:
    """The commit quorum: the smallest size at which any two sets of voters share more than f."""
    return next(size for size in range(voters + 1) if 2 * size - voters > (voters - 1) // 3)


def evidence_of(proposal: Proposal, disclosure: Disclosure | None = None) -> dict[str, Any] | None:
    """What a proposal rests on; None if that takes a disclosure, and none is given.

    Raises VerificationError for the disclosure of something else, for evidence that is inline and must not be or the
    reverse, and unless it is a JSON object in canonical form.
    """
    require(disclosure is None or disclosure.salted == proposal.evidence, "the evidence is not what was proposed")
    text = evidence_text(proposal.evidence, disclosure)
    is_change = proposal.action == "governance"
    if isinstance(proposal.evidence, Inline):
        require(is_change or text == b"{}", "its evidence stands where it cannot be erased")
    else:
        require(not is_change, "a change of the epoch has to stand in its proposal")
    if text is None:
        return None
    try:
        found = parse_canonical(text)
    except CanonicalJSONError as error:
        raise VerificationError(f"its evidence is not canonical: {error!s:.200}") from error
    if not isinstance(found, dict):
        raise VerificationError("its evidence is no JSON object")
    return found


def check_target(proposal: Proposal) -> None:
    """Raise VerificationError unless the target is legal for the action (records.md, on targets)."""
    target = proposal.target
    is_legal = not target or is_target(target)
    if proposal.action in _ABOUT_AGENTS and target != "*":
        is_legal = is_legal and target.count("/") < 8 and not _BAD_PART.search(f"/{target}/")
    require(is_legal, "its target has no legal name")


def check_seen(proposal: Proposal, proposal_id: str) -> None:
    """Raise VerificationError if a release covers proposals that are not older than itself."""
    limit = number_of(proposal_id) - 1 if proposal.action == "release" else 0
    require(proposal.seen <= limit, f"it has seen = {proposal.seen}, and the limit is {limit}")


def deadline(proposal: Proposal, proposed_ms: int, rules: Rules) -> tuple[int, str]:
    """Until when votes on a proposal count, and the cause of a decision after that, under the proposal's `rules`."""
    expires = proposed_ms + min(proposal.expiry_ms or _LONGEST_LIFE_MS, _LONGEST_LIFE_MS)
    closes = proposed_ms + proposal.window_ms
    if not proposal.window_ms or closes >= expires:
        return expires, "expired"
    own = rules.approval.actions[proposal.action].window_ms if proposal.action in rules.approval.actions else None
    required_ms = rules.default_window_ms if own is None else own
    is_shortened = required_ms == 0 or proposal.window_ms < required_ms
    return closes, "expired" if is_shortened else "window"


@dataclass(frozen=True)
class Count:
    """One proposal's effective votes by voter, evaluated under an epoch's rules."""

    epoch: Epoch
    action: str
    target: str
    votes: Mapping[str, str]
    approvers: Mapping[str, str] = field(default_factory=dict)
    """What approvers have said, by their names as groups write them."""

    @classmethod
    def of(
        cls, epoch: Epoch, action: str, target: str, proposer: str, signed: Mapping[str, str], excluded: Container[str]
    ) -> Count:
        """Count signed votes. Excluded voters abstain; so does the proposer if the rules say so, except on
        membership.
        """
        votes = {voter: "abstain" if voter in excluded else value for voter, value in signed.items()}
        if not epoch.rules.approval.proposer_counts and proposer in epoch and action != "governance":
            votes[proposer] = "abstain"
        return cls(epoch, action, target, votes)

    def with_approvers(self, approvals: Mapping[str, CountedApproval]) -> Count:
        """This count with the words of approvers."""
        return replace(self, approvers={f"@{name}": word.value for name, word in approvals.items()})

    def heads(self, value: str) -> int:
        """The number of votes with this value."""
        return sum(vote == value for vote in self.votes.values())

    def weight(self, value: str) -> int:
        """The total weight of the votes with this value."""
        return sum(voter.weight for voter in self.epoch.voters if self.votes.get(voter.id) == value)

    @property
    def faulty(self) -> int:
        """How many of the voters may be faulty."""
        return (len(self.epoch.voters) - 1) // 3

    @property
    def critical(self) -> bool:
        """Whether the supermajority is needed, and as many heads as for a certificate."""
        named = self.epoch.rules.approval.critical_actions
        return self.action in _CRITICAL or self.target == "*" or self.action in named

    @property
    def threshold(self) -> Fraction:
        """The share of the weight that must approve."""
        rules = self.epoch.rules
        own = rules.approval.actions[self.action].threshold if self.action in rules.approval.actions else None
        usual = rules.supermajority_threshold if self.critical else rules.majority_threshold
        return max(own or usual, usual)

    @property
    def quorum(self) -> int:
        """The number of voters who must approve or reject."""
        needed = len(self.epoch.voters) * self.epoch.rules.quorum_fraction
        return max(-(-needed.numerator // needed.denominator), 2 * self.faulty + 1)

    @property
    def decision(self) -> str:
        """The decision if these were all the votes."""
        if self.heads("approve") + self.heads("reject") < self.quorum:
            return "no_quorum"
        yes = self.weight("approve")
        no = self.weight("reject")
        enough = signers_needed(len(self.epoch.voters)) if self.critical else self.faulty + 1
        approved = yes > no and yes >= self.threshold * (yes + no) and self.heads("approve") >= enough
        return "approved" if approved and self._groups_agree() else "rejected"

    def _groups_agree(self) -> bool:
        approval = self.epoch.rules.approval
        own = approval.actions[self.action].requires if self.action in approval.actions else {}
        said = {**self.votes, **self.approvers}
        return all(
            sum(said.get(voter) == "approve" for voter in approval.groups[group]) >= number
            for asked in (approval.requires, own)
            for group, number in asked.items()
        )

    @property
    def is_settled(self) -> bool:
        """Whether no vote that is missing could change the decision. Approvals can only help and rejections only hurt,
        so the extreme completions speak for all; abstentions matter while there may be no quorum.
        """
        missing = [voter.id for voter in self.epoch.voters if voter.id not in self.votes]
        approvers = [name for group in self.epoch.rules.approval.groups.values() for name in group if name[:1] == "@"]
        found = {
            replace(
                self,
                votes={**self.votes, **dict.fromkeys(missing, value)},
                approvers={**dict.fromkeys(approvers, value), **self.approvers},
            ).decision
            for value in ("approve", "reject", "abstain")
        }
        return len(found) == 1

    def check(self, tally: Tally, what: str) -> None:
        """Raise VerificationError unless a recorded tally of `what` says what these votes say, and what they decide."""
        heads = {value: self.heads(value) for value in ("approve", "reject", "abstain")}
        truth = {
            "approve_count": heads["approve"],
            "reject_count": heads["reject"],
            "abstain_count": heads["abstain"],
            "total_voters": len(self.epoch.voters),
            "quorum_required": self.quorum,
            "quorum_met": heads["approve"] + heads["reject"] >= self.quorum,
            "approve_weight": self.weight("approve"),
            "reject_weight": self.weight("reject"),
            "threshold_used": str(self.threshold),
            "is_critical": self.critical,
        }
        wrong = [name for name, value in truth.items() if getattr(tally, name) != value]
        require(not wrong, f"the tally of {what} says otherwise than its votes: {', '.join(wrong)}")
        is_withdrawn = tally.cause == "closed" and not self.is_settled
        is_void = is_withdrawn or tally.cause in ("expired", "released", "superseded")
        decision = "no_quorum" if is_void else self.decision
        require(tally.decision == decision, f"the votes on {what} do not decide {tally.decision!r:.20}")
