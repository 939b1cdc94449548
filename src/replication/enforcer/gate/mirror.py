"""A web server for a published status list, for hosts and containers that have no other web server."""

from __future__ import annotations

from functools import partial
from hashlib import sha256
from http import HTTPStatus
from pathlib import Path
from typing import TYPE_CHECKING, Final

from replication._util.limits import MAX_BATCH_FILES
from replication._util.listener import MAX_FLEET_CONNECTIONS, connection_limit, listen_at
from replication._util.paths import read_bytes
from replication.protocol.verify.status_list import HEAD_FILE, IMMUTABLE_FILE, fill_batch

if TYPE_CHECKING:
    from replication._util.http import Message, Receive, Send

KEEP_ALIVE_SECONDS: Final = 30
"""How long a connection may stay idle. A sidecar polls more often, so it keeps one connection."""

MORE_FILES_HEADER: Final = b"acp-more-files"
"""The request header that names further buckets, separated by spaces. Each bucket is then one line of the response."""

Response = tuple[HTTPStatus, dict[str, str], bytes]


def respond(directory: Path, method: str, path: str, cached_etag: str, more_files: str = "") -> Response:
    """Return the status, headers and body for a request. Only the files of the status list are served."""
    name = path.removeprefix("/")
    if method not in ("GET", "HEAD"):
        return HTTPStatus.METHOD_NOT_ALLOWED, {"allow": "GET, HEAD"}, b""
    if (body := _load(directory, name)) is None:
        return HTTPStatus.NOT_FOUND, {}, b""
    more = fill_batch(body, more_files.split()[: MAX_BATCH_FILES - 1], partial(_load, directory))
    body = b"\n".join([body, *more])
    headers = {"content-type": "application/json", "content-length": str(len(body))}
    if more:  # A cache must not take the response for the first file.
        return HTTPStatus.OK, headers | {"cache-control": "no-store"}, body
    if name != HEAD_FILE:
        return HTTPStatus.OK, headers | {"cache-control": "max-age=3600, immutable"}, body
    validators = {"etag": f'"{sha256(body).hexdigest()}"', "cache-control": "no-cache"}
    if cached_etag == validators["etag"]:
        return HTTPStatus.NOT_MODIFIED, validators, b""
    return HTTPStatus.OK, headers | validators, body


def _load(directory: Path, name: str) -> bytes | None:
    try:
        return read_bytes(directory / name) if name == HEAD_FILE or IMMUTABLE_FILE.fullmatch(name) else None
    except FileNotFoundError:
        return None


async def serve_mirror(address: str, directory: Path) -> None:
    """Serve the status list in `directory` until the task is canceled.

    Raises:
        ListenError: The address cannot be used.
    """
    from replication._util.http import connection_of, send_response, serve_http

    async def application(scope: Message, _: Receive, send: Send) -> None:
        values = (dict(scope["headers"]).get(key, b"") for key in (b"if-none-match", MORE_FILES_HEADER))
        cached_etag, more_files = (value.decode("latin-1") for value in values)
        status, headers, body = respond(directory, scope["method"], scope["path"], cached_etag, more_files)
        if status < HTTPStatus.BAD_REQUEST:
            connection_of(scope).mark_used((scope["client"] or ("",))[0])
        await send_response(send, status, headers, body)

    with listen_at(address, "--listen") as listener:
        await serve_http(
            application,
            listener,
            keep_alive_seconds=KEEP_ALIVE_SECONDS,
            connections=connection_limit(MAX_FLEET_CONNECTIONS),
        )
