"""Tests that the console votes only for the grant that its user saw."""

from __future__ import annotations

import asyncio
from functools import partial
from unittest.mock import AsyncMock, MagicMock, Mock

import pytest
from starlette.exceptions import HTTPException

from replication.api.messages.tool_calls.reviews import GrantInfo, GrantOffer
from replication.api.messages.voting import ProposalInfo
from replication.consensus import VoteValue
from replication.errors import UnavailableError
from replication.protocol.schema.tool_calls.grants import Grant
from replication.ui.console.cache import SubmittedVote
from replication.ui.console.context import Console
from replication.ui.console.offers import choices, chosen_grants
from replication.ui.console.pages.grants import _revoke
from replication.ui.console.pages.proposal import _approve_grant

ANN, EVE = (Grant("support", "send_email", "to", f'"{name}@example.com"') for name in ("ann", "eve"))


def call_with(*offers: GrantOffer) -> ProposalInfo:
    return Mock(grant_offers=offers)


def test_chosen_grants_after_the_offers_changed_never_returns_another_value() -> None:
    (choice,) = choices(call_with(GrantOffer(ANN), GrantOffer(EVE)))
    form = {next(iter(choice.grants)): "on", "ends_ms": "5"}
    assert chosen_grants(call_with(GrantOffer(EVE), GrantOffer(ANN)), form, 0) == [ANN.until(5)]
    with pytest.raises(HTTPException):
        chosen_grants(call_with(GrantOffer(EVE)), form, 0)


def test_choices_with_a_new_proposal_leave_every_open_dialog_unchanged() -> None:
    (free,) = choices(call_with(GrantOffer(ANN)))
    short, long = (choices(call_with(GrantOffer(ANN, (GrantInfo("prop-0002", ANN.until(end)),)))) for end in (5, 9))
    assert short[1] == long[1] == free
    assert len({short[0].id, long[0].id, free.id}) == 3


@pytest.mark.parametrize("confirmed", [None, EVE.until(5), ANN.until(9)])
def test_find_grant_with_the_id_of_another_proposal_fails(confirmed: Grant | None) -> None:
    proposal = Mock(grant=confirmed, approved=True, approvals=())
    console = Console(Mock(ask=AsyncMock(return_value=proposal)), "http://localhost", Mock())
    with pytest.raises(HTTPException):
        asyncio.run(console.find_grant("prop-0002", ANN.until(5), ["node-1"]))


@pytest.mark.parametrize(("decided", "vote"), [(True, None), (False, Mock(value="reject"))])
def test_find_grant_that_the_user_cannot_approve_fails(*, decided: bool, vote: object) -> None:
    proposal = Mock(grant=ANN, approved=False, decided=decided, approvals=(), vote_of=lambda _: vote)
    console = Console(Mock(ask=AsyncMock(return_value=proposal)), "http://localhost", Mock())
    with pytest.raises(HTTPException, match="no longer approve"):
        asyncio.run(console.find_grant("prop-0002", ANN, ["node-1"]))


def test_find_grant_that_one_of_several_voters_rejected_succeeds() -> None:
    votes = {"faulty": Mock(value="reject")}
    proposal = Mock(grant=ANN, approved=False, decided=False, approvals=(), vote_of=votes.get)
    console = Console(Mock(ask=AsyncMock(return_value=proposal)), "http://localhost", Mock())
    assert asyncio.run(console.find_grant("prop-0002", ANN, ["faulty", "correct"])) is proposal


def test_failed_vote_for_a_grant_is_reported() -> None:
    proposal = Mock(decided=False, approvals=(), vote_of=lambda _: None)
    vote = SubmittedVote(VoteValue.APPROVE, problems={"node-1": "node-1 is offline"})
    cache = Mock(submit_vote=AsyncMock(return_value=vote))
    console = MagicMock(find_grant=AsyncMock(return_value=proposal), cache=cache)
    console.approve = partial(Console.approve, console)
    with pytest.raises(HTTPException, match="node-1 is offline"):
        asyncio.run(_approve_grant(console, ANN, ("node-1",), ""))


def test_revocation_goes_to_every_voter_and_fails_only_if_all_do() -> None:
    voters = ["pretends", "offline", "correct"]
    console = AsyncMock(require_user=lambda _: Mock(voters=voters), redirect=Mock())
    revoke = console.client.revoke_grant
    revoke.side_effect = [None, UnavailableError("offline"), None]
    asyncio.run(_revoke(console, MagicMock()))
    assert [call.kwargs["node"] for call in revoke.await_args_list] == voters
    revoke.side_effect = UnavailableError("offline")
    with pytest.raises(UnavailableError):
        asyncio.run(_revoke(console, MagicMock()))
