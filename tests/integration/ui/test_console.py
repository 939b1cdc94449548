"""HTTP tests for the console's authentication, escaping and voting, against a fake cluster."""

from __future__ import annotations

import asyncio
import json
import re
import socket
import ssl
import subprocess
import sys
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, as_completed
from contextlib import closing, suppress
from dataclasses import replace
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from http.cookiejar import CookieJar
from pathlib import Path
from urllib.parse import urlencode, urlsplit
from urllib.request import HTTPCookieProcessor, Request, build_opener

import grpc
import pytest
import segno
from starlette.requests import Request as StarletteRequest
from starlette.responses import PlainTextResponse
from starlette.routing import Route
from tests.integration.cli.fake_cluster import FakeCluster
from tests.support.real_cluster import until
from tests.support.ui.html_page import Page
from tests.support.ui.served_console import RunningConsole, Visitor, served_console, serving

from replication._util import listener
from replication._util.listener import is_listening
from replication.admin.enrollment.addresses import pick_free_ports
from replication.api.client import Client, ClientConfig
from replication.cli.common.main import ExitCode, main
from replication.errors import OperatorError
from replication.ui.console.app import MAX_PAGES_PER_USER, MAX_WAITING_PAGES
from replication.ui.console.devices import ConsoleDirectory
from replication.ui.console.middleware import MAX_BODY_BYTES
from replication.ui.console.server import ConsoleAddress
from replication.ui.console.sessions import csrf_token

EVIL = '<script>alert(1)</script><img src="//evil.example/x">\u202e\x1b[31m"'
PAGE = "/proposals/prop-0001"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[FakeCluster]:
    with FakeCluster(tmp_path_factory.mktemp("console") / "cluster") as cluster:
        with Client.from_directory(cluster.directory) as client:
            client.propose("terminate", "agent-7", {EVIL: EVIL, "all": ["x" * 60_000, {"b": EVIL}]})
        yield cluster


@pytest.fixture(scope="module")
def served(cluster: FakeCluster) -> Iterator[RunningConsole]:
    with served_console(ClientConfig.from_directory(cluster.directory), "node-2") as served:
        yield served


@pytest.fixture
def visitor(served: RunningConsole) -> Visitor:
    return served.visitor()


def test_get_request_does_not_consume_one_time_sign_in_link(served: RunningConsole) -> None:
    visitor = Visitor(served.url)
    secret = served.sessions.invite("alice")
    assert visitor.request("/").status == visitor.request(PAGE).status == visitor.request("/cluster").status == 403
    assert visitor.request(f"/enter?link={secret}").status == 200  # A chat app's link preview.
    response = visitor.sign_in(secret)
    assert response.status == 303
    assert {"HttpOnly", "SameSite=strict"} <= set(response.headers["set-cookie"].split("; "))
    assert visitor.request("/").status == 200
    assert Visitor(served.url).sign_in(secret).status == 403


def test_sign_out_needs_the_token_and_ends_only_its_own_session(served: RunningConsole, visitor: Visitor) -> None:
    other = served.visitor()
    assert [visitor.request("/sign-out", form).status for form in ({}, {"key": other.key(PAGE)})] == [403, 403]
    assert visitor.request("/").status == 200
    form = {"key": visitor.key(PAGE)}
    response = visitor.request("/sign-out", form)
    assert (response.status, "Max-Age=0" in response.headers["set-cookie"]) == (303, True)
    kept_cookie = visitor.request("/")
    assert (kept_cookie.status, "press Enter in the terminal of acp console" in kept_cookie.text) == (403, True)
    assert visitor.request("/sign-out", form).status == 303, "another tab may sign out again"
    assert other.request("/").status == 200


def test_new_link_in_a_signed_in_browser_ends_its_earlier_session(served: RunningConsole, visitor: Visitor) -> None:
    earlier = replace(visitor)
    visitor.sign_in(served.secret)
    assert (earlier.request("/").status, visitor.request("/").status) == (403, 200)


def test_console_rejects_wrong_host_origin_or_csrf_token(visitor: Visitor) -> None:
    form = {"key": visitor.key(PAGE), "vote": "reject"}
    rejected = [
        visitor.request("/", host="evil.example"),  # DNS rebinding.
        visitor.request("/", host="127.0.0.1:1"),
        visitor.request(PAGE, form, origin="http://evil.example"),
        visitor.request(PAGE, form, origin="null"),
        visitor.request(PAGE, form, origin=""),
        visitor.request(PAGE, {**form, "key": "0" * 64}),
        visitor.request(PAGE, {"vote": "reject"}),
    ]
    assert [response.status for response in rejected] == [403] * len(rejected)
    assert "agent-7" not in "".join(response.text for response in rejected)


def test_session_cookie_does_not_leak_to_other_local_servers(served: RunningConsole) -> None:
    """An agent may run a web server on all local addresses, and a signed-in user may visit it."""
    jar = CookieJar()
    url = urlsplit(served.url)
    signing_in = Request(f"{served.url}/enter", urlencode({"link": served.secret}).encode())
    signing_in.add_header("Origin", f"{url.scheme}://{url.netloc}")
    with build_opener(HTTPCookieProcessor(jar)).open(signing_in) as response:
        assert response.status == 200
    assert len(jar) == 1
    for other in ("http://127.0.0.1:3000/", "http://localhost:3000/", f"http://{url.hostname}:3000/"):
        jar.add_cookie_header(request := Request(other))
        assert not request.has_header("Cookie"), other
    assert url.hostname not in ("127.0.0.1", "localhost")
    for path in ("", "/", "/enter", "/static/console.js"):
        rejected = Visitor(f"{url.scheme}://{url.netloc}").request(path)
        assert (rejected.status, url.path in rejected.text) == (403, False), "the secret path must not leak"


def test_console_closes_idle_connections_only_for_anonymous_users(
    visitor: Visitor, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(listener, "REQUEST_SECONDS", 0.1)
    url = urlsplit(visitor.url)
    approver = HTTPConnection(url.netloc, timeout=60)
    anonymous = HTTPConnection(url.netloc, timeout=60)

    def ask(connection: HTTPConnection, cookie: str) -> int:
        connection.request("GET", f"{url.path}/", headers={"Cookie": cookie})
        with connection.getresponse() as response:
            assert response.read()
            return response.status

    assert (ask(approver, visitor.cookie), ask(anonymous, "acp=x")) == (200, 403)
    assert anonymous.sock.recv(1) == b"", "closed"
    assert ask(approver, visitor.cookie) == 200, "on the same connection"
    approver.close()
    anonymous.close()


def test_every_console_response_has_strict_csp_and_no_store_headers(visitor: Visitor) -> None:
    for path in ("/", PAGE, "/static/console.js", "/none", "/proposals/x", "/enter"):
        headers = visitor.request(path).headers
        policy = headers["content-security-policy"]
        assert "default-src 'none'" in policy
        assert "frame-ancestors 'none'" in policy
        assert "unsafe" not in policy
        assert headers["cache-control"] == "no-store"


def test_proposal_page_shows_full_evidence_with_markup_escaped(visitor: Visitor) -> None:
    response = visitor.request(PAGE)
    page = Page(response.text)
    assert page.tags.count("script") == 1
    assert page.tags.count("img") == 1, "only the logo"
    assert all(where.startswith("/") for where in page.loads)
    assert {"\u202e", "\x1b"}.isdisjoint(response.text)
    assert "\\u202e\\x1b[31m" in page.text
    assert "x" * 60_000 in page.text


def test_console_rejects_invalid_vote_oversized_form_and_unknown_proposal(visitor: Visitor) -> None:
    form = {"key": visitor.key(PAGE), "vote": "approve"}
    assert visitor.request(PAGE, {**form, "vote": "maybe"}).status == 400
    assert visitor.request(PAGE, {**form, "reason": "x" * MAX_BODY_BYTES}).status == 400
    assert visitor.request("/proposals/prop-9999", form).status == visitor.request("/proposals/x").status == 404


def test_console_disables_buttons_when_voting_is_not_allowed(cluster: FakeCluster) -> None:
    with served_console(ClientConfig.from_directory(cluster.directory), "node-3") as served:
        visitor = served.visitor()
        denied = grpc.StatusCode.PERMISSION_DENIED
        cluster.fail_next(
            "CastVote", denied, reason="VOTE_NOT_ALLOWED", message="carol is not authorized to cast the vote of node-3."
        )
        assert visitor.request(PAGE, {"key": visitor.key(PAGE), "vote": "reject"}).status == 303
        page = visitor.request(PAGE).text
        assert "carol is not authorized to cast the vote of node-3." in page
        assert page.count("disabled") == 3


def test_resubmitting_console_form_casts_only_one_vote(visitor: Visitor, cluster: FakeCluster) -> None:
    vote = {"key": visitor.key(PAGE), "vote": "approve", "reason": f" {EVIL} "}
    assert visitor.request(PAGE, vote).headers["location"] == urlsplit(visitor.url).path + PAGE
    assert [cast.voter_id for cast in cluster.state.proposals["prop-0001"].votes] == ["node-2"]
    page = Page(visitor.request(PAGE).text)
    assert "audit entry 1" in page.text
    assert page.tags.count("img") == 1, "only the logo"
    assert visitor.request(PAGE, vote).status == 303, "a resent form is accepted"
    assert visitor.request(PAGE, {**vote, "vote": "reject"}).status == 409
    assert len(cluster.state.proposals["prop-0001"].votes) == 1


def test_static_file_request_keeps_authenticated_connection_open(
    visitor: Visitor, monkeypatch: pytest.MonkeyPatch
) -> None:
    parts = urlsplit(visitor.url)
    with closing(HTTPConnection(parts.netloc)) as own, closing(HTTPConnection(parts.netloc)) as other:

        def fetch(connection: HTTPConnection, cookie: str) -> bytes:
            with suppress(OSError, HTTPException):
                connection.request("GET", f"{parts.path}/static/console.css", headers={"Cookie": cookie})
                return connection.getresponse().read()
            return b""

        assert fetch(own, visitor.cookie) == fetch(other, "") != b""
        monkeypatch.setattr("replication._util.listener.REQUEST_SECONDS", 0)
        until(lambda: not fetch(other, ""))
        assert fetch(own, visitor.cookie)


def test_console_with_its_own_node_down_reports_it_and_reads_from_the_others(cluster: FakeCluster) -> None:
    with served_console(ClientConfig.from_directory(cluster.directory), "node-4") as served:
        visitor = served.visitor()
        assert visitor.request(PAGE).status == 200
        cluster.stop("node-4")
        until(lambda: "Reachable only by peers" in visitor.request("/cluster").text)
        response = visitor.request(PAGE)
        assert (response.status, "Unverified" in response.text) == (200, False)


def test_console_command_prints_a_link_at_each_enter_and_keeps_the_sessions(cluster: FakeCluster) -> None:
    where = ["--dir", str(cluster.directory), "--node", "node-1"]
    command = [sys.executable, "-m", "replication.cli", "console", *where, "--json"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:

        def sign_in() -> Visitor:
            link = json.loads("".join(iter(process.stdout.readline, "}\n")) + "}")["link"]
            url, _, secret = link.partition("/enter?link=")
            (visitor := Visitor(url)).sign_in(secret)
            return visitor

        first = sign_in()
        print(file=process.stdin, flush=True)
        statuses = [visitor.request("/").status for visitor in (sign_in(), first)]
        process.terminate()
    assert (statuses, process.returncode) == ([200, 200], ExitCode.OK)


@pytest.mark.parametrize(
    ("options", "fragment"),
    [
        ("--origin https://a --listen unix:s --port 8443", "--port has no effect"),
        ("--node node-1 --listen 0.0.0.0:8443", "requires both"),
        ("--node node-1 --port 8443 --forwarded", "only on the loopback interface"),
        ("--forwarded", "requires --port"),
        ("--origin http://a --listen unix:s", "must be https"),
        ("--origin https://a --listen a:1", "requires --tls-cert"),
        ("--origin https://a --listen unix:s --node-dir {}/node-1", "cannot be used together"),
        ("--origin https://a --listen unix:s --node node-1", "viewer certificate only"),
        ("--origin https://a --listen unix:s --role admin", "viewer certificate only"),
        ("--origin https://a --listen a:1 --tls-cert c --proxy-header X-User", "could forge the header"),
        (
            "--origin https://a --listen unix:s --tls-cert {0}/node-1/tls/node.crt --tls-key {0}/node-1/tls/node.key "
            "--proxy-cert {0}/ca/ca.crt",
            "contains a CA certificate",
        ),
    ],
)
def test_console_command_rejects_unsafe_options(
    cluster: FakeCluster, capsys: pytest.CaptureFixture[str], options: str, fragment: str
) -> None:
    assert main(["console", "--dir", str(cluster.directory), *options.format(cluster.directory).split()]) != ExitCode.OK
    assert fragment in capsys.readouterr().err


def test_console_trusts_proxy_header_only_from_trusted_proxy(cluster: FakeCluster, tmp_path: Path) -> None:
    tls = cluster.directory / "node-1" / "tls"
    clients = cluster.directory / "clients"
    handle = ClientConfig.from_directory(cluster.directory, "viewer")
    directory = ConsoleDirectory(tmp_path)
    port = pick_free_ports(1)[0]
    direct = ConsoleAddress(f"127.0.0.1:{port}", "https://votes.example", tls / "node.crt", tls / "node.key")

    def read(client: str, user: str = "dora@example.com") -> str:
        context = ssl._create_unverified_context()
        with closing(HTTPSConnection(direct.listen, context=context)) as connection, suppress(OSError):
            if client == "socket":
                connection.sock = socket.socket(socket.AF_UNIX)
                connection.sock.connect(str(tmp_path / "s"))
            elif client:
                context.load_cert_chain(clients / f"{client}.crt", clients / f"{client}.key")
            connection.request("GET", PAGE, headers={"Host": "votes.example", "X-User": user})
            return connection.getresponse().read().decode()
        return "no connection"

    with serving(handle, directory, direct):
        assert "<h1>Sign in" in read("viewer")
    with serving(handle, directory, replace(direct, proxy_header="X-User", proxy_certificate=clients / "viewer.crt")):
        assert "terminate agent-7" in read("viewer")
        assert read("") == read("admin") == "no connection", "another certificate from the same CA is rejected"
    with serving(handle, directory, ConsoleAddress(f"unix:{tmp_path}/s", direct.url, proxy_header="X-User")):
        assert "Voting requires an enrolled device" in read("socket")
        assert "<h1>Sign in" in read("socket", "")
        assert (tmp_path / "s").stat().st_mode & 0o777 == 0o660
    (deep := tmp_path / ("d" * 120)).mkdir()
    with serving(handle, directory, ConsoleAddress(f"unix:{deep}/s", direct.url)):
        assert is_listening(f"unix:{deep}/s"), "the path is longer than a socket address"
    with pytest.raises(OperatorError, match="work only at that URL"):
        directory.pin_origin("https://other.example")


def test_approver_invite_shows_qr_code_until_link_expires(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("replication.ui.console.sessions.LINK_SECONDS", 0)
    ConsoleDirectory(tmp_path / "console").pin_origin("https://votes.example")
    assert main(["admin", "approvers", "invite", "anna", "--dir", str(tmp_path)]) == ExitCode.USAGE
    *lines, link = capsys.readouterr().out.replace("\n\n", "\n").splitlines()
    dark = [[int(sign not in light) for sign in line[4:-4]] for line in lines for light in ("█▀", "█▄")]
    assert dark[4:-5] == [list(row) for row in segno.make_qr(link).matrix]


def test_console_command_fails_if_port_is_in_use(cluster: FakeCluster, capsys: pytest.CaptureFixture[str]) -> None:
    with socket.create_server(("0.0.0.0", 0)) as taken:
        port = str(taken.getsockname()[1])
        code = main(["console", "--dir", str(cluster.directory), "--node", "node-1", "--port", port])
    assert code == ExitCode.UNAVAILABLE
    assert "[CANNOT_LISTEN]" in capsys.readouterr().err


def test_inbox_paginates_open_proposals_by_urgency(tmp_path: Path) -> None:
    with FakeCluster(tmp_path / "cluster", nodes=1) as cluster:
        with Client.from_directory(cluster.directory) as client:
            for number in range(120):
                client.propose("escalate", window_ms=0, expiry_ms=1_000_000 - number)
            client.vote("prop-0120", "approve")
        with served_console(ClientConfig.from_directory(cluster.directory), "node-1") as served:
            visitor = served.visitor()
            path = "/"
            seen = list[str]()
            until(lambda: "prop-0119" in visitor.request("/").text)
            for left in (70, 20, 0):
                text = visitor.request(path).text
                assert text.startswith("<!doctype html>")
                assert re.findall(r"<title>\((\d+)\) ", text) == ["119"]
                assert (f">{left} more<" in text) is bool(left)
                seen += re.findall(r'id="(prop-\d+)"', text)
                path = next(iter(re.findall(r'(/\?from=\d+)" id="more"', text)), "")
    assert seen == [f"prop-{number:04d}" for number in (*range(119, 0, -1), 120)]


def test_console_page_without_its_own_check_still_requires_a_session(
    cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    careless = Route("/careless", lambda _: PlainTextResponse("agent-7"))
    monkeypatch.setattr("replication.ui.console.app.page_routes", lambda _: [careless])
    with served_console(ClientConfig.from_directory(cluster.directory), "node-1") as served:
        assert Visitor(served.url).request("/careless").status == 403
        assert served.visitor().request("/careless").text == "agent-7"


def test_user_who_requests_many_pages_delays_no_other_user(
    cluster: FakeCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    finished = asyncio.Event()

    async def page(request: StarletteRequest) -> PlainTextResponse:
        if request.url.query == "finish":
            finished.set()
        await finished.wait()
        return PlainTextResponse("")

    monkeypatch.setattr("replication.ui.console.app.page_routes", lambda _: [Route("/slow", page)])
    admitted = MAX_PAGES_PER_USER + MAX_WAITING_PAGES
    with served_console(ClientConfig.from_directory(cluster.directory)) as served, ThreadPoolExecutor(16) as threads:
        greedy = served.visitor()
        requests = [threads.submit(greedy.request, "/slow") for _ in range(admitted + 1)]
        assert next(as_completed(requests)).result().status == 429
        assert served.visitor().request("/slow?finish").status == 200
        assert [request.result().status for request in requests].count(200) == admitted


def test_console_without_a_voter_rejects_a_vote(cluster: FakeCluster) -> None:
    with served_console(ClientConfig.from_directory(cluster.directory)) as served:
        visitor = served.visitor()
        assert "This console has no vote" in visitor.request(PAGE).text
        form = {"key": csrf_token(visitor.cookie.partition("=")[2]), "vote": "approve"}
        response = visitor.request(PAGE, form)
    assert (response.status, "does not allow you to vote" in response.text) == (403, True)
