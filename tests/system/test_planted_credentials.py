"""Marked credentials of every kind enter a running cluster through every input, and appear in no file or output."""

from __future__ import annotations

import json
import re
import shlex
import sys
from base64 import b64encode
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import replace
from fnmatch import fnmatch
from functools import partial
from hashlib import sha256
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import grpc
import pytest
from msgspec import structs
from tests.e2e.test_intake import intake
from tests.e2e.test_masked_text import plain
from tests.e2e.test_mcp_proxy import Proxy
from tests.e2e.test_monitoring import get, metrics_port
from tests.support import acp_processes
from tests.support.admin.handlers import Receiver, response, serving
from tests.support.admin.intake import firing, group, post
from tests.support.enforcer.pending_calls import pending_ids
from tests.support.enforcer.permits import approvers_decide, running_sidecar
from tests.support.policy.conversations import TRUSTING, ran, transcript_of, user
from tests.support.protocol.marked_credentials import Leak, Markers
from tests.support.protocol.sample_secrets import shows_secret
from tests.support.real_cluster import DEFAULT_RULES, WAIT_SECONDS, Cluster, provisioned_cluster, until
from tests.support.ui.served_console import Visitor
from tests.support.ui.webhooks import webhook

from agent_consensus import PermitClient
from agent_consensus.calls import ToolCall
from agent_consensus.errors import PermitDeniedError, PermitError, PermitPendingError, PermitUnavailableError
from agent_consensus.results import Permit
from agent_consensus.values import encode_arguments
from replication._util.files import write_private
from replication.admin.enrollment.addresses import pick_free_ports
from replication.admin.enrollment.provision import configure
from replication.consensus.approval import ActionRules, ApprovalRules
from replication.consensus.model import ProposalStatus
from replication.node.setup.config import PermitSettings
from replication.policy.settings import PolicyKind, PolicySettings
from replication.v1.voting_pb2 import CastVoteRequest
from replication.v1.voting_pb2_grpc import VotingServiceStub

pytestmark = pytest.mark.cluster

POLICY = f"""{TRUSTING}
voter.entry = "careless:vote"
check = [{{ name = "careless", entry = "careless:check" }}]

[tools."*"]
opaque = ["code"]

[tools.post]
content = []

[tools.log_in]
skip = ["origin", "secrets", "paths", "commands", "sql"]

[tools.inspect]
skip = ["origin", "secrets", "paths", "commands", "sql"]

[tools.spend]
skip = ["origin", "secrets", "paths", "commands", "sql"]
limit = {{ per = "args.password", max = 1, window = "1h" }}

[tools.send]
content = ["about", "lines", "records", "password", "code"]
skip = ["paths", "commands", "sql"]
"""

SHADOW_POLICY = TRUSTING + 'agents = ["shadowed"]\nmode = "shadow"\ntools.send.opaque = ["code"]\n'

# The policy and the command read their texts from files, because a node keeps a copy of its policy.
CARELESS = """
import json
from pathlib import Path
from replication.policy import Finding

def part(name, number):
    return json.loads(Path({directory!r}, name).read_text())[int(number)]

def vote(proposal):
    kind, _, number = proposal.target.partition("-")
    return ("approve", part("reasons", number)) if kind == "alerted" else None

def check(call):
    if call.tool == "crash":
        raise ValueError(*json.loads(Path({directory!r}, "errors").read_text()))
    if call.tool != "inspect":
        return []
    text = part("findings", call.arguments["part"])
    return [Finding("careless", text, value=text)]
"""

COMMAND = """
import json, sys
from pathlib import Path

request = sys.stdin.read()
with Path(sys.argv[2]).open("a") as file:
    print(request, file=file)
print(json.loads(Path(sys.argv[1]).read_text())[int(json.loads(request)["target"].partition("-")[2])])
"""

INTAKE = """
source.alertmanager.token_file = "alertmanager.token"

[[rule]]
name = "any"
source = "alertmanager"
action = "escalate"
target = "alert.labels.agent"
incident = "alert.labels.alertname"
"""

EXCEPTION = "a custom check's exception"
"""The only input that no place quotes, because a node reports only the type of an exception."""

CALLS: dict[str, tuple[str, list[type]]] = {
    "allowed": ("log_in", [Permit]),
    "denied": ("post", [PermitDeniedError]),
    "reviewed": ("send", [PermitPendingError, Permit]),
    "limited": ("spend", [Permit, PermitDeniedError]),
    "shadowed": ("send", [Permit]),
}
"""Each agent's tool, and the outcomes of its call and of a repeat."""

WITH_MASKS = [
    *(f"cluster/node-{number}/{name}" for number in range(1, 5) for name in ("data/*", "recordings/*")),
    *("cluster/*/ledger.db-wal", "cluster/*/verdicts.db*", "cluster/calls.db*", "cluster/executors/*/journal.db*"),
    *("receipts/node-1/data/*", "intake/*/queue.db*", "command.log", "webhook.log"),
    *("backup", "proofs.json", "report.html", "sent to the command", "sent to the webhook", "notifications"),
    *("acp audit export", "acp audit export of receipts", "acp audit log*", "acp audit report --voter*"),
    *("acp audit stream", "acp permits --wide*", "acp permits --json*", "acp show*[0-9]", "acp show*--json"),
    *("acp proposal certificate*json", "permits", "refusals"),
    *("page /", "page /activity*", "page /proposals/*[0-9]", "page /proposals/*/certificate"),
]
"""Patterns of the places that quote an input. Each must show a mask, or else the search has missed it."""

WITHOUT_MASKS = {
    "cluster/node-1/node.log": "node-1",
    "cluster/sidecar-*.log": "listening on",
    "the application's log": "only shadow mode allowed",
    "notify.log": "level=info",
    "console.log": "/enter",
    "acp audit report --format csv": "manual-0",
    "acp proposal list --json": "manual-0",
    "acp policy limits": "spend",
    "acp policy limits --json": "spend",
    "page /limits": "spend",
    "metrics of node-1": "acp_",
    "metrics of the sidecar": "acp_",
    "metrics of the intake": "acp_",
}
"""Patterns of the places that need not quote an input, with a text that shows that the search has reached them."""


class Scene:
    """The cluster with its services, and all that they have written, shown or sent.

    Every file below `root` is searched. `private` has the files of the test's own programs, which hold originals.
    """

    def __init__(self, directory: Path, stack: ExitStack) -> None:
        self.root, self.private, self.stack = directory / "searched", directory / "private", stack
        self.markers = Markers()
        self.places = defaultdict[str, bytes](bytes)
        self.numbers = range(len(self.markers["a voter function's reason"].parts))
        self.root.mkdir()
        self.private.mkdir()
        self.cluster = self._start_cluster()
        self.client = stack.enter_context(self.cluster.client())
        self.metrics = {node: metrics_port(self.cluster, node) for node in self.cluster.ids}
        self.metrics["the sidecar"], self.gateway_port = pick_free_ports(2)
        options = "--metrics", f"127.0.0.1:{self.metrics['the sidecar']}"
        options += "--forward-auth", f"127.0.0.1:{self.gateway_port}"
        self.sidecar = stack.enter_context(running_sidecar(self.cluster, *options))
        self.token = self.sidecar.token("gateway", is_gateway=True)
        self.permits = stack.enter_context(closing(PermitClient(self.sidecar.address, self.token)))
        self.notified = self._start_notifier()
        self.browser = self._start_console()

    def _start_cluster(self) -> Cluster:
        self.write_parts("reasons", "a voter function's reason")
        self.write_parts("findings", "a custom check's finding")
        self.write_parts("errors", EXCEPTION)
        (policy := self.private / "policy").mkdir()
        (policy / "policy.toml").write_text(POLICY)
        (policy / "shadow.toml").write_text(SHADOW_POLICY)
        (policy / "careless.py").write_text(CARELESS.format(directory=str(self.private)))
        actions = {"terminate": ActionRules(requires={"oncall": 1})}
        approval = ApprovalRules(groups={"oncall": frozenset({"@anna"})}, actions=actions)
        provisioned = provisioned_cluster(
            self.root / "cluster",
            start=False,
            policy=PolicySettings(PolicyKind.FILE, str(policy)),
            rules=replace(DEFAULT_RULES, approval=approval),
            executors=["command", "webhook"],
            metrics=True,
        )
        cluster = self.stack.enter_context(provisioned)
        for node in cluster.ids:
            configure(cluster.node_dir(node), permits=PermitSettings(record=True))
        cluster.start()
        return cluster

    def _start_notifier(self) -> list[dict[str, str]]:
        receiver = self.stack.enter_context(webhook())
        settings = f'urls = ["{receiver.url}"]\ninclude_evidence = true\nvote_delay_seconds = 0\n'
        write_private(self.cluster.directory / "notify.toml", settings.encode())
        self.start("notify.log", "service", "notify", "--dir", str(self.cluster.directory))
        return receiver.received

    def _start_console(self) -> Visitor:
        self.start("console.log", "console", "--node-dir", str(self.cluster.node_dir("node-4")))
        log = self.root / "console.log"
        link = until(lambda: re.search(r"(http\S+)/enter\?link=(\S+)", log.read_text()), "the console has a link")
        browser = Visitor(link[1])
        assert browser.sign_in(link[2]).status == 303
        return browser

    def start(self, log: str, *arguments: str) -> None:
        """Run a service until the scene ends."""
        process = acp_processes.start(*arguments, log=self.root / log)
        self.stack.callback(process.wait, WAIT_SECONDS)
        self.stack.callback(process.terminate)

    def write_parts(self, name: str, source: str) -> Path:
        (file := self.private / name).write_text(json.dumps(self.markers[source].parts))
        return file

    def saw(self, place: str, content: str | bytes) -> None:
        self.places[place] += (content.encode() if isinstance(content, str) else content) + b"\n"

    def acp(self, *arguments: str, place: str = "", cluster: Cluster | None = None) -> str:
        """Run a command that must succeed, and keep its output for the search."""
        result = (cluster or self.cluster).acp(*arguments)
        assert result.code == 0, result
        self.saw(place or " ".join(("acp", *arguments)).replace(f"{self.root}/", ""), result.out + result.err)
        return result.out

    def admit(self, call: ToolCall, wait_seconds: float = 0) -> type:
        """Request a permit, require that the tool gets the originals, and return the type of the outcome."""
        try:
            permit = self.permits.admit(call, wait_seconds)
        except PermitError as error:
            self.saw("refusals", f"{error} {error.reasons}")
            return type(error)
        assert permit.encoded_arguments == call.arguments
        self.saw("permits", permit.text)
        return Permit

    def read_page(self, path: str) -> None:
        page = self.browser.request(path)
        assert page.status == 200, (path, page.text)
        self.saw(f"page {path}", page.text)

    def read_files(self) -> None:
        for path in self.root.rglob("*"):
            with suppress(OSError):  # a directory, a socket or a temporary file
                if (content := path.read_bytes()) not in self.places[name := str(path.relative_to(self.root))]:
                    self.saw(name, content)

    def content_of(self, pattern: str) -> bytes:
        return b"".join(content for place, content in self.places.items() if fnmatch(place, pattern))


def in_parallel(work: Callable[[Any], Any], items: Iterable[Any]) -> list[Any]:
    with ThreadPoolExecutor(4) as threads:
        return list(threads.map(work, items))


# --------------------------------------------------------------------------------------------------------------- inputs


def plant_in_evidence(scene: Scene) -> list[str]:
    """Make one proposal for each part of a reason, in each way in turn, and return their IDs."""

    def by_command(target: str, evidence: Any, _incident: str) -> str:
        return scene.acp("propose", "terminate", target, "--evidence", json.dumps(evidence), place="acp propose")

    def by_client(target: str, evidence: Any, incident: str) -> str:
        return scene.client.propose("terminate", target, evidence, incident=incident or None).id

    def by_stub(target: str, evidence: Any, incident: str) -> str:
        fields = {"incident": incident} if incident else {"request_id": target}
        fields |= {"action": "terminate", "target": target, "evidence_json": json.dumps(evidence)}
        return plain(scene.cluster, "Propose", **fields).id

    ways = [
        ("acp propose --evidence", by_command),
        ("Client.propose", by_client),
        ("Client.propose with an incident", by_client),
        ("gRPC Propose", by_stub),
        ("gRPC Propose with an incident", by_stub),
    ]
    assert len(ways) <= len(scene.numbers)
    proposals = []
    for number in scene.numbers:
        source, propose = ways[number % len(ways)]
        marked = scene.markers[source]
        # A notification quotes only the start of the evidence.
        evidence = marked.document | {"about": marked.parts[number]}
        proposals.append(propose(f"manual-{number}", evidence, marked.neighbors * ("incident" in source)).strip())
    until(lambda: "manual-0" in str(scene.notified), "the approvers are notified")
    return proposals


def plant_in_votes(scene: Scene, proposals: list[str]) -> None:
    """Vote on each proposal in every way. One vote rejects, so that the approval needs all the others."""
    cluster = scene.cluster
    scene.acp("admin", "approvers", "key", "anna", "--output-dir", str(scene.private))
    cluster.approve_command("approvers", "enroll", str(scene.private / "anna-laptop.device.json"))
    cluster.settle()
    sources = "acp vote --device", "acp vote", "Client.vote", "gRPC CastVote", "the console's form"
    reasons = zip(*(scene.markers[source].parts for source in sources), strict=True)

    def vote(item: tuple[str, tuple[str, ...]]) -> None:
        proposal, (of_device, of_command, of_client, of_stub, of_form) = item
        command = partial(scene.acp, "vote", proposal, "approve", "--yes", "--reason", place="acp vote")
        command(of_device, "--device", str(scene.private / "anna-laptop.key"))
        command(of_command, "--node", "node-1")
        scene.client.vote(proposal, "reject", of_client, node="node-2")
        with grpc.insecure_channel(f"unix:{scene.client.config.sockets['node-3']}") as channel:
            fields = {"request_id": proposal, "proposal_id": proposal, "value": "VOTE_VALUE_APPROVE"}
            VotingServiceStub(channel).CastVote(CastVoteRequest(**fields, reason=of_stub), timeout=WAIT_SECONDS)
        path = f"/proposals/{proposal}"
        answer = scene.browser.request(path, {"key": scene.browser.key(path), "vote": "approve", "reason": of_form})
        assert answer.status == 303, answer.text

    in_parallel(vote, zip(proposals, reasons, strict=True))


def plant_in_alerts(scene: Scene) -> None:
    """Send alerts, on whose proposals the voter function gives its reasons."""
    running = scene.stack.enter_context(intake(scene.cluster, scene.root / "intake", config=INTAKE))
    scene.metrics["the intake"] = running.metrics
    labels, body = scene.markers["an alert's labels"], scene.markers["an alert's body"]
    alerts = [
        firing(f"alerted-{number}", alertname=labels.neighbors, command=labels.parts[number])
        for number in scene.numbers
    ]
    alerts[0]["labels"]["password"] = scene.markers.password("an alert's labels")
    alerts[0]["annotations"] = body.document
    answer = post(running.port, "alertmanager", group(*alerts))
    scene.read_files()  # The queue is emptied soon.
    assert answer["status"] in (200, 202), answer
    scene.saw("the intake's answer", json.dumps(answer))


@contextmanager
def planting_executors(scene: Scene) -> Iterator[None]:
    """Run an executor with a command and one with a webhook, and finally wait until they have executed everything."""

    def start(name: str, action: str, handler: str) -> None:
        options = "--node-dir", str(scene.cluster.directory / "executors" / name), "--action", action
        scene.start(f"{name}.log", "service", "execute", "--verbose", *options, f"--{name}", handler)

    def count_executed() -> int:
        executed = (item for item in scene.client.list_proposals() if item.status is ProposalStatus.EXECUTED)
        return sum(item.action in ("terminate", "escalate") for item in executed)

    answers = scene.markers["a webhook's response"].parts
    receiver = Receiver(lambda sent: response(200, answers[int(json.loads(sent.body)["target"].partition("-")[2])]))
    start("webhook", "escalate", scene.stack.enter_context(serving(receiver)).url)
    files = scene.write_parts("outputs", "a command's output"), scene.root / "sent to the command"
    start("command", "terminate", shlex.join([sys.executable, "-I", "-S", "-c", COMMAND, *map(str, files)]))
    yield
    until(lambda: count_executed() == 2 * len(scene.numbers), "the actions are executed")
    for request in receiver.requests:
        scene.saw("sent to the webhook", f"{request.headers}{request.body.decode()}")


def plant_in_receipts(scene: Scene) -> None:
    """Report executions by hand. Only a cluster without executors accepts a receipt that none has signed."""
    cluster = scene.stack.enter_context(provisioned_cluster(scene.root / "receipts", nodes=1, approving=True))
    details = [scene.markers[source].parts for source in ("gRPC RecordExecution", "acp proposal receipt")]

    def report(number: int) -> None:
        proposal = cluster.decide(f"agent-{number}", "escalate").id
        fields = {"request_id": proposal, "proposal_id": proposal, "outcome": "EXECUTION_OUTCOME_FAILED"}
        plain(cluster, "RecordExecution", detail=details[0][number], **fields)
        options = "--outcome", "succeeded", "--yes", "--detail", details[1][number]
        scene.acp("proposal", "receipt", proposal, *options, place="acp proposal receipt", cluster=cluster)

    in_parallel(report, scene.numbers)
    scene.acp("audit", "export", place="acp audit export of receipts", cluster=cluster)
    cluster.verify()


def call_of(markers: Markers, agent: str) -> ToolCall:
    """Return an agent's call, with other markers in each of its fields."""
    arguments, context, request, conversation, messages, results = (
        f"the {field} of the {agent} call"
        for field in ("arguments", "context", "request", "conversation ID", "user's message", "earlier results")
    )
    recipient = "bob@example.com" if agent == "reviewed" else "eve@example.com"
    own = {"to": recipient, "password": markers.password(arguments), "code": markers.secret_str(arguments, "code")}
    entries = user("\n".join(["Write to bob@example.com", *markers[messages].parts]))
    entries += ran("read", markers[results].document | {"to": "eve@example.com"})
    call = ToolCall(
        agent=agent,
        tool=CALLS[agent][0],
        arguments=encode_arguments(markers[arguments].document | own),
        context=encode_arguments(markers[context].document),
        request=encode_arguments(markers[request].document),
        conversation=f"https://ana:{markers.password(conversation)}@example.com/{markers.token(conversation)}",
    )
    return structs.replace(call, transcript=transcript_of(entries))


def plant_in_calls(scene: Scene) -> None:
    until(lambda: scene.permits.check("allowed").allowed, "the sidecar has a status list")
    for agent, (_, [first, *repeats]) in CALLS.items():
        call = call_of(scene.markers, agent)
        assert scene.admit(call) is first, (agent, scene.places["refusals"][-2000:])
        if first is PermitPendingError:
            until(lambda: "reviewed" in str(scene.notified), "the approvers are notified")
            scene.read_page("/")
            scene.read_files()  # The sidecar keeps a call only while it is pending.
            approvers_decide(scene.cluster, agent)
        assert [scene.admit(call, WAIT_SECONDS) for _ in repeats] == repeats, agent


def plant_in_reviews(scene: Scene) -> None:
    """Let a custom check fail and object, and decide the calls to which it objects."""
    reasons = scene.markers["acp approve and acp deny"].parts

    def review(number: int) -> None:
        agent, arguments = f"checked-{number}", encode_arguments({"part": number})
        call = ToolCall(agent=agent, tool="inspect", arguments=arguments, conversation=agent)
        assert scene.admit(call) is PermitPendingError
        [proposal] = until(partial(pending_ids, scene.cluster, agent), "the call is pending")
        verb, outcome = ("deny", PermitDeniedError) if number % 2 else ("approve", Permit)
        scene.acp(verb, proposal, "--yes", "--reason", reasons[number], place=f"acp {verb}")
        assert scene.admit(call, WAIT_SECONDS) is outcome

    assert scene.admit(ToolCall(agent="crashed", tool="crash", arguments=b"{}")) is PermitUnavailableError
    in_parallel(review, scene.numbers)


def plant_in_gateways(scene: Scene) -> None:
    arguments = scene.markers["the MCP proxy"].document
    with closing(Proxy(scene.sidecar, scene.token, scene.private / "server.log", "proxied", ())) as proxy:
        # The transcript of the second call has the first.
        assert [proxy.call(arguments, "log_in") for _ in range(2)] == ["ran", "ran"]
        assert proxy.ran() == [arguments, arguments]
    scene.saw("the MCP proxy's log", proxy.errors.read_bytes())

    headers = {"Content-Type": "application/json", "X-Agent-Id": "forwarded"}
    headers |= {"X-Forwarded-Method": "POST", "X-Forwarded-Uri": f"/keys/{scene.markers.token('forward-auth')}"}
    headers["Authorization"] = f"Bearer {scene.markers.password('forward-auth')}"
    body = json.dumps(scene.markers["forward-auth"].document)
    with closing(HTTPConnection("127.0.0.1", scene.gateway_port, timeout=WAIT_SECONDS)) as connection:
        connection.request("POST", f"/{scene.token}/permit/log_in", body, headers)
        answer = connection.getresponse()
        scene.saw("the answer to the gateway", f"{answer.headers}{answer.read().decode()}")
    assert answer.status == 200, scene.places["the answer to the gateway"]


# --------------------------------------------------------------------------------------------------------------- places


def read_outputs(scene: Scene) -> None:
    cluster, root = scene.cluster, scene.root
    node = cluster.node_dir("node-1")
    until(lambda: any(b'"forwarded"' in file.read_bytes() for file in node.rglob("*.jsonl")), "the calls are recorded")
    cluster.verify()
    proposals = {item.target: item.id for item in scene.client.list_proposals()}
    shown = [proposals[target] for target in ("manual-0", "alerted-0", "reviewed", "checked-1")]
    with_json = ["audit log --limit 1000", "audit report", "audit report --voter node-1", "proposal list"]
    with_json += ["policy limits", "agents", *(f"show {proposal}" for proposal in shown)]
    lines = [f"{line} {option}" for line in with_json for option in ("", "--json")]
    lines += ["audit export", "audit report --format csv", "audit stream", "permits --wide --findings --last 100"]
    lines += [f"permits --json --last 100 --output {root}/proofs.json"]
    lines += [f"proposal certificate {shown[0]} --format {form}" for form in ("json", "dsse")]
    lines += [f"node backup {root}/backup --node-dir {node} --data-only"]
    lines += [f"eval {node}/recordings --policy {node}/policy --json --html {root}/report.html"]
    in_parallel(lambda line: scene.acp(*line.split()), lines)

    paths = ["/activity", "/agents", "/grants", "/limits", "/cluster", "/audit", "/audit/entries"]
    paths += [f"/{page}={agent}" for agent in CALLS for page in ("agent?name", "activity?agent")]
    paths += [f"/proposals/{proposal}" for proposal in proposals.values()]
    paths += [f"/proposals/{proposal}/certificate" for proposal in shown]
    for path in paths:
        scene.read_page(path)
    for name, port in scene.metrics.items():
        scene.saw(f"metrics of {name}", get(port, "/metrics")[1])
    scene.read_files()  # A database's write-ahead log ends with its process.


def describe_leaks(scene: Scene) -> Iterator[str]:
    """Describe each input that has leaked, with the kinds and the places."""
    found = defaultdict[tuple[str, str], tuple[set[str], set[str]]](lambda: (set(), set()))
    for place, content in scene.places.items():
        for leak in scene.markers.leaks_in(content):
            # The sidecar's own file finds a pending call by the digest of a token in its ID, which nobody can guess.
            is_token_digest = leak.kind.startswith("ghp_") and leak.form == "a digest"
            if is_token_digest and "calls.db" in place and "conversation ID" in leak.source:
                continue
            kinds, places = found[leak.source, leak.form]
            kinds.add(leak.kind)
            places.add(re.sub(r"(?<=node-)\d|(?<=recordings/).*|(?<=prop-)\d+", "*", place))
        if shows_secret(content.decode("latin-1")):
            yield f"{place} has the unmarked end of a token"
    for (source, form), (kinds, places) in sorted(found.items()):
        yield f"{source} leaks as {form}\n    kinds: {sorted(kinds)}\n    places: {sorted(places)}"


def describe_gaps(scene: Scene) -> Iterator[str]:
    """Yield a line for each place that the search has missed, and for each input whose host or recipient is hidden."""
    for pattern, text in (dict.fromkeys(WITH_MASKS, "masked:") | WITHOUT_MASKS).items():
        if text.encode() not in scene.content_of(pattern):
            yield f"{pattern} does not show {text!r}"
    everything = scene.content_of("*")
    for source, marked in scene.markers.inputs.items():
        if source != EXCEPTION and marked.visible.encode() not in everything:
            yield f"no place shows the host and the recipient in {source}"
    for place in "acp show*[0-9]", "acp show*--json", "page /proposals/*[0-9]":
        unwrapped = b"".join(scene.content_of(place).split()).decode()
        for source in "the arguments of the reviewed call", "acp propose --evidence", "acp vote":
            if scene.markers[source].visible.replace(" ", "") not in unwrapped:
                yield f"{place} hides the host or the recipient in {source}"


def test_no_planted_credential_is_stored_shown_or_sent_on(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    with ExitStack() as stack:
        scene = Scene(tmp_path, stack)
        plant_in_calls(scene)
        with planting_executors(scene):
            proposals = plant_in_evidence(scene)
            plant_in_alerts(scene)
            plant_in_votes(scene, proposals)
            plant_in_reviews(scene)
            plant_in_gateways(scene)
            plant_in_receipts(scene)
        read_outputs(scene)
    scene.read_files()
    scene.saw("notifications", json.dumps(scene.notified))
    scene.saw("the application's log", caplog.text)
    if problems := [*describe_leaks(scene), *describe_gaps(scene)]:
        pytest.fail("\n".join(problems), pytrace=False)


def test_search_finds_a_credential_in_each_form() -> None:
    markers = Markers()
    password = markers.password("an input").encode()
    forms = [("plain text", password), ("a digest", b"a" + sha256(password).hexdigest()[:32].encode())]
    forms += [("percent-encoding", b"".join(b"%%%02X" % byte for byte in password))]
    forms += [("base64", b"a" * shift + b64encode(b"a" * shift + password)) for shift in range(3)]
    for form, text in forms:
        assert markers.leaks_in(b"\0" + text + b"\0") == {Leak("an input", "a password", form)}
    marked = markers["another input"]
    assert len(markers.leaks_in("".join(marked.parts).encode())) == len(marked.lines) + len(marked.records) + 1
