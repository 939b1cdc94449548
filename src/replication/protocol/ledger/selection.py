"""The coordinator's choice of the commands for its next block (PROTOCOL.md §8).

The other nodes reject a block with a command that has no effect, so `select` first checks each pending command against
the state. It returns the useful commands in a fair order, and tells `ordering.coordinator` which of the others can
never take effect (*void*), and which may do so later (*idle*).

A ballot can be about a proposal that is itself still pending. `select` counts such early votes in advance, so that the
coordinator can stop waiting for ballots as soon as they decide the new proposals.
"""

from __future__ import annotations

from collections.abc import Iterable

from replication._util.turns import in_turns
from replication.consensus.model import VOTE_VALUES, VoteValue
from replication.consensus.rules import Poll
from replication.protocol.ledger.governance import poll_for
from replication.protocol.ledger.results import TAKES_EFFECT
from replication.protocol.ledger.state import State
from replication.protocol.ledger.validate import check_command, check_early_vote
from replication.protocol.ordering.application import Command, Selection
from replication.protocol.schema.audit_chain import Equivocation
from replication.protocol.schema.ballots import SignedBallot, SignedBatch


def select(state: State, commands: Iterable[Command], time_ms: int) -> Selection:
    """Select and order pending commands for a block at `time_ms`.

    The order is: equivocation proofs, commands about open proposals, new proposals, and ballots on the new proposals.
    Voters take turns, so one voter cannot displace another, and new proposals cannot displace votes on open proposals.

    Commands that would have no effect now are reported as idle and never cause a block. The selection is complete when
    the selected votes settle every selected proposal that accepts early votes, because waiting longer gains nothing.
    """
    preview = state.at(time_ms)
    void: list[Command] = []
    idle: list[Command] = []
    proofs: list[Command] = []
    ready: list[Command] = []
    batches: list[Command] = []
    ballots_on_new: list[Command] = []
    ballots: list[tuple[Command, SignedBallot, bool]] = []  # The flag says whether the ballot has an effect by itself.
    polls: dict[str, Poll] = {}  # A trial count of the votes on each new proposal, by the proposal's digest.
    awaited: list[Poll] = []  # The polls on which voters may vote early, and which are therefore worth waiting for.
    for command in commands:
        results = check_command(preview, command)
        has_effect = any(result.has_effect for result in results)
        if isinstance(command.body, SignedBallot) and not all(result.is_void for result in results):
            ballots.append((command, command.body, has_effect))
        elif not has_effect:
            (void if all(result.is_void for result in results) else idle).append(command)
        elif isinstance(command.body, Equivocation):
            proofs.append(command)
        elif isinstance(command.body, SignedBatch):
            batches.append(command)
            for proposal, result in zip(command.body.proposals, results, strict=True):
                if result is TAKES_EFFECT:
                    polls[proposal.digest] = poll_for(proposal, preview.epoch)
                    if proposal.kind.gets_early_votes:
                        awaited.append(polls[proposal.digest])
        else:
            ready.append(command)
    # Ballots are classified last, because only now are all new proposals known.
    for command, ballot, has_effect in ballots:
        counting = () if ballot.is_late else ballot.votes
        chosen = [vote for vote in counting if vote.proposal in polls and check_early_vote(preview, vote) is None]
        for vote in chosen:
            value = VoteValue.ABSTAIN if ballot.signer in preview.faulty else VOTE_VALUES[vote.value]
            polls[vote.proposal].cast(ballot.signer, value)
        if chosen:
            ballots_on_new.append(command)
        else:
            (ready if has_effect else idle).append(command)
    is_complete = all(poll.settled() for poll in awaited)
    # A block includes only the first batch of each voter.
    batch_by_author = {command.author: command for command in reversed(batches)}
    chosen_commands = (
        *proofs,
        *in_turns(ready, lambda command: command.author),
        *reversed(batch_by_author.values()),
        *in_turns(ballots_on_new, lambda command: command.author),
    )
    early = tuple(command for command, _, has_effect in ballots if not has_effect)
    return Selection(chosen_commands, is_complete, tuple(void), tuple(idle), early)
