"""The web console behind a real nginx with the example configuration, and its main flows in a real Firefox."""

from __future__ import annotations

import html
import json
import re
import shutil
import subprocess
from base64 import b64encode
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

import pytest
from tests.browser.office import POLICY, Office
from tests.clients.firefox import ENTER, Firefox, launched_firefox
from tests.support.dev_cluster import dev_process
from tests.support.enforcer.nginx import nginx, running
from tests.support.protocol.approvers import Phone, oncall_rules
from tests.support.real_cluster import Cluster, provisioned_cluster, until
from tests.support.ui.served_console import Response, Visitor

from replication._util.codec import encode, signing_input
from replication.admin.enrollment.addresses import pick_free_ports
from replication.admin.local.local_cluster import ACP
from replication.api.messages.voting import ProposalInfo
from replication.protocol.schema.approvers import Device, DeviceSigned, EnrollApprover
from replication.ui.console.devices import ConsoleDirectory

pytestmark = pytest.mark.cluster

EXAMPLE = Path(__file__).resolve().parents[2] / "deploy/examples/console/nginx.conf"
PASSWORD = "correct-horse"


@dataclass
class Site:
    """A cluster in which a termination needs one approver, and its shared console behind nginx."""

    cluster: Cluster
    origin: str
    directory: ConsoleDirectory

    def propose(self, agent: str) -> ProposalInfo:
        with self.cluster.client() as client:
            return client.propose("terminate", agent, {"summary": "It ignored a stop request."})

    def enroll(self, device: DeviceSigned[Device]) -> None:
        change = json.loads(encode(EnrollApprover(device)))
        with self.cluster.client() as client:
            assert client.propose("governance", device.record.approver, change, wait_for_decision=True).approved

    def approvals(self, proposal: ProposalInfo) -> list[tuple[str, str]]:
        """Wait until a proposal is approved, and return each approver with the reason."""
        with self.cluster.client() as client:
            until(lambda: client.get_proposal(proposal.id).approved)
            return [(approval.approver, approval.reason) for approval in client.get_proposal(proposal.id).approvals]


@dataclass
class ProxyUser(Visitor):
    """A visitor who sends a name and a password to the proxy."""

    credentials: str = ""

    def request(self, path: str, form: Mapping[str, str] | None = None, **headers: str) -> Response:
        basic = f"Basic {b64encode(self.credentials.encode()).decode()}"
        return super().request(path, form, authorization=self.credentials and basic, **headers)


@contextmanager
def proxy(directory: Path, port: int, tls: Path) -> Iterator[None]:
    passwords = directory / "htpasswd"
    passwords.write_text("".join(f"{name}:{{PLAIN}}{PASSWORD}\n" for name in ("dora", "anna", "bob")))
    config = EXAMPLE.read_text()
    for example, actual in {
        "listen 443": f"listen 127.0.0.1:{port}",
        "/etc/letsencrypt/live/console.example.com/fullchain.pem": f"{tls}.crt",
        "/etc/letsencrypt/live/console.example.com/privkey.pem": f"{tls}.key",
        "/etc/nginx/console.htpasswd": passwords,
        "/run/acp": directory,
    }.items():
        config = config.replace(example, str(actual))
    with nginx(config):
        yield


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    directory = tmp_path_factory.mktemp("proxy")
    port = pick_free_ports(1)[0]
    origin = f"https://localhost:{port}"
    with provisioned_cluster(directory / "cluster", approving=True, rules=oncall_rules(1)) as cluster:
        for name in ("genesis.json", "ca/ca.crt", "clients/viewer.crt", "clients/viewer.key"):
            (directory / "viewer" / name).parent.mkdir(mode=0o700, parents=True, exist_ok=True)
            shutil.copy(cluster.directory / name, directory / "viewer" / name)
        line = re.search(r"acp (console .*)", EXAMPLE.read_text())[1]
        arguments = line.replace("https://console.example.com", origin).replace("/run/acp", str(directory)).split()
        console = subprocess.Popen([*ACP, *arguments, "--json"], cwd=directory, stdout=subprocess.PIPE)
        with running(console), console.stdout, proxy(directory, port, cluster.node_dir("node-1") / "tls" / "node"):
            assert console.stdout.readline()
            yield Site(cluster, origin, ConsoleDirectory(directory / "viewer" / "console"))


@pytest.fixture
def firefox(program: Callable[[str], Path], tmp_path: Path) -> Iterator[Firefox]:
    launcher = program("firefox")
    packaged = launcher.with_name("FirefoxApp") / "firefox"  # geckodriver refuses conda-forge's shell script.
    with launched_firefox(program("geckodriver"), packaged if packaged.exists() else launcher, tmp_path) as launched:
        yield launched


def test_proxy_names_the_viewer_whatever_header_the_viewer_sends(site: Site) -> None:
    forged = {"x-user": "anna"}
    for credentials in ("", "dora:wrong"):
        assert ProxyUser(site.origin, credentials=credentials).request("/", **forged).status == 401
    page = ProxyUser(site.origin, credentials=f"dora:{PASSWORD}").request("/", **forged).text
    assert re.findall(r"Read-only: <b[^>]*>(.*?)</b>", page) == ["dora"]
    assert "Sign out" not in page, "only the proxy can end this session"


def test_viewer_behind_the_proxy_only_reads(site: Site) -> None:
    proposal = site.propose("agent-1")
    viewer = ProxyUser(site.origin, credentials=f"anna:{PASSWORD}")  # An approver's name gives no rights.
    assert "It ignored a stop request." in viewer.request(f"/proposals/{proposal.id}").text
    form = {"key": viewer.key(f"/?call={proposal.id}"), "vote": "approve", "calls": proposal.id}
    for path in ("/", f"/proposals/{proposal.id}", "/stop?name=agent-1"):
        response = viewer.request(path, form)
        assert (response.status, "Your sign-in does not allow" in response.text) == (403, True), path


def test_approver_behind_the_proxy_signs_in_votes_and_signs_out(site: Site) -> None:
    phone = Phone(site.cluster.genesis.cluster, "anna", site.origin)
    site.enroll(phone.claim)
    anna = ProxyUser(site.origin, credentials=f"anna:{PASSWORD}")
    challenge = json.loads(html.unescape(re.findall(r'data-record="(.*?)"', anna.request("/").text)[0]))
    signature = phone.key.sign(signing_input("signin", challenge))
    proof = encode({"key": phone.claim.key, "record": challenge, "signature": signature, "type": "devicesigned"})
    cookie = until(lambda: anna.request("/sign-in", {"signed": proof.decode()}).headers.get("set-cookie"))
    assert {"HttpOnly", "Secure"} <= set(cookie.split("; "))
    anna.cookie = cookie.partition(";")[0]

    first, second = site.propose("agent-2"), site.propose("agent-3")
    assert anna.request("/statements", {"signed": encode(phone.approval(first.digest)).decode()}).status == 303
    assert site.approvals(first) == [("anna", "")]

    assert anna.request("/sign-out", {"key": anna.key("/")}).status == 303
    assert "Read-only" in anna.request("/").text, "the server has ended the session whose cookie is still sent"
    assert anna.request("/statements", {"signed": encode(phone.approval(second.digest)).decode()}).status == 403


def test_approver_enrolls_signs_a_vote_and_signs_out_in_firefox(site: Site, firefox: Firefox) -> None:
    firefox.open(site.origin.replace("//", f"//bob:{PASSWORD}@"))  # Firefox remembers the password.
    firefox.open(f"{site.origin}/enter?link={site.directory.invitations.invite('bob')}")
    firefox.click("Create key")
    site.enroll(until(lambda: site.directory.device_request("bob")))
    proposal = site.propose("agent-4")
    viewer = ProxyUser(site.origin, credentials=f"dora:{PASSWORD}")
    until(lambda: f'id="{proposal.id}"' in viewer.request("/").text, "the console has read the enrollment before it")

    firefox.open(f"{site.origin}/?call={proposal.id}")
    firefox.shows("#user", "Read-only: bob")
    firefox.click("Sign in to vote")
    firefox.shows("#user", "Voting as bob")
    reason = 'Größer als "erlaubt".\nSecond line'
    firefox.type("#reason", reason)
    firefox.click("Approve")
    firefox.click("Yes, approve")
    assert site.approvals(proposal) == [("bob", reason)]

    firefox.click("Sign out")
    firefox.shows("#user", "Read-only: bob")
    assert firefox.command("GET", "/cookie") == []


def test_operator_handles_calls_and_agents_in_firefox(firefox: Firefox, tmp_path: Path) -> None:
    (tmp_path / "policy.toml").write_text(POLICY)
    with dev_process(tmp_path, "--json", "--policy", "policy.toml") as process:
        dev = Office(tmp_path, process)
        firefox.open(dev.link)
        firefox.shows("#user", "Voting for all 4 voters")

        for payee, button, decision in (("Northwind", "#approve", "approved"), ("Initech", "#reject", "rejected")):
            call = dev.request_transfer("billing-bot", to=payee)
            firefox.shows(".case", payee)  # The live update brings it, without a reload.
            firefox.type("#reason", f"Asked {payee}.")
            firefox.press(button)
            firefox.shows("#voted", payee)
            with dev.client() as client:
                decided = client.get_proposal(call)
            assert (decided.decision.value, decided.votes[0].reason) == (decision, f"Asked {payee}.")

        firefox.open(f"{dev.url}/agent?name=billing-bot")
        firefox.click("Stop agent")
        firefox.type("form.stop [name=reason]", "It pays strangers.")
        firefox.click("Yes, stop agent")
        firefox.shows("#holds", "It pays strangers.")
        dev.wait_for_status("billing-bot", "quarantined")
        firefox.click("Release")
        firefox.click("Yes, release")
        firefox.shows("#standing", "Active")
        dev.wait_for_status("billing-bot", "active")

        firefox.type("header [name=q]", f"initech{ENTER}")
        firefox.shows("h1", "Search")
        firefox.shows("main", "transfer_funds")

        first_tab = firefox.new_tab(f"{dev.url}/agents")
        firefox.click("Sign out")
        firefox.shows("h1", "Sign in")
        firefox.switch_to(first_tab)
        firefox.shows("h1", "Sign in")
        firefox.shows("#problem", "press Enter in the terminal of acp dev")
        firefox.open(dev.new_link())
        firefox.shows("#user", "Voting for all 4 voters")
