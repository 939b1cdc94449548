"""The replicated state machine: the rules that tally the votes, and turn ordered commands into audit entries.

    command -> (admission, validate) -> audit entries -> (apply) -> state

The package is deterministic, so the same blocks produce the same audit entries on every node. The only time is the
block time, and the linter bans clocks, randomness and I/O. `replication.node.storage` writes the results to disk.

* `execution`: executes a block. Start reading here.
* `tally`: turns the votes on a proposal into a decision.
* `admission`: parses commands and checks their size, shape and signatures.
* `validate`, `results`: whether a command takes effect in a given state, and the reason codes if it does not.
* `state`, `apply`: the replicated state, and the effect of one audit entry on it.
* `selection`: the coordinator's choice of commands for its next block.
* `governance`, `devices`: the rules for governance changes and approver devices.
* `sizes`, `quotas`, `schedule`: the size of an audit entry, the party whose quota it uses, and when to archive.
* `application`: adapts the state machine to the interface that `replication.protocol.ordering` requires.
* `tool_calls`: the rules for calls in review, limits and grants.

`replication.protocol.verify.replay` implements the same rules independently. Change a rule in both places.
"""
