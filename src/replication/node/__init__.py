"""The process of one voter.

* `core`: the whole node without clock, disk and network. The simulator drives the same object. `voter` is its part that
  votes.
* `driver`: the loop around it. It feeds the core, writes what must be durable, and only then sends and answers.
* `server` puts the process together. `service` has a method for each call of clients, `views` makes the answers,
  `access` is the gate that every call passes. `peers` and `peer_service` are the two ends of the lines between members.
* `policies`, `policy_process`: how a node votes by itself.
* `permits`: answers the guards of agents beside the driver, and puts that on record.
* `home`, `config`, `transport`: its files, settings and certificates.
* `metrics`, `monitoring`, `logs`, `tracing`: what it says of itself.
* `shares`, `pacing`, `turns`: no caller takes from the others what is theirs. `listening` has the same rules for
  connections, and `http_server` is for what serves HTTP elsewhere.

Not here: what a vote does (`ledger`), and how members agree (`ordering`).

The way of one vote, from a client and back:

    client.async_client.AsyncClient.vote      asks the member whose vote it is, and no other
    node.access.Gatekeeper.intercept_service  whose certificate is it, may it ask this, and has it room left
    node.service.Service.cast_vote            one method for each call
    node.driver.Driver.ask                    waits, with a ticket, until the core knows the outcome
    node.voter.Voter.cast                     says what this member votes, once and for ever
    node.voter.Voter.ballot                   all votes of a turn under one signature
    ordering.replica.Replica.submit           passes them on to the coordinator
    ordering.replica.Replica._propose_new     the coordinator makes a block of what has come together
    ordering.replica.Replica._on_proposed     every member checks it, and executes it to see the same record
    ledger.rulebook.rule_vote                 does this vote count, and if not, why
    ledger.execution.execute                  entries for the votes, and for a tally that is settled by them
    ledger.rulebook.evolve                    what each entry changes
    ordering.replica.Replica._collect         a quorum has prepared, then a quorum has committed
    node.core.Core.ready                      the block is to be written, before anybody hears of it
    ledger.store.Store.write                  one transaction, and one sync if it promises something
    node.core.Core.written                    whoever waited gets the answer

Where to change what:

* **Another kind of signed record**: `records.Signable`; its shape and who may sign it in `ledger.commands`, what it
  does in `ledger.rulebook.rule_record` and `ledger.execution.Execution`, and the same for the judge in `verify.replay`.
  Its call is a method of `node.service` and a row of `api.CALLS`, with a message in the proto file; how people read it
  is in `report.entries`. Older nodes will not understand it: raise `limits.PROTOCOL_VERSION`.
* **A reason to refuse a vote**: `ledger.rulebook.Reason` and `ledger.rulebook.rule_vote`, `verify.replay`, and its gRPC
  status in `node.failures`.
* **A field of an answer**: `node.views`, and the message in `api` and in the proto file (then `make proto`); what
  `acp show` prints is in `cli.views`.
* **A reason to suspect a coordinator**: `ordering.replica.Replica._grounds`.
* **A metric**: `node.monitoring.node_metrics`; a new value gets there by `node.monitoring.Snapshot`.
"""
