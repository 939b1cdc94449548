"""Follow the operator guides on real systemd hosts, while an agent requests permits through the sidecar.

The tests share one deployment, and run in the order of this file. Its TLS certificates last two minutes, so every
service renews them while the other tests run.
"""

from __future__ import annotations

import json
import posixpath
import re
import secrets
import shlex
import time
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from dataclasses import dataclass, field
from functools import partial
from typing import Final

import pytest
from tests.docs.pages import DOCS, code_blocks
from tests.engines.alert_senders import report, write_intake_files
from tests.engines.lab import Guide, Host, Lab, PermitProbe, Process, wait_until
from tests.engines.lab.browser import HostBrowser
from tests.engines.lab.guide import Steps
from tests.engines.systemd_hosts import (
    CLONE,
    PROPOSAL,
    TOKEN,
    WEB_CERTIFICATE,
    acp,
    clone,
    get_web_certificate,
    inside_unit,
    pasting,
    reuse_build,
    shared_directory,
    unit_property,
    voter_of,
    wait_until_healthy,
)
from tests.support.admin.operator_guides import ENGINE_SECTIONS
from tests.support.ui.phone import Phone

from replication.admin.hosts.host_services import format_options

MAX_COMMANDS_TO_START: Final = 6
MAX_COMMANDS_TO_GROW: Final = 12
OUTAGE_SECONDS: Final = 300
CONSOLE: Final = "https://console.example.com:8443"
CHAT: Final = "json://spare.example.com:8099/"
MOVING_NAMES: Final = ("issuer.example.com", "console.example.com")
GATE: Final = "runuser -u nobody -- acp gate agent-7 --dir /etc/acp"
INSTALL: Final = "Install the software"
START: Final = "2. Start the services"
ENROLL: Final = "3. Enroll a phone"
CONNECT: Final = "4. Connect the agent"
GROW: Final = "6. Add three voters"
MOVE: Final = "7. Move the console and the issuer"
ADD: Final = "Add a voter"
AGENT_HOST: Final = "Join an agent host"
REPLACE: Final = "Replace a voter"
SHORT_LIFETIME: Final = {"--name production": "--name production --lifetime 2m"}

WEBHOOK: Final = """
import http.server
class Handler(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        print(self.rfile.read(int(self.headers["Content-Length"])).decode(), flush=True)
        self.send_response(200)
        self.end_headers()
http.server.HTTPServer(("", 8099), Handler).serve_forever()
"""


POLICY: Final = '[tools.get_balance]\nreads = true\n[[check]]\nname = "size"\nentry = "checks:limit"\n'
SETTINGS: Final = '[policy]\nkind = "file"\nfile = "policy"\n\n[monitoring]\nlisten = "127.0.0.1:9101"\n'


@dataclass
class Deployment:
    """The hosts of one-voter.md. The issuer shares its host with the console, and `spare` has no part in the guide."""

    issuer: Host
    nodes: list[Host]
    agents: Host
    spare: Host
    shared: str
    phone: Phone
    chat: Process
    tokens: dict[str, str] = field(default_factory=dict)
    """The join token that each added voter has used."""
    refusals: list[str] = field(default_factory=list)
    """The calls that failed during part 2."""
    refunded: int = 0
    """The total of the refunds up to the end of the growth."""

    def guide(self, page: str) -> Guide:
        titles = {
            "On the issuer's host": [self.issuer],
            "On each voter's host": self.nodes,
            "On the first host": self.nodes[:1],
            "On three voters' hosts": self.nodes[:3],
            "On the agent host": [self.agents],
            # These services share a host with a node, which is where they could do the most harm.
            "On the publisher's host": self.nodes[:1],
            "On the notifier's host": self.nodes[:1],
            "On the intake's host": self.nodes[:1],
            "On the executor's host": self.nodes[:1],
        }
        names = {node.name: voter_of(node) for node in self.nodes}
        addresses = {host: f"{name}.example.com:7001" for host, name in names.items()}
        return Guide(f"operate/{page}", titles, cwd=CLONE, env={"NAME": names, "ADDRESS": addresses})

    def token(self, arguments: str) -> str:
        return self.issuer.output(f"acp admin issuer token {arguments}")

    def probe(self, tool: str = "get_balance", **arguments: object) -> PermitProbe:
        """Return a client that runs as a user without rights, and calls the sidecar as the guide describes."""
        return PermitProbe(
            self.agents,
            "setpriv --reuid nobody --regid nogroup --clear-groups /opt/acp/bin/python",
            "127.0.0.1:8090",
            tool=tool,
            arguments=arguments,
            cwd="/",
            env={"ACP_SIDECAR_TOKEN": self.agents.output("acp sidecar token agent-7"), "PROMPT": "Show my balance."},
        )

    def review(self) -> None:
        """Request the refund of step 4, and allow it on the phone once the notification has arrived."""
        guide = self.guide("one-voter.md")
        conversation = {'"test"': f'"{secrets.token_hex(8)}"'}
        pending = guide.run(CONNECT, replace=conversation | {'"wait_seconds": 50': '"wait_seconds": 0'})
        assert '{"outcome":"pending"' in pending.output
        proposal = pending.find(PROPOSAL)
        wait_until(lambda: proposal in self.chat.output(), "the notification has arrived")
        wait_until(lambda: self.phone.approve(proposal), "the phone has approved")
        assert '{"outcome":"allowed"' in guide.run(CONNECT, blocks=[1], replace=conversation).output
        self.refunded += 450

    def decide(self, action: str, agent: str) -> str:
        proposal: str = acp(self.nodes[0], f"propose {action} {agent}")["id"]
        self.approve(proposal)
        return proposal

    def approve(self, proposal: str) -> None:
        for node in self.nodes[:3]:
            wait_until(lambda node=node: acp(node, f"vote {proposal} approve"), f"{node.name} has voted")  # type: ignore[misc]


def aliases_of(name: str) -> list[str]:
    mirrors = ["mirror-1.example.com", "mirror-2.example.com"] if name == "node-1" else []
    return [f"{name}.example.com", *mirrors]


def save_files(host: Host, *names: str) -> None:
    """Save the TOML blocks of one-voter.md whose first lines have these names."""
    blocks = {code.partition("\n")[0]: code for _, code in code_blocks(DOCS / "operate/one-voter.md")}
    for name in names:
        host.write(posixpath.join(CLONE, name), blocks[f"# {name}"])


def prepare_for_daily_use(host: Host) -> None:
    """Follow the links of step 5 to the backups and to the root CA's removal."""
    titles = {"On the host, with systemd": [host], "On the admin's host": [host]}
    host.run("chown acp /etc/acp/node-1.passphrase; chmod 600 /etc/acp/node-1.passphrase")
    Guide("operate/backup.md", titles, env={"NAME": "node-1"}).run("Schedule daily backups")
    Guide("operate/deploy.md", titles).run("Found the cluster", blocks=[2])


def start_notifier(host: Host, name: str) -> None:
    """Start a notifier that posts to `CHAT`, on the issuer's host."""
    host.write("/etc/acp/notify.toml", f'urls = ["{CHAT}"]\nconsole = ["{CONSOLE}"]\n', 0o640)
    host.run(f"chown root:acp-notify /etc/acp/notify.toml; acp join --name {name} --service notify")


def invite(guide: Guide, host: Host, name: str, phone: Phone, answer: str) -> None:
    """Follow step 3, and answer its question about the fingerprint."""
    with ThreadPoolExecutor() as pool:
        saving = {"anna": f"{name} >/root/{name}.link"}
        steps = pool.submit(guide.run, ENROLL, replace=saving, stdin=answer, check=answer == "y\n")
        fingerprint = phone.scan(wait_until(lambda: host.output(f"grep ^https /root/{name}.link"), "the link appears"))
        assert fingerprint in steps.result().find(r"^.*\[y/N\]")


@pytest.fixture(scope="module")
def one_voter(boot: Callable[..., Host]) -> Iterator[Deployment]:
    """The result of part 1. `deployment` grows it, so its own tests come first."""
    first = boot("systemd-node-1", [*aliases_of("node-1"), *MOVING_NAMES])
    spare = boot("systemd-spare", aliases_of("spare"))
    with shared_directory(first) as shared, ExitStack() as stack:
        chat = spare.start(f"exec python3 -c {shlex.quote(WEBHOOK)}")
        stack.callback(chat.stop)
        phone = Phone(HostBrowser(spare, CONSOLE, f"--cacert {shared}/web.crt"))
        result = Deployment(first, [first], first, spare, shared, phone, chat)
        clone([first], shared)
        get_web_certificate(first, shared)
        first.run("mkdir /media/offline /media/transfer")
        result.guide("deploy.md").run(INSTALL, hosts={"On every host": [first]}, timeout=900)
        save_files(first, "rules.toml", "policy.toml")
        first.write("/etc/acp/node-1.passphrase", "example backup passphrase\n")

        guide = result.guide("one-voter.md")
        guide.run(START, replace=SHORT_LIFETIME)
        invite(guide, first, "anna", phone, "y\n")
        guide.run(CONNECT, blocks=[0])
        assert guide.commands <= MAX_COMMANDS_TO_START
        start_notifier(first, "first-notifier")
        prepare_for_daily_use(first)
        yield result


def add_voters(deployment: Deployment, hosts: Sequence[Host]) -> None:
    """Follow step 6, which sends the reader to membership.md."""
    deployment.nodes += hosts
    guide = deployment.guide("membership.md")
    policy = {"POLICY": "policy.toml --approvers team:1:1"}
    for host, votes in zip(hosts, (1, 2, 2), strict=True):
        name = voter_of(host)
        token = deployment.tokens[name] = guide.run(ADD, blocks=[0], env={"NAME": name}).find(TOKEN)
        joined = guide.run(ADD, blocks=[1], hosts={"On the new host": [host]}, env=policy, replace=pasting(token))
        for voter in deployment.nodes[:votes]:
            variables = {"PROPOSAL": joined.find(PROPOSAL)}
            guide.run(ADD, blocks=[2], hosts={"On three voters' hosts": [voter]}, env=variables, stdin="y\n")
        wait_until(partial(acp, host, "node health --service ready"), f"{name} has copied the audit log")
    wait_until_healthy(deployment.nodes)
    check = deployment.guide("one-voter.md")
    assert "Healthy: 4 of 4 nodes online (quorum: 3)" in check.run(GROW).output
    assert guide.commands + check.commands <= MAX_COMMANDS_TO_GROW


@pytest.fixture(scope="module")
def deployment(one_voter: Deployment, boot: Callable[..., Host], lab: Lab) -> Deployment:
    """The result of part 2, which runs while agents call tools."""
    result = one_voter
    first, shared = result.nodes[0], result.shared
    hosts = [boot(f"systemd-{name}", aliases_of(name)) for name in ("node-2", "node-3", "node-4", "services", "agents")]
    *voters, services, agents = hosts
    hosts.append(result.spare)
    clone(hosts, shared)
    reuse_build(first, hosts, shared)
    result.guide("deploy.md").run(INSTALL, hosts={"On every host": hosts})
    for host in (*voters, result.spare):
        save_files(host, "policy.toml")

    with result.probe("refund", amount=1) as refunds:
        # The agent host joins early, so that a sidecar which knew only the first voter has to outlive that voter.
        result.agents = agents
        guide = result.guide("services.md")
        token = guide.run(AGENT_HOST, blocks=[0]).find(TOKEN)
        guide.run(AGENT_HOST, blocks=[1], env={"CLUSTER_ID": acp(first, "status")["cluster_id"]}, stdin=token)
        guide = result.guide("one-voter.md")
        with result.probe() as reads:
            add_voters(result, voters)
            get_web_certificate(services, shared)
            first.run("acp admin issuer remove first-notifier; systemctl disable --now acp-notify")
            first.run("rm -r /var/lib/acp-notify/viewer /etc/acp/notify.toml")
            guide.run(MOVE, blocks=[0])
            first.run(f"rm -r {WEB_CERTIFICATE}; mv /media/offline /media/transfer {shared}")
            services.run(f"mv {shared}/offline {shared}/transfer /media")
            lab.publish(services.address, MOVING_NAMES)
            guide.run(MOVE, blocks=[1], hosts={"On the console's host": [services]})
            result.issuer = services
            result.guide("services.md").run("Add the console")
            start_notifier(services, "notifier")
    result.refusals = refunds.refusals + reads.refusals
    result.refunded += refunds.granted
    result.guide("one-voter.md").run("8. Move the agents")
    return result


@pytest.fixture
def probe(deployment: Deployment) -> Iterator[PermitProbe]:
    """A client whose permits must all be granted during the test."""
    with deployment.probe() as running:
        yield running
        running.wait_for_grants(2)
        assert running.refusals == []


def test_join_and_upgrade_load_the_policy_in_the_environment_of_the_unit(boot: Callable[..., Host]) -> None:
    host = boot("systemd-alone", ["alone.example.com"])
    unit, install = "acp-node@alone", f"{CLONE}/deploy/systemd/install.sh"
    host.copy_source(CLONE)
    host.run(install, timeout=900)
    host.run("acp admin issuer create --address alone.example.com:7443 --voter alone >/root/issuer.txt 2>&1")
    voter = "import os\nassert os.getuid()\nKEY = os.environ['VOTER_KEY']\ndef vote(proposal):\n    return 'reject'\n"
    host.write("/root/my_voter.py", voter)
    token = re.findall(TOKEN, host.read("/root/issuer.txt"))[0]
    join = f"VOTER_KEY=root acp join {token} --address alone.example.com:7001 --policy my_voter.py"
    assert "VOTER_KEY" in host.run(join, check=False).stderr, "the variables of root do not count"
    assert not host.succeeds("test -e /var/lib/acp/alone")
    host.write("/etc/acp/alone.env", "VOTER_KEY=secret\n", 0o600)
    host.run("mkdir /etc/systemd/system/acp-node@.service.d")
    host.write("/etc/systemd/system/acp-node@.service.d/key.conf", "[Service]\nEnvironmentFile=/etc/acp/%i.env\n")
    host.run(join)
    assert acp(host, "propose quarantine agent-7")["id"]

    def state() -> tuple[str, str]:
        return host.output("readlink /opt/acp"), unit_property(host, unit, "MainPID")

    def refuses(error: str, options: str = "--no-restart") -> None:
        before = state()
        result = host.run(f"{install} {options}", check=False, timeout=900)
        assert (result.code, error in result.stderr, state()) == (1, True, before), result.stderr

    host.run(f"echo '# next' >>{CLONE}/pyproject.toml; cp -a /etc/acp/alone /root/good")
    for edit, error in [
        ("echo 'import missing_package' >>policy/my_voter.py", "missing_package"),
        ("echo '[unknown]' >>policy/policy.toml", "unknown key 'unknown'"),
        ("""sed -i 's/^kind = .*/kind = "unknown"/' settings.toml""", "policy.kind"),
    ]:
        host.run(edit, cwd="/etc/acp/alone")
        refuses(error)
    refuses("policy.kind", "")
    host.run(f"systemctl stop {unit}")
    refuses("policy.kind")  # The next boot would start the node.

    old, _ = state()
    host.run("cp -a /root/good/. /etc/acp/alone")
    host.run(install)
    host.run(f"systemctl start {unit}")
    assert state()[0] != old
    assert host.output("find /run -name 'acp-load-policy*'; systemctl list-units --no-legend --all 'acp-load-*'") == ""


def test_one_voter_reviews_a_call_and_has_a_backup_after_a_restart(one_voter: Deployment) -> None:
    guide = one_voter.guide("one-voter.md")
    guide.run("Upgrade the only voter")
    one_voter.review()
    assert one_voter.nodes[0].output("ls /var/backups/acp/node-1-*.backup")
    counted = "".join(block.code for block in guide.blocks if block.heading in (START, ENROLL, CONNECT, GROW))
    membership = one_voter.guide("membership.md").blocks
    counted += "".join(block.code for block in membership if block.heading == ADD)
    assert not re.search(r"\||\b(for|while|sh)\b", counted), "no command hides others"
    replacement = "".join(block.code for block in membership if block.heading == REPLACE)
    assert not re.search(r"\b(scp|sftp|ssh|rsync|cp|wget|nc)\b|/share", counted + replacement)


def test_one_voter_passes_the_doctor_and_reloads_its_policy(one_voter: Deployment) -> None:
    one_voter.guide("one-voter.md").run("5. Prepare for daily use")


def test_one_voter_serves_the_consoles_pages_and_verifies_the_audit_log_there(one_voter: Deployment) -> None:
    phone = one_voter.phone
    pages = set(re.findall(r'<a [^>]*href="(/[a-z/]*)"', phone.open("/").text))
    assert "/audit" in pages
    assert {page: phone.open(page).status for page in pages} == dict.fromkeys(pages, 200)
    phone.verify()
    wait_until(lambda: 'id="result"' in phone.open("/audit/verification").text, "the verification has ended")
    assert "1 of 1 copies of the audit log are valid" in phone.open("/audit/verification").text


@pytest.mark.parametrize(
    ("settings", "code"),
    [
        ("", 75),
        ("ProtectProc=default\nUser=nobody\nEnvironment=AGENTS_UID=65534", 75),
        ("ProtectProc=default\nPrivateUsers=no\nUser=nobody\nEnvironment=AGENTS_UID=65534", 1),
        (
            "ProtectProc=default\nPrivateUsers=no\nUser=root\nCapabilityBoundingSet=CAP_SYS_PTRACE CAP_DAC_READ_SEARCH",
            1,
        ),
    ],
    ids=["unchanged", "private users", "agents' user", "root"],
)
def test_example_executor_finds_a_remaining_process_with_the_settings_that_it_names(
    one_voter: Deployment, settings: str, code: int
) -> None:
    [host] = one_voter.nodes
    unit = host.read(f"{CLONE}/deploy/systemd/acp-executor@.service").partition("[Install]")[0]
    sandbox = unit[unit.index("InaccessiblePaths=") :]
    host.write("/run/decision.json", '{"action": "terminate", "target": "agent-5"}')
    host.write("/run/supervised.py", host.read(f"{CLONE}/deploy/examples/executors/supervised.py"), 0o644)
    host.write(
        "/run/systemd/system/supervised.service",
        "[Service]\nType=oneshot\nUser=acp-executor\nEnvironment=SECONDS_FOR_PROCESSES=0\n"
        "StandardInput=file:/run/decision.json\nStandardOutput=truncate:/run/supervised.log\n"
        f"ExecStart=python3 /run/supervised.py\n{sandbox}{settings}\n",
    )
    host.run("systemd-run --unit agent-5 --service-type exec --uid nobody --setenv ACP_AGENT=agent-5 sleep infinity")
    try:
        host.run("systemctl daemon-reload; systemctl start supervised", check=False)
        log = host.read("/run/supervised.log")
        assert unit_property(host, "supervised", "ExecMainStatus") == str(code), log
        assert ("still running" if code == 1 else "hidden from this user") in log
    finally:
        host.run("systemctl stop agent-5; systemctl reset-failed supervised; rm /run/systemd/system/supervised.service")


def test_one_voter_lets_a_phone_stop_and_release_an_agent(one_voter: Deployment) -> None:
    one_voter.phone.stop("agent-7")
    wait_until(lambda: one_voter.agents.run(GATE, check=False, cwd="/").code == 4, "the agent is stopped")
    guide = one_voter.guide("one-voter.md")
    proposal = guide.run_code("On the first host", "acp propose release agent-7", stdin="y\n").find(PROPOSAL)
    wait_until(lambda: one_voter.phone.approve(proposal), "the phone has approved")
    wait_until(lambda: one_voter.agents.succeeds(GATE, cwd="/"), "the agent is released")


def test_one_voter_repeats_its_start_and_enrolls_no_unconfirmed_phone(one_voter: Deployment) -> None:
    [host] = one_voter.nodes
    guide = one_voter.guide("one-voter.md")
    assert guide.run(START, replace=SHORT_LIFETIME).find_all(f"{TOKEN}|warning") == []
    assert not host.succeeds("test -e /var/lib/acp-ca"), "no second root CA may appear"
    invite(guide, host, "bob", Phone(HostBrowser(host, CONSOLE, "--insecure")), "")
    assert [approver["name"] for approver in acp(host, "admin approvers list")] == ["anna"]
    for unit in ("acp-console", "acp-sidecar", "acp-notify"):
        for attack in ("ls /var/lib/acp/node-1", "ls /var/lib/acp-issuer", "acp join --name x --service publish"):
            assert not host.succeeds(inside_unit(host, unit, attack)), (unit, attack)


def test_growth_under_load_fails_no_call(deployment: Deployment) -> None:
    assert deployment.refusals == []


def test_growth_reaches_the_epochs_that_only_root_can_write(deployment: Deployment) -> None:
    host = deployment.agents
    assert host.succeeds("systemctl is-active acp-epochs.timer")
    same = "systemctl start acp-epochs && cmp /etc/acp/epochs.json /var/lib/acp-sidecar/enforcer/epochs.json"
    wait_until(lambda: host.succeeds(same), "root has copied the epochs")
    assert "node-4" in host.read("/etc/acp/epochs.json")
    assert host.output("stat -c '%U %a' /etc/acp/epochs.json") == "root 644"


def test_grown_cluster_has_its_log_and_limit_totals(deployment: Deployment) -> None:
    for host in deployment.nodes:
        assert int(acp(host, "policy limits")["limits"][0]["used"]) == deployment.refunded
    verify = "acp audit verify --json"
    assert [node["result"] for node in json.loads(deployment.issuer.output(verify, cwd="/"))["nodes"]] == ["valid"] * 4
    doctor = "acp doctor --json"
    findings = json.loads(deployment.nodes[0].run(doctor, check=False).stdout)
    assert [finding for finding in findings if finding["severity"] == "critical"] == []
    assert deployment.nodes[0].output("find /var/lib/acp-* -name '*.key'") == ""


def test_grown_cluster_without_its_first_host_works_for_five_minutes_and_after_restarts(deployment: Deployment) -> None:
    first = deployment.nodes[0]
    try:
        with deployment.probe() as reads:
            first.power_off()
            end = time.monotonic() + OUTAGE_SECONDS
            while time.monotonic() < end:
                deployment.review()
                reads.wait_for_grants(30)
        assert reads.refusals == []
        deployment.issuer.run("systemctl restart acp-issuer acp-console acp-notify")
        deployment.agents.run("systemctl restart acp-sidecar")
        with deployment.probe("refund", amount=1) as refunds:
            deployment.review()
        assert refunds.refusals == []
    finally:
        first.power_on()
    wait_until_healthy(deployment.nodes)


def test_first_voter_without_its_directory_is_replaced(deployment: Deployment, probe: PermitProbe) -> None:
    first, *others = deployment.nodes
    first.run("systemctl stop acp-node@node-1 && rm -r /var/lib/acp/node-1")

    guide = deployment.guide("membership.md")
    token = guide.run(REPLACE, blocks=[0], env={"NAME": "node-1"}).find(TOKEN)
    joined = guide.run(REPLACE, blocks=[1], hosts={"On the voter's host": [first]}, replace=pasting(token))
    variables = {"PROPOSAL": joined.find(PROPOSAL)}
    guide.run(ADD, blocks=[2], hosts={"On three voters' hosts": others}, env=variables, stdin="y\n")
    wait_until_healthy(deployment.nodes)
    assert len({voter["policy"]["digest"] for voter in acp(first, "status")["voters"]}) == 1
    first.run("systemctl start acp-backup@node-1")


def test_grown_cluster_with_a_second_approvers_key_file_satisfies_the_doctor(deployment: Deployment) -> None:
    host = deployment.nodes[1]
    doctor = "acp doctor"
    assert not host.succeeds(doctor, cwd="/"), "one approver can no longer stop an agent"
    host.run("acp admin approvers key bob --genesis /var/lib/acp/node-2/genesis.json")
    deployment.approve(acp(host, "admin approvers enroll bob-laptop.device.json")["id"])
    wait_until(lambda: host.run(doctor, cwd="/"), "the doctor reports no problem")


def test_services_cannot_read_root_key_or_change_settings(deployment: Deployment) -> None:
    issuer = deployment.issuer
    assert issuer.output("stat -c '%U %a' /media/offline/acp-ca{,/ca/ca.key}").split("\n") == ["root 700", "root 600"]
    assert not issuer.succeeds('grep -rqF "$(sed -n 3p /media/offline/acp-ca/ca/ca.key)" /var/lib /etc/acp /tmp')
    assert not deployment.nodes[0].succeeds("runuser -u acp -- test -w /etc/acp/node-1/settings.toml")
    assert not deployment.nodes[0].succeeds("su - acp -c 'touch ~/.profile'")
    assert deployment.nodes[0].output("su - acp -c pwd") == "/var/lib/acp"
    assert not deployment.agents.succeeds("runuser -u nobody -- ls /var/lib/acp-sidecar/enforcer")
    for host in (issuer, *deployment.nodes, deployment.agents, deployment.spare):
        assert host.output("find /var/lib/acp* -user root") == ""
        assert not host.succeeds("journalctl | grep -F acp1.")


def test_issuer_commands_with_offline_root_rotate(deployment: Deployment, probe: PermitProbe) -> None:
    issuer = deployment.issuer
    assert not issuer.succeeds("acp admin issuer rotate")
    assert not issuer.succeeds("test -e /var/lib/acp-ca"), "no second root CA may appear"
    rotated = json.loads(issuer.output("acp admin issuer rotate --ca-dir /media/offline/acp-ca --json"))
    listed = json.loads(issuer.output("acp admin issuer list --json"))
    assert listed["intermediate_key_digest"] == rotated["intermediate_key_digest"]
    assert issuer.output("find /var/lib/acp-issuer -user root") == ""


def test_join_on_a_terminal_hides_the_token_and_reports_a_failed_start(deployment: Deployment) -> None:
    host = deployment.spare
    token = deployment.token("viewer typed")
    terminal = host.start("exec script -qefc 'acp join --service notify' /dev/null")
    wait_until(lambda: "Token: " in terminal.output(), "the prompt appears")
    result = terminal.wait(check=False, stdin=f"{token}\n")
    host.run("systemctl disable --now acp-notify")
    assert token not in result.stdout
    assert result.code == 8
    assert "[SERVICE_FAILED]" in result.stdout
    assert "notify.toml" in result.stdout, "the log names the missing file"


def test_join_waiting_for_issuer_has_no_privileges_and_no_token_in_process_list(deployment: Deployment) -> None:
    host = deployment.spare
    token = deployment.token("viewer waiting")
    deployment.issuer.run("systemctl stop acp-issuer")
    host.write("/root/token", token, 0o600)
    join = host.start("acp join --service publish --token-file /root/token --wait")
    try:
        pid = wait_until(lambda: host.output("pgrep -u acp-publish -f 'acp join'"), "the join has dropped root")
        status = host.read(f"/proc/{pid}/status")
        assert re.search(r"^CapPrm:\s+0+$", status, re.M)
        assert re.search(r"^Groups:\s*$", status, re.M)
        assert not host.succeeds(f"runuser -u acp-publish -- cat /proc/{pid}/environ"), "the process is not traceable"
        assert token not in host.output("ps -eww -o args")
    finally:
        deployment.issuer.run("systemctl start acp-issuer")
    join.wait()
    host.run("systemctl disable --now acp-publish; rm -r /var/lib/acp-publish/viewer")


def test_join_with_bad_token_is_refused_and_starts_nothing(deployment: Deployment, probe: PermitProbe) -> None:
    host = deployment.spare

    def refusal(token: str, options: str) -> str:
        result = host.run(f"acp join {options}", stdin=token, check=False)
        assert result.code != 0
        assert token not in result.stdout + result.stderr
        return result.stderr

    node_options = "--address spare.example.com:7001 --policy manual"
    expired = deployment.token("viewer late --expires 1s")
    assert "[TOKEN_USED]" in refusal(deployment.tokens["node-2"], node_options)
    assert "needs a token with the role viewer" in refusal(deployment.token("node node-9"), "--service publish")
    viewer = deployment.token("viewer spare")
    assert "[TOKEN_MISMATCH]" in refusal(viewer, f"--role node {node_options}")
    assert "only on the issuer's host" in refusal(viewer, "--name other --service publish")
    assert "No such option" in refusal(viewer, "--service publish --options=--unknown")
    assert "[TOKEN_EXPIRED]" in refusal(expired, "--service publish")

    # Another issuer answers at the token's address. It has its own CA, and must never see the secret.
    create = "acp admin issuer create --issuer-dir false --ca-dir false-ca --address issuer.example.com:7443 --voter a"
    host.run(create)
    false_issuer = host.start("exec acp service issue --issuer-dir false --listen 127.0.0.1:7443")
    try:
        wait_until(lambda: host.succeeds("curl -sk https://127.0.0.1:7443/livez"), "the false issuer listens")
        host.write("/root/hosts", "127.0.0.1 issuer.example.com\n")
        redirected = "mount --bind /root/hosts /etc/hosts; exec acp join --service publish"
        result = host.run(f"unshare --mount sh -c {shlex.quote(redirected)}", stdin=viewer, check=False)
    finally:
        false_issuer.stop()
    assert "[ISSUER_UNTRUSTED]" in result.stderr

    assert not host.succeeds("systemctl is-enabled acp-publish || systemctl is-enabled acp-node@node-2")
    assert not host.succeeds("test -e /etc/acp/node-2/settings.toml")
    host.run("acp join --service publish", stdin=viewer)  # None of the refusals has used up the token.
    host.run("systemctl disable --now acp-publish")


def test_format_options_with_special_characters_reaches_the_service_unchanged(deployment: Deployment) -> None:
    words = ["--command", "sh -c 'echo \"$HOME\" `id`'", "a\\b", "%i", "${X}", "", "#", "ü;"]
    host = deployment.spare
    host.write("/root/test.env", format_options(words).decode())
    program = "/usr/bin/python3 -c 'import json, sys; print(json.dumps(sys.argv[1:]))' '$ACP_OPTIONS'"
    assert json.loads(host.output(f"systemd-run -q --pipe -p EnvironmentFile=/root/test.env {program}")) == words


def test_publisher_guide_delivers_a_hold_through_nginx_to_the_gate(deployment: Deployment) -> None:
    guide = deployment.guide("troubleshooting.md")
    token = guide.run("Publish the status list", blocks=[0]).find(TOKEN)
    guide.run("Publish the status list", blocks=[1, 2], replace=pasting(token))
    wait_until(lambda: deployment.agents.succeeds("curl -f http://mirror-1.example.com:8080/head.json"), "nginx serves")
    guide.run("Publish the status list", blocks=[3])
    guide.run("Follow the status list")

    follower = deployment.spare
    follower.write(f"{CLONE}/genesis.json", deployment.nodes[0].read("/var/lib/acp/node-1/genesis.json"))
    epoch = acp(deployment.nodes[0], "status")["epoch_pin"]
    mirrors = "--follow http://mirror-1.example.com:8080 --follow http://mirror-2.example.com:8080"
    follow_without_certificate = f"""
        install -m 644 genesis.json /etc/acp/genesis.json
        echo 'ACP_OPTIONS={mirrors} --epoch {epoch}' > /etc/acp/sidecar.env
        systemctl enable --now acp-sidecar
    """
    guide.run_code("On the agent host", follow_without_certificate, hosts={"On the agent host": [follower]})
    assert set(guide.unused()).isdisjoint(ENGINE_SECTIONS["troubleshooting.md"])

    deployment.decide("quarantine", "agent-9")
    check = "runuser -u nobody -- acp gate agent-9 --dir /etc/acp"
    for host in (deployment.agents, follower):
        wait_until(lambda host=host: host.run(check, check=False, cwd="/").code == 4, "the gate blocks the agent")  # type: ignore[misc]
    follower.run("systemctl disable --now acp-sidecar")


def test_notifier_and_executor_guides_report_and_execute_a_proposal(deployment: Deployment, probe: PermitProbe) -> None:
    host = deployment.nodes[0]
    guide = deployment.guide("services.md")
    token = guide.run("Add an executor", blocks=[0]).find(TOKEN)
    proposal = guide.run("Add an executor", blocks=[1], replace=pasting(token)).find(PROPOSAL)
    guide.run("Add an executor", blocks=[2], env={"PROPOSAL": proposal}, stdin="y\n")

    webhook = host.start(f"exec python3 -c {shlex.quote(WEBHOOK)}")
    try:
        host.write("/etc/acp/notify.toml", 'urls = ["json://127.0.0.1:8099/"]\nvote_delay_seconds = 0\n')
        guide = deployment.guide("../agents/approvals.md")
        token = guide.run("Set up the notifier", blocks=[0, 1]).find(TOKEN)
        guide.run("Set up the notifier", blocks=[2], replace=pasting(token))
        assert guide.unused() == []
        proposal = acp(host, "propose terminate agent-8")["id"]
        wait_until(lambda: "agent-8" in webhook.output(), "the notifier has posted")
    finally:
        webhook.stop()
    deployment.approve(proposal)
    wait_until(lambda: '"target":"agent-8"' in host.read("/var/lib/acp-executor/executed.json"), "the action has run")


def test_intake_guide_proposes_an_alert_that_arrives_over_tls(deployment: Deployment) -> None:
    host = deployment.nodes[0]
    [settings] = [code for _, code in code_blocks(DOCS / "operate/services.md") if "tls_key" in code]
    write_intake_files(host, "/etc/acp", "node-1.example.com", settings)
    guide = deployment.guide("services.md")
    token = guide.run("Add an intake", blocks=[0, 1]).find(TOKEN)
    guide.run("Add an intake", blocks=[2], replace=pasting(token))
    deployment.spare.write("/root/intake.crt", host.read("/etc/acp/intake.crt"))
    secret = host.read("/etc/acp/alertmanager.token")
    url = "https://node-1.example.com:8095"
    proposal = report(deployment.spare, url, secret, "accused", "--cacert /root/intake.crt")
    assert acp(host, f"show {proposal}")["target"] == "accused"
    assert "acp_intake_queue_age_seconds" in host.output("curl -fsS http://127.0.0.1:9106/metrics")
    assert not host.succeeds(inside_unit(host, "acp-intake", "touch /etc/acp/intake.toml"))

    second = deployment.issuer  # Here the intake needs no join token, and listens on loopback.
    write_intake_files(second, "/etc/acp")
    second.write("/etc/acp/alertmanager.token", secret, 0o640)
    second.run("chgrp acp-intake /etc/acp/alertmanager.token; chmod 640 /etc/acp/alertmanager.token")
    second.run("acp join --name intake-2 --service intake")
    assert report(second, "http://127.0.0.1:8095", secret, "accused") == proposal


@pytest.mark.parametrize(
    ("unit", "role"), [("acp-publish", "viewer"), ("acp-notify", "viewer"), ("acp-intake", "operator")]
)
def test_service_on_a_node_host_cannot_read_keys_or_vote(deployment: Deployment, unit: str, role: str) -> None:
    host = deployment.nodes[0]
    proposal = acp(host, f"propose terminate target-of-{unit}")["id"]
    own_directory = f"--dir /var/lib/{unit}/{role}"
    host.run(inside_unit(host, unit, f"acp show {proposal} {own_directory}"))
    for attack in (
        "cat /var/lib/acp/node-1/keys/signing.pem",
        "cat /var/lib/acp/node-1/tls/node.key",
        "cat /etc/acp/node-1/settings.toml",
        "touch /etc/acp/node-1/settings.toml",
        f"ls /proc/{unit_property(host, 'acp-node@node-1', 'MainPID')}/root/",
        f"acp vote {proposal} approve --node-dir /var/lib/acp/node-1",
        f"acp vote {proposal} approve --node node-1 {own_directory}",
    ):
        assert not host.succeeds(inside_unit(host, unit, attack)), attack
    # The same command works inside the node's unit. It would fail if an attack had already cast the vote.
    host.run(inside_unit(host, "acp-node@node-1", f"acp vote {proposal} reject --node-dir /var/lib/acp/node-1"))


def test_units_after_kill_restart_and_permits_continue(deployment: Deployment, probe: PermitProbe) -> None:
    coordinator = acp(deployment.nodes[0], "status")["coordinator"]
    [node] = [host for host in deployment.nodes if voter_of(host) == coordinator]
    for host, unit in ((node, f"acp-node@{coordinator}"), (deployment.issuer, "acp-issuer")):
        host.run(f"systemctl kill --signal KILL {unit}")
        wait_until(
            lambda host=host, unit=unit: (
                unit_property(host, unit, "NRestarts") == "1"  # type: ignore[misc]
                and host.succeeds(f"systemctl is-active {unit}")
            ),
            f"{unit} has restarted",
        )
    wait_until_healthy(deployment.nodes)


def test_node_whose_port_is_busy_retries_and_exports_process_metrics(
    deployment: Deployment, probe: PermitProbe
) -> None:
    host = deployment.nodes[3]
    host.write("/root/config/policy/policy.toml", POLICY)
    host.write("/root/config/policy/checks.py", "def limit(call):\n    return None\n")
    host.write("/root/config/node.toml", SETTINGS)
    host.run("acp join --settings /root/config/node.toml; rm -r /root/config", stdin=deployment.tokens["node-4"])
    assert "process_cpu_seconds_total" in host.output("curl -sS http://127.0.0.1:9101/metrics")

    host.run("systemctl stop acp-node@node-4")
    squatter = host.start("exec python3 -m http.server 7001")
    try:
        wait_until(lambda: host.succeeds("curl -s http://127.0.0.1:7001/"), "the port is taken")
        assert not host.succeeds("systemctl start acp-node@node-4")
    finally:
        squatter.stop()
    wait_until_healthy(deployment.nodes)


def test_backup_timer_writes_a_backup(deployment: Deployment) -> None:
    host = deployment.nodes[3]
    host.write("/etc/acp/node-4.passphrase", "example backup passphrase\n", 0o600)
    host.write(
        "/etc/systemd/system/acp-backup@node-4.timer.d/now.conf",
        "[Timer]\nOnActiveSec=0\nRandomizedDelaySec=0\nAccuracySec=1ms\n",
    )
    host.run("chown acp /etc/acp/node-4.passphrase")
    only_timer = {"systemctl start acp-backup@$NAME": ":"}
    deployment.guide("backup.md").run(
        "Schedule daily backups", hosts={"On the host, with systemd": [host]}, replace=only_timer
    )
    wait_until(lambda: host.output("ls /var/backups/acp/node-4-*.backup"), "the backup exists")
    wait_until(
        lambda: unit_property(host, "acp-backup@node-4", "ActiveState") == "inactive", "the backup has succeeded"
    )
    # This timer fires at every reload of the units, and the backup of a stopped node delays that node's start.
    host.run("systemctl disable --now acp-backup@node-4.timer")


@pytest.mark.parametrize("loss", ["directory", "host"])
def test_replacement_keeps_policy_and_settings(
    deployment: Deployment, probe: PermitProbe, boot: Callable[..., Host], loss: str
) -> None:
    host = deployment.nodes[3]

    def policy_digest() -> str:
        return str(
            next(voter for voter in acp(host, "status")["voters"] if voter["id"] == "node-4")["policy"]["digest"]
        )

    digest = policy_digest()
    guide = deployment.guide("membership.md")
    token = guide.run(REPLACE, blocks=[0], env={"NAME": "node-4"}).find(TOKEN)
    if loss == "directory":
        host.run("systemctl kill --signal KILL acp-node@node-4; rm -rf /var/lib/acp")
    else:
        host.run(f"cp $(ls /var/backups/acp/node-4-*.backup | tail -n 1) {deployment.shared}/node-4.backup")
        host = boot(host.name, aliases_of("node-4"))
        deployment.nodes[3] = host
        clone([host], deployment.shared)
        reuse_build(deployment.nodes[0], [host], deployment.shared)
        deployment.guide("deploy.md").run(INSTALL, hosts={"On every host": [host]})
        without_settings = guide.run(
            REPLACE, blocks=[1], hosts={"On the voter's host": [host]}, replace=pasting(token), check=False
        )
        assert "The node needs a policy" in without_settings.output
        host.write("/root/passphrase", "example backup passphrase\n", 0o600)
        host.run(
            f"acp node restore {deployment.shared}/node-4.backup --settings-dir /etc/acp/node-4 "
            "--passphrase-file passphrase"
        )
    joined = guide.run(REPLACE, blocks=[1], hosts={"On the voter's host": [host]}, replace=pasting(token))
    guide.run(ADD, blocks=[2], env={"PROPOSAL": joined.find(PROPOSAL)}, stdin="y\n")
    wait_until_healthy(deployment.nodes)
    assert policy_digest() == digest
    assert host.succeeds("curl -f http://127.0.0.1:9101/readyz")
    assert not re.search("attack|in transit|Do not start", joined.output + host.output("journalctl -u 'acp-*'"))


VERSION_FILES = "pyproject.toml src/agent_consensus/__init__.py src/replication/_util/version.py"


def test_rolling_upgrade_refuses_no_permit(deployment: Deployment, probe: PermitProbe) -> None:
    first, second, *_ = deployment.nodes
    for host in deployment.nodes:
        host.run(rf"""sed -i -E 's/^(\w*version\w*(: Final)? = ".*)"$/\1+next"/I' {VERSION_FILES}""", cwd=CLONE)
    guide = deployment.guide("upgrade.md")

    def upgrade(host: Host, *, check: bool = True) -> Steps:
        hosts = {"On the host, with systemd": [host]}
        return guide.run("Upgrade the nodes", blocks=[0], hosts=hosts, check=check, timeout=900)

    second.run("systemctl stop acp-node@node-2")
    wait_until(lambda: acp(first, "status")["spare_faults"] == 0, "node-1 has noticed the outage")
    assert "could cost the cluster its quorum" in upgrade(first, check=False).output
    assert "+next" not in first.output("acp --version")
    second.run("systemctl start acp-node@node-2")
    wait_until_healthy(deployment.nodes)

    upgrade(first)
    reuse_build(first, deployment.nodes[1:], deployment.shared)
    for host in deployment.nodes[1:]:
        assert f"Restarting acp-node@{voter_of(host)}" in upgrade(host).output
    assert "Restarting" not in upgrade(first).output
    for host in deployment.nodes:
        [own] = [voter for voter in acp(host, "status")["voters"] if voter["id"] == voter_of(host)]
        assert own["version"].endswith("+next")


def test_node_whose_certificate_expired_while_powered_off_waits_for_issuer(
    deployment: Deployment, probe: PermitProbe
) -> None:
    host = deployment.nodes[2]
    host.run("systemctl stop acp-node@node-3")
    is_valid = "openssl x509 -checkend 0 -noout -in /var/lib/acp/node-3/tls/node.crt"
    wait_until(lambda: not host.succeeds(is_valid), "the certificate has expired", 180)
    # Only this host loses the issuer, because the other hosts need it within 40 seconds.
    block = f"INPUT -s {host.address} -p tcp --dport 7443 -j REJECT"
    deployment.issuer.run(f"iptables -A {block}")
    try:
        host.reboot()
        wait_until(lambda: "issuer" in host.output("journalctl -b -u acp-node@node-3"), "a renewal has failed")
        assert not host.succeeds(is_valid)
    finally:
        deployment.issuer.run(f"iptables -D {block}")
    wait_until_healthy(deployment.nodes)
    assert host.succeeds(is_valid)


def test_every_service_renews_its_certificate_inside_its_sandbox(deployment: Deployment, probe: PermitProbe) -> None:
    first = deployment.nodes[0]
    services = [
        *((node, f"acp-node@{voter_of(node)}", f"acp/{voter_of(node)}/tls/node.crt") for node in deployment.nodes),
        (deployment.agents, "acp-sidecar", "acp-sidecar/enforcer/clients/enforcer.crt"),
        (deployment.issuer, "acp-console", "acp-console/viewer/clients/viewer.crt"),
        (first, "acp-publish", "acp-publish/viewer/clients/viewer.crt"),
        (first, "acp-notify", "acp-notify/viewer/clients/viewer.crt"),
        (first, "acp-intake", "acp-intake/operator/clients/operator.crt"),
        (first, "acp-executor@executor-1", "acp-executor/executor-1/executor.crt"),
    ]
    for host, unit, certificate in services:
        # The service wrote the file itself if the file is newer than the process.
        started = f'$(date +%s -d "{unit_property(host, unit, "ExecMainStartTimestamp")}")'
        is_renewed = f"test $(stat -c %Y /var/lib/{certificate}) -gt {started}"
        is_valid = f"openssl x509 -checkend 0 -noout -in /var/lib/{certificate}"
        wait_until(lambda host=host, test=f"{is_renewed} && {is_valid}": host.succeeds(test), f"{unit} has renewed")  # type: ignore[misc]
        assert unit_property(host, unit, "NRestarts") == "0", unit


def test_added_voter_becomes_ready_after_the_votes(deployment: Deployment) -> None:
    host = deployment.spare
    guide = deployment.guide("membership.md")
    token = guide.run(ADD, blocks=[0], env={"NAME": "node-5"}).find(TOKEN)
    variables = {"ADDRESS": "spare.example.com:7001", "POLICY": "policy.toml"}
    joined = guide.run(ADD, blocks=[1], hosts={"On the new host": [host]}, env=variables, replace=pasting(token))
    is_ready = "acp node health --service ready"
    assert not host.succeeds(is_ready, cwd="/")
    guide.run(ADD, blocks=[2], env={"PROPOSAL": joined.find(PROPOSAL)}, stdin="y\n")
    wait_until(lambda: host.succeeds(is_ready, cwd="/"), "node-5 is ready")


def test_removal_leaves_only_the_backups(deployment: Deployment) -> None:
    """This test destroys the deployment, so it must stay the last one."""
    hosts = [deployment.issuer, *deployment.nodes, deployment.agents, deployment.spare]
    guide = deployment.guide("upgrade.md")
    first = deployment.nodes[0]
    first.write("/var/backups/acp/kept.backup", "backup")

    guide.run("Remove systemd hosts", blocks=[0], hosts={"On every host": hosts})
    assert first.succeeds("test -s /var/lib/acp/node-1/keys/signing.pem"), "the first block keeps the data"
    for host in hosts:
        assert host.output("systemctl list-units --no-legend --state active,activating 'acp-*'") == ""
        assert "/opt/acp" not in host.output("ps -eww -o args")

    guide.run("Remove systemd hosts", blocks=[1], hosts={"On every host": hosts})
    leftovers = "find /etc /opt /usr/local /var/lib -name acp -o -name 'acp[-.]*' -o -name enforcer.key"
    for host in hosts:
        assert host.output(leftovers) == ""
        assert not host.succeeds("grep ^acp /etc/passwd /etc/group")
    assert first.read("/var/backups/acp/kept.backup") == "backup"
