"""Restore the only voter of one-voter.md on a systemd host. The tests share that host, and run in order."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator

import pytest
from tests.engines.lab import Guide, Host, wait_until
from tests.engines.systemd_hosts import CLONE, acp, clone, get_web_certificate, shared_directory
from tests.engines.test_systemd import INSTALL, START, prepare_for_daily_use, save_files

NAMES = ("node-1.example.com", "issuer.example.com", "console.example.com")
NODE = "/var/lib/acp/node-1"
STOP_ALL = "systemctl disable --now acp-node@node-1 acp-issuer acp-sidecar acp-console"


def follow(host: Host, page: str, **variables: str) -> Guide:
    titles = ("On every host", "On the first host", "On the node's host", "On the issuer's host")
    return Guide(f"operate/{page}", dict.fromkeys(titles, (host,)), cwd=CLONE, env={"NAME": "node-1", **variables})


def decide(host: Host, command: str) -> None:
    proposal = json.loads(host.output(f"{command} --json"))["id"]
    acp(host, f"vote {proposal} approve")


def wait_for_gate(host: Host, **statuses: str) -> None:
    def read(agent: str) -> str:
        return str(json.loads(host.run(f"acp gate {agent} --dir /etc/acp --json", check=False).stdout).get("status"))

    wait_until(lambda: {agent: read(agent) for agent in statuses} == statuses, f"the gate shows {statuses}")


def newest_backup(host: Host) -> str:
    return host.output("ls /var/backups/acp/node-1-*.backup | tail -n 1")


def restore(host: Host, backup: str, option: str = "--gate /srv/gate") -> str:
    """Follow the guide, check that the new backup is beside the old one, and return the printed release command."""
    guide = follow(host, "backup.md", BACKUP=backup)
    steps = guide.run("Restore the only voter", replace={"--gate /srv/gate": option})
    new = steps.find(r"^Saved a new backup to (\S+)\. ")
    assert new != backup
    assert host.output(f"test -s {new}; dirname {new}", cwd=CLONE) == host.output(f"dirname {backup}")
    assert host.output("find /var/lib/acp /var/backups/acp ! -user acp; find /tmp -name 'acp-*'") == ""
    return steps.find(r"^Every call goes to review\..*(acp propose release .*)")


@pytest.fixture(scope="module")
def host(boot: Callable[..., Host]) -> Iterator[Host]:
    host = boot("restore-node-1", NAMES)
    with shared_directory(host) as shared:
        clone([host], shared)
        get_web_certificate(host, shared)
        follow(host, "deploy.md").run(INSTALL, timeout=1100)
        save_files(host, "rules.toml", "policy.toml")
        for file in ("/etc/acp/node-1.passphrase", f"{CLONE}/passphrase"):
            host.write(file, "example backup passphrase\n", 0o600)
        host.run("mkdir /media/offline")
        follow(host, "one-voter.md").run(START)
        prepare_for_daily_use(host)
        yield host


def test_lost_directory_is_restored_from_roots_directory_with_a_copied_status_list(host: Host) -> None:
    host.run(f"cp {newest_backup(host)} node-1.backup", cwd=CLONE)
    decide(host, "acp propose quarantine first")
    wait_for_gate(host, first="quarantined")
    host.run(f"systemctl disable --now acp-node@node-1; rm -r {NODE}; cp -r /var/lib/acp-gate /srv/gate")

    release = restore(host, "node-1.backup")
    wait_for_gate(host, first="quarantined", other="restricted")
    decide(host, release)
    wait_for_gate(host, first="quarantined", other="active")


def test_started_snapshot_is_repaired_with_the_hosts_own_status_list(host: Host) -> None:
    host.run(f"systemctl start acp-backup@node-1; systemctl stop acp-node@node-1; cp -a {NODE} /root/snapshot")
    host.run("systemctl start acp-node@node-1")
    decide(host, "acp propose quarantine second")
    wait_for_gate(host, second="quarantined")
    host.run(f"systemctl stop acp-node@node-1; rm -r {NODE}; mv /root/snapshot {NODE}; systemctl start acp-node@node-1")
    check = "acp gate other --dir /etc/acp 2>&1"
    wait_until(lambda: "acp node restore" in host.run(check, check=False).stdout, "the gate reports the rollback")

    decide(host, restore(host, newest_backup(host), "--gate /var/lib/acp-gate"))
    wait_for_gate(host, first="quarantined", second="quarantined", other="active")


def test_lost_disk_with_all_services_keeps_the_cluster(host: Host) -> None:
    cluster_id = acp(host, "status")["cluster_id"]
    host.run(f"""
        {STOP_ALL}
        rm -r /var/lib/acp /var/lib/acp-{{issuer,sidecar,console,gate}} /etc/acp/{{node-1,genesis.json,*.env}}
        systemd-tmpfiles --create acp.conf
    """)
    decide(host, restore(host, newest_backup(host), "--yes"))

    authority = "/media/offline/acp-ca"
    host.run(f"cp {NODE}/genesis.json {authority}")
    variables = {"CA_DIR": authority, "ISSUER_ADDRESS": "issuer.example.com:7443", "ROLE": "node", "DIR": NODE}
    follow(host, "membership.md", **variables).run("Add an issuer to an existing cluster")
    follow(host, "one-voter.md").run(START, replace={"acp admin issuer create": ":", "acp join --name node-1": ":"})
    wait_for_gate(host, first="quarantined", second="quarantined", other="active")
    assert acp(host, "admin issuer list")["cluster_id"] == cluster_id
