"""Permits for tests, signed with a `LedgerBuilder`'s keys or issued by a real cluster with a bank's policy."""

from __future__ import annotations

import asyncio
import secrets
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from msgspec import Raw
from msgspec.structs import replace
from tests.support import acp_processes
from tests.support.protocol.ledger_builder import LedgerBuilder
from tests.support.real_cluster import Cluster, provisioned_cluster, until

from agent_consensus import PermitClient, results
from agent_consensus.errors import ReviewExpiredError
from agent_consensus.formats.names import covers
from replication._util.codec import decode, encode
from replication.admin.enrollment.addresses import pick_free_ports
from replication.admin.enrollment.provision import configure
from replication.api.messages.voting import ProposalInfo
from replication.enforcer.gate.gate import Gate
from replication.enforcer.permits.enforcer import PermitEnforcer
from replication.enforcer.permits.store import STORE_FILE, CallStore
from replication.enforcer.sidecar.tokens import TokenStore
from replication.errors import PermitDeniedError, PermitPendingError
from replication.node.setup.config import PermitSettings
from replication.policy.settings import PolicyKind, PolicySettings
from replication.protocol.schema.tool_calls.permits import (
    Permit,
    PermitRequest,
    PermitVerdict,
    SignedVerdicts,
    VerdictValue,
    is_head_of,
)

RULES = """\
[tools."*"]
skip = ["origin"]
deny = [
  { when = "has(args.abroad) && args.abroad == true", reason = "not abroad" },
  { when = "has(args.amount) && args.amount > 5000", reason = "too much" },
]
review = "!has(args.amount) || args.amount >= 1000 && args.amount <= 5000"

[[proposal]]
when = "true"
vote = "approve"
reason = "small"
"""
"""A bank's policy. Amounts from 1,000 to 5,000 need a review, and so does a call without an amount."""

LENIENT_RULES = RULES.replace(
    "args.amount >= 1000", "args.amount >= 1000 && !(has(context.trusted) && context.trusted)"
)
"""The variant of `RULES` at two voters of a mixed `bank_cluster`, which needs no review in a trusted run."""


def request_for(cluster: str, now_ms: int, amount: int = 900, /, **overrides: Any) -> PermitRequest:
    """Return a permit request in which agent-7 calls the tool `pay`."""
    arguments = Raw(encode({"amount": amount}))
    call_id = secrets.token_hex(16)
    return replace(
        PermitRequest(cluster, "enforcer", "agent-7", "pay", arguments, Raw(b"{}"), call_id, now_ms), **overrides
    )


def signed(
    builder: LedgerBuilder, voter: str, request: PermitRequest, value: Any = "allow", number: int = 7
) -> SignedVerdicts:
    """Return a signed batch of three verdicts, of which the first is on `request`."""
    others = (
        PermitVerdict.to(replace(request, call_id="other"), number + step, VerdictValue.ALLOW, "") for step in (1, 2)
    )
    verdicts = (PermitVerdict.to(request, number, value, ""), *others)
    return SignedVerdicts.by(builder.keys[voter], builder.genesis.cluster, verdicts)


def permit_for(builder: LedgerBuilder, request: PermitRequest, values: str = "allow allow allow") -> Permit:
    """Return a permit with one verdict from `values` for each of the first voters."""
    verdicts = zip(builder.epoch.ids, values.split(), strict=False)
    return Permit(request, {voter: signed(builder, voter, request, value).proof(0) for voter, value in verdicts})


def signed_form(permit: results.Permit) -> Permit:
    """Return the request, the verdicts and the decision certificate of a permit that a client received."""
    return decode(permit.text.encode(), Permit)


@asynccontextmanager
async def local_enforcer(cluster: Cluster) -> AsyncIterator[PermitEnforcer]:
    """Run the sidecar's enforcer in this process, so that a test can patch or observe it."""
    enforcer = PermitEnforcer(cluster.directory, Gate.from_directory(cluster.directory))
    try:
        yield enforcer
    finally:
        await enforcer.close()


@contextmanager
def bank_cluster(
    directory: Path,
    commit_interval_seconds: int = 1,
    policy_text: str = RULES,
    *,
    is_mixed: bool = False,
    log_arguments: bool = True,
    **more: Any,
) -> Iterator[Cluster]:
    """Run a cluster of four voters with the `RULES` policy, and keep its gate up to date."""
    (directory / "rules.toml").write_text(policy_text)
    policy = PolicySettings(PolicyKind.FILE, str(directory / "rules.toml"))
    if is_mixed:
        (lenient := directory / "lenient.toml").write_text(LENIENT_RULES)
        more["policies"] = dict.fromkeys(("node-3", "node-4"), PolicySettings(PolicyKind.FILE, str(lenient)))
    with provisioned_cluster(directory / "c", start=False, policy=policy, **more) as cluster:
        for node in cluster.ids:
            configure(
                cluster.node_dir(node),
                permits=PermitSettings(commit_interval_seconds=commit_interval_seconds, log_arguments=log_arguments),
            )
        cluster.start()
        cluster.start_gate()
        yield cluster


def make_logged_calls(cluster: Cluster, agent: str, *tools: str, voters: int = 4) -> None:
    """Call the tools in turn with the argument `SECRET`, and wait until `voters` voters have logged each call.

    A permit needs only a quorum, so a client that goes on at once may never deliver its request to the slowest voter.
    That voter's objection is then missing, and the outcome is unknown while one of the other voters is down.
    """

    def count_logged(tool: str) -> int:
        calls = cluster.acp("permits", "--json", "--last", "100").json["calls"]
        return sum(call["tool"] == tool and len(call["verdicts"]) == voters for call in calls)

    def make_call(tool: str) -> None:
        before = count_logged(tool)
        with suppress(PermitDeniedError, PermitPendingError):
            permits.permit(agent, tool, {"note": "SECRET"}, wait=False)
        until(lambda: count_logged(tool) > before, f"{voters} voters have logged the call")

    permits = cluster.permits()
    for tool in tools:
        make_call(tool)


class RunningSidecar(NamedTuple):
    """A sidecar process. `address` is its `--listen` address, as `127.0.0.1:PORT` or `unix:PATH`."""

    address: str
    directory: Path
    log: Path
    process: Any

    def token(self, name: str, *, is_gateway: bool = False) -> str:
        """Create a token for an agent, or for a gateway that may name any agent."""
        return TokenStore(self.directory).create(name, is_gateway=is_gateway)


@contextmanager
def running_sidecar(cluster: Cluster | Path, *options: str, address: str = "") -> Iterator[RunningSidecar]:
    """Run `acp sidecar` on `address` or on a free port. Callers need a token unless `options` has `--agent NAME`."""
    directory = cluster if isinstance(cluster, Path) else cluster.directory
    address = address or f"127.0.0.1:{pick_free_ports(1)[0]}"
    log = directory / f"sidecar-{secrets.token_hex(4)}.log"
    process = acp_processes.start("sidecar", "--dir", str(directory), "--listen", address, *options, log=log)
    try:
        until(lambda: process.poll() is not None or "listening on" in log.read_text(), "the sidecar is listening")
        assert process.poll() is None, log.read_text()
        yield RunningSidecar(address, directory, log, process)
    finally:
        process.terminate()
        process.wait(30)


def has_head(directory: Path, request: PermitRequest, head: str) -> bool:
    """Return whether a request of the sidecar in `directory` has the salted form of a transcript's head."""
    with closing(CallStore(directory / STORE_FILE)) as store:
        return request.transcript != head and is_head_of(request, head, store.mask_key())


def fill_slots(permits: PermitClient, agent: str, at_once: int = 20) -> None:
    """Use the 128 slots of an agent of the bank with 140 calls, in batches of `at_once` simultaneous calls.

    The last batch competes for too few slots. A large batch needs a machine that is not busy with other suites,
    because the sidecar withdraws a call that the voters have not proposed within `SUBMISSION_SECONDS`.
    """

    async def request(amounts: range) -> list[object]:
        calls = (permits.apermit(agent, "pay", {"amount": amount}, wait=False) for amount in amounts)
        return list(await asyncio.gather(*calls, return_exceptions=True))

    amounts = range(3000, 3140)
    results: list[object] = []
    for first in range(0, len(amounts), at_once):
        results += asyncio.run(request(amounts[first : first + at_once]))
    outcomes = Counter(map(type, results))
    assert outcomes == {PermitPendingError: 128, ReviewExpiredError: 12}, outcomes
    assert all(result.proposal_id for result in results if isinstance(result, PermitPendingError))


def approvers_decide(cluster: Cluster, agent: str, vote: str = "approve") -> None:
    """Cast manual votes on the oldest pending tool call of an agent or its sub-agents until the call is decided."""

    def calls(node: str) -> list[ProposalInfo]:
        return [proposal for proposal in client.list_proposals("open", node=node) if covers(agent, proposal.target)]

    with cluster.client() as client:
        for node in cluster.ids:
            waiting = until(partial(calls, node))
            if client.vote(waiting[0].id, vote, "I looked at it", node=node).decided:
                return
