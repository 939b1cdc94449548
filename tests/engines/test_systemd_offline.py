"""Deploy with an offline CA as deploy.md describes, on real systemd hosts, with real users and real `scp`."""

from __future__ import annotations

import copy
import shlex
from collections.abc import Callable, Mapping
from typing import NoReturn

from tests.engines.lab import Guide, Host, wait_until
from tests.engines.lab.commands import Process
from tests.engines.systemd_hosts import CLONE, clone, reuse_build, shared_directory, voter_of, wait_until_healthy
from tests.support.operator_guides import OFFLINE_STEPS

PAGE = "operate/deploy.md"
NODES = ("node-1", "node-2", "node-3", "node-4")


def logged_in(host: Host, user: str) -> Host:
    """Return a host on which commands run as a system user, in that user's state directory."""

    def start(script: str, *, cwd: str = "", env: Mapping[str, str] | None = None) -> Process:
        shell = f"bash -eu -o pipefail -c {shlex.quote(script)}"
        command = f"exec setpriv --reuid {user} --regid {user} --clear-groups {shell}"
        return host.start(command, cwd=f"/var/lib/{user}", env={**(env or {}), "HOME": f"/etc/acp-home/{user}"})

    session = copy.copy(host)
    session.start = start  # type: ignore[method-assign]
    return session


def test_offline_guide_with_real_scp_deploys_nodes_and_executor(
    boot: Callable[..., Host], not_run: Callable[[str], NoReturn]
) -> None:
    hosts = [boot(f"offline-{name}", [name]) for name in ("ca-host", *NODES, "executor-1")]
    ca = hosts[0]
    if not ca.succeeds("command -v sshd"):
        not_run("the lab's hosts have no SSH server")
    with shared_directory(ca) as shared:
        clone(hosts, shared)
        ca.run("deploy/systemd/install.sh", cwd=CLONE, timeout=900)
        reuse_build(ca, hosts[1:], shared)
        follow_guide(hosts)


def follow_guide(hosts: list[Host]) -> None:
    ca, *nodes, executor = hosts
    ca.run("ssh-keygen -q -t ed25519 -N '' -f key")
    sessions = []
    for host in hosts:
        host.run("deploy/systemd/install.sh", cwd=CLONE)
        user = "acp-executor" if host is executor else "acp"
        ssh = f"/etc/acp-home/{user}/.ssh"
        host.write(f"{ssh}/id_ed25519", ca.read("key"), 0o600)
        host.run(f"chown {user} {ssh}/id_ed25519")
        host.write(f"{ssh}/authorized_keys", ca.read("key.pub"))
        host.write(f"{ssh}/config", "StrictHostKeyChecking no\nUserKnownHostsFile /dev/null\nBatchMode yes\n")
        sessions.append(logged_in(host, user))

    names = {host.name: voter_of(host) for host in hosts}
    titles = {
        "On the CA host": sessions[:1],
        "On each node's host": sessions[1:5],
        "On each voter's host": sessions[1:4],
        "On the executor's host": sessions[5:],
    }
    variables = {"NAME": names, "ADDRESS": {host: f"{name}:7001" for host, name in names.items()}}
    with Guide(PAGE, titles, env={**variables, "PROPOSAL": "prop-0001"}) as guide:
        for heading in OFFLINE_STEPS:
            if heading == "Test the cluster":
                wait_until_healthy(nodes)
            steps = guide.run(heading)
        assert "The audit log is valid" in steps.output
        executed = "/var/lib/acp-executor/executed.json"
        wait_until(lambda: '"target":"agent-7"' in executor.read(executed), "the action has run")

    executor.write("/usr/local/bin/execute-action", "#!/bin/sh\n", 0o755)
    as_root = {"On each node's host": nodes, "On the executor's host": [executor]}
    Guide(PAGE, as_root, env=variables).run("Run the services under systemd")
    wait_until_healthy(nodes)
    assert executor.succeeds("systemctl is-active acp-executor@executor-1")
