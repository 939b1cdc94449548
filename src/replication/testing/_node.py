"""A cluster of one voter, assembled from a real node's components without a network, a disk or a child process."""

from __future__ import annotations

import asyncio
import os
import secrets
from collections.abc import AsyncIterator, Iterable, Sequence
from contextlib import AsyncExitStack
from dataclasses import replace
from functools import cached_property, lru_cache
from pathlib import Path
from typing import Any, Final, Literal, NoReturn

from msgspec import Struct, json

from agent_consensus.formats.names import EVERY_TARGET
from agent_consensus.pending import PendingCall
from replication._util.codec import encode
from replication._util.limits import MAX_TEXT
from replication._util.times import clock_offset, host_time_ms
from replication.api import convert
from replication.api.messages.tool_calls.grants import ProposeGrantRequest
from replication.api.messages.voting import SubmitStatementRequest
from replication.api.methods import CALLS
from replication.errors import CallerError
from replication.node.rpc.pinned_keys import PinnedKeys
from replication.node.runtime.caller import Caller
from replication.node.runtime.driver import Driver
from replication.node.runtime.fork_guard import ForkGuard
from replication.node.runtime.peers import PeerConnections
from replication.node.server import client_services, create_core, service_method
from replication.node.setup.active_policy import ActivePolicy
from replication.node.setup.config import NodeConfig
from replication.node.setup.directory import CheckedNodeDirectory, NodeDirectory, TlsFiles
from replication.node.storage.store import Store
from replication.node.tool_calls.approval_service import ApprovalService
from replication.node.tool_calls.diagnostics import PermitDiagnostics
from replication.node.tool_calls.permit_service import PermitService
from replication.node.tool_calls.verdicts.verdict_keeper import VerdictKeeper
from replication.policy.approvers import follow_approvers
from replication.policy.engine import ProposalInput, WorkerInput, decoded
from replication.policy.file.loading import PolicySet, parse_policy
from replication.policy.file.policy import FilePolicy
from replication.policy.result import Evaluation
from replication.policy.settings import PolicyKind, PolicySettings
from replication.policy.worker import PolicyProcess
from replication.policy.worker_pipe import Outcome
from replication.protocol.crypto.roles import Identity, Role
from replication.protocol.ledger.state import OpenProposal, State
from replication.protocol.ledger.tool_calls.pending import find_call
from replication.protocol.schema.approvers import Approval, DeviceSigned
from replication.protocol.schema.free_text import mask_reason
from replication.protocol.schema.tool_calls.call_details import CallDetails
from replication.protocol.schema.tool_calls.charges import Charge
from replication.protocol.schema.tool_calls.explanations import Excerpt
from replication.protocol.schema.tool_calls.grants import Grant, value_text
from replication.protocol.schema.tool_calls.permits import PermitVerdict
from replication.testing._founding import ADDRESS, VOTER, found_cluster

ENFORCER: Final = "test"

NO_DIRECTORY: Final = Path(os.devnull)
"""The directory of the node and of the sidecar, in which no file can be read or created."""


class InProcessNode:
    """The only node of a cluster, with approvers who vote when a test tells them to. Use it on one event loop.

    Args:
        policy_path: The absolute path of a policy file or of a directory of them.
        cleanup: The stack that stops the node and discards its audit log.

    Raises:
        PolicyError: A policy file is unreadable or invalid.
    """

    def __init__(self, policy_path: Path, cleanup: AsyncExitStack) -> None:
        settings = PolicySettings(PolicyKind.FILE, str(policy_path), group="test", min_approvals=1, min_rejections=1)
        config = NodeConfig(VOTER, ADDRESS, settings)
        self._policy = ActivePolicy(config, NO_DIRECTORY, _InProcessWorker)
        groups = [] if self._policy.approvers is None else self._policy.approvers.groups
        founding = found_cluster(frozenset(item.group for item in groups), max(item.approve for item in groups))
        self.genesis = founding.genesis
        self._devices = founding.devices
        self._store = Store.in_memory(founding.genesis)
        cleanup.callback(self._store.close)
        identity = Identity(self.genesis.cluster, Role.ENFORCER, ENFORCER, (EVERY_TARGET,))
        self._caller = Caller(identity, b"", b"", "")

        no_tls = TlsFiles(b"", b"", b"")
        checked = CheckedNodeDirectory(NodeDirectory(NO_DIRECTORY), config, self.genesis, no_tls, founding.voter_key)
        self._driver = Driver(create_core(checked, self._policy, self._store), self._store, _NoPeers(), self._policy)
        cleanup.push_async_callback(self._driver.stop)
        self._permits = PermitService(checked, self._driver, self._policy, _no_host)
        self._permits.pipeline.log = _NoVerdictLog(checked, self._driver, self._permits.pipeline.problems, _no_host)
        cleanup.push_async_callback(self._permits.stop)
        pins = PinnedKeys(VOTER, checked.node_dir)
        guard = ForkGuard(self._driver, self._store, checked.node_dir, founding.voter_key.public_key)
        self._services = (
            PermitDiagnostics(self._permits, self._driver, lambda: None),
            self._permits.pipeline.log,
            ApprovalService(self._driver),
            *client_services(self.genesis, self._driver, pins, _no_host, guard),
        )

    @property
    def state(self) -> State:
        """The state after the last committed block."""
        return self._store.state

    async def start(self) -> None:
        """Load the policy and start to commit blocks. Raise `PolicyError` if a rule or a custom check is invalid."""
        await self._policy.start()
        await self._driver.start()

    async def call(self, request: Struct) -> Any:
        """Return the node's response to an RPC."""
        return await service_method(CALLS[type(request)], self._services)(request, self._caller)

    def request_permits(self, requests: AsyncIterator[bytes]) -> AsyncIterator[bytes]:
        """Return the node's side of a permit stream."""
        return self._permits.answer_stream(requests, self._caller.identity)

    async def advance(self, milliseconds: int) -> None:
        """Move this thread's clock forward, and wait until the proposals that have expired meanwhile are closed."""
        clock_offset.nanoseconds += milliseconds * 1_000_000
        self._driver.wake()
        # A deadline is a pair of its time and the cause with which the proposal then ends.
        while any(item.deadline[0] <= host_time_ms() for item in self.state.open.values()):
            await self._driver.wait_beyond(self._driver.audit_size)

    async def decide_call(self, call: PendingCall, value: Literal["approve", "reject"], reason: str) -> None:
        """Decide a pending call, or raise `CallerError` if approvers cannot see the call."""
        if call.needs_confirmation:
            raise CallerError(f"This call of {call.tool} waits for its user. Use confirm(call, by=NAME) or withdraw.")
        item = find_call(self.state, call.id)
        if item is None:
            raise CallerError(f"No approver has this call of {call.tool}. It belongs to another client.")
        if not isinstance(item, OpenProposal):
            raise CallerError(
                f"This call of {call.tool} is no longer pending: {item.id} was decided, was withdrawn or has expired."
            )
        await self._decide(item.proposal.digest, value, reason)

    async def grant(self, agent: str, tool: str, argument: str, value: object, milliseconds: int) -> None:
        """Propose and approve a grant, or raise `CallerError`."""
        if not (text := value_text(value)):
            raise CallerError(f"{value!r:.80} cannot be granted. Grant one short string or number that is no secret.")
        grant = Grant(agent, tool, argument, text, host_time_ms() + milliseconds)
        try:
            request = convert.checked(ProposeGrantRequest(secrets.token_hex(16), secrets.token_hex(16), grant))
        except convert.FieldError as error:
            raise CallerError(f"{argument!r:.80} of {tool!r:.80} cannot be granted: {error}") from None
        proposal = await self.call(request)
        await self._decide(proposal.digest, "approve", "")

    async def _decide(self, digest: str, value: Literal["approve", "reject"], reason: str) -> None:
        """Cast the approvers' votes on an open proposal, and wait for the decision."""
        signed = mask_reason(reason) if len(reason) <= MAX_TEXT else reason  # The node refuses a longer one.
        for name, key in self._devices.items():
            approval = Approval(self.genesis.cluster, name, digest, value, signed, host_time_ms())
            await self.call(SubmitStatementRequest(encode(DeviceSigned.by(key, approval))))
            if not self._needs_approvers(digest):
                break
        await self._driver.ask(lambda ticket, _: self._driver.core.await_decision(ticket, digest))

    def _needs_approvers(self, digest: str) -> bool:
        item = self.state.open.get(digest)
        policy = self._policy.approvers
        if item is None or policy is None:
            return False
        return follow_approvers(policy, item.proposal, item.approvals, self.state.approvers, self.state.epoch) is None


class _InProcessWorker(PolicyProcess):
    """A worker that evaluates policy files in this process, without time limits, so that a debugger can stop it."""

    def load_inline(self, memory_bytes: int) -> None:
        return None

    def _parse(self) -> PolicySet:
        return _parse_once(tuple(self.texts.items()))

    @cached_property
    def _policy(self) -> FilePolicy:
        return FilePolicy(self._parse(), protected_paths=list(self.texts))

    async def start(self) -> None:
        _ = self._policy  # Load the policy now, so that an invalid one raises here.

    async def submit(self, policy_inputs: Sequence[WorkerInput]) -> list[Outcome]:
        first = policy_inputs[0]
        if isinstance(first, ProposalInput):  # The node leaves the parsing to its worker.
            first = replace(first, evidence=json.decode(json.encode(first.evidence)))
        outcome = self._policy.evaluate(decoded(first))
        return [outcome if isinstance(outcome, Evaluation) else asyncio.ensure_future(outcome)]


@lru_cache
def _parse_once(texts: tuple[tuple[str, str], ...]) -> PolicySet:
    return parse_policy(dict(texts))


class _NoPeers(PeerConnections):
    def __init__(self) -> None:
        self._streams = {}


class _NoVerdictLog(VerdictKeeper):
    """A verdict log that only numbers the verdicts. No decision depends on its contents."""

    _count = 0

    def next_number(self, now_ms: int) -> int:
        return self._count

    def append(
        self,
        enforcer: str,
        accounts: Sequence[str],
        verdicts: Sequence[PermitVerdict],
        now_ms: int,
        excerpts: Iterable[Excerpt],
        details: Sequence[CallDetails],
    ) -> None:
        self._count += len(verdicts)

    def add_limit_values(self, values: Sequence[tuple[Charge, str]], now_ms: int) -> None:
        """Store nothing, because this node never restarts."""


def _no_host() -> NoReturn:
    """Stand in for the reports on a node's volume and certificates, which only an operator's RPCs read."""
    raise NotImplementedError("An in-process node has no volume and no TLS certificate.")
