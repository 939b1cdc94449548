"""Follow deploy/docs/operate/compose.md on five Docker hosts. The tests share one cluster, and run in order."""

from __future__ import annotations

import json
import re
import secrets
import shlex
import time
from collections.abc import Iterator, Sequence

import pytest
from tests.docs.pages import DOCS, code_blocks
from tests.engines.alert_senders import report, write_intake_files
from tests.engines.lab import Guide, Host, Lab, PermitProbe, wait_until
from tests.engines.lab.browser import HostBrowser
from tests.support.ui.phone import Phone

from replication.cli.common.main import ExitCode

PAGE = "operate/compose.md"
FIRST_ENV, VOTER_ENV, CONSOLE_ENV = (code for language, code in code_blocks(DOCS / PAGE) if language == "ini")
CLONE = "/root/agent-consensus"
DIRECTORY = f"{CLONE}/deploy/compose"
CONSOLE = "console.example.com"
JOIN_TOKEN = r"^acp1\.\S+"
ADD_VOTERS = "6. Add three voters"
MOVE = "7. Move the console and the agents"
RESTORE = "Restore the only voter"

OUTAGE_SECONDS = 75
"""Longer than a status list is valid, so a client that still depends on the first voter fails."""

CHAT = """
from http.server import BaseHTTPRequestHandler, HTTPServer

class Chat(BaseHTTPRequestHandler):
    def do_POST(self):
        print(self.rfile.read(int(self.headers["Content-Length"])), flush=True)
        self.send_response(200)
        self.end_headers()

HTTPServer(("", 18000), Chat).serve_forever()
"""


def compose(host: Host, arguments: str, *, check: bool = True) -> str:
    return host.run(f"docker compose {arguments}", cwd=DIRECTORY, check=check, timeout=600).stdout.strip()


def probe(host: Host) -> PermitProbe:
    token = compose(host, "exec -T sidecar acp sidecar token crew")
    python = f"docker compose exec -T --env ACP_SIDECAR_TOKEN={token} sidecar python"
    return PermitProbe(host, python, "127.0.0.1:8090", agent="crew", cwd=DIRECTORY)


def write_env(host: Host, template: str, tokens: Sequence[str]) -> None:
    host.write(f"{DIRECTORY}/.env", template.replace("acp1...", "{}").format(*tokens))


def copy(source: Host, target: Host, paths: str) -> None:
    target.run("base64 -d | tar -x", cwd=DIRECTORY, stdin=source.output(f"tar -c {paths} | base64", cwd=DIRECTORY))


class Team:
    """The hosts of a team that follows the guide. The phone and the chat service are on the workstation."""

    def __init__(self, workstation: Host, hosts: Sequence[Host]) -> None:
        *self.voters, self.other = hosts
        self.first = hosts[0]
        titles = {"On the first host": [self.first], "On the voters' hosts": self.voters, "On every host": hosts}
        self.guide = Guide(PAGE, titles, cwd=DIRECTORY)
        self.phone = Phone(HostBrowser(workstation, f"https://{CONSOLE}:8443", "--cacert /share/compose.pem"))
        self.chat = workstation.start(f"python3 -c {shlex.quote(CHAT)}")

    def start(self) -> None:
        write_env(self.first, FIRST_ENV, [])
        self.guide.run("1. Start the cluster", timeout=600)

    def add_notifier_and_backups(self) -> None:
        settings = f'urls = ["json://workstation:18000/"]\nconsole = ["https://{CONSOLE}:8443"]\nvote_delay_seconds = 0'
        self.first.write(f"{DIRECTORY}/notify.toml", settings)
        self.first.write(f"{DIRECTORY}/passphrase", secrets.token_hex(16))
        self.guide.run("4. Add notifications and backups")
        wait_until(lambda: self.first.succeeds("ls /var/backups/acp/*.backup"), "the first backup exists")

    def outcomes(self) -> list[str]:
        """Request the guide's two permits, and return their outcomes."""
        return self.guide.run("3. Connect an agent").find_all(r'^\{"outcome":"(\w+)"')

    def review(self, host: Host) -> None:
        """Make a call on a host, which the phone allows after the notification."""
        token = compose(host, "exec -T sidecar acp sidecar token agent-7")
        call = {"tool": "transfer_funds", "arguments": {"amount": 2000}, "conversation": secrets.token_hex(8)}
        body = json.dumps(call | {"wait_seconds": 1})
        request = f"curl -sS -H 'Authorization: Bearer {token}' http://127.0.0.1:8090/v1/permit -d '{body}'"
        seen = len(self.chat.result().stdout)
        pattern = rf"https://{CONSOLE}:8443/proposals/(prop-\d+)"
        link = wait_until(lambda: re.search(pattern, host.output(request)), "the call is pending")
        wait_until(lambda: link[1] in self.chat.result().stdout[seen:], "the notification arrives")
        wait_until(lambda: self.phone.approve(link[1]), "the phone shows the call")
        wait_until(lambda: json.loads(host.output(request))["outcome"] == "allowed", "the call is allowed")

    def decide(self, proposal: str, voters: Sequence[Host]) -> str:
        proposal_id = compose(voters[0], f"exec -T node acp propose {proposal}")
        for host in voters:
            compose(host, f"exec node acp vote {proposal_id} approve")
        return proposal_id

    def add_voter(self, host: Host, token: str, voters: Sequence[Host]) -> None:
        copy(self.first, host, "config")
        write_env(host, VOTER_ENV.replace("node-2", f"node-{self.voters.index(host) + 1}"), [token])
        self.start_voter(host, voters)

    def start_voter(self, host: Host, voters: Sequence[Host]) -> None:
        hosts = {"On the new host": [host], "On the voters' hosts": voters}
        log = self.guide.run(ADD_VOTERS, blocks=[1], hosts=hosts)
        proposal = log.find(r"proposed it as (prop-\d+)")
        assert log.find(r"Key: (\S+)") in compose(voters[0], f"exec node acp show {proposal}")
        self.guide.run(ADD_VOTERS, blocks=[2], hosts=hosts, env={"PROPOSAL": proposal})
        wait_until_ready(host)

    def policies(self) -> list[str]:
        """Return the policy digest of each node that is up."""
        return re.findall(r"^node-\d .* file (\w+) .* up\b", compose(self.first, "exec node acp status"), re.MULTILINE)


def wait_until_ready(host: Host) -> None:
    wait_until(lambda: host.run("curl -fsS http://127.0.0.1:9101/readyz"), f"the node on {host.name} is ready")


@pytest.fixture(scope="module")
def team(lab: Lab, docker: Host, image: str) -> Iterator[Team]:
    hosts = [lab.boot_docker(f"compose-{number}", image) for number in range(1, 6)]
    for number, host in enumerate(hosts, 1):
        host.copy_source(CLONE)
        lab.point(f"node-{number}.example.com", host)
    lab.point(CONSOLE, hosts[0])
    lab.point("issuer.example.com", hosts[0])
    hosts[0].run(f"""
        mkdir -p /media/offline /etc/letsencrypt/live/{CONSOLE}; cd /etc/letsencrypt/live/{CONSOLE}
        openssl req -x509 -newkey rsa:2048 -noenc -subj /CN={CONSOLE} -keyout privkey.pem -out fullchain.pem
        cp fullchain.pem /share/compose.pem
    """)
    team = Team(docker, hosts)
    try:
        team.start()
        yield team
    finally:
        team.guide.close()
        team.chat.stop()
        for host in hosts:
            if host.is_running:
                print(compose(host, "logs --tail 30", check=False))
            host.destroy()


def test_one_voter_with_a_phone_takes_five_commands(team: Team) -> None:
    team.guide.run("2. Enroll a phone", blocks=[0])
    invitation = team.guide.foreground.pop()
    link = wait_until(lambda: re.search(r"(https:\S+)\n", invitation.result().stdout), "the link is printed")[1]
    assert team.phone.scan(link) in invitation.wait().stderr
    team.guide.run("2. Enroll a phone", blocks=[1])
    wait_until(lambda: team.phone.open("/").status == 200, "the phone signs in")
    assert team.guide.commands <= 5


def test_one_voter_enforces_notifies_and_follows_the_phone(team: Team) -> None:
    assert team.outcomes() == ["allowed", "denied"]
    assert "needs a token" not in compose(team.first, "logs sidecar"), "a health check must not log a refusal"
    team.add_notifier_and_backups()
    team.review(team.first)
    addresses = team.first.output("ss -Hltn | awk '{print $4}'").split()
    assert {item.rpartition(":")[2] for item in addresses if "127.0.0.1" not in item} == {"7001", "7443", "8443"}


def test_phone_stops_and_releases_an_agent_with_one_voter(team: Team) -> None:
    team.phone.stop("agent-7")
    wait_until(lambda: team.outcomes() == ["denied", "denied"], "the agent is stopped")
    release = compose(team.first, "exec -T node acp propose release agent-7")
    wait_until(lambda: team.phone.approve(release), "the phone shows the release")
    wait_until(lambda: team.outcomes() == ["allowed", "denied"], "the agent is released")


def test_services_have_neither_root_key_nor_foreign_tokens(team: Team) -> None:
    tokens = set()
    for service in ("node", "console", "sidecar", "notifier", "issuer"):
        # grep exits with code 1 if nothing matches, as for the issuer, which stores only digests.
        found = compose(team.first, f"exec {service} grep -rshoE 'acp1\\.\\S+' /var/lib/acp /token /tmp", check=False)
        assert len(set(found.split())) == (service != "issuer")
        tokens.update(found.split())
    assert len(tokens) == 4
    team.guide.run("5. Take the root CA offline")
    root_key = team.first.read("/media/offline/ca/ca/ca.key").splitlines()[2]
    assert not team.first.succeeds(f"grep -rqF -e '{root_key}' /var/lib/docker/volumes")


def test_up_repeated_succeeds_and_keeps_the_containers(team: Team) -> None:
    containers = compose(team.first, "ps --quiet")
    with probe(team.first) as calls:
        compose(team.first, "up --wait")
        calls.wait_for_grants(2)
    assert calls.refusals == []
    assert compose(team.first, "ps --quiet") == containers


def test_up_with_other_agents_fails_until_the_setting_is_restored(team: Team) -> None:
    assert not team.first.succeeds(f"cd {DIRECTORY} && ACP_AGENTS=agent-9 docker compose up --wait")
    assert "ACP_AGENTS has changed" in compose(team.first, "logs setup")
    compose(team.first, "up --wait")


def test_up_with_a_setting_that_it_would_ignore_fails_and_keeps_the_voter(team: Team) -> None:
    host, voter = team.first, compose(team.first, "ps --quiet node")
    started = f"docker inspect --format '{{{{.State.Running}}}} {{{{.State.StartedAt}}}}' {voter}"
    before, settings = host.output(started), host.read(f"{DIRECTORY}/.env") + "\n"
    for line, service, message in (
        ("ACP_AGNETS=agent-9", "settings", "Correct it to ACP_AGENTS"),
        ("ACP_INTAKE_JOIN_TOKEN=acp1.x", "settings", "without the profile intake"),
        ("ACP_SIDECAR_JOIN_TOKEN=acp1.x", "sidecar", "The join token in .env has changed"),
    ):
        host.write(f"{DIRECTORY}/.env", settings + line)
        assert not host.succeeds(f"cd {DIRECTORY} && docker compose up --wait")
        assert message in compose(host, f"logs {service}")
        assert host.output(started) == before
    host.write(f"{DIRECTORY}/.env", "\ufeff" + settings.replace("\n", "\r\n"))  # as Windows saves it
    compose(host, "up --wait")
    host.write(f"{DIRECTORY}/.env", settings)
    assert team.outcomes() == ["allowed", "denied"]


@pytest.mark.parametrize("loss", ["snapshot", "volume", "host"])
def test_restore_of_the_only_voter_keeps_the_cluster_the_phone_and_a_later_hold(team: Team, loss: str) -> None:
    host, volume = team.first, "/var/lib/docker/volumes/agent-consensus_node/_data/node"
    cluster_id = json.loads(compose(host, "exec -T node acp status --json"))["cluster_id"]
    backup = host.output("ls node-1-*Z.backup | tail -n 1", cwd="/var/backups/acp")
    host.run(f"docker compose stop node; cp -a {volume} /root/{loss}; docker compose up --wait", cwd=DIRECTORY)
    team.decide(f"quarantine before-{loss}", [host])
    gate = f"exec -T sidecar acp gate before-{loss} --json"
    wait_until(lambda: '"quarantined"' in compose(host, gate, check=False), "the sidecar has the hold")
    team.guide.run(RESTORE, blocks=[1], hosts={"On the agent host": [host]})

    compose(host, "down --volumes" if loss == "host" else "rm --stop --force node backup")
    if loss == "snapshot":
        host.run(f"rm -r {volume}; mv /root/{loss} {volume}; docker compose up --detach node", cwd=DIRECTORY)
    elif loss == "volume":
        host.run("docker volume rm agent-consensus_node")
    steps = team.guide.run(RESTORE, blocks=[0, 2, 3] if loss == "host" else [2], env={"BACKUP": backup}, timeout=600)

    team.decide(steps.find(r"acp propose (release .*--seen \d+)"), [host])
    wait_until(lambda: team.outcomes() == ["allowed", "denied"], "the restriction has ended")
    assert '"quarantined"' in compose(host, gate, check=False)
    assert json.loads(compose(host, "exec -T issuer acp admin issuer list --json"))["cluster_id"] == cluster_id
    team.review(host)


def test_successor_from_the_backups_keeps_the_phone(team: Team, image: str) -> None:
    cluster_id = json.loads(compose(team.first, "exec -T node acp status --json"))["cluster_id"]
    options = f"--genesis /offline/genesis.json --epoch 0:{cluster_id}"
    compose(team.first, "down --volumes")
    team.first.run(f"""
        docker run --rm --user 0 -v /var/backups/acp:/backups:ro -v /media/offline:/offline {image} \\
            sh -c 'acp admin recover /backups/*.backup {options} --output-dir /offline/recovery'
        install -m 644 /media/offline/recovery/recovery.json {DIRECTORY}/config/
        mv /var/backups/acp /var/backups/old
    """)
    team.start()
    team.add_notifier_and_backups()
    team.decide("release '*'", [team.first])  # The last backup has the restore's own review of every call.
    wait_until(lambda: team.outcomes() == ["allowed", "denied"], "the restriction has ended")
    team.review(team.first)


def test_down_without_volumes_keeps_the_cluster(team: Team) -> None:
    compose(team.first, "down")
    compose(team.first, "up --wait")
    assert "agent-7" in compose(team.first, "exec node acp proposal list")


def test_intake_proposes_an_alert_and_listens_only_on_loopback(team: Team) -> None:
    write_intake_files(team.first, DIRECTORY)
    team.guide.run("Receive alerts")
    proposal = report(
        team.first, "http://127.0.0.1:8095", team.first.read(f"{DIRECTORY}/alertmanager.token"), "accused"
    )
    assert "accused" in compose(team.first, f"exec node acp show {proposal}")
    assert team.first.output("ss -Hltn 'sport = 8095' | awk '{print $4}'") == "127.0.0.1:8095"
    compose(team.first, f"exec node acp vote {proposal} reject")
    compose(team.first, "rm --stop --force intake")
    team.first.run("sed -i '/^COMPOSE_PROFILES=/s/,intake//; /^ACP_INTAKE/d' .env", cwd=DIRECTORY)


def test_growth_takes_twelve_commands_and_refuses_no_permit(team: Team) -> None:
    before = team.guide.commands
    with probe(team.first) as calls:
        tokens = team.guide.run(ADD_VOTERS, blocks=[0]).find_all(JOIN_TOKEN)
        for host, token, votes in zip(team.voters[1:], tokens, (1, 2, 2), strict=True):
            team.add_voter(host, token, team.voters[:votes])
        calls.wait_for_grants(2)
    assert calls.refusals == []
    assert team.guide.commands - before <= 12
    assert "4 of 4" in compose(team.first, "exec node acp status")


def test_moved_console_and_agents_keep_the_phone(team: Team, lab: Lab) -> None:
    # The new sidecar shares the console's host, to save a host.
    template = CONSOLE_ENV.replace("console,", "sidecar,console,") + "ACP_SIDECAR_JOIN_TOKEN=acp1...\n"
    write_env(team.other, template, team.guide.run(MOVE, blocks=[0, 2]).find_all(JOIN_TOKEN))
    copy(team.first, team.other, "secrets/console secrets/notifier")
    compose(team.other, "up --wait")
    team.guide.run(MOVE, blocks=[1])
    lab.point(CONSOLE, team.other)
    services = set(compose(team.first, "config --services").split())
    assert services == {"settings", "settings-ok", "setup", "issuer", "node", "backup", "sidecar"}
    team.review(team.other)


def test_quarantine_needs_votes_from_the_nodes_containers(team: Team) -> None:
    for action, outcome in (("quarantine", "denied"), ("release", "allowed")):
        proposal = team.decide(f"{action} agent-7", team.voters[:3])
        wait_until(lambda: team.outcomes()[0] == outcome, f"the {action} is in force")  # noqa: B023
    refused = compose(team.other, f"exec console acp vote {proposal} reject --node node-4 --yes || echo exit $?")
    assert refused == f"exit {ExitCode.DENIED:d}"


def test_policy_edit_takes_effect_and_restarts_refuse_no_permit(team: Team) -> None:
    [old_policy] = set(team.policies())
    with probe(team.first) as calls:
        for host in team.voters:
            host.run("sed -i 's/<= 0/<= 900/' config/policy.toml", cwd=DIRECTORY)
        team.guide.run("Change the policy")
        assert team.outcomes() == ["denied", "denied"]
        for host in team.voters:
            host.run("cat >>config/node.toml", cwd=DIRECTORY, stdin='\n[log]\nformat = "json"\n')
            compose(host, "restart node")
            wait_until_ready(host)
        calls.wait_for_grants(2)
    assert calls.refusals == []
    [new_policy] = set(team.policies())
    assert new_policy != old_policy
    assert json.loads(compose(team.first, "logs --no-log-prefix --no-color --tail 1 node").removeprefix("\x1b[2K"))


def test_lost_voter_is_replaced_and_refuses_no_permit(team: Team) -> None:
    lost = team.voters[2]
    with probe(team.first) as calls:
        compose(lost, "down --volumes")
        create = "docker compose exec issuer acp admin issuer token node node-3 --replace"
        token = team.guide.run_code("On the first host", create).find(JOIN_TOKEN)
        team.add_voter(lost, token, [host for host in team.voters if host is not lost])
        calls.wait_for_grants(2)
    assert calls.refusals == []


def test_killed_node_restarts_without_the_issuer_and_refuses_no_permit(team: Team) -> None:
    host = team.voters[1]
    inspect = "docker inspect --format '{{.%s}}' " + compose(host, "ps --quiet node")
    with probe(team.first) as calls:
        compose(team.first, "stop issuer")
        host.run(f"kill -KILL {host.output(inspect % 'State.Pid')}")
        wait_until(lambda: host.output(inspect % "RestartCount") == "1", "Docker restarts the node")
        wait_until_ready(host)
        calls.wait_for_grants(2)
    assert calls.refusals == []


def test_clients_outlive_the_first_voter_also_after_a_restart(team: Team) -> None:
    with probe(team.first) as calls:  # This sidecar joined when the cluster had one voter.
        compose(team.first, "kill node")
        end = time.monotonic() + OUTAGE_SECONDS
        team.review(team.first)
        while time.monotonic() < end:
            calls.wait_for_grants(2)
    assert calls.refusals == []
    compose(team.first, "restart sidecar")
    compose(team.other, "restart")
    compose(team.other, "up --wait")
    team.review(team.first)


def test_removal_deletes_the_containers_and_volumes(team: Team) -> None:
    team.guide.run("Remove the cluster")
    for host in (*team.voters, team.other):
        assert host.output("docker volume ls --quiet; docker ps --all --quiet") == ""


def test_guide_has_no_block_that_the_tests_skip(team: Team) -> None:
    assert team.guide.unused() == ["Try four voters on one machine"]  # test_trial.py runs it.
