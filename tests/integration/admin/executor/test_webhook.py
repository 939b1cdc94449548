"""Tests for the handler that calls a webhook: statuses, pauses, credentials and the checks at the start."""

from __future__ import annotations

import asyncio
import base64
import html
import json
import logging
import os
import socket
import threading
import time
from collections.abc import Callable
from email.utils import formatdate
from pathlib import Path
from urllib.parse import quote, quote_plus

import pytest
from tests.support.admin.handlers import ACTION, Received, Receiver, deliver, response, serving

from replication._util.errors import KeyFileError
from replication._util.files import write_private
from replication._util.limits import MAX_TEXT
from replication._util.logs import set_log_level
from replication.admin.executor.actions import ActionResult
from replication.admin.executor.masking import mask_secrets
from replication.admin.executor.webhook import send_webhook
from replication.api.messages.voting import ExecutionOutcome
from replication.errors import UsageError

SUCCEEDED, FAILED, PARTIAL = ExecutionOutcome.SUCCEEDED, ExecutionOutcome.FAILED, ExecutionOutcome.PARTIAL

DATE = "Date: Sun, 06 Nov 1994 08:49:37 GMT"


@pytest.fixture(autouse=True)
def _no_proxy(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)


def result_of(answer: bytes) -> ActionResult:
    with serving(Receiver(lambda _: answer)) as receiver:
        result = deliver(receiver.url)
    assert len(receiver.requests) == 1
    return result


def basic(credentials: bytes) -> str:
    return f"Basic {base64.b64encode(credentials).decode()}"


@pytest.mark.parametrize(
    ("status", "result"),
    [
        (200, ActionResult(SUCCEEDED, "noted")),
        (202, ActionResult(SUCCEEDED, "HTTP 202, accepted but not confirmed as done: noted")),
        (208, ActionResult(SUCCEEDED, "HTTP 208, accepted but not confirmed as done: noted")),
        (207, ActionResult(PARTIAL, "HTTP 207: noted")),
        (302, ActionResult(FAILED, "HTTP 302: noted")),
        (500, ActionResult(FAILED, "HTTP 500: noted")),
    ],
)
def test_webhook_status_code_determines_outcome(status: int, result: ActionResult) -> None:
    assert result_of(response(status, "noted", "Location: /other")) == result


@pytest.mark.parametrize(
    ("value", "seconds"),
    [
        ("43", 43),
        ("1.5", 1.5),
        ("3\r\nRetry-After: 7", 7),
        ("9" * 5000, 86_400),
        ("Sun, 06 Nov 1994 08:50:19 GMT", 42),
        ("Sunday, 06-Nov-94 08:50:19 GMT", 42),
        ("Sun Nov  6 08:50:19 1994", 42),
        ("Sun, 06 Nov 1994 08:00:00 GMT", 0),
        ("Sun, 06 Nov 99999999999 08:00:00 GMT", 0),
        *((garbage, 0) for garbage in ("-5", "nan", "inf", "soon", "", "²")),
    ],
    ids=lambda value: str(value)[:30],
)
def test_webhook_passes_on_retry_after(value: str, seconds: float) -> None:
    answer = response(429, "busy", DATE, f"Retry-After: {value}")
    assert result_of(answer) == ActionResult(FAILED, "HTTP 429: busy", seconds)


def test_webhook_retry_after_without_date_counts_from_the_local_clock() -> None:
    answer = response(503, "", f"Retry-After: {formatdate(time.time() + 3000, usegmt=True)}")
    assert 2000 < result_of(answer).retry_seconds <= 3000


@pytest.mark.parametrize("stalls", [False, pytest.param(True, marks=pytest.mark.slow)])
def test_webhook_status_counts_although_the_body_is_incomplete(stalls: bool) -> None:
    with serving(Receiver(lambda _: response(200, "stopped", "Content-Length: 99"), stalls=stalls)) as receiver:
        result = deliver(receiver.url, seconds=2 if stalls else 60)
    assert result.outcome is SUCCEEDED
    assert result.detail.startswith("HTTP 200, incomplete response")
    assert result.detail.endswith(": stopped")


def test_webhook_long_body_fits_a_receipt() -> None:
    assert result_of(response(500, "why" + "x" * 100_000)).detail == "HTTP 500: why".ljust(MAX_TEXT - 1, "x") + "…"


def test_webhook_without_status_reports_failure() -> None:
    with serving(Receiver(lambda _: b"", stalls=True)) as receiver:
        result = deliver(receiver.url, seconds=0.05)
    assert result == ActionResult(FAILED, "the request to 127.0.0.1 failed: timed out after 0.05 s")
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        result = deliver(f"http://127.0.0.1:{closed.getsockname()[1]}/")
    assert result.outcome is FAILED
    assert "the request to 127.0.0.1 failed" in result.detail


@pytest.mark.slow
def test_webhook_sends_256_requests_at_once() -> None:
    together = threading.Barrier(256)

    async def all_at_once(url: str) -> list[ActionResult]:
        handler = send_webhook(url)
        return await asyncio.gather(*(handler(ACTION, 60) for _ in range(together.parties)))

    with serving(Receiver(lambda _: response(200, str(together.wait(50) >= 0)))) as receiver:
        assert set(asyncio.run(all_at_once(receiver.url))) == {ActionResult(SUCCEEDED, "True")}


@pytest.mark.parametrize(
    ("written", "sent"),
    [("ops:p%40ss%2F%FF+", b"ops:p@ss/\xff+"), ("ops:p@ss:wörd", "ops:p@ss:wörd".encode()), ("token", b"token:")],
)
def test_webhook_sends_the_urls_credentials(written: str, sent: bytes) -> None:
    with serving(Receiver(lambda _: response(200))) as receiver:
        deliver(f"http://{written}@{receiver.address}/hook?a=b")
    [request] = receiver.requests
    assert (request.headers["Authorization"], request.headers["Host"]) == (basic(sent), receiver.address)
    assert request.path == "/hook?a=b"


def echo(request: Received) -> str:
    credentials = [base64.b64decode(value[6:]).decode() for value in request.headers.values() if "Basic " in value]
    return f"refused {request.path} {request.headers.items()} {credentials}"


@pytest.mark.parametrize(
    "answer",
    [
        lambda request: response(401, echo(request), f"X-Echo: {echo(request)}"),
        lambda request: response(200, json.dumps(echo(request)).replace("/", "\\/")),
        lambda request: response(400, html.escape(quote_plus(echo(request)))),
        lambda request: f"{echo(request)}\r\n\r\n".encode(),
    ],
)
def test_webhook_secrets_reach_neither_receipt_nor_log(
    answer: Callable[[Received], bytes],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    """The receiver is also its own proxy, so that it can quote the proxy's credentials."""
    write_private(tmp_path / "headers", b"X-Token: Key ZZ/head+er")
    with serving(Receiver(answer)) as receiver, caplog.at_level(logging.DEBUG):
        set_log_level("debug")
        monkeypatch.setenv("http_proxy", f"ZZvia:ZZ%26proxy@{receiver.address}")
        url = f"http://ZZuser:ZZ%20pass@{receiver.address}/hook/ZZ4path?token=ZZ%2Fquery&ZZbare"
        detail = deliver(url, tmp_path / "headers").detail
    headers = receiver.requests[0].headers
    assert headers["Proxy-Authorization"] == basic(b"ZZvia:ZZ&proxy")
    assert "refused" in detail
    for secret in ("ZZ", headers["Authorization"][6:14], headers["Proxy-Authorization"][6:14]):
        assert secret not in detail + caplog.text


@pytest.mark.parametrize(
    ("text", "masked"),
    [
        ("50%25 &amp; stopped", "50%25 &amp; stopped"),
        ("ops may not", "*** may not"),
        ("stops as ops", "stops as ***"),
        ("bad token sé/cret-012...", "bad token ***..."),
        (json.dumps(quote("sé/cret-0123456789")), '"***"'),
        (json.dumps("sé/cret-0123456789"), '"***"'),
        ("\0".join("cret-0123456789"), "***"),
    ],
)
def test_mask_secrets_hides_escaped_and_shortened_quotes_only(text: str, masked: str) -> None:
    assert mask_secrets(text, ["ops", "", "sé/cret-0123456789"]) == masked


def test_webhook_obeys_no_proxy_for_url_with_credentials(monkeypatch: pytest.MonkeyPatch) -> None:
    with serving(Receiver(lambda _: response(200))) as receiver:
        monkeypatch.setenv("http_proxy", receiver.address)
        monkeypatch.setenv("no_proxy", "127.0.0.1")
        deliver(f"http://ops:secret@{receiver.address}/hook")
    assert receiver.requests[0].path == "/hook"


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_webhook_reads_header_file_for_each_request(tmp_path: Path, encoding: str) -> None:
    file = tmp_path / "headers"
    write_private(file, "# For ops\r\n\r\n Authorization:Bearer first-token \r\nX-Team :\ta: b".encode(encoding))
    with serving(Receiver(lambda _: response(200, "had first-token"))) as receiver:
        handler = send_webhook(receiver.url, file)
        results = []
        for content in (file.read_bytes(), b"", b"Authorization: Bearer rotated\n"):
            write_private(file, content)
            results.append(asyncio.run(handler(ACTION, 60)))
    first, second = (request.headers for request in receiver.requests)
    assert (first["Authorization"], first["X-Team"]) == ("Bearer first-token", "a: b")
    assert (second["Authorization"], second["X-Team"]) == ("Bearer rotated", None)
    assert [result.outcome for result in results] == [SUCCEEDED, FAILED, SUCCEEDED]
    assert results[2].detail == "had***"


@pytest.mark.parametrize(
    "content",
    [
        "# ZZ",
        "ZZ",
        "Bearer ZZ:ZZ",
        '"X-Token: ZZ"',
        'X-Token: "ZZ"',
        "X-Token: ZZ # for ops",
        "X-Token: ZZ\n  ZZ",
        "X-Token: ZZ\nx-token: ZZ",
        "X-Token: ZZ\u200b",
        "X-Token: Bearer ",
        "idempotency-key: ZZ",
        "Content-Type: ZZ",
        "Content-Length: ZZ",
        "Authorization: Bearer ZZ",
    ],
)
def test_send_webhook_refuses_bad_header_file_without_quoting_it(tmp_path: Path, content: str) -> None:
    write_private(tmp_path / "headers", content.encode())
    with pytest.raises(UsageError) as error:
        send_webhook("http://ops:secret@127.0.0.1/", tmp_path / "headers")
    assert "ZZ" not in str(error.value).replace(str(tmp_path), "")


def test_send_webhook_refuses_public_header_file_and_header_in_place_of_path(tmp_path: Path) -> None:
    write_private(tmp_path / "headers", b"X-Token: ZZ")
    (tmp_path / "headers").chmod(0o644)
    with pytest.raises(KeyFileError):
        send_webhook("http://127.0.0.1/", tmp_path / "headers")
    with pytest.raises(UsageError) as error:
        send_webhook("http://127.0.0.1/", Path("X-Token: ZZ"))
    assert "ZZ" not in str(error.value)


@pytest.mark.parametrize(
    "url",
    [
        *("ftp://ops:ZZ@x/", "file:///ZZ", "ops:ZZ@x", "http://", "http://[::1/ZZ", "http://a b/ZZ", "http://a..b/ZZ"),
        *("http://x:0/ZZ", "http://x:65536/ZZ", "http://x:-1/ZZ", "http://ops:ZZ/y@x/", "http://ops:12#ZZ@x/"),
    ],
)
def test_send_webhook_refuses_bad_url_without_quoting_it(url: str) -> None:
    with pytest.raises(UsageError) as error:
        send_webhook(url)
    assert "ZZ" not in str(error.value)
    assert error.value.__context__ is None


@pytest.mark.parametrize("url", ["http://[::1]:8080", "http://my_host./a@b", "http://bücher.example/", " http://x/ "])
def test_send_webhook_accepts_unusual_url(url: str) -> None:
    assert callable(send_webhook(url))


@pytest.mark.parametrize(
    ("name", "value"),
    [("https_proxy", "socks5://ops:ZZ@x"), ("https_proxy", "ops:ZZ@x:port"), ("SSL_CERT_FILE", "/nowhere/ca.pem")],
)
def test_send_webhook_refuses_unusable_variable(monkeypatch: pytest.MonkeyPatch, name: str, value: str) -> None:
    monkeypatch.setenv(name, value)
    with pytest.raises(UsageError, match=name) as error:
        send_webhook("https://127.0.0.1/")
    assert "ZZ" not in str(error.value)


def test_webhook_response_is_masked_before_its_end_is_cut() -> None:
    detail = result_of(response(500, f"{'x' * 995} ghp_{'hunter2':036}")).detail
    assert detail.endswith("x [masked:github-to…")
