"""What the voters sign and decide: the formats and rules on which all nodes and verifiers must agree.

Code belongs here if two nodes must get the same result from it. The package uses no network and no gRPC. Apart from
`crypto` and the reading of the genesis file, it also has no clock, I/O or randomness.

May import: `consensus`.

Each row imports only from the rows below it:

* `ledger`: the replicated state machine, which turns ordered commands into audit entries and tallies the votes.
* `ordering`, `verify`: the agreement on the order of commands, and the offline verifier. Neither imports the other.
* `schema`: the formats of signed records.
* `crypto`: Ed25519 keys, Merkle trees and TLS certificates.
"""
