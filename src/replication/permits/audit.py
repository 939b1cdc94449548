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
from replication.client.config import ClusterHandle
from replication.client.errors import ResponseError
from replication.errors import ReplicationError
from replication.schema.genesis import Genesis
from replication.schema.permits import Permit
from replication.verify import Succession
from replication.verify.permits import LogExcerpt, PermitAudit, check_excerpt


async def audit_permits(
    handle: ClusterHandle,
    genesis: Genesis,
    query: messages.ListAnswersRequest,
    permits: Sequence[Permit] = (),
    seconds: float = 60.0,
) -> tuple[PermitAudit, dict[str, str]]:
    """What the members' logs have, for `verify.permits.verify_audit`; and, by member, why it has not shown all.

    Each is asked for the answers that it gave in `permits`, or else for the newest `query.page_size` that match, and
    has `seconds` for it. What does not verify is left out.
    """
    known, excerpts, problems = Succession(genesis), list[LogExcerpt](), dict[str, str]()

    async def collect(client: AsyncClient, member: str, ask: messages.ListAnswersRequest) -> None:
        left = ask.page_size
        while left > 0:
            ask = structs.replace(ask, page_size=min(left, MAX_PAGE_SIZE))
            page = await client.list_answers(ask, node=member)
            for excerpt in (decode(raw, LogExcerpt) for raw in page.excerpts):
                left -= max(len(excerpt.answers), 1)
                if excerpt.member != member or left < 0:
                    raise ResponseError("it shows answers that it was not asked for")
                check_excerpt(excerpt, known)
                excerpts.append(excerpt)
            ask, left = structs.replace(ask, before=page.next), left if page.next else 0

    async def read_log(client: AsyncClient, member: str) -> None:
        numbers = [permit.answers[member].answer.number for permit in permits if member in permit.answers]
        try:
            async with asyncio.timeout(seconds):
                await client.follow_epochs(known, node=member)
                for ask in [messages.ListAnswersRequest(1, number + 1) for number in numbers] if permits else [query]:
                    await collect(client, member, ask)
        except (ReplicationError, TimeoutError) as error:
            problems[member] = str(error) or f"it has not shown all within {seconds:g} s"

    async with AsyncClient(handle, rounds=1, timeout_seconds=seconds) as client:
        asked, members = set[str](), {endpoint.member_id for endpoint in handle.endpoints}
        while members:  # and then those whom these prove to have come later
            await asyncio.gather(*(read_log(client, member) for member in members))
            asked |= members
            members = set(known.latest.ids) - asked if handle.may_learn else set()
    return PermitAudit(time.time_ns() // 1_000_000, tuple(known.links), tuple(excerpts), tuple(permits)), problems
