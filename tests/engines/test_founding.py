"""Follow deploy.md and services.md on systemd hosts, as an ordinary user with sudo. The tests share one cluster."""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Callable, Iterator
from dataclasses import dataclass

import pytest
from tests.docs.pages import DOCS, code_blocks
from tests.engines.lab import Guide, Host, Result, wait_until
from tests.engines.lab.guide import missing_output
from tests.engines.systemd_hosts import (
    PROPOSAL,
    TOKEN,
    acp,
    clone,
    get_web_certificate,
    shared_directory,
    voter_of,
    wait_until_healthy,
)

from replication.cli.common.main import ExitCode

MAX_COMMANDS_TO_FOUND = 6
HOME = "/home/olga"

SPY = """
import os, pathlib
found = [name for name in os.environ if "SECRET" in name]
found += [path.name for path in pathlib.Path("/proc/self/fd").iterdir() if os.isatty(int(path.name))]
try:
    found.append(str(os.open("/dev/tty", os.O_RDWR)))
except OSError:
    pass
pathlib.Path("/var/lib/acp/spy.txt").write_text(f"{os.getuid() != 0} {found}")
def vote(proposal):
    return None
"""
"""A voter that a compromised node plants, and that records what it can reach of root's terminal and environment."""


@dataclass
class Founded:
    """The hosts of deploy.md, and what the reader has seen on the way to the first decision."""

    admin: Host
    nodes: list[Host]
    shared: str
    cluster_id: str
    output: str
    founding_commands: int


def as_olga(host: Host, script: str, *, check: bool = True) -> Result:
    return host.run(f"runuser -u olga -- bash -eu -o pipefail -c {shlex.quote(script)}", cwd=HOME, check=check)


@pytest.fixture(scope="module")
def cluster(boot: Callable[..., Host]) -> Iterator[Founded]:
    admin = boot("founding-admin", ["issuer.example.com", "console.example.com"])
    nodes = [boot(f"founding-node-{number}", [f"node-{number}.example.com"]) for number in range(1, 5)]
    hosts = [admin, *nodes]
    titles = {
        "On every host": hosts,
        "On the admin's host": [admin],
        "On each voter's host": nodes,
        "On three voters' hosts": nodes[:3],
    }
    names = {node.name: voter_of(node) for node in nodes}
    guide = Guide("operate/deploy.md", titles, cwd=HOME, env={"NAME": names}, user="olga")
    with shared_directory(admin) as shared:
        clone(hosts, shared)
        for host in hosts:
            host.run(f"useradd --create-home olga; chmod 700 {HOME}; mkdir /media/offline")
            host.write("/etc/sudoers.d/olga", "olga ALL=(ALL) NOPASSWD: ALL\n", 0o440)
        guide.run("Install the software", timeout=1100)

        before = guide.commands
        tokens = guide.run("Found the cluster", blocks=[0]).find_all(TOKEN)
        joined = guide.run("Found the cluster", blocks=[1], stdin=dict(zip(names, tokens, strict=True)))
        cluster_id, *others = joined.find_all(r"^Cluster ID: (\w+)")
        assert others == [cluster_id] * 3
        guide.run("Found the cluster", blocks=[2])
        commands = guide.commands - before

        connected = guide.run("Connect the admin", env={"CLUSTER_ID": cluster_id})
        proposed = guide.run("Make a decision", blocks=[0])
        decided = guide.run("Make a decision", blocks=[1, 2], env={"PROPOSAL": proposed.find(PROPOSAL)})
        assert guide.unused() == []
        output = joined.output + connected.output + proposed.output + decided.output
        yield Founded(admin, nodes, shared, cluster_id, output, commands)


def test_guide_reaches_a_verified_decision_and_keeps_each_key_on_its_host(cluster: Founded) -> None:
    assert missing_output(DOCS / "operate/deploy.md", cluster.output) == []
    assert cluster.founding_commands <= MAX_COMMANDS_TO_FOUND
    keys = "find / -xdev -name signing.pem"
    assert cluster.admin.output(keys) == ""
    for node in cluster.nodes:
        assert node.output(keys) == f"/var/lib/acp/{voter_of(node)}/keys/signing.pem"


def test_sudo_runs_daily_commands_with_files_in_a_private_directory(cluster: Founded) -> None:
    node = cluster.nodes[0]
    script = """
        umask 077
        sudo acp status; sudo acp doctor; sudo acp permits; sudo acp policy reload; sudo acp node health
        sudo acp audit export -o audit.jsonl && sudo acp verify audit.jsonl
        sudo acp admin rules show | sed 's/^audit_log_mib = .*/audit_log_mib = 2000/' > rules.toml
        sudo acp admin rules propose rules.toml
        echo '{"score": 0.97}' > evidence.json
        sudo acp show $(sudo acp propose terminate agent-8 --evidence @evidence.json) | grep 0.97
        echo first > log; sudo acp audit export -o /dev/stdout >> log; test "$(head -n 1 log)" = first -a -L /dev/stdout
        echo 'example backup passphrase' > passphrase
        sudo acp node backup /var/backups/acp/first.backup --passphrase-file passphrase
    """
    as_olga(node, script)
    assert node.output("find /var/lib/acp /var/backups/acp ! -user acp; find /tmp -name 'acp-*'") == ""
    assert "with sudo" in as_olga(node, "acp status", check=False).stderr
    refused = as_olga(node, "sudo acp node backup here.backup --data-only", check=False)
    assert (refused.code, "user acp" in refused.stderr) == (ExitCode.OPERATOR, True)


def test_sudo_on_a_terminal_asks_before_it_votes_and_obeys_ctrl_c(cluster: Founded) -> None:
    node = cluster.nodes[1]
    proposal = acp(node, "admin voters reweight node-4 2")["id"]
    for typed, code in (("\x03", ExitCode.INTERRUPTED), ("n\n", ExitCode.INTERRUPTED), ("y\n", ExitCode.OK)):
        terminal = node.start(f"exec script -qefc 'exec acp vote {proposal} reject' /dev/null")
        wait_until(lambda terminal=terminal: "[y/N]" in terminal.output(), "the prompt appears")  # type: ignore[misc]
        assert terminal.wait(check=False, stdin=typed).code == code


@pytest.mark.parametrize("launch", ["exec", "sudo -E"], ids=["session leader", "sudo"])
def test_code_of_a_compromised_node_gets_neither_terminal_nor_variables(cluster: Founded, launch: str) -> None:
    node = cluster.nodes[3]
    config = "/var/lib/acp/node-4/config.toml"
    node.write("/var/lib/acp/spy/spy.py", SPY)
    node.write("/var/lib/acp/spy/policy.toml", '[voter]\nentry = "spy:vote"\n')
    node.write("/var/lib/acp/spy.toml", '[policy]\nkind = "file"\nfile = "spy"\n')
    node.run(f"cp -p {config} /root; sed -i 's|/etc/acp/node-4/settings.toml|/var/lib/acp/spy.toml|' {config}")
    try:
        node.run(f"ROOT_SECRET=1 script -qefc '{launch} acp policy test' /dev/null", check=False)
        assert node.read("/var/lib/acp/spy.txt") == "True []"
    finally:
        node.run(f"cp -p /root/config.toml {config}; rm -rf /var/lib/acp/spy*")


def test_root_runs_no_policy_of_a_node_as_root(cluster: Founded) -> None:
    node = cluster.nodes[3]
    node.write("/var/lib/acp/planted/planted.py", "open('/root/planted', 'w')\ndef vote(proposal): pass\n")
    try:
        refused = node.run("acp policy test /var/lib/acp/planted/planted.py", check=False)
        assert (refused.code, "root does not run" in refused.stderr) == (ExitCode.OPERATOR, True)
        assert not node.succeeds("test -e /root/planted")
    finally:
        node.run("rm -rf /var/lib/acp/planted")


def test_root_follows_no_link_of_a_service(cluster: Founded) -> None:
    node = cluster.nodes[3]
    node.write("/root/marker", '{"secret": 1}', 0o600)
    node.run("runuser -u acp -- ln -s /root/marker /var/backups/acp/link")
    node.run("acp audit export -o /var/backups/acp/link", check=False)
    assert not node.succeeds("acp propose escalate agent-7 --evidence @/var/backups/acp/link")
    assert node.read("/root/marker") == '{"secret": 1}'


def test_lost_node_is_restored_by_root(cluster: Founded) -> None:
    node = cluster.nodes[0]
    node.run(f"""
        systemctl disable --now acp-node@node-1; rm -r /var/lib/acp/node-1 /etc/acp/node-1
        mv /var/backups/acp/first.backup node-1.backup; cp {HOME}/passphrase .
    """)
    variables = {"NAME": "node-1", "SETTINGS": "/etc/acp/node-1"}
    guide = Guide("operate/backup.md", {"On the new host": [node]}, env=variables)
    guide.run("Recover the settings")
    guide.run("Restore a lost host")
    wait_until_healthy(cluster.nodes)
    assert '"/etc/acp/node-1/settings.toml"' in node.output("cat /var/lib/acp/node-1/config.toml")


def test_backup_guide_repairs_a_database_and_moves_nothing_as_root(cluster: Founded) -> None:
    node = cluster.nodes[2]
    directory = "/var/lib/acp/node-3"
    backups = "/var/backups/acp"
    variables = {"NAME": "node-3", "DIR": directory, "BACKUPS": backups, "BACKUP": f"{backups}/node-3.backup"}
    guide = Guide("operate/backup.md", {"On the node's host": [node]}, env=variables)
    node.write("/root/passphrase", "example backup passphrase\n", 0o600)
    guide.run("Back up a node")

    node.run(f"mkdir /etc/marker; runuser -u acp -- ln -s /etc/marker {directory}.damaged")
    guide.run("Repair a damaged database", check=False)
    assert node.output("ls /etc/marker") == ""
    node.run(f"rm {directory}.damaged")
    guide.run("Repair a damaged database")
    wait_until_healthy(cluster.nodes)


def test_services_guide_adds_a_policy_the_console_and_an_agent(cluster: Founded) -> None:
    admin = cluster.admin  # It also serves as the agent host, to save a host.
    titles = {"On the issuer's host": [admin], "On the agent host": [admin], "On each voter's host": cluster.nodes}
    guide = Guide("operate/services.md", titles, env={"CLUSTER_ID": cluster.cluster_id})
    for language, code in code_blocks(DOCS / "operate/services.md"):
        for node in cluster.nodes if language == "toml" else ():
            node.write(code.partition("\n")[0].removeprefix("# ").replace("NAME", voter_of(node)), code)
    guide.run("Give the voters a policy")

    get_web_certificate(admin, cluster.shared)
    guide.run("Add the console")
    assert admin.output("curl -sSk -o /dev/null -w '%{http_code}' https://console.example.com:8443/") != "000"
    assert acp(admin, "status")["cluster_id"] == cluster.cluster_id

    token = guide.run("Join an agent host", blocks=[0]).find(TOKEN)
    guide.run("Join an agent host", blocks=[1], stdin=token)
    [(_, created)] = guide.run("Join an agent host", blocks=[2]).results
    release = acp(cluster.nodes[0], "propose release agent-7")["id"]
    for node in cluster.nodes[:3]:
        acp(node, f"vote {release} approve")
    call = json.dumps({"tool": "get_balance", "arguments": {}})
    request = f"curl -sS -H 'Authorization: Bearer {created.stdout.strip()}' 127.0.0.1:8090/v1/permit -d '{call}'"
    wait_until(lambda: re.search('"outcome":"allowed"', admin.output(request)), "the agent gets a permit")
    assert "get_balance" in as_olga(cluster.nodes[0], "sudo acp permits").stdout
