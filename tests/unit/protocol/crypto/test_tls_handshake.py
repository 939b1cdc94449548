"""Tests of TLS certificates in real mutual TLS handshakes between gRPC servers and clients on loopback."""

from __future__ import annotations

import asyncio
import datetime as dt
from contextlib import asynccontextmanager
from typing import TYPE_CHECKING, Any

import grpc
import grpc.aio
import pytest
from tests.support.protocol.certificates import issue

from replication.protocol.crypto.pki import create_ca, identity_from_certificate
from replication.protocol.crypto.roles import Identity, Role, server_name

if TYPE_CHECKING:
    from collections.abc import AsyncIterator

Pair = tuple[bytes, bytes]

CLUSTER = "2a" * 32
METHOD = "/test.Identity/Who"
PAST = dt.datetime.now(dt.UTC) - dt.timedelta(days=10)


@pytest.fixture(scope="module")
def node(ca: Pair) -> Pair:
    return issue(*ca, CLUSTER, Role.NODE, "node-1")


async def echo_identity(_: bytes, context: grpc.aio.ServicerContext[bytes, bytes]) -> bytes:
    """Return the identity that the server reads from the client's TLS certificate."""
    return identity_from_certificate(b"".join(context.auth_context()["x509_pem_cert"])).uri.encode()


@asynccontextmanager
async def serving(pair: Pair, ca: bytes) -> AsyncIterator[int]:
    server = grpc.aio.server()
    handler: grpc.RpcMethodHandler[bytes, bytes] = grpc.unary_unary_rpc_method_handler(echo_identity)
    server.add_generic_rpc_handlers((grpc.method_handlers_generic_handler("test.Identity", {"Who": handler}),))
    credentials = grpc.ssl_server_credentials([(pair[1], pair[0])], root_certificates=ca, require_client_auth=True)
    port = server.add_secure_port("127.0.0.1:0", credentials)
    await server.start()
    try:
        yield port
    finally:
        await server.stop(None)


async def request_identity(target: str, ca: bytes, pair: Pair | None, name: str | None) -> str:
    credentials = grpc.ssl_channel_credentials(ca, *((pair[1], pair[0]) if pair else (None, None)))
    options: list[tuple[str, Any]] = [("grpc.enable_http_proxy", 0)]
    if name is not None:
        options.append(("grpc.ssl_target_name_override", name))
    async with grpc.aio.secure_channel(target, credentials, options=options) as channel:
        method: grpc.aio.UnaryUnaryMultiCallable[bytes, bytes] = channel.unary_unary(METHOD)
        return (await method(b"", timeout=30)).decode()


def call(
    server: Pair,
    client: Pair | None,
    ca: bytes,
    *,
    client_trusts: bytes | None = None,
    name: str | None = "node-1.voter.acp",
) -> str:
    """Start a server, call it as `client`, and return the client identity that the server reports.

    If `name` is None, the server's certificate has to match the host name in the address.
    """

    async def run() -> str:
        async with serving(server, ca) as port:
            return await request_identity(f"localhost:{port}", client_trusts or ca, client, name)

    return asyncio.run(run())


def assert_handshake_fails(*args: Any, **kwargs: Any) -> None:
    with pytest.raises(grpc.aio.AioRpcError) as caught:
        call(*args, **kwargs)
    assert caught.value.code() is grpc.StatusCode.UNAVAILABLE


@pytest.mark.parametrize("role", Role)
def test_tls_server_reads_role_from_client_certificate(ca: Pair, node: Pair, role: Role) -> None:
    client = issue(*ca, CLUSTER, role, "caller")
    assert call(node, client, ca[0]) == Identity(CLUSTER, role, "caller").uri


@pytest.mark.parametrize("voter", ["node-1", "A", "a.b", "n_1", "-", "...", "x" * 64, "X" * 64])
def test_tls_handshake_succeeds_for_every_valid_voter_id(ca: Pair, voter: str) -> None:
    server = issue(*ca, CLUSTER, Role.NODE, voter)
    assert call(server, server, ca[0], name=server_name(voter)).endswith(f"/node/{voter}")


@pytest.mark.parametrize(
    ("voter", "other"),
    [("node-1", "node-2"), ("A", "a"), ("a", "A"), ("a.", "a"), ("a", "a."), ("localhost", "node-1")],
)
def test_tls_handshake_with_certificate_of_another_voter_fails(ca: Pair, voter: str, other: str) -> None:
    server = issue(*ca, CLUSTER, Role.NODE, voter)
    assert_handshake_fails(server, server, ca[0], name=server_name(other))


@pytest.mark.parametrize("name", [None, "127.0.0.1", "node-1", "NODE node-1"])
def test_tls_certificate_does_not_authenticate_host_name(ca: Pair, node: Pair, name: str | None) -> None:
    assert_handshake_fails(node, node, ca[0], name=name)


def test_tls_handshake_without_client_certificate_fails(ca: Pair, node: Pair) -> None:
    assert_handshake_fails(node, None, ca[0])


def test_tls_handshake_with_client_from_foreign_ca_fails(ca: Pair, node: Pair) -> None:
    assert_handshake_fails(node, issue(*create_ca("test cluster"), CLUSTER, Role.ADMIN, "mallory"), ca[0])


def test_tls_handshake_with_server_from_foreign_ca_fails(ca: Pair, node: Pair) -> None:
    foreign, _ = create_ca("test cluster")
    assert_handshake_fails(node, node, ca[0], client_trusts=foreign)


@pytest.mark.parametrize("start", [PAST, PAST + dt.timedelta(days=20)], ids=["expired", "not yet valid"])
def test_tls_handshake_with_certificate_outside_validity_period_fails(ca: Pair, node: Pair, start: dt.datetime) -> None:
    old_ca = create_ca("long", not_before=PAST - dt.timedelta(days=1))
    wrong_time = issue(*old_ca, CLUSTER, Role.NODE, "node-1", days=1, not_before=start)
    good = issue(*old_ca, CLUSTER, Role.NODE, "node-1")
    assert call(good, good, old_ca[0])
    assert_handshake_fails(good, wrong_time, old_ca[0])
    assert_handshake_fails(wrong_time, good, old_ca[0])


def test_tls_handshake_fails_when_server_presents_a_client_certificate(ca: Pair, node: Pair) -> None:
    viewer = issue(*ca, CLUSTER, Role.VIEWER, "localhost")
    assert_handshake_fails(viewer, node, ca[0])
