"""The notifier's watch on four real voters that restart, stop, stall or lie."""

from __future__ import annotations

import asyncio
import random
import subprocess
import sys
from collections.abc import AsyncIterator
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

import pytest
from msgspec import Struct, structs
from tests.e2e.conftest import MakeCluster
from tests.support.enforcer.permits import bank_cluster, make_logged_calls
from tests.support.real_cluster import Cluster, until

from replication.api import convert
from replication.api.client import ClientConfig, transport
from replication.api.messages.cluster import ClusterStatus, Membership, OverdueClient
from replication.errors import RemoteError
from replication.policy.settings import PolicySettings
from replication.ui.notify.watch import Watch

pytestmark = pytest.mark.cluster


def examine(cluster: Cluster, watch: Watch, times: int = 1) -> set[tuple[str, str]]:
    """Examine the cluster, and return the subject and the kind of each warning that was open meanwhile."""
    seen = set[tuple[str, str]]()
    for _ in range(times):
        asyncio.run(watch._examine(ClientConfig.from_directory(cluster.directory, "viewer")))
        seen |= watch.warnings.keys()
    return seen


@pytest.mark.slow
def test_watch_ignores_a_restart_and_reports_a_stopped_node_and_an_outage(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(approving=True)
    watch = Watch(ClientConfig.from_directory(cluster.directory, "viewer"))
    coordinator = cluster.coordinator()
    cluster.stop(coordinator)
    assert not examine(cluster, watch, 2)
    cluster.start()
    cluster.decide("agent-7")
    assert not examine(cluster, watch, 6)

    def compared_heights() -> list[int]:
        """Return each node's own height, because it learns the other heights later, from heartbeats."""
        assert not examine(cluster, watch)
        return [voter.height for node in cluster.ids for voter in watch._earlier[node].voters if voter.id == node]

    before = max(compared_heights())
    cluster.decide("agent-8")
    until(lambda: min(compared_heights()) > before, "a block ends the wait for commits")

    cluster.stop("node-4")
    assert examine(cluster, watch, 5) == {("node-4", "unreachable"), ("cluster", "last-fault")}
    cluster.stop("node-3")
    assert ("outage", "outage") in examine(cluster, watch, 3)
    assert "troubleshooting.md" in watch.warnings["outage", "outage"].advice
    cluster.start()
    until(lambda: not examine(cluster, watch), "all warnings end")


@pytest.mark.slow
def test_watch_with_a_manual_voter_warns_only_once_agents_make_tool_calls(tmp_path: Path) -> None:
    with bank_cluster(tmp_path, policies={"node-4": PolicySettings()}) as cluster:
        watch = Watch(ClientConfig.from_directory(cluster.directory, "viewer"))
        assert not examine(cluster, watch, 5)
        doctor = cluster.acp("doctor")
        assert (doctor.code, "can decide automatically" in doctor.out) == (0, True)
        make_logged_calls(cluster, "clerk", "look")
        assert ("cluster", "few-automatic-voters") in examine(cluster, watch, 5)


STALLED_NODE = """
import sys
from replication.cli.common.main import main
from replication.protocol.ordering.coordinator import BlockBuilder
BlockBuilder.collect = lambda *_: None
BlockBuilder.collect_due_ms = None
main(["node", "run", "--node-dir", sys.argv[1]])
"""
"""A node that signs and responds as usual, but never proposes a block."""


@pytest.mark.slow
def test_watch_with_reachable_quorum_that_commits_nothing_reports_an_outage(make_cluster: MakeCluster) -> None:
    cluster = make_cluster(start=False)
    watch = Watch(ClientConfig.from_directory(cluster.directory, "viewer"))
    with ExitStack() as stack:
        for node in cluster.ids:
            process = stack.enter_context(
                subprocess.Popen([sys.executable, "-c", STALLED_NODE, cluster.node_dir(node)])
            )
            stack.callback(process.kill)
        cluster.wait_until_ready()
        client = stack.enter_context(cluster.client())

        def is_reported() -> bool:
            with suppress(RemoteError):
                client.propose("quarantine", "agent-7", node="node-4", timeout_seconds=1)
            return ("outage", "outage") in examine(cluster, watch) and watch.warnings[
                "outage", "outage"
            ].kind == "no-commits"

        until(is_reported, "the outage is reported")


def distort(value: Any, chance: random.Random) -> Any:
    """Return a response in which some fields have other values that the client accepts."""
    if isinstance(value, Struct):
        for name in value.__struct_fields__:
            with suppress(convert.FieldError, ValueError, TypeError):
                changed = structs.replace(value, **{name: distort(getattr(value, name), chance)})
                convert.checked(changed)
                value = changed
        return value
    if isinstance(value, tuple):
        return tuple(distort(item, chance) for item in value * chance.choice([0, 1, 1, 2]))
    choices: dict[type, list[Any]] = {
        bool: [True, False],
        int: [0, 1, 2**53 - 1],
        str: ["", "node-2", "node-3", "outage", "this client", f"text-{chance.random()}"],
    }
    return chance.choice(choices.get(type(value), [value])) if chance.random() < 0.3 else value


@pytest.mark.slow
def test_watch_with_lying_node_blames_no_other_voter_and_hides_nothing(
    make_cluster: MakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The Byzantine voter is node-1, which a client asks first."""
    cluster = make_cluster(start=False)
    (cluster.node_dir("node-2") / "archives").touch()
    cluster.start()
    watch = Watch(ClientConfig.from_directory(cluster.directory, "viewer"))
    truth = ("node-2", "archives-unusable")
    until(lambda: truth in examine(cluster, watch), "the true warning appears")
    send = transport._EndpointChannel.send
    chance = random.Random(0)

    def slander(response: Any) -> Any:
        if isinstance(response, Membership):
            return structs.replace(response, voters=tuple(structs.replace(v, faulty=True) for v in response.voters))
        if isinstance(response, ClusterStatus):
            clients = (OverdueClient("invented", 1),)
            return structs.replace(response, epoch=99, n=99, commit_quorum=67, overdue_clients=clients)
        return response

    def impersonate(response: Any) -> Any:
        if isinstance(response, ClusterStatus):
            return structs.replace(response, node_id="node-2", volume_shortfall_bytes=1)
        return response

    for faulty, lie, times in (
        ("node-4", impersonate, 1),
        ("node-1", slander, 1),
        ("node-1", lambda item: distort(item, chance), 20),
    ):

        async def lying(self: Any, *arguments: Any, faulty: str = faulty, lie: Any = lie) -> AsyncIterator[Any]:
            async for response in send(self, *arguments):
                yield lie(response) if self.endpoint.voter_id == faulty else response

        monkeypatch.setattr(transport._EndpointChannel, "send", lying)
        monkeypatch.setattr("replication.ui.notify.watch._examinations", lambda _: 1)  # Every lie counts at once.
        for _ in range(times):
            assert {key for key in examine(cluster, watch) if key[0] not in (faulty, "cluster")} == {truth}
