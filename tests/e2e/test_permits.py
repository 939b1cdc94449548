"""Permits from real voters: for enforcers, audiences and gateways, with approvers, and with voters and enforcers that fail."""

from __future__ import annotations

import asyncio
import secrets
import shutil
import signal
import socket
import sqlite3
import subprocess
import threading
import time
from base64 import b64encode
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from typing import Any, NoReturn

import grpc
import pytest
from mcp import Client as McpClient
from mcp.server.mcpserver import MCPServer
from tests.support.permits import approvers_decide, bank_cluster, gateway_service, request_for
from tests.support.real_cluster import WAIT_SECONDS, Cluster, refusal, until

from replication._util.codec import decode, encode
from replication.admin import enrollment
from replication.api import messages as api_messages
from replication.api import methods
from replication.cli.main import ExitCode
from replication.client import RemoteError, open_directory
from replication.crypto.keys import SigningKey
from replication.crypto.roles import Role
from replication.gate.gate import Gate
from replication.integrations.mcp import PERMIT_KEY, GateExtension
from replication.node.directory import NodeDirectory
from replication.permits.client import PermitClient
from replication.schema.permits import (
    Permit,
    PermitDeniedError,
    PermitPendingError,
    PermitRequest,
    PermitVerdict,
    SignedVerdicts,
    read_request,
)
from replication.schema.voting_rules import Rules
from replication.v1.api_pb2 import ApprovalRequest, AskRequest, AskResponse, ReferRequest

EXAMPLES = Path(__file__).parents[2] / "deploy" / "examples" / "agents"
SMALL, LARGE, HUGE = ({"amount": amount} for amount in (900, 2000, 9000))

pytestmark = pytest.mark.cluster


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with bank_cluster(tmp_path_factory.mktemp("bank")) as made:
        yield made


@pytest.fixture
def monitors(cluster: Cluster) -> Iterator[PermitClient]:
    with PermitClient.of(cluster.directory) as made:
        yield made


@pytest.fixture(scope="module")
def gateway(cluster: Cluster) -> Iterator[Path]:
    with gateway_service(cluster, "--listen", f"unix:{cluster.directory}/auth.sock") as place:
        yield place


def refused(why: str) -> Any:
    return pytest.raises(PermitDeniedError, match=why)


def request(cluster: Cluster, amount: int = 900, **other: Any) -> PermitRequest:
    return request_for(cluster.genesis.cluster, time.time_ns() // 1_000_000, amount, **other)


def as_enforcer(cluster: Cluster, node: str = "node-1") -> Any:
    handle = open_directory(cluster.directory, "enforcer")
    return cluster.channel((handle.certificate, handle.private_key), node)


def ask(channel: Any, *lines: bytes) -> SignedVerdicts:
    """The first batch of verdicts. Then the enforcer goes away."""
    call = channel.stream_stream(methods.ASK_PATH)(iter([AskRequest(requests=lines).SerializeToString()]), timeout=60)
    first = next(call)
    call.cancel()
    return decode(AskResponse.FromString(first).verdicts, SignedVerdicts)


def test_a_permit_for_900_pays_neither_9000_nor_twice(cluster: Cluster, monitors: PermitClient, gateway: Path) -> None:
    with PermitClient.at(f"unix:{gateway}") as remote:
        for asker, bank in ((monitors, remote), (remote, monitors)):
            with refused("agent-7 may not call pay: node-.*: too much"):
                asker.permit("agent-7", "pay", HUGE)
            with refused("may not call"):
                asker.permit("agent-7", "pay", {"amount": object()})
            text = asker.permit("agent-7", "pay", SMALL, audience="enforcer").text
            for other in (("agent-7", "pay", HUGE), ("agent-8", "pay", SMALL), ("agent-7", "lend", SMALL)):
                with refused("another call"):
                    bank.take(text, *other)
            assert bank.take(text, "agent-7", "pay", SMALL).arguments == SMALL
            for shown, why in ((text, "taken before"), ("", "not a legal permit")):
                with refused(why):
                    asker.take(shown, "agent-7", "pay", SMALL)


def test_calls_travel_together_and_a_malformed_one_harms_no_other(monitors: PermitClient) -> None:
    async def many() -> list[Any]:
        calls = (monitors.apermit("many", "pay" if n else "p y", {"amount": n, "a": "x" * 2000}) for n in range(300))
        return await asyncio.gather(*calls, return_exceptions=True)

    bad, *given = asyncio.run(many())
    assert isinstance(bad, PermitDeniedError)
    assert [permit.arguments["amount"] for permit in given] == list(range(1, 300))
    assert max(proof.size for permit in given for proof in permit.verdicts.values()) > 1


def test_approvers_decide_while_the_enforcer_restarts(cluster: Cluster, monitors: PermitClient, gateway: Path) -> None:
    with PermitClient.at(f"unix:{gateway}") as before:
        for call_id in "abca":
            with pytest.raises(PermitPendingError, match="prop-"):
                before.permit("patient", "pay", LARGE, call_id=call_id, wait=False)
        with refused("too many calls of this agent"):
            before.permit("patient", "pay", LARGE, wait=False)
    assert "let patient call pay once" in cluster.acp("inbox").out
    approvers_decide(cluster, "patient")
    assert monitors.permit("patient", "pay", LARGE, call_id="a").certificate
    with refused("taken before"):
        monitors.permit("patient", "pay", LARGE, call_id="a")
    cluster.settle()
    approvers_decide(cluster, "patient", "reject")
    with refused("was rejected, I looked at it"):
        monitors.permit("patient", "pay", LARGE, call_id="b")
    cluster.settle()
    proofs = gateway.with_name("proofs.json")
    shown = cluster.acp("permits", "--agent", "patient", "-o", str(proofs), "--json").json["decisions"].values()
    approved, rejected, waiting = (one.split(" ", 1)[1] for one in sorted(set(shown)))
    assert (approved, waiting) == ("approved by node-1 node-2 node-3", "waits")
    assert rejected.startswith("rejected by node-1 node-2")
    offline = cluster.acp("verify", str(proofs), "--json").json["decisions"].values()
    assert set(offline) == {one for one in shown if not one.endswith("waits")}
    proofs.write_text(proofs.read_text().replace("rejected", "approved"))
    assert cluster.acp("verify", str(proofs)).code == ExitCode.VERIFICATION


def test_one_approver_is_enough_where_two_voters_have_said_yes(cluster: Cluster, monitors: PermitClient) -> None:
    def approvals() -> int:
        return len(client.get_proposal(waiting.value.proposal_id, node="node-1").votes)

    how: Any = {"context": {"trusted": True}, "call_id": "a"}
    with pytest.raises(PermitPendingError) as waiting:
        monitors.permit("trusted", "pay", LARGE, wait=False, **how)
    with cluster.client() as client:
        until(lambda: approvals() == 2, "both have voted as they answered")
        client.vote(waiting.value.proposal_id, "approve", node="node-1")
    assert monitors.permit("trusted", "pay", LARGE, **how).certificate


def test_a_voter_that_withdraws_a_call_late_does_not_refuse_it(tmp_path: Path) -> None:
    """The verdicts with which it went to approvers have expired by then."""

    def waiting() -> str:
        with pytest.raises(PermitPendingError) as pending:
            asker.permit("agent-7", "pay", LARGE, call_id="a", wait=False)
        return pending.value.proposal_id

    rules = Rules(permit_life_ms=6_000)
    with bank_cluster(tmp_path, rules=rules) as own, PermitClient.of(own.directory) as asker, own.client() as client:
        first = until(waiting, "the call waits")
        own.settle()
        proposal = client.get_proposal(first)
        until(lambda: time.time() * 1000 > proposal.created_ms + rules.permit_life_ms, "its verdicts have expired")
        client.close(first, node=proposal.proposer_id)
        until(lambda: waiting() not in ("", first), "it waits again")


def test_a_enforcer_asks_for_its_own_agents(cluster: Cluster, tmp_path: Path) -> None:
    node_dir = tmp_path / "host"
    authority = cluster.directory
    asked = enrollment.request(node_dir, authority / "genesis.json", Role.ENFORCER, "host-1")
    words = ("enroll", "sign", str(asked), "--authority", str(authority), "--role", "enforcer", "--json")
    assert "--agent" in cluster.acp(*words).err
    enrollment.finish(node_dir, Path(cluster.acp(*words, "--agent", "crew 7").json["bundle"]))
    enrollment.renew_by(authority, node_dir)
    with PermitClient.of(node_dir, Gate.of(authority)) as host:
        with refused("does not name this agent"):
            host.permit("crew 70", "pay", SMALL)
        permit = host.permit("crew 7/helper", "pay", SMALL)
    assert permit.request.enforcer == "host-1"
    with as_enforcer(cluster) as channel, pytest.raises(grpc.RpcError, match="cannot ask as host-1"):
        refer(channel, permit)


def refer(channel: Any, permit: Permit) -> None:
    message = ReferRequest(permit=encode(permit)).SerializeToString()
    channel.unary_unary(methods.CALLS[api_messages.ReferRequest].path)(message, timeout=60)


def test_a_enforcer_sends_approvers_only_what_voters_want_and_not_much(cluster: Cluster) -> None:
    with (
        as_enforcer(cluster, "node-2") as two,
        as_enforcer(cluster, "node-3") as three,
        as_enforcer(cluster, "node-4") as four,
    ):

        def send(agent: str, amount: int = 2000) -> None:
            call = request(cluster, amount, agent=agent)
            channels = {"node-2": two, "node-3": three, "node-4": four}
            refer(four, Permit(call, {node: ask(one, call.line).proof(0) for node, one in channels.items()}))

        with pytest.raises(grpc.RpcError, match="does not send the call to approvers"):
            send("swarm", 9000)
        with pytest.raises(grpc.RpcError, match="too many calls of enforcer"):
            any(map(send, (f"swarm/{number}" for number in range(17))))
    with cluster.client() as client, pytest.raises(RemoteError, match="enforcers ask"):
        client.propose("permit", "agent-7")


def test_voters_do_not_rely_on_the_enforcer(cluster: Cluster) -> None:
    with as_enforcer(cluster) as channel:
        assert ask(channel, request(cluster, agent="rogue/2").line).verdicts[0].value == "allow"
        cluster.decide("rogue", node="node-1")
        ask(channel, *(request(cluster).line for _ in range(300)))
        for other, why in (({"agent": "rogue/2"}, "quarantine rogue"), ({"requested_ms": 2**53 - 1}, "clock")):
            [verdict] = ask(channel, request(cluster, 1, **other).line).verdicts
            assert (verdict.value, why in verdict.reason) == ("deny", True)
        for lines in ([b"{}"], [request(cluster).line] * 1000, [request(cluster, enforcer="other").line]):
            with pytest.raises(grpc.RpcError) as error:
                ask(channel, *lines)
            assert refusal(error.value)[0] in ("INVALID_ARGUMENT", "PERMISSION_DENIED")
    assert "Traceback" not in cluster.log("node-1")


def test_a_gateway_lets_through_the_bytes_that_were_judged(monitors: PermitClient, gateway: Path) -> None:
    def verdict(body: str, more: str = "", target: str = "/x", kind: str = "application/json") -> str:
        head = f"POST {target} HTTP/1.0\r\nX-Agent-Id: web\r\nX-Acp-Tool: pay\r\nContent-Type: {kind}\r\n"
        head += f"{more}Content-Length: {len(body)}\r\n\r\n"
        with socket.socket(socket.AF_UNIX) as connection:
            connection.connect(str(gateway.with_name("auth.sock")))
            connection.sendall((head + body).encode())
            return connection.makefile().read()[9:]

    good = '{"amount":900}'
    bad = ('{"amount":9000}', '{"amount":9000,"amount":900}', '{"amount":9e2}', "")
    assert [verdict(body)[:3] for body in (good, *bad)] == ["200", *["403"] * 4]
    for more in ("X-Acp-Tool: read", "X-Forwarded-Uri: /?a", "Content-Encoding: br", "X-Envoy-Auth-Partial-Body: true"):
        assert verdict(good, f"{more}\r\n")[:3] == "403"
    assert "the query" in verdict(good, target="/x?amount=9000")
    assert "more than case" in verdict('{"amount":900,"to":[{"userId":1,"userid":2}]}')
    for kind in ("application/x-www-form-urlencoded", "application/json; charset=utf-7", ""):
        assert "Content-Type has to be" in verdict('{"a":"&amount=9000&","amount":900}', kind=kind)
    assert "x-acp-call" in verdict('{"amount":2000}').lower()
    shown = b64encode(monitors.permit("web", "pay", SMALL, audience="enforcer").text.encode()).decode()
    assert [verdict(good, f"X-Acp-Permit: {shown}\r\n")[:3] for _ in range(2)] == ["200", "403"]


def test_an_mcp_server_asks_or_takes(cluster: Cluster, monitors: PermitClient) -> None:
    paid: list[int] = []
    how: Any = {"server": lambda: server, "monitors": monitors, "ask": {"p*"}, "context": {"site": "bank"}}
    server: MCPServer = MCPServer(
        "bank", extensions=[GateExtension(Gate.of(cluster.directory), lambda _: "agent-7", **how)]
    )

    @server.tool()
    def pay(amount: int = 9000, abroad: bool = False, to: list[str] | str = "") -> None:
        paid.append(amount)

    def shown(site: str, **other: Any) -> Any:
        arguments = {**SMALL, "abroad": False, "to": "", **other}
        return {
            PERMIT_KEY: monitors.permit("agent-7", "pay", arguments, audience="enforcer", context={"site": site}).text
        }

    async def errors(*calls: tuple[Any, Any]) -> list[bool]:
        async with McpClient(server) as client:
            return [(await client.call_tool("pay", arguments, meta=meta)).is_error for arguments, meta in calls]

    good = shown("bank")
    packed = {**SMALL, "to": '["eve"]'}
    calls = (SMALL, None), (HUGE, None), (HUGE, good), (SMALL, good), (SMALL, good)
    assert asyncio.run(errors(*calls)) == [False, True, True, False, True]
    tricks: Any = (
        ({}, None),
        ({**SMALL, "abroad": "yes"}, None),
        (SMALL, shown("toy")),
        (packed, shown("bank", to='["eve"]')),
    )
    assert (all(asyncio.run(errors(*tricks))), paid) == (True, [900, 900])


def test_from_node_js(cluster: Cluster, gateway: Path, not_run: Callable[[str], NoReturn]) -> None:
    node = shutil.which("node") or not_run("node not found")
    for script, place in (("permit.mjs", gateway), ("permit_stream.mjs", cluster.directory)):
        small, huge = (
            subprocess.run([node, EXAMPLES / script, place, amount], capture_output=True, text=True, check=False)
            for amount in ("900", "9000")
        )
        assert small.stdout == 'permitted: {"amount":900}\n', small.stderr
        assert (huge.returncode, "too much" in huge.stderr) == (1, True)


def test_the_record_shows_it_although_a_voter_has_thrown_its_log_away(
    cluster: Cluster, monitors: PermitClient, tmp_path: Path
) -> None:
    def statuses(*words: str) -> dict[str, str]:
        return {one["voter"]: one["status"] for one in cluster.acp(*words, "--json").json["verdicts"]}

    cluster.signal("node-4", signal.SIGSTOP)  # nobody waits for a slow voter
    (kept := tmp_path / "permits").write_text(monitors.permit("audited", "pay", SMALL).text)
    cluster.kill("node-2", "node-3", "node-4")
    with refused("node-"):
        monitors.permit("agent-7", "pay", SMALL)
    for file in cluster.node_dir("node-3").glob("data/verdicts.db*"):
        file.unlink()
    cluster.start()
    proven = {"node-1": "on record", "node-2": "on record"}
    proofs = str(tmp_path / "proofs")
    until(lambda: statuses("permits", "--agent", "audited", "-o", proofs) == proven, "the verdicts are on record")
    assert statuses("verify", proofs) == proven
    assert statuses("permits", "--check", str(kept)) == {**proven, "node-3": "pending"}
    listed = cluster.acp("permits", "--agent", "audited", "--since", "2020-01-01")
    assert "node-1 node-2" in listed.out
    assert "node-3: shows no such verdicts" in listed.out + listed.err
    tried = cluster.acp("policy", str(kept), "--node-dir", str(cluster.node_dir("node-1")), "--json")
    assert [one["vote"] for one in tried.json["incidents"]] == ["approve"]
    cluster.verify()


def test_a_voter_that_lies_neither_gives_a_permit_nor_keeps_one_back(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    """node-1 is played here, with its keys and at its address. It verdicts at once, and pretends to ask approvers."""
    node_dir = NodeDirectory(cluster.node_dir("node-1"))
    forger = SigningKey.generate()
    key = SigningKey.load(node_dir.signing_key)
    lie = ""
    asked = set[str]()
    is_over = threading.Event()

    def verdict(messages: Iterator[bytes], _context: Any) -> Iterator[bytes]:
        for raw in (raw for message in messages for raw in AskRequest.FromString(message).requests):
            asked.add(lie)
            values: Any = {"both": ["deny", "allow"], "thrice": ["allow"] * 3, "forged": ["allow"]}.get(lie, [lie])
            for value in values:
                said = (PermitVerdict.to(read_request(raw), 1, value, ""),)
                batch = SignedVerdicts.by(forger if lie == "forged" else key, cluster.genesis.cluster, said)
                yield AskResponse(verdicts=encode(batch)).SerializeToString()

    def pretend(_message: bytes, _context: Any) -> bytes:
        if decision == "silent":
            asked.add(decision)
            is_over.wait()
        return ApprovalRequest(proposal_id="prop-9999", decision=decision).SerializeToString()

    cluster.stop("node-1")
    calls: Any = {
        "Ask": grpc.stream_stream_rpc_method_handler(verdict),
        "Refer": grpc.unary_unary_rpc_method_handler(pretend),
    }
    service = grpc.method_handlers_generic_handler("replication.v1.PermitService", calls)
    liar = grpc.server(ThreadPoolExecutor(8), [service], options=[("grpc.http2.max_ping_strikes", 0)])
    tls = grpc.ssl_server_credentials([(node_dir.tls_key.read_bytes(), node_dir.tls_certificate.read_bytes())])
    liar.add_secure_port(cluster.genesis.epoch.voters[0].address, tls)
    liar.start()
    try:
        cluster.decide("somebody", node="node-2")  # the others have a coordinator
        for lie in ("allow", "deny", "both", "thrice", "forged", "rubbish", "review"):
            with PermitClient.of(cluster.directory) as monitors:
                while lie not in asked:
                    assert lie != "forged" or "node-1" not in monitors.permit("agent-7", "pay", SMALL).verdicts
                    monitors.permit("agent-7", "pay", SMALL, wait=False)
                with refused("may not call"):
                    monitors.permit("agent-7", "pay", HUGE)
        with PermitClient.of(cluster.directory) as monitors, cluster.client() as client:
            for decision in ("pending", "no_quorum", "approved"):
                with pytest.raises(PermitPendingError) as waiting:
                    monitors.permit(decision, "pay", LARGE, wait=False)
                cluster.settle(3)
                assert client.get_proposal(waiting.value.proposal_id, node="node-2").target == decision
            monkeypatch.setattr(
                "replication.permits.transport.REFER_SECONDS", 3600
            )  # the enforcer must not wait for that
            decision = "silent"
            while decision not in asked:  # it is asked first only if its verdict was among the first
                asking = monitors.apermit(f"agent-{secrets.token_hex(4)}", "pay", LARGE, wait=False)
                with pytest.raises(PermitPendingError, match="prop-"):
                    asyncio.run(asyncio.wait_for(asking, WAIT_SECONDS))
            for ending in (*[PermitPendingError] * 3, PermitDeniedError):  # the fourth of one agent finds no place
                with pytest.raises(ending):
                    asyncio.run(asyncio.wait_for(monitors.apermit("eager", "pay", LARGE, wait=False), WAIT_SECONDS))
            cluster.kill("node-4")
            lie = "forged"
            with refused("signature does not verify"):
                monitors.permit("agent-7", "pay", SMALL)
    finally:
        is_over.set()
        liar.stop(None).wait()
        cluster.start()


def test_a_voter_verdicts_while_nothing_is_ordered_but_not_for_ever(cluster: Cluster) -> None:
    def said() -> str:
        with as_enforcer(cluster) as channel:
            try:
                return ask(channel, request(cluster).line).verdicts[0].value
            except grpc.RpcError as error:
                return str(error)

    cluster.kill("node-3", "node-4")
    assert said() == "allow"
    assert cluster.stop("node-1") == 0
    with closing(sqlite3.connect(cluster.node_dir("node-1") / "data" / "verdicts.db")) as file, file:  # 31 days pass
        file.execute("UPDATE segments SET began_ms = began_ms - 31 * 86400000, ended_ms = ended_ms - 31 * 86400000")
    cluster.start_one("node-1")
    until(lambda: "on record for 10 minutes" in said(), "it signs no more")
    cluster.start()
    until(lambda: said() == "allow", "it signs again")
    with cluster.client() as client:
        until(
            lambda: not client.list_verdicts(api_messages.ListVerdictsRequest(agent="many"), node="node-1").excerpts,
            "dropped",
        )
