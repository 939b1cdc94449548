"""The signed data formats that nodes, clients and verifiers share.

* `records`: proposals, votes, blocks, consensus messages and audit entries.
* `permits`: permit requests, verdicts and permits.
* `status_list`: the status list and its hash tree.
* `epochs`: the voters and executors of an epoch, and the changes that start a new epoch.
* `voting_rules`: the cluster-wide voting rules.
* `genesis`: the genesis file.

The formats are specified in `deploy/docs/reference/records.md`. The package uses no clock, randomness or I/O; its
`ruff.toml` enforces this.
"""
