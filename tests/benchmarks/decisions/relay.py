"""Delays the traffic to some ports in both directions, and prints the port of each one's proxy.

The arguments are `ROUND_TRIP_MS PORT...`.
"""

from __future__ import annotations

import asyncio
import sys

from acp_harness.faults.testbed.proxy import Impairment, LinkProxy


async def relay(round_trip_ms: str, *ports: str) -> None:
    proxies = [LinkProxy("peers", port, ("127.0.0.1", int(port))) for port in ports]
    for proxy in proxies:
        proxy.impair("distance", Impairment(delay_ms=float(round_trip_ms) / 2))
        await proxy.start()
    print(*(proxy.port for proxy in proxies), flush=True)
    await asyncio.Event().wait()


if __name__ == "__main__":
    asyncio.run(relay(*sys.argv[1:]))
