"""Finds out why a node has not answered, and tells the observer's own timeouts from a node's failures.

A refused connection or an error is an answer from the other host. A timeout is not, because a slow link, a busy
observer or a short time limit causes one too.
"""

from __future__ import annotations

import asyncio
import re
import socket
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress

from replication._util.addresses import split_address
from replication._util.files import read_file
from replication.api.client import AsyncClient, ClientConfig, Endpoint
from replication.api.client.status import outvoted
from replication.api.client.witnesses import confirmed
from replication.api.messages.cluster import ClusterStatus, GetStatusRequest
from replication.enforcer.errors import SourceError
from replication.errors import DeadlineExceededError, OperatorError, ReplicationError, UnavailableError
from replication.node.setup.directory import DAMAGE_FILE, NodeDirectory

PROBE_TIMEOUT_SECONDS = 1.0
MAX_NOTE_BYTES = 16_384

Note = Callable[[str], object]
"""A function that receives each observation that is not a problem."""


def is_timeout(error: ReplicationError) -> bool:
    """Return whether an error means only that this client has stopped waiting."""
    # gRPC gives a connection that has timed out the same status as one that was refused.
    is_connection_error = isinstance(error, UnavailableError | SourceError)
    return isinstance(error, DeadlineExceededError) or (
        is_connection_error and bool(re.search("timed out|timeout", str(error)))
    )


async def survey_patiently(
    client: AsyncClient, first_seconds: float, seconds: float
) -> tuple[dict[str, ClusterStatus], set[str]]:
    """Return the nodes' statuses, and the voters for which this client stopped waiting.

    A voter that has not answered within `first_seconds` gets `seconds` more, unless the others have lost it too.
    """
    statuses = await client.survey(timeout_seconds=first_seconds, up_to_date=True)
    epoch = client.epoch_chain().latest
    reports = {node: status for node, status in statuses.items() if node in epoch}
    claims = ((node, peer.id) for node, status in reports.items() for peer in status.voters if not peer.reachable)
    lost = confirmed(claims, outvoted(epoch.n, len(reports)))
    timed_out = set[str]()

    async def answers(node: str) -> bool:
        try:
            await client.call(GetStatusRequest(), node=node, timeout_seconds=seconds)
        except ReplicationError as error:
            timed_out.update([node] if is_timeout(error) else [])
            return False
        timed_out.add(node)  # The node was only slow, and may be so again.
        return True

    if any(await asyncio.gather(*(answers(node) for node in epoch.ids if node not in statuses and node not in lost))):
        statuses |= await client.survey(timeout_seconds=seconds)
    return statuses, timed_out - statuses.keys()


def noted_damage(config: ClientConfig, silent: Iterable[str]) -> dict[str, str]:
    """Return the error of each silent node that has stopped because its audit log is damaged.

    Only a client that may use a node's local socket can know that, because the node leaves its note beside the socket.
    """
    errors = {}
    for node in filter(config.sockets.__contains__, silent):
        note = config.sockets[node].with_name(DAMAGE_FILE)
        with suppress(OperatorError, OSError):
            if NodeDirectory(note.parents[1]).ledger.stat().st_mtime <= note.stat().st_mtime:  # Else it was restored.
                errors[node] = read_file(note, MAX_NOTE_BYTES).decode()
    return errors


async def explain_silences(endpoints: Mapping[str, Endpoint], timed_out: set[str]) -> dict[str, str]:
    """Return the likely cause of each node's silence."""
    causes = (asyncio.to_thread(_explain_silence, item, is_late=node in timed_out) for node, item in endpoints.items())
    return dict(zip(endpoints, await asyncio.gather(*causes), strict=True))


def _explain_silence(endpoint: Endpoint, *, is_late: bool) -> str:
    """Probe the port of an unresponsive node, and describe the likely cause of the failure.

    The probe sends a plaintext HTTP/2 connection preface and examines the reaction.
    """
    try:
        with socket.create_connection(split_address(endpoint.address), PROBE_TIMEOUT_SECONDS) as connection:
            connection.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\x00\x00\x00\x04\x00\x00\x00\x00\x00")
            response = connection.recv(64)
    except ConnectionRefusedError:
        return f"no process is listening on {endpoint.address}"
    except TimeoutError:
        return f"{endpoint.address} accepts connections but does not respond; check whether the process is suspended"
    except OSError as error:
        return f"{endpoint.address}: {error.strerror or error}"
    if len(response) > 9 and response[3:4] == b"\x04":  # The 9-byte header of an HTTP/2 frame of the type SETTINGS.
        return f"{endpoint.address} serves HTTP/2 without TLS; either it is not a node or a proxy terminates TLS"
    if is_late:
        return f"{endpoint.address} accepts connections"
    return (
        f"{endpoint.address} rejects this client; check that the client's TLS certificate is valid and belongs to "
        "this cluster. A new or restored node rejects every client until it has reached the other voters"
    )
