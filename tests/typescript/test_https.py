"""The Python and TypeScript clients with a real sidecar behind a real nginx, which has the guide's configuration."""

from __future__ import annotations

import asyncio
import ssl
import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from functools import cache
from http.client import HTTPSConnection
from pathlib import Path
from typing import Any

import pytest
from tests.support.enforcer.https_proxy import https_proxy, write_certificates
from tests.support.enforcer.pending_calls import pending_ids
from tests.support.enforcer.permits import RunningSidecar, approvers_decide, running_sidecar
from tests.support.real_cluster import WAIT_SECONDS, Cluster, until
from tests.typescript.project import Node, call

from agent_consensus import PermitClient, _http
from agent_consensus.errors import ReplicationError
from replication.enforcer.sidecar.native import ROUTES

pytestmark = pytest.mark.cluster

Pay = Callable[..., str]


@pytest.fixture(scope="module")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Path:
    write_certificates(directory := tmp_path_factory.mktemp("certificates"))
    return directory


@pytest.fixture(autouse=True)
def environment(certificates: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Trust the private authority, and set the variables that must have no effect."""
    monkeypatch.setenv("SSL_CERT_FILE", str(certificates / "ca.pem"))
    monkeypatch.setenv("NODE_EXTRA_CA_CERTS", str(certificates / "ca.pem"))
    monkeypatch.setenv("NODE_TLS_REJECT_UNAUTHORIZED", "0")
    monkeypatch.setenv("HTTPS_PROXY", "http://127.0.0.1:1")
    _http._tls_context.cache_clear()


@pytest.fixture(scope="module")
def sidecar(cluster: Cluster) -> Iterator[RunningSidecar]:
    with running_sidecar(cluster) as sidecar:
        yield sidecar


@pytest.fixture(scope="module")
def url(sidecar: RunningSidecar, certificates: Path) -> Iterator[str]:
    with https_proxy(sidecar.address, certificates / "valid") as url:
        yield url


@pytest.fixture
def token(sidecar: RunningSidecar, agent: str) -> str:
    return sidecar.token(agent)


@pytest.fixture(params=["blocking", "asyncio", "typescript"])
def pay(request: pytest.FixtureRequest, project: Path, agent: str) -> Pay:
    """Provide a function that requests a permit with one of the clients, and returns "allowed" or the error's code."""

    def in_typescript(url: str, token: str | None, amount: int = 1, **options: Any) -> str:
        calls = [call("permit", agent, {"amount": amount}, **options)]
        (result,) = Node(project, url).result("calls.js", calls, ACP_SIDECAR_TOKEN=token)
        return str(result.get("code", "allowed"))

    def in_python(url: str, token: str | None, amount: int = 1, **options: Any) -> str:
        permits = PermitClient(url, token)
        try:
            if request.param == "blocking":
                permits.permit(agent, "pay", {"amount": amount}, **options)
            else:
                asyncio.run(permits.apermit(agent, "pay", {"amount": amount}, **options))
        except ReplicationError as error:
            return error.reason
        return "allowed"

    return in_typescript if request.param == "typescript" else in_python


def status_of(url: str, method: str, path: str, **headers: str) -> int:
    with closing(HTTPSConnection(url.removeprefix("https://"), timeout=WAIT_SECONDS)) as connection:
        connection.request(method, path, '{"tool": "pay", "arguments": {}}' if method == "POST" else None, headers)
        return connection.getresponse().status


def require_no_access(url: str, agent: str) -> None:
    claims = {"Host": "localhost", "X-Agent-Id": agent, "X-Forwarded-For": ""}
    for headers in ({}, claims, claims | {"Authorization": "Bearer wrong"}):
        statuses = {route.path: status_of(url, route.method, route.path, **headers) for route in ROUTES}
        assert statuses == {route.path: 404 if route.is_public else 401 for route in ROUTES}


def test_guide_proxy_without_a_token_refuses_every_route(url: str, agent: str, token: str) -> None:
    require_no_access(url, agent)
    assert status_of(url, "POST", "/v1/permit", Authorization=f"Bearer {token}") == 200


@pytest.mark.parametrize("kind", ["port for one agent", "socket for any agent"])
def test_guide_proxy_before_a_listener_without_tokens_refuses_every_route(
    cluster: Cluster, certificates: Path, sockets: Path, agent: str, kind: str
) -> None:
    name, address = (agent, "") if "port" in kind else ("*", f"unix:{sockets}/exposed.sock")
    with (
        running_sidecar(cluster, "--agent", name, address=address) as exposed,
        https_proxy(exposed.address, certificates / "valid") as url,
    ):
        require_no_access(url, agent)


def test_client_with_a_silent_proxy_before_a_listener_without_tokens_is_refused(
    pay: Pay, cluster: Cluster, certificates: Path, agent: str, token: str
) -> None:
    silent = {"proxy_set_header X-Forwarded-For $remote_addr;": ""}
    with (
        running_sidecar(cluster, "--agent", agent) as exposed,
        https_proxy(exposed.address, certificates / "valid", silent) as url,
    ):
        assert (pay(exposed.address, token), pay(url, token)) == ("allowed", "PERMIT_UNAVAILABLE")


def test_client_with_a_token_gets_each_decision_through_the_guide_proxy(pay: Pay, url: str, token: str) -> None:
    assert pay(url, token) == "allowed"
    assert pay(url, token, 9000) == "PERMIT_DENIED"
    assert pay(url, token, messages=[{"role": "user", "content": "word " * 400_000}]) == "allowed"
    assert pay(url, "wrong") == "PERMIT_UNAVAILABLE"


def test_client_without_a_token_fails_before_it_connects(pay: Pay) -> None:
    assert pay("https://localhost:1", None) == "BAD_REQUEST"


def test_client_with_a_path_prefix_sends_it_with_the_host_name(
    pay: Pay, sidecar: RunningSidecar, certificates: Path, token: str
) -> None:
    check = 'set $names "$ssl_server_name $http_host"; if ($names != "localhost localhost:$server_port") {return 421;}'
    with https_proxy(sidecar.address, certificates / "valid", {"location /v1/": f"{check} location /acp/v1/"}) as url:
        assert (pay(f"{url}/acp", token), pay(f"{url}/acp/", token)) == ("allowed", "allowed")
        assert pay(url, token) == "PERMIT_UNAVAILABLE"


@pytest.mark.parametrize("certificate", ["other-name", "other-ca"])
def test_client_with_a_wrong_certificate_sends_no_request(
    pay: Pay, sidecar: RunningSidecar, certificates: Path, token: str, tmp_path: Path, certificate: str
) -> None:
    logged = {"location /v1/": f"access_log {tmp_path}/requests; location /v1/"}
    with https_proxy(sidecar.address, certificates / certificate, logged) as url:
        assert pay(url, token) == "PERMIT_UNAVAILABLE"
    assert "/v1/" not in (tmp_path / "requests").read_text()


def test_client_after_a_redirect_sends_no_request_to_its_target(
    pay: Pay, sidecar: RunningSidecar, certificates: Path, token: str, tmp_path: Path
) -> None:
    moved = f"access_log {tmp_path}/requests; location /v1/ {{ return 307 /moved$uri; }} location /moved/v1/"
    with https_proxy(sidecar.address, certificates / "valid", {"location /v1/": moved}) as url:
        assert pay(url, token) == "PERMIT_UNAVAILABLE"
    requests = (tmp_path / "requests").read_text()
    assert " 307 " in requests
    assert "/moved" not in requests


def test_waiting_call_outlasts_the_error_pages_of_the_proxy(
    pay: Pay, cluster: Cluster, certificates: Path, agent: str, token: str, tmp_path: Path
) -> None:
    log = tmp_path / "requests"
    changes = {"proxy_read_timeout 60s;": f"proxy_read_timeout 3s; access_log {log};"}
    with (
        ThreadPoolExecutor(1) as pool,
        running_sidecar(cluster) as first,
        https_proxy(first.address, certificates / "valid", changes) as url,
    ):
        wait: dict[str, Any] = {"waitSeconds" if pay.__name__ == "in_typescript" else "wait": WAIT_SECONDS}
        payment = pool.submit(pay, url, token, 2000, **wait)
        until(lambda: payment.done() or " 504 " in log.read_text(), "the proxy has ended a long poll")
        first.process.terminate()
        first.process.wait(WAIT_SECONDS)
        until(lambda: payment.done() or " 502 " in log.read_text(), "the proxy has missed the sidecar")
        assert not payment.done()
        with running_sidecar(cluster, address=first.address):
            approvers_decide(cluster, agent)
            assert payment.result() == "allowed"


def test_async_client_when_canceled_withdraws_its_call_through_the_proxy(
    cluster: Cluster, url: str, agent: str, token: str
) -> None:
    async def cancel() -> None:
        payment = asyncio.create_task(PermitClient(url, token).apermit(agent, "pay", {"amount": 2000}))
        await asyncio.to_thread(until, lambda: pending_ids(cluster, agent))
        assert payment.cancel()

    asyncio.run(cancel())
    assert PermitClient(url, token).pending(agent) == []


def test_async_client_reads_the_trust_store_outside_the_event_loop(
    url: str, agent: str, token: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    threads = []

    def create_context() -> ssl.SSLContext:
        threads.append(threading.current_thread())
        return ssl.create_default_context()

    monkeypatch.setattr(_http, "_tls_context", cache(create_context))
    assert asyncio.run(PermitClient(url, token).acheck(agent)).allowed
    assert len(threads) == 1
    assert threads != [threading.current_thread()]
