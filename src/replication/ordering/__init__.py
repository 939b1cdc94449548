"""The ordering protocol: one Byzantine fault-tolerant replica as a synchronous state machine.

Voters agree on a log of blocks, one height at a time, in two phases under a stable coordinator. PROTOCOL.md in this
directory has the whole protocol, its terms and its proof; `§4` in the code means its section 4.

No message may leave before what it promises is on disk: this rule is the safety argument. The replica has no clock,
disk or network. Each input is a call with the time, and `replica.Output` says what to write, and then what to send.

* `replica`: the state machine. `Replica._grounds` lists every reason to suspect a coordinator.
* `messages`: what voters say to each other, and what makes a certificate valid.
* `signing`: the only place that signs statements, and what it remembers.
* `pacemaker`: how long to be patient, and when enough voters complain. `blame`: who contradicted itself.
* `pool`: commands that wait. `sources`: whom to ask for missing blocks. `limits`: bounds, each with its reason.
* `rhythm`: how long voters and coordinator collect what goes into one block.
* `freshness`: the periodic FRESH signatures by which a quorum says that a block is still the newest.
* `application`: commands, and all that a replica knows of what they do.

Not here: voting rules (`replication.ledger`), and the loop that drives a replica (`replication.node`).
"""
