"""Follow deploy/docs/operate/compose.md on Docker Compose. The tests share one cluster, and run in order."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from dataclasses import dataclass

import pytest
from tests.engines.lab import Guide, Host, PermitProbe, wait_until

from replication.cli.common.main import ExitCode

NODES = ("node-1", "node-2", "node-3", "node-4")
ENVIRONMENT = {
    # A kept lab may run other tests at the same time, with the default tag and ports.
    "ACP_IMAGE": "agent-consensus:compose",
    "ACP_CONSOLE_PORT": "18080",
    "ACP_SIDECAR_PORT": "18090",
}


@dataclass(frozen=True)
class Project:
    """The Compose project of a reader who follows the guide."""

    host: Host
    directory: str
    guide: Guide

    def compose(self, arguments: str, *, check: bool = True) -> str:
        command = f"docker compose {arguments}"
        return self.host.run(command, cwd=self.directory, env=ENVIRONMENT, check=check, timeout=600).stdout

    def probe(self) -> PermitProbe:
        token = self.compose("exec -T sidecar acp sidecar token crew").strip()
        python = f"docker compose exec -T --env ACP_SIDECAR_TOKEN={token} sidecar python"
        return PermitProbe(self.host, python, "127.0.0.1:8090", agent="crew", cwd=self.directory, env=ENVIRONMENT)

    def outcomes(self) -> list[str]:
        """Request the guide's two permits, and return their outcomes."""
        return self.guide.run("2. Request a permit").find_all(r'^\{"outcome":"(\w+)"')

    def wait_for_log(self, service: str, pattern: str) -> str:
        """Return the first group of a pattern, once it appears in the log of a service."""
        return wait_until(lambda: re.search(pattern, self.compose(f"logs {service}")), f"{service} logs {pattern}")[1]

    def policies(self) -> list[str]:
        """Return the policy digest of each node that is up."""
        return re.findall(r"^node-\d .* file (\w+) .* up\b", self.compose("exec client acp status"), re.MULTILINE)


@pytest.fixture(scope="module")
def project(docker: Host, checkout: str) -> Iterator[Project]:
    guide = Guide("operate/compose.md", {"On your machine": [docker]}, cwd=checkout, env=ENVIRONMENT)
    project = Project(docker, f"{checkout}/deploy/compose", guide)
    remove = "--profile notifier down --volumes"
    project.compose(remove)  # An interrupted run may have left the project in a kept lab.
    try:
        assert "Healthy: 4 of 4" in guide.run("1. Start the cluster", timeout=900).output
        yield project
    finally:
        print(project.compose("logs --tail 30"))
        project.compose(remove)


def test_quick_start_grants_and_denies_permits(project: Project) -> None:
    assert project.outcomes() == ["allowed", "denied"]
    assert "needs a token" not in project.compose("logs sidecar"), "a health check must not log a refusal"


def test_console_link_signs_in_once(project: Project) -> None:
    link = project.guide.run("3. Open the console").find(r"^http://\S+")
    form, _, secret = link.partition("?")
    origin = "/".join(link.split("/")[:3])
    sign_in = f"curl --silent --fail --location --cookie '' --header 'Origin: {origin}' --data '{secret}' {form}"
    assert "Activity" in project.host.output(sign_in)
    assert not project.host.succeeds(sign_in)


def test_up_repeated_succeeds_and_keeps_the_containers(project: Project) -> None:
    containers = project.compose("ps --quiet")
    with project.probe() as probe:
        for _ in range(2):
            project.compose("up --build --wait")
        probe.wait_for_grants(2)
    assert probe.refusals == []
    assert project.compose("ps --quiet") == containers


def test_services_have_neither_root_key_nor_foreign_tokens(project: Project) -> None:
    tokens = set()
    for service in (*NODES, "client", "console", "sidecar", "issuer"):
        # grep exits with code 1 if nothing matches, as for the issuer, which stores only digests.
        found = project.compose(f"exec {service} grep -rshoE 'acp1\\.\\S+' /var/lib/acp /token /tmp", check=False)
        assert len(set(found.split())) == (service != "issuer")
        tokens.update(found.split())
    assert len(tokens) == len(NODES) + 3
    root_key = project.compose("run --rm --no-deps --user acp --entrypoint sed setup -n 2,3p /root-ca/ca/ca/ca.key")
    assert project.compose(f"exec issuer grep -rlF -e '{root_key.split()[-1]}' /var/lib/acp", check=False) == ""


def test_quarantine_needs_votes_from_the_nodes_containers(project: Project) -> None:
    project.guide.run("4. Quarantine the agent", blocks=[0])
    wait_until(lambda: project.outcomes()[0] == "denied", "the quarantine is in force")
    project.guide.run("4. Quarantine the agent", blocks=[1])
    wait_until(lambda: project.outcomes()[0] == "allowed", "the agent is released")
    refused = project.compose("exec client acp vote 2 reject --node node-4 --yes || echo exit $?")
    assert refused.strip() == f"exit {ExitCode.DENIED:d}"


def test_policy_edit_takes_effect_and_restarts_refuse_no_permit(project: Project) -> None:
    [old_policy] = set(project.policies())
    with project.probe() as probe:
        assert project.guide.run("5. Change the policy", blocks=[0]).find(r'"outcome":"(\w+)"') == "denied"
        with_json_logs = project.host.read(f"{project.directory}/config/node.toml") + '\n[log]\nformat = "json"\n'
        project.host.write(f"{project.directory}/config/node.toml", with_json_logs)
        project.guide.run("5. Change the policy", blocks=[1], timeout=600)
        probe.wait_for_grants(2)
    assert probe.refusals == []
    [new_policy] = set(project.policies())
    assert new_policy != old_policy
    assert json.loads(project.compose("logs --no-log-prefix --no-color --tail 1 node-4").removeprefix("\x1b[2K"))


def test_killed_node_restarts_without_the_issuer_and_refuses_no_permit(project: Project) -> None:
    inspect = "docker inspect --format '{{.%s}}' " + project.compose("ps --quiet node-1")
    with project.probe() as probe:
        project.compose("stop issuer")
        project.host.run(f"kill -KILL {project.host.output(inspect % 'State.Pid')}")
        wait_until(lambda: project.host.output(inspect % "RestartCount") == "1", "Docker restarts node-1")
        project.compose("up --wait node-1")
        project.compose("up --wait")
        probe.wait_for_grants(2)
    assert probe.refusals == []


def test_lost_volume_is_replaced_with_one_command_and_the_votes(project: Project) -> None:
    heading = "6. Replace a lost volume"
    policies = project.policies()
    with project.probe() as probe:
        project.guide.run(heading, blocks=[0])
        digest = project.wait_for_log("node-3", r"readmit node-3 --key (\w+)")
        assert digest in project.guide.run(heading, blocks=[1]).output
        project.guide.run(heading, blocks=[2], replace={"DIGEST": digest})
        proposal = project.wait_for_log("node-3", r"proposed it as (prop-\d+)")
        shown = project.guide.run(heading, blocks=[3], replace={"PROPOSAL": proposal}).output
        assert digest[:20] in shown.replace("-", "")
        assert project.policies() == policies
        project.compose("stop node-4")  # Each permit now needs the new key.
        probe.wait_for_grants(3)
        project.compose("up --wait node-4")
    assert probe.refusals == []


def test_notifier_joins_with_its_own_token_and_delivers(project: Project) -> None:
    # The notifier's own container receives the webhook.
    project.host.write(
        f"{project.directory}/notify.toml", 'urls = ["json://127.0.0.1:8000/hook"]\nvote_delay_seconds = 0\n'
    )
    project.guide.run("7. Send notifications (optional)")
    project.compose("exec --detach notifier sh -c 'python -m http.server 8000 2> /tmp/requests'")
    wait_until(lambda: project.compose("exec notifier sh -c 'acp-probe 8000 && echo up'"), "the webhook's server is up")
    project.compose("exec client acp propose quarantine agent-8")
    wait_until(lambda: "POST /hook" in project.compose("exec notifier cat /tmp/requests"), "a notification arrives")


def test_down_without_volumes_keeps_the_cluster(project: Project) -> None:
    project.compose("--profile notifier down")
    project.compose("up --wait")
    assert "agent-7" in project.compose("exec client acp show prop-0001")
    with project.probe():
        pass


def test_archive_directory_is_usable_and_copied(project: Project) -> None:
    project.compose("exec node-1 test -w node/archives")
    project.guide.run("Copy the archives")
    assert project.host.succeeds(f"test -d {project.directory}/archives")


def test_removal_deletes_the_containers_and_volumes(project: Project) -> None:
    project.guide.run("8. Remove the cluster")
    assert (
        project.host.output("docker volume ls --quiet --filter label=com.docker.compose.project=agent-consensus") == ""
    )
    assert project.compose("--profile notifier ps --all --quiet").strip() == ""


def test_guide_has_no_block_that_the_tests_skip(project: Project) -> None:
    assert project.guide.unused() == []
