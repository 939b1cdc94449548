"""Reads audit logs and archives, and says what they mean, for the commands and the console.

The ledger decides what an entry does, so this package uses the ledger's functions wherever they need no ledger state,
and a property test compares the two. Nothing here prints: a function that can skip a file takes a `warn` function.

* `summary`: what became of each proposal, and how each voter took part.
* `labels`: reads the file that says which vote was right on each proposal.
* `selection`: the filters by agent, action and time.
* `report_sources`, `rehash`: gather the verified entries for a summary from a node, exports and archives.
* `collector`, `scratch`: keep those entries and the summary on disk.
* `archived_proposal`, `archive_reader`: read verified proposals and decisions from archives.
* `copies`: verifies and compares every node's copy of the audit log.
* `files`: finds exports and archives, and reads their lines.
* `entries`, `decisions`: parse one audit entry, and one decision certificate.
"""
