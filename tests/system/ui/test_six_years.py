"""An issuer, a voter, a sidecar and a notifier run for six years of clock time, and every outage is announced."""

from __future__ import annotations

import os
import secrets
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import httpx2
import pytest
from tests.docs.pages import ROOT
from tests.support.real_cluster import WAIT_SECONDS, until
from tests.support.shifted_clock import ShiftedClock
from tests.support.ui.webhooks import Webhook, webhook

from replication._util.files import write_private
from replication._util.listener import is_listening
from replication.admin.enrollment.addresses import pick_free_ports
from replication.admin.enrollment.provision import configure
from replication.api.client import Client
from replication.api.renewal import renewal_time
from replication.cli.common.connection import ConnectionOptions
from replication.protocol.crypto import pki
from replication.ui.notify.watch import EXAMINATIONS

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.timeout(1800)]

POLICY = """[tools.refund]
content = ["amount"]
limit = { sum = "args.amount", max = 50000, window = "24h" }
"""
SERVICES = {
    "issuer": "tests.support.admin.unlimited_issuer --issuer-dir issuer",
    "node": "replication.cli node run --node-dir node-1",
    "sidecar": "replication.cli sidecar --dir sidecar --listen unix:{root}/s --agent *",
    "notifier": "tests.support.ui.stepped_notifier --dir notifier --config notify.toml",
}
CERTIFICATES = ("node-1/tls/node.crt", "sidecar/clients/enforcer.crt", "notifier/clients/viewer.crt")
STEP_DAYS = 80
"""A jump after which every TLS certificate is due, and none has expired."""


class Deployment:
    """The services of a cluster with one voter, which share a directory and a clock."""

    def __init__(self, root: Path, chat: Webhook) -> None:
        self.root = root
        self.chat = chat
        self.clock = ShiftedClock(root)
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self._ports = dict(zip(("issuer", "node"), pick_free_ports(2), strict=True))
        self._environment = {**os.environ, **self.clock.environment, "PYTHONPATH": f"{ROOT / 'src'}:{ROOT}"}

    def install(self) -> None:
        write_private(self.root / "policy.toml", POLICY.encode())
        write_private(self.root / "rules.toml", b"audit_log_mib = 64\ncheckpoint_interval_ms = 1000\n")
        write_private(self.root / "notify.toml", f'urls = ["{self.chat.url}"]'.encode())
        issuer, node = (f"127.0.0.1:{self._ports[name]}" for name in ("issuer", "node"))
        options = f"--ca-dir ca --address {issuer} --token-dir tokens --voter node-1 --rules rules.toml"
        self.acp(f"admin issuer create --issuer-dir issuer {options}")
        self.start("issuer")
        until(lambda: is_listening(issuer), "the issuer listens")
        self.acp(f"join --token-file tokens/node-1.token --dir node-1 --address {node} --policy policy.toml")
        configure(self.root / "node-1", archive_mib=1)
        self.start("node")
        for name, token in {"sidecar": "enforcer --agent agent-7", "notifier": "viewer", "admin": "admin"}.items():
            write_private(
                self.root / "token", self.acp(f"admin issuer token {token} {name} --issuer-dir issuer").encode()
            )
            self.acp(f"join --token-file token --dir {name}")
        self.start("sidecar")
        self.start("notifier")

    def acp(self, words: str) -> str:
        command = [sys.executable, "-m", "replication.cli", *words.split()]
        done = subprocess.run(
            command, cwd=self.root, env=self._environment, capture_output=True, text=True, check=False
        )
        assert done.returncode == 0, done
        return done.stdout

    def start(self, name: str) -> None:
        command = [sys.executable, "-m", *SERVICES[name].format(root=self.root).split()]
        with (self.root / f"{name}.log").open("ab") as log:
            output = subprocess.PIPE if name == "notifier" else log
            self.processes[name] = subprocess.Popen(
                command, 0, cwd=self.root, env=self._environment, stdin=subprocess.PIPE, stdout=output, stderr=log
            )

    def stop(self, name: str) -> None:
        process = self.processes.pop(name)
        process.terminate()
        process.communicate(timeout=WAIT_SECONDS)

    def allows_call(self) -> bool:
        """Return whether a call under a limit gets a permit, which also needs a new block."""
        call: dict[str, object] = {
            "agent": "agent-7",
            "tool": "refund",
            "arguments": {"amount": 1},
            "conversation": "c",
        }
        call["messages"] = [{"role": "user", "content": "Refund 1."}]
        transport = httpx2.HTTPTransport(uds=str(self.root / "s"))
        try:
            with httpx2.Client(transport=transport, timeout=WAIT_SECONDS, trust_env=False) as client:
                return bool(client.post("http://localhost/v1/permit", json=call).json().get("outcome") == "allowed")
        except httpx2.TransportError:
            return False

    def examine(self) -> None:
        notifier = self.processes["notifier"]
        assert notifier.stdin
        assert notifier.stdout
        notifier.stdin.write(b"\n")
        assert notifier.stdout.readline()

    def expect(self, *texts: str) -> None:
        """Let the notifier examine the cluster until its messages have all the texts, and then forget the messages."""

        def has_arrived() -> bool:
            self.examine()
            return all(any(text in item["message"] for item in self.chat.received) for text in texts)

        try:
            until(has_arrived, f"the webhook receives {texts}")
        finally:
            print(f"day {self.clock.day:.0f}:", *(item["message"] for item in self.chat.received), sep="\n")
        self.chat.received.clear()

    def expect_all_clear(self, *texts: str) -> None:
        """Wait until calls work, and until the notifier has reported the end of every warning."""
        until(self.allows_call, "calls work")
        self.expect(*texts)
        state = self.root / "notify.state"
        until(lambda: self.examine() or '"warnings":{"' not in state.read_text(), "all warnings have ended")  # type: ignore[func-returns-value]
        self.chat.received.clear()

    def first_expiry(self) -> float:
        """Return the day on which the first TLS certificate of a service expires."""
        return min(self.clock.day_of(pki.expiry((self.root / file).read_bytes()).timestamp()) for file in CERTIFICATES)

    def jump(self, day: float) -> None:
        """Move the clock, and wait until the services have renewed their TLS certificates and calls work."""
        self.clock.go_to(day)
        for file in CERTIFICATES:
            until(lambda: self.clock.day_of(renewal_time((self.root / file).read_bytes())) > day, f"{file} is renewed")  # noqa: B023
        with ConnectionOptions(node_dir=self.root / "node-1").open() as client:
            expires_ms = 1000 * pki.expiry((self.root / CERTIFICATES[0]).read_bytes()).timestamp()
            until(lambda: client.status().certificate_expires_ms >= expires_ms, "the node uses its new certificate")
            until(
                lambda: self.allows_call() and all(item.name != "sidecar" for item in client.status().overdue_clients),
                f"calls work on day {day:.0f}, with the sidecar's new certificate",
            )

    def run_quietly_until(self, day: float) -> None:
        while self.clock.day < day:
            self.jump(min(day, self.clock.day + STEP_DAYS))
            self.examine()
        for _ in range(EXAMINATIONS[""]):
            self.examine()
        assert self.chat.received == []


@pytest.fixture
def deployment(tmp_path: Path) -> Iterator[Deployment]:
    with webhook() as chat:
        services = Deployment(tmp_path, chat)
        try:
            services.install()
            yield services
        finally:
            for process in services.processes.values():
                process.kill()
                process.communicate()


def fill_archive_directory(deployment: Deployment) -> None:
    node = deployment.root / "node-1"
    with Client.from_directory(deployment.root / "admin") as client:
        while "is full" not in (deployment.root / "node.log").read_text():
            client.propose("release", "filler", {"text": secrets.token_urlsafe(45_000)}, expiry_ms=1)
        deployment.expect("is full", "raise archive_mib")
        assert deployment.allows_call(), "the warning comes before the outage"

        deployment.stop("node")
        configure(node, archive_mib=64)
        deployment.start("node")
        until(lambda: client.audit_entries(0, 1).archived_size, "the node has archived its blocks")
    shutil.move(node / "archives", deployment.root / "other-storage")
    deployment.expect_all_clear("Resolved (node-1)")


def lose_issuer(deployment: Deployment) -> None:
    deployment.stop("issuer")
    outage = deployment.first_expiry()
    deployment.clock.go_to(outage - 25)
    until(deployment.allows_call, "calls still work")
    deployment.expect("Warning (node-1)", "Warning (notifier)", "Check that acp service issue is running", 'sidecar"')
    assert deployment.acp("status --node-dir node-1").startswith("Degraded")

    deployment.stop("notifier")
    deployment.start("notifier")
    deployment.clock.go_to(outage - 23.9)
    deployment.expect("Warning continues (node-1)", "Warning continues (notifier)")

    deployment.clock.go_to(outage + 1)
    deployment.expect("Warning (outage)")
    assert not deployment.allows_call()
    deployment.start("issuer")
    deployment.expect_all_clear("Resolved (outage)", "Resolved (node-1)")


def outlive_intermediate_ca(deployment: Deployment) -> None:
    intermediate = pki.load_chain((deployment.root / CERTIFICATES[0]).read_bytes())[1]
    outage = deployment.clock.day_of(intermediate.not_valid_after_utc.timestamp())
    deployment.run_quietly_until(outage - 91)
    deployment.jump(outage - 89)
    deployment.expect("Warning (intermediate-ca)", "acp admin issuer rotate")

    deployment.clock.go_to(outage + 1)
    deployment.expect("Warning (outage)")
    assert not deployment.allows_call()
    deployment.acp("admin issuer rotate --ca-dir ca --issuer-dir issuer")
    deployment.expect_all_clear("Resolved (outage)", "Resolved (intermediate-ca)")


def test_notifier_in_six_years_warns_before_each_outage_and_is_otherwise_silent(deployment: Deployment) -> None:
    deployment.run_quietly_until(0)
    until(deployment.allows_call, "calls work")
    fill_archive_directory(deployment)
    deployment.run_quietly_until(5 * STEP_DAYS)
    lose_issuer(deployment)
    outlive_intermediate_ca(deployment)
    deployment.run_quietly_until(6 * 365.25)
    assert deployment.acp("status --node-dir node-1").startswith("Healthy")
