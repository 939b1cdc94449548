"""Works out what is left of each limit, for the Limits page and for `acp policy limits`.

The ledger keeps the totals, so they come from a verified read. The maxima are in each voter's own policy files, and a
call needs a quorum of verdicts whose charges agree. This module therefore applies that rule to the limits which each
voter reports, and does not take a majority of them.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping
from contextlib import suppress
from itertools import chain
from typing import Any, NamedTuple

from msgspec import Struct
from msgspec.structs import replace

from replication._util.grouping import group_by_key
from replication._util.limits import MAX_PAGE_SIZE
from replication._util.search import Search
from replication.api.client.async_client import AsyncClient
from replication.api.client.read_rules import with_names
from replication.api.client.witnesses import at_least, confirmed
from replication.api.heights import HEIGHTS_VERSION
from replication.api.messages.tool_calls.permits import MAX_LISTED_VALUES, LimitList, LimitUsage, ListLimitsRequest
from replication.errors import UnavailableError, UsageError
from replication.policy.checks.labels import restricts
from replication.protocol.schema.tool_calls.charges import format_amount, units_of
from replication.protocol.schema.tool_calls.permits import agreeing
from replication.ui.activity.voters import VoterPanel


class LimitReport(Struct, frozen=True):
    """The limits that bind a call, with what a quorum of the responding voters would still permit."""

    node_id: str
    limits: tuple[LimitUsage, ...]
    """The totals, limit by limit. The exact match of a search comes first, and then the fullest."""
    verified: bool
    differing: tuple[str, ...] = ()
    """The voters whose own limits are not those that are listed."""
    blocked: tuple[str, ...] = ()
    """The IDs of the limits under which no call is permitted, because no quorum of voters has the same limits."""
    unsearched: tuple[str, ...] = ()
    """The voters that have ignored the search, as those of release 0.5 do, and have listed only the fullest values."""

    @property
    def notes(self) -> list[str]:
        """What a reader must know about the figures, in sentences."""
        notes = (
            (self.differing, "The limits of {} differ from this list, which shows what a quorum of voters permits."),
            (self.blocked, "No quorum of voters agrees on some limits, so no call under them is permitted."),
            (self.unsearched, "Only the fullest values were searched at {}. Upgrade those nodes to search all values."),
        )
        return [text.format(", ".join(names)) for names, text in notes if names]


class _Bound(NamedTuple):
    """What a voter's charges say about a limit. Sorting puts the strictest first."""

    max_units: int
    id: str
    exceeded: str

    @classmethod
    def of(cls, usage: LimitUsage) -> _Bound:
        return cls(units_of(usage.max), usage.id, usage.exceeded)


class _FittingVerdict(NamedTuple):
    """A stand-in for a voter's verdict on a call that fits."""

    charges: frozenset[_Bound]


async def read_limits(
    client: AsyncClient, read: Callable[[ListLimitsRequest], Awaitable[LimitList]], search: Search
) -> LimitReport:
    """Return the fullest totals of each limit that match a search. `read` is the client's verified read."""
    request = ListLimitsRequest(search.text)
    reports = await _ask_quorum(client, request)
    if not reports:
        agreed = await read(request)
        return combine_limits({agreed.node_id: agreed}, agreed, search, 1, 0)
    epoch = client.epoch_chain().latest
    # Each voter finds only the names that it knows, so the verified read asks for the totals by their digests.
    found = [[item.value_digest for item in own.limits if item.value_digest] for own in reports.values()]
    digests = {digest for own in found for digest in own[: MAX_PAGE_SIZE // len(found)]}
    can_select = search and epoch.rules.protocol_version >= HEIGHTS_VERSION
    agreed = await read(ListLimitsRequest(value_digests=tuple(digests) if can_select else ()))
    return combine_limits(reports, agreed, search, epoch.verdict_quorum, epoch.max_faulty)


async def _ask_quorum(client: AsyncClient, request: ListLimitsRequest) -> dict[str, LimitList]:
    """Return each voter's limits, or none if fewer than a quorum respond or the client cannot know the voters."""
    with suppress(UnavailableError, UsageError):
        panel = VoterPanel(client)
        reports = await panel.ask(lambda voter: panel.call(voter, request))
        if len(reports) >= panel.epochs.latest.verdict_quorum:
            return reports
    return {}


def combine_limits(
    reports: Mapping[str, LimitList], agreed: LimitList, search: Search, quorum: int, max_faulty: int
) -> LimitReport:
    """Combine each voter's limits with the totals of a verified read."""
    claims = [(voter, item) for voter, own in reports.items() for item in own.limits]
    bounds, blocked = set[_Bound](), set[str]()
    # A description starts with the name of its table in a policy file, which can be a pattern.
    tables = group_by_key(
        ((frozenset(item.agents), item.description.partition(": ")[0]), (voter, _Bound.of(item)))
        for voter, item in claims
    )
    for (agents, name), table in tables.items():
        # One quorum must agree on the limits of all tables that cover a call.
        covering = (tables[other] for other in tables if other[0] == agents and restricts(other[1], name))
        charged, own = group_by_key(chain.from_iterable(covering)), group_by_key(table)
        binding = _binding({voter: frozenset(charged.get(voter, ())) for voter in reports}, quorum, max_faulty)
        if binding is None and len(own) > max_faulty:
            binding = sorted(own.values(), key=min)[max_faulty]  # The strictest voters could all be faulty.
            blocked.update(bound.id for bound in binding)
        bounds |= _strictest({bound for _, bound in table}.intersection(binding or ()))
    used = _totals(claims, agreed, max_faulty)
    wordings = group_by_key((_Bound.of(item), (voter, _wording(item))) for voter, item in claims)
    limits = list[LimitUsage]()
    for bound in sorted(bounds, key=lambda bound: (confirmed(wordings[bound], 0)[0].description, bound)):
        room = 0 if bound.id in blocked else bound.max_units
        totals = (
            replace(limit, value_digest=digest, used=format_amount(units), left=format_amount(max(room - units, 0)))
            for limit in confirmed(wordings[bound], 0)[:1]
            for digest, units in used.get(bound.id, [("", 0)])
        )
        limits += _listed(with_names(totals, list(reports.values()), max_faulty), search)
    differing = (voter for voter, own in reports.items() if _strictest(map(_Bound.of, own.limits)) != bounds)
    ignoring = (voter for voter, item in claims if item.value_digest and not _matches(search, item))
    unsearched = tuple(dict.fromkeys(ignoring))
    return LimitReport(
        agreed.node_id, tuple(limits), agreed.verified, tuple(differing), tuple(sorted(blocked)), unsearched
    )


def _binding(bounds: Mapping[str, frozenset[_Bound]], quorum: int, max_faulty: int) -> Collection[_Bound] | None:
    """Return the bounds of the most permissive quorum whose verdicts can be submitted, or None if there is none."""
    claims: dict[str, Any] = {voter: _FittingVerdict(own) for voter, own in bounds.items()}
    signers = agreeing(claims, max_faulty)
    for bound in sorted({bound for voter in signers for bound in bounds[voter]}):
        others = agreeing({voter: claims[voter] for voter in signers if bound not in bounds[voter]}, max_faulty)
        signers = others if len(others) >= quorum else signers
    return {bound for voter in signers for bound in bounds[voter]} if len(signers) >= quorum else None


def _strictest(bounds: Iterable[_Bound]) -> set[_Bound]:
    """Drop each bound that a lower one on the same total makes pointless."""
    return set({(bound.id, bound.exceeded): bound for bound in sorted(bounds, reverse=True)}.values())


def _wording(item: LimitUsage) -> LimitUsage:
    return replace(item, name="", used="0", left="0", value="", value_digest="")


def _totals(
    claims: Iterable[tuple[str, LimitUsage]], agreed: LimitList, max_faulty: int
) -> dict[str, list[tuple[str, int]]]:
    """Return the digest and the amount of each total, by the limit's ID.

    The verified read lacks a total if too few voters have the same maximum. Then f + 1 voters must report the amount.
    """
    by_voter = {(item.id, item.value_digest, voter): units_of(item.used) for voter, item in claims}
    amounts = group_by_key((key[:2], units) for key, units in by_voter.items())
    used = {key: at_least(units, max_faulty) for key, units in amounts.items()}
    used |= {(item.id, item.value_digest): units_of(item.used) for item in agreed.limits}
    return group_by_key((limit_id, (digest, units)) for (limit_id, digest), units in used.items() if units)


def _matches(search: Search, item: LimitUsage) -> bool:
    return search.matches((item.description, *item.agents, item.value))


def _listed(totals: Iterable[LimitUsage], search: Search) -> list[LimitUsage]:
    typed = {search.text, *search.text.split()} - {""}
    found = (item for item in totals if _matches(search, item))
    return sorted(found, key=lambda item: (item.value not in typed, -units_of(item.used), item.value))[
        :MAX_LISTED_VALUES
    ]
