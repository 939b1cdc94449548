"""The format of a backup file, which `backups` writes and `backup_restore` reads.

A backup is a single file with three parts:

* A JSON header line with the genesis file, the block height and the creation time.
* A line with the files of the node directory (keys, configuration, policy and trusted CAs),
  encrypted with a passphrase. It also has a self-contained copy of the node's settings and policy files, wherever
  the originals are. The line is empty in a backup without keys.
* Every committed block and its commit certificate, one line each. This part is optional, because the other nodes have
  the same blocks. After a checkpoint, the lines of its state replace the archived blocks.

**A backup never contains the signing state.** A stale signing state would let the voter contradict statements that it
signed after the backup. A restored node therefore behaves like a node that lost its disk: it copies blocks from its
peers, and signs again only after they have committed its *rejoin*, the record of that loss. In a cluster of one voter,
the restore commits that record itself (see `only_voter`).
"""

from __future__ import annotations

from typing import Final

from replication._util.codec import Number, TaggedStruct

SETTINGS_COPY: Final = "restored-settings/"
"""The directory of the self-contained copy of the settings, in a backup and in a node directory that needs the copy."""

PINS: Final = "pins.json"
"""The name under which a backup lists the keys that were pinned. No restore writes it."""


class BackupHeader(TaggedStruct, frozen=True, tag="backup"):
    """The first line of a backup file."""

    genesis: str
    height: Number
    created_ms: Number
    checkpoint: Number = 0
