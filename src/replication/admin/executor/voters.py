"""The executor's calls to the voters, of which it trusts no single one."""

from __future__ import annotations

import asyncio
import logging
import time
from collections.abc import Callable, Collection, Coroutine, Sequence
from functools import partial
from random import SystemRandom
from typing import Any, Final, TypeVar

from msgspec.structs import replace

from replication._util.codec import encode
from replication._util.limits import TURNS_VERSION, parse_proposal_id
from replication._util.logs import LimitedLog
from replication._util.tasks import cancel_all, ignore_error
from replication.admin.executor.actions import ActionRequest
from replication.admin.executor.journal import Attempt
from replication.api.client.async_client import AsyncClient
from replication.api.messages.audit import AuditHead, GetHeadRequest
from replication.api.messages.cluster import ListVotersRequest
from replication.api.messages.voting import ExecutionOutcome, ListProposalsRequest, ProposalPage, ReportProgressRequest
from replication.consensus.model import Decision, ProposalStatus
from replication.enforcer.gate.sync import StatusListSync
from replication.errors import ReplicationError, ResponseError, UnavailableError
from replication.protocol.crypto.keys import SigningKey
from replication.protocol.ledger.results import Reason
from replication.protocol.schema.blocks import Commit, Header
from replication.protocol.schema.commands import Receipt
from replication.protocol.schema.free_text import mask_reason
from replication.protocol.schema.kinds import ProposalKind
from replication.protocol.schema.masks import mask_document
from replication.protocol.schema.signatures import QuorumCertificate, Signed
from replication.protocol.schema.status_list import Duty, PendingAction
from replication.protocol.schema.turns import Turns, TurnStep
from replication.protocol.verify.certificate import DecisionCertificate
from replication.protocol.verify.errors import read, require
from replication.protocol.verify.status_list import file_name

T = TypeVar("T")

CALL_SECONDS: Final = 5.0

HEDGE_SECONDS: Final = 0.5
"""The time after which a call also goes to the next voter."""

CATCH_UP_SECONDS: Final = 0.005
"""The interval between two looks at a status list that is behind."""

MAX_CONCURRENT_FETCHES: Final = 16

_AFTER_ALL_PROPOSALS: Final = 10**14
_EXECUTED_KINDS: Final = (ProposalKind.TASK, ProposalKind.TERMINATION)

_FINAL: Final = {Reason.NOT_APPROVED, Reason.ALREADY_EXECUTED, Reason.TOO_MANY_RECEIPTS, Reason.NOT_SUPERSEDABLE}
"""The reasons for which the cluster will never accept a receipt."""

_log = logging.getLogger(__name__)


class ExecutorLink:
    """Fetches what the executor `name` needs from the voters, and submits what it signs with `key`."""

    def __init__(self, client: AsyncClient, name: str, key: SigningKey, status_sync: StatusListSync) -> None:
        self._client = client
        self._name = name
        self._key = key
        self._sync = status_sync
        self._epoch: int | None = None
        """The number of the current epoch, or None if a refusal has put it in doubt."""
        self._fetches = asyncio.Semaphore(MAX_CONCURRENT_FETCHES)
        self._suspects: set[str] = set()
        """The voters that were slow or wrong the last time, and are asked last."""
        self._warnings = LimitedLog(_log, 60.0)

    @property
    def has_turns(self) -> bool:
        """Whether the cluster has activated the protocol version with turns."""
        return self._sync.known.latest.rules.protocol_version >= TURNS_VERSION

    async def catch_up(self) -> None:
        """Wait until the status list reflects every block committed before this call, or raise `ReplicationError`.

        A status list can be a minute old, and so lack a release or another executor's receipt.
        """
        head: AuditHead = await self._client.call_confirmed(GetHeadRequest(), seconds=CALL_SECONDS)

        async def fetch_header(voter: str) -> Header:
            name = file_name("commit", str(head.height))
            raw = await self._client.get_status_list_file(name, node=voter, timeout_seconds=CALL_SECONDS)
            header = read(raw, QuorumCertificate[Commit]).record.header
            require(header.hash == head.block_hash, f"{voter} has sent another block")
            return header

        def is_current(header: Header | None) -> bool:
            listed = None if self._sync.report is None else self._sync.report.header
            is_same = listed and header and (listed.epoch, listed.state) == (header.epoch, header.state)
            return bool(is_same) or (0 if listed is None else listed.height) >= head.height

        # Nodes do not renew the list for a block that leaves it as it is, so compare with that block's own root.
        header = None if is_current(None) else await self._first_result(fetch_header)
        deadline = time.monotonic() + CALL_SECONDS
        while not is_current(header):
            if time.monotonic() > deadline:
                raise UnavailableError(f"the status list has not reached block {head.height}")
            self._sync.hurry()
            await asyncio.sleep(CATCH_UP_SECONDS)

    async def fetch_request(self, action: PendingAction) -> ActionRequest:
        """Fetch and verify the decision certificate of an action with its evidence, or raise `ReplicationError`."""

        async def fetch(voter: str) -> ActionRequest:
            known = self._sync.known.for_executor()
            certificate = await self._client.certificate(
                action.proposal_id, known=known, node=voter, timeout_seconds=CALL_SECONDS
            )
            report = certificate.report
            if report is None or report.digest != action.proposal or not report.authorizes:
                raise ResponseError(f"the decision certificate from {voter} does not authorize the pending action")
            if report.evidence is None:  # Correct voters keep the evidence while the action is pending.
                raise ResponseError(f"the decision certificate from {voter} does not include the evidence")
            evidence, text = mask_document(report.evidence), certificate.text
            if evidence != report.evidence:  # The certificate is valid without the unmasked evidence.
                text = encode(replace(read(text.encode(), DecisionCertificate), disclosure=None)).decode()
            fields = report.action, report.target, evidence, report.height, action.time_ms
            return ActionRequest(action.proposal, action.proposal_id, *fields, text, action.sequence)

        async with self._fetches:
            return await self._first_result(fetch)

    async def overtaker(self, action: PendingAction) -> str:
        """Return the ID of a later action on the target that was executed without a record in the status list, or "".

        Only actions from before protocol 4 can have one.

        Raises:
            ReplicationError: The voters did not confirm their answer.
        """
        known = self._sync.known
        epoch = known.epochs[sum(end.size <= action.sequence for end in known.ends)]
        if epoch.rules.protocol_version >= TURNS_VERSION or not action.target:
            return ""
        before = _AFTER_ALL_PROPOSALS
        while before > action.number:
            request = ListProposalsRequest(before=before, agent=action.target, decision=Decision.APPROVED)
            page: ProposalPage = await self._client.call_confirmed(request, seconds=CALL_SECONDS)
            for item in page.items:
                is_later = (item.decided_ms, parse_proposal_id(item.id)) > (action.time_ms, action.number)
                if is_later and item.status is ProposalStatus.EXECUTED and item.kind in _EXECUTED_KINDS:
                    return item.id
            before = page.next
        return ""

    async def submit_turns(self, steps: Sequence[TurnStep], duty: Duty | None) -> None:
        """Submit steps and a declaration. The status list shows which of them have taken effect."""
        declared = () if duty is None else (duty.revision, duty.actions)
        await self._submit(
            [lambda cluster, epoch: Turns(cluster, epoch, tuple(steps), *declared)], [{Reason.TURN_TAKEN}]
        )
        self._sync.hurry()

    async def report(self, attempts: Sequence[Attempt], pending: Collection[str]) -> list[bool]:
        """Send receipts, and return for each whether it is recorded or refused for good.

        Before protocol 4, the outcome superseded is reported as failed.
        """

        def receipt(attempt: Attempt, cluster: str, epoch: int) -> Receipt:
            is_substitute = attempt.outcome is ExecutionOutcome.SUPERSEDED and not self.has_turns
            outcome = ExecutionOutcome.FAILED if is_substitute else attempt.outcome
            return Receipt(cluster, epoch, attempt.digest, outcome.value, mask_reason(attempt.detail), attempt.ended_ms)

        # An unknown proposal means that the voter is behind, or that a restore has lost the decision.
        final = [_FINAL if each.digest in pending else {*_FINAL, Reason.UNKNOWN_PROPOSAL} for each in attempts]
        return await self._submit([partial(receipt, attempt) for attempt in attempts], final)

    async def _submit(
        self, builders: Sequence[Callable[[str, int], Receipt | Turns]], final: Sequence[Collection[str]]
    ) -> list[bool]:
        """Send records to 2f + 1 voters, whose timers replace a coordinator that withholds one.

        The result says for each record whether f + 1 of them have recorded it, or refuse it for a `final` reason.
        """
        try:
            cluster, epoch = self._sync.known.genesis.cluster, await self._current_epoch()
        except ReplicationError as error:
            self._warnings.warning("Cannot report to the voters yet: %s", error)
            return [False] * len(builders)
        records = [Signed.by(self._name, self._key, build(cluster, epoch)) for build in builders]
        max_faulty = self._sync.known.latest.max_faulty
        witnesses, problems = [0] * len(records), set[str]()
        calls = [asyncio.create_task(self._send(records, voter)) for voter in self._voters()[: 2 * max_faulty + 1]]
        try:
            for call in asyncio.as_completed(calls):
                for index, reason in enumerate((await call)[: len(records)]):
                    witnesses[index] += not reason or reason in final[index]
                    if reason and reason != Reason.TURN_TAKEN:
                        problems.add(reason[:64])
                if min(witnesses) > max_faulty:
                    break
        finally:
            await cancel_all(calls)
        if problems:
            self._epoch = None
            self._warnings.warning("A voter did not record a receipt or a turn: %s", ", ".join(sorted(problems)))
        return [count > max_faulty for count in witnesses]

    async def _send(self, records: Sequence[Signed], voter: str) -> Sequence[str]:
        """Return a voter's reason against each record, which is empty if the record is in the audit log."""

        async def send_alone(signed: Signed) -> str:
            try:
                proposal = await self._client.report_execution(signed, node=voter, timeout_seconds=CALL_SECONDS)
            except ReplicationError as error:
                return error.reason
            return "" if proposal.verified else ResponseError.reason

        if not self.has_turns:  # A node of release 0.5 takes only single receipts.
            return await asyncio.gather(*map(send_alone, records))
        request = ReportProgressRequest(tuple(map(encode, records)))
        try:
            return (await self._client.call(request, node=voter, timeout_seconds=CALL_SECONDS)).reasons
        except ReplicationError as error:
            return [error.reason] * len(records)

    async def _current_epoch(self) -> int:
        # The voters are asked, because a rejoin changes the epoch without leaving an epoch proof.
        if self._epoch is None or self._epoch < self._sync.known.latest.number:
            self._epoch = int((await self._client.call_confirmed(ListVotersRequest(), seconds=CALL_SECONDS)).epoch)
        return self._epoch

    async def _first_result(self, call: Callable[[str], Coroutine[Any, Any, T]]) -> T:
        """Call one voter after the other, each when the one before has failed or is slow. Raise the last error."""
        error: ReplicationError = UnavailableError("no voter is responding")
        voters = self._voters()
        tasks: dict[asyncio.Task[T], str] = {}
        try:
            while voters or tasks:
                if voters:
                    task = asyncio.create_task(call(voters[0]))
                    task.add_done_callback(ignore_error)
                    tasks[task] = voters.pop(0)
                done, _ = await asyncio.wait(tasks, timeout=HEDGE_SECONDS, return_when=asyncio.FIRST_COMPLETED)
                self._suspects.update(voter for task, voter in tasks.items() if not done or task in done)
                for task in done:
                    voter = tasks.pop(task)
                    try:
                        result = task.result()
                    except ReplicationError as failure:
                        error = failure
                    else:
                        self._suspects.discard(voter)
                        return result
        finally:
            await cancel_all(tasks)
        raise error

    def _voters(self) -> list[str]:
        """Return the voters in random order, with those last that are suspect or do not serve the status list."""
        silent = {name for name, progress in self._sync.sources.items() if progress.problem}
        voters = self._sync.known.latest.ids
        return sorted(
            SystemRandom().sample(voters, len(voters)), key=lambda name: (name in silent, name in self._suspects)
        )
