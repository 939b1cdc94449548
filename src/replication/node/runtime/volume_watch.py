"""The background task that warns an operator of a volume that is too small, before the disk is actually full.

The voting rules decide how large the audit log may become, so a vote can make a node's volume too small at any time.
The same task limits the size of `node.log`, the log file of a local cluster's node, which is on that volume too.
"""

from __future__ import annotations

import asyncio
import logging
import math
from collections.abc import Callable
from pathlib import Path
from typing import Final

from replication._util.logs import rotate
from replication.node.storage.volume import MIB, Volume, headroom_bytes

CHECK_SECONDS: Final = 1.0

LOG_FRACTION: Final = 16
"""The log file and its previous version may each take 1/16 of the working space that the node keeps free."""

_log = logging.getLogger(__name__)


async def watch_volume(measure: Callable[[], Volume], log_file: Path) -> None:
    """Warn when the volume becomes too small, and again if `audit_log_mib` changes meanwhile. Runs until canceled."""
    reported_mib = 0
    while True:
        volume = measure()
        if volume.shortfall and volume.audit_log_mib != reported_mib:
            _log.warning(
                "the volume is %d MiB too small for audit_log_mib = %d and the archives: enlarge the volume, delete "
                "other files, or lower that voting rule or archive_mib",
                math.ceil(volume.shortfall / MIB),
                volume.audit_log_mib,
            )
        reported_mib = volume.audit_log_mib if volume.shortfall else 0
        rotate(log_file, headroom_bytes(volume.audit_log_mib) // LOG_FRACTION)
        await asyncio.sleep(CHECK_SECONDS)
