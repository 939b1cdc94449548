"""The node: the process that runs one voter, and its storage.

Code belongs here if only a voter's process runs it, or if it reads and writes that voter's files.

May import: `policy`, `api`, `protocol`, `consensus`.

Each row imports only from the rows below it:

* `server`: assembles the other parts, and starts and stops the process.
* `rpc`: authenticates every call, and serves clients and peers.
* `metrics`: Prometheus metrics and health checks.
* `tool_calls`: answers the permit requests for tool calls, and logs the verdicts.
* `runtime`: the asyncio loop that feeds the core, writes its output to disk, and then sends it to the peers.
* `setup`: the node directory, its config.toml, keys and active policy.
* `core`: the voter and the rest of the deterministic state machine, which the simulator also drives.
* `storage`: the replica of the audit hash chain, and its archives.

The coordinator is in `replication.protocol.ordering`, and the tally is in `replication.protocol.ledger`.
`deploy/docs/concepts/architecture.md` follows one vote through all three.
"""
