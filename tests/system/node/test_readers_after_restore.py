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

from agent_consensus.errors import PermitPendingError, PermitUnavailableError
from agent_consensus.pending import PendingCall
from replication._util.files import write_private
from replication.api.client import Client, ClientConfig
from replication.errors import NotFoundError
from replication.node.setup.directory import NodeDirectory
from replication.node.storage.archives import archive_name, list_archives
from replication.protocol.schema.audit_chain import AuditEventType
from replication.ui.html import moment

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
    output = "--output", cluster.root / f"after-{len(backup)}.backup"
    options = "--node-dir", cluster.root / "node-1", "--gate", cluster.root / "sidecar/gate"
    cluster.run("node", "restore", *backup, *options, "--passphrase-file", cluster.root / "passphrase", *output)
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
    rows = [f"{entry.sequence}  {moment(entry.time_ms)}  tally" for entry in tallies]
    wait_for(lambda: all(row in team.cluster.log("tail") for row in rows), "the followed entries")


@pytest.mark.slow
def test_readers_continue_after_restores_that_lose_a_longer_and_a_shorter_history(team: Team, tmp_path: Path) -> None:
    cluster = team.cluster
    node = tmp_path / "node-1"
    notified = tmp_path / "notifier/notify.state"
    passphrase = "--passphrase-file", tmp_path / "passphrase"
    config = ClientConfig.from_directory(cluster.client("admin", "operator"))
    config = replace(config, sockets={"node-1": NodeDirectory(node).socket})
    with Client(config) as client, served_console(config, "node-1") as console, ThreadPoolExecutor() as pool:
        cluster.run("node", "backup", tmp_path / "backup", "--node-dir", node, *passphrase)
        saved = client.audit_head().audit_size

        # The history that the disk takes with it.
        for number in range(6):
            client.vote(client.propose("escalate", f"lost-{number}").id, "reject", "no")
        voted, shown = (client.propose("terminate", name) for name in ("voted", "shown"))
        operator = console.visitor()
        form = {"key": operator.key(f"/proposals/{shown.id}"), "vote": "approve", "reason": "checked"}
        assert operator.request(f"/proposals/{voted.id}", form | {"vote": "reject"}).status == 303
        approved, _ = order(team, 601), order(team, 602)
        wait_for(lambda: team.phone.approve(approved.proposal_id), "the call's page")
        waiting = pool.submit(team.permits.permit, AGENT, "order", {"total": 603}, conversation="603", wait=SECONDS)
        wait_for(lambda: [call for call in team.permits.pending(AGENT, "603") if call.proposal_id], "the waiting call")
        team.permits.pending(AGENT, "601", wait=SECONDS)
        wait_for(lambda: notified.exists() and f'"{shown.id}"' in notified.read_text(), "the notification")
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
        newest = [client.propose("terminate", f"new-{number}") for number in range(4)][-1]
        assert {client.get_proposal(lost.id).target[:4] for lost in (voted, shown)} == {"new-"}
        assert operator.request(f"/proposals/{shown.id}", form).status == 403
        assert operator.request("/", form | {"calls": shown.id}).status == 403
        with pytest.raises(NotFoundError):
            client.vote(shown.id, "approve", "checked", digest=shown.digest)
        assert client.get_proposal(shown.id).votes == ()
        form["key"] = operator.key(f"/proposals/{voted.id}")
        assert operator.request(f"/proposals/{voted.id}", form).status == 303
        wait_for(lambda: client.get_proposal(voted.id).status == "executed", "the executor")
        wait_for(lambda: "Ended by a restore" in str(team.chat.received), "the end of the lost proposals")
        wait_for(lambda: f'"{shown.id}.' in notified.read_text(), "the notification about a reused ID")
        client.vote(client.propose("escalate", "after-restore").id, "approve", "checked")
        wait_for(lambda: "Approved: escalate after-restore" in str(team.chat.received), "the approval")

        # An old database that loses fewer entries than its repair adds, beside newer archives and verdicts.
        saved = client.audit_head().audit_size
        cluster.stop("node-1")
        shutil.copy(NodeDirectory(node).ledger, tmp_path / "snapshot")
        cluster.start_node("node-1")
        wait_for(lambda: client.audit_entries(saved, event_type=AuditEventType.VERDICTS).items, "the verdicts' root")
        client.vote(newest.id, "reject", "no")
        order(team, 604)
        wait_for_readers(team, client, saved)
        cluster.stop("node-1")
        (tmp_path / "snapshot").replace(NodeDirectory(node).ledger)
        kept, lost = (node / "archives" / archive_name("node-1", *span) for span in ((0, 3), (4, 9999)))
        kept.touch()
        lost.touch()
        restore(team)
        assert [archive.path for archive in list_archives(kept.parent)] == [kept]
        assert len(list(kept.parent.glob(f"{lost.name}.lost-*"))) == 1
        wait_for(lambda: client.audit_entries(saved, event_type=AuditEventType.VERDICTS).items, "the root again")
        cluster.run("permits", "--dir", tmp_path / "operator")
        call = order(team, 604)
        assert is_new(call)
        subject = f"{call.proposal_id}.{client.epoch().repaired}"
        wait_for(lambda: subject in notified.read_text(), "the notification")
        wait_for(lambda: team.phone.approve(call.proposal_id), "the call's page")
        team.permits.permit(AGENT, "order", {"total": 604}, conversation="604")
        wait_for_readers(team, client, saved)
