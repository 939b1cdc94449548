"""Every RPC has exactly one handler among a node's services."""

from types import SimpleNamespace

import pytest

from replication.api.messages.voting import CastVoteRequest
from replication.api.methods import CALLS
from replication.node.server import service_method

VOTING = SimpleNamespace(cast_vote=object())
AUDIT = SimpleNamespace(get_head=object())


def test_service_method_with_one_handler_returns_it():
    assert service_method(CALLS[CastVoteRequest], [AUDIT, VOTING]) is VOTING.cast_vote


@pytest.mark.parametrize("services", [[AUDIT], [VOTING, AUDIT, VOTING]], ids=["none", "two"])
def test_service_method_without_exactly_one_handler_fails(services):
    with pytest.raises(ValueError, match="values to unpack"):
        service_method(CALLS[CastVoteRequest], services)
