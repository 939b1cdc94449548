"""A node's replica of the audit hash chain on disk, and the proofs and files that the node builds from it.

* `store`: writes each step of the node in one transaction, and restores the node at startup. Start reading here.
* `database`: the SQLite connection and its tables.

What the store contains:

* `audit_chain`: the blocks and the audit entries.
* `hard_state`: what this voter has signed.
* `proposal_index`, `status_table`, `snapshots`: data that is derived from the chain, so that reads and starts are fast.
* `evidence`, `retention`: the evidence of proposals, and the schedule by which it is erased.

What the node does with it:

* `proofs`, `status_list_files`: build decision certificates, audit log exports and the signed status list.
* `proposal_search`: finds the proposals that match the words of a search.
* `scrubber`: verifies the whole database in the background.
* `archives`, `archive_directory`: the compressed files that keep the blocks which a checkpoint has replaced.
* `checkpoints`, `state_transfer`: compute a checkpoint, and install one from another node.
* `volume`: divides the volume between this database and the verdict log of `replication.node.tool_calls`.
"""
