"""Measures the charge for a reviewed call, and how many such calls of one agent fit into the default audit log.

    python -m tests.benchmarks.bench_capacity

Each call has 1 KB of arguments. It and each of its three votes get a block of their own, as in a quiet cluster.
"""

from __future__ import annotations

from msgspec import Raw
from tests.support.protocol.checkpoints import archive_all
from tests.support.protocol.ledger_builder import LedgerBuilder

from acp_harness.simulation.signatures import fast_signatures
from replication._util.codec import encode
from replication._util.limits import DAY_MS
from replication.protocol.ledger import quotas
from replication.protocol.schema.tool_calls.commands import VerdictRoot
from replication.protocol.schema.voting_rules import ClusterRules

CALLS = 500
ARGUMENTS = Raw(encode({"text": "x" * 1000}))


def main() -> None:
    """Print the figures of the guide on data retention."""
    builder = LedgerBuilder(rules=ClusterRules())
    empty = builder.store.state
    for _ in range(CALLS):
        proposal = builder.pending_call(builder.request(arguments=ARGUMENTS))
        builder.block(builder.batch(proposal))
        for ballot in builder.votes(proposal, approve="m1 m2 m3", reason="checked with the customer"):
            builder.block(ballot)
    charge = quotas.usage(builder.store.state)["m1 share"] // CALLS
    [(stored,)] = builder.store.database.query("SELECT page_count * page_size FROM pragma_page_count, pragma_page_size")
    print(f"A reviewed call is charged {charge:,} bytes, and takes {stored // CALLS:,} bytes on disk.")
    print(f"One agent can make {4 * (quotas.room(empty, quotas.payer(proposal)) // charge):,} reviewed calls.")
    builder.block(builder.sign("m2", VerdictRoot, first=builder.now_ms, size=1000, root="0" * 64))
    yearly = 365 * 24 * quotas.usage(builder.store.state)["m2 share"]
    print(f"One verdict root per hour fills a share in {quotas.room(empty, ('m2 share',)) / yearly:.0f} years.")
    builder.block(after_ms=DAY_MS)
    archive_all(builder)
    kept = quotas.usage(builder.store.state)["m1 share"] // CALLS
    print(f"After an archive, the short record of a review is charged {kept:,} bytes.")


if __name__ == "__main__":
    with fast_signatures():
        main()
