"""What the voters sign and decide: the formats and rules on which all nodes and verifiers must agree.

Code belongs here if two nodes must get the same result from it. The package uses no network and no gRPC. Apart from
`crypto` and the reading of the genesis file, it also has no clock, I/O or randomness.

May import: `consensus`.

Each row imports only from the rows below it:

* `ledger`: the tally, and the other rules that turn ordered commands into audit entries.
* `ordering`, `verify`: the coordinator and the agreement on its blocks, and the offline verifier. Neither imports the
  other.
* `schema`: the formats of signed records, such as votes, blocks and the entries of the audit hash chain.
* `crypto`: Ed25519 keys, Merkle trees and TLS certificates.

`ledger`, `verify` and `schema` keep what concerns tool calls in a `tool_calls` directory. `ordering` needs none.
"""
