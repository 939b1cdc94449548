"""The signed data formats that nodes, clients and verifiers share.

A vote passes through these formats in order:

* `proposals`, `evidence`: a proposal and a vote on it, and the proposal's erasable evidence.
* `kinds`: the kinds of proposal, and the rules in which they differ.
* `commands`, `signatures`, `ballots`: what a voter signs, the signatures, and signed lists of votes or proposals.
* `blocks`: a block of commands, and the statements with which the voters agree on it.
* `tally`, `audit_chain`: the result of the vote, and the entries of the audit log.
* `status_list`, `restrictions`: the holds on agents that result from decisions.

The others:

* `genesis`, `epochs`, `voting_rules`, `recovery`: who votes and by which rules, from the start and after each change.
* `approvers`: what a human's device signs.
* `fields`: the shared field types.
* `secrets`, `credentials`: what needs a mask, by its form and by its position.
* `masks`, `call_masks`, `free_text`: the masker, and its use for tool calls and for reasons.
* `tool_calls`: permits, verdicts, limits and grants.

A record is signed, hashed, sent and stored as canonical JSON (RFC 8785), and `codec.decode` rejects any other encoding.
Hashes are 64 lowercase hex digits, signatures are base64, and times are milliseconds since the Unix epoch. Tags, field
names and defaults are part of the format, and `tests/vectors` pins them. Class names are not. A signed value contains
only data that its signature covers, because any relay could otherwise attach data that every node would store.

`deploy/docs/reference/records.md` specifies the formats. The package's `ruff.toml` bans clocks, randomness and I/O.
"""
