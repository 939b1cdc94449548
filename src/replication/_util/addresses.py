"""Parsing of ``host:port`` addresses, with IPv6 addresses in brackets.

Configuration files, command-line options and signed records all use this syntax.
"""

from __future__ import annotations

import ipaddress
import os
import re
from typing import Final

UNIX: Final = "unix:"
"""The prefix with which the sidecar's addresses name a Unix socket instead."""

_NAME: Final = re.compile(r"(?!-)[A-Za-z0-9_-]{1,63}(?:\.(?!-)[A-Za-z0-9_-]{1,63})*\.?", re.ASCII)
_PORT: Final = re.compile(r"[1-9][0-9]{0,4}", re.ASCII)


def unix_socket_path(address: str) -> str:
    """Return the path of a ``unix:PATH`` address. A leading ``~`` is expanded, which a shell does not do there."""
    return os.path.expanduser(address.removeprefix(UNIX))  # noqa: PTH111  # `Path` raises for an unknown user.


def is_address(text: object) -> bool:
    """Return whether `text` is a valid ``host:port`` address."""
    if not isinstance(text, str):
        return False
    host, _, port = text.rpartition(":")
    return is_host(host) and _PORT.fullmatch(port) is not None and int(port) <= 65535


def is_host(text: str) -> bool:
    """Return whether `text` is a host name, an IPv4 address, or an IPv6 address in brackets."""
    try:
        if text.startswith("["):
            return text.endswith("]") and ipaddress.ip_address(text[1:-1]).version == 6
        # Resolvers disagree on short forms such as 127.1, so numeric text must be a complete IPv4 address.
        if re.fullmatch(r"[0-9.]+", text):
            return ipaddress.ip_address(text).version == 4
    except ValueError:
        return False
    return len(text) <= 253 and _NAME.fullmatch(text) is not None


def is_loopback(host: str) -> bool:
    """Return whether `host` is a loopback address or ``localhost``."""
    try:
        return ipaddress.ip_address(host).is_loopback
    except ValueError:
        return host == "localhost"


def split_address(text: str) -> tuple[str, int]:
    """Split an address into its host, without brackets, and its port.

    Raises:
        ValueError: The address is invalid.
    """
    if not is_address(text):
        raise ValueError(f"must be host:port with a port from 1 to 65535, IPv6 as [address]:port, not {text!r:.80}")
    host, _, port = text.rpartition(":")
    return host.strip("[]"), int(port)
