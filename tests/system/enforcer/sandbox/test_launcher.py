"""Tests how `acp run` finds its cluster and its policy, and what its sidecar socket offers."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from tests.support.dev_cluster import until
from tests.support.enforcer.sandbox import Lab, Project
from tests.support.namespaces import WAIT_SECONDS
from tests.support.protocol.certificates import issue

from replication.cli.common.main import ExitCode
from replication.protocol.crypto.roles import Role
from replication.verify import load_genesis

SEND_REQUESTS = """
import http.client, json, os, socket, sys
for method, path, body, headers in json.load(sys.stdin):
    connection = http.client.HTTPConnection("sidecar")
    connection.sock = socket.socket(socket.AF_UNIX)
    connection.sock.connect(os.environ["ACP_SIDECAR"].removeprefix("unix:"))
    connection.request(method, path, body and json.dumps(body), {"Content-Type": "application/json", **headers})
    response = connection.getresponse()
    print(json.dumps([response.status, json.load(response)]))
"""


def send(project: Project, *requests: tuple[str, str, object, dict[str, str]]) -> list[Any]:
    """Send requests to the sidecar from a sandbox, and return the status and the body of each response."""
    result = project.run("python", "-c", SEND_REQUESTS, input=json.dumps(requests))
    assert result.returncode == 0, result.stderr
    return [json.loads(line) for line in result.stdout.splitlines()]


def enforcer_directory(project: Project, *agents: str) -> Path:
    """Create a directory with only the files of an enforcer for some agents, which no sidecar follows."""
    directory = project.enforcer_directory()
    ca_certificate, ca_key = ((project.lab.directory / "ca" / name).read_bytes() for name in ("ca.crt", "ca.key"))
    cluster = load_genesis(directory / "genesis.json").cluster
    certificate, key = issue(
        ca_certificate, ca_key, cluster, Role.ENFORCER, directory.name, agents=tuple(sorted(agents))
    )
    (directory / "clients/enforcer.crt").write_bytes(certificate)
    (directory / "clients/enforcer.key").write_bytes(key)
    return directory


def test_run_without_options_names_the_agent_after_the_program_and_prints_its_policy(project: Project) -> None:
    result = project.lab.machine.run("acp", "run", "--", "/bin/sh", "-c", "echo $ACP_AGENT; exit 3", cwd=project.path)
    assert (result.returncode, result.stdout) == (3, "sh\n"), result.stderr
    assert "default.toml" in result.stderr
    assert "SHADOW" not in result.stderr
    assert list(project.path.iterdir()) == []
    assert project.run("no-such-program").returncode == ExitCode.PROGRAM_NOT_FOUND


def test_run_in_shadow_mode_warns_and_refuses_only_a_preset(project: Project) -> None:
    project.outside("printf '#!/bin/sh\\necho \"$ANTHROPIC_API_KEY\"' > claude; chmod +x claude")
    key = {"ANTHROPIC_API_KEY": "the-key"}
    assert project.run("./claude", options=["--env", *key], env=key).stdout == "the-key\n"
    project.set_policy('mode = "shadow"')
    refused = project.run("./claude", env=key)
    assert (refused.returncode, refused.stdout) == (ExitCode.OPERATOR, "")
    assert f"{project.agent}.toml" in refused.stderr
    assert "the-key" not in refused.stderr
    warned = project.sh("./claude", env=key)
    assert warned.stdout == "the-key\n", "--env was saved"
    assert "SHADOW" in warned.stderr


def test_sidecar_socket_sends_a_confirmable_call_to_approvers(project: Project) -> None:
    project.set_policy('user = "trusted"\nconfirm = true\n[tools.pay]\ncontent = []')
    payment = {"tool": "pay", "arguments": {"to": "alice"}, "can_confirm": True}
    [(_, pending)] = send(project, ("POST", "/v1/permit", payment, {}))
    assert (pending["call"]["needs_confirmation"], bool(pending["proposal_id"])) == (False, True)


def test_sidecar_socket_serves_only_the_agent_of_its_run(lab: Lab, project: Project) -> None:
    other = lab.project()
    project.set_policy("[tools.read]\nreads = true")
    payment = {"tool": "pay", "arguments": {"to": "alice"}, "idempotency_key": "1", "messages": []}
    [(status, pending)] = send(other, ("POST", "/v1/permit", payment, {}))
    assert status == 409, "the tool has no labels"
    token = lab.acp("sidecar", "token", "gateway", "--gateway").strip()
    as_other = {"agent": other.agent}
    long_call = {"tool": "read", "arguments": {"text": "word " * 4000}, "messages": []}  # A thread parses it.
    own, listed, _, *refused = send(
        project,
        ("POST", "/v1/permit", long_call, {}),
        ("POST", "/v1/pending", {"wait_seconds": 0}, {}),
        ("POST", "/v1/pending/withdraw", {"id": pending["call"]["id"]}, {}),
        ("POST", "/v1/pending/withdraw", {"id": pending["call"]["id"], **as_other}, {}),
        ("POST", "/v1/permit", payment | as_other, {}),
        ("POST", "/v1/withdraw", payment | as_other, {}),
        ("POST", "/v1/pending", as_other, {}),
        ("POST", "/v1/pending/next", as_other, {}),
        ("GET", f"/v1/status?agent={other.agent}", None, {}),
        ("GET", "/v1/status", None, {"X-Agent-Id": other.agent}),
        ("POST", "/v1/pending", as_other, {"Authorization": f"Bearer {token}"}),
    )
    assert own[0] == 200, own
    assert listed == [200, {"calls": []}]
    assert [status for status, _ in refused] == [400] * 7 + [401]
    lab.decide(pending["proposal_id"])
    [(status, _)] = send(other, ("POST", "/v1/permit", payment | {"wait_seconds": 20}, {}))
    assert status == 200, "a later run of the same agent resumes the call"


def test_run_with_only_an_enforcer_directory_follows_the_status_list(lab: Lab, project: Project) -> None:
    other = lab.project()
    options = ["--dir", str(enforcer_directory(project, project.agent, other.agent))]
    with other.start("sh", "-c", "echo ready; read line", options=options) as first:
        assert first.stdout is not None
        assert first.stdout.readline() == "ready\n"
        with project.start("sh", "-c", "echo ready; read line", options=options) as second:
            assert second.stdout is not None
            assert second.stdout.readline() == "ready\n"
            first.kill()  # The second run must take over.
            project.quarantine()
            assert second.wait(WAIT_SECONDS) == ExitCode.AGENT_BLOCKED
    # The directory now has a valid status list that will lack the next quarantine.
    other.quarantine()
    until(lambda: lab.machine.run("acp", "gate", other.agent, "--dir", lab.directory).returncode == ExitCode.CONFLICT)
    result = other.run("echo", "ran", options=options)
    assert (result.returncode, result.stdout) == (ExitCode.AGENT_BLOCKED, "")
    assert "not starting" in result.stderr


def test_run_as_an_agent_that_the_certificate_does_not_name_is_refused(project: Project) -> None:
    result = project.run("echo", "ran", options=["--dir", str(enforcer_directory(project, "another"))])
    assert (result.returncode, result.stdout) == (ExitCode.DENIED, ""), result.stderr


def test_run_that_ends_during_a_review_names_the_proposal_and_withdraws_it(project: Project) -> None:
    fetch = "python -c 'import urllib.request as r; r.urlopen(\"http://new.example\")' & read line"
    with project.start("sh", "-c", fetch) as launcher:
        assert launcher.stderr is not None
        announcement = next(line for line in launcher.stderr if "new.example:80" in line)
        until(project.pending)
        assert f"acp approve {project.pending()[0].id}" in announcement
        launcher.communicate("\n", WAIT_SECONDS)
    until(lambda: not project.pending())
