"""The values of the grants in force, which a voter needs in memory when it signs a verdict (PROTOCOL.md §17.13).

A grant is a remembered approval of one value, such as an email address. The ledger's state lists the grants, but each
value is in the evidence of the grant's proposal, which is on disk. `GrantIndex` reads the value once, so that no tool
call has to wait for the database.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from replication.policy.grants import apply_grants
from replication.policy.result import Evaluation
from replication.protocol.ledger.state import State
from replication.protocol.ledger.tool_calls.grant_table import NO_GRANTS, GrantTable
from replication.protocol.schema.evidence import Disclosure
from replication.protocol.schema.tool_calls.grants import Grant
from replication.protocol.schema.tool_calls.permits import PermitRequest


class GrantIndex:
    """An index of the grants in force. A grant is ignored until this node has the evidence that contains its value.

    `Core` creates the index, and calls `load` at startup and after each write. Before the node signs a verdict, it
    passes the policy's evaluation through `apply`, which does not read the database.

    Args:
        evidence_of: A function that reads the evidence of a proposal by its number. Only `load` calls it.
    """

    def __init__(self, evidence_of: Callable[[int], Disclosure | None]) -> None:
        self._evidence_of = evidence_of
        self._table = NO_GRANTS
        self._grants: dict[int, Grant] = {}
        self._numbers: dict[tuple[str, ...], list[int]] = {}
        """The proposal numbers by `Grant.key`."""

    def load(self, table: GrantTable, *, has_new_evidence: bool = False) -> None:
        """Update the index to match `table`, the grants of the state that was last written to disk."""
        if table is self._table and not has_new_evidence:
            return
        self._table = table
        for number in self._grants.keys() - table.by_number.keys():
            key = self._grants.pop(number).key
            self._numbers[key].remove(number)
            if not self._numbers[key]:
                del self._numbers[key]
        for item in table.items:
            if item.number not in self._grants and (disclosure := self._evidence_of(item.number)) is not None:
                grant = self._grants[item.number] = Grant.of(item.agent, item.scope, bytes(disclosure.evidence))
                self._numbers.setdefault(grant.key, []).append(item.number)

    def get(self, number: int) -> Grant | None:
        """Return the grant of a proposal, or None if it is not in force or this node lacks its value."""
        return self._grants.get(number)

    def apply(self, states: Sequence[State], request: PermitRequest, evaluation: Evaluation, now_ms: int) -> Evaluation:
        """Apply the grants to the evaluation of a request. The caller must sign before it processes other input.

        A grant must be in all of `states`, which are `Core.possible_states`. It therefore begins with the commit of
        its approval, and ends when this voter signs COMMIT for its revocation. It expires by the voter's clock or the
        enforcement point's, whichever is later, because an idle cluster has no blocks.
        """
        if not self._grants or not evaluation.findings:
            return evaluation
        time_ms = max(now_ms, request.requested_ms)

        def find(argument: str, value: str) -> int | None:
            for number in self._numbers.get((request.agent, request.account, request.tool, argument, value), ()):
                if time_ms < self._grants[number].ends_ms and all(number in state.grants.by_number for state in states):
                    return number
            return None

        return apply_grants(evaluation, find)
