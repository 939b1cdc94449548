"""Ports that `acp run` forwards between the host's loopback interface and the sandbox's."""

from __future__ import annotations

import socket
from contextlib import suppress

import pytest
from tests.support.dev_cluster import until
from tests.support.enforcer.sandbox import Lab, Project
from tests.support.namespaces import OWN_ADDRESS, WAIT_SECONDS

from replication.cli.common.main import ExitCode

pytestmark = pytest.mark.cluster

SERVERS = """
import socket, time
published, other = (socket.create_server(("0.0.0.0", port)) for port in (7101, 7102))
service = socket.create_connection(("localhost", 7103))
print("ready", flush=True)
client, _ = published.accept()
client.sendall(b"%d" % len(client.makefile("rb").read()))
time.sleep(600)
"""


def test_port_needs_both_the_option_and_the_policy_and_opens_no_other(lab: Lab, project: Project) -> None:
    hosts = [lab.internet.host("service", address="127.0.0.1", ports=[port]) for port in (7001, 7002, 7003, 7004)]
    project.set_policy('hosts = ["127.0.0.1:7001", "127.0.0.1:7003"]')
    project.run("true", options=["--port=7001", "--port=7002"])
    result = project.sh("curl -s 'localhost:[7001-7004]'; curl -s --noproxy '' -px localhost:7001 127.0.0.1:7004")
    assert result.stdout == "hello\n"
    assert [host.accepted for host in hosts] == [2, 0, 0, 0]
    assert "127.0.0.1:7002" in result.stderr
    assert not project.pending()


def test_published_port_is_only_on_loopback_and_a_quarantine_closes_both_directions(lab: Lab, project: Project) -> None:
    def is_open(address: str, port: int) -> bool:
        with lab.machine.socket() as probe:
            return probe.connect_ex((address, port)) == 0

    service = lab.internet.host("service", address="127.0.0.1", ports=[7103])
    project.set_policy('hosts = ["127.0.0.1:7103"]')
    with (
        project.start("python", "-c", SERVERS, options=["--publish=7101", "--port=7103"]) as run,
        lab.machine.socket() as client,
    ):
        assert run.stdout is not None
        assert run.stdout.readline() == "ready\n"
        client.settimeout(WAIT_SECONDS)
        client.connect(("127.0.0.1", 7101))
        client.sendall(bytes(5_000_000))
        client.shutdown(socket.SHUT_WR)
        assert client.recv(100) == b"5000000"
        until(lambda: service.connections)
        assert not any([is_open(OWN_ADDRESS, 7101), is_open("127.0.0.1", 7102), is_open("127.0.0.1", 3128)])

        assert project.run("true").returncode == 0, "a saved port that is in use does not prevent a second session"
        assert "CANNOT_LISTEN" in project.run("true", options=["--publish=7101"]).stderr

        project.quarantine()
        assert run.wait(WAIT_SECONDS) == ExitCode.AGENT_BLOCKED
        with suppress(ConnectionResetError):
            assert client.recv(1) == b""
    assert not is_open("127.0.0.1", 7101)
    until(lambda: not service.connections)


@pytest.mark.parametrize(
    "options",
    [
        "--publish=3128",
        "--port=80",
        "--port=70000",
        "--port=7201 --publish=7201",
        pytest.param(" ".join(f"--port={7300 + n}" for n in range(65)), id="too-many"),
    ],
)
def test_port_that_cannot_be_forwarded_is_refused(project: Project, options: str) -> None:
    assert project.run("true", options=options.split()).returncode == ExitCode.USAGE
