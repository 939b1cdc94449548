"""Reads the voters' recent votes from a cluster, and tests them for shared dissent."""

from __future__ import annotations

import asyncio
from collections import defaultdict
from collections.abc import Sequence
from contextlib import aclosing

from replication._util.limits import MAX_PAGE_SIZE, RECENT_ENTRIES
from replication.api.client.async_client import AsyncClient
from replication.api.messages.voting import GetHistoryRequest
from replication.consensus.dissent import MIN_VOTERS, SharedDissent, find_shared_dissent
from replication.errors import VerificationError


async def recent_shared_dissent(client: AsyncClient, voters: Sequence[str]) -> SharedDissent:
    """Test the counted and late votes in the entries that `acp audit report` covers by default.

    Raises:
        VerificationError: Too few voters confirm the votes. One node's word must not accuse anyone.
    """
    if len(voters) < MIN_VOTERS:
        return find_shared_dissent(())
    after = max(0, (await client.audit_head()).audit_size - RECENT_ENTRIES - 1)
    votes: defaultdict[str, dict[str, str]] = defaultdict(dict)
    for voter in voters:
        async with aclosing(client.pages(GetHistoryRequest(voter, MAX_PAGE_SIZE, after))) as pages:
            async for page in pages:
                if not page.verified:
                    raise VerificationError(f"too few voters have confirmed the votes of {voter}")
                for item in page.items:
                    votes[item.proposal_id][voter] = item.vote.value
    return await asyncio.to_thread(find_shared_dissent, votes.values())
