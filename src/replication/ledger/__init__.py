"""The record: what blocks do to it, and the file that keeps it.

    command --rulebook--> entries --evolve--> state          `execution` does this for a block, `store` writes it down

* `rulebook`: what each command may do, and what each entry changes. *Change a voting rule here, and in `verify.replay`
  as well.* Its `Effects` say what a block has done.
* `execution`: executes a block, and chooses what goes into one. `commands` reads what voters send. `application` is
  all this as `ordering` sees it.
* `store`: one SQLite file a node, with the record and what the voter has promised. `audit` checks it while the node
  works.
* `disclosures`: the text of evidence, which can be erased. `retention` says when, and fetches what is missing.
* `approvers`: what devices may change, and how a voter follows its approvers.
* `answers`: the log of what this voter has answered to requests for permits, in a file of its own.
* `proofs`: certificates of decisions, and exports of the record.
* `list_files`: the signed list as the files that are published.

The same blocks give the same entries on every node: time is that of the block, and nothing else from outside comes in.
"""
