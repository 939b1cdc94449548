"""The verifier's checks of tool calls.

* `permits`: verifies a permit before its call runs, and the voters' verdict logs afterward.
* `pending`, `totals`, `grants`: the rules of `protocol.ledger.tool_calls`, implemented a second time for a replay.
"""
