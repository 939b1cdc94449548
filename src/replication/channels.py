"""How gRPC connections are kept, between clients and nodes and among nodes: what one end does, the other has to allow.

A connection can go dead without a sign: a laptop has changed its network, or a firewall has forgotten it. Nobody closes
it, and a new one would work at once. So whoever has dialled, and has heard nothing for `KEEPALIVE_MS`, asks whether the
other end is there, and gives the connection up if no answer comes within `KEEPALIVE_TIMEOUT_MS`: before 10 s are over.
"""

from __future__ import annotations

from typing import Final

from replication.identity.roles import server_name
from replication.limits import MAX_MESSAGE_BYTES

Options = tuple[tuple[str, int | str], ...]


KEEPALIVE_MS: Final = 3_000
KEEPALIVE_TIMEOUT_MS: Final = 5_000
"""An answer comes behind whatever is on its way, so a shorter time would break connections on narrow lines."""

CONNECT_MS: Final = 5_000
"""How long a connection may take to be made: four times to and fro. gRPC calls it a pause before the next attempt."""


def _keepalive(time_ms: int, timeout_ms: int) -> Options:
    return (
        ("grpc.keepalive_time_ms", time_ms),
        ("grpc.keepalive_timeout_ms", timeout_ms),
        ("grpc.http2.ping_timeout_ms", timeout_ms),  # this one ends the connection; it is a minute by default
        ("grpc.keepalive_permit_without_calls", 1),
        ("grpc.http2.max_pings_without_data", 0),
        # To measure the line, gRPC would ask while an answer is on its way, and break it off if it takes long.
        ("grpc.http2.bdp_probe", 0),
    )


SERVER_KEEPALIVE: Final[Options] = (
    # Nobody waits for a server to notice, and long answers may be on their way.
    *_keepalive(10_000, 30_000),
    # Who asks more often is disconnected.
    ("grpc.http2.min_ping_interval_without_data_ms", KEEPALIVE_MS // 2),
)


def channel_options(member_id: str, max_answer_bytes: int = MAX_MESSAGE_BYTES) -> Options:
    """The options of a channel to a member, which has to prove by its certificate that it is that one, wherever its
    address leads.
    """
    return (
        *_keepalive(KEEPALIVE_MS, KEEPALIVE_TIMEOUT_MS),
        ("grpc.ssl_target_name_override", server_name(member_id)),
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
