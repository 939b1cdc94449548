"""Each check behind holds, early votes, windows and device requests is removed once, and a test must fail."""

from __future__ import annotations

import pytest
from tests.simulation import test_permit_bugs

HOLDS = "unit/ledger/test_holds.py"
PROPERTIES = "property/test_holds.py -k guarantees"
WINDOWS = "unit/ledger/test_rules.py -k short"
DEVICES = "unit/ledger/test_approvers.py -k lifetime"
VOTER = "unit/node/test_voter.py"
POOL = "unit/ordering/test_pool.py"
RULES = "ledger/validate.py"
IS_RELEASED = "item.number <= self.released.get(item.proposal.target, 0)"

BUGS = [
    (PROPERTIES, RULES, "if hold.number <= proposal.seen:", "if True:"),
    (PROPERTIES, RULES, "if hold.number <= proposal.seen:", "if hold.number < proposal.seen:"),
    (PROPERTIES, RULES, IS_RELEASED, "False"),
    (PROPERTIES, RULES, IS_RELEASED, "item.proposal.target in self.released"),
    (PROPERTIES, RULES, "if listed.number > hold.number:", "if False:"),
    (PROPERTIES, RULES, "if vote.height == state.height and not", "if not"),
    (PROPERTIES, "schema/status_list.py", 'self.proposal_id if self.action == "restrict" else self.action', '"one"'),
    (HOLDS, RULES, "max(proposal.seen, state.released.get(target, 0))", "proposal.seen"),
    (HOLDS, RULES, ".without(Due, hold.proposal_id)", ""),
    (HOLDS, RULES, "if proposal.seen <= state.proposals:", "if True:"),
    (HOLDS, RULES, "if own < share and ", "if "),
    (HOLDS, RULES, "final=is_too_old or vote.height < state.height", "final=True"),
    (HOLDS, "schema/records.py", "return self.proposal, self.revision, self.height", "return self.proposal, self.revision, 0"),
    (HOLDS, "verify/tally.py", "proposal.seen <= limit", "True"),
    (HOLDS, RULES, " and not is_too_old:", ":"),
    (HOLDS, "verify/replay.py", "vote.height == self._height and ", ""),
    (HOLDS, "verify/replay.py", " and is_recent", ""),
    (HOLDS, "verify/replay.py", "require(has_room,", "require(True,"),
    (WINDOWS, RULES, '"window" if is_full_window else "expired"', '"window"'),
    (WINDOWS, RULES, "0 < rules.window_ms(proposal.action) <=", "rules.window_ms(proposal.action) <="),
    (WINDOWS, "verify/tally.py", '"expired" if is_shortened else "window"', '"window"'),
    (DEVICES, RULES, "if left_ms < 0:", "if False:"),
    (DEVICES, RULES, "if left_ms > MAX_DEVICE_REQUEST_LIFE_MS:", "if False:"),
    (DEVICES, "verify/devices.py", "0 <= change.expires_ms - entry.time_ms <= 3_600_000", "True"),
    (VOTER, "node/local_voter.py", "if vote.height and vote.value == VoteValue.APPROVE:", "if vote.height:"),
    (VOTER, "node/local_voter.py", "if vote.height and vote.value == VoteValue.APPROVE:", "if False:"),
    (VOTER, "node/local_voter.py", "height = 0 if position.is_open else position.agenda_height", "height = 0"),
    (VOTER, "node/local_voter.py", "now_ms if height else ", ""),
    (POOL, "ordering/mempool.py", " and taken[command.author] >= MAX_BLOCK_BYTES // voters", ""),
    (POOL, "ordering/mempool.py", "command.size >= room and ", ""),
    (POOL, "ordering/mempool.py", "if entry.own or now_ms >= max(", "if now_ms >= max("),
    (POOL, "ordering/mempool.py", " + voters * busy_timeout_ms:", " + 10**9:"),
    (POOL, "ordering/replica.py", "= taken[command.author]\n", "= taken[command.author] - command.size\n"),
]  # fmt: skip


@pytest.mark.slow
@pytest.mark.parametrize(("tests", "file", "old", "new"), BUGS, ids=range(len(BUGS)))
def test_removed_check_fails_a_test(tests: str, file: str, old: str, new: str) -> None:
    test_permit_bugs.test_removed_safety_check_is_detected(tests, file, old, new)
