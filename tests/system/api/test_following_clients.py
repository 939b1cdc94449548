"""Every kind of client outlives all voters that it first knew. Each client has a directory of its own."""

from __future__ import annotations

import json
import re
import shlex
import shutil
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path

import pytest
from tests.support.admin.issuer import SECONDS, IssuedCluster, free_address, is_listening, issued_cluster, wait_for
from tests.support.ui.served_console import Visitor
from tests.support.ui.webhooks import Webhook, webhook

from agent_consensus import PermitClient
from agent_consensus.errors import PermitUnavailableError
from replication import Client
from replication._util.files import write_private
from replication.cli.common.main import ExitCode
from replication.enforcer.gate.gate import Gate
from replication.errors import UnavailableError
from replication.verify import load_genesis

pytestmark = pytest.mark.cluster

AGENT = "crew"


class Clients:
    """The services of a deployment, with a Python client and a directory for commands."""

    def __init__(self, cluster: IssuedCluster, approvers: Webhook) -> None:
        self.cluster = cluster
        self.root = cluster.root
        self.approvers = approvers
        self.sidecar = free_address()
        for name in ("console", "notifier", "mirror"):
            cluster.client("viewer", name)
        cluster.client("enforcer", "sidecar", [AGENT])
        for name in ("python", "commands"):
            cluster.client("operator", name)
        settings = f'urls = ["{approvers.url}"]\nvote_delay_seconds = 0'
        write_private(self.root / "notifier/notify.toml", settings.encode())

    def start(self) -> None:
        """Start or restart every client. Only `epochs.json` survives, and no cached status list."""
        root = self.root
        commands = {
            "sidecar": ("sidecar", "--dir", root / "sidecar", "--listen", self.sidecar, "--agent", AGENT),
            "console": ("console", "--dir", root / "console", "--json"),
            "notifier": ("service", "notify", "--dir", root / "notifier"),
            "mirror": ("service", "publish", root / "published", "--dir", root / "mirror"),
            "executor": ("service", "execute", "--node-dir", root / "fence", "--command", "true"),
        }
        for name in commands:
            self.cluster.stop(name)
            (root / f"{name}.log").unlink(missing_ok=True)
        for cache in ("sidecar/gate", "published", "fence/list"):
            shutil.rmtree(root / cache, ignore_errors=True)
        for name, arguments in commands.items():
            self.cluster.start(name, *arguments)
        self.python = Client.from_directory(root / "python")
        wait_for(lambda: is_listening(self.sidecar), "the sidecar")
        link = wait_for(lambda: re.search(r'"link": "(.*)/enter\?link=(.*)"', self.cluster.log("console")), "the link")
        self.visitor = Visitor(link[1])
        self.visitor.sign_in(link[2])

    def require_working(self, target: str, *voters: str) -> None:
        """Have the voters terminate an agent, and wait until every client has done its part."""
        proposal = self.python.propose("terminate", target, timeout_seconds=SECONDS)
        wait_for(lambda: any(target in title for title in self.approvers.titles), "the notification")
        wait_for(lambda: proposal.id in self.visitor.request("/").text, "the console's inbox")
        self.cluster.approve(proposal.id, *voters)
        show = "show", proposal.id, "--dir", self.root / "commands"
        wait_for(lambda: self.cluster.json(*show)["status"] == "executed", "the executor's receipt")
        genesis = load_genesis(self.root / "issuer/genesis.json")
        for directory in ("sidecar/gate", "published"):
            gate = Gate(genesis, self.root / directory)
            wait_for(lambda gate=gate: gate.check(target).status == "terminated", directory)  # type: ignore[misc]
        wait_for(self._has_permit, "a permit")

    def _has_permit(self) -> bool:
        with suppress(PermitUnavailableError):
            return bool(PermitClient(self.sidecar).permit(AGENT, "look", {}))
        return False


@pytest.fixture
def clients(tmp_path: Path) -> Iterator[Clients]:
    with webhook() as approvers, issued_cluster(tmp_path, 1, executors=["fence"]) as cluster:
        yield Clients(cluster, approvers)


def add_second_voter(cluster: IssuedCluster) -> None:
    joined = cluster.join("node", "node-2")
    cluster.start_node("node-2")
    cluster.approve(joined["proposal_id"], "node-1")
    cluster.wait_until_ready("node-2")


def remove_first_voter(cluster: IssuedCluster) -> None:
    removal = cluster.json("admin", "voters", "remove", "node-1", "--node-dir", cluster.root / "node-2")
    cluster.approve(removal["id"], "node-1", "node-2")
    cluster.stop("node-1")


def repair_command(message: str, endpoint: str) -> list[str]:
    """Return the arguments of the command that an error names, with a current voter in place of its placeholder."""
    named = re.search(r"acp (status .*) ID=HOST:PORT", message)
    assert named, message
    return [*shlex.split(named[1]), endpoint]


@pytest.mark.slow
def test_clients_survive_the_replacement_of_their_only_voter(clients: Clients) -> None:
    cluster = clients.cluster
    late_viewer = cluster.client("viewer", "late-viewer")
    late_enforcer = cluster.client("enforcer", "late-sidecar", [AGENT])
    clients.start()
    with closing(clients.python):
        add_second_voter(cluster)
        clients.require_working("agent-1", "node-1", "node-2")
        remove_first_voter(cluster)
        clients.require_working("agent-2", "node-2")
    cluster.stop("issuer")  # No client may depend on it.
    clients.start()
    with closing(clients.python):
        clients.require_working("agent-3", "node-2")
    report = cluster.json("audit", "verify", "--dir", cluster.root / "commands")
    assert [(node["voter"], node["result"]) for node in report["nodes"]] == [("node-2", "valid")]

    # Clients that missed everything name the repair, and then work without a restart.
    endpoint = f"node-2={cluster.addresses['node-2']}"
    cluster.start("late-sidecar", "sidecar", "--dir", late_enforcer)
    assert cluster.run("status", "--dir", late_viewer, check=False).code == ExitCode.UNAVAILABLE
    with Client.from_directory(late_viewer, timeout_seconds=0.5) as client:
        with pytest.raises(UnavailableError) as caught:
            client.summary()
        cluster.run(*repair_command(str(caught.value), endpoint))
        assert client.status(timeout_seconds=SECONDS).node_id == "node-2"
    wait_for(lambda: "ID=HOST:PORT" in cluster.log("late-sidecar"), "the sidecar's advice")
    pin = json.loads(cluster.run(*repair_command(cluster.log("late-sidecar"), endpoint), "--json").stdout)
    assert pin["epoch_pin"] == cluster.json("status", "--dir", late_viewer)["epoch_pin"]
    wait_for(lambda: Gate.from_directory(late_enforcer).check(AGENT).allowed, "the late sidecar's status list")
