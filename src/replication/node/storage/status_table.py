"""The stored status list: the holds, pending actions and approvers after the last block.

A pending action is an approved decision that awaits an executor. The last block's header contains the list's root hash,
so a damaged table is detected when it is read.

An agent can have several holds, which the column `slot` tells apart. It has the proposal ID for a restriction, and the
action for any other hold. A wide hold has its target there too, after a blank, because its `name` is folded.
"""

from __future__ import annotations

from agent_consensus.formats.names import END_OF_NAMES, tree_key
from replication._util.codec import decode, encode
from replication.consensus.holds import RESTRICT
from replication.node.storage.database import Database
from replication.protocol.schema.status_list import DecisionItem, Item, Key, StatusList, key_of


class StatusTable:
    """The `status_list` table."""

    def __init__(self, database: Database) -> None:
        self._database = database

    def read(self, root: str) -> StatusList:
        """Load the status list from its table. Raise `ValueError` unless it has the given root."""
        rows = self._database.query("SELECT name, type, slot, proposal, item FROM status_list")
        items = [decode_item(line) for *_, line in rows]
        status_list = StatusList.of(items)
        if status_list.root != root or rows != [_status_list_row(item, encode(item)) for item in items]:
            raise ValueError("the stored status list does not match the last block")
        return status_list

    def write(self, status_list: StatusList, stored: StatusList) -> None:
        changes = list(status_list.changes_since(stored))
        removed = [key for key, line in changes if line is None]
        rows = [_status_list_row(decode_item(line), line) for _, line in changes if line is not None]
        self._database.execute_each("DELETE FROM status_list WHERE name = ? AND type = ? AND slot = ?", removed)
        self._database.execute_each("REPLACE INTO status_list VALUES (?, ?, ?, ?, ?)", rows)

    def held_targets(self, action: str, prefix: str, after: str, limit: int) -> list[str]:
        """Return up to `limit` targets of the holds with one action, in tree order (see `names.tree_key`).

        The targets start with `prefix` and follow the name `after`.
        """
        # With "/" replaced by a character that sorts first, the sub-agent `crew/writer` directly follows `crew`.
        query = (
            "SELECT replace(iif(instr(slot, ' '), substr(slot, instr(slot, ' ') + 1), name), '/', char(1)) AS position "
            "FROM status_list WHERE type = 'hold' AND slot GLOB ? AND position >= ? AND position < ? "
            "GROUP BY position ORDER BY position LIMIT ?"
        )
        start = max(tree_key(prefix), tree_key(after) + "\x01")
        slots = "prop-*" if action == RESTRICT else f"{action}*"
        rows = self._database.query(query, slots, start, tree_key(prefix) + END_OF_NAMES, limit)
        return [position.replace("\x01", "/") for (position,) in rows]

    @property
    def pending_action_count(self) -> int:
        """The number of approved decisions that await an executor."""
        count: int = self._database.query("SELECT COUNT(*) FROM status_list WHERE type = 'pendingaction'")[0][0]
        return count

    def check_row(self, status_list: StatusList, key: Key) -> None:
        """Check that one status list item is the same in the database and in memory.

        Raises:
            ValueError: The two copies of the item with the given key differ.
        """
        line = status_list.line(key)
        rows = self._database.query("SELECT * FROM status_list WHERE name = ? AND type = ? AND slot = ?", *key)
        if rows != ([] if line is None else [_status_list_row(decode_item(line), line)]):
            raise ValueError(f"the stored status list item {key[0]!r} of type {key[1]} does not match the audit log")


def decode_item(line: bytes) -> Item:
    """Parse the canonical JSON of a status list item."""
    return decode(line, Item)  # type: ignore[arg-type]  # mypy does not accept a union as a type.


def _status_list_row(item: Item, line: bytes) -> tuple[str, str, str, int, bytes]:
    number = item.number if isinstance(item, DecisionItem) else 0
    return *key_of(item), number, line
