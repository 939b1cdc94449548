"""The replicated state machine: the rules that turn ordered commands into audit entries and cluster state.

    command --validate--> audit entries --apply--> state

The package is deterministic, so the same blocks produce the same audit entries on every node. The only time is the
block time, and the linter bans clocks, randomness and I/O. `replication.node.storage` writes the results to disk.

* `admission`: parses commands and checks their size, shape and signatures.
* `validate`: checks whether a command takes effect in a given state.
* `results`: the outcome of a command, and the reason codes for rejections.
* `state`: the replicated state, and the declaration of how each field is copied and saved.
* `apply`: applies one audit entry to the state.
* `governance`, `devices`: the rules for governance changes and approver devices.
* `calls`, `totals`, `grants`, `grant_table`: the rules for pending calls, limits and grants.
* `sizes`, `quotas`: the size of an audit entry, and the party whose quota it uses.
* `schedule`: the rule by which a checkpoint becomes due.
* `execution`: executes a block, and selects the commands for the next block.
* `application`: adapts the state machine to the interface that `replication.protocol.ordering` requires.

`replication.protocol.verify.replay` implements the same rules independently. Change a rule in both places.
"""
