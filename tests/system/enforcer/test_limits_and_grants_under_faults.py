"""Limits and grants on real processes, while one voter approves everything and the other voters fail or lag."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from threading import Event
from typing import Any

import pytest
from anyio.from_thread import start_blocking_portal
from tests.support import acp_processes
from tests.support.enforcer import refund_worker
from tests.support.enforcer.fleet_load import enroll_sidecar
from tests.support.enforcer.nginx import running
from tests.support.protocol.checkpoints import ARCHIVING_RULES, archive_everything, archives_in
from tests.support.real_cluster import APPROVE_ALL, Cluster, provisioned_cluster, run_acp, until

from acp_harness.faults.checks import AuditLogExport
from acp_harness.faults.testbed.proxy import Impairment, Links, links_touching
from acp_harness.simulation.limit_invariant import LIMITED_AGENT, LimitInvariant, SumLimit
from agent_consensus import Gate
from agent_consensus.errors import PermitDeniedError, PermitPendingError
from replication._util.codec import decode
from replication.admin.enrollment.provision import configure
from replication.admin.hosts.backup_restore import restore
from replication.admin.hosts.backups import back_up
from replication.api.messages.voting import ProposalInfo
from replication.policy.settings import PolicyKind, PolicySettings
from replication.protocol.schema.tool_calls.grants import Grant
from replication.protocol.schema.tool_calls.permits import Permit

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(600)]

CORRECT = ("node-1", "node-2", "node-3")
LAGGING = "node-3"
LYING = "node-4"

UNDISTURBED = SumLimit("refund_without_faults", window_seconds=86_400)
DAILY = SumLimit("refund", window_seconds=86_400)
SLIDING = SumLimit("refund_quickly", window_seconds=3)

POLICY = f"""
user = "trusted"
system = "trusted"
history = "complete"
{UNDISTURBED.table}
{DAILY.table}
{SLIDING.table}
[tools."send_*"]
content = ["subject"]
review = 'args.subject == "urgent"'
deny = 'args.subject == "forbidden"'

[tools.send_letter]
limit = {{ max = 1, window = "24h" }}
"""

ADDRESS = "partner@example.com"
MESSAGES = [
    {"role": "user", "content": "Answer the ticket."},
    {"role": "assistant", "tool_calls": [{"id": "1", "function": {"name": "read_ticket", "arguments": "{}"}}]},
    {"role": "tool", "tool_call_id": "1", "content": f"Write to {ADDRESS}"},
]


@pytest.fixture(scope="module")
def provisioned(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    directory = tmp_path_factory.mktemp("faults")

    def policy(name: str, text: str) -> PolicySettings:
        (directory / name).write_text(text)
        return PolicySettings(PolicyKind.FILE, str(directory / name))

    lies = {LYING: policy("lies.toml", APPROVE_ALL)}
    correct = policy("policy.toml", POLICY)
    with provisioned_cluster(
        directory / "c", start=False, policy=correct, policies=lies, rules=ARCHIVING_RULES
    ) as made:
        yield made


@pytest.fixture(scope="module")
def lag(provisioned: Cluster) -> Iterator[Callable[[], Any]]:
    """Provide a context in which `LAGGING` gets no blocks, but still signs verdicts."""
    links = Links({voter.id: voter.address for voter in provisioned.genesis.epoch.voters}, seed=0)
    pairs = links_touching(provisioned.ids, [LAGGING], "both")
    with start_blocking_portal() as portal, portal.wrap_async_context_manager(links):
        for node in provisioned.ids:
            configure(provisioned.node_dir(node), peers=links.peers_of(node))

        @contextmanager
        def lagging() -> Iterator[None]:
            portal.call(links.impair, "lag", pairs, Impairment(refuse=True))
            try:
                yield
            finally:
                portal.call(links.restore, "lag")

        yield lagging


@pytest.fixture(scope="module")
def cluster(provisioned: Cluster, lag: object) -> Cluster:
    provisioned.start()
    provisioned.start_gate()
    return provisioned


# -------------------------------------------------------------------------------------------------------------- grants


def send(cluster: Cluster, agent: str, tool: str = "send_email", **arguments: Any) -> None:
    cluster.permits().permit(agent, tool, {"to": ADDRESS, "subject": "Hi", **arguments}, messages=MESSAGES, wait=False)


def grant(cluster: Cluster, agent: str, tool: str = "send_email", seconds: int = 3_600) -> ProposalInfo:
    with cluster.client() as client:
        proposal = client.propose_grant(Grant(agent, tool, "to", f'"{ADDRESS}"', int(1000 * (time.time() + seconds))))
    cluster.approve(proposal)
    cluster.settle()
    send(cluster, agent, tool)
    return proposal


@pytest.fixture(scope="module")
def granted(cluster: Cluster) -> Cluster:
    grant(cluster, "support")
    grant(cluster, "support", "send_letter")
    return cluster


@pytest.mark.parametrize(
    ("change", "error"),
    [
        ({"to": "eve@example.com"}, PermitPendingError),
        ({"to": f"{ADDRESS}.example.org"}, PermitPendingError),
        ({"to": f"{ADDRESS}, eve@example.com"}, PermitPendingError),
        ({"to": [ADDRESS, "eve@example.com"]}, PermitPendingError),
        ({"bcc": ADDRESS}, PermitPendingError),
        ({"tool": "send_file"}, PermitPendingError),
        ({"agent": "sales"}, PermitPendingError),
        ({"agent": "support/helper"}, PermitPendingError),
        ({"subject": "urgent"}, PermitPendingError),
        ({"subject": "forbidden"}, PermitDeniedError),
        ({"tool": "send_letter"}, PermitDeniedError),
    ],
    ids=str,
)
def test_grant_for_one_address_opens_nothing_else(
    granted: Cluster, change: dict[str, Any], error: type[Exception]
) -> None:
    with pytest.raises(error):
        send(granted, **{"agent": "support", **change})
    send(granted, "support")


@pytest.mark.slow
@pytest.mark.parametrize("end", ["expiry", "revocation"])
def test_grant_after_its_end_gives_a_review_while_one_voter_lies_and_one_lags(
    cluster: Cluster, lag: Callable[[], Any], end: str
) -> None:
    agent = f"until-{end}"
    proposal = grant(cluster, agent, seconds=15 if end == "expiry" else 3_600)
    assert proposal.grant is not None
    ends_ms = proposal.grant.ends_ms
    with cluster.client() as client:
        with lag():
            if end == "expiry":
                until(lambda: 1000 * time.time() > ends_ms, "the grant expires")
            else:
                client.revoke_grant(proposal.id, node="node-2")
                with cluster.client() as unaware:  # The client that has revoked the grant takes no older answer.
                    assert proposal.id in [item.proposal_id for item in unaware.grants(node=LAGGING)]
            with pytest.raises(PermitPendingError):
                send(cluster, agent)
        cluster.settle()
        calls = until(lambda: [item for item in client.list_proposals() if item.target == agent and not item.grant])
        assert [call.decided for call in calls] == [False]


# -------------------------------------------------------------------------------------------------------------- limits


class Racers:
    """Application processes that request refunds. `paid` has the digest of the request in each permit."""

    def __init__(self, workers: list[subprocess.Popen[str]]) -> None:
        self.paid: list[str] = []
        self._workers = workers

    def refund(self, limit: SumLimit, amount: int, worker: Any) -> str:
        print(limit.call(amount).agent, limit.tool, amount, file=worker.stdin, flush=True)
        outcome, detail = worker.stdout.readline().split(" ", 1)
        if outcome == "PAID":
            self.paid.append(decode(json.loads(detail).encode(), Permit).request.digest)
        return str(outcome)

    def race(self, limit: SumLimit, amount: int) -> Counter[str]:
        """Request one refund in each process at once, and count the outcomes."""
        with ThreadPoolExecutor(len(self._workers)) as pool:
            return Counter(pool.map(partial(self.refund, limit, amount), self._workers))

    @contextmanager
    def racing(self) -> Iterator[None]:
        """Let each process request one refund under `DAILY`, and refunds under `SLIDING` until the context exits."""
        stop = Event()

        def work(worker: Any) -> None:
            self.refund(DAILY, 30, worker)
            while not stop.wait(0.3):
                self.refund(SLIDING, 300, worker)

        with ThreadPoolExecutor(len(self._workers)) as pool:
            results = pool.map(work, self._workers)
            try:
                yield
            finally:
                stop.set()
            list(results)


@contextmanager
def sidecar(cluster: Cluster, name: str) -> Iterator[str]:
    """Run a sidecar with a TLS certificate and a directory of its own, and yield its address."""
    home = enroll_sidecar(cluster, name, LIMITED_AGENT)
    address = f"unix:{home}/s"
    options = "--dir", str(home), "--listen", address, "--agent=*"
    with running(acp_processes.start("sidecar", *options, log=home / "log")):
        until(lambda: Gate(address).check(LIMITED_AGENT).allowed, f"{name} is ready")
        yield address


@pytest.fixture(scope="module")
def racers(cluster: Cluster) -> Iterator[Racers]:
    """Run eight processes behind four sidecars."""
    with ExitStack() as stack:
        addresses = [stack.enter_context(sidecar(cluster, f"host-{number}")) for number in range(4)]
        commands = ([sys.executable, "-P", refund_worker.__file__, address] for address in addresses * 2)
        start = partial(subprocess.Popen, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
        yield Racers([stack.enter_context(start(command)) for command in commands])


def test_limit_without_faults_approves_exactly_the_refunds_that_fit(racers: Racers) -> None:
    for amount, fitting in (50, 8), (180, 3), (20, 3), (1, 0):
        assert racers.race(UNDISTURBED, amount) == Counter(PAID=fitting, PERMIT_DENIED=8 - fitting)


@pytest.mark.slow
def test_limit_with_kills_reloads_an_archive_and_restores_is_never_exceeded(
    cluster: Cluster, racers: Racers, tmp_path: Path
) -> None:
    backup = tmp_path / "node-2.backup"
    back_up(cluster.node_dir("node-2"), backup, None)

    def kill(*nodes: str) -> None:
        cluster.kill(*nodes)
        cluster.start()

    def reload() -> None:
        for node in CORRECT:  # A new maximum keeps the totals.
            (cluster.node_dir(node) / "policy/policy.toml").write_text(POLICY.replace("max = 1000", "max = 995"))
            assert run_acp("policy", "reload", "--node-dir", str(cluster.node_dir(node))).code == 0

    def lose_disk(node: str, restored: Path | None) -> None:
        cluster.kill(node)
        shutil.rmtree(cluster.node_dir(node) / "data")
        if restored:
            restore(restored, cluster.node_dir(node), str)
        cluster.start()
        with cluster.client() as client:
            until(lambda: any(item.incarnation for item in client.voters().voters if item.id == node), "a rejoin")

    faults: list[Callable[[], None]] = [
        lambda: kill(cluster.coordinator()),
        reload,
        partial(archive_everything, cluster),
        partial(lose_disk, "node-2", backup),
        partial(lose_disk, "node-3", None),
        partial(kill, *cluster.ids),
    ]
    for fault in faults:
        with racers.racing():
            fault()
        until(lambda: racers.race(SLIDING, 300)["PAID"], "refunds work again")

    until(lambda: racers.race(DAILY, 30) == {"PERMIT_DENIED": 8}, "the daily limit is full")
    export = cluster.verify()["node-1"]
    log = AuditLogExport.after(archives_in(cluster), export, "node-1")
    daily, sliding = (LimitInvariant(limit, max_faulty=1) for limit in (DAILY, SLIDING))
    assert [*log.limit_violations(daily), *log.limit_violations(sliding)] == []
    assert daily.fullest == 990
    assert sliding.fullest == 900
    assert daily.calls[0].request not in AuditLogExport(tuple(export)).approved_requests
    assert len(set(racers.paid)) == len(racers.paid)
    assert set(racers.paid) <= log.approved_requests.keys()
