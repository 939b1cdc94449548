"""Everything that a node keeps on disk, and the proofs and files that it builds from that data.

* `database`: the node's SQLite database, with the blocks, the audit log and the voter's hard state.
* `archives`: the compressed files that keep the blocks which a checkpoint has replaced. `archive_directory`
  writes them.
* `evidence`: the database tables for evidence, which can be erased.
* `retention`: schedules the erasure of expired evidence and the fetching of missing evidence.
* `scrubber`: verifies the whole database in the background.
* `verdict_log`: the voter's verdicts on permit requests, in a separate SQLite file. `verdict_index` and
  `verdict_search` find them.
* `proofs`: builds decision certificates and audit log exports.
* `status_list_files`: builds the files that publish the signed status list.
"""
