"""The web server of `acp service publish --listen`."""

from __future__ import annotations

import asyncio
from http import HTTPStatus
from pathlib import Path

import pytest

from replication.admin.enrollment.addresses import pick_free_ports
from replication.enforcer.gate.mirror import respond, serve_mirror
from replication.enforcer.gate.sources import WebSource

BUCKET = f"bucket-{'0' * 64}.json"


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    (tmp_path / "list").mkdir()
    for name in ("list/head.json", f"list/{BUCKET}", "list/.lock", "list/notes.json", "head.json"):
        (tmp_path / name).write_text(name)
    return tmp_path / "list"


@pytest.mark.parametrize(
    "path", ["/", "/.lock", "/notes.json", "/../head.json", f"/{BUCKET}/../../head.json", f"/bucket-{'1' * 64}.json"]
)
def test_mirror_for_file_outside_status_list_returns_not_found(directory: Path, path: str) -> None:
    assert respond(directory, "GET", path, "") == (HTTPStatus.NOT_FOUND, {}, b"")


def test_mirror_for_write_method_returns_method_not_allowed(directory: Path) -> None:
    assert respond(directory, "PUT", "/head.json", "")[0] == HTTPStatus.METHOD_NOT_ALLOWED


def test_mirror_for_cached_head_returns_not_modified_until_it_changes(directory: Path) -> None:
    etag = respond(directory, "GET", "/head.json", "")[1]["etag"]
    assert respond(directory, "GET", "/head.json", etag)[0] == HTTPStatus.NOT_MODIFIED
    (directory / "head.json").write_text("list/head.JSON")
    assert respond(directory, "GET", "/head.json", etag)[0] == HTTPStatus.OK


def test_mirror_for_sidecar_serves_files(directory: Path) -> None:
    address = f"127.0.0.1:{pick_free_ports(1)[0]}"
    source = WebSource(f"http://{address}")

    async def download() -> list[bytes]:
        server = asyncio.create_task(serve_mirror(address, directory))
        await asyncio.sleep(0)  # The task binds its socket before it first waits.
        try:
            return [await source.get(name) for name in ("head.json", BUCKET)]
        finally:
            await source.reset()
            server.cancel()
            await asyncio.gather(server, return_exceptions=True)

    assert asyncio.run(download()) == [b"list/head.json", f"list/{BUCKET}".encode()]
