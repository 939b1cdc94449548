"""`acp doctor`: what is wrong with a cluster, and what to do about it."""

from __future__ import annotations

import asyncio
import shutil
import socket
import stat
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Annotated

import typer

from replication._util.addresses import split_address
from replication._util.escape import quoted
from replication._util.limits import MAX_PAGE_SIZE
from replication.admin.doctor import Finding, Observations, diagnose, shorter_lengths
from replication.api.messages import ClusterStatus
from replication.cli.main import ExitCode
from replication.cli.options import Connection
from replication.cli.output import Answer, note, table
from replication.client import Client, ClientConfig, Endpoint, RemoteError, ResponseError, UsageError
from replication.crypto.pki import expiry
from replication.errors import ReplicationError
from replication.gate.cache import StatusListCache
from replication.gate.sources import DirectorySource, StatusListSource, WebSource
from replication.gate.sync import Progress, StatusListSync
from replication.schema.genesis import Genesis
from replication.verify import VerificationError

SURVEY_SECONDS = 3.0
FREE_BYTES = 1 << 30
"""A node that cannot write stops; a gigabyte is days of a busy cluster."""

PLAIN_SECONDS = 1.0

RECENT_ENTRIES = 1_000
"""How far back in the record changes of the coordinator are looked for."""


def doctor(
    options: Connection,
    published: Annotated[
        list[str] | None,
        typer.Option(help="An address of the published list; may be repeated.", metavar="URL", envvar="ACP_PUBLISHED"),
    ] = None,
) -> Answer:
    """Look for what is wrong, and say what to do.

    At nodes, quorum, records, clocks, certificates, published lists, and files here. Exit code 4 if something is.
    """
    handle = options.handle()
    sources: list[StatusListSource] = [WebSource(url) for url in published or ()]
    if options.directory is not None and (options.directory / "gate").is_dir():
        sources.append(DirectorySource(StatusListCache(options.directory / "gate")))
    evidence = examine(handle, min(SURVEY_SECONDS, options.timeout))
    findings = [*diagnose(evidence), *asyncio.run(_lists(handle.genesis, sources)), *_node_dirs(options.directory)]
    if not findings:
        return Answer([], said=f"{len(evidence.answers)} nodes answered, and nothing is wrong with them.")
    rows = [(finding.severity, finding.subject, finding.what, finding.advice) for finding in findings]
    columns = ("severity", "where", "what", "what to do")
    return Answer(findings, table("Findings", columns, rows), code=ExitCode.CONFLICT)


async def _lists(genesis: Genesis | None, sources: Sequence[StatusListSource]) -> list[Finding]:
    return list(filter(None, await asyncio.gather(*(_list_at(genesis, source) for source in sources))))


async def _list_at(genesis: Genesis | None, source: StatusListSource) -> Finding | None:
    """Fetch a whole list as a new host would, and say how old it is."""
    if genesis is None:
        raise UsageError("A published list is verified with the genesis file. Give --dir or --node-dir.")
    follower = StatusListSync(genesis)
    advice = "Look at acp status-list publish (or acp up), the web server, and its caches."
    try:
        report = await follower.pull(Progress(source))
        follower.clock.require_fresh(report)
    except ReplicationError as error:
        return Finding("critical", source.name, f"gates that have no other source are closed: {error}", advice)
    finally:
        source.reset()
    age = follower.clock.age_seconds(report)
    limit = report.epoch.rules.max_status_list_age_ms / 1000
    what = f"its list is {age:.0f} s old; gates close at {limit:g} s"
    if age > limit / 2:
        return Finding("warning", source.name, what, advice)
    note(f"{source.name}: {what}.")
    return None


def examine(handle: ClientConfig, seconds: float) -> Observations:
    """Survey all nodes with a timeout of `seconds` per call, and probe the ports of those that do not answer."""
    requested_ms = time.time_ns() // 1_000_000
    membership = summary = approvers = rules = None
    changes_ms: list[int] = []
    with Client(handle, rounds=1, timeout_seconds=seconds) as client:
        answers = client.survey(timeout_seconds=seconds, up_to_date=True)
        if answers:
            try:
                membership = client.voters()
                summary = client.summary()
                start = max(0, client.audit_head().audit_size - RECENT_ENTRIES)
                page = client.audit_entries(start, MAX_PAGE_SIZE, event_type="coordinator")
                changes_ms = [entry.time_ms for entry in page.items]
                approvers = client.approvers()
                rules = None if handle.genesis is None else client.epoch().rules
            except (RemoteError, VerificationError) as error:
                note(f"The record could not be asked: {error}")
        hashes = _hashes(client, answers, seconds)
    addresses = {voter.id: voter.address for answer in answers.values() for voter in answer.voters}
    answered_at = {addresses.get(node) for node in answers}
    failures = {
        endpoint.voter_id: _probe(endpoint)
        for endpoint in handle.endpoints
        if endpoint.voter_id not in answers and endpoint.address not in answered_at
    }
    return Observations(
        answers=answers,
        requested_ms=requested_ms,
        failures=failures,
        membership=membership,
        summary=summary,
        cluster_id=None if handle.genesis is None else handle.genesis.cluster,
        client_expires_ms=round(expiry(handle.certificate).timestamp() * 1000),
        changes_ms=changes_ms,
        hashes=hashes,
        approvers=approvers,
        rules=rules,
    )


def _hashes(client: Client, answers: Mapping[str, ClusterStatus], seconds: float) -> dict[int, dict[str, str]]:
    """Fetch `Observations.hashes`. Nodes are asked in parallel, each for at most `seconds` in all."""
    hashes: dict[int, dict[str, str]] = defaultdict(dict)

    def ask(node: str, sizes: list[int]) -> None:
        give_up = time.monotonic() + seconds
        for size in sizes:
            hashes[size][node] = ""
            left = max(give_up - time.monotonic(), 0.001)
            try:
                page = client.audit_entries(size - 1, 1, node=node, timeout_seconds=left)
            except (RemoteError, ResponseError, UsageError):
                return
            hashes[size][node] = page.items[0].hash if page.items else ""

    with ThreadPoolExecutor(max_workers=len(answers) or 1) as threads:
        lengths = shorter_lengths(answers)
        list(threads.map(ask, lengths.keys(), lengths.values()))
    return hashes


def _probe(endpoint: Endpoint) -> str:
    """Diagnose a node that does not answer, by sending it a plaintext HTTP/2 preface."""
    try:
        with socket.create_connection(split_address(endpoint.address), PLAIN_SECONDS) as connection:
            connection.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\x00\x00\x00\x04\x00\x00\x00\x00\x00")
            connection.settimeout(PLAIN_SECONDS)
            answer = connection.recv(64)
    except ConnectionRefusedError:
        return f"nothing listens at {endpoint.address}"
    except TimeoutError:
        return f"{endpoint.address} takes connections and does not go on; is the process stopped?"
    except OSError as error:
        return f"{endpoint.address}: {error.strerror or error}"
    if len(answer) > 9 and answer[3:4] == b"\x04":
        return f"{endpoint.address} speaks HTTP/2 without TLS: that is not a node, or something takes TLS off before it"
    return f"{endpoint.address} answers, but not to this client; is its certificate of this cluster, and valid?"


def _node_dirs(directory: Path | None) -> Iterator[Finding]:
    """Check key permissions and free disk space in a node directory, or in a directory of node directories."""
    if directory is None:
        return
    for key in sorted([*directory.rglob("*.key"), *directory.rglob("signing.pem")]):
        mode = stat.S_IMODE(key.stat().st_mode)
        if mode & 0o077:
            advice = f"chmod 600 {quoted(key)}, and think of a new key."
            yield Finding("critical", str(key), f"others may read it (mode {mode:04o})", advice)
    for data in sorted([*directory.glob("data"), *directory.glob("*/data")]):
        free = shutil.disk_usage(data).free
        if free < FREE_BYTES:
            advice = "Make room: a node that cannot write stops."
            yield Finding("warning", str(data), f"{free // (1 << 20)} MiB are free on its disk", advice)
