"""Permits for tests: signed with the keys of a `LedgerBuilder`, or given by a real cluster with the rules of a bank."""

from __future__ import annotations

import secrets
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from msgspec import Raw
from msgspec.structs import replace
from tests.support import acp_processes
from tests.support.ledger_builder import LedgerBuilder
from tests.support.real_cluster import Cluster, made_cluster, until

from replication._util.codec import encode
from replication.admin.provision import configure
from replication.api.messages import ProposalInfo
from replication.consensus.families import covers
from replication.node.config import PermitSettings
from replication.policy.settings import PolicySettings
from replication.schema.permits import Permit, PermitRequest, PermitVerdict, SignedVerdicts

RULES = """\
[[rule]]
when = 'action == "permit" && has(evidence.arguments.abroad) && evidence.arguments.abroad == true'
vote = "reject"
reason = "not abroad"

[[rule]]
when = 'action != "permit" || evidence.arguments.amount < 1000'
vote = "approve"
reason = "small"

[[rule]]
when = 'evidence.arguments.amount > 5000'
vote = "reject"
reason = "too much"

[[rule]]
when = 'evidence.context.trusted && voter in ["node-3", "node-4"]'
vote = "approve"
reason = "a trusted run"
"""
"""From 1,000 to 5,000 approvers are wanted; in a trusted run, by two of the voters only."""


def request_for(cluster: str, now_ms: int, amount: int = 900, /, **other: Any) -> PermitRequest:
    """agent-7 wants to pay."""
    arguments = Raw(encode({"amount": amount}))
    call_id = secrets.token_hex(16)
    return replace(
        PermitRequest(cluster, "enforcer", "agent-7", "pay", arguments, Raw(b"{}"), call_id, now_ms), **other
    )


def signed(
    book: LedgerBuilder, voter: str, request: PermitRequest, value: Any = "allow", number: int = 7
) -> SignedVerdicts:
    """A batch in which this verdict is the first of three."""
    others = (PermitVerdict.to(replace(request, call_id="other"), number + step, "allow", "") for step in (1, 2))
    verdicts = (PermitVerdict.to(request, number, value, ""), *others)
    return SignedVerdicts.by(book.keys[voter], book.genesis.cluster, verdicts)


def permit_for(book: LedgerBuilder, request: PermitRequest, values: str = "yes yes yes") -> Permit:
    """With the verdicts of the first voters."""
    said = zip(book.epoch.ids, values.split(), strict=False)
    return Permit(request, {voter: signed(book, voter, request, value).proof(0) for voter, value in said})


@contextmanager
def bank_cluster(directory: Path, record_seconds: int = 1, **more: Any) -> Iterator[Cluster]:
    """Four voters with `RULES`, and their gate."""
    (directory / "rules.toml").write_text(RULES)
    policy = PolicySettings("cel", str(directory / "rules.toml"))
    with made_cluster(directory / "c", start=False, policy=policy, **more) as cluster:
        for node in cluster.ids:
            configure(cluster.node_dir(node), permits=PermitSettings(record_seconds=record_seconds))
        cluster.start()
        cluster.keep_gate()
        yield cluster


@contextmanager
def gateway_service(cluster: Cluster, *options: str) -> Iterator[Path]:
    """`acp gate --permits`; its socket."""
    place = cluster.directory / "permits.sock"
    log = cluster.directory / f"gateway-{secrets.token_hex(4)}.log"
    words = ("gate", "--dir", str(cluster.directory), "--permits", f"unix:{place}", *options)
    process = acp_processes.start(*words, log=log)
    try:
        until(lambda: log.exists() and "answering at" in log.read_text(), "the gateway service verdicts")
        yield place
    finally:
        process.terminate()
        process.wait(30)


def approvers_decide(cluster: Cluster, agent: str, vote: str = "approve") -> None:
    """The approvers of as many voters as it takes vote on the oldest call of an agent, or of one below it."""

    def calls(node: str) -> list[ProposalInfo]:
        return [one for one in client.list_proposals("open", node=node) if covers(agent, one.target)]

    with cluster.client() as client:
        for node in cluster.ids:
            waiting = until(partial(calls, node))
            if client.vote(waiting[0].id, vote, "I looked at it", node=node).decided:
                return
