"""The `acp doctor` command, which collects diagnostics from a cluster and reports problems."""

from __future__ import annotations

import asyncio
import secrets
import shutil
import socket
import stat
import time
from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Annotated

import typer

from replication._util.addresses import split_address
from replication._util.limits import MAX_PAGE_SIZE
from replication._util.shell import shell_quote
from replication.admin.doctor.checks import (
    CertificateState,
    Finding,
    Observations,
    Severity,
    diagnose,
    prefixes_to_compare,
)
from replication.admin.doctor.doctor_outcomes import (
    NODE_ADVICE,
    PUBLISHER_ADVICE,
    diagnose_false_time,
    diagnose_refusals,
    diagnose_reported_ages,
    unusable_status_list,
)
from replication.admin.doctor.doctor_permits import (
    ProbeResult,
    check_probe,
    describe_answers,
    diagnose_permits,
)
from replication.admin.doctor.doctor_policies import (
    describe_checks,
    diagnose_automation,
    diagnose_policies,
)
from replication.api.messages import ClusterStatus, ProbePermitRequest, VoterInfo
from replication.cli.common.main import ExitCode
from replication.cli.common.options import ConnectionOptions
from replication.cli.common.output import CommandResult, note, table
from replication.cli.local.doctor_enforcer import check_enforcer, is_enforcer
from replication.cli.local.doctor_policy_files import check_stopped_policies
from replication.client import AsyncClient, Client, ClientConfig, Endpoint
from replication.client.status import merge
from replication.errors import RemoteError, ReplicationError, ResponseError, UsageError, VerificationError
from replication.gate.cache import StatusListCache
from replication.gate.sources import DirectorySource, NodeSource, StatusListSource, WebSource
from replication.gate.sync import Progress, StatusListSync
from replication.permits.transport import verdict_seconds
from replication.sandbox.bubblewrap import explain_failure
from replication.schema.epochs import Voter
from replication.schema.genesis import Genesis
from replication.schema.permits import probe_request
from replication.schema.records import AuditEventType
from replication.ui.text.policies import problems_by_nodes

SURVEY_SECONDS = 3.0
MIN_FREE_BYTES = 1 << 30
"""The free disk space in bytes below which a warning is reported.

A node stops when it cannot write. 1 GiB lasts a busy cluster for days.
"""

PROBE_TIMEOUT_SECONDS = 1.0

RECENT_ENTRIES = 1_000
"""The number of recent audit entries to search for coordinator changes."""


def doctor(
    options: ConnectionOptions,
    status_list_url: Annotated[
        list[str] | None,
        typer.Option(
            help="URL of a published status list to check. Can be repeated.",
            metavar="URL",
            envvar="ACP_STATUS_LIST_URL",
        ),
    ] = None,
) -> CommandResult:
    """Diagnose cluster problems and suggest fixes.

    The command tests whether permits, reviews, holds and governance changes are possible, and changes nothing. Each
    voter answers a probe permit and tries test proposals, and each status list must pass the check of a gate.

    It checks node connectivity, the quorum, audit log consistency, clocks, TLS certificates, quotas, and the key
    permissions and free disk space in --dir. If --dir belongs to an enforcement point, the command checks only the
    status lists, its calls.db and its TLS certificate. It exits with code 4 if it finds a problem.

    The command also lists the checks that each voter's policy runs. It warns if fewer voters than a commit quorum run
    a check, if the voters' policy files differ, or if a policy in --dir cannot be loaded.
    It reports edits that are not active, policies that raise errors, and too few automatic voters to survive a fault.
    It also says whether acp run can sandbox on this host, which does not affect the exit code.

    Examples:
        acp doctor --dir cluster
        acp doctor --status-list-url https://status.example.com/acp
    """
    config = options.client_config()
    sources: list[StatusListSource] = [WebSource(url) for url in status_list_url or ()]
    if options.directory is not None and (options.directory / "gate").is_dir():
        sources.append(DirectorySource(StatusListCache(options.directory / "gate")))
    seconds = min(SURVEY_SECONDS, options.timeout)
    if options.directory is not None and is_enforcer(config):  # This role may not read the cluster's state.
        note("Permits and this host's clock are not tested here. If calls fail, run acp doctor on a voter's host too.")
        findings = []
        online = config.endpoints
    else:
        observations = collect_observations(config, seconds)
        findings = [*diagnose(observations), *_check_permits(config, observations, options.timeout)]
        findings += _check_policies(options.directory or options.node_dir, observations.statuses)
        online = _online_endpoints(config, observations)
        if config.genesis is None:
            note("Without the genesis file, the status lists are not verified. Specify --dir or --node-dir.")
            findings += diagnose_reported_ages(observations.statuses)
        else:
            findings += diagnose_false_time(observations.statuses, observations.epoch or config.genesis.epoch)
    findings += [
        *check_enforcer(options.directory, online, options.timeout),
        *asyncio.run(_check_node_lists(config, online, options.timeout)),
        *asyncio.run(_check_status_lists(config.genesis, sources)),
        *_check_local_files(options.directory or options.node_dir),
    ]
    # Most hosts of a cluster never run an agent, so a host without a sandbox has no problem.
    failure = explain_failure()
    note(f"acp run cannot sandbox here. {failure}" if failure else "acp run can sandbox on this host.")
    findings.sort(key=lambda finding: finding.severity is not Severity.CRITICAL)
    if not findings:
        return CommandResult([], messages=f"No problems found. {len(online)} nodes responded.")
    rows = [(finding.severity, finding.subject, finding.message, finding.advice) for finding in findings]
    columns = ("severity", "subject", "problem", "fix")
    return CommandResult(findings, table("Findings", columns, rows), code=ExitCode.CONFLICT)


def _online_endpoints(config: ClientConfig, observed: Observations) -> tuple[Endpoint, ...]:
    addresses = {voter.id: voter.address for status in observed.statuses.values() for voter in status.voters}
    addresses |= {endpoint.voter_id: endpoint.address for endpoint in config.endpoints}
    return tuple(Endpoint(addresses[node], node) for node in observed.statuses if node in addresses)


def _check_policies(directory: Path | None, statuses: Mapping[str, ClusterStatus]) -> list[Finding]:
    """Compare the voters' policies, and check the policy files in `directory`."""
    running = {node: status.policy for node, status in statuses.items() if status.policy is not None}
    findings = list(check_stopped_policies(directory, statuses))
    for problem, nodes in problems_by_nodes(running).items():
        findings.append(Finding(Severity.WARNING, ", ".join(nodes), problem.message, problem.advice))
    if running:
        cluster = merge(statuses).status
        policies = {voter.id: running[voter.id] for voter in cluster.voters if voter.id in running}
        for line in describe_checks(policies):
            note(line)
        findings += diagnose_automation(policies, cluster.n, cluster.commit_quorum)
        findings += diagnose_policies(policies, cluster.n, cluster.commit_quorum)
    return findings


def _check_permits(config: ClientConfig, observed: Observations, seconds: float) -> list[Finding]:
    """Request a probe permit from each voter that is online, and wait up to `seconds` for the verdicts."""
    if not observed.statuses:
        return []
    cluster = merge(observed.statuses).status
    quorum = cluster.commit_quorum
    voters: Sequence[Voter | VoterInfo] = () if observed.membership is None else observed.membership.voters
    if (epoch := observed.epoch) is not None:  # Use what an enforcement point uses, and not what one node claims.
        quorum = epoch.quorum
        voters = epoch.voters
        seconds = min(seconds, verdict_seconds(epoch.rules))

    def probe(voter: Voter | VoterInfo) -> ProbeResult:
        now_ms = time.time_ns() // 1_000_000
        request = probe_request(observed.cluster_id or cluster.cluster_id, secrets.token_hex(16), now_ms)
        try:
            response = client.call(ProbePermitRequest(request.call_id, now_ms), node=voter.id)
        except ReplicationError as error:
            return ProbeResult(str(error))
        return replace(check_probe(request, response, voter.public_key), refusals=response.refusals)

    online = [voter for voter in voters if voter.id in observed.statuses]
    config = replace(config, endpoints=_online_endpoints(config, observed))  # With --node-dir, it has only one node.
    with Client(config, rounds=1, timeout_seconds=seconds) as client, ThreadPoolExecutor(len(online) or 1) as threads:
        probes = {voter.id: result for voter, result in zip(online, threads.map(probe, online), strict=True)}
    for line in describe_answers(probes):
        note(line)
    return [
        *diagnose_permits(probes, quorum),
        *diagnose_refusals({node: probe.refusals for node, probe in probes.items()}, quorum),
    ]


async def _check_status_lists(genesis: Genesis | None, sources: Sequence[StatusListSource]) -> list[Finding]:
    return list(filter(None, await asyncio.gather(*(_check_status_list(genesis, source) for source in sources))))


async def _check_status_list(genesis: Genesis | None, source: StatusListSource) -> Finding | None:
    """Check that a publisher serves a valid and fresh status list, and return a finding if it does not."""
    if genesis is None:
        raise UsageError("Verifying a published status list requires the genesis file. Specify --dir or --node-dir.")
    try:
        age, limit = await _pass_gate(genesis, source)
    except ReplicationError as error:
        return unusable_status_list(source.name, error, PUBLISHER_ADVICE)
    message = f"the status list is {age:.0f} s old; gates block all agents when it is older than {limit:g} s"
    if age > limit / 2:
        return Finding(Severity.WARNING, source.name, message, PUBLISHER_ADVICE)
    note(f"{source.name}: {message}.")
    return None


async def _check_node_lists(config: ClientConfig, nodes: tuple[Endpoint, ...], seconds: float) -> list[Finding]:
    """Report each node from which a gate gets no usable status list within `seconds`."""
    if (genesis := config.genesis) is None or not nodes:
        return []

    async def check(node: str) -> Finding | None:
        try:
            await asyncio.wait_for(_pass_gate(genesis, NodeSource(client, node)), seconds)
        except TimeoutError:
            return Finding(Severity.WARNING, node, f"the node sent no status list within {seconds:g} s", NODE_ADVICE)
        except ReplicationError as error:
            is_reported = isinstance(error, RemoteError) and is_enforcer(config)  # See `check_enforcer`.
            return None if is_reported else unusable_status_list(node, error, NODE_ADVICE)
        return None

    async with AsyncClient(replace(config, endpoints=nodes), rounds=1) as client:
        return list(filter(None, await asyncio.gather(*(check(node.voter_id) for node in nodes))))


async def _pass_gate(genesis: Genesis, source: StatusListSource) -> tuple[float, float]:
    """Download a complete status list as a new agent host would, and return its age and maximum age in seconds.

    Raises:
        ReplicationError: The source failed, or a gate would reject the status list.
    """
    sync = StatusListSync(genesis)
    if isinstance(source, DirectorySource):  # Its gates also remember the times of earlier lists.
        sync.clock.load(source.directory)
    try:
        report = await sync.pull(Progress(source))
    finally:
        await source.reset()
    sync.clock.require_fresh(report)
    return sync.clock.age_seconds(report), report.epoch.rules.max_status_list_age_ms / 1000


def collect_observations(config: ClientConfig, seconds: float) -> Observations:
    """Collect diagnostics from all nodes, and probe the ports of nodes that do not respond.

    `seconds` is the timeout of each request.
    """
    requested_ms = time.time_ns() // 1_000_000
    membership = summary = approvers = epoch = None
    changes_ms: list[int] = []
    with Client(config, rounds=1, timeout_seconds=seconds) as client:
        statuses = client.survey(timeout_seconds=seconds, up_to_date=True)
        if statuses:
            try:
                membership = client.voters()
                summary = client.summary()
                start = max(0, client.audit_head().audit_size - RECENT_ENTRIES)
                page = client.audit_entries(start, MAX_PAGE_SIZE, event_type=AuditEventType.COORDINATOR)
                changes_ms = [entry.time_ms for entry in page.items]
                approvers = client.approvers()
                epoch = None if config.genesis is None else client.epoch()
            except (RemoteError, VerificationError) as error:
                note(f"Cannot read the audit log: {error}")
        hashes = _fetch_hashes(client, statuses, seconds)
    addresses = {voter.id: voter.address for status in statuses.values() for voter in status.voters}
    responding_addresses = {addresses.get(node) for node in statuses}
    failures = {
        endpoint.voter_id: _probe(endpoint)
        for endpoint in config.endpoints
        if endpoint.voter_id not in statuses and endpoint.address not in responding_addresses
    }
    return Observations(
        statuses=statuses,
        requested_ms=requested_ms,
        failures=failures,
        membership=membership,
        summary=summary,
        cluster_id=None if config.genesis is None else config.genesis.cluster,
        client_certificate=CertificateState.of(config),
        view_changes_ms=changes_ms,
        hashes=hashes,
        approvers=approvers,
        rules=None if epoch is None else epoch.rules,
        epoch=epoch,
    )


def _fetch_hashes(client: Client, statuses: Mapping[str, ClusterStatus], seconds: float) -> dict[int, dict[str, str]]:
    """Fetch the audit entry hashes that are needed to compare the nodes' audit logs (`Observations.hashes`).

    Nodes are queried in parallel, each for at most `seconds` in total.
    """
    hashes: dict[int, dict[str, str]] = defaultdict(dict)

    def fetch(node: str, sizes: list[int]) -> None:
        deadline = time.monotonic() + seconds
        for size in sizes:
            hashes[size][node] = ""
            remaining = max(deadline - time.monotonic(), 0.001)
            try:
                page = client.audit_entries(size - 1, 1, node=node, timeout_seconds=remaining)
            except (RemoteError, ResponseError, UsageError):
                return
            hashes[size][node] = page.items[0].hash if page.items else ""
            if page.items and page.items[0].sequence >= size:  # The node has archived that entry.
                del hashes[size][node]

    with ThreadPoolExecutor(max_workers=len(statuses) or 1) as threads:
        lengths = prefixes_to_compare(statuses)
        list(threads.map(fetch, lengths.keys(), lengths.values()))
    return hashes


def _probe(endpoint: Endpoint) -> str:
    """Probe the port of an unresponsive node, and describe the likely cause of the failure.

    The probe sends a plaintext HTTP/2 connection preface and examines the reaction.
    """
    try:
        with socket.create_connection(split_address(endpoint.address), PROBE_TIMEOUT_SECONDS) as connection:
            connection.sendall(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\x00\x00\x00\x04\x00\x00\x00\x00\x00")
            connection.settimeout(PROBE_TIMEOUT_SECONDS)
            response = connection.recv(64)
    except ConnectionRefusedError:
        return f"no process is listening on {endpoint.address}"
    except TimeoutError:
        return f"{endpoint.address} accepts connections but does not respond; check whether the process is suspended"
    except OSError as error:
        return f"{endpoint.address}: {error.strerror or error}"
    if len(response) > 9 and response[3:4] == b"\x04":
        return f"{endpoint.address} serves HTTP/2 without TLS; either it is not a node or a proxy terminates TLS"
    return (
        f"{endpoint.address} rejects this client; check that the client's TLS certificate is valid and belongs to "
        "this cluster"
    )


def _check_local_files(directory: Path | None) -> Iterator[Finding]:
    """Check key permissions and free disk space in a node directory or a cluster directory."""
    if directory is None:
        return
    for key in sorted([*directory.rglob("*.key"), *directory.rglob("signing.pem")]):
        mode = stat.S_IMODE(key.stat().st_mode)
        if mode & 0o077:
            advice = f"Run 'chmod 600 {shell_quote(key)}', and consider replacing the key."
            yield Finding(
                Severity.CRITICAL, str(key), f"the private key is accessible to other users (mode {mode:04o})", advice
            )
    for data in sorted([*directory.glob("data"), *directory.glob("*/data")]):
        free = shutil.disk_usage(data).free
        if free < MIN_FREE_BYTES:
            advice = "Free up disk space. A node stops when it cannot write."
            yield Finding(Severity.WARNING, str(data), f"only {free // (1 << 20)} MiB of disk space is free", advice)
