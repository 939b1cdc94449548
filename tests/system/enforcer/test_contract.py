"""The suite of `replication.testing`, against four real nodes, a sidecar and approvers with device keys."""

from __future__ import annotations

import os
import time
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest
from tests.support.protocol.approvers import Phone
from tests.support.real_cluster import Cluster, provisioned_cluster, until
from tests.system.admin.test_clock_repair import FALSE_CLOCK, up
from tests.unit.testing.test_contract import *  # noqa: F403
from tests.unit.testing.test_contract import ALLOWED, POLICY, Agent

from agent_consensus import PendingCall, PermitClient
from replication import Client
from replication._util.codec import encode
from replication._util.times import parse_duration_ms
from replication.admin.enrollment.enroll import DEFAULT_RULES
from replication.consensus.approval import ApprovalRules
from replication.policy.settings import PolicyKind, PolicySettings
from replication.protocol.schema.tool_calls.grants import Grant, value_text

APPROVERS = ("anna", "bob")


class ClusterClient(PermitClient):
    """The additional methods of `InProcessClient`, on a real cluster. `offset` is the file of `FALSE_CLOCK`."""

    def __init__(self, cluster: Cluster, admin: Client, offset: Path) -> None:
        super().__init__(cluster.sidecar)
        self._cluster = cluster
        self._admin = admin
        self._offset = offset
        self._phones = [Phone(cluster.genesis.cluster, name) for name in APPROVERS]
        for phone in self._phones:
            cluster.approve(admin.propose("governance", phone.approver, phone.enrollment))

    def approve(self, call: PendingCall) -> None:
        self._decide(call.proposal_id, self._phones, "approve")

    def deny(self, call: PendingCall, reason: str = "") -> None:
        self._decide(call.proposal_id, self._phones[:1], "reject", reason)

    def grant(self, agent: str, tool: str, argument: str, value: object, *, duration: str = "30d") -> None:
        grant = Grant(agent, tool, argument, value_text(value), self._now_ms() + parse_duration_ms(duration, ""))
        self._decide(self._admin.propose_grant(grant).id, self._phones, "approve")

    def advance(self, duration: str) -> None:
        os.truncate(self._offset, self._offset.stat().st_size + parse_duration_ms(duration, "") // 1000)
        until(lambda: all(item.ends_ms > self._now_ms() for item in self._admin.list_proposals("open")))
        until(lambda: Agent(self).outcome("lookup", {}) == ALLOWED, "the nodes and the sidecar have the new time")
        self._cluster.settle()

    def _now_ms(self) -> int:
        return round(1000 * (time.time() + self._offset.stat().st_size))

    def _decide(self, proposal_id: str, phones: list[Phone], value: str, reason: str = "") -> None:
        self._cluster.settle()
        digest = self._admin.get_proposal(proposal_id).digest
        for phone in phones:
            self._admin.submit_statement(encode(phone.approval(digest, value, reason)))
        until(lambda: self._admin.get_proposal(proposal_id).decided)
        self._cluster.settle()


@pytest.fixture(scope="module")  # type: ignore[no-redef]
def permits(tmp_path_factory: pytest.TempPathFactory) -> Iterator[ClusterClient]:
    directory = tmp_path_factory.mktemp("contract")
    (directory / "sitecustomize.py").write_text(FALSE_CLOCK)
    (directory / "offset").touch()
    groups = dict.fromkeys(("staff", "leads"), frozenset(f"@{name}" for name in APPROVERS))
    rules = replace(DEFAULT_RULES, approval=ApprovalRules(groups=groups))
    policy = PolicySettings(PolicyKind.FILE, str(POLICY), group="staff", min_approvals=1, min_rejections=1)
    with provisioned_cluster(directory / "c", start=False, rules=rules, policy=policy) as cluster:
        cluster.acp("--version")  # The fork server starts with the first command, and must keep the true clock.
        try:
            with pytest.MonkeyPatch.context() as patch:
                patch.setenv("PYTHONPATH", str(directory), prepend=os.pathsep)
                up(cluster)
            with cluster.client() as admin:
                yield ClusterClient(cluster, admin, directory / "offset")
        finally:
            cluster.acp("down")
