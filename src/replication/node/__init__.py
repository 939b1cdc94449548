"""The node: the process that runs one voter.

* `core`: the deterministic state machine, which the simulator also drives.
* `driver`: the asyncio loop that feeds the core, writes its output to disk, and then sends it.
* `server`: process startup and shutdown. It reads the node directory (`directory`) and its config.toml (`config`).
* `rpc`: the gRPC services for clients, peers and enforcement points, with authentication and error mapping.
* `peers`: outgoing connections to the other nodes.
* `policy_queue`: fair scheduling of policy evaluations.
* `quotas` and `permit_quotas`: the limits that keep one caller or one agent from exhausting the node.
* `verdict_keeper`: the upkeep of the verdict log.
* `tls_reload`: renewal and reloading of TLS certificates without a restart.
* `counters` and `metrics`: Prometheus metrics and health checks.

The effect of a vote is defined in `replication.ledger`, and the ordering protocol in `replication.ordering`.

A manual vote passes through these steps:

1. `rpc.interceptor.AuthInterceptor` checks the caller's quota, TLS certificate and role.
2. `rpc.client_service.ClientService.cast_vote` passes the vote to `driver.Driver.ask`, and waits for the outcome.
3. `core.local_voter.LocalVoter` fixes the vote, and signs all votes of one turn as a ballot.
4. The replica forwards the ballot to the coordinator (leader), which proposes a block.
5. Every node validates and executes the block. A quorum prepares the block, and then a quorum commits it.
6. `core.Core.ready` returns the block, and the driver writes it in one transaction.
7. `core.Core.written` releases the reply to the client.

To extend the node:

* **An RPC**: add its request and roles to `api.methods.CALLS`, its definition to api.proto, a handler to
  `rpc.client_service.ClientService`, and a method to both `AsyncClient` and `Client`.
* **A reason to reject a vote**: add it to `ledger.results.Reason`, check it in `ledger.validate` and `verify.replay`,
  and give it a gRPC status in `rpc.status`.
* **A metric**: declare it in `metrics`. If it needs a new value, add a field to `metrics.Snapshot`.
"""
