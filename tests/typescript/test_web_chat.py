"""The example of a web chat, with the real Vercel AI SDK and a real cluster. Each request is a new process."""

from __future__ import annotations

import json
import shutil
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import pytest
from tests.support.enforcer.https_proxy import https_proxy, write_certificates
from tests.support.enforcer.permits import approvers_decide, bank_cluster, running_sidecar
from tests.support.enforcer.sidecar import EXAMPLES
from tests.support.real_cluster import Cluster, until
from tests.typescript.project import Node

from agent_consensus import PermitClient
from replication.admin.enrollment.enroll import DEFAULT_RULES
from replication.consensus.approval import ActionRules, ApprovalRules

pytestmark = pytest.mark.cluster

AGENT = "assistant"
POLICY = 'user = "trusted"\n[tools.send_email]\ncontent = ["body"]\nreview = true'
EMAIL = {"to": "kim@supplier.example", "body": "Thank you."}
SENT = {"type": "text", "value": "Sent to kim@supplier.example"}


@dataclass
class Site:
    """A deployment of the example, which reaches its sidecar over HTTPS."""

    cluster: Cluster
    node: Node
    variables: dict[str, str]
    directory: Path

    def request(self, text: str | None = None, *emails: object, **more: object) -> list[Any]:
        """Send a message, or else call the scheduled route. Check the history, and return the tools' outputs."""
        request = {"conversation": self.directory.name, "emails": emails, **more} | ({"text": text} if text else {})
        messages = self.node.result("web.mjs", request, cwd=self.directory, **self.variables)
        outputs = []
        unanswered: list[str] = []
        for message in messages:  # Model providers require one result for each call, directly after that call.
            parts = message["content"] if isinstance(message["content"], list) else []
            results = [part for part in parts if part["type"] == "tool-result"]
            assert [part["toolCallId"] for part in results] == unanswered
            unanswered = [part["toolCallId"] for part in parts if part["type"] == "tool-call"]
            outputs += [part["output"] for part in results]
        assert unanswered == []
        return outputs

    def statuses(self) -> list[str]:
        return [call.status for call in PermitClient(self.cluster.sidecar).pending(AGENT, self.directory.name)]

    def decide(self, vote: str = "approve") -> None:
        approvers_decide(self.cluster, AGENT, vote)
        until(lambda: "pending" not in self.statuses(), "the sidecar has the decision")

    def sent(self) -> list[object]:
        outbox = self.directory / "outbox.jsonl"
        return list(map(json.loads, outbox.read_text().splitlines())) if outbox.exists() else []


@contextmanager
def deployed(project: Path, directory: Path, **options: Any) -> Iterator[Site]:
    shutil.copy(EXAMPLES / "web" / "chat.mjs", project)
    write_certificates(directory)
    with (
        bank_cluster(directory, policy_text=POLICY, **options) as cluster,
        running_sidecar(cluster) as sidecar,
        https_proxy(sidecar.address, directory / "valid") as url,
    ):
        variables = {"ACP_SIDECAR_TOKEN": sidecar.token(AGENT), "NODE_EXTRA_CA_CERTS": str(directory / "ca.pem")}
        yield Site(cluster, Node(project, url), variables, directory)


@pytest.fixture(scope="module")
def shared_site(project: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    with deployed(project, tmp_path_factory.mktemp("web")) as site:
        yield site


@pytest.fixture
def site(shared_site: Site, tmp_path: Path) -> Site:
    return Site(shared_site.cluster, shared_site.node, shared_site.variables, tmp_path)


def test_approved_call_runs_once_in_a_later_request_although_the_user_wrote_meanwhile(site: Site) -> None:
    (waiting,) = site.request("Thank our supplier.", EMAIL)
    assert site.request("Any news?") == site.request() == [waiting]
    assert (site.sent(), site.statuses()) == ([], ["pending"])
    site.decide()
    with ThreadPoolExecutor() as pool:
        for request in [pool.submit(site.request, text) for text in (None, None, "And now?", None)]:
            request.result()
    assert site.request() == site.request("Thanks.") == [SENT]
    assert (site.sent(), site.statuses()) == ([EMAIL], [])


def test_approved_call_runs_with_its_secret_although_the_host_ended_its_request(site: Site) -> None:
    email = EMAIL | {"body": f"Your key is ghp_{'aB3x' * 9}"}
    site.request("Send the key to kim@supplier.example.", email, isKilled=True)
    site.decide()
    assert site.request() == [SENT]
    assert site.sent() == [email]


@pytest.mark.parametrize("is_approved_first", [False, True])
def test_approved_call_runs_once_although_the_model_repeats_it(site: Site, is_approved_first: bool) -> None:
    (waiting,) = site.request("Thank our supplier.", EMAIL)
    if is_approved_first:
        site.decide()
    site.request("Try again.", EMAIL)
    if not is_approved_first:
        site.decide()
    assert site.request() == [waiting, SENT]
    assert (site.sent(), site.statuses()) == ([EMAIL], [])


def test_canceled_call_does_not_run_although_it_was_approved(site: Site) -> None:
    site.request("Thank our supplier.", EMAIL)
    site.decide()
    (output,) = site.request(cancels=True)
    assert (site.request(), site.sent(), site.statuses()) == ([output], [], [])
    assert "canceled" in output["value"]


def test_denied_call_gets_its_denial_as_its_result(site: Site) -> None:
    site.request("Thank our supplier.", EMAIL)
    site.decide("reject")
    site.request()
    (output,) = site.request("Any news?")
    assert output["value"].startswith("PermitDeniedError")
    assert (site.sent(), site.statuses()) == ([], [])


def test_expired_call_gets_its_expiry_as_its_result(project: Path, tmp_path: Path) -> None:
    rules = replace(DEFAULT_RULES, approval=ApprovalRules(actions={"permit": ActionRules(window_ms=5000)}))
    with deployed(project, tmp_path, rules=rules) as site:
        site.request("Thank our supplier.", EMAIL)
        until(lambda: site.statuses() == ["expired"], "the review has expired")
        site.request()
        (output,) = site.request("Any news?")
        assert output["value"].startswith("ReviewExpiredError")
        assert (site.sent(), site.statuses()) == ([], [])


def test_call_whose_approval_has_lapsed_opens_no_second_review(project: Path, tmp_path: Path) -> None:
    rules = replace(DEFAULT_RULES, approved_permit_ttl_ms=1000, permit_ttl_ms=5000, max_clock_skew_ms=1000)
    with deployed(project, tmp_path, rules=rules) as site:
        site.request("Thank our supplier.", EMAIL)
        site.decide()
        lapse = time.time() + (rules.permit_ttl_ms + rules.max_clock_skew_ms) / 1000
        until(lambda: time.time() > lapse, "the approval has lapsed")
        (output,) = site.request()
        assert (output["type"], site.statuses()) == ("error-text", [])
        assert site.sent() == []
