"""What a key file may believe of nodes, and what `acp doctor` says about approvers."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace
from tests.support.ledger_builder import LedgerBuilder
from tests.unit.admin.test_doctor import NODES, changed, evidence, only, status
from tests.unit.ui.test_notification_messages import OPEN

from replication.admin.doctor import diagnose
from replication.api.messages import ApprovalInfo, ApproverInfo, DeviceInfo, FollowsInfo, GetProposalRequest, VoteValue
from replication.client import AsyncClient
from replication.client.errors import NotFoundError, UnavailableError
from replication.ui.text.status import followers


def agreed(*answers: object, seconds: float = 30) -> Any:
    """What a client makes of these answers of m1 to m4, which come in this order. None never comes."""
    epoch = LedgerBuilder().epoch

    async def ask(_request: object, _seconds: float, node: str) -> object:
        answer = answers[epoch.ids.index(node)]
        if isinstance(answer, Exception):
            raise answer
        return answer or await asyncio.Event().wait()

    client: Any = SimpleNamespace(
        succession=lambda: SimpleNamespace(latest=epoch),
        follow_epochs=lambda *_, **__: asyncio.sleep(0),
        _ask=ask,
        handle=SimpleNamespace(may_learn=True),
    )
    return asyncio.run(AsyncClient.agreed(client, GetProposalRequest("prop-0001"), seconds=seconds))


@pytest.mark.usefixtures("fast_signatures")
def test_one_voter_neither_deceives_nor_delays() -> None:
    unknown = NotFoundError("no such proposal")
    for first in "lie", unknown, None:
        assert agreed(first, unknown, "truth", "truth") == "truth"
    assert agreed({"n": 1}, {"n": True}, {"n": 1}, None)["n"] is not True
    with pytest.raises(NotFoundError):
        agreed("lie", unknown, unknown, unknown)
    with pytest.raises(UnavailableError, match="Fewer than 2 voters"):
        agreed("lie", "truth", None, None, seconds=0.01)


@pytest.mark.parametrize(
    ("names", "who"), [("anna anna * bob", "anna"), ("* * * bob", "any operator"), ("a a b b", "")]
)
def test_the_doctor_finds_one_approver_with_a_quorum(names: str, who: str) -> None:
    answers = {node: status(node, may_vote=(name,)) for node, name in zip(NODES, names.split(), strict=True)}
    expected = [f"{who} can cast the votes of a quorum: node-1, node-2, node-3"] if who else []
    assert [finding.what for finding in diagnose(evidence(answers))] == expected


def approver(name: str, *places: str) -> ApproverInfo:
    return ApproverInfo(name, (DeviceInfo(b"", "phone", places),), 1, ("oncall",))


@pytest.mark.parametrize(
    ("needed", "words", "said"),
    [
        (2, "", "it takes 2 more approvals from @anna, @bob or @carl, so that keys of 2 places agree"),
        (2, "+anna", "it takes 1 more approval from @carl, so that"),
        (2, "+anna +bob", "it takes 1 more approval from @carl, so that"),
        (2, "+anna -carl", "too few approvers or places are left"),
        (2, "-carl", "too few approvers or places are left"),
        (3, "+anna +carl", "it takes 1 more approval from @bob."),
        (2, "+anna +carl", ""),
    ],
)
def test_it_is_said_whom_followers_wait_for(needed: int, words: str, said: str) -> None:
    approvers = [approver("anna", "https://one"), approver("bob", "https://one"), approver("carl", "https://two")]
    values = {"+": VoteValue.APPROVE, "-": VoteValue.REJECT}
    approvals = tuple(ApprovalInfo(word[1:], values[word[0]], "", 0, b"", 1) for word in words.split())
    follows = dict.fromkeys(("m1", "m2"), FollowsInfo("oncall", needed, 2)) | {"m3": FollowsInfo("a lie", 1, 1)}
    found = followers(replace(OPEN, approvals=approvals), follows, approvers, 1)
    assert found.startswith(f"The group oncall decides for m1, m2: {said}") if said else not found
    assert "a lie" not in found
    assert not followers(replace(OPEN, action="governance"), follows, approvers, 1)


def test_the_doctor_finds_a_group_of_one_place() -> None:
    answers = changed("node-2", follows=FollowsInfo("oncall", 2, 2))
    approvers = [approver("anna", "https://one"), approver("bob", "https://one")]
    assert "keys of 2 places" in only(evidence(answers, approvers=approvers))[2]
    assert diagnose(evidence(answers, approvers=[*approvers, approver("carl")])) == []
