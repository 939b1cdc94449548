"""Tests for doctor findings about approvers."""

from __future__ import annotations

import pytest
from tests.unit.admin.test_doctor import NODES, observations, only_finding, status, statuses_with

from replication._util.limits import PROTOCOL_VERSION
from replication.admin.doctor.checks import diagnose
from replication.api.messages.cluster import ApproverInfo, ApproverPolicy, DeviceInfo, FollowedGroup, PinnedKey
from replication.protocol.schema.voting_rules import ClusterRules


@pytest.mark.parametrize(("keys", "voters"), [("abcd", ""), ("abac", "node-1, node-3")])
def test_doctor_warns_if_one_key_is_pinned_at_more_than_f_voters(keys: str, voters: str) -> None:
    """Each node pins its key under another name, and the names must not matter."""
    pins = {node: (PinnedKey(f"at-{node}", key * 64),) for node, key in zip(NODES, keys, strict=True)}
    statuses = {node: status(node, pinned_keys=pins[node]) for node in NODES}
    expected = [f"the key of at-node-1 (aaaaaaaaaaaa) can cast more than f votes: {voters}"] if voters else []
    assert [finding.message for finding in diagnose(observations(statuses))] == expected


def test_doctor_warns_if_f_keys_can_cast_a_quorum_of_votes() -> None:
    pins = {node: (PinnedKey(key, key * 64),) for node, key in zip(NODES, "aabb", strict=True)}
    statuses = {node: status(node, f=2, pinned_keys=pins[node]) for node in NODES}
    messages = [finding.message for finding in diagnose(observations(statuses))]
    holders = "a (aaaaaaaaaaaa) and b (bbbbbbbbbbbb)"
    assert f"the keys of {holders} can cast the votes of a quorum: {', '.join(NODES)}" in messages


def approver(name: str, *trust_domains: str) -> ApproverInfo:
    return ApproverInfo(name, (DeviceInfo(b"", "phone", trust_domains),), 1, ("oncall",))


def test_doctor_warns_if_approver_group_has_only_one_trust_domain() -> None:
    statuses = statuses_with("node-2", approver_policy=ApproverPolicy(FollowedGroup("oncall", 2, 2)))
    approvers = [approver("anna", "https://one"), approver("bob", "https://one")]
    assert "requires 2 trust domains" in only_finding(observations(statuses, approvers=approvers))[2]
    assert diagnose(observations(statuses, approvers=[*approvers, approver("carl")])) == []


def test_doctor_warns_if_approver_group_does_not_exist() -> None:
    statuses = statuses_with("node-2", approver_policy=ApproverPolicy(FollowedGroup("oncal", 2, 2)))
    rules = ClusterRules(protocol_version=PROTOCOL_VERSION)
    assert "does not exist" in only_finding(observations(statuses, approvers=[], rules=rules))[2]
