"""The Byzantine fault-tolerant ordering protocol, implemented as a synchronous state machine.

Replicas agree on a log of blocks, one height at a time, in two phases under a stable coordinator (leader).
deploy/docs/reference/PROTOCOL.md specifies the protocol, defines its terms and proves its safety. `§4` in the code
means section 4 of that file.

Safety depends on one rule for the caller: a message may be sent only after the state that it depends on is durable. The
replica has no clock, disk or network. Each input is a method call that takes the current time, and `replica.Output`
lists the data to write and then the messages to send.

The core:

* `replica`: the state machine, which proposes, prepares, locks, commits and changes views.
* `coordinator`: sends signed votes and other commands to the coordinator, which builds a block of them.
* `safety_rules`: the signing of binding statements, and the hard state that prevents equivocation.
* `messages`: the message types, their limits, and the verification of certificates.
* `validation`: the checks of a proposed block.
* `application`: the interface to the replicated state machine, and the `Command` type.

The supporting components:

* `mempool` and `batching`: the pending commands, the detection of censorship, and how long to wait for more.
* `pacemaker` and `silence`: adaptive timeouts, and every reason to suspect a coordinator.
* `recovery`: the checks after a restart from a lost or outdated disk.
* `equivocation`: the detection of conflicting statements.
* `freshness`: head attestations, by which a quorum confirms that a block is still the newest.
* `heartbeats` and `block_sync`: progress reports, and the choice of a peer to fetch missing blocks from.
* `limits`: size and count limits.

`replication.protocol.ledger` executes the commands, and `replication.node` drives a replica.
"""
