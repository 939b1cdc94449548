"""Distribution of the status list from real nodes to a gate, directly and through the documented nginx mirror."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from dataclasses import replace
from hashlib import sha256
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import NoReturn
from urllib.request import urlopen

import pytest
from tests.support import acp_processes
from tests.support.enforcer.nginx import mirror, nginx, running
from tests.support.environment import require_programs
from tests.support.real_cluster import WAIT_SECONDS, Cluster, provisioned_cluster, until

from agent_consensus.results import AgentStatus
from replication.admin.enrollment.addresses import pick_free_ports
from replication.admin.enrollment.enroll import DEFAULT_RULES
from replication.admin.local.local_cluster import ACP
from replication.enforcer.gate.gate import Gate
from replication.errors import NotFoundError, UsageError
from replication.protocol.schema.restrictions import Restriction
from replication.protocol.verify.status_list import read_head

pytestmark = pytest.mark.cluster

DEPLOY = Path(__file__).parents[2] / "deploy"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    rules = replace(DEFAULT_RULES, max_status_list_age_ms=20_000)
    with provisioned_cluster(tmp_path_factory.mktemp("list") / "cluster", approving=True, rules=rules) as cluster:
        yield cluster


@pytest.fixture
def stack() -> Iterator[ExitStack]:
    with ExitStack() as exit_stack:
        yield exit_stack


def test_status_list_long_poll_waits_for_and_returns_next_version(cluster: Cluster) -> None:
    with cluster.client("viewer") as client:
        head = client.get_status_list_file("head.json", node="node-2")
        for _ in range(3):  # A new cluster's first versions follow each other at once.
            seen = head
            digest = sha256(seen).hexdigest()
            head = client.get_status_list_file("head.json", digest, 30_000, node="node-2", timeout_seconds=WAIT_SECONDS)
            assert (head != seen, len(head) <= 2048) == (True, True)
        assert client.get_status_list_file(f"epochs-{read_head(head).epochs}.json")
        for name in "../config.toml", f"restriction-{'0' * 64}.json":
            with pytest.raises((NotFoundError, UsageError)):
                client.get_status_list_file(name)


def test_sidecar_without_listener_keeps_gate_updated_with_holds_and_epochs(
    cluster: Cluster, stack: ExitStack, tmp_path: Path
) -> None:
    gate = Gate(cluster.genesis, tmp_path)
    options = ("--gate-dir", str(tmp_path), "--dir", str(cluster.directory))
    stack.enter_context(running(acp_processes.start("sidecar", *options, log=tmp_path / "log")))
    for action, state in (("quarantine", "quarantined"), ("release", "active"), ("restrict", "restricted")):
        assert cluster.decide("crew", action).status == "executed"
        until(lambda: gate.check("crew/2").status == state, state)  # noqa: B023  # The lambda is called immediately.
    assert gate.require("crew/2").restrictions == (Restriction(deny=("shell",)),)
    assert cluster.acp("admin", "voters", "reweight", "node-4", "2", "--wait").code == 0
    until(lambda: gate.voters().number == 1, "the gate has the new epoch")
    shown = cluster.acp("show", cluster.decide("crew", "terminate").id).out
    assert "gates deny the agent, but its processes were not stopped" in shown


@pytest.mark.external
def test_documented_systemd_units_and_nginx_mirror_deliver_status_list_to_gate(
    cluster: Cluster, stack: ExitStack, tmp_path: Path
) -> None:
    web, metrics = (f"127.0.0.1:{port}" for port in pick_free_ports(2))
    replacements = {
        "/var/lib/acp-publish/viewer": str(cluster.directory),
        "/var/lib/acp-sidecar/enforcer": str(tmp_path),
        "/var/lib/acp-": f"{tmp_path}/",
        "/etc/acp": str(cluster.directory),
    }
    options = {
        "acp-publish.service": f"--watch http://{web} --metrics {metrics}",
        "acp-sidecar.service": f"--follow http://{web} --epoch {cluster.acp('status', '--json').json['epoch_pin']}",
    }
    stack.enter_context(mirror(tmp_path / "list", web))
    for name, unit_options in options.items():
        [command] = re.findall(r"^ExecStart=(.*)$", (DEPLOY / "systemd" / name).read_text(), re.M)
        command = re.sub("|".join(map(re.escape, replacements)), lambda path: replacements[path[0]], command)
        arguments = command.replace("$ACP_OPTIONS", unit_options).split()[1:]
        stack.enter_context(running(acp_processes.start(*arguments, log=tmp_path / f"{name}.log")))

    gate = Gate(cluster.genesis, tmp_path / "gate")
    until(lambda: gate.check("agent-7").allowed, "the gate has a status list")
    cluster.decide("agent-7")
    until(lambda: gate.check("agent-7").status is AgentStatus.QUARANTINED, "the agent is quarantined")

    def is_watched() -> bool:
        with urlopen(f"http://{metrics}/metrics", timeout=WAIT_SECONDS) as response:
            return f'acp_status_list_unusable{{cause="missing",list="http://{web}"}} 0.0' in response.read().decode()

    until(is_watched, "the publisher has fetched the status list from the mirror")
    doctor = cluster.acp(
        "doctor", "--status-list-url", f"http://{web}", "--status-list-url", f"http://{web}/none", "--json"
    )
    assert re.search(rf"http://{web}: the status list is \d+ s old", doctor.err)
    assert [finding["subject"] for finding in doctor.json if finding["severity"] == "critical"] == [
        f"http://{web}/none"
    ]


@pytest.mark.external
def test_unprivileged_agent_cannot_modify_mirrored_status_list(
    cluster: Cluster, stack: ExitStack, monkeypatch: pytest.MonkeyPatch, not_run: Callable[[str], NoReturn]
) -> None:
    if os.geteuid():
        not_run("only root can switch to a second user")
    require_programs("openssl")
    host = Path(stack.enter_context(TemporaryDirectory()))
    web = f"127.0.0.1:{pick_free_ports(1)[0]}"
    host.chmod(0o755)
    request = "openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=mirror -addext subjectAltName=IP:127.0.0.1"
    subprocess.run([*request.split(), "-keyout", "key", "-out", "crt"], cwd=host, check=True, capture_output=True)
    tls = f"ssl_certificate {host}/crt; ssl_certificate_key {host}/key;"
    source = f"127.0.0.1:{pick_free_ports(1)[0]}"
    publish = ("service", "publish", str(host / "list"), "--listen", source, "--dir", str(cluster.directory))
    stack.enter_context(running(acp_processes.start(*publish, log=host / "publish.log")))
    location = f"location /acp/ {{ proxy_pass http://{source}/; }}"
    stack.enter_context(nginx(f"server {{ listen {web} ssl; {tls} {location} }}"))

    monkeypatch.setenv("SSL_CERT_FILE", str(host / "crt"))
    follow = (
        "sidecar",
        "--follow",
        f"https://{web}/acp",
        "--gate-dir",
        str(host / "gate"),
        "--dir",
        str(cluster.directory),
    )
    stack.enter_context(running(subprocess.Popen([*ACP, *follow], umask=0o077)))
    until(lambda: Gate(cluster.genesis, host / "gate").check("agent-1").allowed, "the gate has a status list")
    agent = (
        "import os; from replication.enforcer.gate.gate import Gate, load_genesis\n"
        f"genesis = load_genesis('{cluster.directory}/genesis.json')\n"
        f"Gate(genesis, '{host}/gate').check_all()\n"  # Import everything first: Python may be readable only by root.
        "os.setgid(65534); os.setuid(65534)\n"
        f"Gate(genesis, '{host}/gate').require('agent-1'); assert not os.access('{host}/gate', os.W_OK)"
    )
    subprocess.run([sys.executable, "-c", agent], check=True)
