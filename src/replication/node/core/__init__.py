"""The deterministic part of a node, which both the real node and the simulator drive.

These modules read no clock, draw no random numbers and open no files or sockets. The linter enforces this.

* `state_machine`: `Core`, which combines the replica, the ledger, the local voter and block synchronization.
* `local_voter`: the voter, which casts and signs this node's votes.
* `dry_run`: the test proposals with which `acp doctor` finds out what the ledger would refuse.
* `inbox`: the fair queue of incoming peer messages.
* `tool_calls`: this voter's verdicts on tool calls, and the votes that follow from them.
"""
