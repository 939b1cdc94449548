"""The console over HTTP, with nodes that answer what they are told to: who gets in, and what gets out."""

from __future__ import annotations

import json
import re
import socket
import ssl
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, suppress
from dataclasses import replace
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from http.cookiejar import CookieJar
from pathlib import Path
from urllib.parse import urlencode, urljoin, urlsplit
from urllib.request import HTTPCookieProcessor, Request, build_opener

import grpc
import pytest
import segno
from tests.integration.cli.fake_cluster import FakeCluster
from tests.support.html_page import Page
from tests.support.real_cluster import until
from tests.support.served_console import Served, Visitor, served_console, serving

from replication._util import listener
from replication.admin.addresses import pick_free_ports
from replication.cli.main import ExitCode, main
from replication.client import Client, open_directory
from replication.errors import OperatorError
from replication.ui.console.approver_app import ConsoleDirectory
from replication.ui.console.middleware import MAX_BODY_BYTES
from replication.ui.console.server import Address

EVIL = '<script>alert(1)</script><img src="//evil.example/x">\u202e\x1b[31m"'
PAGE = "/proposals/prop-0001"


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[FakeCluster]:
    with FakeCluster(tmp_path_factory.mktemp("console") / "cluster") as cluster:
        with Client(open_directory(cluster.directory)) as client:
            client.propose("terminate", "agent-7", {EVIL: EVIL, "all": ["x" * 60_000, {"b": EVIL}]})
        yield cluster


@pytest.fixture(scope="module")
def served(cluster: FakeCluster) -> Iterator[Served]:
    with served_console(open_directory(cluster.directory).only("node-2")) as served:
        yield served


@pytest.fixture
def visitor(served: Served) -> Visitor:
    return served.visitor()


def test_a_link_signs_in_once_and_only_by_its_button(served: Served) -> None:
    visitor = Visitor(served.url)
    secret = served.entrance.invite("somebody")
    assert visitor.ask("/").status == visitor.ask(PAGE).status == visitor.ask("/live").status == 403
    assert visitor.ask(f"/enter?link={secret}").status == 200  # as a chat program does that shows where links lead
    answer = visitor.sign_in(secret)
    assert answer.status == 303
    assert {"HttpOnly", "SameSite=strict"} <= set(answer.headers["set-cookie"].split("; "))
    assert visitor.ask("/").status == 200
    assert Visitor(served.url).sign_in(secret).status == 403


def test_only_its_own_pages_reach_it(visitor: Visitor) -> None:
    form = {"key": visitor.key(PAGE), "vote": "reject"}
    refused = [
        visitor.ask("/", host="evil.example"),  # a domain that was made to lead here
        visitor.ask("/", host="127.0.0.1:1"),
        visitor.ask(PAGE, form, origin="http://evil.example"),
        visitor.ask(PAGE, form, origin="null"),
        visitor.ask(PAGE, form, origin=""),
        visitor.ask(PAGE, {**form, "key": "0" * 64}),
        visitor.ask(PAGE, {"vote": "reject"}),
    ]
    assert [answer.status for answer in refused] == [403] * len(refused)
    assert "agent-7" not in "".join(answer.text for answer in refused)


def test_whatever_else_is_served_on_this_host_gets_no_cookie(served: Served) -> None:
    """An agent serves what it has built, at all addresses; whoever opens it may be signed in here."""
    jar = CookieJar()
    url = urlsplit(served.url)
    signing_in = Request(f"{served.url}/enter", urlencode({"link": served.secret}).encode())
    signing_in.add_header("Origin", f"{url.scheme}://{url.netloc}")
    with build_opener(HTTPCookieProcessor(jar)).open(signing_in) as answer:
        assert answer.status == 200
    assert len(jar) == 1
    for other in ("http://127.0.0.1:3000/", "http://localhost:3000/", f"http://{url.hostname}:3000/"):
        jar.add_cookie_header(request := Request(other))
        assert not request.has_header("Cookie"), other
    assert url.hostname not in ("127.0.0.1", "localhost")
    for path in ("", "/", "/enter", "/static/console.js"):
        refused = Visitor(f"{url.scheme}://{url.netloc}").ask(path)
        assert (refused.status, url.path in refused.text) == (403, False), "nobody is told where it is"


def test_strangers_hold_no_room_and_approvers_do(visitor: Visitor, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(listener, "REQUEST_SECONDS", 0.1)
    url = urlsplit(visitor.url)
    approver = HTTPConnection(url.netloc, timeout=60)
    stranger = HTTPConnection(url.netloc, timeout=60)

    def ask(connection: HTTPConnection, cookie: str) -> int:
        connection.request("GET", f"{url.path}/", headers={"Cookie": cookie})
        with connection.getresponse() as answer:
            assert answer.read()
            return answer.status

    assert (ask(approver, visitor.cookie), ask(stranger, "acp=x")) == (200, 403)
    assert stranger.sock.recv(1) == b"", "closed"
    assert ask(approver, visitor.cookie) == 200, "on the same connection"
    approver.close()
    stranger.close()


def test_every_answer_tells_the_browser_to_run_and_keep_nothing(visitor: Visitor) -> None:
    for path in ("/", PAGE, "/static/console.js", "/none", "/proposals/x", "/enter"):
        headers = visitor.ask(path).headers
        policy = headers["content-security-policy"]
        assert "default-src 'none'" in policy
        assert "frame-ancestors 'none'" in policy
        assert "unsafe" not in policy
        assert headers["cache-control"] == "no-store"


def test_evidence_is_whole_and_does_nothing(visitor: Visitor) -> None:
    answer = visitor.ask(PAGE)
    page = Page(answer.text)
    assert page.tags.count("script") == 1
    assert "img" not in page.tags
    assert all(where.startswith("/") for where in page.loads)
    assert {"\u202e", "\x1b"}.isdisjoint(answer.text)
    assert "\\u202e\\x1b[31m" in page.text
    assert "x" * 60_000 in page.text


def test_nonsense_is_refused(visitor: Visitor) -> None:
    form = {"key": visitor.key(PAGE), "vote": "approve"}
    assert visitor.ask(PAGE, {**form, "vote": "maybe"}).status == 400
    assert visitor.ask(PAGE, {**form, "reason": "x" * MAX_BODY_BYTES}).status == 400
    assert visitor.ask("/proposals/prop-9999", form).status == visitor.ask("/proposals/x").status == 404


def test_who_may_not_vote_reads_why(cluster: FakeCluster) -> None:
    with served_console(open_directory(cluster.directory).only("node-3")) as served:
        visitor = served.visitor()
        denied = grpc.StatusCode.PERMISSION_DENIED
        cluster.fail_next("CastVote", denied, reason="MAY_NOT_VOTE", message="carol may not have node-3 vote.")
        assert visitor.ask(PAGE, {"key": visitor.key(PAGE), "vote": "reject"}).status == 303
        page = visitor.ask(PAGE).text
        assert "carol may not have node-3 vote." in page
        assert page.count("disabled") == 3


def test_a_vote_is_cast_by_the_voter_and_shown(visitor: Visitor, cluster: FakeCluster) -> None:
    vote = {"key": visitor.key(PAGE), "vote": "approve", "reason": f" {EVIL} "}
    assert visitor.ask(PAGE, vote).headers["location"] == urlsplit(visitor.url).path + PAGE
    assert [said.voter_id for said in cluster.state.proposals["prop-0001"].votes] == ["node-2"]
    page = Page(visitor.ask(PAGE).text)
    assert "entry 1 of the record" in page.text
    assert "img" not in page.tags
    assert visitor.ask(PAGE, vote).status == 303, "a browser sends it again when it has lost the answer"
    assert visitor.ask(PAGE, {**vote, "vote": "reject"}).status == 409
    assert len(cluster.state.proposals["prop-0001"].votes) == 1


def test_a_readers_connection_is_not_cut_like_a_strangers(visitor: Visitor, monkeypatch: pytest.MonkeyPatch) -> None:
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


def test_a_node_that_is_down(cluster: FakeCluster) -> None:
    with served_console(open_directory(cluster.directory).only("node-4")) as served:
        visitor = served.visitor()
        assert visitor.ask(PAGE).status == 200
        cluster.stop("node-4")
        until(lambda: "node-4 does not answer" in visitor.ask("/").text)
        answer = visitor.ask(PAGE)
        assert (answer.status, "cannot be reached" in answer.text) == (503, True)


def test_a_program_that_starts_the_console_reads_the_link(cluster: FakeCluster) -> None:
    where = ["--dir", str(cluster.directory), "--node", "node-1"]
    command = [sys.executable, "-m", "replication.cli", "console", *where, "--json"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        link = json.loads("".join(iter(process.stdout.readline, "}\n")) + "}")["link"]
        assert Visitor(link.partition("/enter")[0]).ask("/enter?" + link.partition("?")[2]).status == 200
        process.terminate()
    assert process.returncode == ExitCode.OK


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ("", "--node"),
        ("--node node-1 --listen 0.0.0.0:8443", "needs both"),
        ("--origin http://a --listen unix:s", "must be https"),
        ("--origin https://a --listen a:1", "Give --tls-cert"),
        ("--origin https://a --listen unix:s --node-dir {}/node-1", "no other power"),
        ("--origin https://a --listen unix:s --role admin", "no other power"),
        ("--origin https://a --listen a:1 --tls-cert c --proxy-header X-User", "Anybody could send"),
        (
            "--origin https://a --listen unix:s --tls-cert {0}/node-1/tls/node.crt --tls-key {0}/node-1/tls/node.key "
            "--proxy-cert {0}/ca/ca.crt",
            "an authority's certificate",
        ),
    ],
)
def test_no_console_starts_unsafely(
    cluster: FakeCluster, capsys: pytest.CaptureFixture[str], options: str, said: str
) -> None:
    assert main(["console", "--dir", str(cluster.directory), *options.format(cluster.directory).split()]) != ExitCode.OK
    assert said in capsys.readouterr().err


def test_a_proxy_is_believed_only_on_its_socket_or_with_its_certificate(cluster: FakeCluster, tmp_path: Path) -> None:
    tls = cluster.directory / "node-1" / "tls"
    clients = cluster.directory / "clients"
    handle = open_directory(cluster.directory, "viewer")
    directory = ConsoleDirectory(tmp_path)
    port = pick_free_ports(1)[0]
    direct = Address(f"127.0.0.1:{port}", "https://votes.example", tls / "node.crt", tls / "node.key")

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
        assert read("") == read("admin") == "no connection", "although the same authority has issued that one"
    with serving(handle, directory, Address(f"unix:{tmp_path}/s", direct.url, proxy_header="X-User")):
        assert "Deciding takes an enrolled device" in read("socket")
        assert "<h1>Sign in" in read("socket", "")
        assert (tmp_path / "s").stat().st_mode & 0o777 == 0o660
    with pytest.raises(OperatorError, match="work only there"):
        directory.settle("https://other.example")


def test_an_invitation_is_a_qr_code_and_ends(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("replication.ui.console.sessions.LINK_SECONDS", 0)
    ConsoleDirectory(tmp_path / "console").settle("https://votes.example")
    assert main(["approvers", "invite", "anna", "--dir", str(tmp_path)]) == ExitCode.USAGE
    *lines, link = capsys.readouterr().out.replace("\n\n", "\n").splitlines()
    dark = [[int(sign not in light) for sign in line[4:-4]] for line in lines for light in ("█▀", "█▄")]
    assert dark[4:-5] == [list(row) for row in segno.make_qr(link).matrix]


def test_a_port_that_is_taken(cluster: FakeCluster, capsys: pytest.CaptureFixture[str]) -> None:
    with socket.create_server(("0.0.0.0", 0)) as taken:
        port = str(taken.getsockname()[1])
        code = main(["console", "--dir", str(cluster.directory), "--node", "node-1", "--port", port])
    assert code == ExitCode.OPERATOR
    assert "Another address is set with --port" in capsys.readouterr().err


def test_a_page_has_the_most_urgent_and_leads_to_the_rest(tmp_path: Path) -> None:
    with FakeCluster(tmp_path / "cluster", nodes=1) as cluster:
        with Client(open_directory(cluster.directory)) as client:
            for number in range(120):
                client.propose("restrict", window_ms=0, expiry_ms=1_000_000 - number)
            client.vote("prop-0120", "approve")
        with served_console(open_directory(cluster.directory)) as served:
            visitor = served.visitor()
            path = "/"
            seen = list[str]()
            until(lambda: "prop-0119" in visitor.ask("/").text)
            for left in (70, 20, 0):
                text = visitor.ask(path).text
                assert text.startswith("<!doctype html>")
                assert "<title>(119) " in text
                assert (f"{left} more" in text) is bool(left)
                seen += re.findall(r'id="(prop-\d+)"', text)
                path = urljoin(path, next(iter(re.findall(r'href="([^"]+)" id="more"', text)), ""))
    assert seen == [f"prop-{number:04d}" for number in (*range(119, 0, -1), 120)]


def test_the_looks_are_in_the_package() -> None:
    package = Path(__file__).parents[3] / "src" / "replication" / "ui" / "console"
    assert len(list(package.glob("templates/*.html"))) == 10
