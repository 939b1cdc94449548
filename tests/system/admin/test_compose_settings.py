"""The scripts of the Compose file with changed settings, run without containers. tests/engines runs them in Docker."""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest
import yaml
from tests.support.enforcer.nginx import running
from tests.support.real_cluster import until

from replication.admin.enrollment.addresses import pick_free_ports

pytestmark = pytest.mark.cluster

COMPOSE = Path(__file__).parents[3] / "deploy" / "compose"
SERVICES = yaml.safe_load((COMPOSE / "compose.yaml").read_text())["services"]
SETTINGS = {"ACP_HOST": "127.0.0.1", "ACP_ISSUER_HOST": "127.0.0.1", "ACP_AGENTS": "agent-7,crew"}


class Host:
    """A directory in place of the containers' volumes, with free loopback ports in place of the fixed ones."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self._ports = dict(zip(("7001", "7443", "9101", "9102"), pick_free_ports(4), strict=True))
        shutil.copytree(COMPOSE / "config", root / "config")
        (root / "config/node.toml").write_text(self._local((root / "config/node.toml").read_text()))
        for name in ("root-ca", "var/lib/acp", *(f"tokens/{x}" for x in ("node", "console", "notifier", "sidecar"))):
            (root / name).mkdir(parents=True)

    def _local(self, text: str) -> str:
        text = re.sub(r"(?<=:)\d{4}\b", lambda port: str(self._ports[port[0]]), text.replace("0.0.0.0", "127.0.0.1"))
        return re.sub(r"(?<![\w/])/(?=root-ca|tokens/|config/|var/lib/acp)", f"{self.root}/", text)

    def start(self, service: str, *command: str, **settings: str) -> subprocess.Popen[str]:
        """Start a service, or another command with its entry point and variables."""

        def expand(text: str) -> str:
            text = re.sub(r"(?<!\$)\$\{(\w+):-\}", lambda name: (SETTINGS | settings).get(name[1], ""), text)
            return self._local(text.replace("$$", "$").replace("/token/token", f"/tokens/{service}/token"))

        definition = SERVICES[service]
        entry_point = ["sh", "-euc"] if service == "setup" else definition.get("entrypoint", [])
        arguments = [*map(expand, (*entry_point, *(command or definition["command"])))]
        variables = {name: expand(value) for name, value in definition["environment"].items()}
        with self.log(service).open("w") as log:
            return subprocess.Popen(arguments, env=os.environ | variables, stdout=log, stderr=log, text=True)

    def log(self, service: str) -> Path:
        return self.root / f"{service}.log"

    def refusal(self, service: str, *command: str, **settings: str) -> str:
        """Run a service to its end, and return its output if it has failed."""
        with running(self.start(service, *command, **settings)) as process:
            return self.log(service).read_text() if process.wait(60) else ""

    def acp(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        return subprocess.run(["acp", *map(self._local, arguments)], capture_output=True, text=True, check=False)


@pytest.fixture
def host(tmp_path: Path) -> Host:
    host = Host(tmp_path)
    assert not host.refusal("setup")
    return host


def test_setup_refuses_only_a_change_that_it_would_ignore(host: Host) -> None:
    rules = host.root / "config/rules.toml"
    rules.write_text("# Another comment.\n" + rules.read_text())
    assert not host.refusal("setup", ACP_AGENTS="crew, agent-7")
    assert "Set ACP_AGENTS" in host.refusal("setup", ACP_AGENTS=" , ")
    rules.write_text("\ufeff" + rules.read_text(), newline="\r\n")
    assert not host.refusal("setup")
    assert "ACP_AGENTS has changed" in host.refusal("setup", ACP_AGENTS="agent-7 crew agent-9")
    assert "It was: 127.0.0.1" in host.refusal("setup", ACP_ISSUER_HOST="localhost")
    rules.write_text(rules.read_text().replace("@bob", "@dana"))
    assert "acp admin rules propose" in host.refusal("setup")

    # A deployment of 0.5.0 has no records.
    assert not host.refusal("setup", "rm /root-ca/rules.toml /root-ca/ACP_AGENTS /root-ca/ACP_ISSUER_HOST")
    assert not host.refusal("setup", ACP_AGENTS="agent-9")
    assert "It was: agent-9" in host.refusal("setup")


@pytest.mark.slow
def test_voter_refuses_another_name_and_sidecar_gets_the_listed_agents(host: Host) -> None:
    def agents(*options: str) -> list[str]:
        joined = host.acp("join", "--dir", "/var/lib/acp/client", "--json", *options)
        assert joined.returncode == 0, joined.stderr
        return sorted(json.loads(joined.stdout)["agents"])

    with running(host.start("issuer")):
        with running(host.start("node")):
            until(lambda: host.acp("status", "--node-dir", "/var/lib/acp/node").returncode == 0)
            assert agents("--token-file", "/tokens/sidecar/token") == ["agent-7", "crew"]
            options = ("--replace", "--agent", "agent-9", "--issuer-dir", "/var/lib/acp/issuer")
            token = host.acp("admin", "issuer", "token", "enforcer", "agents-1", *options).stdout.strip()
            assert agents("--rejoin", token) == ["agent-9"]
        assert "ACP_HOST has changed" in host.refusal("node", ACP_HOST="localhost")
        assert "join token in .env has changed" in host.refusal("node", "true", ACP_NODE_JOIN_TOKEN=token)
        assert not host.refusal("node", "true")
