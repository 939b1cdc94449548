"""A cluster with a small audit log that serves limited and reviewed calls through ten checkpoints, with no operator.

The history is checked from the JSON of the archives, without any of the product's code for limits.
"""

from __future__ import annotations

import gzip
import json
import random
import time
from collections import Counter
from collections.abc import Iterable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from threading import Event
from typing import Any, NamedTuple

import pytest
from tests.e2e.conftest import MakeCluster
from tests.support.protocol.checkpoints import ARCHIVING_RULES, archives_in
from tests.support.real_cluster import APPROVE_ALL, Cluster, until

from agent_consensus.errors import PermitDeniedError, PermitPendingError, PermitUnavailableError
from replication.cli.common.main import ExitCode
from replication.errors import RemoteError
from replication.policy.settings import PolicyKind, PolicySettings

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]

CORRECT = ("node-1", "node-2", "node-3")
WINDOW_SECONDS = 3
FIRST_MAX = 1500
LATER_MAX = 1200

POLICY = """
[tools.refund]
content = ["amount", "note"]
review = "args.amount == 100"
limit = {{ sum = "args.amount", max = {max}, window = "{window}s" }}

[[proposal]]
when = "true"
vote = "approve"
reason = "test"
"""


class Run(NamedTuple):
    """A permit that an agent received."""

    request: str
    amount: int
    asked: float
    received: float


def make_calls(cluster: Cluster, agent: str, stop: Event, *, is_reviewed: bool) -> list[Run]:
    """Make calls until `stop` is set. Any refusal other than that of the limit fails the test."""
    rng = random.Random(agent)
    permits = cluster.permits()
    runs: list[Run] = []
    while not stop.is_set():
        amount = 100 if is_reviewed else rng.choice([1] * 30 + [500])
        arguments = {"amount": amount, "note": "refund " * 4000 * is_reviewed}  # Long notes fill the log sooner.
        asked = time.time()
        with suppress(PermitDeniedError):
            while not stop.is_set():
                try:
                    permit = permits.permit(agent, "refund", arguments, idempotency_key=str(asked), wait=False)
                except PermitPendingError as pending:
                    approve(cluster, pending.proposal_id)
                except PermitUnavailableError as error:
                    # While a voter is down, the others can disagree on whether a nearly full limit has room.
                    if not any(reason.startswith("limit: ") for reason in error.reasons.values()):
                        raise
                    break
                else:
                    proof, *_ = json.loads(permit.text)["verdicts"].values()
                    runs.append(Run(proof["verdict"]["request"], amount, asked, time.time()))
                    break
    return runs


def approve(cluster: Cluster, proposal_id: str) -> None:
    """Stand in for the approvers of two voters. The voter that signs everything completes the quorum."""
    approvals = 0
    with cluster.client() as client:
        for node in CORRECT:
            # A node may not have the proposal yet, or may have found the limit full and rejected the call.
            with suppress(RemoteError):
                client.vote(proposal_id, "approve", "checked", node=node)
                approvals += 1
            if approvals == 2:
                return


def read_entries(files: Iterable[Path]) -> list[dict[str, Any]]:
    """Return the audit entries of archives and exports, which must agree and have no gap."""
    entries: dict[int, dict[str, Any]] = {}
    for file in files:
        for line in (gzip.decompress(file.read_bytes()) if file.suffix == ".gz" else file.read_bytes()).splitlines():
            for entry in found if isinstance(found := json.loads(line).get("entries"), list) else ():
                assert entries.setdefault(entry["sequence"], entry) == entry
    assert sorted(entries) == list(range(len(entries)))
    return [entries[sequence] for sequence in sorted(entries)]


def counted_calls(entries: list[dict[str, Any]]) -> list[tuple[str, int, float]]:
    """Return the request digest, the amount and the block time of each charged or approved call."""
    calls = []
    proposals = {entry["proposal_id"]: entry["data"]["item"] for entry in entries if entry["event_type"] == "propose"}
    for entry in entries:
        data = entry["data"]
        if entry["event_type"] == "charge":
            calls.append((data["request"], int(data["charges"][0]["amount"]), entry["timestamp"]))
        elif data.get("decision") == "approved" and "call" in (proposal := proposals[entry["proposal_id"]]):
            calls.append((proposal["request_id"], 100, entry["timestamp"]))
    return calls


def fullest_window(calls: list[tuple[str, int, float]]) -> int:
    fullest = total = start = 0
    for _, amount, seconds in calls:
        total += amount
        while calls[start][2] <= seconds - WINDOW_SECONDS + 0.001:
            total -= calls[start][1]
            start += 1
        fullest = max(fullest, total)
    return fullest


def test_unattended_cluster_through_ten_checkpoints_keeps_its_limit_and_its_history(
    make_cluster: MakeCluster, tmp_path: Path
) -> None:
    def policy(name: str, text: str) -> PolicySettings:
        (tmp_path / name).write_text(text)
        return PolicySettings(PolicyKind.FILE, str(tmp_path / name))

    def wait_for_checkpoints(count: int) -> None:
        until(
            lambda: len(archives_in(cluster, "node-1")) >= count or any(agent.done() for agent in agents),
            f"{count} checkpoints",
            300,
        )

    cluster = make_cluster(
        rules=replace(ARCHIVING_RULES, audit_log_mib=40, approved_permit_ttl_ms=5000),
        policy=policy("policy.toml", POLICY.format(max=FIRST_MAX, window=WINDOW_SECONDS)),
        policies={"node-4": replace(policy("lax.toml", APPROVE_ALL), vote_on_governance=True)},
    )
    cluster.start_gate()
    quarantine = cluster.decide("suspect")
    cluster.decide("suspect", "release")
    stop = Event()
    with ThreadPoolExecutor() as pool:
        agents = [pool.submit(make_calls, cluster, f"agent-{n}", stop, is_reviewed=not n) for n in range(4)]
        try:
            wait_for_checkpoints(2)
            cluster.kill("node-3")
            wait_for_checkpoints(4)
            cluster.start_node("node-3")
            wait_for_checkpoints(6)
            (tmp_path / "policy.toml").write_text(POLICY.format(max=LATER_MAX, window=WINDOW_SECONDS))
            for node in CORRECT:
                reload = cluster.acp("policy", "reload", "--policy", str(tmp_path / "policy.toml"), "--node", node)
                assert reload.code == ExitCode.OK, reload
            changed = time.time()
            wait_for_checkpoints(10)
            until(lambda: time.time() > changed + 15, "several windows have passed under the new limit")
        finally:
            stop.set()
        runs = [run for agent in agents for run in agent.result()]

    cluster.settle()
    rest = tmp_path / "rest.jsonl"
    until(lambda: cluster.acp("audit", "export", "-o", str(rest)).code == ExitCode.OK, "no checkpoint interrupts it")
    files = [*(archive.path for archive in archives_in(cluster)), rest]
    assert cluster.acp("verify", *map(str, files), "--json").json["checkpoint"] == 0
    calls = counted_calls(read_entries(files))
    assert max(Counter(request for request, _, _ in calls).values()) == 1
    assert len({run.request for run in runs}) == len(runs)
    logged = {request: (amount, seconds) for request, amount, seconds in calls}
    assert all(logged[run.request][0] == run.amount for run in runs)
    assert all(run.asked - 1 <= logged[run.request][1] <= run.received + 1 for run in runs)
    assert sum(run.amount == 100 for run in runs) >= 10
    assert LATER_MAX < fullest_window(calls) <= FIRST_MAX
    assert LATER_MAX - 500 < fullest_window([call for call in calls if call[2] > changed + 5]) <= LATER_MAX

    certificate = str(tmp_path / "certificate.json")
    assert cluster.acp("proposal", "certificate", quarantine.id, "-o", certificate).code == ExitCode.OK
    assert cluster.acp("verify", certificate, "--json").json["authorizes"]
