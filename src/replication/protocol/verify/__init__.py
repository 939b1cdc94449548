"""The offline verifier, which trusts only the genesis file. `replication.verify` exports its public names.

The verifier implements the rules of `replication.protocol.ledger` a second time, and must not import that package.
Change a rule in both packages, without copying code.

* `certificate`, `export`, `checkpoint`: decision certificates, exported audit logs and checkpoints.
* `copies`: the comparison of several nodes' audit logs.
* `status_list`: published status lists.
* `replay`: checks each audit entry against the entries before it.
* `tally`, `epochs`, `devices`, `equivocation`: the rules that a replay applies.
* `tool_calls`: permits, and the rules for tool calls in the audit log.
* `genesis_file`: the reading of the genesis file, which is the package's only I/O.
"""
