"""Gets the console's sign-in link from `acp dev` or `acp console` to the user's browser.

The link works once, and lets its holder vote, so other users of the host must not see it. `open_in_browser` keeps it
off the browser's command line, and `wait_for_enter` lets the user ask for a new link without disturbing the shell.
"""

from __future__ import annotations

import asyncio
import html
import os
import select
import threading
import webbrowser
from collections.abc import Iterator
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from replication._util.files import write_private
from replication.cli.common.output import note
from replication.errors import CallerError

POLL_SECONDS: Final = 0.25

_STDIN: Final = 0
_BROWSER_VARIABLES: Final = ("DISPLAY", "WAYLAND_DISPLAY", "BROWSER")


def require_browser() -> None:
    """Raise `CallerError` unless this host can open a graphical browser."""
    if not any(map(os.environ.get, _BROWSER_VARIABLES)):
        raise CallerError("--open needs a graphical desktop, and DISPLAY is not set. Omit --open, or set BROWSER.")


def open_in_browser(link: str, file: Path) -> None:
    """Open a link through the private redirect page `file`, because other users can read a browser's command line."""
    page = f'<!doctype html><title>Sign in</title><meta http-equiv="refresh" content="0; url={html.escape(link)}">'
    write_private(file, page.encode())

    def launch() -> None:
        if not webbrowser.open(file.resolve().as_uri()):
            note("No browser could be started. Open the link yourself.")

    threading.Thread(target=launch, daemon=True).start()  # Some browsers return only when their window closes.


def forwarding_advice(link: str) -> Iterator[str]:
    """Yield the instructions for reaching a loopback console if this is an SSH session."""
    if "SSH_CONNECTION" in os.environ:
        port = urlsplit(link).port
        yield "You are connected over SSH. Before you open the link, forward its port from your own computer:"
        yield f"  ssh -N -L {port}:127.0.0.1:{port} USER@HOST"


async def wait_for_enter() -> None:
    """Return when a line arrives on stdin. After the end of the input, wait forever."""
    try:
        while True:
            await asyncio.sleep(POLL_SECONDS)
            if _is_in_background() or not select.select([_STDIN], [], [], 0)[0]:
                continue
            data = os.read(_STDIN, 4096)
            if not data and not os.isatty(_STDIN):
                break
            if b"\n" in data:
                return
    except OSError:
        pass  # The input is closed, or nohup has made it unreadable.
    await asyncio.Event().wait()


def _is_in_background() -> bool:
    """Return whether this is a shell's background job, which the kernel would suspend if it read the terminal."""
    return os.isatty(_STDIN) and os.tcgetpgrp(_STDIN) != os.getpgrp()
