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

import base64
import json
from contextlib import suppress
from typing import Final

from replication._util.codec import Number, TaggedStruct

SETTINGS_COPY: Final = "restored-settings/"
"""The directory of the self-contained copy of the settings, in a backup and in a node directory that needs the copy."""

PINS: Final = "pins.json"
"""The name under which a backup lists the keys that were pinned. No restore writes it."""

_BINARY: Final = "\0base64:"


class BackupHeader(TaggedStruct, frozen=True, tag="backup"):
    """The first line of a backup file."""

    genesis: str
    height: Number
    created_ms: Number
    checkpoint: Number = 0


def stored_text(content: bytes) -> str:
    """Return the string with which a backup stores a policy's file, which can be binary if a voter declares it."""
    with suppress(UnicodeDecodeError):
        text = content.decode()
        # JSON takes six bytes for a control character, which could take the encrypted line past its limit.
        if not text.startswith(_BINARY) and len(json.dumps(text)) <= 2 * len(content) + 2:
            return text
    return _BINARY + base64.b64encode(content).decode()


def stored_content(text: str) -> bytes:
    """Return the content of a file in a backup, given its string."""
    return base64.b64decode(text.removeprefix(_BINARY)) if text.startswith(_BINARY) else text.encode()
