"""The process of one voter.

* `core`: the whole node as a state machine without I/O, which the simulator drives too. `voter`: its part that votes.
* `driver`: the asyncio loop that feeds the core, writes, and only then sends. `policy_queue` schedules the policy.
* `server`: assembles the process, from its `node_dir` directory, its `config` and its reloadable `certificates`.
* Clients: `access` admits each call, `service` handles it, `responses` builds the result, `failures` the error.
* Peers: `peers` sends to them, `peer_service` receives.
* Agents: `permits` answers their enforcers, `list_service` serves the signed list to their gates.
* Quotas: `fairness` for calls, messages and time; `listening` and `connections` for sockets. `http_server` applies them
  to HTTP.
* Observation: `counters` counts, `monitoring` serves metrics and health, `logs` formats the log.

Not here: what a vote does (`ledger`), and how voters agree (`ordering`).

The way of one vote, from a client and back:

    client.async_client.AsyncClient.vote      asks the voter whose vote it is, and no other
    node.access.AuthInterceptor.intercept_service  checks quota, certificate and role
    node.service.Service.cast_vote            one method for each call
    node.driver.Driver.ask                    waits, with a ticket, until the core knows the outcome
    node.voter.LocalVoter.cast                     fixes this voter's vote
    node.voter.LocalVoter.ballot                   all votes of a turn under one signature
    ordering.replica.Replica.submit           passes them on to the coordinator
    ordering.replica.Replica._propose_new     the coordinator makes a block of what has come together
    ordering.replica.Replica._on_proposed     every voter checks it, and executes it to see the same record
    ledger.rulebook.rule_vote                 decides whether the vote counts
    ledger.execution.execute                  entries for the votes, and for a tally that is settled by them
    ledger.rulebook.apply_entry                    what each entry changes
    ordering.replica.Replica._collect         a quorum has prepared, then a quorum has committed
    node.core.Core.ready                      the block is to be written, before anybody hears of it
    ledger.store.Store.write                  one transaction, and one sync if it promises something
    node.core.Core.written                    releases the answer to the client

Where to add what (src/README.md has six more changes):

* **A call**: its request and roles in `api.CALLS`, its rpc in api.proto, a method of `node.service.Service`, and one
  each in `client.async_client.AsyncClient` and `client.client.Client`.
* **A reason to refuse a vote**: `ledger.rulebook.Reason` and `ledger.rulebook.rule_vote`, `verify.replay`, and its gRPC
  status in `node.failures`.
* **A metric**: `node.monitoring.node_metrics`; a new value gets there by `node.monitoring.Snapshot`.
"""
