"""The form in which `acp run` requests a permit for a network connection (PROTOCOL.md §17.14)."""

from __future__ import annotations

import re
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv6Address
from typing import Final, NamedTuple

from replication._util.addresses import split_address

CONNECT: Final = "acp.connect"
"""The name that a permit request for a connection has in place of a tool's name. No tool can have it."""

DESTINATION: Final = "destination"
PRIVATE_ADDRESS: Final = "private_address"

_NUMBER: Final = re.compile(r"[0-9]+|0x[0-9a-f]*")


@dataclass(frozen=True, slots=True)
class Destination:
    """A host and a TCP port. All spellings of one destination give equal objects.

    Attributes:
        host: An ASCII name in lowercase without a final dot, or an IP address in its shortest form without brackets.
            An IPv4-mapped IPv6 address becomes the IPv4 address.

    Raises:
        ValueError: The host or the port is invalid.
    """

    host: str
    port: int

    def __post_init__(self) -> None:
        split_address(str(self))
        object.__setattr__(self, "host", _canonical_host(self.host))

    @classmethod
    def parse(cls, text: str) -> Destination:
        """Parse `host:port`, with an IPv6 address in brackets, or raise `ValueError`."""
        return cls(*split_address(text))

    @property
    def is_name(self) -> bool:
        """Whether the host is a name, and not an IP address."""
        return ":" not in self.host and not _ends_with_number(self.host)

    def __str__(self) -> str:
        return f"[{self.host}]:{self.port}" if ":" in self.host else f"{self.host}:{self.port}"


class Connection(NamedTuple):
    """The subject of a permit request for a connection.

    Attributes:
        listed_only: Whether the destination is an address that is not public, which only `hosts` can allow.
    """

    destination: Destination
    listed_only: bool = False

    @classmethod
    def of(cls, arguments: Mapping[str, object]) -> Connection | None:
        """Return the connection that has exactly these arguments, or None."""
        with suppress(ValueError):
            [(name, text)] = arguments.items()
            connection = cls(Destination.parse(str(text)), name == PRIVATE_ADDRESS)
            if connection.arguments == arguments:
                return connection
        return None

    @property
    def arguments(self) -> dict[str, str]:
        """The arguments of the permit request."""
        return {PRIVATE_ADDRESS if self.listed_only else DESTINATION: str(self.destination)}


def _canonical_host(host: str) -> str:
    if ":" in host:
        address = IPv6Address(host)
        if address.scope_id:
            raise ValueError(f"must be an IPv6 address without a zone, not {host!r:.80}")
        return str(address.ipv4_mapped or address)
    name = host.lower().removesuffix(".")
    # Reject forms such as 0x7f.1, which an approver would take for a name, but a resolver reads as 127.0.0.1.
    return str(IPv4Address(name)) if _ends_with_number(name) else name


def _ends_with_number(host: str) -> bool:
    return _NUMBER.fullmatch(host.rpartition(".")[2]) is not None
