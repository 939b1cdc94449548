"""gRPC keepalive and channel options for clients and servers.

Both sides are defined here because a server must permit the pings that its clients send.

A connection can fail silently, for example when a firewall drops its state. The client therefore sends a ping after
`KEEPALIVE_MS` of inactivity, and reconnects if there is no reply within `KEEPALIVE_TIMEOUT_MS`. Together that takes
less than 10 seconds.

After a failed DNS lookup, gRPC's resolver waits for up to two minutes, and no channel option changes that. The owner of
a channel that is not connected therefore calls `wait_until_reachable`.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import Callable
from contextlib import AsyncExitStack
from typing import Final

from grpc import ChannelConnectivity, aio

from replication._util.limits import MAX_MESSAGE_BYTES, MAX_RESPONSE_BYTES
from replication.protocol.crypto.roles import server_name

Options = tuple[tuple[str, int | str], ...]


KEEPALIVE_MS: Final = 3_000
KEEPALIVE_TIMEOUT_MS: Final = 5_000
"""The time to wait for a ping reply. The reply queues behind data, so a shorter time would break slow connections."""

CONNECT_MS: Final = 5_000
"""The connection timeout, which allows for four round trips. gRPC calls this setting the minimum reconnect backoff."""

POLL_SECONDS: Final = 0.05
POLLS_PER_PROBE: Final = 40
MAX_POLLS: Final = 12_000
"""A channel that is not connected gets a probe every 2 seconds, and is given up after 10 minutes."""


def _keepalive(time_ms: int, timeout_ms: int) -> Options:
    return (
        ("grpc.keepalive_time_ms", time_ms),
        ("grpc.keepalive_timeout_ms", timeout_ms),
        ("grpc.http2.ping_timeout_ms", timeout_ms),  # Closes the connection. Default: one minute.
        ("grpc.keepalive_permit_without_calls", 1),
        ("grpc.http2.max_pings_without_data", 0),
        # Bandwidth probes are also pings, and a probe that queues behind a long response would cause a timeout.
        ("grpc.http2.bdp_probe", 0),
    )


SERVER_KEEPALIVE: Final[Options] = (
    # Long timeouts: no caller depends on fast detection by the server, and long responses may be in flight.
    *_keepalive(10_000, 30_000),
    # Clients that ping more often are disconnected.
    ("grpc.http2.min_ping_interval_without_data_ms", KEEPALIVE_MS // 2),
)


RECONNECT: Final[Options] = (
    # Reconnect to a restarted node quickly. gRPC's default backoff grows to two minutes.
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 1_000),
    ("grpc.min_reconnect_backoff_ms", CONNECT_MS),
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.enable_http_proxy", 0),
)


def channel_options(voter_id: str) -> Options:
    """Return the options of a channel to a voter. TLS verifies the server against `voter_id`, not its address."""
    return (
        *_keepalive(KEEPALIVE_MS, KEEPALIVE_TIMEOUT_MS),
        ("grpc.ssl_target_name_override", server_name(voter_id)),
        ("grpc.max_receive_message_length", MAX_RESPONSE_BYTES),
        ("grpc.max_send_message_length", MAX_MESSAGE_BYTES),
        *RECONNECT,
        # A restarted node may have a new IP address, which gRPC resolves only every 30 s by default.
        ("grpc.dns_min_time_between_resolutions_ms", 1_000),
    )


async def wait_until_reachable(channel: aio.Channel, connect: Callable[[], aio.Channel]) -> bool:
    """Wait until a channel's server is reachable. Return True if the channel is connected, and False to replace it.

    While the channel fails, new channels from `connect`, the *probes*, look the name up afresh. A probe is replaced
    only after it has failed, so a slow lookup or handshake can finish. The channel stays in use meanwhile, because it
    fails calls at once and remembers the last address. This polls, because gRPC cannot cancel a watch of the state.
    """
    probe = channel
    async with AsyncExitStack() as probes:
        for poll in range(MAX_POLLS):
            states = channel.get_state(try_to_connect=True), probe.get_state(try_to_connect=True)
            if ChannelConnectivity.READY in states or ChannelConnectivity.SHUTDOWN in states:
                break
            if poll % POLLS_PER_PROBE == 0 and states[1] is ChannelConnectivity.TRANSIENT_FAILURE:
                await probes.aclose()
                probes.push_async_callback((probe := connect()).close)
            await asyncio.sleep(POLL_SECONDS)
    return channel.get_state() is ChannelConnectivity.READY


CALL_ID_KEY: Final = "acp-call-id"
"""The metadata key of the call ID, which correlates a call with log lines. Unlike a request ID, it has no effect."""

EPOCH_REVISION_KEY: Final = "acp-epoch-revision-bin"
"""The key of the response metadata with the node's `Epoch.revision`, as a big-endian integer."""


def new_call_id() -> str:
    """Return a random call ID."""
    return secrets.token_hex(8)
