"""Tests for the TypeScript client's life cycle of a call, on a real cluster."""

from __future__ import annotations

import signal
from pathlib import Path

import pytest
from tests.support.admin.replicas import running_replica
from tests.support.enforcer.pending_calls import pending_evidence, pending_ids
from tests.support.enforcer.permits import approvers_decide, running_sidecar
from tests.support.enforcer.sidecar import free_address
from tests.support.policy.transcript_policy import RecordingCluster
from tests.support.real_cluster import Cluster, until
from tests.typescript.project import Node, call

from agent_consensus._discovery import SOCKET_FILE, dev_directory

pytestmark = pytest.mark.cluster

SMALL, LARGE, HUGE = ({"amount": amount} for amount in (900, 2000, 9000))
WAITING = "waiting for human approval"


def test_protect_runs_tool_with_judged_values_and_only_with_permit(node: Node, agent: str) -> None:
    allowed, denied = node.result("calls.js", [call("protect", agent, SMALL), call("protect", agent, HUGE)])
    assert allowed == {"ran": SMALL}
    assert (denied["code"], set(denied["reasons"].values())) == ("PERMIT_DENIED", {"own: too much"})


def test_nested_function_needs_own_permit_and_inherits_transcript(
    node: Node, recording: RecordingCluster, agent: str
) -> None:
    (result,) = node.result("calls.js", [call("nested", agent, HUGE, messages=[{"role": "user", "content": "Pay."}])])
    assert result["code"] == "PERMIT_DENIED"
    assert [(request.tool, request.texts("user")) for request in recording.received(agent)] == [
        ("delegate", ["Pay."]),
        ("pay", ["Pay."]),
    ]


def test_protect_with_return_denials_returns_only_a_denial(node: Node, agent: str) -> None:
    calls = [call("returning", agent, amount, waitSeconds=0, conversation="chat") for amount in (SMALL, HUGE, LARGE)]
    allowed, denied, pending = node.result("calls.js", calls)
    assert (allowed["result"], pending["code"]) == ("ran", "PERMIT_PENDING")
    assert "too much" in denied["result"]


GEMINI = [{"role": "user", "parts": [{"text": "Pay."}]}]


@pytest.mark.parametrize(
    ("method", "messages", "kinds"),
    [
        ("protect", GEMINI, ["user", "gap"]),
        ("protect", [*GEMINI, {"role": "model", "parts": []}], ["user"]),
        ("protect", {"contents": GEMINI}, ["user"]),
        ("delegated", GEMINI, ["gap", "result", "gap"]),
        ("delegated", {"contents": GEMINI}, ["gap", "gap"]),
    ],
)
def test_protect_with_native_messages_marks_what_may_be_missing_or_delegated(
    node: Node, recording: RecordingCluster, agent: str, method: str, messages: object, kinds: list[str]
) -> None:
    node.result("calls.js", [call(method, agent, SMALL, messages=messages)])
    assert [kind for kind, _, _ in recording.received(agent)[-1].entries or ()] == kinds


@pytest.mark.parametrize("amount", [SMALL, LARGE])
def test_unknown_message_is_logged_once(node: Node, agent: str, amount: object) -> None:
    calls = [call("permit", agent, amount, waitSeconds=0, messages=[{"type": "hologram"}])] * 2
    with node.start("calls.js", calls) as program:
        program.result()
    assert program.log.read_text().count("hologram") == 1


def test_waiting_call_outlasts_restart_of_sidecar(project: Path, cluster: Cluster, agent: str) -> None:
    node = Node(project, free_address())
    with running_sidecar(cluster, address=node.address) as first:
        request = [call("protect", agent, LARGE)]
        with node.start("calls.js", request, ACP_SIDECAR_TOKEN=first.token(agent)) as program:
            program.wait_for_log("prop-")
            first.process.kill()
            program.wait_for_log("the request to the sidecar")
            with running_sidecar(cluster, address=node.address):
                assert len(pending_ids(cluster, agent)) == 1
                approvers_decide(cluster, agent)
                assert program.result() == [{"ran": LARGE}]


@pytest.mark.parametrize("options", [{}, {"conversation": "c-1"}], ids=["anonymous", "resumable"])
def test_aborted_call_is_withdrawn(node: Node, cluster: Cluster, agent: str, options: dict[str, str]) -> None:
    with node.start("calls.js", [call("protect", agent, LARGE, **options)]) as program:
        assert pending_evidence(cluster, agent)["arguments"] == LARGE
        program.process.send_signal(signal.SIGINT)
        assert program.result()[0]["error"] == "AbortError"
    until(lambda: not pending_ids(cluster, agent), "the call is withdrawn")


def test_protect_without_key_withdraws_call_after_its_wait(node: Node, cluster: Cluster, agent: str) -> None:
    (result,) = node.result("calls.js", [call("protect", agent, LARGE, waitSeconds=0, context={"run": 1})])
    assert (result["code"], result["proposalId"][:5]) == ("REVIEW_EXPIRED", "prop-")
    until(lambda: not pending_ids(cluster, agent), "the call is withdrawn")


def test_pending_call_is_listed_resumed_and_withdrawn(node: Node, cluster: Cluster, agent: str) -> None:
    (pending,) = node.result("calls.js", [call("permit", agent, LARGE, waitSeconds=0)])
    [[listed]] = node.result("calls.js", [call("pending", agent)])
    assert (listed["arguments"], listed["status"], listed["proposalId"]) == (LARGE, "pending", pending["proposalId"])
    assert "call" not in pending, "a logged error must not show the arguments"
    key = listed["idempotencyKey"]
    (again,) = node.result("calls.js", [call("permit", agent, LARGE, waitSeconds=0, idempotencyKey=key)])
    assert (again["code"], again["proposalId"]) == ("PERMIT_PENDING", pending["proposalId"])
    assert node.result("calls.js", [call("withdraw", agent, listed)]) == [{}]
    until(lambda: not pending_ids(cluster, agent), "the call is withdrawn")


def test_approved_key_runs_only_at_its_replica(project: Path, cluster: Cluster, agent: str) -> None:
    calls = [call("permit", agent, LARGE, waitSeconds=0, idempotencyKey="order-1")]
    with running_replica(cluster, agent) as one, running_replica(cluster, agent) as two:
        first, second = (Node(project, sidecar.address) for sidecar in (one, two))
        first.result("calls.js", calls)
        approvers_decide(cluster, agent)
        cluster.settle()
        results = [node.result("calls.js", calls)[0].get("code", "ran") for node in (second, first)]
    assert results == ["CALL_ALREADY_RESUMED", "ran"]


def test_decision_reaches_another_process_and_two_resumes_run_once(node: Node, cluster: Cluster, agent: str) -> None:
    node.result("calls.js", [call("permit", agent, LARGE, waitSeconds=0)])
    with node.start("calls.js", [call("resume", agent)]) as program:
        approvers_decide(cluster, agent)
        (results,) = program.result()
    assert {result.get("code", "ran") for result in results} == {"ran", "CALL_ALREADY_RESUMED"}
    assert node.result("calls.js", [call("pending", agent), call("resume", agent, waitSeconds=0)]) == [[], []]


def test_quarantine_during_wait_blocks_agent(node: Node, cluster: Cluster, agent: str) -> None:
    with node.start("calls.js", [call("protect", agent, LARGE)]) as program:
        program.wait_for_log(WAITING)
        hold = cluster.decide(agent)
        (result,) = program.result()
    assert result["code"] in ("AGENT_BLOCKED", "PERMIT_DENIED"), result  # The voters can be ahead of the status list.
    until(lambda: not node.result("calls.js", [call("check", agent)])[0]["allowed"], "the agent is blocked")
    (blocked,) = node.result("calls.js", [call("protect", agent, SMALL)])
    assert (blocked["code"], blocked["result"]["status"]) == ("AGENT_BLOCKED", "quarantined")
    assert (
        blocked["result"]["holds"][0].items()
        >= {"proposal_id": hold.id, "action": "quarantine", "target": agent}.items()
    )


def test_600_simultaneous_calls_with_one_signal_all_get_permits(node: Node, agent: str) -> None:
    with node.start("calls.js", [call("protect", agent, {"amount": number}) for number in range(600)]) as program:
        results = zip(range(600), program.result(), strict=True)
        wrong = [result for number, result in results if result != {"ran": {"amount": number}}]
        assert not wrong, str(wrong[0])  # A comparison of the whole lists would take minutes to explain.
        assert program.log.read_text() == ""


@pytest.mark.parametrize(("stalls", "outcome"), [(1, "allowed"), (2, "PERMIT_UNAVAILABLE")])
@pytest.mark.parametrize("is_tcp", [False, True], ids=["unix", "tcp"])
def test_request_that_the_sidecar_stopped_waiting_for_is_repeated_once(
    project: Path, cluster: Cluster, sockets: Path, agent: str, is_tcp: bool, stalls: int, outcome: str
) -> None:
    path = sockets / f"{agent}.sock"
    with running_sidecar(cluster, "--agent", agent, address="" if is_tcp else f"unix:{path}") as sidecar:
        host, _, port = sidecar.address.partition(":")
        endpoint = {"host": host, "port": port} if is_tcp else {"path": str(path)}
        request = {"agent": agent, "args": SMALL, "stalls": stalls, "endpoint": endpoint}
        result = Node(project, sidecar.address).result("stall.js", request)
    assert result.get("code", "allowed") == outcome


def test_client_finds_nearest_development_cluster_even_if_stopped(
    node: Node, agent: str, tmp_path: Path, sockets: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(sockets))
    inner = tmp_path / "prøject" / "inner"
    inner.mkdir(parents=True)
    (tmp_path / "link").symlink_to(inner)

    def attempt() -> tuple[list[str], int]:
        with node.start("calls.js", [call("permit", agent, SMALL)] * 2, tmp_path / "link", ACP_SIDECAR=None) as program:
            codes = [result.get("code", "allowed") for result in program.result()]
            return codes, program.log.read_text().count("development cluster")

    assert attempt() == (["PERMIT_UNAVAILABLE"] * 2, 0)
    dev_directory(inner.parent).mkdir(parents=True)
    (dev_directory(inner.parent) / SOCKET_FILE).symlink_to(node.address.removeprefix("unix:"))
    assert attempt() == (["allowed"] * 2, 1)
    with node.start("calls.js", [call("permit", agent, SMALL)], inner, ACP_SIDECAR="") as program:
        assert [result.get("code") for result in program.result()] == ["BAD_REQUEST"]
    dev_directory(inner).mkdir()
    assert attempt() == (["PERMIT_UNAVAILABLE"] * 2, 1)


def test_client_keeps_its_sidecar_after_change_of_directory_or_environment(node: Node, agent: str) -> None:
    socket = Path(node.address.removeprefix("unix:"))
    request = {"agent": agent, "args": SMALL}
    with node.start("move.js", request, socket.parent, ACP_SIDECAR=f"unix:{socket.name}") as program:
        assert [result.get("code", "allowed") for result in program.result()] == ["allowed"] * 2


@pytest.mark.parametrize(
    "variables", [{"ACP_SIDECAR_TOKEN": ""}, {"ACP_SIDECAR": "unix:/" + "d" * 103}], ids=["empty token", "long path"]
)
def test_client_refuses_unusable_setting(node: Node, agent: str, variables: dict[str, str]) -> None:
    (result,) = node.result("calls.js", [call("permit", agent, SMALL)], **variables)
    assert result.get("code") == "BAD_REQUEST"
