"""Downloads the voters' verdict logs for an audit of permits."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence

from msgspec import structs

from replication._util.codec import decode
from replication._util.limits import MAX_PAGE_SIZE
from replication.api import messages
from replication.client.async_client import AsyncClient
from replication.client.config import ClientConfig
from replication.errors import ReplicationError, ResponseError
from replication.schema.genesis import Genesis
from replication.schema.permits import Permit
from replication.verify import EpochChain
from replication.verify.permits import LogExcerpt, PermitAudit, check_excerpt


async def audit_permits(
    config: ClientConfig,
    genesis: Genesis,
    query: messages.ListVerdictsRequest,
    permits: Sequence[Permit] = (),
    seconds: float = 60.0,
) -> tuple[PermitAudit, dict[str, str]]:
    """Download and verify excerpts of every voter's verdict log.

    Excerpts that fail verification are omitted.

    Args:
        config: The connection settings.
        genesis: The genesis file against which excerpts are verified.
        query: The filter for verdicts. Each voter returns its newest `query.page_size` matches.
        permits: If not empty, each voter returns its verdicts in these permits, and `query` is ignored.
        seconds: The time limit for each voter.

    Returns:
        The input for `verify.permits.verify_audit`, and an error message for each voter whose log is incomplete.
    """
    epochs = EpochChain(genesis)
    excerpts = list[LogExcerpt]()
    problems = dict[str, str]()

    async def collect(client: AsyncClient, voter: str, request: messages.ListVerdictsRequest) -> None:
        remaining = request.page_size
        while remaining > 0:
            request = structs.replace(request, page_size=min(remaining, MAX_PAGE_SIZE))
            page = await client.list_verdicts(request, node=voter)
            for excerpt in (decode(raw, LogExcerpt) for raw in page.excerpts):
                remaining -= max(len(excerpt.verdicts), 1)
                if excerpt.voter != voter or remaining < 0:
                    raise ResponseError("the node returned verdicts that were not requested")
                check_excerpt(excerpt, epochs)
                excerpts.append(excerpt)
            request = structs.replace(request, before=page.next)
            remaining = remaining if page.next else 0

    async def read_log(client: AsyncClient, voter: str) -> None:
        numbers = [permit.verdicts[voter].verdict.number for permit in permits if voter in permit.verdicts]
        try:
            async with asyncio.timeout(seconds):
                await client.follow_epochs(epochs, node=voter)
                for request in (
                    [messages.ListVerdictsRequest(1, number + 1) for number in numbers] if permits else [query]
                ):
                    await collect(client, voter, request)
        except (ReplicationError, TimeoutError) as error:
            problems[voter] = str(error) or f"the node did not return all verdicts within {seconds:g} s"

    async with AsyncClient(config, rounds=1, timeout_seconds=seconds) as client:
        queried = set[str]()
        voters = {endpoint.voter_id for endpoint in config.endpoints}
        while voters:  # Repeat for the newer voters that the epoch proofs reveal.
            await asyncio.gather(*(read_log(client, voter) for voter in voters))
            queried |= voters
            voters = set(epochs.latest.ids) - queried if config.discover_voters else set()
    return PermitAudit(time.time_ns() // 1_000_000, tuple(epochs.proofs), tuple(excerpts), tuple(permits)), problems
