"""Approvers who vote from their phones, tested with `acp console`, real nodes, and device keys created in Chromium.

The voters approve every action, so a termination depends only on the two required approvers.
"""

from __future__ import annotations

import html
import json
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import Any

import grpc
import pytest
from msgspec.structs import replace
from playwright.sync_api import Browser, Page, expect
from tests.browser.checks import DESKTOP, PHONE, page_problems, wait_for_calls
from tests.browser.office import Conversation
from tests.integration.cli.fake_cluster import Service, State
from tests.support.enforcer.nginx import running
from tests.support.http_service import http_service
from tests.support.protocol.approvers import Phone
from tests.support.real_cluster import Cluster, provisioned_cluster, until
from tests.support.ui.served_console import Visitor

from acp_harness.simulation.approvers import rules_requiring_approvers
from replication._util.codec import encode, signing_input
from replication.admin.enrollment.addresses import pick_free_ports
from replication.admin.enrollment.provision import parse_policy
from replication.api.messages.cluster import ClusterStatus, GetStatusRequest
from replication.api.messages.voting import ProposalInfo, StatementInfo
from replication.consensus.approval import ApprovalRules
from replication.errors import PermitDeniedError, PermitPendingError, RemoteError
from replication.policy.settings import PolicyKind, PolicySettings
from replication.protocol.crypto.keys import SigningKey
from replication.protocol.schema.approvers import Approval
from replication.protocol.schema.epochs import UpdateRules
from replication.protocol.schema.voting_rules import ClusterRules
from replication.ui.console.devices import ConsoleDirectory
from replication.ui.notify.messages import Notification, NotificationBuilder
from replication.ui.notify.settings import EventType, NotifySettings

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
        """Create a device key in a new browser, and return the page and the path of the enrollment request."""
        page = self.browser.new_context(viewport=PHONE, ignore_https_errors=True).new_page()
        with acp(self.viewer, f"admin approvers invite {name}") as lines:
            page.goto(json.loads(next(lines))["link"])
            page.get_by_label("Device name").fill(label)
            page.get_by_role("button", name="Create key").click()
            device = json.loads(next(lines))
        expect(page.locator("#fingerprint")).to_have_text(device["fingerprint"])
        return page, device["request"]

    def enroll(self, name: str) -> Page:
        """Enroll a new approver, and return the approver's signed-in page."""
        page, request = self.invite(name, "phone")
        page.get_by_role("link", name="this console").click()
        expect(page.get_by_role("main")).to_contain_text("is not enrolled yet")
        self.approve(self.cluster.acp("admin", "approvers", "enroll", request, "--json").json["id"])
        until(partial(signs_in, page, self.origin))
        self.phones[name] = page
        return page

    def propose(self, action: str, target: str, evidence: Any = None) -> ProposalInfo:
        with self.cluster.client() as client:
            return client.propose(action, target, evidence)

    def get_proposal(self, proposal_id: str) -> ProposalInfo:
        with self.cluster.client() as client:
            return client.get_proposal(proposal_id, node="node-2")

    def settle(self) -> None:
        with ThreadPoolExecutor(1) as thread:  # Playwright occupies this thread's event loop.
            thread.submit(self.cluster.settle).result()

    def approve(self, proposal_id: str) -> None:
        """Approve a governance proposal manually on three nodes, because their policy does not vote on governance."""
        self.settle()
        with self.cluster.client() as client:
            for node in self.cluster.ids[:3]:
                client.vote(proposal_id, "approve", node=node)
        self.settle()

    def open(self, page: Page, proposal: ProposalInfo) -> Page:
        page.goto(f"{self.origin}/proposals/{proposal.id}")
        return page


@contextmanager
def acp(directory: Path, line: str) -> Iterator[Iterator[str]]:
    command = [sys.executable, "-m", "replication.cli", *line.split(), "--dir", str(directory), "--json"]
    with running(subprocess.Popen(command, stdout=subprocess.PIPE, text=True)) as process, process.stdout:
        yield process.stdout


@contextmanager
def console(cluster: Cluster, host: str, browser: Browser) -> Iterator[Team]:
    """Run a console whose only credential is a viewer's TLS certificate."""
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
        earlier = set(browser.contexts)
        yield Team(cluster, viewer, origin, browser)
        for context in set(browser.contexts) - earlier:  # Their pages would keep polling during later tests.
            context.close()


def signs_in(page: Page, origin: str) -> bool:
    page.goto(origin)
    expect(page.get_by_role("heading", level=1)).not_to_have_text("Sign in")
    return page.get_by_text("Voting as").is_visible()


def press(page: Page, button: str) -> None:
    page.get_by_role("button", name=button, exact=True).click()
    with page.expect_navigation():
        page.get_by_role("button", name=f"Yes, {button}").click()


@pytest.fixture(scope="module")
def team(browser: Browser, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Team]:
    directory = tmp_path_factory.mktemp("phones") / "cluster"
    file = directory.with_name("policy.toml")
    file.write_text('[[proposal]]\nwhen = "action != \'governance\'"\nvote = "approve"\nreason = "score above 0.9"\n')
    policy = PolicySettings(PolicyKind.FILE, str(file))
    started = provisioned_cluster(directory, policy=policy, rules=ClusterRules(approval=rules_requiring_approvers(2)))
    with ExitStack() as stack, ThreadPoolExecutor(1) as thread:
        cluster = thread.submit(stack.enter_context, started).result()
        team = stack.enter_context(console(cluster, "localhost", browser))
        for name in ("anna", "bob"):
            team.enroll(name).context.clear_cookies()
        yield team


def test_device_pages_pass_the_page_checks(team: Team, axe_source: str, checked_urls: set[str]) -> None:
    link = ConsoleDirectory(team.viewer / "console").invitations.invite("dora")
    proposal = team.propose("terminate", "agent-3", {"summary": "It ignored a stop request."})
    until(partial(signs_in, team.phones["bob"], team.origin))
    with team.browser.new_context(ignore_https_errors=True) as stranger:
        for context, paths in (
            (stranger, ("/", f"/enter?link={link}")),
            (team.phones["bob"].context, ("/", "/devices", f"/proposals/{proposal.id}", "/agent?name=agent-3")),
        ):
            with context.new_page() as page:
                for path in paths:
                    page.goto(team.origin + path)
                    assert page_problems(page, axe_source) == [], path
                    checked_urls.add(page.url)
    team.phones["bob"].context.clear_cookies()


def test_approver_votes_on_phone_from_a_notification(team: Team) -> None:
    team.propose("quarantine", "agent-8")
    evidence = {"summary": "It sent 730 MB to a paste site.", "seen": {"log": "https://logs.example/8", "score": 0.99}}
    proposal = team.propose("terminate", "agent-8", evidence)
    anna, bob = team.phones.values()
    press(team.open(bob, proposal), "Approve")
    notification = Notification(EventType.VOTE_NEEDED, team.get_proposal(proposal.id))
    title, text = NotificationBuilder(NotifySettings(("x",), team.origin)).message(
        [notification], None, proposal.created_ms
    )
    with http_service(lambda *_: (200, f'<p><a href="{text.split()[-1]}">{title}</a>'.encode())) as chat:
        anna.goto(f"http://127.0.0.1:{chat}/")
        began = time.monotonic()
        anna.get_by_role("link", name=title).click()
    expect(anna.get_by_role("main")).to_contain_text("Needs 1 more approval from group oncall (@anna (you) or @carl).")
    expect(anna.get_by_text("Approved so far by: @bob")).to_be_in_viewport()
    expect(anna.get_by_role("button", name="Approve", exact=True)).to_be_in_viewport()
    expect(anna.get_by_role("link", name="quarantine agent-8")).to_be_visible()
    reason = 'Ich sah\'s: "größer" \\ \N{FIRE}\n\u2028\x7f</script>'  # The browser's JSON must also be canonical.
    anna.get_by_label("Reason").fill(f"{reason} pwd=hunter2")
    press(anna, "Approve")
    print(f"notification to committed vote: {time.monotonic() - began:.1f} s, three taps")
    with anna.expect_download() as download:
        anna.get_by_role("link", name="Download the decision certificate").click()
    team.settle()
    assert {approval.approver: approval.reason for approval in team.get_proposal(proposal.id).approvals} == {
        "anna": f"{reason} pwd=[masked:password]",
        "bob": "",
    }
    offline = team.browser.new_context(offline=True).new_page()
    offline.goto((ROOT / "deploy" / "verify.html").as_uri())
    offline.set_input_files("#certificate", download.value.path())
    offline.set_input_files("#genesis", team.cluster.directory / "genesis.json")
    offline.set_input_files("#epochs", team.cluster.directory / "epochs.json")
    expect(offline.locator("#result")).to_contain_text(re.compile("approved.*anna.*bob.*trusted epoch", re.S | re.I))
    shown = team.cluster.acp("show", proposal.id).out
    assert "@anna (device key)" in shown
    assert "(on behalf of admin)" in shown


def test_approver_who_signed_out_is_signed_in_again_only_by_a_tap(team: Team) -> None:
    page = team.phones["bob"]
    until(partial(signs_in, page, team.origin))
    page.get_by_role("button", name="Sign out").click()
    expect(page.get_by_role("alert")).to_contain_text("You are signed out")
    page.goto(f"{team.origin}/agent?name=agent-3")
    button = page.get_by_role("button", name="Sign in with this device's key")
    expect(button).to_be_visible()
    assert (page.evaluate("isSending"), page.context.cookies()) == (False, [])
    button.click()
    expect(page.get_by_role("heading", level=1)).to_contain_text("agent-3")


def test_approver_can_add_and_remove_second_device(team: Team) -> None:
    anna = team.phones["anna"]
    (tablet, _) = team.invite("anna", "tablet")
    anna.goto(f"{team.origin}/devices")
    press(anna, "Add tablet")
    proposal = team.propose("terminate", "*")
    # Block live updates, which would remove the vote buttons after the first vote.
    tablet.route("**/*", lambda route: route.abort() if "x-live-update" in route.request.headers else route.continue_())
    expect(team.open(tablet, proposal).get_by_role("heading", level=1)).to_have_text("terminate every agent")
    for device in (team.open(anna, proposal), tablet):
        press(device, "Approve")
    team.settle()
    assert (team.get_proposal(proposal.id).decided, len(team.get_proposal(proposal.id).approvals)) == (False, 1)
    anna.get_by_role("link", name="anna", exact=True).click()
    press(anna, "Remove tablet")
    until(lambda: tablet.request.get(team.origin).status == 403)
    expect(team.open(tablet, proposal).get_by_role("main")).to_contain_text("was removed")


def test_voting_rules_change_has_same_description_in_console_and_cli(team: Team) -> None:
    approval = rules_requiring_approvers(2)
    laxer = type(approval)(
        groups=approval.groups, actions={k: v for k, v in approval.actions.items() if k != "release"}
    )
    proposal = team.propose("governance", "a-typo", json.loads(encode(UpdateRules(ClusterRules(approval=laxer)))))
    headline = "change the rules: release would need no human approver"
    page = team.open(team.phones["bob"], proposal)
    expect(page.get_by_role("heading", level=1)).to_have_text(headline)
    expect(page.get_by_role("definition")).to_have_text("from 2 to not set")
    assert headline in team.cluster.acp("proposal", "list", "--open").out
    page.goto(f"{team.origin}/?call={proposal.id}")
    expect(page.locator("#case-title")).to_have_text(headline)
    expect(page.locator(".case").get_by_role("definition")).to_have_text("from 2 to not set")
    press(page, "Approve")
    expect(page.locator("#voted")).to_contain_text("Voted to approve")
    assert until(lambda: team.get_proposal(proposal.id).approvals)[0].approver == "bob"
    team.approve(proposal.id)
    assert headline in team.cluster.acp("show", proposal.id).out, (
        "the change must still be compared with the previous rules"
    )
    page.get_by_role("link", name="Inbox").click()
    expect(page.get_by_role("listitem").filter(has_text=headline)).to_contain_text("Approved")


def test_console_rejects_misused_invitations_and_invalid_sign_ins(team: Team) -> None:
    visitor = Visitor(team.origin)
    cluster = team.cluster.genesis.cluster
    carl = Phone(cluster, "carl", team.origin)
    link = ConsoleDirectory(team.viewer / "console").invitations.invite("carl")
    forged = replace(carl.claim, signature=bytes(64))
    claims = (Phone(cluster, "anna", team.origin).claim, Phone(cluster, "carl").claim, forged, carl.claim, carl.claim)
    statuses = [visitor.request("/enter", {"link": link, "signed": encode(claim).decode()}).status for claim in claims]
    assert statuses == [400, 400, 400, 200, 403], "wrong name, wrong origin, invalid signature, valid, reused"

    def sign_in(record: object, then: str = "/audit") -> Any:
        signature = carl.key.sign(signing_input("signin", record))
        proof = {"key": carl.claim.key, "record": record, "signature": signature, "type": "devicesigned"}
        return visitor.request("/sign-in", {"signed": encode(proof).decode(), "next": then})

    challenge = json.loads(html.unescape(re.findall(r'data-record="(.*?)"', visitor.request("/").text)[0]))
    assert sign_in(challenge).status == 403
    team.approve(team.propose("governance", "carl", carl.enrollment).id)
    until(lambda: sign_in(challenge).headers.get("location") == "/audit")
    for elsewhere in ("//evil.example", "/\\evil.example", "/?\r\nlocation: //evil.example"):
        assert sign_in(challenge, elsewhere).headers["location"] == "/"
    assert sign_in({**challenge, "challenge": "0" * 64}).status == 403
    paths = (
        "/",
        "/audit",
        "/agents",
        "/activity",
        "/cluster",
        "/devices",
        "/proposals/prop-0001",
        "/proposals/prop-0001/certificate",
    )
    assert {visitor.request(path).status for path in paths} == {403}
    statement = {"signed": encode(carl.approval(team.propose("terminate", "agent-9").digest)).decode()}
    assert visitor.request("/statements", statement).status == 403, (
        "a signed statement is public, so it must not grant access"
    )
    visitor.cookie = sign_in(challenge).headers["set-cookie"].partition(";")[0]
    assert visitor.request("/statements", statement).status == 303


def test_approvers_at_two_consoles_decide_proposal(team: Team, tmp_path: Path) -> None:
    """The nodes only follow the approvers' votes, and the voting rules require no approver."""
    rules = ClusterRules(approval=ApprovalRules(groups=rules_requiring_approvers(2).groups))
    policy = parse_policy("manual", "oncall:2:2")
    with ExitStack() as stack, ThreadPoolExecutor(1) as thread:
        cluster = thread.submit(
            stack.enter_context, provisioned_cluster(tmp_path / "c", rules=rules, policy=policy)
        ).result()
        first, second = (
            stack.enter_context(console(cluster, host, team.browser)) for host in ("localhost", "127.0.0.1")
        )
        anna = first.enroll("anna")
        carl = second.enroll("carl")
        proposal = first.propose("terminate", "agent-8")
        press(first.open(anna, proposal), "Approve")
        first.settle()
        missing = "1 more approval from group oncall (@carl"
        assert first.get_proposal(proposal.id).votes == ()
        assert missing in cluster.acp("show", proposal.id).out
        expect(second.open(carl, proposal).get_by_role("main")).to_contain_text(
            f"{missing} (you)), to cover 2 trust domains"
        )
        press(carl, "Approve")
        expect(anna.get_by_role("link", name="Download the decision certificate")).to_be_visible()
        assert first.get_proposal(proposal.id).approved

        cluster.kill("node-4")
        for page, site in ((anna, first), (carl, second)):
            page.goto(f"{site.origin}/agent?name=agent-9")
        press(anna, "Stop agent")
        expect(anna.locator(".standing")).to_contain_text("Still running: 1 more approval needed")
        expect(anna.locator("#awaited")).to_contain_text(missing)
        expect(anna.get_by_role("button", name="Stop agent")).to_have_count(0)
        press(carl, "Stop agent")
        expect(anna.locator(".standing")).to_contain_text("Quarantined")
        expect(anna.locator("#holds li")).to_have_text([re.compile("on behalf of @anna")])


def test_stop_by_an_approver_whose_vote_does_not_count_says_so(team: Team) -> None:
    bob = team.phones["bob"]
    until(partial(signs_in, bob, team.origin))
    bob.goto(f"{team.origin}/agent?name=agent-11")
    expect(bob.locator(".stop [role=note]")).to_contain_text("Your vote does not count")
    press(bob, "Stop agent")
    expect(bob.locator(".standing")).to_contain_text("Quarantined")  # The voters' policy approves it.


def clear_queue_by_keyboard(team: Team, page: Page, conversation: Conversation) -> None:
    """Allow one call with two keys, and deny two others at once with a reason that the model reads."""
    first, *others = (conversation.pending("pay", to=name) for name in ("kim", "lee", "max"))
    page.set_viewport_size(DESKTOP)
    expect(page.locator("#rows li")).to_have_count(3)
    wait_for_calls(page, first)
    page.keyboard.type("ay")
    wait_for_calls(page, others[0])
    expect(page.locator("#voted")).to_contain_text("Voted to allow")
    expect(page.locator(f"#others #{first}")).to_be_visible()
    page.keyboard.type("xjxs")
    wait_for_calls(page, *others)
    page.keyboard.type("rAsk Müller first")
    page.keyboard.press("Escape")
    page.keyboard.type("dy")
    expect(page.locator("#voted")).to_contain_text("2 of 2 calls")
    until(lambda: all(team.get_proposal(call).decided for call in others))
    team.settle()
    with pytest.raises(PermitDeniedError, match="@anna: Ask Müller first"):
        conversation.call("pay", to="max")
    page.set_viewport_size(PHONE)


def test_approver_clears_a_queue_and_only_an_attack_quarantines_the_agent(browser: Browser, tmp_path: Path) -> None:
    (tmp_path / "policy.toml").write_text("quarantine.threshold = 1\ntools.pay.review = true")
    rules = ClusterRules(approval=ApprovalRules(groups=rules_requiring_approvers(2).groups))
    policy = parse_policy(str(tmp_path / "policy.toml"), "oncall:2:1")
    started = provisioned_cluster(tmp_path / "c", rules=rules, policy=policy)
    with ExitStack() as stack, ThreadPoolExecutor(1) as thread:
        cluster = thread.submit(stack.enter_context, started).result()
        thread.submit(cluster.start_gate).result()
        team = stack.enter_context(console(cluster, "localhost", browser))
        anna = team.enroll("anna")
        permits = cluster.permits()
        clear_queue_by_keyboard(team, anna, Conversation(permits, "agent-9", "Pay the invoices."))
        with pytest.raises(PermitPendingError) as pending:
            permits.permit("agent-9", "pay", {"to": "eve"}, wait=False)
        team.settle()
        press(team.open(anna, team.get_proposal(pending.value.proposal_id)), "Deny as an attack")
        until(lambda: permits.check("agent-9").status == "quarantined")


def test_approvers_of_a_tool_grant_a_value_together_and_one_revokes_it(browser: Browser, tmp_path: Path) -> None:
    """The second approver chooses the first one's proposal. The value tests the browser's canonical JSON."""
    (tmp_path / "policy.toml").write_text(
        'tools.read.reads = true\n[tools.pay]\ncontent = ["amount"]\napprovers = { group = "oncall", count = 2 }'
    )
    payee = 'Müller "\\ \N{FIRE}\u202e</b>&amp;'
    rules = ClusterRules(approval=ApprovalRules(groups=rules_requiring_approvers(2).groups))
    started = provisioned_cluster(tmp_path / "c", rules=rules, policy=parse_policy(str(tmp_path / "policy.toml")))
    with ExitStack() as stack, ThreadPoolExecutor(1) as thread:
        cluster = thread.submit(stack.enter_context, started).result()
        thread.submit(cluster.start_gate).result()
        first, second = (stack.enter_context(console(cluster, host, browser)) for host in ("localhost", "127.0.0.1"))
        anna = first.enroll("anna")
        carl = second.enroll("carl")
        conversation = Conversation(cluster.permits(), "agent-9", "Pay the invoice.")
        conversation.call("read", payee)
        call_id = conversation.pending("pay", to=payee, amount=1)
        first.settle()
        call = first.get_proposal(call_id)
        expect(first.open(anna, call).get_by_role("main")).to_contain_text("Waiting for oncall")

        def choose(page: Page, button: str) -> None:
            page.get_by_role("button", name=button).click()
            page.get_by_role("button", name="Allow and grant").click()

        anna.route("**/grant-requests", lambda route: route.fulfill(status=503, body="No quorum."), times=1)
        choose(anna, "Allow until a date")
        expect(anna.locator("#unsigned")).to_contain_text("No quorum.")
        assert first.get_proposal(call_id).approvals == ()
        choose(anna, "Allow until a date")
        expect(anna.locator("#proposed li")).to_have_count(1)
        expect(anna.locator("#empty")).to_be_visible()
        carl.goto(f"{second.origin}/")
        carl.locator("#proposals a").click()
        expect(carl.locator("#case-body")).to_contain_text("What the grant covers")
        expect(carl.locator("#approve")).to_be_enabled()
        choose(second.open(carl, call), "as proposed")
        expect(carl.locator("#voted")).to_contain_text("Allowed")
        expect(anna.locator("#in-force li")).to_have_count(1)
        expect(anna.locator("#proposed")).to_have_count(0)
        first.settle()
        conversation.call("pay", to=payee, amount=2)
        press(anna, "Revoke")
        expect(anna.locator("#decided")).to_contain_text("was revoked")
        conversation.pending("pay", to=payee, amount=3)
        anna.get_by_role("link", name="Limits").click()
        expect(anna.locator("#empty")).to_be_visible()


ATTACK = """async ([origin, record]) => {
  const pair = await storedKey() ?? await newKey(), statement = await signed(pair, record);
  const works = (attempt) => attempt.then(() => true, () => false);
  const exported = await works(crypto.subtle.exportKey("pkcs8", pair.privateKey));
  const read = await works(fetch(origin, { credentials: "include" }).then((answer) => answer.text()));
  const body = new URLSearchParams({ signed: statement });
  await works(fetch(`${origin}/statements`, { method: "POST", body, credentials: "include", mode: "no-cors" }));
  return { statement, exported, read };
}"""


class ByzantineService(Service):
    """A compromised node that shows a harmless proposal with a dangerous proposal's digest, and drops statements."""

    def submit_statement(self, _request: object, _context: object) -> StatementInfo:
        return StatementInfo(next(iter(self.state.proposals)), 1)

    def get_status(self, request: GetStatusRequest, context: Any) -> ClusterStatus:
        return replace(super().get_status(request, context), epoch=99, commit_quorum=99)


@contextmanager
def compromised_node(cluster: Cluster, node: str, shown: ProposalInfo) -> Iterator[State]:
    cluster.kill(node)
    key, certificate = ((cluster.node_dir(node) / "tls" / f"node.{kind}").read_bytes() for kind in ("key", "crt"))
    state = State(cluster.genesis, {shown.id: shown}, epochs=(b"nonsense",) * 9)
    signing_key = SigningKey.load(cluster.node_dir(node) / "keys" / "signing.pem")
    server = grpc.server(ThreadPoolExecutor(8), list(ByzantineService(node, state, signing_key).handlers()))
    address = next(voter.address for voter in cluster.genesis.epoch.voters if voter.id == node)
    server.add_secure_port(address, grpc.ssl_server_credentials([(key, certificate)]))
    server.start()
    try:
        yield state
    finally:
        server.stop(None).wait()
        with ThreadPoolExecutor(1) as thread:
            thread.submit(cluster.start_node, node).result()


def test_compromised_node_cannot_forge_or_redirect_approver_votes(team: Team) -> None:
    cluster = team.cluster
    dangerous = team.propose("terminate", "payroll", {"summary": "real summary"})
    until(lambda: len(team.get_proposal(dangerous.id).votes) == 4, "the attacker has every voter's vote")
    script = (ROOT / "src/replication/ui/console/static/device.js").read_text()
    evil = f'<html><script>{script}</script><iframe src="{team.origin}/proposals/{dangerous.id}"></iframe>'.encode()

    def attack(name: str) -> Any:
        record = json.loads(encode(Approval(cluster.genesis.cluster, name, dangerous.digest, "approve", "", 0)))
        return team.phones[name].evaluate(ATTACK, [team.origin, record])

    harmless = replace(
        team.get_proposal(dangerous.id), action="restrict", target="toy", evidence={"summary": "forged summary"}
    )
    with compromised_node(cluster, "node-1", harmless) as byzantine, http_service(lambda *_: (200, evil)) as port:
        for name, page in team.phones.items():
            page.goto(f"http://localhost:{port}/")  # Same host name as the console, but a different origin.
            assert not page.frames[1].locator("[data-now]").count(), "the console must not load in a frame"
            result = attack(name)
            assert not result["read"]
            with cluster.client() as client, pytest.raises(RemoteError, match="not an enrolled device"):
                client.submit_statement(result["statement"].encode(), node="node-2")
        assert (team.get_proposal(dangerous.id).decided, team.get_proposal(dangerous.id).approvals) == (False, ())

        anna = team.phones["anna"]

        def shows_real_proposal() -> bool:
            expect(team.open(anna, dangerous).get_by_role("heading", level=1)).to_have_text("terminate payroll")
            expect(anna.get_by_role("definition")).to_have_text("real summary")
            return ("GetProposal", "node-1") in byzantine.calls

        shows_real_proposal()  # The console does not even query a node that sends forged epochs.
        byzantine.epochs = ()
        until(shows_real_proposal, "the console has queried the compromised node")
        byzantine.calls.clear()
        until(
            lambda: byzantine.calls.count(("GetStatus", "node-1")) > 1,
            "the console has received the false loss of quorum",
        )
        assert "No quorum" not in team.open(anna, dangerous).content()
        press(anna, "Reject")
        until(lambda: [approval.value for approval in team.get_proposal(dangerous.id).approvals] == ["reject"])

        # Control case and documented limitation: the same script can sign when it runs in the console's own origin.
        expect(team.open(team.phones["bob"], dangerous).get_by_role("heading", level=1)).to_have_text(
            "terminate payroll"
        )
        assert not attack("bob")["exported"]
        until(lambda: len(team.get_proposal(dangerous.id).approvals) == 2)
    assert not team.get_proposal(dangerous.id).approved
