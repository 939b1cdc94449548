"""The voting state machine, adapted to the interface that the ordering protocol requires.

The application is deterministic. It reads no clock, and its only I/O is looking up finished proposals through
`state.FinishedProposals`. Only open proposals are kept in memory.
"""

from __future__ import annotations

from collections.abc import Sequence

from replication.errors import InvariantError
from replication.protocol.ledger.admission import AdmissionCache, attach
from replication.protocol.ledger.execution import Execution, execute
from replication.protocol.ledger.results import CheckResult, CommandOutcome, Reason, refused
from replication.protocol.ledger.selection import select
from replication.protocol.ledger.state import State
from replication.protocol.ledger.validate import MAX_PROPOSAL_AHEAD_MS, check_command
from replication.protocol.ordering.application import Command, Selection
from replication.protocol.schema.ballots import SignedBatch
from replication.protocol.schema.commands import Relay
from replication.protocol.schema.epochs import Epoch
from replication.protocol.schema.signatures import Signed
from replication.protocol.schema.tool_calls.commands import ChargeRequest


class VotingApplication:
    """The voting state machine as an `ordering.application.Application`. `state` is the last committed state.

    The node creates the application from the store's state, and the replica calls it as the interface describes.
    `commit` replaces `state` with another object, so callers must read the attribute again after each block. `Core`
    calls `refusals` and `final_outcomes` to answer a client whose command needs no block.
    """

    def __init__(self, state: State) -> None:
        self.state = state
        self._admission = AdmissionCache(state.genesis.cluster)

    @property
    def epoch(self) -> Epoch:
        return self.state.epoch

    @property
    def recorded_view(self) -> int:
        return self.state.recorded_view

    @property
    def next_deadline_ms(self) -> int | None:
        return self.state.next_deadline_ms

    @property
    def awaits_repair(self) -> bool:
        return self.state.awaits_repair

    def incarnation(self, voter: str) -> str:
        return self.state.incarnations.get(voter, "")

    def is_faulty(self, voter: str) -> bool:
        return voter in self.state.faulty

    def admit(self, raw: bytes) -> Command:
        return self._admission.admit(raw, self.epoch, self.state.keys_since)

    def attach(self, commands: Sequence[Command], attachments: Sequence[bytes]) -> None:
        attach(commands, attachments)

    def authors(self, commands: Sequence[bytes]) -> list[str]:
        """Return the authors of the given commands, skipping commands that were not admitted recently."""
        return self._admission.authors(commands)

    def select(self, commands: Sequence[Command], time_ms: int) -> Selection:
        return select(self.state, commands, time_ms)

    def is_valid_for_all_clocks(self, command: Command, now_ms: int) -> bool:
        """Return whether a command would take effect for every coordinator whose clock is close enough to `now_ms`."""
        # Cap the skew. With a large skew, no new proposal would qualify, and a coordinator could withhold all of them.
        skew_ms = min(self.epoch.rules.max_clock_skew_ms, MAX_PROPOSAL_AHEAD_MS // 2)
        times = (max(now_ms + skew, self.state.floor_ms + 1) for skew in (-skew_ms, skew_ms))
        # Each item is valid during one interval, so an item that is valid at both ends is valid in between. The same is
        # not true of a batch, which may contain one proposal that is nearly too old and another that is still too new.
        ends = (check_command(self.state.at(time_ms), command) for time_ms in times)
        return any(early.has_effect and late.has_effect for early, late in zip(*ends, strict=True))

    def execute(self, time_ms: int, commands: Sequence[Command]) -> Execution:
        return execute(self.state, time_ms, commands)

    def commit(self, execution: Execution) -> None:
        if execution.base is not self.state:
            raise InvariantError(
                f"cannot commit block {execution.state.height}: it was executed on a different state than the "
                f"current state at height {self.state.height}"
            )
        self.state = execution.state
        self._admission.forget(execution.commands)

    def final_outcomes(self, command: Command) -> list[CommandOutcome | None]:
        """Return the outcome of each item of a command, where the committed state has already made it final.

        An outcome is a rejection, or the original result if the item is a duplicate. It is None if the item may still
        take effect.
        """
        return [self._final_outcome(result, command.epoch) for result in check_command(self.state, command)]

    def refusals(self, command: Command, now_ms: int) -> list[CommandOutcome | None]:
        """Return the reasons why a command would have no effect if it were committed at `now_ms`.

        The result has one outcome per item. It is an empty list unless the command is a batch, a device statement or a
        request for a charge in which no item would take effect. No coordinator would order such a command.
        """
        body = command.body
        if not isinstance(body.record if isinstance(body, Signed) else body, SignedBatch | Relay | ChargeRequest):
            return []
        outcomes = [
            result.outcome for result in check_command(self.state.at(max(now_ms, self.state.floor_ms + 1)), command)
        ]
        return [] if None in outcomes else outcomes

    def _final_outcome(self, result: CheckResult, epoch: int) -> CommandOutcome | None:
        if result.final:
            return result.outcome
        if epoch < self.epoch.number:
            return refused(Reason.EPOCH_ENDED, f"epoch {epoch} ended before the command was committed. Sign it again")
        return None
