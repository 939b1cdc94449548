"""A stop reaches the agent that was meant, through the command line, the clients, raw gRPC and the console."""

from __future__ import annotations

import secrets
from collections.abc import Iterator
from dataclasses import replace
from urllib.parse import quote

import grpc
import pytest
from tests.support.real_cluster import APPROVE_ALL, Cluster, provisioned_cluster, until
from tests.support.ui.served_console import served_console

from agent_consensus.formats.names import descendant
from replication.admin.enrollment.enroll import DEFAULT_RULES
from replication.api.client import ClientConfig
from replication.cli.common.main import ExitCode
from replication.errors import AgentBlockedError, InvalidArgumentError, PermitDeniedError
from replication.policy.settings import PolicyKind, PolicySettings
from replication.protocol.schema.restrictions import Restriction, restriction_error
from replication.v1.voting_pb2 import ProposeRequest
from replication.v1.voting_pb2_grpc import VotingServiceStub

pytestmark = pytest.mark.cluster

POLICY = "[quarantine]\nthreshold = 1\n"


def started(directory_factory: pytest.TempPathFactory, version: int) -> Iterator[Cluster]:
    directory = directory_factory.mktemp("names")
    (directory / "policy.toml").write_text(POLICY + APPROVE_ALL)
    policy = PolicySettings(PolicyKind.FILE, str(directory / "policy.toml"))
    rules = replace(DEFAULT_RULES, protocol_version=version)
    with provisioned_cluster(directory / "cluster", nodes=1, policy=policy, rules=rules) as running:
        running.start_gate()
        yield running


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    yield from started(tmp_path_factory, 4)


@pytest.fixture
def old_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    yield from started(tmp_path_factory, 3)


def test_stop_in_another_case_stops_the_agent_until_its_own_release(cluster: Cluster) -> None:
    permits = cluster.permits()
    permits.permit("agent-7", "read", {})
    stop = cluster.acp("propose", "quarantine", "Agent-7", "--wait")
    assert "A hold on this name also applies to agent-7." in stop.err
    with pytest.raises((AgentBlockedError, PermitDeniedError)):
        permits.permit("agent-7", "read", {})
    listed = {agent["name"]: agent["status"] for agent in cluster.acp("agents", "--json").json["agents"]}
    assert listed["agent-7"] == listed["Agent-7"] == "quarantined"
    assert "on Agent-7" in cluster.acp("propose", "release", "agent-7").err
    cluster.decide("agent-7")
    assert (
        "is quarantined by quarantine prop-0001 on Agent-7"
        in cluster.acp("propose", "release", "agent-7", "--wait").err
    )
    assert cluster.acp("propose", "release", "Agent-7", "--wait").code == ExitCode.OK
    until(lambda: permits.check("agent-7").allowed)


def test_restriction_in_another_unicode_form_is_applied_by_the_voters(cluster: Cluster) -> None:
    with cluster.client() as client:
        assert client.propose("restrict", "crew/e\u0301mile", deny=["pay"], wait_for_decision=True).approved
        with pytest.raises(PermitDeniedError, match="restriction"):
            cluster.permits().permit(descendant("crew", "Émile"), "pay", {})
        assert client.propose("release", "crew/e\u0301mile", wait_for_decision=True).approved
        assert client.holds(descendant("crew", "Émile")) == ()


def test_pattern_or_list_is_refused_unless_it_is_literal_or_released(cluster: Cluster) -> None:
    refusal = cluster.acp("propose", "quarantine", "a-*")
    assert (refusal.code, refusal.err.count("--literal")) == (ExitCode.USAGE, 1)
    with cluster.client() as client:
        for action, target in ("quarantine", "a b"), ("terminate", "a,b"), ("restrict", "a-[79]"):
            with pytest.raises(InvalidArgumentError, match="pattern or a list"):
                client.propose(action, target, deny=["x"] if action == "restrict" else ())
        assert cluster.acp("propose", "quarantine", "a,b", "--literal", "--wait").code == ExitCode.OK
        assert client.holds("a,b")
        assert client.propose("release", "a,b", wait_for_decision=True).approved
        with cluster.channel((client.config.certificate, client.config.private_key)) as channel:
            stub = VotingServiceStub(channel)
            with pytest.raises(grpc.RpcError, match="pattern or a list"):
                stub.Propose(ProposeRequest(request_id="raw", action="quarantine", target="a?"), timeout=30)
            request = ProposeRequest(request_id="raw", action="quarantine", target="a?", literal=True)
            assert stub.Propose(request, timeout=30).target == "a?"


def test_list_in_one_tool_pattern_is_refused_but_stays_valid_in_a_log(cluster: Cluster) -> None:
    refusal = cluster.acp("propose", "restrict", "t2", "--deny", "send_*;pay_*")
    assert (refusal.code, refusal.err.count("looks like a list")) == (ExitCode.USAGE, 1)
    with cluster.client() as client:
        for pattern in "send_* pay_*", "send_*;pay_*", "send_*\u00a0pay_*", "send_*\uff0cpay_*":
            with pytest.raises(InvalidArgumentError, match="looks like a list"):
                client.propose("restrict", "t2", deny=["x"], review=[pattern], literal=True)
            assert not restriction_error("restrict", Restriction(review=(pattern,)))
    assert Restriction(deny=("send_mail",)).denies("send mail")


def test_stop_before_the_first_call_names_the_nearest_agent(cluster: Cluster) -> None:
    for agent in "billing/writer", "support":
        cluster.permits().permit(agent, "read", {})
    stop = cluster.acp("propose", "quarantine", "biling", "--wait")
    assert stop.code == ExitCode.OK
    assert stop.err.count("no record of a call by biling. The nearest known agent is billing.") == 1
    assert "no record" not in cluster.acp("propose", "quarantine", "billing", "--wait").err


def test_console_refuses_a_typed_pattern_but_stops_an_agent_with_such_a_name(cluster: Cluster) -> None:
    cluster.permits().permit("x,y", "read", {})
    page = f"/agent?name={quote('x,y')}"
    with served_console(ClientConfig.from_directory(cluster.directory), *cluster.ids) as console:
        visitor = console.visitor()
        until(lambda: "The nearest known agent is" in visitor.request("/agent?name=xy&typed=1").text)
        assert 'name="typed"' in visitor.request("/agents").text
        assert visitor.request(f"{page}&typed=1").status == 400
        assert visitor.request(f"/stop?name={quote('x,y')}", {"key": visitor.key(page)}).status == 303
    until(lambda: not cluster.permits().check("x,y").allowed)


def test_automatic_quarantine_spares_other_spellings_and_absorbs_no_press(cluster: Cluster) -> None:
    permits = cluster.permits()
    with pytest.raises(PermitDeniedError):
        permits.permit("Sales", "send_email", {"to": f"ghp_{secrets.token_hex(18)}@example.net"}, wait=False)
    until(lambda: not permits.check("Sales").allowed)
    permits.permit("sales", "read", {})
    with served_console(ClientConfig.from_directory(cluster.directory), *cluster.ids) as console:
        visitor = console.visitor()
        until(lambda: visitor.request("/agent?name=sales").status == 200)
        assert visitor.request("/stop?name=Sales", {"key": visitor.key("/agent?name=sales")}).status == 303
    until(lambda: not permits.check("sales").allowed)


def test_stop_in_another_case_reports_no_plain_success_before_protocol_4(old_cluster: Cluster) -> None:
    old_cluster.permits().permit("agent-7/a", "read", {})
    with old_cluster.client() as client, pytest.raises(InvalidArgumentError, match="would not reach agent-7,"):
        client.propose("quarantine", "Agent-7")
    assert old_cluster.acp("propose", "quarantine", "Agent-7").err.count("would not reach") == 1
    old_cluster.permits().permit("Agent-7", "read", {})  # The other spelling blocks the stop of neither agent.
    stop = old_cluster.acp("propose", "quarantine", "Agent-7", "--wait")
    assert (stop.code, "Warning: a hold on this name misses agent-7" in stop.err) == (ExitCode.OK, True)
