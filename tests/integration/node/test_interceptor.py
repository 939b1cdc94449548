"""Tests of authentication, authorization and quotas, for every gRPC method and role, over real connections."""

from __future__ import annotations

import asyncio
import itertools
import time
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager
from typing import Any

import grpc
import pytest
from cryptography import x509
from google.protobuf import empty_pb2
from google.protobuf.descriptor import FileDescriptor, MethodDescriptor
from google.rpc import error_details_pb2, status_pb2  # type: ignore[import-untyped]  # ships no types
from grpc_health.v1 import health_pb2  # type: ignore[import-untyped]  # ships no types
from grpc_reflection.v1alpha import reflection_pb2  # type: ignore[import-untyped]  # ships no types
from tests.support.node.auth_server import CHANNEL_OPTIONS, CLUSTER, AuthServer, trust_files
from tests.support.node.http2 import Connection, tls_context
from tests.support.protocol.certificates import issue

from replication.node.errors import RequestRejectedError
from replication.node.rpc.interceptor import ACCESS
from replication.node.runtime import quotas
from replication.node.runtime.peers import EXCHANGE_PATH, FETCH_BLOCKS_PATH
from replication.node.runtime.quotas import ConcurrencyQuota
from replication.protocol.crypto import pki
from replication.protocol.crypto.pki import create_ca
from replication.protocol.crypto.roles import Identity, Role
from replication.v1 import audit_pb2, cluster_pb2, peer_pb2, permit_pb2, voting_pb2


def methods() -> Iterator[MethodDescriptor]:
    """Yield every gRPC method that a node serves."""
    for module in (voting_pb2, audit_pb2, permit_pb2, cluster_pb2, peer_pb2, health_pb2, reflection_pb2):
        descriptor: FileDescriptor = module.DESCRIPTOR
        for service in descriptor.services_by_name.values():
            yield from service.methods


def path_of(method: MethodDescriptor) -> str:
    return f"/{method.containing_service.full_name}/{method.name}"


def test_access_table_lists_exactly_the_served_methods() -> None:
    assert {path_of(method) for method in methods()} == set(ACCESS)


def test_access_table_separates_peer_and_client_permissions() -> None:
    for path, roles in ACCESS.items():
        if "PeerService" in path:
            assert roles == {Role.NODE}
        elif path.endswith(("/Propose", "/CastVote", "/CloseProposal")):
            assert roles == {Role.OPERATOR, Role.ADMIN}
        elif Role.NODE in roles:
            excluded = set() if path.endswith(("/GetStatusListFile", "/ListEpochs")) else {Role.ENFORCER}
            assert roles == set(Role) - excluded, f"{path}: a voter may only read"


class EmptyHandlers(grpc.GenericRpcHandler):
    """A gRPC handler that returns an empty response for every known method."""

    def __init__(self, calls: list[str]) -> None:
        self.calls = calls
        self.known = {path_of(method): method for method in methods()}
        self.known["/replication.v1.VotingService/Unlisted"] = self.known["/replication.v1.VotingService/Propose"]

    def service(self, handler_call_details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler[Any, Any] | None:
        path = handler_call_details.method
        method = self.known.get(path)
        return None if method is None else self.handler(path, method)

    def handler(self, path: str, method: MethodDescriptor) -> grpc.RpcMethodHandler[Any, Any]:
        async def unary(request: Any, context: Any) -> empty_pb2.Empty:
            self.calls.append(path)
            return empty_pb2.Empty()

        async def many(request: Any, context: Any) -> AsyncIterator[empty_pb2.Empty]:
            self.calls.append(path)
            yield empty_pb2.Empty()

        codec = (empty_pb2.Empty.FromString, empty_pb2.Empty.SerializeToString)
        make: Any = {
            (False, False): grpc.unary_unary_rpc_method_handler,
            (False, True): grpc.unary_stream_rpc_method_handler,
            (True, False): grpc.stream_unary_rpc_method_handler,
            (True, True): grpc.stream_stream_rpc_method_handler,
        }[method.client_streaming, method.server_streaming]
        method_handler: grpc.RpcMethodHandler[Any, Any] = make(many if method.server_streaming else unary, *codec)
        return method_handler


class Node(AuthServer):
    """A server for every known method, which records the paths of the calls that the interceptor admits."""

    def __init__(self) -> None:
        super().__init__()
        self.calls: list[str] = []

    @asynccontextmanager
    async def running(self) -> AsyncIterator[Node]:
        async with self.serving(EmptyHandlers(self.calls)):
            yield self

    async def call(self, channel: Any, path: str, *, timeout: float | None = 30, body: bytes = b"") -> tuple[str, str]:
        """Call a method, and return the name of its gRPC status and its error code."""
        method = next((item for item in methods() if path_of(item) == path), None)
        arity = (method.client_streaming, method.server_streaming) if method else (False, False)
        # Avoid needless writes: if the response overtakes a write, grpc.aio reports INTERNAL instead of the real
        # status.
        stream = iter([body] if body else [])
        try:
            if arity == (False, False):
                await channel.unary_unary(path)(body, timeout=timeout)
            elif arity == (False, True):
                async for _ in channel.unary_stream(path)(body, timeout=timeout):
                    pass
            elif arity == (True, False):
                await channel.stream_unary(path)(stream, timeout=timeout)
            else:
                async for _ in channel.stream_stream(path)(stream, timeout=timeout):
                    pass
        except grpc.aio.AioRpcError as error:
            return error.code().name, reason_of(error)
        return "OK", ""


def reason_of(error: grpc.aio.AioRpcError) -> str:
    for key, value in error.trailing_metadata() or ():
        if key == "grpc-status-details-bin":
            info = error_details_pb2.ErrorInfo()
            if status_pb2.Status.FromString(value).details[0].Unpack(info):
                return str(info.reason)
    return ""


@pytest.mark.parametrize("role", list(Role))
def test_interceptor_admits_each_role_only_to_its_methods(role: Role) -> None:
    async def work() -> None:
        async with Node().running() as node, node.channel(role) as channel:
            for method in methods():
                path = path_of(method)
                node.calls.clear()
                answer = await node.call(channel, path)
                if role in ACCESS[path]:
                    assert (answer, node.calls) == (("OK", ""), [path])
                else:
                    assert (answer, node.calls) == (("PERMISSION_DENIED", "ROLE_NOT_ALLOWED"), []), path

    asyncio.run(work())


def test_method_missing_from_access_table_is_denied_to_every_role() -> None:
    async def work() -> None:
        async with Node().running() as node:
            for role in Role:
                async with node.channel(role) as channel:
                    answer = await node.call(channel, "/replication.v1.VotingService/Unlisted")
                    assert answer == ("PERMISSION_DENIED", "ROLE_NOT_ALLOWED")
                    unknown = await node.call(channel, "/replication.v1.VotingService/Nonsense")
                    assert unknown[0] == "UNIMPLEMENTED"
        assert node.calls == []

    asyncio.run(work())


def test_unary_call_without_deadline_is_rejected() -> None:
    async def work() -> None:
        async with Node().running() as node, node.channel(Role.ADMIN) as channel:
            for method in methods():
                path = path_of(method)
                if Role.ADMIN not in ACCESS[path]:
                    continue
                answer = await node.call(channel, path, timeout=None)
                unary = not (method.client_streaming or method.server_streaming)
                assert answer == (("INVALID_ARGUMENT", "DEADLINE_REQUIRED") if unary else ("OK", "")), path

    asyncio.run(work())


def test_call_with_foreign_or_expired_tls_certificate_is_unauthenticated(monkeypatch: pytest.MonkeyPatch) -> None:
    later = time.time() + 3 * 3600
    monkeypatch.setattr(time, "time", lambda: later)

    async def work() -> None:
        async with Node().running() as node:
            path = "/replication.v1.AuditService/GetHead"
            async with node.channel(Role.ADMIN, cluster="00" * 32) as foreign:
                assert await node.call(foreign, path) == ("UNAUTHENTICATED", "CERTIFICATE_FOREIGN")
            # Valid during the handshake, but expired by the interceptor's clock.
            async with node.channel(Role.ADMIN, days=2 / 24) as old:
                assert await node.call(old, path) == ("UNAUTHENTICATED", "CERTIFICATE_EXPIRED")
            async with node.channel(Role.ADMIN) as good:
                assert await node.call(good, path) == ("OK", "")
        assert node.calls == [path]

    asyncio.run(work())


def test_revocation_and_ca_change_apply_to_existing_connections() -> None:
    """A stolen TLS certificate is either revoked, or its CA is replaced."""
    path = "/replication.v1.AuditService/GetHead"

    async def work() -> None:
        async with Node().running() as node:
            old = node.ca
            async with node.channel(Role.OPERATOR) as thief, node.channel(Role.ADMIN) as other:
                assert await node.call(thief, path) == ("OK", "")
                (stolen,) = {caller.fingerprint for caller in node.interceptor.callers.values()}
                assert await node.call(other, path) == ("OK", "")
                node.trusted = trust_files(old[0], stolen)
                assert await node.call(thief, path) == ("UNAUTHENTICATED", "CERTIFICATE_REFUSED")
                assert await node.call(other, path) == ("OK", "")
                node.trusted = trust_files(create_ca("test")[0])
                for channel in (thief, other):
                    assert await node.call(channel, path) == ("UNAUTHENTICATED", "CERTIFICATE_FOREIGN")
                node.trusted = trust_files(create_ca("test")[0] + old[0])
                assert await node.call(other, path) == ("OK", "")

    asyncio.run(work())


def test_tls_certificate_with_identity_in_dns_name_is_rejected(monkeypatch: pytest.MonkeyPatch) -> None:
    """gRPC lists the names in a TLS certificate without their types."""

    async def work() -> None:
        async with Node().running() as node:
            smuggled = x509.DNSName(f"acp://{CLUSTER}/admin/mallory")
            *others, _ = pki._leaf_extensions(Identity(CLUSTER, Role.VIEWER, "vera"))
            monkeypatch.setattr(pki, "_leaf_extensions", lambda _: [*others, x509.SubjectAlternativeName([smuggled])])
            async with node.channel(Role.VIEWER) as channel:
                answer = await node.call(channel, "/replication.v1.ClusterService/GetStatus")
            assert answer == ("UNAUTHENTICATED", "CERTIFICATE_MALFORMED")
            assert node.calls == []

    asyncio.run(work())


def test_unauthorized_call_is_rejected_before_its_request_is_parsed() -> None:
    async def work() -> None:
        async with Node().running() as node:
            path = "/replication.v1.VotingService/Propose"
            garbage = b"\xff\xff\xff"
            async with node.channel(Role.VIEWER) as viewer:
                answer = await node.call(viewer, path, body=garbage)
                assert answer == ("PERMISSION_DENIED", "ROLE_NOT_ALLOWED")
            async with node.channel(Role.OPERATOR) as operator:
                answer = await node.call(operator, path, body=garbage)
                assert answer == ("INVALID_ARGUMENT", "MALFORMED_MESSAGE")
        assert node.calls == []

    asyncio.run(work())


def test_concurrent_calls_are_limited_per_client(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(quotas, "CALLS", ConcurrencyQuota(per_client=2, guaranteed=1, total=2, per_voter=4))

    async def work() -> None:
        async with Node().running() as node:
            waiting = asyncio.Event()
            entered = asyncio.Semaphore(0)

            async def slow(request: Any, context: Any) -> empty_pb2.Empty:
                entered.release()
                await waiting.wait()
                return empty_pb2.Empty()

            path = "/replication.v1.AuditService/GetHead"
            handler = grpc.unary_unary_rpc_method_handler(
                slow, empty_pb2.Empty.FromString, empty_pb2.Empty.SerializeToString
            )
            vars(node.interceptor)["_handlers"][path] = node.interceptor._wrap(path, handler)
            async with node.channel(Role.ADMIN) as admin, node.channel(Role.VIEWER) as viewer:
                calls = [asyncio.ensure_future(node.call(admin, path)) for _ in range(2)]
                for _ in calls:
                    await entered.acquire()
                assert await node.call(admin, path) == ("RESOURCE_EXHAUSTED", "TOO_MANY_CALLS")
                calls.append(asyncio.ensure_future(node.call(viewer, path)))
                await entered.acquire()  # One call is guaranteed, although the administrator uses the total.
                assert await node.call(viewer, path) == ("RESOURCE_EXHAUSTED", "TOO_MANY_CALLS")
                async with node.channel(Role.NODE, "node-2") as impostor:
                    calls.append(asyncio.ensure_future(node.call(impostor, path)))
                    await entered.acquire()
                    assert await node.call(impostor, FETCH_BLOCKS_PATH) == ("RESOURCE_EXHAUSTED", "TOO_MANY_CALLS")
                    voter, hello = node.voter_channel("node-2")
                    async with voter:
                        await voter.unary_unary(FETCH_BLOCKS_PATH)(b"", timeout=30, metadata=hello)
                    waiting.set()
                    assert await asyncio.gather(*calls) == [("OK", "")] * 4
                assert await node.call(admin, path) == ("OK", ""), "the slots are free again"

    asyncio.run(work())


async def until(condition: Callable[[], object]) -> None:
    while not condition():
        await asyncio.sleep(0.001)


def test_call_counts_toward_concurrency_limit_until_its_response_is_read(monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise a viewer could request a thousand pages without reading them, and the node would buffer them all."""
    monkeypatch.setattr(quotas, "CALLS", ConcurrencyQuota(per_client=2, guaranteed=1, total=2, per_voter=4))
    path = "/replication.v1.AuditService/GetHead"

    async def work() -> None:
        async with Node().running() as node:
            handler: Any = grpc.unary_unary_rpc_method_handler(answer_with(b"x" * 1_000))
            vars(node.interceptor)["_handlers"][path] = node.interceptor._wrap(path, handler)
            certificate, key = issue(*node.ca, CLUSTER, Role.VIEWER, "greedy")
            address = f"127.0.0.1:{node.port}"
            context = tls_context(certificate, key)
            attacker = await Connection.open(address, context, window=0)
            running = asyncio.ensure_future(attacker.run())
            for _ in range(2):
                attacker.call(path, b"")
            await until(lambda: sum(item.unread_bytes for item in node.interceptor._accounts.values()) == 2_000)
            credentials = grpc.ssl_channel_credentials(node.ca[0], key, certificate)
            async with (
                grpc.aio.secure_channel(address, credentials, options=CHANNEL_OPTIONS) as same,
                node.channel(Role.ADMIN) as other,
            ):
                assert await node.call(same, path) == ("RESOURCE_EXHAUSTED", "TOO_MANY_CALLS")
                assert await node.call(other, path) == ("OK", "")
                attacker.close()
                await running
                await until(lambda: not node.interceptor._calls._total)
                assert await node.call(same, path) == ("OK", "")

    asyncio.run(asyncio.wait_for(work(), 60))


def answer_with(answer: bytes) -> Any:
    async def unary(request: Any, context: Any) -> bytes:
        return answer

    return unary


def test_incomplete_request_does_not_block_other_callers(monkeypatch: pytest.MonkeyPatch) -> None:
    """The node reads a request only after it has admitted the caller, and reads only a few at a time."""
    monkeypatch.setattr(quotas, "RECEIVE_SECONDS", 0.2)
    path = "/replication.v1.AuditService/GetHead"
    refused = "/replication.v1.VotingService/Propose"

    async def work() -> None:
        async with Node().running() as node:
            certificate, key = issue(*node.ca, CLUSTER, Role.VIEWER, "slow")
            attacker = await Connection.open(f"127.0.0.1:{node.port}", tls_context(certificate, key))
            running = asyncio.ensure_future(attacker.run())
            streams = [attacker.call(path, b"x", announced=4_000_000) for _ in range(8)]
            streams.append(attacker.call(refused, b"x", announced=4_000_000))
            await until(lambda: attacker.ended.keys() >= {streams[-1]})
            async with node.channel(Role.VIEWER) as other:
                assert await node.call(other, path) == ("OK", "")
            await until(lambda: attacker.ended.keys() >= set(streams))
            await until(lambda: not node.interceptor._calls._total)
            assert node.calls == [path]
            attacker.close()
            await running

    asyncio.run(asyncio.wait_for(work(), 60))


def test_concurrent_streams_are_limited_per_client(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(quotas, "STREAMS", ConcurrencyQuota(per_client=2, guaranteed=1, total=2, per_voter=4))

    async def work() -> None:
        async with Node().running() as node:

            async def endless(request: Any, context: Any) -> AsyncIterator[empty_pb2.Empty]:
                yield empty_pb2.Empty()
                await asyncio.Event().wait()

            path = "/replication.v1.VotingService/Watch"
            handler = grpc.unary_stream_rpc_method_handler(
                endless, empty_pb2.Empty.FromString, empty_pb2.Empty.SerializeToString
            )
            vars(node.interceptor)["_handlers"][path] = node.interceptor._wrap(path, handler)

            async def opened(channel: Any, count: int) -> list[Any]:
                streams = [channel.unary_stream(path)(b"") for _ in range(count)]
                for stream in streams:
                    assert await stream.read() == b""
                return streams

            async with (
                node.channel(Role.VIEWER) as viewer,
                node.channel(Role.ADMIN) as admin,
                node.channel(Role.NODE, "node-2") as impostor,
            ):
                streams = await opened(viewer, 2)
                assert await node.call(viewer, path) == ("RESOURCE_EXHAUSTED", "TOO_MANY_STREAMS")
                head = "/replication.v1.AuditService/GetHead"
                assert await node.call(viewer, head) == ("OK", ""), "unary calls have a separate quota"
                streams += await opened(admin, 1)
                assert await node.call(admin, path) == ("RESOURCE_EXHAUSTED", "TOO_MANY_STREAMS")
                streams += await opened(impostor, 1)
                assert await node.call(impostor, EXCHANGE_PATH) == ("RESOURCE_EXHAUSTED", "TOO_MANY_STREAMS")
                vars(node.interceptor)["_handlers"][EXCHANGE_PATH] = node.interceptor._wrap(EXCHANGE_PATH, handler)
                voter, hello = node.voter_channel("node-2")
                for _ in range(4):
                    streams.append(voter.unary_stream(EXCHANGE_PATH)(b"", metadata=hello))
                    assert await streams[-1].read() == b""
                with pytest.raises(grpc.aio.AioRpcError) as refused:
                    await voter.unary_stream(EXCHANGE_PATH)(b"", metadata=hello).read()
                assert reason_of(refused.value) == "TOO_MANY_STREAMS"
                for stream in streams:
                    stream.cancel()

                async def is_free() -> bool:
                    return await node.call(viewer, head) == ("OK", "") and not node.interceptor._streams._total

                while not await is_free():
                    await asyncio.sleep(0.01)

    asyncio.run(work())


def test_node_throttles_caller_that_sends_many_invalid_requests(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(quotas, "REJECTIONS_PER_SECOND", 0.1)  # A low rate, because the calls can be slow.
    monkeypatch.setattr(quotas, "REJECTION_BURST", 3)

    async def work() -> None:
        async with Node().running() as node:
            path = "/replication.v1.VotingService/Propose"
            garbage = b"\xff\xff\xff"
            async with node.channel(Role.OPERATOR) as attacker, node.channel(Role.ADMIN) as honest:
                for _ in range(3):
                    assert (await node.call(attacker, path, body=garbage))[1] == "MALFORMED_MESSAGE"
                assert (await node.call(attacker, path, body=garbage, timeout=0.5))[0] == "DEADLINE_EXCEEDED"
                assert (await node.call(honest, path, body=garbage))[1] == "MALFORMED_MESSAGE"
                assert await node.call(attacker, path) == ("OK", ""), "valid calls are not delayed"

    asyncio.run(work())


@pytest.mark.parametrize("method", ["Propose", "GetProposal", "Watch"])
def test_node_throttles_caller_that_uses_too_much_cpu(method: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(quotas, "thread_time_ns", itertools.count(step=10**10).__next__)  # each step takes 10 s

    async def work() -> None:
        async with Node().running() as node:
            path = f"/replication.v1.VotingService/{method}"
            async with node.channel(Role.OPERATOR) as costly, node.channel(Role.ADMIN) as other:
                await costly.unary_stream(path)(b"", timeout=30).read()
                assert (await node.call(costly, path, timeout=0.1))[0] == "DEADLINE_EXCEEDED"
                assert await node.call(other, "/replication.v1.AuditService/GetHead") == ("OK", "")
                assert node.calls.count(path) == 1

    asyncio.run(work())


def test_oversized_request_is_rejected_before_parsing() -> None:
    async def work() -> None:
        async with Node().running() as node, node.channel(Role.OPERATOR) as channel:
            body = bytes(quotas.REQUEST_BYTES + 1)
            answer = await node.call(channel, "/replication.v1.VotingService/Propose", body=body)
            assert answer == ("INVALID_ARGUMENT", "REQUEST_TOO_LARGE")

    asyncio.run(work())


def test_exception_in_stream_handler_becomes_a_grpc_status() -> None:
    async def work() -> None:
        async with Node().running() as node:

            async def broken(request: Any, context: Any) -> AsyncIterator[empty_pb2.Empty]:
                yield empty_pb2.Empty()
                raise RequestRejectedError("UNKNOWN_PROPOSAL", "gone")

            path = "/replication.v1.VotingService/Watch"
            handler = grpc.unary_stream_rpc_method_handler(
                broken, empty_pb2.Empty.FromString, empty_pb2.Empty.SerializeToString
            )
            vars(node.interceptor)["_handlers"][path] = node.interceptor._wrap(path, handler)
            async with node.channel(Role.VIEWER) as viewer:
                assert await node.call(viewer, path) == ("NOT_FOUND", "UNKNOWN_PROPOSAL")

    asyncio.run(work())


@pytest.mark.parametrize("role", [Role.OPERATOR, Role.ADMIN])
def test_interceptor_without_pinned_key_rejects_only_calls_that_control_the_vote(role: Role) -> None:
    async def work() -> None:
        async with Node().running() as node, node.channel(role), node.channel(role, is_pinned=False) as same_name:
            allowed = [path for path, roles in ACCESS.items() if role in roles]
            answers = {path: await node.call(same_name, path) for path in allowed}
        rejected = {path.rpartition("/")[2]: answer for path, answer in answers.items() if answer != ("OK", "")}
        restricted = ("CastVote", "CloseProposal", "ReloadPolicy", "RevokeGrant")
        assert rejected == dict.fromkeys(restricted, ("PERMISSION_DENIED", "VOTE_NOT_ALLOWED"))
        assert len(node.calls) == len(allowed) - len(restricted)

    asyncio.run(work())


def test_interceptor_rejects_certificate_with_the_name_of_the_local_socket() -> None:
    async def work() -> None:
        async with Node().running() as node, node.channel(Role.ADMIN, "local-operator") as channel:
            answer = await node.call(channel, "/replication.v1.VotingService/Propose")
        assert (answer[0], node.calls) == ("UNAUTHENTICATED", [])

    asyncio.run(work())
