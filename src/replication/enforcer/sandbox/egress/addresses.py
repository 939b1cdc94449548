"""Tells public IP addresses from those that lead to this host or into a private network."""

from __future__ import annotations

import errno
import socket
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network
from typing import Final

Address = IPv4Address | IPv6Address

_GLOBAL_UNICAST: Final = ip_network("2000::/3")
_NAT64: Final = ip_network("64:ff9b::/96")

# `ipaddress.is_global` is not used: its answers differ between patch releases of Python, and it accepts multicast.
_NOT_PUBLIC: Final = tuple(
    ip_network(network)
    for network in (
        "0.0.0.0/8",  # Linux treats 0.0.0.0 as this host
        "10.0.0.0/8",  # private
        "100.64.0.0/10",  # carrier-grade NAT, and VPNs such as Tailscale
        "127.0.0.0/8",  # loopback
        "168.63.129.16/32",  # Azure's service for the configuration of a virtual machine
        "169.254.0.0/16",  # link-local, with the metadata service of most clouds
        "172.16.0.0/12",  # private
        "192.0.0.0/24",  # protocol assignments
        "192.0.2.0/24",  # documentation
        "192.88.99.0/24",  # 6to4 relays
        "192.168.0.0/16",  # private
        "198.18.0.0/15",  # benchmarks
        "198.51.100.0/24",  # documentation
        "203.0.113.0/24",  # documentation
        "224.0.0.0/3",  # multicast, reserved and broadcast
        "2001::/23",  # protocol assignments, including Teredo tunnels to IPv4 addresses
        "2001:db8::/32",  # documentation
        "2002::/16",  # 6to4 tunnels to IPv4 addresses
        "3fff::/20",  # documentation
    )
)


def parse_address(text: str) -> Address:
    """Parse an IP address. An IPv4-mapped address becomes the IPv4 address to which the kernel would connect.

    Raises:
        ValueError: The text is not an IP address.
    """
    address = ip_address(text.partition("%")[0])  # `hosts` cannot name the interface of a link-local address.
    if isinstance(address, IPv6Address) and address.ipv4_mapped is not None:
        return address.ipv4_mapped
    return address


def family_of(address: Address) -> socket.AddressFamily:
    """Return the family of the sockets that can connect to an address."""
    return socket.AF_INET if address.version == 4 else socket.AF_INET6


def is_public(address: Address) -> bool:
    """Return whether an address belongs to another host on the internet."""
    if address in _NAT64:
        return is_public(IPv4Address(address.packed[-4:]))
    if address.version == 6 and address not in _GLOBAL_UNICAST:
        return False
    return not any(address in network for network in _NOT_PUBLIC) and not _may_be_own(address)


def _may_be_own(address: Address) -> bool:
    """Return True unless the kernel says that this host does not have the address. No packet is sent.

    A connection to the host's own public address would reach its services from behind the firewall.
    """
    try:
        with socket.socket(family_of(address), socket.SOCK_DGRAM) as probe:
            probe.bind((str(address), 0))
            # With `ip_nonlocal_bind`, any address can be bound, but IPv4 finds no route from another host's address.
            probe.connect(probe.getsockname())
    except OSError as error:
        return error.errno not in (errno.EADDRNOTAVAIL, errno.ENETUNREACH, errno.EAFNOSUPPORT)
    return True
