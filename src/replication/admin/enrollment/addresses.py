"""Chooses the addresses of the nodes of a new cluster, and of their metrics endpoints.

If the operator names hosts or a base port, each host's ports count up from that port, or from 7001. Otherwise the nodes
get random free ports on the loopback interface, so that several clusters can run on one machine. Some time passes
between choosing a port and starting its node, so `pick_free_ports` reserves each port that it returns.
"""

from __future__ import annotations

import secrets
import socket
from collections.abc import Collection, Sequence
from contextlib import suppress
from itertools import count, islice
from typing import Final

from replication._util.addresses import is_address, is_loopback, split_address
from replication.admin.errors import ClusterPlanError
from replication.errors import OperatorError

DEFAULT_BASE_PORT: Final = 7001
DEFAULT_METRICS_PORT: Final = 9101
LOOPBACK: Final = "127.0.0.1"

PORT_RANGE: Final = range(20_000, 32_000)
"""The range from which free ports are picked.

The range is below Linux's ephemeral ports, so an outgoing connection cannot take a port before its node starts.
"""


def plan_addresses(nodes: int, hosts: Sequence[str], base_port: int | None) -> list[str]:
    """Return a HOST:PORT address for each node. Nodes that share a host get consecutive ports.

    Raises:
        ClusterPlanError: The number of hosts does not match the number of nodes, or an address is invalid.
    """
    if hosts and len(hosts) not in (1, nodes):
        raise ClusterPlanError(
            f"Got {len(hosts)} hosts for {nodes} nodes. Specify one host per node, or a single host for all nodes."
        )
    if base_port is not None and len(hosts) == nodes and all(map(is_address, hosts)):
        raise ClusterPlanError(f"--base-port {base_port} would have no effect, because every host has a port. Omit it.")
    if not hosts and base_port is None:
        return [f"{LOOPBACK}:{port}" for port in pick_free_ports(nodes)]
    given = list(hosts or [LOOPBACK])
    first = DEFAULT_BASE_PORT if base_port is None else base_port
    taken: set[str] = set()
    planned = [
        host if is_address(host) and len(hosts) == nodes else _next_unused_address(host, first, taken)
        for host in (given if len(given) == nodes else given * nodes)
    ]
    for address in planned:
        try:
            split_address(address)
        except ValueError as error:
            raise ClusterPlanError(f"Invalid node address {address!r:.200}: it {error}.") from error
    return planned


def plan_metrics(addresses: Sequence[str]) -> list[str]:
    """Return a metrics listen address for each of the given node addresses."""
    free = iter(pick_free_ports(len(addresses), {split_address(address)[1] for address in addresses}))
    taken = set(addresses)
    planned = []
    for address in addresses:
        if is_loopback(split_address(address)[0]):
            planned.append(f"{LOOPBACK}:{next(free)}")
        else:  # The endpoint listens on all interfaces, at the host's next unused port.
            host = address.rpartition(":")[0]
            planned.append(
                f"{_wildcard(host)}:{split_address(_next_unused_address(host, DEFAULT_METRICS_PORT, taken))[1]}"
            )
    return planned


def _next_unused_address(host: str, first: int, taken: set[str]) -> str:
    """Allocate the address on `host` with the lowest unassigned port, starting at port `first`.

    `taken` contains the assigned addresses. The new address is added to it.
    """
    address = next(address for port in count(first) if (address := f"{host}:{port}") not in taken)
    taken.add(address)
    return address


def pick_free_ports(number: int, exclude: Collection[int] = ()) -> list[int]:
    """Return `number` unused TCP ports on this host, skipping the ports in `exclude`.

    Each port is reserved for about a minute on Linux. During that time no process gets the same port from this
    function.

    Raises:
        OperatorError: Too few ports are free.
    """
    order = [port for port in PORT_RANGE if port not in exclude]
    secrets.SystemRandom().shuffle(order)
    ports = list(islice(filter(_reserve, order), number))
    if len(ports) < number:
        raise OperatorError(f"Could not find {number} free ports on this host. Specify the ports with --base-port.")
    return ports


def listen_address(address: str) -> str:
    """Return where a server listens by default if others reach it at `address`. Only a loopback address is kept."""
    host, port = split_address(address)
    return address if is_loopback(host) else f"{_wildcard(host)}:{port}"


def _wildcard(host: str) -> str:
    """Return the wildcard listen address for the IP family of `host`.

    Behind NAT or in a container, a server may be unable to bind to `host` itself.
    """
    return "[::]" if ":" in host else "0.0.0.0"  # noqa: S104


def _reserve(port: int) -> bool:
    """Reserve a port by leaving a connection to it in TIME_WAIT, and return whether the port was free.

    TIME_WAIT makes a plain `bind`, such as the probe in this function, fail. Servers can still bind, because they set
    SO_REUSEADDR.
    """
    with socket.socket(socket.AF_INET, socket.SOCK_STREAM) as probe:
        try:
            probe.bind((LOOPBACK, port))
        except OSError:
            return False
        with suppress(OSError):  # The port is still free if a firewall blocks the connection.
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # Linux requires it on both sockets.
            probe.settimeout(1)
            probe.listen()
            with socket.create_connection((LOOPBACK, port), timeout=1):
                probe.accept()[0].close()  # The side that closes first enters TIME_WAIT.
        return True
