"""Seeded, varied histories of proposals, as a stopped cluster and as a session of the library."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

from tests.benchmarks import bench_pages
from tests.support.protocol.ledger_builder import LedgerBuilder
from tests.support.real_cluster import provisioned_cluster

from replication._util.limits import DAY_MS
from replication._util.times import host_time_ms
from replication.consensus import ConsensusConfig, ConsensusProtocol
from replication.node.setup.directory import LOG_FILE
from replication.policy.settings import PolicyKind, PolicySettings
from replication.protocol.schema.proposals import Vote

VOTERS = ("node-1", "node-2", "node-3", "node-4")
POLICY = f"""{bench_pages.POLICY}
lookup = {{ skip = ["origin"] }}

[[proposal]]
when = "has(evidence.score) && double(evidence.score) >= 0.5"
vote = "approve"
reason = "The score is high."
"""
ACTIONS = {"quarantine": 40, "restrict": 15, "terminate": 20, "escalate": 20, "release": 5}
WORDS = "invoice refund upload token customer Zürich 請求書 export shell mailbox twice unknown host database".split()  # noqa: SIM905
OPEN_SHARE = 0.02


class Incident(NamedTuple):
    """A proposal with its votes. One that has a single vote stays open."""

    action: str
    target: str
    evidence: dict[str, Any]
    votes: dict[str, tuple[str, str]]
    is_executed: bool


def incidents(size: int, seed: int) -> Iterator[Incident]:
    random = Random(seed)

    def text(longest: int) -> str:
        return " ".join(random.choices(WORDS, k=random.randint(0, longest)))

    for number in range(size):
        [action] = random.choices(list(ACTIONS), list(ACTIONS.values()))
        agent = random.randrange(size)
        target = random.choice((f"agent-{agent}", f"crew-{agent % 40}/worker-{agent}", f"billing.eu-west.{agent:08x}"))
        score = round(0.001 + 0.998 * random.betavariate(3, 1.5), 3)
        evidence: dict[str, Any] = {"score": score, "order": f"order-{number:05}", "summary": text(25)}
        if random.random() < 0.2:
            evidence["calls"] = [
                {"tool": text(1), "bytes": random.randrange(10**6)} for _ in range(random.randint(1, 20))
            ]
        usual, other = ("approve", "reject") if score >= 0.5 else ("reject", "approve")
        values = [usual] * 3 + random.choices((usual, other, "abstain"), (8, 1, 1))
        count = 1 if random.random() < OPEN_SHARE and action != "release" else 4
        voters = random.sample(VOTERS, count)
        votes = {voter: (value, text(6)) for voter, value in zip(voters, values, strict=False)}
        is_task = action in ("terminate", "escalate") and usual == "approve" and count > 1
        yield Incident(action, target, evidence, votes, is_task and random.random() < 0.7)


def library_session(size: int, seed: int) -> ConsensusProtocol:
    session = ConsensusProtocol(VOTERS, config=ConsensusConfig(max_active_proposals=size + 100))
    for action, target, evidence, votes, is_executed in incidents(size, seed):
        name = session.propose(next(iter(votes)), action, target, evidence, 0)
        for voter, vote in votes.items():
            session.vote(name, voter, *vote)
        if len(votes) > 1 and session.tally(name).approved and is_executed:
            session.execute(name)
    return session


def commit_incidents(ledger: LedgerBuilder, size: int, seed: int) -> None:
    """Commit the proposals in blocks of 1 to 64, with a grant in every tenth."""
    random = Random(seed)
    remaining = list(incidents(size, seed))
    while remaining:
        count = round(2 ** random.uniform(0, 6))
        block, remaining = remaining[:count], remaining[count:]
        by = random.choice(VOTERS)
        pairs = [(ledger.proposal(item.action, item.target, by=by, evidence=item.evidence), item) for item in block]
        votes = {
            voter: [Vote(proposal.digest, *item.votes[voter]) for proposal, item in pairs if voter in item.votes]
            for voter in VOTERS
        }
        ballots = [ledger.ballot(voter, *own) for voter, own in votes.items() if own]
        ledger.block(ledger.batch(*(proposal for proposal, _ in pairs)), *ballots, after_ms=1)
        if receipts := [ledger.receipt(by, proposal) for proposal, item in pairs if item.is_executed]:
            ledger.block(*receipts, after_ms=1)
        if random.random() < 0.1:
            ledger.granted(by=by, life_ms=60 * DAY_MS, agent=f"buyer-{len(remaining)}")


def built_cluster(store: Path, size: int, seed: int) -> Path:
    """Return the directory of a cluster that has never run. It has `size` proposals, and as many verdicts."""
    directory = store / f"{size}-{seed}"
    if not directory.exists():
        partial = directory.with_suffix(".partial")
        shutil.rmtree(partial, ignore_errors=True)
        partial.mkdir(parents=True)
        (partial / "policy.toml").write_text(POLICY)
        bench_pages.write_log(partial / LOG_FILE, size, max(size // 10, 1), host_time_ms() - 60_000)
        policy = PolicySettings(PolicyKind.FILE, str(partial / "policy.toml"))
        with provisioned_cluster(partial / "c", start=False, policy=policy, rules=bench_pages.RULES) as cluster:
            bench_pages.fill(cluster, partial / LOG_FILE, lambda ledger: commit_incidents(ledger, size, seed))
        partial.rename(directory)
    return directory / "c"
