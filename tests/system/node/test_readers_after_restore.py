"""The services around the only voter keep running through its restore, which shortens the log and reuses IDs."""

from __future__ import annotations

import json
import shutil
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from dataclasses import replace
from pathlib import Path

import pytest
from tests.support.admin.issuer import SECONDS, IssuedCluster, wait_for
from tests.support.ui.served_console import served_console
from tests.support.ui.webhooks import webhook
from tests.system.node.test_growth import AGENT, RULES, Team

from agent_consensus import PermitPendingError, PermitUnavailableError
from agent_consensus.pending import PendingCall
from replication._util.files import write_private
from replication._util.times import moment
from replication.api.client import Client, ClientConfig
from replication.errors import NotFoundError
from replication.node.setup.directory import NodeDirectory

pytestmark = pytest.mark.cluster


@pytest.fixture
def team(tmp_path: Path) -> Iterator[Team]:
    (tmp_path / "rules.toml").write_text(RULES)
    write_private(tmp_path / "passphrase", b"a made-up passphrase")
    with webhook() as chat, closing(IssuedCluster(tmp_path)) as cluster:
        team = Team(chat)
        team.found(cluster, "--rules", tmp_path / "rules.toml", executors=["fence-1"])
        team.enroll()
        reader = "--dir", cluster.client("viewer", "reader")
        cluster.start("stream", "audit", "stream", "--follow", "--output", tmp_path / "events", *reader)
        cluster.start("tail", "audit", "log", "--follow", *reader)
        cluster.start("executor", "service", "execute", "--node-dir", tmp_path / "fence-1", "--command", "true")
        yield team


def order(team: Team, total: int) -> PendingCall:
    """Make or repeat a call that needs review, and return it. The sidecar may need a moment after an outage."""

    def attempt() -> PendingCall | None:
        try:
            team.permits.permit(AGENT, "order", {"total": total}, conversation=str(total), wait=False)
        except PermitPendingError as error:
            return error.call
        except PermitUnavailableError:
            return None
        raise AssertionError("the call needed no new approval")

    return wait_for(attempt, f"a review of the order for {total}")


def listed(team: Team, conversation: str) -> list[PendingCall]:
    with suppress(PermitUnavailableError):
        return team.permits.pending(AGENT, conversation)
    return []


def restore(team: Team, *backup: Path) -> None:
    cluster = team.cluster
    options = "--node-dir", cluster.root / "node-1", "--gate", cluster.root / "sidecar"
    cluster.run("node", "restore", *backup, *options, "--passphrase-file", cluster.root / "passphrase", "--yes")
    cluster.start_node("node-1")
    cluster.wait_until_ready("node-1")


def wait_for_readers(team: Team, client: Client, first: int) -> None:
    """Wait until both followers of the audit log have shown every decision from the sequence number `first` on."""
    tallies = client.audit_entries(first, 500, event_type="tally").items
    assert tallies

    def has_streamed() -> bool:
        events = (json.loads(line) for line in (team.cluster.root / "events").read_text().split("\n")[:-1])
        streamed = {(event["metadata"].get("sequence"), event["time"]) for event in events}
        return streamed >= {(entry.sequence, entry.time_ms) for entry in tallies}

    wait_for(has_streamed, "the streamed decisions")
    rows = [f"{entry.sequence}  {moment(entry.time_ms, '%m-%d %H:%M:%S UTC')}  tally" for entry in tallies]
    wait_for(lambda: all(row in team.cluster.log("tail") for row in rows), "the followed entries")


def test_readers_continue_after_restores_that_lose_a_longer_and_a_shorter_history(team: Team, tmp_path: Path) -> None:
    cluster = team.cluster
    node = tmp_path / "node-1"
    config = ClientConfig.from_directory(cluster.client("admin", "operator"))
    config = replace(config, sockets={"node-1": NodeDirectory(node).socket})
    with Client(config) as client, served_console(config, "node-1") as console, ThreadPoolExecutor() as pool:
        cluster.run(
            "node", "backup", tmp_path / "backup", "--node-dir", node, "--passphrase-file", tmp_path / "passphrase"
        )
        saved = client.audit_head().audit_size

        # The history that the disk takes with it.
        for number in range(6):
            client.vote(client.propose("escalate", f"lost-{number}").id, "reject", "no")
        voted, shown = (client.propose("terminate", name) for name in ("voted", "shown"))
        operator = console.visitor()
        form = {"key": operator.key(f"/proposals/{shown.id}"), "vote": "approve", "reason": "checked"}
        assert operator.request(f"/proposals/{voted.id}", form | {"vote": "reject"}).status == 303
        approved, pending = order(team, 601), order(team, 602)
        wait_for(lambda: team.phone.approve(approved.proposal_id), "the call's page")
        waiting = pool.submit(team.permits.permit, AGENT, "order", {"total": 603}, conversation="603", wait=SECONDS)
        wait_for(lambda: [call for call in team.permits.pending(AGENT, "603") if call.proposal_id], "the waiting call")
        team.permits.pending(AGENT, "601", wait=SECONDS)
        joining = cluster.join("node", "node-2")["proposal_id"]
        wait_for(lambda: joining in str(team.chat.received), "the notifications")
        wait_for_readers(team, client, saved)
        cluster.stop("node-1")
        shutil.rmtree(node)
        restore(team, tmp_path / "backup")
        wait_for_readers(team, client, saved)

        # The sidecar forgets the lost IDs, and each call needs a new approval.
        def is_new(call: PendingCall) -> bool:
            evidence = client.get_proposal(call.proposal_id).evidence or {}
            return evidence["arguments"] == call.arguments and not evidence.get("previous")

        [resumed] = wait_for(lambda: [call for call in listed(team, "603") if call.proposal_id], "the waiting call")
        assert [call.proposal_id for name in ("601", "602") for call in listed(team, name)] == ["", ""]
        calls = [resumed, order(team, 601), order(team, 602)]
        assert all(map(is_new, calls))
        wait_for(lambda: team.phone.approve(resumed.proposal_id), "the call's page")
        waiting.result()

        # Other proposals take the lost IDs. No earlier form, prompt or vote applies to them.
        while (newest := client.propose("terminate", f"new-{client.summary().total_proposals}")).id < joining:
            pass
        reused = client.get_proposal(shown.id)
        assert reused.target.startswith("new-")
        assert operator.request(f"/proposals/{shown.id}", form).status == 403
        assert operator.request("/", form | {"calls": shown.id}).status == 403
        with pytest.raises(NotFoundError):
            client.vote(shown.id, "approve", "checked", digest=shown.digest)
        assert client.get_proposal(shown.id).votes == ()
        form["key"] = operator.key(f"/proposals/{voted.id}")
        assert operator.request(f"/proposals/{voted.id}", form).status == 303
        wait_for(lambda: client.get_proposal(voted.id).status == "executed", "the executor")
        wait_for(lambda: f"clock repair: {pending.proposal_id}" in str(team.chat.received), "the end of a lost call")
        wait_for(lambda: newest.target in str(team.chat.received), "the notification about a reused ID")
        joined = cluster.json(
            "join", cluster.tokens["node-2"], "--dir", tmp_path / "node-2", *cluster.node_options("node-2")
        )
        assert client.get_proposal(joined["proposal_id"]).target == "node-2"

        # A snapshot that loses fewer entries than its repair adds.
        cluster.stop("node-1")
        shutil.copytree(node / "data", tmp_path / "snapshot")
        cluster.start_node("node-1")
        saved = client.audit_head().audit_size
        client.vote(newest.id, "reject", "no")
        order(team, 604)
        wait_for_readers(team, client, saved)
        cluster.stop("node-1")
        shutil.rmtree(node / "data")
        (tmp_path / "snapshot").rename(node / "data")
        restore(team)
        team.chat.received.clear()
        call = order(team, 604)
        assert is_new(call)
        wait_for(lambda: f"/proposals/{call.proposal_id}" in str(team.chat.received), "the notification")
        wait_for(lambda: team.phone.approve(call.proposal_id), "the call's page")
        team.permits.permit(AGENT, "order", {"total": 604}, conversation="604")
        wait_for_readers(team, client, saved)
