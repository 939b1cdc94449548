"""Follow upgrade.md on systemd hosts that run the real last release, while its client requests permits.

The last release's own installer and guide create the deployment. The tests share it, and run in the order of this file.
"""

from __future__ import annotations

import json
import re
import sys
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

import pytest
from tests.docs.pages import DOCS, code_blocks, code_spans
from tests.engines.lab import Guide, Host, Lab, PermitProbe, Steps, wait_until
from tests.engines.lab.browser import HostBrowser
from tests.engines.lab.commands import run
from tests.engines.systemd_hosts import (
    CLONE,
    PROPOSAL,
    TOKEN,
    acp,
    clone,
    get_web_certificate,
    pasting,
    reuse_build,
    shared_directory,
    unit_property,
    voter_of,
    wait_until_healthy,
)
from tests.support.last_release import LAST_RELEASE, extract_release
from tests.support.ui.phone import Phone

from replication._util.limits import PROTOCOL_VERSION

CONSOLE: Final = "https://upgrade-services:8443"
GUIDE_CONSOLE: Final = "https://console.example.com:8443"
LIMIT: Final = 50_000
"""The daily limit on refunds in the old guide's policy."""

FIRST_PROTOCOL: Final = f"protocol_version = {PROTOCOL_VERSION - 1}"
"""The voting rule with which the cluster starts, so that it has a version to activate."""


def problems(node: Host) -> set[str]:
    findings = json.loads(node.run("acp doctor --json", check=False).stdout)
    return {finding["message"] for finding in findings}


@dataclass
class Deployment:
    """Four voters, a host with the issuer and the console, and an agent host."""

    nodes: list[Host]
    services: Host
    agents: Host
    shared: str
    phone: Phone
    old_release: str = ""
    """The directory of the last release on every host."""
    token: str = ""
    refunded: int = 0
    """The total that the limit must have counted."""
    waiting_review: str = ""
    """The proposal of a call that waits for Anna throughout the upgrade."""
    problems_before: frozenset[str] = frozenset()

    @property
    def old_clone(self) -> str:
        return f"{self.shared}/old"

    def approve(self, proposal: str) -> None:
        for node in self.nodes[:3]:
            wait_until(lambda node=node: acp(node, f"vote {proposal} approve"), f"{node.name} has voted")

    def refund(self, amount: int, conversation: str, wait_seconds: int = 0) -> Any:
        """Return the sidecar's answer to a refund."""
        call = {"tool": "refund", "arguments": {"amount": amount}, "conversation": conversation}
        body = call | {"wait_seconds": wait_seconds, "messages": [{"role": "user", "content": "Refund my order."}]}
        command = f"curl -sS -H 'Authorization: Bearer {self.token}' 127.0.0.1:8090/v1/permit -d @-"
        return json.loads(self.agents.run(command, stdin=json.dumps(body)).stdout)

    def review(self, conversation: str) -> str:
        """Request a refund that needs an approver, allow it on the phone, and return its proposal."""
        proposal: str = self.refund(450, conversation)["proposal_id"]
        wait_until(lambda: self.phone.approve(proposal), "the phone has approved")
        assert self.refund(450, conversation, wait_seconds=50)["outcome"] == "allowed"
        self.refunded += 450
        return proposal

    def probe(self, tool: str, **arguments: object) -> PermitProbe:
        """Return a client of the last release, whichever release its host has."""
        variables = {"ACP_SIDECAR_TOKEN": self.token}
        return PermitProbe(
            self.agents,
            f"{self.old_release}/bin/python",
            "127.0.0.1:8090",
            tool=tool,
            arguments=arguments,
            env=variables,
        )

    @contextmanager
    def load(self) -> Iterator[None]:
        """Request reads and limited refunds during the block, and require that every one is granted."""
        with self.probe("get_balance") as reads, self.probe("refund", amount=1) as refunds:
            yield
            refunds.wait_for_grants(2)
        self.refunded += refunds.granted
        assert reads.refusals + refunds.refusals == []

    def install(self, host: Host, source: str = CLONE, *, check: bool = True) -> Steps:
        guide = Guide("operate/upgrade.md", {"On the host, with systemd": [host]}, cwd=source)
        return guide.run("Upgrade the nodes", blocks=[0], check=check, timeout=900)


def installed_release(host: Host) -> str:
    """Return the directory of a host's release. Its name has a digest, which tells two builds of one version apart."""
    return host.output("readlink /opt/acp")


def running_releases(host: Host) -> dict[str, str]:
    """Return the directory of the release from which the process of each running unit was started."""
    units = host.output("systemctl list-units --plain --no-legend --state running 'acp-*' | cut -d ' ' -f 1").split()
    commands = {unit: host.read(f"/proc/{unit_property(host, unit, 'MainPID')}/cmdline") for unit in units}
    return {
        unit.removesuffix(".service"): re.findall(r"/opt/acp-releases/[^/]+", command)[0]
        for unit, command in commands.items()
    }


def deploy(deployment: Deployment, source: Path) -> None:
    """Follow the last release's guides, with the policy of its one-voter.md, and enroll Anna's phone."""
    nodes, services, agents = deployment.nodes, deployment.services, deployment.agents
    first, others = nodes[0], [*nodes[1:], services, agents]
    pages = source / "deploy/docs/operate"
    titles = {"On the issuer's host": [services], "On the agent host": [agents], "On each voter's host": nodes}
    guide = Guide(pages / "deploy.md", titles)
    old_clone = {CLONE: deployment.old_clone}
    guide.run("Install the software", hosts={"On every host": [first]}, replace=old_clone, timeout=900)
    reuse_build(first, others, deployment.shared)
    guide.run("Install the software", hosts={"On every host": others}, replace=old_clone)
    deployment.old_release = installed_release(first)

    files = {code.partition("\n")[0]: code for _, code in code_blocks(pages / "one-voter.md")}
    services.write("/root/rules.toml", f"{FIRST_PROTOCOL}\n{files['# rules.toml']}")
    for node in nodes:
        node.write("/root/policy.toml", files["# policy.toml"])
    voters = " ".join(f"--voter {voter_of(node)}" for node in nodes)
    create = f"acp admin issuer create --name production --address {services.name}:7443 --rules rules.toml {voters}"
    tokens = guide.run_code("On the issuer's host", create).find_all(TOKEN)
    names = {node.name: node.name for node in nodes}
    changes = {"$NAME.example.com": names, "--policy manual": "--policy policy.toml --approvers team:1:1"}
    guide.run("Found the cluster", blocks=[1], replace=changes | pasting(dict(zip(names, tokens, strict=True))))

    guide = Guide(pages / "services.md", titles)
    get_web_certificate(services, deployment.shared)
    guide.run("Add the console", replace={GUIDE_CONSOLE: CONSOLE})
    token = guide.run("Join an agent host", blocks=[0]).find(TOKEN)
    cluster = {"CLUSTER_ID": acp(first, "status")["cluster_id"]}
    guide.run("Join an agent host", blocks=[1], env=cluster, replace=pasting(token) | {GUIDE_CONSOLE: CONSOLE})
    deployment.token = agents.output("acp sidecar token agent-7")

    with ThreadPoolExecutor() as pool:
        invited = pool.submit(guide.run_code, "On the issuer's host", "acp admin approvers invite anna >/root/link")
        deployment.phone.scan(wait_until(lambda: services.output("grep ^https /root/link"), "the link appears"))
        request = invited.result().find(r"approvers enroll (\S+)")
    first.write("/root/anna.device.json", services.read(request))
    deployment.approve(acp(first, "admin approvers enroll anna.device.json")["id"])

    first.write("/etc/acp/node-1.passphrase", "example backup passphrase\n", 0o600)
    first.run("chown acp /etc/acp/node-1.passphrase")
    guide = Guide(pages / "backup.md", {"On the host, with systemd": [first]}, env={"NAME": "node-1"})
    guide.run("Schedule daily backups")


@pytest.fixture(scope="module")
def deployment(lab: Lab, boot: Callable[..., Host], tmp_path_factory: pytest.TempPathFactory) -> Iterator[Deployment]:
    """A deployment of the last release that has been in use. Its hosts also have a clone of the working tree."""
    source = tmp_path_factory.mktemp("release")
    extract_release(LAST_RELEASE, source)
    for name in ("build", "runtime"):
        lab.cache.add_wheels(run(sys.executable, source / "deploy/packages.py", "list", name).stdout)
    names = ("node-1", "node-2", "node-3", "node-4", "services", "agents")
    *nodes, services, agents = hosts = [boot(f"upgrade-{name}") for name in names]
    first = nodes[0]
    with shared_directory(first) as shared:
        clone(hosts, shared)
        # The web certificate has the guide's host name, whereas these hosts keep to their own names.
        result = Deployment(nodes, services, agents, shared, Phone(HostBrowser(agents, CONSOLE, "--insecure")))
        run("cp", "--archive", source, f"{lab.state}{result.old_clone}")
        deploy(result, source)

        result.review("before the upgrade")
        quarantine = acp(first, "propose quarantine agent-9")["id"]
        result.approve(quarantine)
        wait_until(lambda: first.succeeds(f"acp proposal certificate {quarantine} -o decision.json"), "it is decided")
        first.run("acp audit export -o before.jsonl")
        result.problems_before = frozenset(problems(first))
        result.waiting_review = result.refund(450, "during the upgrade")["proposal_id"]
        yield result


def test_installer_with_an_unknown_key_leaves_the_last_release_running(deployment: Deployment) -> None:
    first = deployment.nodes[0]
    policy = "/etc/acp/node-1/policy/policy.toml"
    original = first.read(policy)
    first.write(policy, f"unknown = true\n{original}")
    process = unit_property(first, "acp-node@node-1", "MainPID")
    [(_, refused)] = deployment.install(first, check=False).results
    first.write(policy, original)

    assert (refused.code, "policy.toml:1: unknown key 'unknown'" in refused.stderr) == (1, True), refused.stderr
    assert unit_property(first, "acp-node@node-1", "MainPID") == process
    assert installed_release(first) == deployment.old_release


def test_upgrade_and_rollback_of_nodes_fail_no_permit(deployment: Deployment) -> None:
    first, *others = deployment.nodes
    [back_up] = [span for span in code_spans(DOCS / "operate/upgrade.md") if "backup" in span and "$NAME" in span]
    with deployment.load():
        first.run(back_up, env={"NAME": "node-1"})
        deployment.install(first)
        reuse_build(first, [*others, deployment.services, deployment.agents], deployment.shared)
        deployment.install(others[0])
        deployment.review("with two nodes of each release")
        deployment.install(first, deployment.old_clone)
        assert running_releases(first) == {"acp-node@node-1": deployment.old_release}
        for node in (*others[1:], first):
            deployment.install(node)
    new = installed_release(first)
    assert new != deployment.old_release
    for node in deployment.nodes:
        assert running_releases(node) == {f"acp-node@{voter_of(node)}": new}


def test_upgrade_and_rollback_of_other_hosts_keep_the_old_client_working(deployment: Deployment) -> None:
    new = installed_release(deployment.nodes[0])
    for source, release in ((CLONE, new), (deployment.old_clone, deployment.old_release), (CLONE, new)):
        with deployment.load():
            deployment.install(deployment.services, source)
        with deployment.probe("get_balance") as reads:  # The guide says that the sidecar's restart interrupts calls.
            deployment.install(deployment.agents, source)
            reads.wait_for_grants(3)
        assert running_releases(deployment.services) == {"acp-console": release, "acp-issuer": release}
        assert running_releases(deployment.agents) == {"acp-sidecar": release}
        assert deployment.services.output("acp admin issuer token viewer auditor")


def test_doctor_after_the_upgrade_reports_only_the_vote_that_remains(deployment: Deployment) -> None:
    wait_until_healthy(deployment.nodes)
    [reminder] = problems(deployment.nodes[0]) - deployment.problems_before
    assert f"this release has version {PROTOCOL_VERSION}" in reminder


def test_activation_of_the_newest_protocol_fails_no_permit(deployment: Deployment) -> None:
    first = deployment.nodes[0]
    guide = Guide("operate/membership.md", {"On the node's host": [first], "On each voter's host": deployment.nodes})
    heading, newest = "Change the voting rules", f"protocol_version = {PROTOCOL_VERSION}"
    with deployment.load():
        guide.run(heading, blocks=[0])
        first.run(f"sed -i 's/^{FIRST_PROTOCOL}/{newest}/' rules.toml")
        proposal = guide.run(heading, blocks=[1], stdin="y\n").find(PROPOSAL)
        for node in deployment.nodes[:3]:
            guide.run(
                heading, blocks=[2], hosts={"On each voter's host": [node]}, env={"PROPOSAL": proposal}, stdin="y\n"
            )
        wait_until(lambda: newest in first.output("acp admin rules show"), "the version is active")


def test_approver_limit_and_quarantine_after_the_upgrade_still_work(deployment: Deployment) -> None:
    assert deployment.review("during the upgrade") == deployment.waiting_review
    for node in deployment.nodes:
        assert int(acp(node, "policy limits")["limits"][0]["used"]) == deployment.refunded
    assert deployment.refund(LIMIT - deployment.refunded + 1, "above the limit")["outcome"] == "denied"
    gate = "runuser -u nobody -- acp gate {} --dir /etc/acp"
    codes = [deployment.agents.run(gate.format(agent), check=False, cwd="/").code for agent in ("agent-7", "agent-9")]
    assert codes == [0, 4]


def test_records_of_the_last_release_after_the_upgrade_still_verify(deployment: Deployment) -> None:
    first = deployment.nodes[0]
    first.run("acp audit export -o after.jsonl")
    # The first line of an export describes the export itself.
    before, after = (first.read(f"/root/{name}.jsonl").splitlines()[1:] for name in ("before", "after"))
    assert len(after) > len(before) > 1
    assert after[: len(before)] == before
    first.run("for file in before.jsonl after.jsonl decision.json; do acp verify $file; done")
    assert [node["result"] for node in acp(first, "audit verify")["nodes"]] == ["valid"] * 4


def test_backup_of_the_last_release_after_the_activation_restores_its_node(deployment: Deployment) -> None:
    first = deployment.nodes[0]
    first.run(
        "cp $(ls /var/backups/acp/node-1-*.backup | tail -n 1) node-1.backup; cp /etc/acp/*.passphrase passphrase"
    )
    first.run("systemctl stop acp-node@node-1; rm -r /var/lib/acp/node-1")
    Guide("operate/backup.md", {"On the new host": [first]}, env={"NAME": "node-1"}).run("Restore a lost host")
    wait_until_healthy(deployment.nodes)
