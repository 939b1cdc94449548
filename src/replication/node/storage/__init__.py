"""A node's replica of the audit log on disk, and the proofs and files that the node builds from it.

* `database`: the node's SQLite database, with the blocks, the audit log and the voter's hard state.
* `archives`: the compressed files that keep the blocks which a checkpoint has replaced. `archive_directory`
  writes them.
* `evidence`: the database tables for evidence, which can be erased.
* `retention`: schedules the erasure of expired evidence and the fetching of missing evidence.
* `scrubber`: verifies the whole database in the background.
* `checkpoints`, `state_transfer`: compute a checkpoint, and install one from another node.
* `volume`: divides the volume between this database and the verdict log of `replication.node.permits`.
* `proofs`: builds decision certificates and audit log exports.
* `status_list_files`: builds the files that publish the signed status list.
"""
