"""The node: the process that runs one voter.

* `core`: the deterministic state machine, which the simulator also drives.
* `setup`: the node directory, its config.toml, keys and active policy.
* `runtime`: the asyncio loop that feeds the core, writes its output to disk, and then sends it to the peers.
* `verdicts`: the quotas for permit requests, and the upkeep of the verdict log.
* `metrics`: Prometheus metrics and health checks.
* `rpc`: the gRPC services for clients, peers and enforcement points, with authentication and error mapping.
* `server`: process startup and shutdown.

The effect of a vote is defined in `replication.protocol.ledger`, and the ordering protocol in
`replication.protocol.ordering`.

A manual vote passes through these steps:

1. `rpc.interceptor.AuthInterceptor` checks the caller's quota, TLS certificate and role.
2. `rpc.client_service.ClientService.cast_vote` passes the vote to `runtime.driver.Driver.ask`, and waits for it.
3. `core.local_voter.LocalVoter` fixes the vote, and signs all votes of one turn as a ballot.
4. The replica forwards the ballot to the coordinator (leader), which proposes a block.
5. Every node validates and executes the block. A quorum prepares the block, and then a quorum commits it.
6. `core.Core.ready` returns the block, and the driver writes it in one transaction.
7. `core.Core.written` releases the reply to the client.

To extend the node:

* **An RPC**: add its request and roles to `api.methods.CALLS`, its definition to `proto/`, a handler to
  `rpc.client_service.ClientService`, and a method to both `AsyncClient` and `Client`.
* **A reason to reject a vote**: add it to `protocol.ledger.results.Reason`, check it in `protocol.ledger.validate` and
  `protocol.verify.replay`, and give it a gRPC status in `rpc.status`.
* **A metric**: declare it in `metrics.exporter`. If it needs a new value, add a field to `Snapshot` there.
"""
