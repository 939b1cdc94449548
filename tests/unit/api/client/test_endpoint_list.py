"""The client's list of endpoints: those of its verified epoch, or without a genesis file those that nodes report."""

from __future__ import annotations

from dataclasses import replace

import pytest
from tests.support.protocol.recorder import make_genesis

from replication.api.client import ClientConfig, Endpoint, transport
from replication.api.client.epochs import KnownEpochs
from replication.api.client.transport import EndpointList
from replication.errors import UnknownNodeError
from replication.protocol.schema.epochs import MAX_VOTERS, Epoch, Voter
from replication.protocol.schema.voting_rules import ClusterRules
from replication.verify import EpochChain

CONFIGURED = (Endpoint("a.example:7001", "node-1"), Endpoint("b.example:7001", "node-2"))
CONFIG = ClientConfig(CONFIGURED, b"", b"", b"")
A, B = CONFIGURED
C = Endpoint("c.example:7001", "node-3")
MOVED_A = Endpoint("moved.example:7001", "node-1")
TUNNEL_TO_A = Endpoint("localhost:7001", "node-1")


def epoch_of(*endpoints: Endpoint) -> Epoch:
    voters = (
        Voter(endpoint.voter_id, bytes([number] * 32), b"", address=endpoint.address)
        for number, endpoint in enumerate(endpoints)
    )
    return Epoch(0, tuple(voters), ClusterRules())


def after_changes(config: ClientConfig, *memberships: tuple[Endpoint, ...]) -> EndpointList:
    """Return the list of a client that started with the voters A and B, and then verified further epochs."""
    chain = EpochChain(make_genesis())
    chain.epochs = [epoch_of(A, B)]
    endpoint_list = EndpointList(config, KnownEpochs(chain))
    chain.epochs += [epoch_of(*voters) for voters in memberships]
    return endpoint_list


@pytest.mark.parametrize(
    ("configured", "voters", "expected"),
    [
        pytest.param((A, B), (A, B, C), (A, B, C), id="added"),
        pytest.param((A, B), (B, C), (B, C), id="replaced"),
        pytest.param((A, B), (MOVED_A, B), (B, MOVED_A), id="moved"),
        pytest.param((B, A), (A, B, C), (B, A, C), id="configured order"),
        pytest.param((TUNNEL_TO_A,), (MOVED_A, C), (TUNNEL_TO_A, MOVED_A, C), id="own address"),
    ],
)
def test_endpoint_list_follows_the_newest_verified_epoch(
    configured: tuple[Endpoint, ...], voters: tuple[Endpoint, ...], expected: tuple[Endpoint, ...]
) -> None:
    assert after_changes(replace(CONFIG, endpoints=configured), voters).endpoints == expected


def test_endpoint_list_resolves_a_former_voter_to_its_last_address() -> None:
    endpoint_list = after_changes(CONFIG, (MOVED_A, B), (B, C))
    assert endpoint_list.endpoints_of("node-1") == (MOVED_A,)
    with pytest.raises(UnknownNodeError, match="Known voters: node-2, node-3"):
        endpoint_list.endpoints_of("node-9")


def test_node_cannot_override_verified_voter_address() -> None:
    endpoint_list = after_changes(CONFIG, (A, B, C))
    for false_report in ([], [("node-3", "evil.example:1")]):
        endpoint_list.learn(false_report)
        assert endpoint_list.endpoints == (A, B, C)
        assert not endpoint_list.lacks("node-3")


def test_endpoint_list_keeps_configured_endpoints_first() -> None:
    endpoint_list = EndpointList(CONFIG)
    endpoint_list.learn([("node-3", "c.example:7001"), ("node-1", "evil.example:1"), ("node-2", "b.example:7001")])
    discovered = (C, Endpoint("evil.example:1", "node-1"))
    assert list(endpoint_list.endpoints) == [*CONFIGURED, *discovered]
    assert endpoint_list.endpoints_of("node-1") == (A, discovered[1])
    assert endpoint_list.endpoints_of("node-3") == (C,)
    endpoint_list.learn([("node-4", "d.example:7001")])
    assert list(endpoint_list.endpoints) == [*CONFIGURED, Endpoint("d.example:7001", "node-4")]


def test_endpoint_list_skips_malformed_and_excess_reported_endpoints() -> None:
    endpoint_list = EndpointList(CONFIG)
    endpoint_list.learn(
        [("", "c.example:7001"), ("x=y", "c:1"), ("node-3", "nowhere"), ("node-4", "d:0"), ("node-5", "")]
    )
    assert list(endpoint_list.endpoints) == [*CONFIGURED]
    endpoint_list.learn((f"node-{number}", f"h{number}:1") for number in range(9, 9 + 10 * MAX_VOTERS))
    assert len(endpoint_list.endpoints) == 2 + MAX_VOTERS


def test_endpoint_list_discovers_address_of_new_voter() -> None:
    endpoint_list = EndpointList(CONFIG)
    assert (endpoint_list.lacks("node-1"), endpoint_list.lacks("node-3")) == (False, True)
    with pytest.raises(UnknownNodeError, match="Known voters: node-1, node-2"):
        endpoint_list.endpoints_of("node-3")
    endpoint_list.learn([("node-3", "c.example:7001")])
    assert not endpoint_list.lacks("node-3")


def test_endpoint_list_grants_one_refresh_in_each_interval(monkeypatch: pytest.MonkeyPatch) -> None:
    now = [0.0]
    monkeypatch.setattr("time.monotonic", lambda: now[0])
    endpoint_list = EndpointList(CONFIG)
    assert not endpoint_list.take_refresh()
    now[0] += transport.VOTER_REFRESH_SECONDS
    assert [endpoint_list.take_refresh(), endpoint_list.take_refresh()] == [True, False]


def test_endpoint_list_with_discovery_disabled_ignores_new_voters(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transport, "VOTER_REFRESH_SECONDS", 0.0)
    for config in (CONFIG.only("node-1"), replace(CONFIG, discover_voters=False)):
        for endpoint_list in (EndpointList(config), after_changes(config, (C,))):
            endpoint_list.learn([("node-3", "c.example:7001")])
            assert endpoint_list.endpoints == config.endpoints
            assert (endpoint_list.take_refresh(), endpoint_list.lacks("node-3")) == (False, False)
            with pytest.raises(UnknownNodeError):
                endpoint_list.endpoints_of("node-3")
