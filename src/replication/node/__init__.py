"""The node: the process that runs one voter, and its storage.

Code belongs here if only a voter's process runs it, or if it reads and writes that voter's files.

May import: `policy`, `api`, `protocol`, `consensus`.

Each row imports only from the rows below it:

* `server`: assembles the other parts, and starts and stops the process.
* `rpc`: authenticates every call, and serves clients and peers.
* `metrics`: Prometheus metrics and health checks.
* `permits`: answers the permit requests for tool calls, and logs the verdicts.
* `runtime`: the asyncio loop that feeds the core, writes its output to disk, and then sends it to the peers.
* `setup`: the node directory, its config.toml, keys and active policy.
* `core`: the deterministic state machine, which the simulator also drives.
* `storage`: the database with the audit log, and its archives.

The effect of a vote is defined in `replication.protocol.ledger`, and the ordering protocol in
`replication.protocol.ordering`.

A manual vote passes through these steps:

1. `rpc.interceptor.AuthInterceptor` checks the caller's quota, TLS certificate and role.
2. `rpc.client_service.ClientService.cast_vote` passes the vote to `runtime.driver.Driver.ask`, and waits for it.
3. `core.local_voter.LocalVoter` records the vote, and signs all votes of one turn as a ballot.
4. The replica forwards the ballot to the coordinator (leader), which proposes a block.
5. Every node validates and executes the block. A quorum prepares the block, and then a quorum commits it.
6. `core.Core.ready` returns the block, and the driver writes it in one transaction.
7. `core.Core.written` releases the reply to the client.
"""
