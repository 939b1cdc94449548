"""The real issuer, node and console, each over TLS. test_http_server.py examines the HTTP server more closely."""

from __future__ import annotations

import socket
import ssl
from contextlib import suppress
from pathlib import Path

import httpx2
import pytest
from tests.support.admin.issuer import SECONDS, free_address, is_listening, issued_cluster, wait_for

from replication._util.addresses import split_address

pytestmark = pytest.mark.cluster


def abandon_connection(address: str, tls: ssl.SSLContext) -> None:
    """Send a last request, and leave the TLS session open until the server ends the connection, as a browser does."""
    with tls.wrap_socket(socket.create_connection(split_address(address), SECONDS)) as connection:
        connection.sendall(b"GET / HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n")
        assert connection.recv(9) == b"HTTP/1.1 "
        connection.shutdown(socket.SHUT_WR)  # This ends TCP without a close_notify.
        with suppress(ConnectionError):
            while connection.recv(65536):
                pass


def test_issuer_and_console_keep_serving_after_an_abandoned_tls_connection(tmp_path: Path) -> None:
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    tls.check_hostname = False
    tls.verify_mode = ssl.CERT_NONE
    with issued_cluster(tmp_path, voters=1) as cluster:
        abandon_connection(cluster.address, tls)
        viewer = cluster.client("viewer", "console")

        address = free_address()
        key = tmp_path / "node-1/tls/node"
        options = ("--origin", f"https://{address}", "--tls-cert", f"{key}.crt", "--tls-key", f"{key}.key")
        console = cluster.start("console", "console", "--dir", viewer, "--listen", address, *options)
        wait_for(lambda: is_listening(address) or console.poll() is not None, "the console to listen")
        assert console.poll() is None, cluster.log("console")
        abandon_connection(address, tls)
        assert "Sign in" in httpx2.get(f"https://{address}", verify=tls).text

        assert [name for name in ("issuer", "console") if "Traceback" in cluster.log(name)] == []
