"""Tests of remote policies against OPA, a scripted AuthZEN server and hostile servers."""

from __future__ import annotations

import secrets
import shlex
import shutil
import subprocess
from collections.abc import Callable, Iterator
from contextlib import ExitStack, suppress
from http.server import BaseHTTPRequestHandler
from pathlib import Path
from socketserver import UnixStreamServer
from threading import Thread
from typing import Any
from urllib.request import ProxyHandler, build_opener

import pytest
from starlette.requests import Request
from starlette.responses import JSONResponse, Response
from tests.docs.pages import DOCS, ROOT, code_blocks
from tests.support import environment
from tests.support.policy.policy_servers import (
    call,
    evaluate_all,
    http_policy,
    scripted_server,
    server_key,
)
from tests.support.real_cluster import provisioned_cluster, until

from agent_consensus.formats.messages import from_messages
from replication._util.toml import read_toml
from replication.admin.enrollment.addresses import pick_free_ports
from replication.cli.common.main import ExitCode
from replication.errors import InvalidToolCallError, PermitDeniedError, PermitPendingError, PermitUnavailableError
from replication.policy.engine import ProposalInput
from replication.policy.evaluation import Evaluation
from replication.policy.settings import PolicySettings

pytestmark = pytest.mark.slow

REGO = Path(__file__).parents[3] / "deploy" / "examples" / "policies" / "payments.rego"
MORE_REGO = """
package more

default allow := false

allow if not blocked

blocked if to_number(input.evidence.arguments.amount) > 1000

default has_user := false

has_user if input.transcript[0] == {"kind": "user", "text": "Pay.", "tool": "", "call_id": ""}
"""
DECISION = "/v1/data/acp/decision"
RELEASE = ProposalInput("node-2", "release", "agent-7", {}, True, 0, 0, 0, "node-1")


def answer_of(evaluation: Evaluation) -> str:
    return evaluation.answer


def is_healthy(url: str) -> bool:
    with suppress(OSError), build_opener(ProxyHandler({})).open(url, timeout=5):
        return True
    return False


@pytest.fixture
def token_file(tmp_path: Path) -> Path:
    file = tmp_path / "token"
    file.write_text(secrets.token_hex(32) + "\n")
    return file


# ---------------------------------------------------------------------------------------------------- Open Policy Agent


@pytest.fixture
def opa(tmp_path: Path) -> Iterator[Callable[..., PolicySettings]]:
    """A function that returns the policy for a decision of an OPA server with TLS."""
    program = environment.program("opa")
    key = server_key(tmp_path)
    port, health_port = pick_free_ports(2)
    (tmp_path / "more.rego").write_text(MORE_REGO)
    command = [program, "run", "--server", "--skip-version-check", "--log-level=error", f"--addr=127.0.0.1:{port}"]
    command += [f"--tls-cert-file={key.certificate}", f"--tls-private-key-file={key.key}"]
    command += [f"--diagnostic-addr=http://127.0.0.1:{health_port}", str(REGO), str(tmp_path / "more.rego")]
    with subprocess.Popen(command) as process:
        try:
            until(lambda: is_healthy(f"http://127.0.0.1:{health_port}/health"), "OPA is healthy")
            yield lambda path, **more: http_policy(
                "opa", f"https://127.0.0.1:{port}{path}", pinned_keys=(key.pin,), **more
            )
        finally:
            process.kill()


def test_opa_policy_with_example_rego_votes_by_amount(opa: Callable[..., PolicySettings]) -> None:
    amounts = (900, 4200, 9000, "900", None)
    evaluations = evaluate_all(opa(DECISION), *(call(amount=amount) for amount in amounts))
    assert list(map(answer_of, evaluations)) == ["allow", "review", "deny", "review", "review"]


def test_opa_policy_from_guide_denies_large_transfer() -> None:
    environment.require_programs("opa")
    [port] = pick_free_ports(1)
    blocks = code_blocks(DOCS / "guides/custom-checks.md")
    command, table = (code.replace(":8181", f":{port}") for _, code in blocks if ":8181" in code)
    settings = read_toml(table, dict[str, PolicySettings], "the guide")["policy"]
    with subprocess.Popen([*shlex.split(command), "--skip-version-check"], cwd=ROOT) as process:
        try:
            until(lambda: is_healthy(f"http://127.0.0.1:{port}/health"), "OPA is healthy")
            evaluations = evaluate_all(settings, call(amount=900), call(amount=5001))
        finally:
            process.kill()
    assert list(map(answer_of, evaluations)) == ["allow", "deny"]


def test_opa_policy_with_undefined_decision_or_builtin_error_fails(opa: Callable[..., PolicySettings]) -> None:
    [undefined] = evaluate_all(opa("/v1/data/acp/misspelled"), call(amount=1))
    assert undefined.answer == "error"
    evaluations = evaluate_all(opa("/v1/data/more/allow"), call(amount=1), call(amount=2000), call(amount="2,000"))
    assert list(map(answer_of, evaluations)) == ["allow", "deny", "error"]


def test_opa_policy_receives_proposals_and_transcripts_only_if_configured(opa: Callable[..., PolicySettings]) -> None:
    paying = call("pay", from_messages([{"role": "user", "content": "Pay."}]))
    for path, policy_input, setting, by_default, configured in (
        ("/v1/data/more/allow", RELEASE, "send_proposals", "none", "approve"),
        ("/v1/data/more/has_user", paying, "send_transcript", "deny", "allow"),
    ):
        assert answer_of(*evaluate_all(opa(path), policy_input)) == by_default
        assert answer_of(*evaluate_all(opa(path, **{setting: True}), policy_input)) == configured


@pytest.mark.cluster
def test_cluster_with_opa_policy_allows_denies_and_reviews(opa: Callable[..., PolicySettings], tmp_path: Path) -> None:
    with provisioned_cluster(tmp_path / "cluster", policy=opa(DECISION)) as cluster:
        cluster.start_gate()
        permits = cluster.permits()
        permits.permit("agent-7", "transfer_funds", {"amount": 900})
        with pytest.raises(PermitDeniedError):
            permits.permit("agent-7", "transfer_funds", {"amount": 9000})
        with pytest.raises(PermitPendingError):
            permits.permit("agent-7", "transfer_funds", {"amount": 4200}, wait=False)


# -------------------------------------------------------------------------------------------------------------- AuthZEN


def test_authzen_policy_sends_standard_request_and_follows_each_answer(token_file: Path) -> None:
    answers: list[tuple[dict[str, Any], str]] = [
        ({"decision": True}, "allow"),
        ({"decision": False}, "deny"),
        ({"decision": False, "context": {"outcome": "review"}}, "review"),
        ({"decision": False, "context": {"outcome": "pending"}}, "review"),
    ]
    received = []

    async def respond(request: Request) -> Response:
        if request.headers.get("Authorization") != f"Bearer {token_file.read_text().strip()}":
            return Response(status_code=401)
        received.append(await request.json())
        return JSONResponse(answers[len(received) - 1][0])

    with scripted_server(respond) as server:
        url = f"http://127.0.0.1:{server.port}/access/v1/evaluation"
        [unauthenticated] = evaluate_all(http_policy("authzen", url), call(amount=900))
        policy = http_policy("authzen", url, token_file=str(token_file))
        evaluations = evaluate_all(policy, *(call(amount=900) for _ in answers))
    assert (unauthenticated.answer, unauthenticated.is_lost) == ("error", True)
    assert list(map(answer_of, evaluations)) == [vote for _, vote in answers]
    assert (received[0]["subject"], received[0]["action"]) == ({"type": "agent", "id": "agent-7"}, {"name": "call"})
    assert received[0]["resource"] == {
        "type": "tool",
        "id": "transfer_funds",
        "properties": {"arguments": {"amount": 900}},
    }


# ------------------------------------------------------------------------------------------------------ hostile servers

BAD_ANSWERS: dict[str, list[bytes]] = {
    "opa": [
        *(b"", b"true", b"[]", b'{"result": true', b'{"result": "true"}', b'{"result": 1}', b'{"result": null}'),
        b'{"result": {}}',
        b'{"result": {"vote": "approve"}}',
        b'{"result": {"answer": "allow", "deny": true}}',
        b'{"result": false, "result": true}',
        b'{"result": true}' + b" " * 70_000,
        b"[" * 60_000,
    ],
    "authzen": [
        *(b"{}", b'{"decision": "true"}', b'{"decision": 1}', b'{"decision": null}', b"\xff"),
        b'{"decision": true, "context": {"error": {"status": 500}}}',
        b'{"decision": false, "context": {"outcome": "unavailable"}}',
    ],
}


@pytest.mark.parametrize("protocol", BAD_ANSWERS)
def test_http_policy_with_malformed_or_oversize_answer_fails(protocol: str, token_file: Path) -> None:
    answers = iter(BAD_ANSWERS[protocol])

    async def respond(_: Request) -> Response:
        return Response(next(answers))

    with scripted_server(respond) as server:
        policy = http_policy(protocol, f"http://127.0.0.1:{server.port}{DECISION}", token_file=str(token_file))
        evaluations = evaluate_all(policy, *[call()] * len(BAD_ANSWERS[protocol]))
    assert {(evaluation.answer, evaluation.is_lost) for evaluation in evaluations} == {("error", True)}


def test_http_policy_needs_the_words_for_tool_calls_and_must_accept_opaque_arguments() -> None:
    async def respond(request: Request) -> Response:
        return JSONResponse({"result": (await request.json())["input"]["evidence"]["arguments"]["result"]})

    results = {"answer": "approve"}, {"answer": "review"}, {"answer": "allow", "allow_opaque": True}
    with scripted_server(respond) as server:
        policy = http_policy("opa", f"http://127.0.0.1:{server.port}{DECISION}")
        evaluations = evaluate_all(policy, *(call(result=result, token={"$secret": "00"}) for result in results))
    assert list(map(answer_of, evaluations)) == ["error", "invalid", "allow"]


def test_http_policy_with_error_redirect_timeout_or_outage_fails() -> None:
    async def respond(request: Request) -> Response:
        if request.url.path == "/elsewhere":
            return JSONResponse({"result": True})
        status = (await request.json())["input"]["evidence"]["arguments"]["status"]
        if not status:
            await request.receive()  # until the voter gives up
        return JSONResponse({"result": True}, status or 200, {"Location": "/elsewhere"})

    with scripted_server(respond) as server:
        policy = http_policy("opa", f"http://127.0.0.1:{server.port}{DECISION}")
        calls = [call(status=status) for status in (201, 302, 307, 403, 500, 0, 200)]
        assert list(map(answer_of, evaluate_all(policy, *calls, seconds=3))) == ["error"] * 6 + ["allow"]
    [outage] = evaluate_all(policy, call())
    assert (outage.answer, outage.is_lost) == ("error", True)


def test_http_policy_sends_nothing_to_trusted_but_unpinned_key_or_proxy(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    requests = []

    async def respond(request: Request) -> Response:
        requests.append(request)
        return JSONResponse({"result": True})

    key = server_key(tmp_path)
    other_pin = server_key(tmp_path).pin
    monkeypatch.setenv("SSL_CERT_FILE", str(key.certificate))
    for name in ("HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY"):
        monkeypatch.setenv(name, f"http://127.0.0.1:{pick_free_ports(1)[0]}")
    with scripted_server(respond, key.context()) as server:
        url = f"https://localhost:{server.port}{DECISION}"
        [impostor] = evaluate_all(http_policy("opa", url, pinned_keys=(other_pin,)), call())
        assert (impostor.answer, impostor.is_lost, requests) == ("error", True, [])
        assert key.pin in impostor.diagnostics[0].summary
        assert answer_of(*evaluate_all(http_policy("opa", url, pinned_keys=(other_pin, key.pin)), call())) == "allow"


def test_guide_commands_print_the_pin_of_a_certificate(tmp_path: Path) -> None:
    environment.require_programs("openssl")
    key = server_key(tmp_path)
    shutil.copy(key.certificate, tmp_path / "server.pem")
    [script] = (code for _, code in code_blocks(DOCS / "guides/custom-checks.md") if "openssl" in code)
    assert subprocess.check_output(["sh", "-ec", script], cwd=tmp_path, text=True).strip() == key.pin


def test_http_policy_with_unix_socket_asks_the_server_on_that_socket(tmp_path: Path) -> None:
    class Allow(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            self.rfile.read(int(self.headers["Content-Length"]))
            self.wfile.write(b'HTTP/1.0 200 OK\r\n\r\n{"result": true}')

    path = str(tmp_path / "s")
    with UnixStreamServer(path, Allow) as server:
        Thread(target=server.handle_request, daemon=True).start()
        policy = http_policy("opa", f"http://localhost{DECISION}", unix_socket=path)
        assert answer_of(*evaluate_all(policy, call())) == "allow"


@pytest.mark.cluster
def test_cluster_with_policy_server_follows_its_answers_and_fails_in_an_outage(tmp_path: Path) -> None:
    async def respond(request: Request) -> Response:
        arguments = (await request.json())["input"]["evidence"]["arguments"]
        return JSONResponse({"result": arguments.get("to") != "eve@evil.example"})

    key = server_key(tmp_path)
    with ExitStack() as serving, ExitStack() as stack:
        server = serving.enter_context(scripted_server(respond, key.context()))
        policy = http_policy("opa", f"https://127.0.0.1:{server.port}{DECISION}", pinned_keys=(key.pin,))
        cluster = stack.enter_context(provisioned_cluster(tmp_path / "cluster", policy=policy))
        cluster.start_gate()
        permits = cluster.permits()
        permits.permit("agent-7", "send_email", {"to": "ana@example.com"}, wait=False)
        with pytest.raises(PermitDeniedError):
            permits.permit("agent-7", "send_email", {"to": "eve@evil.example"}, wait=False)
        with pytest.raises(InvalidToolCallError, match="opaque"):
            permits.permit("agent-7", "send_email", {"body": "x" * 70_000}, wait=False)
        serving.close()
        with pytest.raises(PermitUnavailableError):
            permits.permit("agent-7", "send_email", {"to": "ana@example.com"}, wait=False)
        with cluster.client() as client:
            assert client.summary().total_proposals == 0
        assert cluster.acp("doctor").code == ExitCode.CONFLICT
