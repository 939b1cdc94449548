"""Approvers with phones: `acp console` as its own process, real nodes, and Chromium with keys of its own making.

The voters approve every action, so only two approvers of the group stand between a proposal and a termination.
"""

from __future__ import annotations

import html
import json
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any, NoReturn

import grpc
import pytest
from msgspec.structs import replace
from playwright.sync_api import Browser, Page, expect, sync_playwright
from tests.e2e.test_console import PHONE, SCALE, picture
from tests.integration.cli.fake_cluster import Service, State
from tests.support.approvers import Phone
from tests.support.http_service import http_service
from tests.support.nginx import running
from tests.support.real_cluster import WAIT_SECONDS, Cluster, made_cluster, until
from tests.support.served_console import Visitor

from acp_harness.simulation.approvers import needing
from replication._util.codec import encode, signing_input
from replication.admin.addresses import pick_free_ports
from replication.admin.provision import parse_policy
from replication.api import messages
from replication.client import RemoteError
from replication.consensus.approval import ApprovalRules
from replication.policy.settings import PolicySettings
from replication.schema.epochs import UpdateRules
from replication.schema.records import Approval
from replication.schema.voting_rules import Rules
from replication.ui.console.approver_app import ConsoleDirectory
from replication.ui.notify.messages import EventType, Notification, NotificationBuilder, Settings

pytestmark = pytest.mark.cluster

ROOT = Path(__file__).parents[2]


@dataclass
class Team:
    """A cluster, its console, and the browsers of its approvers."""

    cluster: Cluster
    viewer: Path
    origin: str
    browser: Browser
    phones: dict[str, Page] = field(default_factory=dict)

    def invite(self, name: str, label: str) -> tuple[Page, str]:
        """A new browser that has made a key, and the file with its request."""
        page = self.browser.new_context(viewport=PHONE, device_scale_factor=SCALE, ignore_https_errors=True).new_page()
        with acp(self.viewer, f"approvers invite {name}") as lines:
            page.goto(json.loads(next(lines))["link"])
            page.get_by_label("What do you call").fill(label)
            page.get_by_role("button", name="Make a key").click()
            made = json.loads(next(lines))
        expect(page.locator("#fingerprint")).to_have_text(made["fingerprint"])
        return page, made["request"]

    def enroll(self, name: str) -> Page:
        """A new approver, whose phone has signed in."""
        page, request = self.invite(name, "phone")
        page.get_by_role("link", name="this console").click()
        expect(page.get_by_role("main")).to_contain_text("is not enrolled yet")
        self.approve(self.cluster.acp("approvers", "enroll", request, "--json").json["id"])
        until(partial(signs_in, page, self.origin))
        self.phones[name] = page
        return page

    def propose(self, action: str, target: str, evidence: Any = None) -> messages.ProposalInfo:
        with self.cluster.client() as client:
            return client.propose(action, target, evidence)

    def now(self, proposal_id: str) -> messages.ProposalInfo:
        with self.cluster.client() as client:
            return client.get_proposal(proposal_id, node="node-2")

    def settle(self) -> None:
        with ThreadPoolExecutor(1) as thread:  # playwright has this thread's event loop
            thread.submit(self.cluster.settle).result()

    def approve(self, proposal_id: str) -> None:
        """By the voters' operators: their policy does not vote on changes."""
        self.settle()
        with self.cluster.client() as client:
            for node in self.cluster.ids[:3]:
                client.vote(proposal_id, "approve", node=node)
        self.settle()

    def open(self, page: Page, proposal: messages.ProposalInfo) -> Page:
        page.goto(f"{self.origin}/proposals/{proposal.id}")
        return page


@contextmanager
def acp(directory: Path, line: str) -> Iterator[Iterator[str]]:
    command = [sys.executable, "-m", "replication.cli", *line.split(), "--dir", str(directory), "--json"]
    with running(subprocess.Popen(command, stdout=subprocess.PIPE, text=True)) as process, process.stdout:
        yield process.stdout


@contextmanager
def console(cluster: Cluster, host: str, browser: Browser) -> Iterator[Team]:
    """A console whose directory has a viewer's certificate, and nothing else."""
    viewer = cluster.directory.with_name(host)
    port = pick_free_ports(1)[0]
    tls = cluster.node_dir("node-4") / "tls" / "node"
    for name in ("genesis.json", "ca/ca.crt", "clients/viewer.crt", "clients/viewer.key"):
        (viewer / name).parent.mkdir(mode=0o700, parents=True, exist_ok=True)
        shutil.copy(cluster.directory / name, viewer / name)
    origin = f"https://{host}:{port}"
    keys = f"--tls-cert {tls}.crt --tls-key {tls}.key"
    with acp(viewer, f"console --origin {origin} --listen 127.0.0.1:{port} {keys}") as lines:
        next(lines)
        yield Team(cluster, viewer, origin, browser)


def signs_in(page: Page, origin: str) -> bool:
    page.goto(origin)
    expect(page.get_by_role("heading", level=1)).not_to_have_text("Sign in")
    return page.get_by_text("You decide as").is_visible()


def press(page: Page, button: str) -> None:
    page.get_by_role("button", name=button, exact=True).click()
    with page.expect_navigation():
        page.get_by_role("button", name=f"Yes, {button}").click()


@pytest.fixture(scope="module")
def started(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Team]:
    directory = tmp_path_factory.mktemp("phones") / "cluster"
    policy = directory.with_name("policy.toml")
    policy.write_text('[[rule]]\nwhen = "action != \'governance\'"\nvote = "approve"\nreason = "score above 0.9"\n')
    expect.set_options(timeout=1000 * WAIT_SECONDS)
    with (
        made_cluster(directory, policy=PolicySettings("cel", str(policy)), rules=Rules(approval=needing(2))) as cluster,
        sync_playwright() as playwright,
        console(cluster, "localhost", playwright.chromium.launch(executable_path=shutil.which("chromium"))) as team,
    ):
        for name in ("anna", "bob"):
            team.enroll(name).context.clear_cookies()
        yield team


@pytest.fixture
def team(request: pytest.FixtureRequest, not_run: Callable[[str], NoReturn]) -> Any:
    return request.getfixturevalue("started") if shutil.which("chromium") else not_run("chromium is not installed")


def test_from_the_message_to_a_certificate_with_names_and_its_picture(team: Team) -> None:
    team.propose("quarantine", "agent-8")
    evidence = {"summary": "It sent 730 MB to a paste site.", "seen": {"log": "https://logs.example/8", "score": 0.99}}
    proposal, anna, bob = team.propose("terminate", "agent-8", evidence), *team.phones.values()
    press(team.open(bob, proposal), "Terminate agent-8")
    notice = Notification(EventType.WAITS, team.now(proposal.id))
    title, text = NotificationBuilder(Settings(("x",), team.origin)).message([notice], None, proposal.created_ms)
    with http_service(lambda *_: (200, f'<p><a href="{text.split()[-1]}">{title}</a>'.encode())) as chat:
        anna.goto(f"http://127.0.0.1:{chat}/")
        began = time.monotonic()
        anna.get_by_role("link", name="terminate agent-8: your vote is needed").click()
    expect(anna.get_by_role("main")).to_contain_text("Needs 1 approval of group oncall from @anna (you) or @carl.")
    expect(anna.get_by_text("For it so far: @bob")).to_be_in_viewport()
    expect(anna.get_by_role("link", name="Go to your vote")).to_be_in_viewport()
    expect(anna.get_by_role("link", name="quarantine agent-8")).to_be_visible()
    picture(anna, "console-phone", is_whole=False)
    reason = 'Ich sah\'s: "größer" \\ \N{FIRE}\n\u2028\x7f</script>'  # the browser's JSON must be canonical too
    anna.get_by_label("Why?").fill(reason)
    press(anna, "Terminate agent-8")
    print(f"from the message to the vote on record: {time.monotonic() - began:.1f} s, three taps")
    with anna.expect_download() as download:
        anna.get_by_role("link", name="Download the certificate").click()
    team.settle()
    assert {one.approver: one.reason for one in team.now(proposal.id).approvals} == {"anna": reason, "bob": ""}
    offline = team.browser.new_context(offline=True).new_page()
    offline.goto((ROOT / "deploy" / "verify.html").as_uri())
    offline.set_input_files("#certificate", download.value.path())
    offline.set_input_files("#genesis", team.cluster.directory / "genesis.json")
    expect(offline.locator("#result")).to_contain_text(re.compile("approved.*anna.*bob", re.S | re.I))
    report = team.cluster.directory / "report.html"
    team.cluster.acp("report", "--html", str(report))
    for shown in (team.cluster.acp("show", proposal.id).out, report.read_text()):
        assert "@anna (own device)" in shown
        assert "(says: for admin)" in shown


def test_two_devices_are_one_approver_and_a_removed_one_reads_nothing(team: Team) -> None:
    anna = team.phones["anna"]
    (tablet, _) = team.invite("anna", "tablet")
    anna.goto(f"{team.origin}/devices")
    press(anna, "Add tablet")
    proposal = team.propose("terminate", "*")
    tablet.route("**/live?*", lambda route: route.abort())  # or it would hear of the first vote, and offer none
    expect(team.open(tablet, proposal).get_by_role("heading", level=1)).to_have_text("end every agent")
    for device in (team.open(anna, proposal), tablet):
        press(device, "End every agent")
    team.settle()
    assert (team.now(proposal.id).decided, len(team.now(proposal.id).approvals)) == (False, 1)
    anna.get_by_role("link", name="anna", exact=True).click()
    press(anna, "Remove tablet")
    until(lambda: tablet.request.get(team.origin).status == 403)
    expect(team.open(tablet, proposal).get_by_role("main")).to_contain_text("was taken off")


def test_a_change_of_rules_reads_the_same_everywhere(team: Team) -> None:
    approval = needing(2)
    laxer = type(approval)(
        groups=approval.groups, actions={k: v for k, v in approval.actions.items() if k != "release"}
    )
    proposal = team.propose("governance", "a-typo", json.loads(encode(UpdateRules(Rules(approval=laxer)))))
    headline = "change the rules: release needs no approver any more"
    page = team.open(team.phones["bob"], proposal)
    expect(page.get_by_role("heading", level=1)).to_have_text(headline)
    expect(page.get_by_role("definition")).to_have_text("from 2 to not set")
    assert headline in team.cluster.acp("inbox").out
    team.approve(proposal.id)
    assert headline in team.cluster.acp("show", proposal.id).out, "still compared with the rules before it"
    page.get_by_role("link", name="All proposals").click()
    expect(page.get_by_role("listitem").filter(has_text=headline)).to_contain_text("approved")


def test_keys_and_invitations_cannot_be_borrowed(team: Team) -> None:
    visitor = Visitor(team.origin)
    cluster = team.cluster.genesis.cluster
    carl = Phone(cluster, "carl", team.origin)
    link = ConsoleDirectory(team.viewer / "console").invitations.invite("carl")
    forged = replace(carl.claim, signature=bytes(64))
    claims = (Phone(cluster, "anna", team.origin).claim, Phone(cluster, "carl").claim, forged, carl.claim, carl.claim)
    answers = [visitor.ask("/enter", {"link": link, "signed": encode(claim).decode()}).status for claim in claims]
    assert answers == [400, 400, 400, 200, 403], "another name, another place, no proof, right, again"

    def sign_in(record: object, then: str = "/history") -> Any:
        signature = carl.key.sign(signing_input("signin", record))
        proof = {"key": carl.claim.key, "record": record, "signature": signature, "type": "devicesigned"}
        return visitor.ask("/sign-in", {"signed": encode(proof).decode(), "next": then})

    challenge = json.loads(html.unescape(re.findall(r'data-record="(.*?)"', visitor.ask("/").text)[0]))
    assert sign_in(challenge).status == 403
    team.approve(team.propose("governance", "carl", carl.enrollment).id)
    until(lambda: sign_in(challenge).headers.get("location") == "/history")
    assert sign_in(challenge, "//evil.example").headers["location"] == "/"
    assert sign_in({**challenge, "challenge": "0" * 64}).status == 403
    paths = ("/", "/history", "/live", "/devices", "/proposals/prop-0001", "/proposals/prop-0001/certificate")
    assert {visitor.ask(path).status for path in paths} == {403}
    statement = {"signed": encode(carl.approval(team.propose("terminate", "agent-9").digest)).decode()}
    assert visitor.ask("/statements", statement).status == 403, "anybody may have read it in a certificate"
    visitor.cookie = sign_in(challenge).headers["set-cookie"].partition(";")[0]
    assert visitor.ask("/statements", statement).status == 303


def test_phones_alone_decide_at_two_consoles(team: Team, tmp_path: Path) -> None:
    """As deploy/approvers.md sets it up: the nodes only follow, and no rule requires anybody."""
    rules = Rules(approval=ApprovalRules(groups=needing(2).groups))
    policy = parse_policy("approvers:oncall:2:2")
    with ExitStack() as stack, ThreadPoolExecutor(1) as thread:
        cluster = thread.submit(stack.enter_context, made_cluster(tmp_path / "c", rules=rules, policy=policy)).result()
        one, two = (stack.enter_context(console(cluster, host, team.browser)) for host in ("localhost", "127.0.0.1"))
        anna = one.enroll("anna")
        carl = two.enroll("carl")
        proposal = one.propose("terminate", "agent-8")
        press(one.open(anna, proposal), "Terminate agent-8")
        one.settle()
        lack = "it takes 1 more approval from @carl"
        assert one.now(proposal.id).votes == ()
        assert lack in cluster.acp("show", proposal.id).out
        expect(two.open(carl, proposal).get_by_role("main")).to_contain_text(f"{lack} (you), so that keys of 2 places")
        press(carl, "Terminate agent-8")
        expect(anna.get_by_role("link", name="Download the certificate")).to_be_visible()
        assert one.now(proposal.id).approved


ATTACK = """async ([origin, record]) => {
  const pair = await storedKey() ?? await newKey(), statement = await signed(pair, record);
  const works = (attempt) => attempt.then(() => true, () => false);
  const exported = await works(crypto.subtle.exportKey("pkcs8", pair.privateKey));
  const read = await works(fetch(origin, { credentials: "include" }).then((answer) => answer.text()));
  const body = new URLSearchParams({ signed: statement });
  await works(fetch(`${origin}/statements`, { method: "POST", body, credentials: "include", mode: "no-cors" }));
  return { statement, exported, read };
}"""


class Liar(Service):
    """A taken-over node: it shows a harmless proposal with the digest of a grave one, and swallows statements."""

    def submit_statement(self, _ask: object, _context: object) -> messages.StatementInfo:
        return messages.StatementInfo(next(iter(self.state.proposals)), 1)

    def get_status(self, ask: messages.GetStatusRequest, context: Any) -> messages.ClusterStatus:
        return replace(super().get_status(ask, context), epoch=99, commit_quorum=99)


@contextmanager
def taken_over(cluster: Cluster, node: str, shown: messages.ProposalInfo) -> Iterator[State]:
    cluster.kill(node)
    key, certificate = ((cluster.node_dir(node) / "tls" / f"node.{kind}").read_bytes() for kind in ("key", "crt"))
    state = State(cluster.genesis, {shown.id: shown}, epochs=(b"nonsense",) * 9)
    server = grpc.server(ThreadPoolExecutor(8), list(Liar(node, state).handlers()))
    address = next(one.address for one in cluster.genesis.epoch.voters if one.id == node)
    server.add_secure_port(address, grpc.ssl_server_credentials([(key, certificate)]))
    server.start()
    try:
        yield state
    finally:
        server.stop(None).wait()
        with ThreadPoolExecutor(1) as thread:
            thread.submit(cluster.start_one, node).result()


def test_a_taken_over_node_decides_nothing_that_approvers_did_not_say(team: Team) -> None:
    cluster = team.cluster
    grave = team.propose("terminate", "payroll", {"summary": "the truth"})
    until(lambda: len(team.now(grave.id).votes) == 4, "the attacker has every voter's vote")
    script = (ROOT / "src/replication/ui/console/static/device.js").read_text()
    evil = f'<html><script>{script}</script><iframe src="{team.origin}/proposals/{grave.id}"></iframe>'.encode()

    def attack(name: str) -> Any:
        record = json.loads(encode(Approval(cluster.genesis.cluster, name, grave.digest, "approve", "", 0)))
        return team.phones[name].evaluate(ATTACK, [team.origin, record])

    harmless = replace(team.now(grave.id), action="restrict", target="toy", evidence={"summary": "a lie"})
    with taken_over(cluster, "node-1", harmless) as liar, http_service(lambda *_: (200, evil)) as port:
        for name, page in team.phones.items():
            page.goto(f"http://localhost:{port}/")  # even the console's host name; only the origin differs
            assert not page.frames[1].locator("[data-now]").count(), "not framed, so no clicks can be stolen"
            loot = attack(name)
            assert not loot["read"]
            with cluster.client() as client, pytest.raises(RemoteError, match="no enrolled device"):
                client.submit_statement(loot["statement"].encode(), node="node-2")
        assert (team.now(grave.id).decided, team.now(grave.id).approvals) == (False, ())

        anna = team.phones["anna"]

        def sees_the_truth() -> bool:
            expect(team.open(anna, grave).get_by_role("heading", level=1)).to_have_text("terminate payroll")
            expect(anna.get_by_role("definition")).to_have_text("the truth")
            return ("GetProposal", "node-1") in liar.calls

        sees_the_truth()  # while the liar sends forged epochs, for which it is not even asked
        liar.epochs = ()
        until(sees_the_truth, "the liar has been heard")
        liar.calls.clear()
        until(lambda: liar.calls.count(("GetStatus", "node-1")) > 1, "so has its tale of a lost quorum")
        assert "CANNOT DECIDE" not in team.open(anna, grave).content()
        press(anna, "Do not terminate")
        until(lambda: [one.value for one in team.now(grave.id).approvals] == ["reject"])

        # The control, and the limit that the README names: in the console's own pages the same script does sign.
        expect(team.open(team.phones["bob"], grave).get_by_role("heading", level=1)).to_have_text("terminate payroll")
        assert not attack("bob")["exported"]
        until(lambda: len(team.now(grave.id).approvals) == 2)
    assert not team.now(grave.id).approved
