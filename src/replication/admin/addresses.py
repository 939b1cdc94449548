"""Where the nodes of a new cluster listen."""

from __future__ import annotations

import secrets
import socket
from collections.abc import Collection, Sequence
from contextlib import suppress
from itertools import count, islice
from typing import Final

from replication._util.addresses import is_address, is_loopback, split_address
from replication.errors import CallerError, OperatorError

DEFAULT_BASE_PORT: Final = 7001
DEFAULT_METRICS_PORT: Final = 9101
LOOPBACK: Final = "127.0.0.1"

PORT_RANGE: Final = range(20_000, 32_000)
"""Below Linux's ephemeral ports, so that no outgoing connection takes a chosen port before its node starts."""


class ClusterPlanError(CallerError, reason="CLUSTER_PLAN"):
    """A cluster with these numbers, hosts, ports or policies is not possible; nothing was made."""


def plan_addresses(nodes: int, hosts: Sequence[str], base_port: int | None) -> list[str]:
    """The address of each node. Nodes on one host count their ports up. Raises `ClusterPlanError`."""
    if hosts and len(hosts) not in (1, nodes):
        raise ClusterPlanError(f"{len(hosts)} hosts are given for {nodes} nodes. Give one for each, or one for all.")
    if not hosts and base_port is None:
        return [f"{LOOPBACK}:{port}" for port in pick_free_ports(nodes)]
    given = list(hosts or [LOOPBACK])
    first = DEFAULT_BASE_PORT if base_port is None else base_port
    taken: set[str] = set()
    planned = [
        host if is_address(host) and len(hosts) == nodes else _next(host, first, taken)
        for host in (given if len(given) == nodes else given * nodes)
    ]
    for address in planned:
        try:
            split_address(address)
        except ValueError as error:
            raise ClusterPlanError(f"{address!r:.200} cannot be a node's address: it {error}.") from error
    return planned


def plan_metrics(addresses: Sequence[str]) -> list[str]:
    """Where each node serves metrics, given the address of each. Raises `ClusterPlanError`."""
    free = iter(pick_free_ports(len(addresses), {split_address(address)[1] for address in addresses}))
    taken = set(addresses)
    planned = []
    for address in addresses:
        if is_loopback(split_address(address)[0]):
            planned.append(f"{LOOPBACK}:{next(free)}")
        else:
            host = address.rpartition(":")[0]
            planned.append(f"{wildcard(host)}:{split_address(_next(host, DEFAULT_METRICS_PORT, taken))[1]}")
    return planned


def _next(host: str, first: int, taken: set[str]) -> str:
    """Reserve in `taken`, and return, the first unused address of `host` from port `first` on."""
    address = next(address for port in count(first) if (address := f"{host}:{port}") not in taken)
    taken.add(address)
    return address


def pick_free_ports(number: int, besides: Collection[int] = ()) -> list[int]:
    """`number` ports of this machine that nobody listens on now, none of them in `besides`.

    Each is reserved for its server: for a minute (on Linux) no call of this function, in any process, picks it again.
    Raises `OperatorError` if too few are free.
    """
    order = [port for port in PORT_RANGE if port not in besides]
    secrets.SystemRandom().shuffle(order)
    found = list(islice(filter(_reserve, order), number))
    if len(found) < number:
        raise OperatorError(f"Fewer than {number} ports are free on this machine. Choose them with --base-port.")
    return found


def wildcard(host: str) -> str:
    """The wildcard address of the family of `host`. Behind NAT or in a container, `host` itself may not be bindable."""
    return "[::]" if ":" in host else "0.0.0.0"  # noqa: S104


def _reserve(port: int) -> bool:
    """Whether `port` was free. If so, a connection to it is left in the state TIME_WAIT.

    That state refuses a plain `bind`, as the one here, and lets a server in, since servers set SO_REUSEADDR.
    """
    with socket.socket(socket.AF_INET, socket.SOCK_STREAM) as probe:
        try:
            probe.bind((LOOPBACK, port))
        except OSError:
            return False
        with suppress(OSError):  # where a firewall forbids the connection, the port is free all the same
            probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # Linux wants it of the old socket too
            probe.settimeout(1)
            probe.listen()
            with socket.create_connection((LOOPBACK, port), timeout=1):
                probe.accept()[0].close()  # TIME_WAIT falls to the end that closes first
        return True
