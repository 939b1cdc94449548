"""TODO: describe this module (split from permits/transport.py)."""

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
from replication.client.errors import ResponseError
from replication.errors import ReplicationError
from replication.schema.genesis import Genesis
from replication.schema.permits import Permit
from replication.verify import EpochChain
from replication.verify.permits import LogExcerpt, PermitAudit, check_excerpt


async def audit_permits(
    handle: ClientConfig,
    genesis: Genesis,
    query: messages.ListVerdictsRequest,
    permits: Sequence[Permit] = (),
    seconds: float = 60.0,
) -> tuple[PermitAudit, dict[str, str]]:
    """What the voters' logs have, for `verify.permits.verify_audit`; and, by voter, why it has not shown all.

    Each is asked for the verdicts that it gave in `permits`, or else for the newest `query.page_size` that match, and
    has `seconds` for it. What does not verify is left out.
    """
    known = EpochChain(genesis)
    excerpts = list[LogExcerpt]()
    problems = dict[str, str]()

    async def collect(client: AsyncClient, voter: str, ask: messages.ListVerdictsRequest) -> None:
        left = ask.page_size
        while left > 0:
            ask = structs.replace(ask, page_size=min(left, MAX_PAGE_SIZE))
            page = await client.list_verdicts(ask, node=voter)
            for excerpt in (decode(raw, LogExcerpt) for raw in page.excerpts):
                left -= max(len(excerpt.verdicts), 1)
                if excerpt.voter != voter or left < 0:
                    raise ResponseError("it shows verdicts that it was not asked for")
                check_excerpt(excerpt, known)
                excerpts.append(excerpt)
            ask = structs.replace(ask, before=page.next)
            left = left if page.next else 0

    async def read_log(client: AsyncClient, voter: str) -> None:
        numbers = [permit.verdicts[voter].verdict.number for permit in permits if voter in permit.verdicts]
        try:
            async with asyncio.timeout(seconds):
                await client.follow_epochs(known, node=voter)
                for ask in [messages.ListVerdictsRequest(1, number + 1) for number in numbers] if permits else [query]:
                    await collect(client, voter, ask)
        except (ReplicationError, TimeoutError) as error:
            problems[voter] = str(error) or f"it has not shown all within {seconds:g} s"

    async with AsyncClient(handle, rounds=1, timeout_seconds=seconds) as client:
        asked = set[str]()
        voters = {endpoint.voter_id for endpoint in handle.endpoints}
        while voters:  # and then those whom these prove to have come later
            await asyncio.gather(*(read_log(client, voter) for voter in voters))
            asked |= voters
            voters = set(known.latest.ids) - asked if handle.may_learn else set()
    return PermitAudit(time.time_ns() // 1_000_000, tuple(known.links), tuple(excerpts), tuple(permits)), problems
