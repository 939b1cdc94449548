"""Two executor processes on a real cluster, with a webhook receiver that behaves as real ones do."""

from __future__ import annotations

import json
import time
from collections import defaultdict
from contextlib import ExitStack
from dataclasses import replace

import pytest
from tests.support import acp_processes
from tests.support.admin.handlers import Receiver, response, serving
from tests.support.real_cluster import WAIT_SECONDS, provisioned_cluster, run_acp, until

from replication._util.codec import encode
from replication.admin.enrollment.enroll import DEFAULT_RULES
from replication.admin.local.rules_file import read_rules
from replication.api.client import Client
from replication.api.messages.voting import ReportProgressRequest
from replication.cli.common.connection import ConnectionOptions
from replication.consensus.approval import ActionRules, ApprovalRules
from replication.errors import InvalidArgumentError
from replication.protocol.crypto.keys import SigningKey
from replication.protocol.schema.commands import Close, Receipt
from replication.protocol.schema.signatures import Signed
from replication.protocol.schema.turns import Turns

pytestmark = pytest.mark.cluster

NAMES = ["fence-1", "fence-2"]


class Deployment:
    """A cluster, and a receiver that gives each action on a target its `answers` in turn, and then 200."""

    def __init__(self, cluster, client):
        self.cluster, self.client = cluster, client
        self.answers = defaultdict(list)
        self.requests = defaultdict(list)

    def answer(self, request):
        action = json.loads(request.body)
        self.requests[action["target"]].append((action["action"], request.headers["Idempotency-Key"], time.monotonic()))
        answers = self.answers[action["action"], action["target"]]
        return answers.pop(0) if answers else response(200)

    def ended(self, proposal):
        def fetch():
            current = self.client.get_proposal(proposal.id)
            return (current.status == "executed" or current.is_superseded) and current

        return until(fetch, f"the end of {proposal.id}")


@pytest.fixture(scope="module")
def deployment(tmp_path_factory):
    directory = tmp_path_factory.mktemp("executors")
    with ExitStack() as stack:
        cluster = stack.enter_context(provisioned_cluster(directory / "cluster", approving=True, executors=NAMES))
        deployed = Deployment(cluster, stack.enter_context(cluster.client()))
        receiver = stack.enter_context(serving(Receiver(deployed.answer)))
        for name in NAMES:
            options = "--node-dir", str(cluster.directory / "executors" / name), "--webhook", receiver.url
            process = acp_processes.start("service", "execute", *options, log=directory / f"{name}.log")
            stack.callback(process.wait, WAIT_SECONDS)
            stack.callback(process.terminate)
        until(lambda: cluster.acp("audit", "log", "--type", "turn").out.count("handles all actions") == len(NAMES))
        yield deployed
        cluster.verify()


def test_healthy_executors_run_each_action_once_and_202_is_one_delivery(deployment):
    deployment.answers["terminate", "once-0"] = [response(202, "queued")] * 4
    proposals = [deployment.cluster.decide(f"once-{number}", "terminate") for number in range(5)]
    for proposal in proposals:
        assert [receipt.outcome for receipt in deployment.ended(proposal).receipts] == ["succeeded"]
    deployment.ended(deployment.cluster.decide("once-last", "terminate"))
    for proposal in proposals:
        assert [key for _, key, _ in deployment.requests[proposal.target]] == [proposal.digest]


def test_both_executors_honor_retry_after(deployment):
    deployment.answers["terminate", "busy"] = [response(429, "busy", "Retry-After: 2")]
    proposal = deployment.ended(deployment.cluster.decide("busy", "terminate"))
    (_, first_key, first), (_, second_key, second) = deployment.requests["busy"]
    assert (first_key, second_key, second - first >= 2) == (proposal.digest, proposal.digest, True)
    assert [receipt.outcome for receipt in proposal.receipts] == ["failed", "succeeded"]


def test_failing_escalation_is_superseded_by_a_termination(deployment):
    deployment.answers["escalate", "failing"] = [response(503, "pager down", "Retry-After: 3000")] * 9
    escalation = deployment.cluster.decide("failing", "escalate")
    until(lambda: deployment.client.get_proposal(escalation.id).receipts)
    termination = deployment.ended(deployment.cluster.decide("failing", "terminate"))
    assert [action for action, _, _ in deployment.requests["failing"]] == ["escalate", "escalate", "terminate"]
    last = deployment.ended(escalation).receipts[-1]
    assert (last.outcome, termination.id in last.detail, "pager down" in last.detail) == ("superseded", True, True)
    assert "it was superseded" in deployment.cluster.acp("show", escalation.id).out
    assert escalation.id not in {item.id for item in deployment.client.list_proposals(unconfirmed=True)}
    report = deployment.cluster.acp("audit", "report", "--agent", "failing", "--format", "csv").out
    assert '"superseded"' in report


def test_node_answers_each_record_of_a_batch_and_accepts_no_other_kind(deployment):
    cluster, proposal = deployment.cluster, deployment.ended(deployment.cluster.decide("batch", "terminate"))
    node_dir = cluster.directory / "executors" / NAMES[0]
    key, fields = SigningKey.load(node_dir / "signing.pem"), (cluster.genesis.cluster, 0)
    records = [
        Receipt(*fields, "ab" * 32, "succeeded", "", proposal.decided_ms),
        Receipt(*fields, proposal.digest, "failed", "", proposal.decided_ms),
        Turns(*fields, ()),
        Close(*fields, proposal.digest),
    ]
    *known, other = (encode(Signed.by(NAMES[0], key, record)) for record in records)
    with Client(ConnectionOptions(node_dir=node_dir).client_config()) as executor:
        assert executor.call(ReportProgressRequest(tuple(known))).reasons == ("UNKNOWN_PROPOSAL", "", "TURN_TAKEN")
        for wrong in other, b"{":
            with pytest.raises(InvalidArgumentError, match="signed receipts or turns"):
                executor.call(ReportProgressRequest((wrong,)))


def test_operator_ends_the_retries_with_a_receipt(deployment):
    deployment.answers["escalate", "hopeless"] = [response(503, "", "Retry-After: 3000")]
    escalation = deployment.cluster.decide("hopeless", "escalate")
    until(lambda: deployment.client.get_proposal(escalation.id).receipts)
    options = "--outcome", "superseded", "--detail", "not needed", "--yes"
    node_dir = str(deployment.cluster.directory / "executors" / NAMES[0])
    result = deployment.cluster.acp("proposal", "receipt", escalation.id, *options, "--node-dir", node_dir)
    assert result.code == 0, result.err
    deployment.ended(deployment.cluster.decide("hopeless", "terminate"))
    assert [action for action, _, _ in deployment.requests["hopeless"]] == ["escalate", "terminate"]


def test_executor_that_is_stopped_hands_its_command_over_at_once(make_cluster, tmp_path):
    """The turn lasts ten minutes, so only a handover lets the action succeed in time."""
    rules = replace(DEFAULT_RULES, approval=ApprovalRules(actions={"isolate": ActionRules()}))
    cluster = make_cluster(nodes=1, approving=True, executors=NAMES, rules=rules)
    started = tmp_path / "started"

    def start(name, command, stack):
        options = "--node-dir", str(cluster.directory / "executors" / name), "--action-timeout", "600"
        process = acp_processes.start("service", "execute", *options, "--command", command, log=tmp_path / "log")
        stack.callback(process.wait, WAIT_SECONDS)
        stack.callback(process.terminate)

    with cluster.client() as client, ExitStack() as second:
        with ExitStack() as first:
            start(NAMES[0], f"sh -c 'touch {started}; sleep 600'", first)
            proposal = cluster.decide("agent-7", "isolate")
            until(started.exists)
            start(NAMES[1], "true", second)
        assert until(lambda: client.get_proposal(proposal.id).receipts)[0].executor_id == NAMES[1]

    node_dir = str(cluster.directory / "executors" / NAMES[0])
    typo = run_acp("service", "execute", "--node-dir", node_dir, "--command", "true", "--action", "isolat")
    assert (typo.code, "Did you mean --action isolate?" in typo.err) == (2, True)
    (shown := tmp_path / "rules.toml").write_text(cluster.acp("admin", "rules", "show").out)
    assert read_rules(shown) == rules
