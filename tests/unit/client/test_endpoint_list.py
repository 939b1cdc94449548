"""The client's list of endpoints, including voters that it discovers from unverified reports."""

from __future__ import annotations

from dataclasses import replace

import pytest

from replication.client import ClientConfig, Endpoint, transport
from replication.client.transport import EndpointList
from replication.crypto import pki
from replication.crypto.roles import Identity, Role
from replication.errors import UnknownNodeError
from replication.schema.epochs import MAX_VOTERS, Epoch, Voter
from replication.schema.voting_rules import ClusterRules

CONFIGURED = (Endpoint("a.example:7001", "node-1"), Endpoint("b.example:7001", "node-2"))
CONFIG = ClientConfig(CONFIGURED, b"", b"", b"")


def test_endpoint_list_keeps_configured_endpoints_first() -> None:
    endpoint_list = EndpointList(CONFIG)
    endpoint_list.learn([("node-3", "c.example:7001"), ("node-1", "evil.example:1"), ("node-2", "b.example:7001")])
    discovered = (Endpoint("c.example:7001", "node-3"), Endpoint("evil.example:1", "node-1"))
    assert list(endpoint_list.endpoints) == [*CONFIGURED, *discovered]
    assert endpoint_list.endpoints_of("node-1") == (CONFIGURED[0], discovered[1])
    assert endpoint_list.endpoints_of("node-3") == (discovered[0],)
    endpoint_list.learn([("node-4", "d.example:7001")])
    assert list(endpoint_list.endpoints) == [*CONFIGURED, Endpoint("d.example:7001", "node-4")]


def test_node_cannot_override_verified_voter_address() -> None:
    endpoint_list = EndpointList(CONFIG)
    voters = [Voter(f"node-{n}", bytes([n] * 32), b"", address=f"{'abc'[n - 1]}.example:7001") for n in (1, 2, 3)]
    endpoint_list.know(Epoch(4, tuple(voters), ClusterRules()))
    verified = Endpoint("c.example:7001", "node-3")
    for false_report in ([], [("node-3", "evil.example:1")]):
        endpoint_list.learn(false_report)
        assert list(endpoint_list.endpoints)[:3] == [*CONFIGURED, verified]
        assert endpoint_list.endpoints_of("node-3")[0] == verified
        assert not endpoint_list.lacks("node-3")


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


def test_endpoint_list_is_due_for_refresh_after_interval(monkeypatch: pytest.MonkeyPatch) -> None:
    endpoint_list = EndpointList(CONFIG)
    assert not endpoint_list.is_due
    monkeypatch.setattr(transport, "VOTER_REFRESH_SECONDS", 0.0)
    assert endpoint_list.is_due


def test_endpoint_list_with_discovery_disabled_ignores_new_voters(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(transport, "VOTER_REFRESH_SECONDS", 0.0)
    for config in (CONFIG.only("node-1"), replace(CONFIG, discover_voters=False)):
        endpoint_list = EndpointList(config)
        endpoint_list.learn([("node-3", "c.example:7001")])
        endpoint_list.know(Epoch(0, (Voter("node-3", bytes(32), b"", address="c.example:7001"),), ClusterRules()))
        assert endpoint_list.endpoints == config.endpoints
        assert (endpoint_list.is_due, endpoint_list.lacks("node-3")) == (False, False)


@pytest.mark.parametrize(("role", "agents", "asks"), [(Role.VIEWER, (), True), (Role.ENFORCER, ("crew",), False)])
def test_endpoint_list_asks_for_voters_only_if_role_may_read_status(
    monkeypatch: pytest.MonkeyPatch, role: Role, agents: tuple[str, ...], asks: bool
) -> None:
    monkeypatch.setattr(transport, "VOTER_REFRESH_SECONDS", 0.0)
    identity = Identity("ab" * 32, role, "caller", agents)
    certificate = pki.sign_csr(*pki.create_ca("test"), pki.create_csr("caller")[0], identity)
    endpoint_list = EndpointList(replace(CONFIG, certificate=certificate))
    assert (endpoint_list.is_due, endpoint_list.lacks("node-3")) == (asks, asks)
