"""Runs `acp service notify` with one examination for each line of input, instead of one every 30 seconds.

The process prints a line after each examination, so a test needs to wait neither minutes nor a guessed time.
"""

from __future__ import annotations

import asyncio
import sys
from unittest.mock import patch

from replication.api.client import ClientConfig
from replication.api.client.config import followed_files
from replication.cli.common.main import main
from replication.ui.notify import notifier, watch

_examine = watch.Watch._examine


async def _examine_on_request(self: watch.Watch, config: ClientConfig) -> None:
    await asyncio.to_thread(sys.stdin.readline)
    if files := followed_files(config):
        files.current(check_now=True)  # In the usual pause, the client would have noticed a renewed certificate.
    try:
        await _examine(self, config)
    finally:
        print(flush=True)


if __name__ == "__main__":
    with (
        patch.object(watch.Watch, "_examine", _examine_on_request),
        patch.object(watch, "INTERVAL_SECONDS", 0),
        patch.multiple(notifier, POLL_INTERVAL_SECONDS=0.2, SEND_INTERVAL_SECONDS=0.2),
    ):
        sys.exit(main(["service", "notify", *sys.argv[1:]]))
