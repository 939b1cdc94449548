"""`acp run` outlives the only voter that its directory first knew."""

from __future__ import annotations

import json
import shutil
from contextlib import ExitStack

from tests.support.dev_cluster import until
from tests.support.namespaces import WAIT_SECONDS, Machine

from replication.cli.common.main import ExitCode

ISSUER = "127.0.0.1:7100"  # The machine has a network of its own, so these ports are free.
ADDRESSES = {"node-1": "127.0.0.1:7101", "node-2": "127.0.0.1:7102"}


def test_run_survives_the_replacement_of_its_only_voter(machine: Machine) -> None:
    machine.output("mkdir", "membership", "membership-project", cwd=machine.home)
    hosts = machine.home / "membership"
    project = machine.home / "membership-project"

    def acp(command: str) -> str:
        return machine.output("acp", *command.split(), cwd=hosts, env={"ACP_ISSUER_DIR": "issuer"}).strip()

    def join_voter(name: str, token: str) -> str:
        joined = acp(f"join {token} --dir {name} --address {ADDRESSES[name]} --policy manual --wait --json")
        return str(json.loads(joined)["proposal_id"])

    def wait_until_ready(name: str) -> None:
        health = "acp", "node", "health", "--service=ready", "--node-dir", name
        until(lambda: machine.run(*health, cwd=hosts).returncode == 0)

    def approve(proposal_id: str, *voters: str) -> None:
        for voter in voters:
            acp(f"vote {proposal_id} approve --node-dir {voter} --timeout 30")

    with ExitStack() as stack:
        tokens = json.loads(acp(f"admin issuer create --ca-dir ca --address {ISSUER} --voter node-1 --json"))["tokens"]
        stack.enter_context(machine.start("acp", "service", "issue", "--issuer-dir", "issuer", cwd=hosts))
        join_voter("node-1", tokens["node-1"])
        first = stack.enter_context(machine.start("acp", "node", "run", "--node-dir", "node-1", cwd=hosts))
        wait_until_ready("node-1")
        acp(f"join {acp('admin issuer token enforcer agents --agent crew')} --dir enforcer")
        run = "acp", "run", "--dir", hosts / "enforcer", "--agent", "crew", "--", "sh", "-c"
        launcher = stack.enter_context(machine.start(*run, "echo started; exec sleep infinity", cwd=project))
        assert launcher.stdout is not None
        assert launcher.stdout.readline() == "started\n"

        addition = join_voter("node-2", acp("admin issuer token node node-2"))
        stack.enter_context(machine.start("acp", "node", "run", "--node-dir", "node-2", cwd=hosts))
        approve(addition, "node-1")
        wait_until_ready("node-2")
        approve(acp("admin voters remove node-1 --node-dir node-2"), "node-1", "node-2")
        first.kill()

        approve(acp("propose quarantine crew --node-dir node-2"), "node-2")
        assert launcher.wait(WAIT_SECONDS) == ExitCode.AGENT_BLOCKED
        shutil.rmtree(hosts / "enforcer" / "gate")  # Only node-2 can now tell the next launcher about the quarantine.
        assert machine.run(*run, "true", cwd=project).returncode == ExitCode.AGENT_BLOCKED
