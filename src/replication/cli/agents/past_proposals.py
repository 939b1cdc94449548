"""Fetches a cluster's past proposals for `acp policy test --from-cluster`, and finds the decisions that would change.

A proposal is replayed only if a node would pass it to the policy. Every other proposal is counted under its reason, so
that a replay without changes does not seem to cover more than it did.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from msgspec import structs

from replication._util.grouping import group_by_key
from replication._util.limits import parse_proposal_id
from replication._util.plural import pluralize
from replication.api.client import Client
from replication.api.messages.voting import ProposalInfo
from replication.consensus.holds import STATUS_ACTIONS
from replication.history.selection import ProposalFilter
from replication.node.core.judge import bypasses_function
from replication.policy.engine import ProposalInput, released_hold, tool_patterns
from replication.policy.evaluation.cases import Case
from replication.policy.evaluation.decisions import replayed_decision
from replication.policy.evaluation.voters import EvaluatedVoter
from replication.policy.result import Answer
from replication.protocol.ledger.admission import split_evidence
from replication.protocol.schema.epochs import Epoch
from replication.protocol.schema.kinds import ProposalKind
from replication.protocol.schema.proposals import Proposal
from replication.ui.text.holds import holds_ended_when_proposed

_REASONS: Final = {
    "older": "older than the most recent ones. To include more, specify --since or --last",
    "archived": "archived, so that the nodes no longer know even the date",
    "erased": "whose evidence has been erased, or has not reached the node",
    "bypassed": "that a node would not pass to this policy, such as a change to the cluster or a human's stop",
}


class ChangedDecision(NamedTuple):
    """A past proposal whose outcome under the policy, `replayed`, differs from the cluster's decision."""

    proposal_id: str
    action: str
    target: str
    decided: str
    replayed: str


@dataclass
class PastProposals:
    """The proposals of one replay. Call `fetch`, evaluate `cases`, and pass the answers to `changes`.

    Attributes:
        tested: The policy.
        voter: The voter as which the policy is asked, unless it replaces all.
        replaces_all: Whether the policy replaces the votes of every voter, and not only those of `voter`.
        cases: The inputs for the policy.
        skipped: The number of proposals that are not replayed, by reason.
    """

    tested: EvaluatedVoter
    voter: str
    replaces_all: bool
    cases: list[Case] = field(default_factory=list)
    skipped: Counter[str] = field(default_factory=Counter)
    _proposals: list[tuple[ProposalInfo, Epoch, Epoch]] = field(default_factory=list)
    """Each proposal with the epochs in which it was made and decided, whose rules and voters count, respectively."""
    _faulty_since: dict[str, int] = field(default_factory=dict)

    def fetch(self, client: Client, period: ProposalFilter, last: int | None) -> None:
        """Fetch the proposals of a period, or its `last` ones. Raise `NotFoundError` for an unknown voter."""
        if not self.replaces_all:
            next(iter(client.history(self.voter, page_size=1)), None)  # Only the error matters.
        total = client.summary().total_proposals
        listed = list(client.list_proposals(page_size=500))
        proposals = self._select(client, listed, period, last)
        client.epoch()
        epochs = client.epoch_chain()
        # The holds that a genesis file carries over have numbers, but no proposals.
        known = len(epochs.genesis.document.holds) + sum(parse_proposal_id(item.id) <= total for item in listed)
        self.skipped += Counter(archived=total - known)
        self._faulty_since = {item.id: item.equivocation_entry for item in client.voters().voters if item.faulty}
        by_target = group_by_key((item.target, item) for item in listed if item.action in STATUS_ACTIONS)
        for proposal in proposals:
            made_in = epochs.at_entry(proposal.entry)
            decided_in = epochs.at_entry(proposal.tally.entry) if proposal.tally else epochs.latest
            self._proposals.append((proposal, made_in, decided_in))
            for voter in decided_in.ids if self.replaces_all else [self.voter]:
                policy_input = _policy_input(proposal, voter, made_in, by_target.get(proposal.target, []))
                name = f"{proposal.action} {proposal.target}".strip()
                voted = self._voted(proposal)
                self.cases.append(Case(name, proposal.id, policy_input, voted=voted, decided=proposal.decision.value))

    def _select(
        self, client: Client, listed: Sequence[ProposalInfo], period: ProposalFilter, last: int | None
    ) -> list[ProposalInfo]:
        """Return the proposals to replay with their details, oldest first, and count the others."""
        in_period = (item for item in listed if period.includes(item.created_ms, item.decided_ms))
        # The audit log lacks the conversation of a tool call.
        remaining = [item.id for item in in_period if item.kind is not ProposalKind.CALL]
        wanted = last or len(remaining)
        selected: list[ProposalInfo] = []
        while count := min(wanted - len(selected), len(remaining)):
            for proposal in client.get_proposals([remaining.pop() for _ in range(count)]):
                if self._is_bypassed(proposal):
                    self.skipped["bypassed"] += 1
                elif proposal.evidence is None:
                    self.skipped["erased"] += 1
                else:
                    selected.append(proposal)
        self.skipped += Counter(older=len(remaining))
        return selected[::-1]

    def _is_bypassed(self, proposal: ProposalInfo) -> bool:
        if proposal.kind in (ProposalKind.GRANT, ProposalKind.CHECKPOINT):
            return True
        if proposal.kind.is_change:
            return not self.tested.settings.evaluates_governance
        # All that matters about the evidence is whether there is any.
        evidence, _ = split_evidence(proposal.action, b"{}" if proposal.evidence == {} else b'{"any":1}', "0" * 32)
        signed = Proposal(
            proposer=proposal.proposer_id,
            request_id=proposal.request_id,
            action=proposal.action,
            target=proposal.target,
            evidence=evidence,
            window_ms=0,
            expiry_ms=0,
            created_ms=proposal.created_ms,
        )
        return self.tested.policy_set.voter is not None and bypasses_function(signed)

    def _voted(self, proposal: ProposalInfo) -> str | None:
        if self.replaces_all:
            return None
        vote = proposal.vote_of(self.voter)
        return Answer.NONE.value if vote is None else vote.value.value

    def changes(self, results: Iterable[tuple[Case, Answer]]) -> Iterator[ChangedDecision]:
        """Yield the decisions that would change, given the policy's answer for each case."""
        answers = {(case.location, case.policy_input.voter): answer for case, answer in results}
        for proposal, made_in, decided_in in self._proposals:
            voters = (voter for voter in decided_in.ids if self.replaces_all or voter == self.voter)
            own = {voter: answers[proposal.id, voter] for voter in voters}
            ended = proposal.tally.entry if proposal.tally else 0
            faulty = [voter for voter, entry in self._faulty_since.items() if entry < ended]
            poll = decided_in.poll(
                proposal.action, proposal.target, proposal.proposer_id, made_in.rules, proposal.requested_by
            )
            if (replayed := replayed_decision(proposal, poll, own, faulty)) != proposal.decision.value:
                yield ChangedDecision(proposal.id, proposal.action, proposal.target, proposal.decision.value, replayed)

    @property
    def count(self) -> int:
        """The number of replayed proposals."""
        return len(self._proposals)

    def describe(self, changed: int) -> Iterator[str]:
        """Yield the lines that sum up the replay, given the number of changed decisions."""
        replayed = pluralize(self.count, "past proposal")
        voters = "every voter" if self.replaces_all else self.voter
        yield f"Replayed {replayed}. If {voters} ran the policy, {pluralize(changed, 'decision')} would change."
        for reason, count in self.skipped.items():
            yield f"Not replayed: {pluralize(count, 'proposal')} {_REASONS[reason]}."


def _policy_input(proposal: ProposalInfo, voter: str, epoch: Epoch, on_target: Sequence[ProposalInfo]) -> ProposalInput:
    """Return the input that `voter` received in `epoch`. `on_target` has the holds and releases of the same target."""
    if proposal.kind is ProposalKind.RELEASE:  # The policy must see the holds that it would have ended at the time.
        proposal = structs.replace(proposal, ends=tuple(holds_ended_when_proposed(proposal, on_target)))
    ages = {item.id: proposal.created_ms - item.decided_ms for item in on_target} if proposal.ends else {}
    return ProposalInput(
        proposer=proposal.proposer_id,
        action=proposal.action,
        target=proposal.target,
        evidence=proposal.evidence or {},
        critical=epoch.voting.is_critical(proposal.action, proposal.target),
        window_ms=proposal.closes_ms and proposal.closes_ms - proposal.created_ms,
        expiry_ms=proposal.expires_ms and proposal.expires_ms - proposal.created_ms,
        created_ms=proposal.created_ms,
        voter=voter,
        released_holds=[
            released_hold(hold.proposal_id, hold.action, hold.pending, hold.restriction, ages[hold.proposal_id])
            for hold in proposal.ends
        ],
        restriction=tool_patterns(proposal.restriction),
        digest=proposal.digest,
        is_replay=True,
    )
