"""Measures restart, backup and verification before and after an archive, for two lengths of history.

    python -m tests.benchmarks.bench_archive

The history is older than the ledger remembers, and the same number of decisions follows it in both cases. Times are
CPU time. The last lines show the size of a decision certificate after 1 and after 100 checkpoints.

The first lines show what each kind of entry adds to a compressed archive. Every signed record gets a block of its own,
as in a quiet cluster, and a reviewed call has 1 KB of random words as arguments.
"""

from __future__ import annotations

import gzip
import random
import time
from collections.abc import Callable
from unittest.mock import patch

from msgspec import Raw
from tests.support.databases import database_bytes
from tests.support.protocol.checkpoints import archive_all, prepare
from tests.support.protocol.ledger_builder import LedgerBuilder, real_key
from tests.support.protocol.limits import agreed, charge, submit

from replication._util.codec import encode
from replication._util.limits import DAY_MS
from replication.admin.hosts.backups import _stored_lines
from replication.node.storage.checkpoints import prune
from replication.node.storage.store import Store
from replication.protocol.ledger import quotas
from replication.protocol.ledger.state import REMEMBERED_DAYS
from replication.protocol.schema.commands import Revoke
from replication.protocol.schema.proposals import Proposal
from replication.protocol.schema.tool_calls.commands import VerdictRoot
from replication.verify import verify_certificate, verify_export

HISTORIES = (512, 4096)
REMAINING = 100
SAMPLES = 100

DAILY_CALLS = 20 * 8640
"""The calls of 20 agents that each make one every 10 s."""


def cpu_ms(work: Callable[[], object]) -> float:
    started = time.process_time()
    work()
    return 1000 * (time.process_time() - started)


def describe(builder: LedgerBuilder) -> str:
    connection = builder.store.database.connection
    restart = cpu_ms(lambda: Store.attach(connection, builder.genesis))
    verification = cpu_ms(lambda: verify_export(builder.export(), builder.genesis))
    return (
        f"database {len(database_bytes(connection)) // 1000:,} KB, restart {restart:.0f} ms, "
        f"backup {sum(map(len, _stored_lines(builder.store))) // 1000:,} KB, verification {verification:,.0f} ms"
    )


def decide_slowly(builder: LedgerBuilder, proposal: Proposal) -> None:
    builder.block(builder.batch(proposal))
    for ballot in builder.votes(proposal, approve="m1 m2 m3", reason="checked with the customer"):
        builder.block(ballot)


def add_root(builder: LedgerBuilder, rng: random.Random) -> None:
    builder.block(builder.sign("m1", VerdictRoot, first=1000 * builder.height, size=1000, root=rng.randbytes(32).hex()))


def add_limited_call(builder: LedgerBuilder, rng: random.Random) -> None:
    submit(builder, agreed(builder, charge(rng.randrange(1000), 10**6)))


def add_review(builder: LedgerBuilder, rng: random.Random) -> None:
    words = " ".join("".join(rng.choices("etaoinshrdlu", k=7)) for _ in range(125))
    decide_slowly(builder, builder.pending_call(builder.request(arguments=Raw(encode({"text": words})))))


def add_revoked_grant(builder: LedgerBuilder, _rng: random.Random) -> None:
    decide_slowly(builder, builder.grant())
    builder.block(builder.sign("m1", Revoke, proposal_id=f"prop-{builder.store.state.proposals:04d}"))


def measure_size(title: str, add: Callable[[LedgerBuilder, random.Random], None]) -> int:
    """Print the sizes of one kind of entry, and return its bytes in all archives if there is one archive a day."""
    builder = LedgerBuilder(key=real_key)
    rng = random.Random(0)
    for _ in range(SAMPLES):
        add(builder, rng)
    charged = sum(quotas.usage(builder.store.state).values())
    builder.block(after_ms=DAY_MS)
    archived, repeated = (len(gzip.compress(b"".join(lines), 6)) for lines in (archive_all(builder), builder.export()))
    print(
        f"{title}: {charged // SAMPLES:,} bytes charged, {archived // SAMPLES:,} in its archive, "
        f"{repeated // SAMPLES:,} in each further archive of the next {REMEMBERED_DAYS} days"
    )
    return (archived + REMEMBERED_DAYS * repeated) // SAMPLES


def measure(history: int) -> None:
    builder = LedgerBuilder(key=real_key)
    for _ in range(history):
        builder.decide(reject=True)
    for _ in range(REMEMBERED_DAYS + 1):
        builder.block(after_ms=DAY_MS)
    print(f"{history:,} decisions: {describe(builder)}")
    builder.change(prepare(builder.store))
    print(f"  applying the checkpoint: {cpu_ms(lambda: list(prune(builder.store))):,.0f} ms")
    for _ in range(REMAINING):
        builder.decide(reject=True)
    print(f"  archived, with {REMAINING} later decisions: {describe(builder)}")


def measure_certificate(checkpoints: int) -> None:
    builder = LedgerBuilder(key=real_key)
    for _ in range(checkpoints):
        builder.block(after_ms=DAY_MS)
        archive_all(builder)
    builder.decide()
    certificate = builder.certificate(builder.store.state.proposals)
    verification = cpu_ms(lambda: verify_certificate(certificate, builder.genesis))
    print(
        f"After {checkpoints} checkpoints: certificate {len(certificate):,} bytes, verification {verification:.0f} ms"
    )
    print(f"  {describe(builder)}")


if __name__ == "__main__":
    with patch(
        "replication.protocol.schema.genesis.check_ca"
    ):  # The builder's genesis file has no certificate authority.
        daily = 4 * 24 * measure_size("A verdict root", add_root)
        daily += DAILY_CALLS // 100 * measure_size("A limited call", add_limited_call)
        daily += DAILY_CALLS // 200 * measure_size("A reviewed call", add_review)
        daily += DAILY_CALLS // 200 * measure_size("A grant with its revocation", add_revoked_grant)
        print(f"A year of 20 busy agents: at most {365 * daily // 2**20:,} MiB of archives")
        for length in HISTORIES:
            measure(length)
        for count in 1, 100:
            measure_certificate(count)
