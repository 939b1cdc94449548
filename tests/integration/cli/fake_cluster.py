"""A cluster that is not one: real gRPC servers with mTLS for every voter, over one dictionary of proposals.

It answers as `replication.api.messages` says, without consensus, so that the client and the command line can be tested alone.
`fail_next` makes the next calls of a method fail in a chosen way, or later ones.
"""

from __future__ import annotations

import json
import re
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator
from concurrent import futures
from dataclasses import dataclass, field
from hashlib import sha256
from pathlib import Path
from typing import Any, NoReturn

import grpc
from google.protobuf import any_pb2
from google.rpc import error_details_pb2, status_pb2  # type: ignore[import-untyped]  # ships no types
from msgspec.structs import replace
from tests.support.recorder import Recorder

from replication._util.codec import decode, encode
from replication.admin.provision import provision_cluster
from replication.api import convert, messages
from replication.api import methods as methods_module
from replication.api.channels import CALL_ID_KEY
from replication.api.messages import Decision, EntryInfo, ProposalInfo, ProposalStatus
from replication.consensus.canonical import canonical_json
from replication.crypto.keys import SigningKey
from replication.schema.genesis import Genesis, load_genesis
from replication.schema.permits import PermitVerdict
from replication.schema.records import Founding, NewView, Receipt, Signed
from replication.verify.permits import LogExcerpt

HEAD = "ab" * 32


@dataclass
class Failure:
    """What a call answers instead of working."""

    code: grpc.StatusCode
    reason: str = ""
    message: str = "no"
    node: str = ""


@dataclass
class State:
    """What all fake nodes share."""

    genesis: Genesis
    proposals: dict[str, ProposalInfo] = field(default_factory=dict)
    by_request: dict[str, str] = field(default_factory=dict)
    failures: dict[str, list[Failure | None]] = field(default_factory=dict)
    lock: threading.Lock = field(default_factory=threading.Lock)
    calls: list[tuple[str, str]] = field(default_factory=list)
    deadlines: list[float | None] = field(default_factory=list)
    call_ids: list[str] = field(default_factory=list)
    closes_ms: int = 7
    """When the votes end that are given no window."""
    corrupt: bool = False
    forgotten: set[str] = field(default_factory=set)
    clock_offsets_ms: dict[str, int] = field(default_factory=dict)
    hanging: set[str] = field(default_factory=set)
    entries: list[EntryInfo] = field(default_factory=lambda: [entry(number) for number in range(7)])
    epochs: tuple[bytes, ...] = ()
    withholding_epochs: set[str] = field(default_factory=set)
    certificate: str = '{"format":"made up"}\n'
    answered: str = "agent-7"
    """Agent and reason of the one answer in each log."""
    muted_for: dict[str, int] = field(default_factory=dict)
    """For how many more questions a node says that it signs nothing."""


class FakeCluster:
    """Servers for the voters of the cluster in `directory`, which is made if there is none."""

    def __init__(self, directory: Path, nodes: int = 4) -> None:
        self.directory = directory
        genesis = directory / "genesis.json"
        self.genesis = load_genesis(genesis) if genesis.exists() else provision_cluster(directory, nodes=nodes)
        self.state = State(self.genesis)
        self.servers: dict[str, grpc.Server] = {}
        for voter in self.genesis.epoch.ids:
            self.start(voter)

    def __enter__(self) -> FakeCluster:
        return self

    def __exit__(self, *details: object) -> None:
        for server in list(self.servers.values()):
            server.stop(None).wait(5)

    @property
    def calls(self) -> list[tuple[str, str]]:
        """Method and node of every call so far."""
        return self.state.calls

    def recorder(self) -> Recorder:
        """A real record of this cluster, to show parts of it."""
        keys = {
            name: SigningKey.load(self.directory / name / "keys" / "signing.pem") for name in self.genesis.epoch.ids
        }
        return Recorder(self.genesis, keys)

    def start(self, voter_id: str) -> None:
        """Start (again) the server of one voter."""
        voter = self.genesis.epoch.get(voter_id)
        assert voter is not None
        tls = self.directory / voter_id / "tls"
        credentials = grpc.ssl_server_credentials(
            [((tls / "node.key").read_bytes(), (tls / "node.crt").read_bytes())],
            (tls / "ca.crt").read_bytes(),
            require_client_auth=True,
        )
        server = grpc.server(futures.ThreadPoolExecutor(4))
        server.add_generic_rpc_handlers(tuple(Service(voter_id, self.state).handlers()))
        server.add_secure_port(voter.address, credentials)
        server.start()
        self.servers[voter_id] = server

    def stop(self, voter_id: str) -> None:
        """Stop the server of one voter."""
        self.servers.pop(voter_id).stop(None).wait(5)

    def fail_next(self, method: str, code: grpc.StatusCode, *, times: int = 1, after: int = 0, **details: str) -> None:
        """Let the next calls of `method` fail, or those `after` so many; `details` are the fields of `Failure`."""
        failures = self.state.failures.setdefault(method, [])
        failures.extend([None] * after)
        failures.extend(Failure(code, **details) for _ in range(times))


def fail(context: Any, code: grpc.StatusCode, reason: str, message: str) -> NoReturn:
    """End a call as a node does: with an ErrorInfo where there is a reason."""
    if not reason:
        context.abort(code, message)
    info = any_pb2.Any()
    info.Pack(error_details_pb2.ErrorInfo(reason=reason, domain="agent-consensus", metadata={"k": "v"}))
    status = status_pb2.Status(code=code.value[0], message=message, details=[info])
    context.set_trailing_metadata((("grpc-status-details-bin", status.SerializeToString()),))
    context.abort(code, message)
    raise AssertionError("abort raises")


class Service:
    """All calls of one fake node, each a method with its name."""

    def __init__(self, node: str, state: State) -> None:
        self.node = node
        self.state = state

    def handlers(self) -> Iterator[grpc.GenericRpcHandler]:
        """gRPC's handlers for all calls of `api.CALLS`."""
        services: defaultdict[str, dict[str, Any]] = defaultdict(dict)
        for call in methods_module.CALLS.values():
            services[call.service][call.method] = self._handler(call)
        for name, methods in services.items():
            yield grpc.method_handlers_generic_handler(f"replication.v1.{name}", methods)

    def _handler(self, call: methods_module.Call) -> Any:
        request = call.request_message
        answer = call.answer_message
        method: Callable[..., Any] = getattr(self, re.sub(r"(?<!^)(?=[A-Z])", "_", call.method).lower(), self.unknown)

        def respond(ask: Any, context: Any) -> Any:
            self.enter(call.method, context)
            return method(ask, context)

        def stream(ask: Any, context: Any) -> Iterator[Any]:
            self.enter(call.method, context)
            yield from method(ask, context)

        make = grpc.unary_stream_rpc_method_handler if call.is_stream else grpc.unary_unary_rpc_method_handler
        return make(
            stream if call.is_stream else respond,
            lambda raw: convert.from_message(request.FromString(raw), call.request),
            lambda value: convert.to_message(value, answer).SerializeToString(),
        )

    def enter(self, method: str, context: Any) -> None:
        """Note the call, and fail it if that was ordered."""
        self.state.calls.append((method, self.node))
        self.state.deadlines.append(context.time_remaining())
        self.state.call_ids += [value for key, value in context.invocation_metadata() if key == CALL_ID_KEY]
        while self.node in self.state.hanging and context.is_active():
            time.sleep(0.01)
        failure = self.next_failure(method)
        if failure is not None:
            fail(context, failure.code, failure.reason, failure.message)

    def next_failure(self, method: str) -> Failure | None:
        """What this call of a method ends with instead of an answer. Every server has threads of its own."""
        with self.state.lock:
            waiting = self.state.failures.get(method, [])
            if waiting and (waiting[0] is None or waiting[0].node in ("", self.node)):
                return waiting.pop(0)
        return None

    def list_verdicts(self, _ask: Any, _context: Any) -> messages.VerdictPage:
        answer = PermitVerdict(1, "ab" * 32, "enforcer", self.state.answered, "pay", 1, "deny", self.state.answered)
        return messages.VerdictPage((encode(LogExcerpt(self.node, ((answer, ()),))),), 0)

    def unknown(self, _ask: Any, context: Any) -> NoReturn:
        """A call that nobody has made here so far."""
        fail(context, grpc.StatusCode.UNIMPLEMENTED, "", "not here")

    def find(self, proposal_id: str, context: Any) -> ProposalInfo:
        """The proposal, or NOT_FOUND."""
        if proposal_id not in self.state.proposals:
            fail(context, grpc.StatusCode.NOT_FOUND, "PROPOSAL_UNKNOWN", f"There is no proposal {proposal_id}.")
        return self.state.proposals[proposal_id]

    def keep(self, proposal: ProposalInfo) -> ProposalInfo:
        """What a proposal is from now on."""
        self.state.proposals[proposal.id] = proposal
        return proposal

    def propose(self, ask: messages.ProposeRequest, _context: Any) -> ProposalInfo:
        with self.state.lock:
            known = self.state.by_request.get(ask.request_id)
            proposal = self.made(ask) if known is None else self.state.proposals[known]
            if ask.wait_for_decision and not proposal.decided:
                proposal = self.keep(decided(proposal, Decision.APPROVED, "settled"))
            return proposal

    def made(self, ask: messages.ProposeRequest) -> ProposalInfo:
        """A new proposal."""
        number = len(self.state.proposals) + 1
        proposal = ProposalInfo(
            id=f"prop-{number:04d}",
            proposer_id=self.node,
            action=ask.action,
            target=ask.target,
            evidence=json.loads(canonical_json(ask.evidence or {})),
            status=ProposalStatus.OPEN,
            decision=Decision.PENDING,
            digest=sha256(ask.request_id.encode()).hexdigest(),
            request_id=ask.request_id,
            created_ms=1_700_000_000_000,
            closes_ms=self.state.closes_ms if ask.window_ms is None else ask.window_ms,
            expires_ms=8 if ask.expiry_ms is None else ask.expiry_ms,
            decided_ms=0,
        )
        self.state.by_request[ask.request_id] = proposal.id
        return self.keep(proposal)

    def cast_vote(self, ask: messages.CastVoteRequest, context: Any) -> ProposalInfo:
        proposal = self.find(ask.proposal_id, context)
        if proposal.vote_of(self.node) is not None:
            fail(context, grpc.StatusCode.FAILED_PRECONDITION, "ALREADY_VOTED", f"{self.node} voted already.")
        vote = messages.VoteInfo(self.node, ask.value, ask.reason, 0, 1, 1)
        return self.keep(replace(proposal, votes=(*proposal.votes, vote)))

    def close_proposal(self, ask: messages.CloseProposalRequest, context: Any) -> ProposalInfo:
        return self.keep(decided(self.find(ask.proposal_id, context), Decision.NO_QUORUM, "closed"))

    def record_execution(self, ask: messages.RecordExecutionRequest, context: Any) -> ProposalInfo:
        return self.executed(self.find(ask.proposal_id, context), self.node, ask.outcome.value, ask.detail)

    def list_holds(self, _ask: messages.ListHoldsRequest, _context: Any) -> messages.Holds:
        return messages.Holds(())

    def list_approvers(self, _ask: messages.ListApproversRequest, _context: Any) -> messages.Approvers:
        return messages.Approvers(
            (messages.ApproverInfo("anna", (messages.DeviceInfo(bytes(32), "phone", ("https://a",)),), 1, ()),)
        )

    def report_execution(self, ask: messages.ReportExecutionRequest, context: Any) -> ProposalInfo:
        signed = decode(ask.receipt, Signed)
        record = signed.record
        assert isinstance(record, Receipt)
        found = [item.id for item in self.state.proposals.values() if item.digest == record.proposal]
        proposal = self.find(found[0] if found else "prop-9999", context)
        return self.executed(proposal, signed.signer, record.outcome, record.detail)

    def executed(self, proposal: ProposalInfo, who: str, outcome: str, detail: str) -> ProposalInfo:
        """The same with one more receipt."""
        receipt = messages.ReceiptInfo(who, messages.ExecutionOutcome(outcome), detail, 1, 1)
        status = ProposalStatus.EXECUTED if outcome == "succeeded" else proposal.status
        return self.keep(replace(proposal, receipts=(*proposal.receipts, receipt), status=status))

    def get_proposal(self, ask: messages.GetProposalRequest, context: Any) -> ProposalInfo:
        proposal = self.find(ask.proposal_id, context)
        return replace(proposal, digest="short") if self.state.corrupt else proposal

    def list_proposals(self, ask: messages.ListProposalsRequest, _context: Any) -> messages.ProposalPage:
        known = [item for key, item in self.state.proposals.items() if key not in self.state.forgotten]
        if ask.before:
            return messages.ProposalPage(
                tuple(listed(item) for item in known[: ask.before - 1][::-1] if item.decided), 0
            )
        wanted = [item for item in known if ask.status in ("", item.status)]
        page = wanted[ask.after : ask.after + (ask.page_size or 100)]
        end = ask.after + len(page)
        return messages.ProposalPage(tuple(map(listed, page)), end if end < len(wanted) else 0)

    def watch(self, ask: messages.WatchRequest, context: Any) -> Iterator[EntryInfo]:
        known = self.state.entries
        for sequence in range(ask.from_sequence, ask.from_sequence + 3):
            yield known[sequence] if sequence < len(known) else entry(sequence)
        context.abort(grpc.StatusCode.UNAVAILABLE, "going down")

    def get_history(self, ask: messages.GetHistoryRequest, context: Any) -> messages.VotePage:
        if ask.voter_id not in self.state.genesis.epoch:
            fail(context, grpc.StatusCode.NOT_FOUND, "VOTER_UNKNOWN", f"{ask.voter_id} is not a voter.")
        votes = [(item.id, item.vote_of(ask.voter_id)) for item in self.state.proposals.values()]
        return messages.VotePage(tuple(messages.PastVote(about, vote) for about, vote in votes if vote is not None), 0)

    def get_agreement(self, _ask: messages.GetAgreementRequest, _context: Any) -> messages.Agreement:
        ids = self.state.genesis.epoch.ids
        rows = tuple(
            messages.AgreementRow(
                tuple(1.0 if a == b else 0.5 for b in ids), tuple(4 * ("node-4" not in (a, b)) for b in ids)
            )
            for a in ids
        )
        return messages.Agreement(ids, rows)

    def get_blocs(self, _ask: messages.GetBlocsRequest, _context: Any) -> messages.Blocs:
        return messages.Blocs((messages.Bloc(("node-1", "node-2")),), complete=True)

    def get_summary(self, _ask: messages.GetSummaryRequest, _context: Any) -> messages.Summary:
        return messages.Summary(4, 1, 3, *(0,) * 7, 7, HEAD, 3, 0)

    def get_certificate(self, ask: messages.GetCertificateRequest, context: Any) -> messages.CertificateText:
        self.find(ask.proposal_id, context)
        return messages.CertificateText(self.state.certificate)

    def list_entries(self, ask: messages.ListEntriesRequest, _context: Any) -> messages.EntryPage:
        known = self.state.entries
        chosen = [item for item in known if ask.event_type in ("", item.event_type)]
        found = [item for item in chosen if item.sequence >= ask.from_sequence]
        return messages.EntryPage(tuple(found[: ask.page_size or 100]), len(known))

    def get_head(self, _ask: messages.GetHeadRequest, _context: Any) -> messages.AuditHead:
        return messages.AuditHead(3, HEAD, len(self.state.entries), HEAD)

    def list_epochs(self, ask: messages.ListEpochsRequest, _context: Any) -> messages.EpochPage:
        return messages.EpochPage(
            () if self.node in self.state.withholding_epochs else self.state.epochs[ask.from_epoch :]
        )

    def verify_chain(self, _ask: messages.VerifyChainRequest, _context: Any) -> messages.ChainCheck:
        return messages.ChainCheck(valid=True, height=3, audit_size=7, audit_head=HEAD)

    def export_chain(self, _ask: messages.ExportChainRequest, _context: Any) -> Iterator[messages.ExportPart]:
        yield messages.ExportPart(('{"type":"export"}', '{"type":"block"}'))
        yield messages.ExportPart(('{"type":"end"}',))

    def get_status(self, _ask: messages.GetStatusRequest, _context: Any) -> messages.ClusterStatus:
        genesis = self.state.genesis
        voters = tuple(
            messages.VoterState(voter.id, voter.address, True, 3 if voter.id == self.node else 2, 7, HEAD, 1, 0)
            for voter in genesis.epoch.voters
        )
        return messages.ClusterStatus(
            cluster_id=genesis.cluster,
            name=genesis.name,
            epoch=0,
            view=0,
            coordinator="node-1",
            n=len(voters),
            f=(len(voters) - 1) // 3,
            tally_quorum=3,
            commit_quorum=3,
            node_id=self.node,
            voters=voters,
            pending_commands=0,
            counters=messages.Counters(),
            version="",
            signing_disabled_reason="waiting to hear from others" if self._is_muted() else "",
            clock_ms=time.time_ns() // 1_000_000 + self.state.clock_offsets_ms.get(self.node, 0),
        )

    def _is_muted(self) -> bool:
        left = self.state.muted_for.get(self.node, 0)
        self.state.muted_for[self.node] = left - 1
        return left > 0

    def list_voters(self, _ask: messages.ListVotersRequest, _context: Any) -> messages.Membership:
        voters = self.state.genesis.epoch.voters
        return messages.Membership(
            0, 0, tuple(messages.VoterInfo(m.id, m.address, m.public_key, m.weight) for m in voters)
        )

    def set_log_level(self, _ask: messages.SetLogLevelRequest, _context: Any) -> messages.LogLevel:
        return messages.LogLevel(self.node, "info")


def decided(proposal: ProposalInfo, decision: Decision, cause: str) -> ProposalInfo:
    """The same proposal with its decision."""
    is_critical = proposal.action == "governance"
    tally = messages.TallyInfo(decision, 0, 0, 0, 4, 3, False, 0, 0, "1/2", is_critical, cause, 1)
    return replace(
        proposal, status=ProposalStatus.DECIDED, decision=decision, decided_ms=1_700_000_000_500, tally=tally
    )


def listed(proposal: ProposalInfo) -> ProposalInfo:
    """A proposal as listings hold it."""
    open_ones = {} if proposal.status is ProposalStatus.OPEN else {"votes": (), "missing": ()}
    return replace(proposal, evidence=None, tally=None, receipts=(), **open_ones)


def entry(sequence: int) -> EntryInfo:
    """An audit entry of the right shape: the genesis, or another coordinator."""
    opening = Signed(NewView(HEAD, 0, sequence, HEAD), "node-1", bytes(64))
    return EntryInfo(
        sequence=sequence,
        event_type="coordinator" if sequence else "genesis",
        proposal_id="",
        actor_id="node-1",
        data=convert.plain(opening if sequence else Founding(HEAD)),
        time_ms=0,
        height=sequence,
        prev_hash=HEAD if sequence else "",
        hash=HEAD,
    )
