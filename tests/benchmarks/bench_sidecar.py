"""Measures how much one agent's flood slows another agent.

Usage: `python -m tests.benchmarks.bench_sidecar [--rounds N] [--seconds S] [--through own|other] [FLOOD ...]`

Four nodes and the sidecars run on this machine. A well-behaved agent requests one permit at a time, each on a new
connection. Each round measures that agent without a flood and then during a flood from another process, so that both
measurements see the same background load. The flood goes through the agent's `own` sidecar. If it reaches the nodes, it
is repeated through an `other` sidecar with its own certificate. During the last round, the flooding agent is
quarantined. The benchmark fails if a permit of the well-behaved agent fails, or if the quarantine is not approved.

The benchmark first counts the failures among 600 simultaneous calls of one agent. It then measures the rate of a lone
busy agent.

The `policy-` floods are expensive for the policy. They run on a second cluster, whose policy matches patterns against
a list. With `--python`, that cluster has a custom check of about the same cost instead.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import socket
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from http.client import HTTPConnection
from pathlib import Path
from typing import Any, NamedTuple

from tests.support.admin.replicas import running_replica
from tests.support.enforcer.permits import RunningSidecar, bank_cluster, running_sidecar
from tests.support.enforcer.sidecar import BURST_CALLS, burst_of_tasks, burst_of_threads
from tests.support.policy.function_policies import function_policy
from tests.support.real_cluster import Cluster, provisioned_cluster

from agent_consensus import PermitClient
from replication._util.addresses import split_address
from replication._util.listener import connection_limit
from replication.policy.settings import PolicyKind, PolicySettings

PAUSE_SECONDS = 0.02
"""The well-behaved agent's pause between two calls."""


COSTLY_POLICY = r"""
context = ["paths"]

[tools.TodoWrite]
reads = true
deny = '''context.paths.exists(path,
    path.matches(r"(?i)\.(key|pem|token|p12|pfx)$|/\.(ssh|aws|gnupg)(/|$)|/id_(rsa|dsa|ecdsa|ed25519)[^/.]*$")
    || path.matches(r"(?i)/(\.?credentials\.(json|toml|ya?ml)|\.git-credentials|\.netrc|\.pgpass|\.pypirc)$")
    || path.matches(r"(?i)/\.(claude|codex|gemini)(\.json|/(settings[^/]*|hooks\.json|config\.toml|\.env))$")
    || path.matches(r"(?i)/(etc|Application Support)/(claude-?code|codex|gemini-?cli)(/|$)"))'''

[[proposal]]
when = "true"
vote = "approve"
reason = "small"
"""
PAYMENT = '{"tool":"pay","arguments":{"amount":1}}'


def spin_per_path(item: Any) -> None:
    """Allow a call after 0.7 ms of CPU time for each of its paths."""
    deadline = time.thread_time() + 0.0007 * len(item.context["paths"])
    while time.thread_time() < deadline:
        pass


def todo(paths: int) -> str:
    """Return a call that `COSTLY_POLICY` allows, after it has matched each path against its patterns."""
    return json.dumps({"tool": "TodoWrite", "arguments": {}, "context": {"paths": ["a"] * paths}})


def post(token: str, arguments: str, more_headers: str = "") -> bytes:
    return post_call(token, f'{{"tool":"pay","arguments":{arguments}}}', more_headers)


def post_call(token: str, call: str, more_headers: str = "") -> bytes:
    body = call.encode()
    head = f"POST /v1/permit HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {token}\r\n{more_headers}"
    return f"{head}Content-Length: {len(body)}\r\n\r\n".encode() + body


def hostile(numbers: int) -> str:
    """Return arguments that are slow to canonicalize: one emoji and many numbers."""
    return '{"amount":1,"\U0001f600":1,"b":[' + ",".join(["1.5"] * numbers) + "]}"


def chunked(token: str, size: int = 1, count: int = 200_000) -> bytes:
    head = post(token, "{}").partition(b"Content-Length")[0]
    return head + b"Transfer-Encoding: chunked\r\n\r\n" + b"%x\r\n%b\r\n" % (size, b" " * size) * count + b"0\r\n\r\n"


class Flood(NamedTuple):
    connections: int
    request: Callable[[str], bytes]
    """A function that builds the request from the flooding agent's token."""
    hangs_up: bool = False
    """Whether a tight loop also opens connections and closes them without waiting for the response."""
    reaches_nodes: bool = True


FLOODS = {
    "small": Flood(64, lambda token: post(token, '{"amount":1}')),
    "denied": Flood(64, lambda token: post(token, '{"amount":9000}')),
    "review": Flood(64, lambda token: post(token, '{"amount":2000}')),
    "invalid": Flood(64, lambda token: post(token, "["), reaches_nodes=False),
    "medium": Flood(16, lambda token: post(token, hostile(7_000))),
    "huge": Flood(4, lambda token: post(token, hostile(1_000_000))),
    "chunks": Flood(16, chunked, reaches_nodes=False),
    "headers": Flood(64, lambda token: post(token, '{"amount":1}', f"X: {'a ' * 125}a\r\n" * 120)),
    "trailers": Flood(16, lambda token: chunked(token, 1, 1)[:-2] + b"a:\n" * 10_000 + b"\r\n", reaches_nodes=False),
    "many-chunks": Flood(1000, lambda token: chunked(token, 80, 1000), reaches_nodes=False),
    "connections": Flood(1900, lambda token: post(token, '{"amount":1}')),
    "hang-ups": Flood(1, lambda token: post(token, '{"amount":1}'), hangs_up=True),
    "anonymous": Flood(1900, lambda _: post("none", '{"amount":1}'), reaches_nodes=False),
    "idle": Flood(1900, lambda _: b"P", reaches_nodes=False),
    "policy-kill": Flood(1, lambda token: post_call(token, todo(1500))),
    "policy-kills": Flood(16, lambda token: post_call(token, todo(1500))),
    "policy-slow": Flood(16, lambda token: post_call(token, todo(250))),
    "policy-medium": Flood(16, lambda token: post_call(token, todo(20))),
    "policy-short": Flood(16, lambda token: post_call(token, todo(7))),
    "policy-free": Flood(16, lambda token: post_call(token, todo(4))),
}


async def send_forever(address: str, request: bytes, statuses: Counter[str]) -> None:
    while True:
        with suppress(OSError, EOFError):
            reader, writer = await asyncio.open_connection(*split_address(address))
            with closing(writer):
                writer.write(request)
                while True:
                    head = await reader.readuntil(b"\r\n\r\n")
                    await reader.readexactly(int(head.partition(b"Content-Length: ")[2].split()[0]))
                    statuses[head[9:12].decode()] += 1
                    writer.write(request)
        await asyncio.sleep(0)


def hang_up_forever(address: str, request: bytes) -> None:
    while True:
        with suppress(OSError), socket.create_connection(split_address(address)) as connection:
            connection.sendall(request)


async def run_flood(name: str, address: str, token: str) -> None:
    """Flood until stdin is closed, and print the rate of responses by status."""
    connection_limit()
    flood = FLOODS[name]
    request = flood.request(token)
    statuses = Counter[str]()
    if flood.hangs_up:
        threading.Thread(target=hang_up_forever, args=(address, request), daemon=True).start()
    senders = [send_forever(address, request, statuses) for _ in range(flood.connections)]
    sending = asyncio.gather(*senders)
    await asyncio.sleep(1)
    statuses.clear()
    started = time.monotonic()
    print("flooding", flush=True)
    await asyncio.to_thread(sys.stdin.read)
    print(json.dumps({status: round(count / (time.monotonic() - started)) for status, count in statuses.items()}))
    sending.cancel()
    with suppress(asyncio.CancelledError):
        await sending


@contextmanager
def flooding(sidecar: RunningSidecar, name: str, agent: str) -> Iterator[dict[str, int]]:
    """Run a flood in another process. Afterward, the yielded dictionary has its responses per second by status."""
    command = [sys.executable, "-m", __spec__.name, name, "--as-flood", sidecar.address, sidecar.token(agent)]
    rates: dict[str, int] = {}
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        process.stdout.readline()
        yield rates
        rates |= json.loads(process.communicate()[0])


def sample(address: str, token: str, body: str, seconds: float) -> tuple[list[float], int]:
    """Return the latencies of sequential permit requests in milliseconds, and the number of failures."""
    latencies = []
    failures = 0
    deadline = time.monotonic() + seconds
    while time.monotonic() < deadline:
        started = time.perf_counter()
        with closing(HTTPConnection(address, timeout=60)) as connection:
            try:
                connection.request("POST", "/v1/permit", body.encode(), {"Authorization": f"Bearer {token}"})
                if (response := connection.getresponse()).status != 200:
                    raise OSError(response.read().decode())
            except OSError as error:
                print(f"a permit failed: {error!s:.300}", file=sys.stderr)
                failures += 1
        latencies.append((time.perf_counter() - started) * 1000)
        time.sleep(PAUSE_SECONDS)
    return latencies, failures


def measure(
    cluster: Cluster,
    sidecar: RunningSidecar,
    through: RunningSidecar,
    name: str,
    body: str,
    options: argparse.Namespace,
) -> int:
    """Print the latency at `sidecar` during a flood through a sidecar, and return the number of failed permits."""
    route = "own" if through is sidecar else "other"
    flooder = f"{route}-{name}"
    token = sidecar.token("bob")
    idle: list[float] = []
    flooded: list[float] = []
    failures = 0
    for rounds_left in reversed(range(options.rounds)):
        sample(sidecar.address, token, body, 1)  # The previous flood drains.
        idle += sample(sidecar.address, token, body, options.seconds)[0]
        with flooding(through, name, flooder) as rates:
            latencies, failed = sample(sidecar.address, token, body, options.seconds)
            if not rounds_left:
                started = time.monotonic()
                cluster.decide(flooder)
                quarantine_seconds = time.monotonic() - started
        flooded += latencies
        failures += failed
    before = statistics.median(idle)
    during = statistics.median(flooded)
    print(
        f"{name:13} {route:5} p50 {before:5.1f} ms idle, {during:6.1f} ms flooded, ratio {during / before:4.1f}, "
        f"max {max(flooded):5.0f} ms, {failures} failures, quarantined in {quarantine_seconds:.1f} s; "
        f"the flood's responses per second: {rates}",
        flush=True,
    )
    return failures


def measure_bursts(cluster: Cluster) -> None:
    with running_sidecar(cluster) as sidecar:
        permits = PermitClient(sidecar.address, sidecar.token("alice"))
        for name, burst in (("threads", burst_of_threads), ("asyncio", burst_of_tasks)):
            started = time.monotonic()
            failures = len(burst(permits, "alice", "pay", {"amount": 1}))
            seconds = time.monotonic() - started
            print(f"{name}: {failures} of {BURST_CALLS} simultaneous calls failed, in {seconds:.1f} s", flush=True)


def measure_all(cluster: Cluster, lone_flood: str, floods: list[str], body: str, options: argparse.Namespace) -> int:
    failures = 0
    with running_sidecar(cluster) as sidecar:
        with flooding(sidecar, lone_flood, "alice") as rates:
            time.sleep(options.seconds)
        print(f"a lone agent that sends the flood {lone_flood}, responses per second: {rates}", flush=True)
        for name in floods:
            if options.through != "other":
                failures += measure(cluster, sidecar, sidecar, name, body, options)
            if options.through != "own" and FLOODS[name].reaches_nodes:
                with running_replica(cluster, f"other-{name}") as other:
                    failures += measure(cluster, sidecar, other, name, body, options)
    return failures


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("floods", nargs="*", default=list(FLOODS), help=", ".join(FLOODS))
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--seconds", type=float, default=3)
    parser.add_argument("--through", choices=("own", "other"), help="flood through only one of the sidecars")
    parser.add_argument("--python", action="store_true", help="use a custom check for the policy- floods")
    parser.add_argument("--as-flood", nargs=2, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.as_flood:
        asyncio.run(run_flood(options.floods[0], *options.as_flood))
        return
    failures = 0
    policy_floods = [name for name in options.floods if name.startswith("policy-")]
    if other_floods := [name for name in options.floods if name not in policy_floods]:
        with tempfile.TemporaryDirectory() as directory, bank_cluster(Path(directory)) as cluster:
            measure_bursts(cluster)
            failures += measure_all(cluster, "small", other_floods, PAYMENT, options)
    if policy_floods:
        with tempfile.TemporaryDirectory() as directory:
            file = Path(directory, "policy.toml")
            file.write_text(COSTLY_POLICY)
            policy = PolicySettings(PolicyKind.FILE, str(file))
            if options.python:
                policy = function_policy(Path(directory), check=f"{__spec__.name}:spin_per_path")
            with provisioned_cluster(Path(directory) / "c", policy=policy) as cluster:
                cluster.start_gate()
                failures += measure_all(cluster, "policy-medium", policy_floods, todo(1), options)
    if failures:
        sys.exit(f"{failures} permits of the well-behaved agent failed")


if __name__ == "__main__":
    main()
