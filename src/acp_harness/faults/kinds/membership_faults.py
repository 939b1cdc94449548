"""Faults that change the voters, and a fault that tests whether the clients have followed the changes.

Only the harness's observer and operators are given the address of a new voter. The sidecar, the proposers and the
readers must learn it from the cluster.
"""

from __future__ import annotations

import asyncio
import json
import signal
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Annotated, Final, Literal

from msgspec import Meta

from acp_harness.faults.calls import CallPlan
from acp_harness.faults.kinds.fault import Requirement
from acp_harness.faults.kinds.hosts import add_host
from acp_harness.faults.kinds.process_faults import ProcessFault
from acp_harness.faults.settings import MAX_NODES
from acp_harness.faults.testbed.cluster import OTHER_NODES
from replication._util.codec import encode
from replication._util.files import write_file
from replication.admin.enrollment.addresses import pick_free_ports
from replication.consensus.approval import GOVERNANCE
from replication.errors import RemoteError, ResponseError
from replication.protocol.crypto.roles import Role
from replication.protocol.schema.epochs import Add, Replace, Voter
from replication.protocol.verify.epochs import EpochChain
from replication.protocol.verify.genesis_file import EPOCHS_FILE

CHANGE_SECONDS: Final = 60.0
"""The time that a new node has to start, to be approved and to begin signing."""

CLIENT_SECONDS: Final = 20.0
"""The time that the clients have to show that they work."""

POLL_SECONDS: Final = 0.1


class MembershipFault(ProcessFault):
    """The base class of faults that make new nodes voters. A change that is not completed in time is a violation."""

    requires = Requirement.NEW_NODES
    is_instantaneous = True

    async def admit(self, make_change: Callable[[Voter], Add | Replace], replaced: str = OTHER_NODES) -> bool:
        """Start a new node, have the operators approve its change, and return whether the node began to sign."""
        cluster = self.cluster
        name = f"node-{len(cluster.nodes) + 1}"
        if name not in cluster.policies:  # A replacement inherits the policy of its predecessor.
            cluster.policies[name] = cluster.policy_of(replaced)
        seconds = CHANGE_SECONDS * cluster.slowdown
        try:
            async with asyncio.timeout(seconds):
                voter = self._start_node(name, await self._current_epochs())
                proposal_id = await cluster.operators.enact(GOVERNANCE, name, json.loads(encode(make_change(voter))))
                while name not in (epoch := (await self._current_epochs()).latest):
                    await asyncio.sleep(POLL_SECONDS)
                await cluster.follow(epoch)
                while not await self._is_signing(name):
                    await asyncio.sleep(POLL_SECONDS)
        except TimeoutError:
            self.record_violation(f"{name} did not become a signing voter within {seconds:.0f} s")
            return False
        self.record_effect(f"{name}: joined by {proposal_id}; the voters are {', '.join(cluster.voters)}")
        return True

    async def heal(self) -> None:
        """Keep the new voters, and leave the replaced nodes down."""

    def _start_node(self, name: str, epochs: EpochChain) -> Voter:
        """Enroll and start a node with a new name, key and address."""
        cluster = self.cluster
        node_dir = cluster.directory / name
        address = f"127.0.0.1:{pick_free_ports(1)[0]}"
        request = add_host(
            cluster.directory, node_dir, Role.NODE, name, address=address, policy=cluster.policy_of(name)
        )
        write_file(node_dir / EPOCHS_FILE, epochs.text)  # As `acp join` does, because the first voters may be gone.
        node = cluster.prepare_node(name)
        node.slowdown = cluster.slowdown
        node.start()
        return Voter(name, request.public_key, request.possession, address=address)

    async def _current_epochs(self) -> EpochChain:
        observer = self.cluster.observer
        while True:
            with suppress(RemoteError, ResponseError):
                await observer.epoch()
                return observer.epoch_chain()
            await asyncio.sleep(POLL_SECONDS)

    async def _is_signing(self, voter: str) -> bool:
        cluster = self.cluster
        status = await cluster.node_status(voter)
        return status is not None and status.epoch >= cluster.epoch.number and not status.signing_disabled_reason


class AddVoters(MembershipFault):
    """Adds voters through governance votes, one at a time. The new nodes continue the numbering of the first nodes."""

    target: Literal["all"] = "all"
    count: Annotated[int, Meta(ge=1, le=MAX_NODES)] = 1
    """The number of voters to add."""

    async def inject(self) -> None:
        for _ in range(self.count):
            if not await self.admit(Add):
                return


class ReplaceVoters(MembershipFault):
    """Replaces the target voters through governance votes, one at a time, and stops each old node for good.

    Each new voter has a new name, key and address, and the policy of the voter that it replaces.
    """

    async def inject(self) -> None:
        for node in self.nodes:
            if not await self.admit(partial(Replace, node.voter), node.voter):
                return
            await self.take_down(node, signal.SIGTERM)


class RestartClients(ProcessFault):
    """Restarts the sidecar, the proposers and the readers, which then know only what they have stored.

    Before and after the restart, every proposer must receive a decision. The sidecar must also complete the plan
    `quarantine`, for which it needs new status lists.
    """

    target: Literal["all"] = "all"
    is_instantaneous = True

    async def inject(self) -> None:
        sidecar = self.cluster.sidecar
        self.log.voters = ()  # The report must not count any node as affected.
        await self._test_clients("before")  # Otherwise the restart could hide that the running clients had failed.
        await self.take_down(sidecar, signal.SIGTERM)
        sidecar.release(self.fault_id)
        await self.cluster.workload.restart()
        await self._test_clients("after")

    async def heal(self) -> None:
        """Leave the nodes alone, because only the clients were stopped."""

    async def _test_clients(self, when: str) -> None:
        cluster = self.cluster
        seconds = CLIENT_SECONDS * cluster.slowdown
        tests = cluster.test_plan(CallPlan.QUARANTINE, seconds), cluster.workload.test_proposers(seconds)
        for problem in filter(None, await asyncio.gather(*tests)):
            self.record_violation(f"{when} the restart of the clients, {problem}")
