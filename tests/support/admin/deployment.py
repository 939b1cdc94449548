"""Run the commands of the operator guides, word for word, on simulated hosts.

Run this module inside a fresh network namespace: `python -m tests.support.admin.deployment DIRECTORY`. It logs its
progress to stderr, and prints its observations to stdout as JSON.

Each host is a directory and a network namespace. A stand-in for `systemctl` manages one process per host.

The module runs every `sh` block of the guides that `operator_guides` does not leave to the engine tests. The block's
title selects the hosts (see `TARGETS`), and the suffix `FOREGROUND` marks a command that keeps running.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import StrEnum
from functools import cached_property, partial
from pathlib import Path
from textwrap import dedent
from typing import Any, Final
from urllib.request import urlopen

from tests.docs.pages import DOCS, ROOT, code_blocks, tokens
from tests.engines.lab.guide import parse
from tests.support.admin.operator_guides import WITHOUT_SYSTEMD, needs_engine

from acp_harness.faults.testbed.namespaces import PORT, SUBNET, Namespaces
from replication._util.files import write_private
from replication.api.client import Client, ClusterOverview, merge
from replication.api.messages.voting import ProposalInfo
from replication.cli.common.main import ExitCode
from replication.consensus.rules import verdict_quorum
from replication.errors import RemoteError

GUIDES: Final = DOCS / "operate"

INITIAL_NODES: Final = ("node-1", "node-2", "node-3", "node-4")
ADDED_NODE: Final = "node-5"
NODES: Final = (*INITIAL_NODES, ADDED_NODE)
EXECUTOR: Final = "executor-1"
CA_HOST: Final = "ca-host"
CLIENT_HOST: Final = "client-host"
CA_DIR: Final = "ca"
ADMIN_DIR: Final = "admin"
ISSUER_ADDRESS: Final = f"{SUBNET}.254:7443"
WAIT_SECONDS: Final = 60.0

EXECUTOR_OPTIONS: Final = "--command 'dd of=executed.json oflag=append conv=notrunc status=none'"
"""The value of `ACP_OPTIONS` in the executor's systemd unit. It matches the example in services.md."""

VERIFY: Final = f"""acp proposal certificate $PROPOSAL -o decision.json --dir {ADMIN_DIR}
acp verify decision.json --genesis {ADMIN_DIR}/genesis.json
acp audit export -o audit.jsonl --dir {ADMIN_DIR}
acp verify audit.jsonl --genesis {ADMIN_DIR}/genesis.json
"""
SYSTEMCTL: Final = f"""#!/bin/sh
# Usage: systemctl start|stop|restart|enable UNIT@NAME
exec {sys.executable} -m tests.support.admin.deployment systemctl "$1" "$2"
"""
SYSTEMD_RUN: Final = """#!/bin/sh
# Usage: systemd-run --wait --uid USER -- COMMAND...
shift 4 && exec "$@"
"""


class Target(StrEnum):
    """The group of hosts on which a code block runs."""

    CA = "ca"
    NODE = "node"
    """The nodes that the procedure applies to."""
    VOTERS = "voters"
    """A commit quorum of voters."""
    CLIENT = "client"
    EVERY_NODE = "every node"
    ALL = "all"
    """The initial nodes and the executor."""


TARGETS: Final = {
    "On the CA host": Target.CA,
    "On the issuer's host": Target.CA,
    "On each node's host": Target.NODE,
    "On the node's host": Target.NODE,
    "On the new host": Target.NODE,
    "On each voter's host": Target.VOTERS,
    "On the agent host": Target.CLIENT,
    "On Alice's machine": Target.CLIENT,
    "On an operator's machine": Target.CLIENT,
    "On every node's host": Target.EVERY_NODE,
    "On every host": Target.ALL,
}
"""The hosts that each code block title stands for."""

ENGINE_TITLE: Final = 'sh title="On the host, with systemd"'
"""The title of a code block that needs a real systemd host. `tests/engines` runs such blocks."""

FOREGROUND: Final = ", in the foreground"
"""The title suffix of a code block that starts a long-running process."""


@dataclass(frozen=True, slots=True)
class CodeBlock:
    """A runnable code block of a guide."""

    target: Target
    keeps_running: bool
    code: str


def parse_block(info: str, code: str) -> CodeBlock:
    """Parse an `sh` block. An unknown title raises `ValueError`, so that no block is skipped by accident."""
    match = re.fullmatch(f'sh title="(.+?)({FOREGROUND})?"', info)
    if match is None or match[1] not in TARGETS:
        raise ValueError(f"the code block {info!r} needs one of these titles: {', '.join(TARGETS)}")
    return CodeBlock(TARGETS[match[1]], bool(match[2]), code)


def sections() -> dict[str, list[CodeBlock]]:
    """Return the runnable code blocks of all guides, keyed by "PAGE: HEADING" in page order."""
    blocks: dict[str, list[CodeBlock]] = {}
    for page in sorted(GUIDES.glob("*.md")):
        page_tokens = tokens(page)
        heading = ""
        for index, token in enumerate(page_tokens):
            if token.type == "heading_open":
                heading = page_tokens[index + 1].content
            elif needs_engine(page.name, heading):
                continue
            elif token.type == "fence" and token.info.partition(" ")[0] == "sh" and token.info != ENGINE_TITLE:
                blocks.setdefault(f"{page.name}: {heading}", []).append(parse_block(token.info, token.content))
    return blocks


def systemctl(verb: str, instance: str) -> None:
    """Start or stop the command of a unit in deploy/systemd, with the working directory as the user's home."""
    unit, _, name = instance.partition("@")
    unit_text = (ROOT / "deploy" / "systemd" / f"{unit}@.service").read_text(encoding="utf-8")
    exec_start = next(line for line in unit_text.splitlines() if line.startswith("ExecStart=/opt/acp/bin/"))
    command_line = re.sub("/var/lib/[a-z-]+/%i", name, exec_start.removeprefix("ExecStart=/opt/acp/bin/"))
    command = shlex.split(command_line.replace("$ACP_OPTIONS", EXECUTOR_OPTIONS))
    pid_file = Path("service.pid")
    if verb in ("stop", "restart"):
        stop_service(pid_file, signal.SIGTERM)
    if verb in ("start", "restart"):
        with Path("service.log").open("ab") as log:
            process = subprocess.Popen(command, stdout=log, stderr=log, start_new_session=True)
        pid_file.write_text(str(process.pid), encoding="ascii")


def stop_service(pid_file: Path, stop_signal: signal.Signals) -> None:
    """Signal the process group in a PID file, and wait until all of its processes have exited."""
    if not pid_file.exists():
        return
    group = int(pid_file.read_text(encoding="ascii"))
    pid_file.unlink()
    deadline = time.monotonic() + WAIT_SECONDS
    with contextlib.suppress(ProcessLookupError):
        os.killpg(group, stop_signal)
    while is_running(group):
        if time.monotonic() > deadline:
            os.killpg(group, signal.SIGKILL)
            raise SystemExit(f"process group {group} did not exit within {WAIT_SECONDS:g} s")
        time.sleep(0.05)


def is_running(group: int) -> bool:
    """Return whether a process group contains a process that is not a zombie."""
    for stat in Path("/proc").glob("[0-9]*/stat"):
        with contextlib.suppress(OSError):
            state, _, process_group = stat.read_text(encoding="utf-8").rpartition(") ")[2].split()[:3]
            if int(process_group) == group and state != "Z":
                return True
    return False


def wait_until(condition: Callable[[], Any], description: str) -> Any:
    """Poll `condition` until it returns a true value, and return that value."""
    deadline = time.monotonic() + WAIT_SECONDS
    while not (result := condition()):
        if time.monotonic() > deadline:
            raise SystemExit(f"timed out after {WAIT_SECONDS:g} s waiting until {description}")
        time.sleep(0.1)
    return result


class Hosts:
    """The simulated hosts and the processes that run on them."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.networks = Namespaces([*NODES, EXECUTOR])
        (directory / "bin").mkdir()
        for name, script in {"systemctl": SYSTEMCTL, "systemd-run": SYSTEMD_RUN}.items():
            (directory / "bin" / name).write_text(script, encoding="utf-8")
            (directory / "bin" / name).chmod(0o755)
        for host in (CA_HOST, CLIENT_HOST, *NODES, EXECUTOR):
            self.create(host)
        self.services: list[subprocess.Popen[bytes]] = []

    def create(self, host: str) -> None:
        """Create a host whose directory contains only the backup passphrase."""
        (self.directory / host).mkdir()
        write_private(self.directory / host / "passphrase", b"example backup passphrase\n")

    def copy(self, source: str, file: str, destination: str) -> None:
        """Copy a file from one host to another, as the text between two code blocks asks the reader to."""
        shutil.copy(self.directory / source / file, self.directory / destination)

    def environment(self, host: str, **overrides: str) -> dict[str, str]:
        """Return a host's environment, including the shell variables that the guides use."""
        address = dict(zip((*NODES, EXECUTOR), Namespaces.hosts(len(NODES) + 1), strict=True)).get(host, "")
        variables = {"NAME": host, "HOST": address, "ADDRESS": f"{address}:{PORT}", "HOSTS": str(self.directory)}
        variables |= {"DIR": host, "CA_DIR": CA_DIR, "ACP_ISSUER_DIR": "issuer", "ISSUER_ADDRESS": ISSUER_ADDRESS}
        variables |= {"BACKUPS": ".", **({"ACP_NODE_DIR": host} if host in NODES else {})}
        path = f"{self.directory / 'bin'}:{Path(sys.executable).parent}:{os.environ['PATH']}"
        return {**os.environ, **variables, "PATH": path, "PYTHONPATH": str(ROOT), **overrides}

    def start(self, host: str, code: str, environment: dict[str, str], **options: Any) -> Any:
        """Start a shell script on a host, and return its process."""
        command = ["sh", "-eu", "-c", code]
        if host not in (CA_HOST, CLIENT_HOST):  # These hosts use the outer namespace, which contains the bridge.
            command = self.networks.command(host, command)
        return subprocess.Popen(command, cwd=self.directory / host, env=environment, start_new_session=True, **options)

    def run(self, hosts: tuple[str, ...], code: str, **variables: str) -> None:
        """Run a shell script on several hosts concurrently, and exit if it fails on any host."""
        processes = {
            host: self.start(host, code, self.environment(host, **variables), stdout=sys.stderr) for host in hosts
        }
        # The doctor's findings depend on the test machine, for example on its free disk space.
        expected = (0, ExitCode.CONFLICT) if code.endswith("acp doctor\n") else (0,)
        for host, process in processes.items():
            if process.wait(120) not in expected:
                raise SystemExit(f"{host}: this script exited with code {process.returncode}:\n{code}")

    def serve(self, hosts: tuple[str, ...], code: str) -> None:
        """Start a long-running shell script on several hosts, without waiting for it to exit."""
        for host in hosts:
            with (self.directory / host / "service.log").open("ab") as log:
                process = self.start(host, code, self.environment(host), stdout=log, stderr=log)
            (self.directory / host / "service.pid").write_text(str(process.pid), encoding="ascii")
            self.services.append(process)

    def query(self, *arguments: str) -> Any:
        """Run `acp` as the administrator on the CA host, and return its JSON output."""
        result = subprocess.run(
            ["acp", *arguments, "--dir", ADMIN_DIR, "--json"],
            cwd=self.directory / CA_HOST,
            env=self.environment(CA_HOST),
            capture_output=True,
            timeout=60,
            check=False,
        )
        return json.loads(result.stdout)

    def stop(self) -> None:
        """Stop the services on all hosts."""
        for host in (*NODES, EXECUTOR, CA_HOST):
            stop_service(self.directory / host / "service.pid", signal.SIGTERM)


class Operator:
    """A simulated operator who follows the guides and records the results."""

    def __init__(self, hosts: Hosts) -> None:
        self.hosts = hosts
        self.voters = list(INITIAL_NODES)
        self.sections = sections()
        self.unused = {(section, index) for section, blocks in self.sections.items() for index in range(len(blocks))}
        """The section and the position of each block that has not run yet."""
        self.executions: dict[str, Any] = {}
        """The outcome of each executed proposal, by target."""
        self.started_at = time.monotonic()

    @cached_property
    def client(self) -> Client:
        """The administrator's client, which polls the cluster between the steps of a guide."""
        return Client.from_directory(self.hosts.directory / CA_HOST / ADMIN_DIR, "admin")

    def reconnect(self) -> None:
        """Close the client, so that its next use loads the current TLS files."""
        self.client.close()
        del self.client

    def deploy(self) -> None:
        """Found the cluster, add an administrator and an executor, and verify a first decision."""
        hosts = self.hosts
        step = partial(self.run, f"services.md: {WITHOUT_SYSTEMD}", "")
        step(0)
        wait_until(issuer_listens, "the issuer listens")
        for node in INITIAL_NODES:
            hosts.copy(CA_HOST, f"tokens/{node}.token", node)
        step(1)
        hosts.run(INITIAL_NODES, "until acp status; do sleep 1; done")
        log = (hosts.directory / INITIAL_NODES[0] / "service.log").read_text(encoding="utf-8")
        # The reader continues with this section of deploy.md, without sudo. The name alice is needed later.
        [connect] = [block.code for block in parse(GUIDES / "deploy.md") if block.heading == "Connect the admin"]
        connect = connect.replace("sudo ", "").replace("alice", ADMIN_DIR)
        hosts.run((CA_HOST,), connect, CLUSTER_ID=re.findall(r"Cluster ID: (\w+)", log)[0])
        self.wait_until_healthy()
        self.admit("executor", EXECUTOR)
        self.terminate_agent("agent-7")
        hosts.run((CA_HOST,), VERIFY, PROPOSAL=[*self.client.list_proposals()][-1].id)

    def admit(self, role: str, host: str, token_options: str = "") -> None:
        """Let a node or an executor join, start its service, and approve it, as the guides do on systemd hosts."""
        hosts = self.hosts
        hosts.run((CA_HOST,), f"acp admin issuer token {role} {host} {token_options} > {host}.token")
        hosts.copy(CA_HOST, f"{host}.token", host)
        options = "--address $ADDRESS --policy manual" if role == "node" else ""
        hosts.run((host,), f"acp join --token-file $NAME.token --dir $NAME {options} --json > joined.json")
        proposal_id = json.loads((hosts.directory / host / "joined.json").read_bytes())["proposal_id"]
        voters = [voter for voter in self.voters if voter != host][: verdict_quorum(len(self.voters))]
        wait_until(lambda: self.latest_proposal(voters) == proposal_id, "all voters have the proposal")
        hosts.run(tuple(voters), f"acp vote {proposal_id} approve")
        hosts.run((host,), f"systemctl start acp-{role}@$NAME")
        if role == "node" and host not in self.voters:
            self.voters.append(host)
        self.wait_until_healthy()

    def follow(self, section: str, node: str, *positions: int, **variables: str) -> None:
        """Do what `run` does, and wait until the cluster is healthy again."""
        self.run(section, node, *positions, **variables)
        self.reconnect()  # After a CA rotation, nodes close the connections that use the old CA.
        self.wait_until_healthy()

    def run(self, section: str, node: str, *positions: int, **variables: str) -> None:
        """Run a section's blocks for a node, with the reader's shell variables.

        Without positions, all blocks run. An empty `node` stands for all initial nodes.
        """
        for index in positions or range(len(self.sections[section])):
            self.run_block(self.sections[section][index], node, variables)
            self.unused.discard((section, index))
        self.log_progress(section, node or "all nodes")

    def run_code(self, title: str, code: str, node: str, **variables: str) -> None:
        """Run commands that no guide shows, as if they were a block with this title."""
        self.run_block(parse_block(f'sh title="{title}"', dedent(code)), node, variables)

    def run_block(self, block: CodeBlock, node: str, variables: dict[str, str]) -> None:
        # Exactly a commit quorum votes, because a further vote would fail on a decided change of the cluster.
        voters = [voter for voter in self.voters if voter != node][: verdict_quorum(len(self.voters))]
        hosts_by_target = {
            Target.CA: (CA_HOST,),
            Target.NODE: (node,) if node else INITIAL_NODES,
            Target.VOTERS: tuple(voters),
            Target.ALL: (*INITIAL_NODES, EXECUTOR),
            Target.CLIENT: (CLIENT_HOST,),
            Target.EVERY_NODE: tuple(self.voters),
        }
        implied = {"NAME": node} if block.target in (Target.CA, Target.CLIENT) else {}
        if "$PROPOSAL" in block.code:
            implied["PROPOSAL"] = wait_until(partial(self.latest_proposal, voters), "all voters have the proposal")
        if block.keeps_running:
            self.hosts.serve(hosts_by_target[block.target], block.code)
        else:
            self.hosts.run(hosts_by_target[block.target], block.code, **(implied | variables))

    def log_progress(self, section: str, node: str) -> None:
        sys.stderr.write(f"--- {time.monotonic() - self.started_at:.1f} s: {section} ({node})\n")

    def overview(self) -> ClusterOverview | None:
        """Return the merged status of all nodes, or None if no node responds."""
        statuses = self.client.survey()
        return merge(statuses) if statuses else None

    def wait_until_healthy(self) -> None:
        """Wait until every voter is reachable, connected to its peers, signing and up to date."""

        def is_healthy() -> bool:
            overview = self.overview()
            return (
                overview is not None
                and sorted(voter.id for voter in overview.voters) == sorted(self.voters)
                and overview.all_connected
                and overview.settled
                and not overview.signing_disabled_reason
            )

        wait_until(is_healthy, f"{', '.join(self.voters)} are healthy")

    def terminate_agent(self, target: str) -> None:
        """Propose a termination, approve it with a commit quorum of the initial nodes, and wait for its receipt."""
        proposal = self.client.propose("terminate", target, timeout_seconds=WAIT_SECONDS)
        quorum = verdict_quorum(len(self.voters))

        def ready_voters() -> list[str]:
            statuses = self.client.survey()
            signing = [
                node for node in INITIAL_NODES if node in statuses and not statuses[node].signing_disabled_reason
            ]
            voters: list[str] = [*signing[:quorum]]
            return voters if len(voters) == quorum and self.all_have_proposal(proposal, voters) else []

        voters = wait_until(ready_voters, "a quorum of the initial nodes is signing and has the proposal")
        self.hosts.run(tuple(voters), f"acp vote {proposal.id} approve")
        self.record_execution(proposal.id)

    def latest_proposal(self, nodes: Sequence[str]) -> str | None:
        """Return the ID of the latest proposal, or None if the nodes do not agree on it yet."""
        proposal_ids = {[*self.client.list_proposals(node=node)][-1].id for node in nodes}
        return proposal_ids.pop() if len(proposal_ids) == 1 else None

    def all_have_proposal(self, proposal: ProposalInfo, nodes: Sequence[str]) -> bool:
        try:
            return all(self.client.get_proposal(proposal.id, node=node) for node in nodes)
        except RemoteError:
            return False

    def record_execution(self, proposal_id: str) -> None:
        """Wait until a proposal has been executed, and add its outcome to `executions`."""

        def executed_proposal() -> ProposalInfo | None:
            proposal = self.client.get_proposal(proposal_id)
            return proposal if proposal.status == "executed" else None

        proposal = wait_until(executed_proposal, f"{proposal_id} has a receipt")
        self.executions[proposal.target] = {
            "decision": proposal.decision,
            "executors": [receipt.executor_id for receipt in proposal.receipts],
        }

    def kill(self, node: str) -> None:
        stop_service(self.hosts.directory / node / "service.pid", signal.SIGKILL)

    def lose_host(self, node: str) -> Path:
        """Kill a node and replace its host with an empty host. Return the directory with the old host's files."""
        self.kill(node)
        old_files = self.hosts.directory / f"{node}-lost"
        shutil.rmtree(old_files, ignore_errors=True)
        shutil.move(self.hosts.directory / node, old_files)
        self.hosts.create(node)
        return old_files


def follow_all_guides(operator: Operator) -> dict[str, Any]:
    """Run every section in an order that meets its preconditions, and return the observations."""
    hosts = operator.hosts
    operator.deploy()
    operator.run("troubleshooting.md: Diagnose the cluster", "node-1")
    operator.run_code("On the node's host", "acp node health --service ready\nacp policy reload", "node-1")
    for node in INITIAL_NODES[:2]:  # With two nodes, one still serves metrics after the coordinator is killed.
        enable_metrics = "acp join --dir $DIR --metrics $HOST:9101\nsystemctl restart acp-node@$NAME"
        operator.run_code("On the node's host", enable_metrics, node)
        operator.reconnect()
        operator.wait_until_healthy()
    for node in INITIAL_NODES[2:]:
        operator.follow("upgrade.md: Upgrade the nodes", node)
    failover = observe_coordinator_failure(operator)
    rotate_ca(operator)
    operator.terminate_agent("agent-after-ca-rotation")
    operator.admit("node", ADDED_NODE)
    operator.lose_host("node-3")
    operator.admit("node", "node-3", "--replace")

    for node in ("node-1", "node-2"):
        operator.follow("backup.md: Back up a node", node)
    operator.terminate_agent("agent-after-backup")
    old_files = operator.lose_host("node-1")
    shutil.copy(old_files / "node-1.backup", hosts.directory / "node-1")
    operator.run("backup.md: Recover the settings", "node-1", SETTINGS="settings")
    operator.follow("backup.md: Restore a lost host", "node-1")
    operator.follow("backup.md: Repair a damaged database", "node-2", BACKUP="node-2.backup")

    quorum_loss = observe_quorum_loss(operator)
    operator.terminate_agent("agent-after-quorum-loss")
    operator.follow("troubleshooting.md: Investigate a faulty voter", "node-1")
    replace_issuer(operator, "node-1")
    grant_and_revoke_access(operator, "node-1")
    archive(operator)
    change_voting_rules(operator)
    prepare_successor(operator, "node-2")
    return {
        "unused_blocks": sorted(operator.unused),
        "executions": operator.executions,
        "executor_input": (hosts.directory / EXECUTOR / "executed.json").read_text(encoding="utf-8"),
        "failover": failover,
        "quorum_loss": quorum_loss,
    }


def rotate_ca(operator: Operator) -> None:
    hosts = operator.hosts
    section = "membership.md: Rotate the CA"
    rotate_issuer = partial(operator.run, "membership.md: Rotate the issuer's key", "node-1")

    def everywhere(position: int) -> None:
        """Run a block for every service, and for the administrator's directory."""
        for host in (*INITIAL_NODES, EXECUTOR, CA_HOST):
            hosts.copy(CA_HOST, "ca/ca/ca.crt", host)
        operator.run(section, "node-1", position)
        hosts.run((CA_HOST,), operator.sections[section][position].code, DIR=ADMIN_DIR)

    operator.run(section, "node-1", 0)
    everywhere(1)
    rotate_issuer()
    everywhere(2)
    operator.run(section, "node-1", 3)
    rotate_issuer()
    everywhere(1)
    operator.reconnect()
    operator.wait_until_healthy()


def replace_issuer(operator: Operator, node: str) -> None:
    """Lose the issuer, create another, and let one node join it."""
    operator.kill(CA_HOST)
    shutil.rmtree(operator.hosts.directory / CA_HOST / "issuer")
    operator.hosts.copy(node, f"{node}/genesis.json", f"{CA_HOST}/{CA_DIR}")
    section = "membership.md: Add an issuer to an existing cluster"
    operator.run(section, node, 0)
    operator.hosts.serve((CA_HOST,), "acp service issue")
    operator.run(section, node, 1, ROLE="node")
    operator.hosts.copy(CA_HOST, f"{node}.token", node)
    wait_until(issuer_listens, "the issuer listens")
    operator.follow(section, node, 2)


def issuer_listens() -> bool:
    host, _, port = ISSUER_ADDRESS.partition(":")
    with socket.socket() as connection:
        return connection.connect_ex((host, int(port))) == 0


def grant_and_revoke_access(operator: Operator, node: str) -> None:
    """Let Alice join and cast a node's vote. Then revoke her certificate, and wait until the nodes reject it."""
    hosts = operator.hosts
    section = "membership.md: Issue a client certificate"
    operator.run(section, node, 0)
    hosts.copy(CA_HOST, "alice.token", CLIENT_HOST)
    operator.run(section, node, 1, CLUSTER_ID=hosts.query("status")["cluster_id"])

    hosts.copy(CLIENT_HOST, "alice/clients/operator.crt", node)
    proposal = operator.client.propose("quarantine", "agent-of-alice", node=node, timeout_seconds=WAIT_SECONDS)
    operator.run_code("On the node's host", "acp node pin alice operator.crt", node)
    operator.run_code("On Alice's machine", f"acp vote {proposal.id} approve --node $NAME --dir alice", node)

    with Client.from_directory(hosts.directory / CLIENT_HOST / "alice", "operator") as alice:
        wait_until(alice.survey, "the nodes answer Alice")
        operator.run("membership.md: Revoke a TLS certificate", node)
        wait_until(lambda: not alice.survey(), "no node answers Alice")


def archive(operator: Operator) -> None:
    """Shrink the audit log, fill it until node-1 has archived by itself, and copy and verify the archives."""
    rules = "membership.md: Change the voting rules"
    operator.run(rules, "node-1", 0)
    file = operator.hosts.directory / "node-1" / "rules.toml"
    text = file.read_text(encoding="utf-8")
    file.write_text(re.sub(r"(?m)^audit_log_mib = .*", "audit_log_mib = 64", text), encoding="utf-8")
    operator.follow(rules, "node-1", 1)
    operator.follow(rules, "node-1", 2)
    wait_until(lambda: operator.client.epoch().rules.audit_log_mib == 64, "the rules apply")
    node = operator.hosts.directory / "node-1"
    for _ in range(64):  # These proposals take between a third and three quarters of the node's share.
        operator.client.propose("release", "filler", {"text": "x" * 60_000}, expiry_ms=1, node="node-1")
    wait_until(lambda: b"deleted the archived" in (node / "service.log").read_bytes(), "node-1 has deleted the blocks")
    operator.follow("backup.md: Archive the audit log", "node-1", BACKUPS="storage")


def change_voting_rules(operator: Operator) -> None:
    """Put the guide's examples into the voting rules, and wait until the cluster has adopted them."""
    section = "membership.md: Change the voting rules"
    operator.run(section, "node-1", 0)
    examples = "".join(code for language, code in code_blocks(GUIDES / "membership.md") if language == "toml")
    file = operator.hosts.directory / "node-1" / "rules.toml"
    file.write_text(f"{file.read_text(encoding='utf-8')}\n{examples}", encoding="utf-8")
    operator.follow(section, "node-1", 1)
    operator.follow(section, "node-1", 2)
    wait_until(lambda: "throttle" in json.dumps(operator.hosts.query("admin", "rules", "show")), "the rules apply")


def prepare_successor(operator: Operator, node: str) -> None:
    """Write a recovery file from a node's backup. test_successor.py founds clusters from such files."""
    (operator.hosts.directory / CLIENT_HOST / "sources").mkdir()
    operator.hosts.copy(node, f"{node}.backup", f"{CLIENT_HOST}/sources")
    operator.hosts.copy(node, f"{node}/genesis.json", CLIENT_HOST)
    operator.run("troubleshooting.md: Create a successor cluster", node)


def observe_coordinator_failure(operator: Operator) -> dict[str, Any]:
    """Kill the coordinator, and return how the status, doctor, report and metrics show the failover."""
    hosts = operator.hosts
    status_before = hosts.query("status")
    earlier_view_changes = len(hosts.query("audit", "report")["view_changes"])
    killed = status_before["coordinator"]
    survivor = next(node for node in INITIAL_NODES[:2] if node != killed)
    address = hosts.environment(survivor)["HOST"]
    operator.kill(killed)
    operator.terminate_agent("agent-after-failover")

    def metric(name: str) -> float:
        with urlopen(f"http://{address}:9101/metrics", timeout=10) as response:
            lines = response.read().decode().splitlines()
        return float(next(line for line in lines if line.startswith(name)).rpartition(" ")[2])

    reachable = f'acp_voter_reachable{{voter="{killed}"}}'
    wait_until(lambda: metric(reachable) == 0, f"{reachable} is 0 on {survivor}")

    def new_view_change() -> Any:
        """Return the report's latest view change, or None if there has been none since the kill."""
        return next(iter(hosts.query("audit", "report")["view_changes"][earlier_view_changes:][-1:]), None)

    view_change = wait_until(new_view_change, "the report shows a new coordinator")
    status = hosts.query("status")
    report = hosts.query("audit", "report")
    observations = {
        "killed": killed,
        "view_before": status_before["view"],
        "views_after": [status["view"], metric("acp_view ")],
        "coordinators": [status["coordinator"], view_change["actor"]],
        "unreachable": [voter["id"] for voter in status["voters"] if not voter["reachable"]],
        "doctor": [finding["message"] for finding in hosts.query("doctor") if finding["subject"] == killed],
        "can_decide": [status["can_decide"], report["can_decide"]],
    }
    operator.follow("upgrade.md: Upgrade the nodes", killed)  # This section restarts the node.
    return observations


def observe_quorum_loss(operator: Operator) -> dict[str, Any]:
    """Stop two of five nodes and return the reported status. Then restart them and wait for the cluster to recover."""
    stopped = ("node-4", ADDED_NODE)
    operator.hosts.run(stopped, "systemctl stop acp-node@$NAME")
    wait_until(lambda: (overview := operator.overview()) and not overview.can_decide, "the nodes report no quorum")
    status = operator.hosts.query("status")
    operator.hosts.run(stopped, "systemctl start acp-node@$NAME")
    operator.wait_until_healthy()
    return {
        "can_decide": status["can_decide"],
        "unreachable": [voter["id"] for voter in status["voters"] if not voter["reachable"]],
    }


def main(directory: Path) -> None:
    """Run all guides on hosts in `directory`, and print the observations as JSON."""
    hosts = Hosts(directory)
    with hosts.networks:
        try:
            sys.stdout.write(json.dumps(follow_all_guides(Operator(hosts))) + "\n")
        finally:
            hosts.stop()


if __name__ == "__main__":
    if sys.argv[1] == "systemctl":
        systemctl(*sys.argv[2:])
    else:
        main(Path(sys.argv[1]).resolve())
