"""The intake's HTTP server, dispatcher and queue file, against a scripted cluster that can fail in every way."""

from __future__ import annotations

import base64
import dataclasses
import gzip
import socket
import sqlite3
import ssl
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import closing, contextmanager
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace
from tests.support.admin.intake import TOKENS, ended, falco_event, firing, group, open_proposal, post, write_config
from tests.support.real_cluster import until
from tests.support.served_http import ServedHttp

from replication._util.errors import ConfigError
from replication._util.files import write_private
from replication._util.http import serve_http
from replication._util.tasks import run_together
from replication._util.times import host_time_ms
from replication.admin.errors import IntakeQueueError
from replication.admin.intake import backlog, dispatcher, service, webhooks
from replication.admin.intake.alerts import MAX_BODY_BYTES
from replication.admin.intake.metrics import IntakeMetrics
from replication.admin.intake.queue_file import QueueFile
from replication.admin.intake.settings import SenderTokens, load_settings
from replication.api.messages.voting import ProposalInfo, ProposalPage
from replication.errors import InvalidArgumentError, NotFoundError, ResourceExhaustedError, UnavailableError
from replication.protocol.crypto import pki


class ScriptedCluster:
    """A client whose `script` turns each new open proposal into the answer, or raises an error."""

    def __init__(self) -> None:
        self.script: Callable[[ProposalInfo], ProposalInfo] = ended
        self.calls: list[tuple[str, str | None]] = []
        self.proposals: dict[str, ProposalInfo] = {}
        self.reads = 0

    def epoch_chain(self) -> Any:
        rules = SimpleNamespace(max_clock_skew_ms=5000, max_active_proposals=2000)
        return SimpleNamespace(latest=SimpleNamespace(ids=("node-1", "node-2"), max_faulty=1, rules=rules))

    async def propose(self, action: str, target: str, _evidence: Any, *, node: str | None, **_: Any) -> ProposalInfo:
        self.calls.append((target, node))
        proposal = self.script(open_proposal(len(self.calls), action, target, proposer_id=node or "node-1"))
        self.proposals[proposal.id] = proposal
        return proposal

    async def get_proposal(self, proposal_id: str) -> ProposalInfo:
        if proposal_id not in self.proposals:
            raise NotFoundError("lost", reason="UNKNOWN_PROPOSAL")
        return self.proposals[proposal_id]

    async def list_proposals(self, _status: str, **_: Any) -> AsyncIterator[ProposalInfo]:
        for proposal in [item for item in self.proposals.values() if not item.decided]:
            yield proposal

    async def read(self, request: Any) -> ProposalPage:
        self.reads += 1
        return ProposalPage(tuple(self.proposals.values())[request.after :][: request.page_size], 0, verified=True)

    async def pages(self, _request: Any) -> AsyncIterator[ProposalPage]:
        yield ProposalPage((), 0, verified=True)


def raising(error: Exception) -> Callable[[ProposalInfo], ProposalInfo]:
    def script(_proposal: ProposalInfo) -> ProposalInfo:
        raise error

    return script


@contextmanager
def running(directory: Path) -> Iterator[Any]:
    settings = load_settings(write_config(directory))
    tokens, cluster = SenderTokens(settings.sources), ScriptedCluster()
    with closing(QueueFile(settings.state)) as file:
        queue = backlog.ReportBacklog(file.read())
        metrics = IntakeMetrics(settings.sources, queue)
        sender = dispatcher.ReportDispatcher(cluster, queue, file, metrics, tokens.salt, len(settings.sources))
        application = webhooks.WebhookApplication(settings.sources, tokens, sender, metrics)
        with ServedHttp(lambda listener: run_together([sender.run(), serve_http(application, listener)])) as server:
            yield SimpleNamespace(
                port=server.port, server=server, cluster=cluster, queue=queue, file=file, alerts=metrics.alerts,
                dispatcher=sender, application=application,
            )  # fmt: skip


@pytest.fixture
def intake(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    monkeypatch.setattr(dispatcher, "PAUSE_SECONDS", 0.02)
    with running(tmp_path) as parts:
        yield parts


def begin(intake: Any, length: int, token: str = TOKENS["scanner"], body: bytes = b"") -> socket.socket:
    """Start a request whose body never ends."""
    connection = intake.server.connect()
    head = f"POST /scanner HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer {token}\r\nContent-Length: {length}\r\n\r\n"
    connection.sendall(head.encode() + body)
    return connection


def status_of(connection: socket.socket) -> int:
    with connection:
        return int(connection.recv(4096).split()[1])


def test_webhook_without_its_sources_token_is_refused_before_the_body(intake: Any, caplog: Any) -> None:
    for token in ("", "wrong", TOKENS["falco"]):
        assert status_of(begin(intake, 100, token)) == 401
    assert post(intake.port, TOKENS["falco"], {}, {"Authorization": "Basic \xe9"})["status"] == 401
    assert not intake.cluster.calls
    assert TOKENS["falco"] not in caplog.text


def test_webhook_with_basic_password_gzip_and_put_is_accepted(intake: Any) -> None:
    basic = {"Authorization": "Basic " + base64.b64encode(f"falco:{TOKENS['falco']}".encode()).decode()}
    assert post(intake.port, "falco", falco_event("a"), basic)["proposals"] == ["prop-0001"]
    zipped = gzip.compress(b'{"agent": "b"}')
    assert post(intake.port, "scanner", zipped, {"Content-Encoding": "gzip"}, "PUT")["proposals"] == ["prop-0002"]


def test_webhook_unusable_request_gets_4xx_with_its_cause(intake: Any) -> None:
    zipped = {"Content-Encoding": "gzip"}
    for status, cause, answer in (
        (405, "POST", post(intake.port, "scanner", b"", method="GET")),
        (400, "json_output", post(intake.port, "falco", b"12:00:00: Critical A shell was started")),
        (400, '"alerts"', post(intake.port, "alertmanager", falco_event("a"))),
        (400, "gzip", post(intake.port, "scanner", b"{}", zipped)),
        (415, "gzip", post(intake.port, "scanner", b"{}", {"Content-Encoding": "br"})),
        (413, "bytes", post(intake.port, "scanner", gzip.compress(b" " * (MAX_BODY_BYTES + 1), 1), zipped)),
        (413, "bytes", post(intake.port, "scanner", b" " * (MAX_BODY_BYTES + 1))),
        (422, '"rule"', post(intake.port, "falco", firing("a"))),
    ):
        assert (answer["status"], cause in answer["errors"][0]) == (status, True), answer
    assert status_of(begin(intake, MAX_BODY_BYTES + 1)) == 413
    assert not intake.cluster.calls


def test_webhook_slow_bodies_use_only_their_sources_room_until_they_time_out(intake: Any, monkeypatch: Any) -> None:
    monkeypatch.setattr(webhooks, "SOURCE_BODY_BYTES", 1000)
    with begin(intake, 2000, body=b" " * 995):
        until(lambda: intake.application._body_bytes["scanner"])
        assert post(intake.port, "scanner", {"agent": "a"})["status"] == 429
        assert post(intake.port, "falco", falco_event("a"))["status"] == 200
    until(lambda: post(intake.port, "scanner", {"agent": "a"})["status"] == 200)
    monkeypatch.setattr(webhooks, "BODY_SECONDS", 0.01)
    assert status_of(begin(intake, 100)) == 408


def test_webhook_error_quotes_no_credential(intake: Any) -> None:
    answer = post(intake.port, "scanner", b'{"pwd=hunter2": 1, "pwd=hunter2": 2}')
    assert "pwd=[masked:password]" in answer["errors"][0]


def test_webhook_bad_or_cut_alerts_give_422_unless_a_retry_could_save_others(intake: Any) -> None:
    answer = post(intake.port, "alertmanager", group(firing("a"), firing("*"), firing("c"), truncated=5))
    assert (answer["status"], len(answer["proposals"])) == (422, 2)
    assert ["max_alerts" in answer["errors"][0], answer["errors"][1][:23]] == [True, "Alert 2, rule critical:"]
    intake.cluster.script = raising(UnavailableError("down"))
    assert post(intake.port, "alertmanager", group(firing("d"), firing("*")))["status"] == 503


@pytest.mark.parametrize(
    "script",
    [
        raising(UnavailableError("down")),
        raising(ResourceExhaustedError("no slot")),
        raising(RuntimeError("a bug")),
        lambda proposal: ended(proposal, verified=False),
    ],
    ids=["outage", "quota", "bug", "unverified"],
)
def test_dispatcher_unconfirmed_report_is_stored_once_and_proposed_later(intake: Any, script: Any) -> None:
    intake.cluster.script = script
    for _ in range(3):
        answer = post(intake.port, "scanner", {"agent": "a"})
        assert (answer["status"], answer["queued"], answer["proposals"]) == (503, 1, [])
        assert [entry.report.target for entry in intake.file.read()] == ["a"]
    intake.cluster.script = ended
    until(lambda: not intake.file.read(), "the report is settled")
    assert intake.alerts["scanner", "scan", "proposed"] == 1


def test_dispatcher_outage_costs_one_sync_and_few_retries_and_survives_a_restart(
    tmp_path: Path, monkeypatch: Any
) -> None:
    monkeypatch.setattr(dispatcher, "PAUSE_SECONDS", 3600)
    with running(tmp_path) as intake:
        writes, write = [], intake.file.write
        monkeypatch.setattr(
            intake.file, "write", lambda changes, syncs: writes.append(syncs) or write(changes, syncs=syncs)
        )
        intake.cluster.script = raising(UnavailableError("down"))
        assert post(intake.port, "scanner", [{"agent": f"a{n}"} for n in range(100)])["queued"] == 100
        assert writes == [True]
        assert len(intake.cluster.calls) == 100 + dispatcher.RETRIES_PER_SOURCE
        intake.cluster.script = ended
        assert post(intake.port, "scanner", {"agent": "new"})["status"] == 200, "a new alert waits for no retry"
    with running(tmp_path) as intake:
        until(lambda: not intake.queue.entries)
        assert sorted(intake.cluster.calls) == sorted((f"a{n}", None) for n in range(100))
    assert not any(token.encode() in (tmp_path / "intake.state/queue.db").read_bytes() for token in TOKENS.values())


def test_dispatcher_permanent_refusal_is_reported_and_leaves_the_queue(intake: Any, caplog: Any) -> None:
    intake.cluster.script = raising(InvalidArgumentError("unknown action"))
    answer = post(intake.port, "scanner", {"agent": "a"})
    assert (answer["status"], intake.queue.entries, intake.alerts["scanner", "scan", "refused"]) == (422, {}, 1)
    assert any(record.levelname == "ERROR" and "unknown action" in record.message for record in caplog.records)


def test_dispatcher_closed_proposal_goes_to_another_node_whose_refusal_is_not_final(intake: Any) -> None:
    cluster = intake.cluster
    cluster.script = lambda proposal: proposal
    assert post(intake.port, "scanner", {"agent": "a"})["proposals"] == ["prop-0001"]
    assert post(intake.port, "scanner", {"agent": "a"})["proposals"] == ["prop-0001"]
    cluster.script = raising(InvalidArgumentError("one node's word"))
    cluster.proposals["prop-0001"] = ended(cluster.proposals["prop-0001"], "no_quorum", "closed")
    until(lambda: len(cluster.calls) > 3)
    cluster.script = lambda proposal: ended(proposal, "no_quorum", "closed")
    until(lambda: not intake.queue.entries, "two voters have closed it")
    assert set(cluster.calls[1:]) == {("a", "node-2")}


@pytest.mark.parametrize("is_id_reused", [False, True])
def test_dispatcher_proposal_that_a_restore_lost_is_made_again(intake: Any, is_id_reused: bool) -> None:
    intake.cluster.script = lambda proposal: proposal
    assert post(intake.port, "scanner", {"agent": "a"})["status"] == 200
    other = replace(ended(open_proposal(1)), digest="f" * 64)
    intake.cluster.proposals = {other.id: other} if is_id_reused else {}
    until(lambda: len(intake.cluster.calls) == 2)


def test_dispatcher_flood_is_limited_unless_it_joins_and_delays_no_other_agent(intake: Any, monkeypatch: Any) -> None:
    monkeypatch.setattr(dispatcher, "time", SimpleNamespace(monotonic=lambda: 0.0))  # No budget refills.
    numbers = range(dispatcher.PROPOSAL_BURST + 50)
    assert post(intake.port, "scanner", [{"agent": "held", "n": n} for n in numbers])["status"] == 200
    assert len(intake.cluster.calls) == 1
    intake.cluster.script = lambda proposal: ended(proposal, "rejected")
    assert post(intake.port, "scanner", [{"agent": "a", "n": n} for n in numbers])["queued"] in (50, 51)  # Rounding.
    assert post(intake.port, "scanner", {"agent": "b"})["status"] == 200


@pytest.mark.parametrize("decision", ["approved", "rejected", "open"])
def test_dispatcher_repeated_group_costs_few_reads_and_a_release_ends_that(intake: Any, decision: str) -> None:
    cluster, alerts = intake.cluster, [{"agent": f"a{n}"} for n in range(150)]
    cluster.script = lambda item: item if decision == "open" else ended(item, decision, decided_ms=host_time_ms())
    first, again = (post(intake.port, "scanner", alerts) for _ in range(2))
    assert (again, len(cluster.calls)) == (first, 150)
    assert cluster.reads < 75
    if decision != "rejected":
        cluster.proposals["prop-0001"] = replace(cluster.proposals["prop-0001"], is_released=True)
        assert post(intake.port, "scanner", {"agent": cluster.proposals["prop-0001"].target})["proposals"] == [
            "prop-0151"
        ]


def test_dispatcher_full_queue_drops_with_an_alarm_and_a_status_that_the_sender_retries(
    intake: Any, monkeypatch: Any, caplog: Any
) -> None:
    monkeypatch.setattr(backlog, "SOURCE_BYTES", 2 * backlog.REPORT_BYTES)
    answers = [
        post(intake.port, "scanner", [{"agent": "a"}, {"agent": "b"}]),
        post(intake.port, "alertmanager", group(firing("a"), firing("b"))),
    ]
    assert [(item["status"], item["dropped"], len(item["proposals"])) for item in answers] == [(429, 1, 1), (503, 1, 1)]
    assert intake.alerts["scanner", "scan", "dropped"] == 1
    assert [record.levelname for record in caplog.records].count("ERROR") == 2


def test_dispatcher_failing_disk_is_reported_and_loses_nothing_that_is_in_memory(intake: Any) -> None:
    intake.cluster.script = raising(UnavailableError("down"))
    with intake.file._using():
        intake.file._connection.execute("PRAGMA query_only = ON")
    assert "cannot write" in post(intake.port, "scanner", {"agent": "a"})["errors"][0]
    assert intake.dispatcher.disk_problem
    with intake.file._using():
        intake.file._connection.execute("PRAGMA query_only = OFF")
    until(lambda: intake.file.read() and not intake.dispatcher.disk_problem)


def test_queue_file_in_use_or_damaged_is_refused(tmp_path: Path) -> None:
    with closing(QueueFile(tmp_path)), pytest.raises(IntakeQueueError, match="in use"):
        QueueFile(tmp_path)
    with closing(sqlite3.connect(tmp_path / "queue.db")) as connection, connection:
        connection.execute("INSERT INTO reports VALUES ('key', '{}')")
    with closing(QueueFile(tmp_path)) as file, pytest.raises(IntakeQueueError):
        file.read()
    (tmp_path / "queue.db").write_bytes(b"damaged" * 1000)
    with pytest.raises(IntakeQueueError):
        QueueFile(tmp_path)


@pytest.mark.parametrize("listen", ["0.0.0.0:8095", "[::]:8095", "intake.example:8095", "8095"])
def test_tls_context_address_beyond_loopback_needs_a_certificate(tmp_path: Path, listen: str) -> None:
    settings = load_settings(write_config(tmp_path))
    assert service._tls_context(settings) is None
    with pytest.raises(ConfigError):
        service._tls_context(dataclasses.replace(settings, listen=listen))


def test_keep_fresh_follows_tokens_and_only_a_whole_tls_pair(tmp_path: Path, monkeypatch: Any, caplog: Any) -> None:
    monkeypatch.setattr(service, "RELOAD_SECONDS", 0.01)
    authority = pki.create_ca("0" * 64)
    old, new = (pki.create_issuer_server_certificate(*authority) for _ in range(2))
    settings = load_settings(write_config(tmp_path))
    settings = dataclasses.replace(settings, tls_cert=tmp_path / "tls.crt", tls_key=tmp_path / "tls.key")
    write_private(settings.tls_cert, old[0])
    write_private(settings.tls_key, old[1])
    tokens, tls = SenderTokens(settings.sources), service._tls_context(settings)

    def is_served(pair: tuple[bytes, bytes]) -> bool:
        served = ssl.get_server_certificate(("127.0.0.1", server.port), timeout=30)
        return pki.key_digest(served.encode()) == pki.key_digest(pair[0])

    with ServedHttp(
        lambda listener: run_together(
            [service._keep_fresh(settings, tokens, tls), serve_http(lambda *_: None, listener, tls=tls)]
        )
    ) as server:
        write_private(settings.tls_cert, new[0])
        until(lambda: "tls.crt" in caplog.text, "the mismatch is logged")
        assert is_served(old)
        write_private(settings.tls_key, new[1])
        write_private(tmp_path / "falco.token", b"n" * 32)
        until(lambda: is_served(new) and not tokens.admits("falco", TOKENS["falco"].encode()))
