"""`acp permits` and the lists of tool calls on a real cluster."""

from __future__ import annotations

import asyncio
import json
import signal
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from tests.support import acp_processes
from tests.support.enforcer.permits import approvers_decide, bank_cluster
from tests.support.real_cluster import Cluster, until

from replication._util.times import host_time_ms
from replication.api.client import AsyncClient
from replication.cli.common.main import ExitCode
from replication.errors import PermitDeniedError, PermitPendingError
from replication.ui.activity.calls import CallHistogram, count_calls

ALLOWED, REVIEWED, DENIED = 900, 2000, 9000

pytestmark = pytest.mark.cluster


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with bank_cluster(tmp_path_factory.mktemp("activity")) as bank:
        yield bank


def call(cluster: Cluster, agent: str, **amounts: int) -> None:
    """Call each named tool with its amount."""
    permits = cluster.permits()
    for tool, amount in amounts.items():
        with suppress(PermitDeniedError, PermitPendingError):
            permits.permit(agent, tool, {"amount": amount}, wait=False)


def calls(cluster: Cluster, *options: str) -> list[Any]:
    return list(cluster.acp("permits", "--json", *options).json["calls"])


def outcomes(cluster: Cluster, *options: str) -> list[tuple[str, str]]:
    return [(item["tool"], item["outcome"]) for item in calls(cluster, *options)]


def test_permits_outcome_denied_lists_denials_and_rejections_of_the_time_range(cluster: Cluster) -> None:
    since_ms = host_time_ms()
    call(cluster, "mixed", small=ALLOWED, huge=DENIED, refused=REVIEWED)
    approvers_decide(cluster, "mixed", "reject")
    call(cluster, "mixed/sub", waiting=REVIEWED)
    cluster.settle()
    cluster.acp("doctor")  # The verdict on its probe is not a denied call.
    denied = [("huge", "denied"), ("refused", "denied_in_review")]
    assert outcomes(cluster, "--outcome", "denied", "--since", "1h") == denied
    assert outcomes(cluster, "--agent", "mixed") == [("small", "allowed"), *denied, ("waiting", "review")]
    assert outcomes(cluster, "--outcome", "denied", "--until", "1h") == []
    brief = cluster.acp("permits", "--last", "2").out
    assert (brief.split()[:5], "prop-0002" in brief) == (["time", "outcome", "agent", "call", "reason"], True)
    assert "audit status" not in brief
    table = cluster.acp("permits", "--last", "2", "--wide")
    assert all(text in table.out for text in ("outcome", "prop-0001 denied by", "prop-0002 pending"))
    assert "increase --last" in table.err

    async def count() -> CallHistogram:
        async with AsyncClient.from_directory(cluster.directory) as client:
            return await count_calls(client, since_ms - 60_000, host_time_ms(), 10)

    counts = asyncio.run(count())
    assert (sum(counts.allowed), sum(counts.denied), sum(counts.reviewed)) == (1, 1, 2)


def test_permits_conversation_shows_arguments_findings_and_why_reviews_ended(cluster: Cluster) -> None:
    permits = cluster.permits()
    amounts = ALLOWED, DENIED, DENIED, REVIEWED, REVIEWED + 1
    for amount in amounts:
        with suppress(PermitDeniedError, PermitPendingError):
            permits.permit("clerk", "pay", {"amount": amount}, conversation="T-1", wait=False)
    permits.permit("clerk", "pay", {"amount": 1}, conversation="T-2")
    permits.withdraw(next(item for item in permits.pending("clerk") if item.arguments["amount"] == REVIEWED))
    cluster.decide("clerk")
    cluster.settle()
    options = "--agent", "clerk", "--conversation", "T-1"
    endings = ["allowed", "denied", "denied", "withdrawn", "agent_stopped"]
    shown = [(item["arguments"]["amount"], item["outcome"]) for item in calls(cluster, *options)]
    assert shown == list(zip(amounts, endings, strict=True))
    timeline = cluster.acp("permits", *options)
    assert "pay(amount=9000)\n  - rule: " in timeline.out
    assert "keep calls for 30 days" in timeline.err
    assert "Agent stopped" in cluster.acp("agents", "clerk").out  # This list uses no decision certificates.


@pytest.mark.parametrize(
    "options", ["--since soon", "--since 1h --until 2h", "--follow --until 1h", "--outvoted --outcome denied"]
)
def test_permits_with_invalid_or_ineffective_options_is_a_usage_error(cluster: Cluster, options: str) -> None:
    assert cluster.acp("permits", *options.split()).code == ExitCode.USAGE


def test_permits_last_with_node_that_missed_calls_shows_all_voters_of_each_call(cluster: Cluster) -> None:
    def voters() -> list[tuple[str, int]]:
        return [(item["tool"], len(item["verdicts"])) for item in calls(cluster, "--agent", "steady", "--last", "3")]

    permits = cluster.permits()

    def reaches_all_voters() -> bool:  # A permit does not wait for the connection to the last voter.
        permits.permit("steady", "seen", {"amount": ALLOWED})
        return voters()[-1] == ("seen", 4)

    until(reaches_all_voters, "all voters log a call")
    cluster.stop("node-1")
    call(cluster, "steady", first=ALLOWED, second=ALLOWED)
    assert "node-1" in cluster.acp("permits", "--json").json["problems"]
    cluster.start()
    until(lambda: voters() == [("seen", 4), ("first", 3), ("second", 3)], "each call has all of its verdicts")


def test_permits_follow_with_frozen_node_prints_recent_and_new_calls_once(cluster: Cluster, tmp_path: Path) -> None:
    def printed() -> list[tuple[str, str]]:
        lines = [line for line in log.read_text().splitlines(keepends=True) if line.endswith("}\n")]
        return [(item["tool"], item["outcome"]) for item in map(json.loads, lines)]

    call(cluster, "live", old=ALLOWED, recent=ALLOWED)
    log = tmp_path / "follow"
    options = "--dir", str(cluster.directory), "--agent", "live", "--last", "1", "--follow", "--json"
    process = acp_processes.start("permits", *options, log=log)
    try:
        until(printed, "the recent call is printed")
        cluster.signal("node-2", signal.SIGSTOP)
        call(cluster, "live", during=DENIED)
        until(lambda: len(printed()) > 1 and "node-2:" in log.read_text(), "the call and the failure are printed")
        assert outcomes(cluster, "--agent", "live", "--last", "1") == [("during", "denied")]
        cluster.signal("node-2", signal.SIGCONT)
        call(cluster, "live", after=ALLOWED)
        until(lambda: len(printed()) > 2, "the last call is printed")
    finally:
        cluster.signal("node-2", signal.SIGCONT)
        process.terminate()
        process.wait(30)
    assert printed() == [("recent", "allowed"), ("during", "denied"), ("after", "allowed")]
    assert "Traceback" not in log.read_text()


def test_permits_with_log_arguments_off_stores_none_and_says_so(tmp_path: Path) -> None:
    with bank_cluster(tmp_path, nodes=1, log_arguments=False) as single:
        single.permits().permit("clerk", "pay", {"amount": 1, "to": "private-1"}, conversation="private-2")
        listing = single.acp("permits")
        assert ("pay(…)" in listing.out, "permits.log_arguments" in listing.err) == (True, True), listing
        stored = b"".join(file.read_bytes() for file in single.node_dir("node-1").glob("data/verdicts.db*"))
        assert (b"clerk" in stored, b"private-" in stored) == (True, False)
