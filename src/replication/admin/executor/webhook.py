"""The action handler that calls a webhook.

A webhook receives the `ActionRequest` as JSON in a POST request with an `Idempotency-Key` header. A 2xx status means
succeeded, except that 206 and 207 mean partial, and any other status means failed. The start of the response body
becomes the detail of the receipt, without the credentials that it quotes. No message contains the URL.
"""

from __future__ import annotations

import asyncio
import base64
import os
import re
import ssl
import time
import urllib.request
from collections import deque
from collections.abc import Iterator
from contextlib import suppress
from email.utils import mktime_tz, parsedate_tz
from pathlib import Path
from typing import TYPE_CHECKING, Final
from urllib.parse import unquote_to_bytes, urlsplit

import msgspec

from replication._util.errors import KeyFileError
from replication._util.http_client import REQUEST_HEADERS, fetch_head, read_body, tls_context
from replication._util.limits import MAX_TEXT, truncate_text
from replication._util.listener import connection_limit
from replication.admin.executor.actions import ActionHandler, ActionRequest, ActionResult
from replication.admin.executor.header_file import read_headers
from replication.admin.executor.masking import mask_secrets
from replication.api.messages.voting import ExecutionOutcome
from replication.errors import UsageError
from replication.protocol.schema.masks import mask_text

if TYPE_CHECKING:
    import httpx2  # The functions import it when needed, because an executor with a command does not use it.

MAX_OUTPUT_BYTES: Final = 64 * 1024
"""The maximum number of bytes that are read of a response."""

_DONE: Final = frozenset({200, 201, 204})
_PARTIAL: Final = frozenset({206, 207})

_MAX_REQUESTS: Final = 512
"""The number of concurrent requests for which the limit of open files has to suffice."""

_MAX_RETRY_SECONDS: Final = 86_400.0
"""A bound that keeps an absurd `Retry-After` finite. The executor has its own, lower bound."""

_REMEMBERED_HEADER_FILES: Final = 4
"""The number of versions of the header file that stay masked. A receiver can quote an earlier request."""

_PATH_TOKEN: Final = re.compile(r"[^/]{16,}|(?=[^/]*[0-9])[^/]{6,}")
"""A segment of a path that may be a token. Masking every segment would remove ordinary words from receipts."""


def send_webhook(url: str, header_file: Path | None = None) -> ActionHandler:
    """Return an action handler that sends each request to a webhook with HTTP POST.

    Redirects are not followed, so a decision reaches only the address that the operator configured. The variables
    `http_proxy`, `https_proxy` and `no_proxy` apply.

    Args:
        url: The http or https URL of the webhook. A user name and password in it are sent as Basic authentication.
        header_file: A file with further headers, which is read again for each request.

    Raises:
        UsageError: The URL, the proxy, `SSL_CERT_FILE` or the content of the header file is unusable.
        KeyFileError: The header file is unreadable, or other users can access it.
    """
    connection_limit(_MAX_REQUESTS)
    return _WebhookSender(url, header_file).deliver


class _WebhookSender:
    """The checked settings of a webhook, and the secrets among them."""

    def __init__(self, url: str, header_file: Path | None) -> None:
        address = _parse_url(url, "--webhook")
        self._url = address.copy_with(username=None, password=None)
        self._tls = _trusted_authorities(address)
        self._proxy = _find_proxy(self._url)
        self._own_headers = {**REQUEST_HEADERS, "Content-Type": "application/json"}
        if address.userinfo:
            self._own_headers["Authorization"] = f"Basic {_basic_credentials(address)}"
        self._url_secrets = [*_secrets_in_url(address), *(_secrets_in_url(self._proxy) if self._proxy else ())]
        self._header_file = header_file
        self._recent_headers: deque[dict[str, str]] = deque(maxlen=_REMEMBERED_HEADER_FILES)
        self._file_headers()

    async def deliver(self, action: ActionRequest, timeout_seconds: float) -> ActionResult:
        """Send one request. Once a status has arrived, it decides the outcome, whatever happens to the body."""
        import httpx2

        try:
            file_headers = self._file_headers()
        except (KeyFileError, UsageError) as error:
            return ActionResult(ExecutionOutcome.FAILED, f"the request was not sent: {error}")
        secrets = [*self._url_secrets, *(part for old in self._recent_headers for part in _secrets_in_headers(old))]
        headers = {**file_headers, **self._own_headers, "Idempotency-Key": action.key}
        request = httpx2.Request("POST", self._url, headers=headers, content=msgspec.json.encode(action))
        response, body, problem = None, bytearray(), ""
        try:
            transport = httpx2.AsyncHTTPTransport(self._tls, proxy=self._proxy)
            async with transport, asyncio.timeout(timeout_seconds):
                response = await fetch_head(transport, request)
                await read_body(response, body, MAX_OUTPUT_BYTES)
        except TimeoutError:
            problem = f"timed out after {timeout_seconds:g} s"
        except (OSError, ValueError, httpx2.TransportError) as error:  # Its text can quote a malformed response.
            problem = _excerpt(str(error), secrets) or type(error).__name__
        if response is None:
            detail = f"the request to {self._url.host} failed: {problem}"
            return ActionResult(ExecutionOutcome.FAILED, truncate_text(detail))
        return _result(response, _excerpt(body.decode("utf-8", "replace"), secrets), problem)

    def _file_headers(self) -> dict[str, str]:
        if self._header_file is None:
            return {}
        headers = read_headers(self._header_file, [*self._own_headers, "Idempotency-Key"])
        if headers not in self._recent_headers:
            self._recent_headers.append(headers)
        return headers


def _parse_url(text: str, origin: str) -> httpx2.URL:
    import httpx2

    # The libraries' errors quote the URL or its "port", which is the start of a password that contains a slash.
    with suppress(ValueError, httpx2.InvalidURL):
        url, parts = httpx2.URL(text.strip()), urlsplit(text.strip())
        has_host = re.fullmatch(rb"[\w.:-]+|[0-9a-f]*:[0-9a-f:]*%\w+", url.raw_host.decode().encode("idna"))
        if url.scheme in ("http", "https") and has_host and parts.port != 0 and "@" not in url.fragment:
            return url
    raise UsageError(
        f"{origin} is not a usable URL. Write http[s]://[USER:PASSWORD@]HOST[:PORT]/PATH, with a port from 1 to 65535, "
        "and percent-encode any / ? # [ ] in the password."
    )


def _find_proxy(url: httpx2.URL) -> httpx2.URL | None:
    proxy = urllib.request.getproxies().get(url.scheme)
    if proxy is None or urllib.request.proxy_bypass(url.netloc.decode()):
        return None
    return _parse_url(proxy if "://" in proxy else f"http://{proxy}", f"The variable {url.scheme}_proxy")


def _trusted_authorities(url: httpx2.URL) -> ssl.SSLContext:
    context = tls_context(uses_tls=url.scheme == "https")
    if url.scheme == "https" and (path := os.environ.get("SSL_CERT_FILE")):
        try:
            context.load_verify_locations(path)  # OpenSSL itself ignores an unusable file.
        except OSError as error:
            raise UsageError(f"SSL_CERT_FILE names {path}, which is not a readable PEM file: {error}") from error
    return context


def _basic_credentials(url: httpx2.URL) -> str:
    user, _, password = url.userinfo.partition(b":")
    return base64.b64encode(unquote_to_bytes(user + b":" + password)).decode()


def _secrets_in_url(url: httpx2.URL) -> Iterator[str]:
    if url.userinfo:
        yield from (url.username, url.password, _basic_credentials(url))
    yield from (item.partition("=")[2] or item for item in url.query.decode().split("&"))
    yield from filter(_PATH_TOKEN.fullmatch, url.path.split("/"))


def _secrets_in_headers(headers: dict[str, str]) -> Iterator[str]:
    for value in headers.values():
        yield from (value, *re.findall(r"[ \t=]\"?([^\s,;\"=]+)", value))  # As in `Bearer TOKEN` and `id=TOKEN; x=y`.
        if value.lower().startswith("basic "):
            with suppress(ValueError):
                yield from base64.b64decode(value.split()[1]).decode("utf-8", "replace").split(":", 1)


def _excerpt(text: str, secrets: list[str]) -> str:
    """Return the masked start of a text, with enough to spare that the cut falls outside a receipt."""
    return mask_text(mask_secrets(text.strip()[: 4 * MAX_TEXT], secrets))


def _result(response: httpx2.Response, text: str, body_problem: str) -> ActionResult:
    status = response.status_code
    is_taken = response.is_success and status not in _PARTIAL
    notes = [f"HTTP {status}"] if status not in _DONE or body_problem else []
    if is_taken and status not in _DONE:
        notes.append("accepted but not confirmed as done")
    if body_problem:
        notes.append(f"incomplete response ({body_problem})")
    detail = truncate_text(": ".join(filter(None, (", ".join(notes), text))))
    if is_taken:
        return ActionResult(ExecutionOutcome.SUCCEEDED, detail)
    outcome = ExecutionOutcome.PARTIAL if status in _PARTIAL else ExecutionOutcome.FAILED
    pauses = (_pause(value, response.headers.get("Date", "")) for value in response.headers.get_list("Retry-After"))
    return ActionResult(outcome, detail, min(max([0, *pauses]), _MAX_RETRY_SECONDS))


def _pause(retry_after: str, date: str) -> float:
    """Return the seconds that a `Retry-After` header asks for (RFC 9110, section 10.2.3), or at most 0 for garbage.

    A time counts from the response's own `Date`, because the receiver's clock may differ from this host's.
    """
    if re.fullmatch(r"[0-9]+(\.[0-9]+)?", retry_after):
        return float(retry_after)
    return _timestamp(retry_after) - (_timestamp(date) or time.time())


def _timestamp(http_date: str) -> float:
    with suppress(ValueError, OverflowError):
        if fields := parsedate_tz(http_date):
            return float(mktime_tz(fields))
    return 0
