"""gRPC keepalive and channel options. They stand together because a server must permit what its clients do.

A connection can die silently, for example when a firewall drops its state. So the dialling side pings after
`KEEPALIVE_MS` of silence and reconnects if no reply comes within `KEEPALIVE_TIMEOUT_MS`: under 10 s in all.
"""

from __future__ import annotations

import secrets
from typing import Final

from replication._util.limits import MAX_MESSAGE_BYTES
from replication.crypto.roles import server_name

Options = tuple[tuple[str, int | str], ...]


KEEPALIVE_MS: Final = 3_000
KEEPALIVE_TIMEOUT_MS: Final = 5_000
"""A ping's reply queues behind data in flight, so a shorter timeout would break slow connections."""

CONNECT_MS: Final = 5_000
"""Connection timeout, enough for four round trips. gRPC's name for it is the minimum reconnect backoff."""


def _keepalive(time_ms: int, timeout_ms: int) -> Options:
    return (
        ("grpc.keepalive_time_ms", time_ms),
        ("grpc.keepalive_timeout_ms", timeout_ms),
        ("grpc.http2.ping_timeout_ms", timeout_ms),  # this one ends the connection; it is a minute by default
        ("grpc.keepalive_permit_without_calls", 1),
        ("grpc.http2.max_pings_without_data", 0),
        # Bandwidth probes are pings too: one stuck behind a long response would time the connection out.
        ("grpc.http2.bdp_probe", 0),
    )


SERVER_KEEPALIVE: Final[Options] = (
    # Generous: no caller depends on a server noticing quickly, and long responses may be in flight.
    *_keepalive(10_000, 30_000),
    # Clients that ping more often are disconnected.
    ("grpc.http2.min_ping_interval_without_data_ms", KEEPALIVE_MS // 2),
)


def channel_options(voter_id: str, max_answer_bytes: int = MAX_MESSAGE_BYTES) -> Options:
    """Options for a channel to a voter. TLS checks the server's certificate against `voter_id`, not its address."""
    return (
        *_keepalive(KEEPALIVE_MS, KEEPALIVE_TIMEOUT_MS),
        ("grpc.ssl_target_name_override", server_name(voter_id)),
        ("grpc.max_receive_message_length", max_answer_bytes),
        ("grpc.max_send_message_length", MAX_MESSAGE_BYTES),
        # A node that comes back should be found soon: gRPC's own pauses grow to two minutes.
        ("grpc.initial_reconnect_backoff_ms", 100),
        ("grpc.max_reconnect_backoff_ms", 1_000),
        ("grpc.min_reconnect_backoff_ms", CONNECT_MS),
        # It may come back with another address, which gRPC would look up only every 30 s.
        ("grpc.dns_min_time_between_resolutions_ms", 1_000),
        ("grpc.use_local_subchannel_pool", 1),
        ("grpc.enable_http_proxy", 0),
    )


CALL_ID_KEY: Final = "acp-call-id"
"""Metadata key of the id that correlates a call with log lines. Unlike a request id, it decides nothing."""


def new_call_id() -> str:
    """A random call id."""
    return secrets.token_hex(8)
