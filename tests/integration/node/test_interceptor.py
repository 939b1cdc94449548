"""Every call times every role, enumerated from the service descriptors, over real connections."""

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
from tests.support.certificates import issue
from tests.support.gated import CLUSTER, NAMED, Gated, trusting
from tests.support.http2 import Connection, tls_context

from replication.crypto import pki
from replication.crypto.pki import create_authority
from replication.crypto.roles import Identity, Role
from replication.node import quotas
from replication.node.quotas import Share
from replication.node.rpc.caller import caller_with
from replication.node.rpc.interceptor import ACCESS, MayVote
from replication.node.rpc.status import RefusedError
from replication.v1 import api_pb2, peer_pb2


def methods() -> Iterator[MethodDescriptor]:
    """Every call that a node serves."""
    for module in (api_pb2, peer_pb2, health_pb2, reflection_pb2):
        descriptor: FileDescriptor = module.DESCRIPTOR
        for service in descriptor.services_by_name.values():
            yield from service.methods


def path_of(method: MethodDescriptor) -> str:
    return f"/{method.containing_service.full_name}/{method.name}"


def test_every_call_has_a_row_and_every_row_a_call() -> None:
    assert {path_of(method) for method in methods()} == set(ACCESS)


def test_no_client_role_is_a_voter_and_no_voter_writes_for_clients() -> None:
    for path, roles in ACCESS.items():
        if "PeerService" in path:
            assert roles == {Role.NODE}
        elif path.endswith(("/Propose", "/CastVote", "/CloseProposal")):
            assert roles == {Role.OPERATOR, Role.ADMIN, Role.NODE}  # which is for itself only: `MayVote`
        elif Role.NODE in roles:
            assert roles == set(Role) - {Role.ENFORCER}, f"{path}: a voter may only read"


class Everything(grpc.GenericRpcHandler):
    """A handler for every known call that answers with nothing."""

    def __init__(self, calls: list[str]) -> None:
        self.calls = calls
        self.known = {path_of(method): method for method in methods()}
        self.known["/replication.v1.VotingService/Unlisted"] = self.known["/replication.v1.VotingService/Propose"]

    def service(self, handler_call_details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler[Any, Any] | None:
        path = handler_call_details.method
        method = self.known.get(path)
        return None if method is None else self.handler(path, method)

    def handler(self, path: str, method: MethodDescriptor) -> grpc.RpcMethodHandler[Any, Any]:
        async def one(request: Any, context: Any) -> empty_pb2.Empty:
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
        made: grpc.RpcMethodHandler[Any, Any] = make(many if method.server_streaming else one, *codec)
        return made


class Node(Gated):
    """A server of every known call, which keeps the paths of those that came through."""

    def __init__(self) -> None:
        super().__init__()
        self.calls: list[str] = []

    @asynccontextmanager
    async def running(self) -> AsyncIterator[Node]:
        async with self.serving(Everything(self.calls)):
            yield self

    async def call(self, channel: Any, path: str, *, timeout: float | None = 30, body: bytes = b"") -> tuple[str, str]:
        """Make a call; the name of its status, and the reason of the error."""
        method = next((item for item in methods() if path_of(item) == path), None)
        arity = (method.client_streaming, method.server_streaming) if method else (False, False)
        # No needless write: if the answer overtakes one, grpc.aio puts INTERNAL in the place of its status.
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
def test_every_call_by_every_role(role: Role) -> None:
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


def test_a_call_without_a_row_is_refused_to_everybody() -> None:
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


def test_unary_calls_need_a_deadline() -> None:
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


def test_a_certificate_of_another_cluster_or_out_of_date_opens_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    later = time.time() + 3 * 3600
    monkeypatch.setattr(time, "time", lambda: later)

    async def work() -> None:
        async with Node().running() as node:
            path = "/replication.v1.AuditService/GetHead"
            async with node.channel(Role.ADMIN, cluster="00" * 32) as foreign:
                assert await node.call(foreign, path) == ("UNAUTHENTICATED", "CERTIFICATE_FOREIGN")
            # Good when the connection was made, over by the clock of the gate.
            async with node.channel(Role.ADMIN, days=2 / 24) as old:
                assert await node.call(old, path) == ("UNAUTHENTICATED", "CERTIFICATE_EXPIRED")
            async with node.channel(Role.ADMIN) as good:
                assert await node.call(good, path) == ("OK", "")
        assert node.calls == [path]

    asyncio.run(work())


def test_what_is_trusted_now_counts_for_connections_from_before() -> None:
    """A stolen certificate: it is refused by itself, or its authority is replaced."""
    path = "/replication.v1.AuditService/GetHead"

    async def work() -> None:
        async with Node().running() as node:
            old = node.authority
            async with node.channel(Role.OPERATOR) as thief, node.channel(Role.ADMIN) as other:
                assert await node.call(thief, path) == ("OK", "")
                (stolen,) = {caller.fingerprint for caller in node.gate.callers.values()}
                assert await node.call(other, path) == ("OK", "")
                node.trusted = trusting(old[0], stolen)
                assert await node.call(thief, path) == ("UNAUTHENTICATED", "CERTIFICATE_REFUSED")
                assert await node.call(other, path) == ("OK", "")
                node.trusted = trusting(create_authority("test")[0])
                for channel in (thief, other):
                    assert await node.call(channel, path) == ("UNAUTHENTICATED", "CERTIFICATE_FOREIGN")
                node.trusted = trusting(create_authority("test")[0] + old[0])
                assert await node.call(other, path) == ("OK", "")

    asyncio.run(work())


def test_an_identity_is_a_uri_and_no_host_name(monkeypatch: pytest.MonkeyPatch) -> None:
    """gRPC lists the names in a certificate without their types."""

    async def work() -> None:
        async with Node().running() as node:
            smuggled = x509.DNSName(f"acp://{CLUSTER}/admin/mallory")
            *others, _ = pki._shape(Identity(CLUSTER, Role.VIEWER, "vera"))
            monkeypatch.setattr(pki, "_shape", lambda _: [*others, x509.SubjectAlternativeName([smuggled])])
            async with node.channel(Role.VIEWER) as channel:
                answer = await node.call(channel, "/replication.v1.ClusterService/GetStatus")
            assert answer == ("UNAUTHENTICATED", "CERTIFICATE_MALFORMED")
            assert node.calls == []

    asyncio.run(work())


def test_strangers_are_turned_away_before_their_bytes_are_parsed() -> None:
    async def work() -> None:
        async with Node().running() as node:
            path = "/replication.v1.VotingService/Propose"
            rubbish = b"\xff\xff\xff"
            async with node.channel(Role.VIEWER) as viewer:
                answer = await node.call(viewer, path, body=rubbish)
                assert answer == ("PERMISSION_DENIED", "ROLE_NOT_ALLOWED")
            async with node.channel(Role.OPERATOR) as operator:
                answer = await node.call(operator, path, body=rubbish)
                assert answer == ("INVALID_ARGUMENT", "MALFORMED_MESSAGE")
        assert node.calls == []

    asyncio.run(work())


def test_calls_under_way_are_bounded_for_each_caller_and_nodes_are_never_kept_out(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(quotas, "CALLS", Share(each=2, sure=1, total=2, of_voter=4))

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
            vars(node.gate)["_handlers"][path] = node.gate._enforcer(path, handler)
            async with node.channel(Role.ADMIN) as admin, node.channel(Role.VIEWER) as viewer:
                calls = [asyncio.ensure_future(node.call(admin, path)) for _ in range(2)]
                for _ in calls:
                    await entered.acquire()
                assert await node.call(admin, path) == ("RESOURCE_EXHAUSTED", "TOO_MANY_CALLS")
                calls.append(asyncio.ensure_future(node.call(viewer, path)))
                await entered.acquire()  # one is sure, though the administrator has all there are
                assert await node.call(viewer, path) == ("RESOURCE_EXHAUSTED", "TOO_MANY_CALLS")
                async with node.channel(Role.NODE) as voter:
                    fetch = "/replication.v1.PeerService/FetchBlocks"
                    assert await node.call(voter, fetch) == ("OK", "")
                waiting.set()
                assert await asyncio.gather(*calls) == [("OK", "")] * 3
                assert await node.call(admin, path) == ("OK", ""), "the room is free again"

    asyncio.run(work())


async def until(condition: Callable[[], object]) -> None:
    while not condition():
        await asyncio.sleep(0.001)


def test_a_call_is_under_way_until_its_answer_was_read(monkeypatch: pytest.MonkeyPatch) -> None:
    """A viewer asked for a thousand pages, read none of them, and the node kept them all."""
    monkeypatch.setattr(quotas, "CALLS", Share(each=2, sure=1, total=2, of_voter=4))
    path = "/replication.v1.AuditService/GetHead"

    async def work() -> None:
        async with Node().running() as node:
            handler: Any = grpc.unary_unary_rpc_method_handler(answer_with(b"x" * 1_000))
            vars(node.gate)["_handlers"][path] = node.gate._enforcer(path, handler)
            certificate, key = issue(*node.authority, CLUSTER, Role.VIEWER, "greedy")
            address = f"127.0.0.1:{node.port}"
            context = tls_context(certificate, key)
            rude = await Connection.open(address, context, window=0)
            running = asyncio.ensure_future(rude.run())
            for _ in range(2):
                rude.call(path, b"")
            await until(lambda: sum(item.unread_bytes for item in node.gate._accounts.values()) == 2_000)
            credentials = grpc.ssl_channel_credentials(node.authority[0], key, certificate)
            async with (
                grpc.aio.secure_channel(address, credentials, options=NAMED) as same,
                node.channel(Role.ADMIN) as other,
            ):
                assert await node.call(same, path) == ("RESOURCE_EXHAUSTED", "TOO_MANY_CALLS")
                assert await node.call(other, path) == ("OK", "")
                rude.close()
                await running
                await until(lambda: not node.gate._calls._total)
                assert await node.call(same, path) == ("OK", "")

    asyncio.run(asyncio.wait_for(work(), 60))


def answer_with(answer: bytes) -> Any:
    async def one(request: Any, context: Any) -> bytes:
        return answer

    return one


def test_a_request_that_never_ends_keeps_nobody_waiting(monkeypatch: pytest.MonkeyPatch) -> None:
    """It is not read before its caller was let in, and few at a time."""
    monkeypatch.setattr(quotas, "RECEIVE_SECONDS", 0.2)
    path = "/replication.v1.AuditService/GetHead"
    refused = "/replication.v1.VotingService/Propose"

    async def work() -> None:
        async with Node().running() as node:
            certificate, key = issue(*node.authority, CLUSTER, Role.VIEWER, "slow")
            rude = await Connection.open(f"127.0.0.1:{node.port}", tls_context(certificate, key))
            running = asyncio.ensure_future(rude.run())
            streams = [rude.call(path, b"x", announced=4_000_000) for _ in range(8)]
            streams.append(rude.call(refused, b"x", announced=4_000_000))
            await until(lambda: rude.ended.keys() >= {streams[-1]})
            async with node.channel(Role.VIEWER) as other:
                assert await node.call(other, path) == ("OK", "")
            await until(lambda: rude.ended.keys() >= set(streams))
            await until(lambda: not node.gate._calls._total)
            assert node.calls == [path]
            rude.close()
            await running

    asyncio.run(asyncio.wait_for(work(), 60))


def test_streams_are_bounded_for_each_caller_and_voters_have_room_of_their_own(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(quotas, "STREAMS", Share(each=2, sure=1, total=2, of_voter=4))

    async def work() -> None:
        async with Node().running() as node:

            async def endless(request: Any, context: Any) -> AsyncIterator[empty_pb2.Empty]:
                yield empty_pb2.Empty()
                await asyncio.Event().wait()

            path = "/replication.v1.VotingService/Watch"
            handler = grpc.unary_stream_rpc_method_handler(
                endless, empty_pb2.Empty.FromString, empty_pb2.Empty.SerializeToString
            )
            vars(node.gate)["_handlers"][path] = node.gate._enforcer(path, handler)

            async def opened(channel: Any, count: int) -> list[Any]:
                streams = [channel.unary_stream(path)(b"") for _ in range(count)]
                for stream in streams:
                    assert await stream.read() == b""
                return streams

            async with (
                node.channel(Role.VIEWER) as viewer,
                node.channel(Role.ADMIN) as admin,
                node.channel(Role.NODE) as voter,
            ):
                streams = await opened(viewer, 2)
                assert await node.call(viewer, path) == ("RESOURCE_EXHAUSTED", "TOO_MANY_STREAMS")
                head = "/replication.v1.AuditService/GetHead"
                assert await node.call(viewer, head) == ("OK", ""), "calls have room of their own"
                streams += await opened(admin, 1)
                assert await node.call(admin, path) == ("RESOURCE_EXHAUSTED", "TOO_MANY_STREAMS")
                streams += await opened(voter, 4)
                assert await node.call(voter, path) == ("RESOURCE_EXHAUSTED", "TOO_MANY_STREAMS")
                for stream in streams:
                    stream.cancel()

                async def is_free() -> bool:
                    return await node.call(viewer, head) == ("OK", "") and not node.gate._streams._total

                while not await is_free():
                    await asyncio.sleep(0.01)

    asyncio.run(work())


def test_who_is_refused_too_often_waits_and_nobody_else(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(quotas, "REFUSALS_PER_SECOND", 0.1)  # the calls may take long
    monkeypatch.setattr(quotas, "REFUSAL_BURST", 3)

    async def work() -> None:
        async with Node().running() as node:
            path = "/replication.v1.VotingService/Propose"
            rubbish = b"\xff\xff\xff"
            async with node.channel(Role.OPERATOR) as rude, node.channel(Role.ADMIN) as polite:
                for _ in range(3):
                    assert (await node.call(rude, path, body=rubbish))[1] == "MALFORMED_MESSAGE"
                assert (await node.call(rude, path, body=rubbish, timeout=0.5))[0] == "DEADLINE_EXCEEDED"
                assert (await node.call(polite, path, body=rubbish))[1] == "MALFORMED_MESSAGE"
                assert await node.call(rude, path) == ("OK", ""), "what is right is answered at once"

    asyncio.run(work())


@pytest.mark.parametrize("method", ["Propose", "GetProposal", "Watch"])
def test_who_takes_too_much_time_waits_and_nobody_else(method: str, monkeypatch: pytest.MonkeyPatch) -> None:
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


def test_a_large_request_is_refused_before_it_is_parsed() -> None:
    async def work() -> None:
        async with Node().running() as node, node.channel(Role.NODE) as channel:
            body = bytes(quotas.REQUEST_BYTES + 1)
            answer = await node.call(channel, "/replication.v1.VotingService/Propose", body=body)
            assert answer == ("INVALID_ARGUMENT", "REQUEST_TOO_LARGE")

    asyncio.run(work())


def test_an_exception_in_a_stream_is_a_status_too() -> None:
    async def work() -> None:
        async with Node().running() as node:

            async def broken(request: Any, context: Any) -> AsyncIterator[empty_pb2.Empty]:
                yield empty_pb2.Empty()
                raise RefusedError("UNKNOWN_PROPOSAL", "gone")

            path = "/replication.v1.VotingService/Watch"
            handler = grpc.unary_stream_rpc_method_handler(
                broken, empty_pb2.Empty.FromString, empty_pb2.Empty.SerializeToString
            )
            vars(node.gate)["_handlers"][path] = node.gate._enforcer(path, handler)
            async with node.channel(Role.VIEWER) as viewer:
                assert await node.call(viewer, path) == ("NOT_FOUND", "UNKNOWN_PROPOSAL")

    asyncio.run(work())


def test_who_may_have_a_voter_vote() -> None:
    authority = create_authority("test")
    certificates = {
        (role, name): issue(*authority, CLUSTER, role, name)[0]
        for role, name in ((Role.NODE, "node-1"), (Role.NODE, "node-2"), (Role.OPERATOR, "alice"))
    }
    certificates |= {(Role.ADMIN, name): issue(*authority, CLUSTER, Role.ADMIN, name)[0] for name in "bc"}

    own = certificates[Role.NODE, "node-1"]
    forged = issue(*authority, CLUSTER, Role.NODE, "node-1")[0]  # by who has the authority's key
    for names, admitted in ((None, {"alice", "b", "c"}), (("alice", "b"), {"alice", "b"}), ((), set())):
        may_vote = MayVote("node-1", names, lambda: own)
        may_vote.require(caller_with(own))
        may_vote.require_no_other(caller_with(own))
        for pem in (certificates[Role.NODE, "node-2"], forged):
            for ask in (may_vote.require, may_vote.require_no_other):
                with pytest.raises(RefusedError) as caught:
                    ask(caller_with(pem))
                assert caught.value.reason == "ROLE_NOT_ALLOWED"
        for name in ("alice", "b", "c"):
            (pem,) = [pem for (_, its_name), pem in certificates.items() if its_name == name]
            may_vote.require_no_other(caller_with(pem))  # operators may have any node propose
            if name in admitted:
                may_vote.require(caller_with(pem))
                continue
            with pytest.raises(RefusedError, match="acp vote --node-dir") as caught:
                may_vote.require(caller_with(pem))
            assert caught.value.reason == "MAY_NOT_VOTE"


def test_the_certificate_of_now_is_a_voters_own() -> None:
    """After a renewal the one before is nobody's, though it is good for a while."""
    authority = create_authority("test")
    old, new = (issue(*authority, CLUSTER, Role.NODE, "node-1")[0] for _ in range(2))
    shown = [old]
    may_vote = MayVote("node-1", (), lambda: shown[0])
    before, after = map(caller_with, (old, new))
    may_vote.require(before)
    shown[0] = new
    may_vote.require(after)
    with pytest.raises(RefusedError):
        may_vote.require(before)
