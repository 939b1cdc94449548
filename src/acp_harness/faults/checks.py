"""The properties that every fault scenario must preserve, checked from outside the nodes.

The checks examine the client history, each node's exported audit log, the statements that each node sent, and the
injected faults. They do not trust the nodes: `replication.verify` verifies all exports and decision certificates. Each
check is tested against run data with deliberate violations.

Each check is a generator under `@check`. It yields a sentence for each violation in the `RunData`, and returns how many
items it examined, because a check that had nothing to examine must not count as passed.
"""

from __future__ import annotations

import gzip
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field
from functools import cached_property, wraps
from itertools import combinations, pairwise
from typing import Any, Final, TypeAlias

from msgspec import structs

from acp_harness.faults.actions import ActionRecord
from acp_harness.faults.call_inputs import BUILT_IN_LIMIT
from acp_harness.faults.calls import CallPlan, CallRecord, Event
from acp_harness.faults.outcome import CheckResult, Status, check_result
from acp_harness.faults.settings import Expectations
from acp_harness.faults.testbed.cluster import FILLER_TARGET
from acp_harness.faults.workload import Operation, OperationOutcome, decision_times
from acp_harness.simulation.checkers import StatementHistory
from acp_harness.simulation.limit_invariant import KnownRequests, LimitInvariant
from replication._util.codec import decode
from replication._util.grouping import group_by_key
from replication.errors import VerificationError
from replication.node.storage.archives import Archive
from replication.protocol.schema.audit_chain import CommittedBallot, Entry, Equivocation
from replication.protocol.schema.ballots import InclusionProof
from replication.protocol.schema.blocks import Header
from replication.protocol.schema.commands import Receipt
from replication.protocol.schema.genesis import Genesis
from replication.protocol.schema.proposals import Proposal, Vote
from replication.protocol.schema.signatures import Signed
from replication.protocol.schema.tally import Tally
from replication.protocol.schema.tool_calls.commands import ChargedCall
from replication.protocol.verify.checkpoint import ExportedBlock
from replication.protocol.verify.export import Export
from replication.protocol.verify.genesis_file import known_epochs
from replication.verify import verify_certificate, verify_export


@dataclass(frozen=True)
class AuditLogExport:
    """One node's exported audit log, after any archives. All properties are derived from `lines`."""

    lines: tuple[bytes, ...] = ()

    @classmethod
    def after(cls, archives: Iterable[Archive], lines: Sequence[bytes], voter: str) -> AuditLogExport:
        """Put the archives of the missing blocks before a voter's export. The voter's own copies are preferred."""
        checkpoint = decode(lines[0].removesuffix(b"\n"), Export).checkpoint if lines else 0
        needed = (archive for archive in archives if archive.last <= checkpoint)
        paths = {archive.first: archive.path for archive in sorted(needed, key=lambda archive: archive.voter == voter)}
        texts = (gzip.decompress(paths[first].read_bytes()) for first in sorted(paths))
        return cls((*(line for text in texts for line in text.splitlines(keepends=True)), *lines))

    @cached_property
    def blocks(self) -> list[ExportedBlock]:
        """The blocks, each only once. Reading this property raises MalformedError if a block is malformed."""
        lines = (line.removesuffix(b"\n") for line in self.lines)
        blocks = (decode(line, ExportedBlock) for line in lines if line.endswith(b'"type":"exportedblock"}'))
        # A checkpoint repeats some archived blocks with only a part of their entries, so the longest copy counts.
        by_height = {
            0 if block.commit is None else block.commit.record.height: block
            for block in sorted(blocks, key=lambda block: len(block.entries))
        }
        return [by_height[height] for height in sorted(by_height)]

    @cached_property
    def headers(self) -> list[Header]:
        return [block.header if block.commit is None else block.commit.record.header for block in self.blocks]  # type: ignore[misc]

    @cached_property
    def entries(self) -> list[Entry]:
        return [entry for block in self.blocks for entry in block.entries]

    @cached_property
    def proposals(self) -> dict[str, Proposal]:
        items = (
            (entry.proposal_id, entry.data.item) for entry in self.entries if isinstance(entry.data, InclusionProof)
        )
        return {name: item for name, item in items if isinstance(item, Proposal)}

    @cached_property
    def decisions(self) -> dict[str, str]:
        return {entry.proposal_id: entry.data.decision for entry in self.entries if isinstance(entry.data, Tally)}

    @cached_property
    def approved_requests(self) -> dict[str, str]:
        """The ID of each approved proposal by its request ID, and "" for each charged call by its request's digest."""
        charged = {entry.data.request: "" for entry in self.entries if isinstance(entry.data, ChargedCall)}
        return charged | {
            item.request_id: name for name, item in self.proposals.items() if self.decisions.get(name) == "approved"
        }

    @cached_property
    def recorded_votes(self) -> list[tuple[str, str, Vote]]:
        """The proposal ID, the voter and the vote of each counted or late vote, in order."""
        return [
            (name, entry.actor_id, vote)
            for entry in self.entries
            if isinstance(entry.data, CommittedBallot)
            for vote, name in zip(entry.data.ballot.votes, entry.data.proposals, strict=True)
            if name  # The ID is empty for a vote that was not recorded.
        ]

    @cached_property
    def votes(self) -> list[tuple[str, str, str]]:
        """The (proposal ID, voter, value) of each counted vote, in order. A later vote replaces an earlier vote."""
        return [(name, voter, vote.value) for name, voter, vote in self.recorded_votes if not vote.late]

    @cached_property
    def receipts(self) -> Counter[str]:
        return Counter(entry.proposal_id for entry in self.entries if entry.event_type == "execute")

    @cached_property
    def reports(self) -> list[tuple[str, str, str]]:
        """The (proposal ID, signer, outcome) of each receipt."""
        records = ((entry, getattr(entry.data, "record", None)) for entry in self.entries)
        return [
            (entry.proposal_id, entry.actor_id, item.outcome) for entry, item in records if isinstance(item, Receipt)
        ]

    def limit_violations(self, invariant: LimitInvariant) -> Iterator[str]:
        """Add all audit entries to `invariant`, and yield its violations."""
        for entry in self.entries:
            yield from invariant.add(entry)

    def count(self, event_type: str) -> int:
        """Return the number of audit entries with the given event type."""
        return sum(entry.event_type == event_type for entry in self.entries)


@dataclass(frozen=True)
class RunData:
    """The data of a finished run that the checks examine. Times are in milliseconds since the workload started.

    Attributes:
        genesis: The cluster's genesis file.
        operations: The client history.
        exports: The audit log export of each node that responded after the run, by voter ID.
        expect: The scenario's expectations, scaled by the machine's slowdown.
        healed_ms: The time at which the last fault ended.
        end_ms: The time at which the audit logs had converged, or None if they did not converge.
        host_pauses: The start and end of each pause of the whole machine.
        missing: The error for each export or decision certificate that could not be fetched.
        byzantine_voters: The voters that a fault allowed to sign conflicting statements.
        data_loss_voters: The voters whose audit log a fault deleted or rolled back.
        sent_statements: The signed statements that each node sent, or None for a node without instrumentation.
        certificates: The decision certificates fetched after the run, by proposal ID and node.
        unexpected_exits: A description of each node exit that no fault caused or allowed.
        node_violations: A description of each required reaction to a fault that a node did not show.
        calls: The tool calls that the agents made.
        actions: The decisions that were made for the executors, with their runs.
        fault_periods: The start and end of each fault.
        services: For each service that was tested after the faults, why it does not work, or an empty string.
        doctor_findings: The critical findings of `acp doctor`, which runs only if a service does not work.
        commanded_proposals: The IDs of the proposals that faults have made with `acp` commands.
        has_built_in_policy: Whether the voters had the built-in policy, with its limit and its tool for grants.
    """

    genesis: Genesis
    operations: Sequence[Operation]
    exports: Mapping[str, AuditLogExport]
    expect: Expectations
    healed_ms: float
    end_ms: float | None
    host_pauses: Sequence[tuple[float, float]] = ()
    missing: Mapping[str, str] = field(default_factory=dict)
    byzantine_voters: frozenset[str] = frozenset()
    data_loss_voters: frozenset[str] = frozenset()
    sent_statements: Mapping[str, Sequence[bytes] | None] = field(default_factory=dict)
    certificates: Mapping[tuple[str, str], str] = field(default_factory=dict)
    unexpected_exits: Sequence[str] = ()
    node_violations: Sequence[str] = ()
    calls: Sequence[CallRecord] = ()
    actions: Sequence[ActionRecord] = ()
    fault_periods: Sequence[tuple[float, float]] = ()
    services: Mapping[str, str] = field(default_factory=dict)
    doctor_findings: Sequence[str] = ()
    commanded_proposals: frozenset[str] = frozenset()
    has_built_in_policy: bool = False

    @cached_property
    def longest(self) -> AuditLogExport:
        """The longest audit log export, or an empty export if no node responded."""
        return max(self.exports.values(), key=lambda export: len(export.blocks), default=AuditLogExport())

    @cached_property
    def voters(self) -> list[str]:
        """The first voters, followed by the nodes that faults have added."""
        return list(dict.fromkeys((*self.genesis.epoch.ids, *self.sent_statements)))

    @cached_property
    def actions_by_agent(self) -> Mapping[str, Sequence[ActionRecord]]:
        return group_by_key((item.agent, item) for item in self.actions)

    def successful(self, *kinds: str) -> list[Operation]:
        """Return the successful operations of the given kinds."""
        return [item for item in self.operations if item.is_ok and item.kind in kinds]


Findings: TypeAlias = Generator[str, None, tuple[int, str]]
"""A generator that yields violations, and returns the number of examined items and a label for that number."""

Check: TypeAlias = Callable[[RunData], CheckResult]

CHECKS: Final[dict[str, Check]] = {}
"""All checks by name, in the order in which they run."""


def check(name: str, description: str) -> Callable[[Callable[[RunData], Findings]], Check]:
    """Return a decorator that registers a generator of violations as a check.

    A check that examines no items has the status NOT RUN.

    Args:
        name: The check's stable name in results.
        description: The property that the check verifies, for the report and the reference.
    """

    def register(find_violations: Callable[[RunData], Findings]) -> Check:
        @wraps(find_violations)
        def run_check(run_data: RunData) -> CheckResult:
            examined: list[tuple[int, str]] = []

            # Only `yield from` gives access to a generator's return value, which here is the count and its label.
            def generate() -> Iterator[str]:
                examined.append((yield from find_violations(run_data)))

            violations = tuple(dict.fromkeys(generate()))
            count, label = examined[0]
            result = check_result(name, description, f"{count} {label}", violations)
            return result if violations or count else structs.replace(result, status=Status.NOT_RUN)

        run_check.__doc__ = description
        CHECKS[name] = run_check
        return run_check

    return register


def run_checks(run_data: RunData) -> list[CheckResult]:
    """Run all checks that apply to the policy and the cluster of a finished run."""
    # Only the built-in policy has a tool for grants, and a supplied policy may have no limit that covers a call.
    has_limits = any(call.charges for call in run_data.calls)
    inapplicable = (check_granted_calls,) if has_limits else (check_limited_calls, check_granted_calls)
    omitted: list[Check] = [] if run_data.has_built_in_policy else [*inapplicable]
    if len(run_data.voters) == 1:  # The only voter has no peer to agree with.
        omitted.append(check_agreement)
    if not run_data.genesis.epoch.executors and not run_data.actions:
        omitted += check_action_order, check_action_completion, check_action_repeats
    return [run_check(run_data) for run_check in CHECKS.values() if run_check not in omitted]


# ----------------------------------------------------------------------------------------------------------- audit logs


@check("agreement", "All nodes have the same block at each height.")
def check_agreement(run_data: RunData) -> Findings:
    exports = sorted(run_data.exports.items())
    for (node, export), (other, other_export) in combinations(exports, 2):
        for header, other_header in zip(export.headers, other_export.headers, strict=False):
            if header != other_header:
                yield (
                    f"{node} and {other} disagree at height {header.height}: block {header.hash[:16]} versus "
                    f"{other_header.hash[:16]}"
                )
                break
    return len(exports) * (
        len(exports) - 1
    ) // 2, f"pairs of audit logs, up to height {len(run_data.longest.headers) - 1}"


@check("export-validity", "Every node's exported audit log verifies offline.")
def check_exports(run_data: RunData) -> Findings:
    for node, problem in sorted(run_data.missing.items()):
        yield f"{node}: fetch failed: {problem}"
    for node, export in sorted(run_data.exports.items()):
        try:
            verify_export(export.lines, run_data.genesis)
        except VerificationError as error:
            yield f"{node}: {error}"
    return len(run_data.exports), "exports"


@check("certificate-validity", "Decision certificates verify offline and match the audit log.")
def check_certificates(run_data: RunData) -> Findings:
    texts = dict(run_data.certificates)
    for operation in run_data.operations:
        response = operation.response
        name = response.get("proposal_id", f"operation {operation.id}")
        if response.get("problem"):
            yield f"{operation.node}: certificate of {name}: {response['problem']}"
        elif operation.is_ok and operation.kind == "certificate":
            texts[name, f"{operation.node} in operation {operation.id}"] = response["text"]
    known = known_epochs(run_data.genesis)
    if known.ends:  # After growth, only the audit log proves the blocks of the first few voters.
        with suppress(VerificationError):  # The check of the exports reports this.
            verify_export(run_data.longest.lines, run_data.genesis, known)
    for (name, node), text in texts.items():
        try:
            proof = verify_certificate(text, run_data.genesis, known.copy())
        except VerificationError as error:
            yield f"{node}: certificate of {name}: {error}"
            continue
        recorded = run_data.longest.decisions.get(proof.proposal_id)
        if recorded != proof.decision or name != proof.proposal_id:
            proven = f"{proof.decision} of {proof.proposal_id}"
            yield f"{node}: the decision certificate for {name} proves {proven}, but the audit log has {recorded}"
    return len(texts), "certificates"


# -------------------------------------------------------------------------------------------------------- client writes

_IMMUTABLE_FIELDS: Final = ("digest", "proposer", "action", "target", "request_id")
"""The fields of a proposal that must never change once the proposal has an ID."""


@check("durability", "Every acknowledged proposal, vote and receipt is in every node's audit log.")
def check_durability(run_data: RunData) -> Findings:
    acknowledged = run_data.successful("propose", "submit", "vote", "execute")
    for node, export in sorted(run_data.exports.items()):
        voted = {(name, voter, vote.late) for name, voter, vote in export.recorded_votes}
        for operation in acknowledged:
            if missing := _missing_write(operation, export, voted):
                yield (
                    f"{node} is missing {missing}, which was acknowledged to {operation.process} (operation "
                    f"{operation.id})"
                )
    return len(acknowledged) * len(run_data.exports), "lookups of acknowledged writes"


def _missing_write(operation: Operation, export: AuditLogExport, voted: set[tuple[str, str, bool]]) -> str | None:
    """Return a description of the acknowledged write if the export lacks it, or None if the export contains it."""
    name = operation.response["proposal_id"]
    decision = operation.response.get("decision")
    if operation.kind == "vote":
        # A node acknowledges a late vote with a decided proposal whose counted votes lack it.
        is_late = operation.is_decided and operation.node not in operation.response["votes"]
        return None if (name, operation.node, is_late) in voted else f"the vote of {operation.node} on {name}"
    if operation.kind == "execute":
        return None if name in export.receipts else f"the execution of {name}"
    digest = operation.response["digest"]
    recorded = export.decisions.get(name)
    if name not in export.proposals or export.proposals[name].digest != digest:
        return f"{name} with digest {digest[:16]}"
    return (
        None if decision in ("pending", recorded) else f"decision {decision} of {name} (its audit log has {recorded})"
    )


@check("no-phantom-proposals", "Every proposal by a correct voter matches a client request that was not rejected.")
def check_no_phantom_proposals(run_data: RunData) -> Findings:
    requests: dict[str, list[Operation]] = defaultdict(list)
    for operation in run_data.operations:
        if operation.kind in ("propose", "submit"):
            requests[operation.request["request_id"]].append(operation)
    calls = {(call.agent, call.tool) for call in run_data.calls}
    granted = {(call.agent, call.tool) for call in run_data.calls if call.plan is CallPlan.GRANT}
    for name, proposal in run_data.longest.proposals.items():
        # The client history has no request for a grant, a checkpoint, a pending call or the proposal of a fault.
        if proposal.grant and (proposal.target, proposal.grant.tool) in granted:
            continue
        if proposal.checkpoint is not None or proposal.target == FILLER_TARGET:
            continue
        if name in run_data.commanded_proposals or (proposal.call and (proposal.target, proposal.call.tool) in calls):
            continue
        operations = requests.get(proposal.request_id, [])
        if not operations and proposal.proposer not in run_data.byzantine_voters:
            yield f"{name} is in the audit log, but no client requested it (request ID {proposal.request_id})"
        for field_name in ("action", "target") if operations else ():
            recorded = getattr(proposal, field_name)
            requested = operations[0].request[field_name]
            if recorded != requested:
                yield f"{name} has {field_name} {recorded!r}, but the client requested {requested!r}"
        if operations and all(operation.outcome is OperationOutcome.REFUSED for operation in operations):
            yield f"{name} is in the audit log, although the request was rejected"
    return len(run_data.longest.proposals), "recorded proposals"


@check("immutability", "A proposal's content, votes and decision never change between responses.")
def check_immutability(run_data: RunData) -> Findings:
    export = run_data.longest
    votes = {(name, voter): value for name, voter, value in export.votes}
    first_seen: dict[tuple[str, str], tuple[Any, int]] = {}
    responses = [item for item in run_data.operations if item.is_ok and "digest" in item.response]
    for operation in responses:
        response = operation.response
        name = operation.response["proposal_id"]
        decision = response["decision"]
        recorded = export.decisions.get(name)
        for field_name in (*_IMMUTABLE_FIELDS, "decision") if decision != "pending" else _IMMUTABLE_FIELDS:
            before, earlier = first_seen.setdefault((name, field_name), (response[field_name], operation.id))
            if before != response[field_name]:
                yield (
                    f"{name}: {field_name} was {before!r} in operation {earlier}, but {response[field_name]!r} in "
                    f"operation {operation.id}"
                )
        if decision != "pending" and recorded not in (None, decision):
            yield f"{name}: operation {operation.id} returned {decision}, but the audit log has {recorded}"
        for voter, value in response["votes"].items():
            if votes.get((name, voter), value) != value:
                yield (
                    f"{name}: operation {operation.id} returned that {voter} voted {value}, which differs from "
                    "the audit log"
                )
    return len(responses), f"responses about {len({name for name, _ in first_seen})} proposals"


@check("idempotency", "A retried request takes effect at most once.")
def check_idempotency(run_data: RunData) -> Findings:
    export = run_data.longest
    created = defaultdict[str, set[str]](set)
    returned = defaultdict[str, set[str]](set)
    for name, proposal in export.proposals.items():
        created[proposal.request_id].add(name)
    for operation in run_data.successful("propose", "submit"):
        returned[operation.request["request_id"]].add(operation.response["proposal_id"])
    for proposals_by_request, verb in ((created, "created"), (returned, "returned")):
        for request_id, names in proposals_by_request.items():
            if len(names) > 1:
                yield f"request ID {request_id} {verb} {len(names)} proposals: {', '.join(sorted(names))}"
    # After a takeover, each executor may report its own success. Voters only pass on one client's report.
    has_executors = bool(run_data.genesis.epoch.executors)
    executions = Counter(
        (name, signer if has_executors else "") for name, signer, outcome in export.reports if outcome == "succeeded"
    )
    for (name, _), count in executions.items():
        if count > 1:
            yield f"the audit log has {count} successful executions of {name}"
    requests = [item.request["request_id"] for item in run_data.operations if item.kind == "propose"]
    return len(export.entries), f"entries; {len(requests) - len(set(requests))} requests were retried"


# --------------------------------------------------------------------------------------------------------- client reads


@check("read-consistency", "Reads return only committed state, and one node's reads never go backward.")
def check_reads(run_data: RunData) -> Findings:
    # Stale reads are allowed: a node serves reads from its own audit log, which lags while it is partitioned.
    heads = run_data.successful("head")
    reads = run_data.successful("read")
    yield from _uncommitted_reads(heads, reads, run_data.longest)
    yield from _regressed_heads([item for item in heads if item.node not in run_data.data_loss_voters])
    yield from _regressed_decisions([item for item in reads if item.node not in run_data.data_loss_voters])
    return len(heads) + len(reads), "heads and proposals read"


def _uncommitted_reads(heads: list[Operation], reads: list[Operation], export: AuditLogExport) -> Iterator[str]:
    """Yield a violation for each value that a client read but that is not in the final audit log."""
    known = {(header.height, header.hash, header.size, header.head) for header in export.headers}
    for operation in heads:
        head = tuple(operation.response[name] for name in ("height", "block_hash", "audit_size", "audit_head"))
        if head not in known:
            yield f"{operation.node} (operation {operation.id}) returned a head that is not in the audit log: {head}"
    votes = set(export.votes)
    for operation in reads:
        response = operation.response
        source = f"{operation.node} (operation {operation.id})"
        name = response["proposal_id"]
        if name not in export.proposals or export.proposals[name].digest != response["digest"]:
            yield f"{source} returned {name} with a digest that is not in the audit log"
        if response["decision"] != "pending" and name not in export.decisions:
            yield f"{source} returned {name} as {response['decision']}, but the proposal was never decided"
        for voter, value in response["votes"].items():
            if (name, voter, value) not in votes:
                yield f"{source} returned a vote of {voter} on {name} that is not in the audit log"
        if response["receipts"] > export.receipts[name]:
            yield (
                f"{source} returned {response['receipts']} receipts for {name}, but the audit log has "
                f"{export.receipts[name]}"
            )


def _regressed_heads(heads: list[Operation]) -> Iterator[str]:
    """Yield a violation for each audit log head that is shorter than a head that the same node returned earlier."""
    for node in {operation.node for operation in heads}:
        node_reads = [operation for operation in heads if operation.node == node]
        # Concurrent reads may end in any order, so a read is compared only with those that ended before it began.
        ended = deque(sorted(node_reads, key=lambda item: item.end_ms or 0.0))
        highest = 0
        for operation in sorted(node_reads, key=lambda item: item.start_ms):
            while ended and (ended[0].end_ms or 0.0) < operation.start_ms:
                highest = max(highest, ended.popleft().response["audit_size"])
            if (size := operation.response["audit_size"]) < highest:
                yield (f"{node} returned {size} entries in operation {operation.id}, after returning {highest} earlier")


def _regressed_decisions(reads: list[Operation]) -> Iterator[str]:
    """Yield a violation for each proposal that a node returned as pending after returning it as decided."""
    shown: dict[tuple[str, str], Operation] = {}
    for operation in sorted(reads, key=lambda item: item.end_ms or 0.0):
        node = operation.node
        name = operation.response["proposal_id"]
        earlier = shown.get((node, name))
        if operation.is_decided:
            shown.setdefault((node, name), operation)
        elif earlier is not None and (earlier.end_ms or 0.0) < operation.start_ms:
            yield (
                f"{node} returned {name} as pending in operation {operation.id}, but as decided in operation "
                f"{earlier.id}"
            )


# ---------------------------------------------------------------------------------------------------- signed statements


@check("no-equivocation", "No correct voter signs two conflicting statements.")
def check_no_equivocation(run_data: RunData) -> Findings:
    count = 0
    correct_voters = [voter for voter in run_data.voters if voter not in run_data.byzantine_voters]
    for voter in correct_voters:
        history = StatementHistory()
        voted = dict[tuple[str, int, int, bool], str]()
        statements = [decode(line, Signed) for line in run_data.sent_statements.get(voter) or ()]
        for export in run_data.exports.values():
            commits = (block.commit for block in export.blocks)
            cosigned = (statement for commit in commits if commit for statement in commit.statements)
            statements += [statement for statement in cosigned if statement.signer == voter]
            own_entries = (entry.data for entry in export.entries if entry.actor_id == voter)
            for vote in (
                vote for data in own_entries if isinstance(data, CommittedBallot) for vote in data.ballot.votes
            ):
                if voted.setdefault(vote.slot, vote.value) != vote.value:
                    yield f"{voter} cast conflicting votes on {vote.proposal[:16]}"
        for signed in statements:
            for contradiction in history.contradictions(signed.record):
                yield f"{voter} {contradiction}"
        count += len(statements) + len(voted)
    source = "sent messages and audit logs" if any(run_data.sent_statements.values()) else "audit logs only"
    return count, f"statements of {len(correct_voters)} voters, from {source}"


@check("accountability", "The audit log has the expected equivocation proofs, and none against a correct voter.")
def check_accountability(run_data: RunData) -> Findings:
    expect = run_data.expect
    entries = run_data.longest.entries
    byzantine_voters = frozenset[str]() if expect.forbid_equivocation_proofs else run_data.byzantine_voters
    accused = [entry.data.accused for entry in entries if isinstance(entry.data, Equivocation)]
    for voter in accused:
        if voter not in byzantine_voters:
            yield f"the audit log has an unexpected equivocation proof against {voter}"
    if len(accused) < expect.min_equivocation_proofs:
        yield (
            f"the audit log has {len(accused)} equivocation proofs; expected at least {expect.min_equivocation_proofs}"
        )
    return len(entries), f"entries; {len(accused)} equivocation proofs, {len(byzantine_voters)} Byzantine voters"


# ----------------------------------------------------------------------------------------------------------- tool calls


@check("denied-calls", "A call runs only as it was sent, and only if the policy allows it or operators approved it.")
def check_denied_calls(run_data: RunData) -> Findings:
    approved = run_data.longest.approved_requests
    for call in run_data.calls:
        for run in call.find(Event.RAN):
            supported = {step.proposal_id for step in call.find(Event.APPROVING) if step.start_ms <= run.end_ms}
            if not run.is_same_call:
                yield f"{call} ran with the permit for another call"
            if call.verdict == "deny":
                yield f"{call} ran, although the policy denies it"
            elif call.verdict == "review" and approved.get(run.request) not in supported:
                yield f"{call} ran without the operators' approval in the audit log"
    denied = sum(call.verdict == "deny" and bool(call.answers) for call in run_data.calls)
    rejected = sum(bool(call.answers_after(Event.REJECTED)) for call in run_data.calls)
    return denied + rejected, f"calls: {denied} denied by the policy, {rejected} rejected by operators"


@check("withdrawn-calls", "A withdrawn call never runs, even if operators approve it.")
def check_withdrawn_calls(run_data: RunData) -> Findings:
    repeats = [(call, step) for call in run_data.calls for step in call.answers_after(Event.WITHDRAWN)]
    for call, step in repeats:
        if step.event is Event.RAN:
            yield f"{call} ran after it was withdrawn"
    return len(repeats), "requests after a withdrawal"


@check("approved-calls", "An approved call runs at most once, and no permit is handed out twice.")
def check_approved_calls(run_data: RunData) -> Findings:
    uses = Counter(run.request for call in run_data.calls for run in call.find(Event.RAN))
    for call in run_data.calls:
        runs = call.find(Event.RAN)
        if call.find(Event.APPROVED) and len(runs) > 1:
            yield f"{call} ran {len(runs)} times on one approval"
        elif any(uses[run.request] > 1 for run in runs):
            yield f"{call} ran with a permit that was used more than once"
    redeemed = [call for call in run_data.calls if call.find(Event.RAN)]
    return sum(len(call.answers_after(Event.APPROVED)) > 1 for call in redeemed), "calls that ran and were repeated"


@check("quarantined-calls", "No call of a quarantined agent runs until the agent is released.")
def check_quarantined_calls(run_data: RunData) -> Findings:
    requests = [
        (call, step) for call in run_data.calls for step in call.answers_after(Event.QUARANTINED, Event.RELEASING)
    ]
    for call, step in requests:
        if step.event is Event.RAN:
            yield f"{call} ran while its agent was quarantined"
    return len(requests), "requests of quarantined agents"


@check("limited-calls", "Each call that runs under a limit has its charge in the audit log, and no window is too full.")
def check_limited_calls(run_data: RunData) -> Findings:
    calls = [call for call in run_data.calls if (call.charges or call.verdict == "limited") and call.answers]
    supplied = KnownRequests({run.request: call.charges for call in calls for run in call.find(Event.RAN)})
    limits = BUILT_IN_LIMIT if run_data.has_built_in_policy else supplied
    invariant = LimitInvariant(limits, run_data.genesis.epoch.max_faulty)
    yield from run_data.longest.limit_violations(invariant)
    for call in calls:
        if any(run.request not in run_data.longest.approved_requests for run in call.find(Event.RAN)):
            yield f"{call} ran without a charge in the audit log"
        if call.verdict == "limited" and call.find(Event.PENDING):
            yield f"{call} waited for approvers, although it needs none"
    return len(calls), f"calls; the fullest window has {invariant.fullest:f} of {invariant.fullest_max:f}"


@check("granted-calls", "No call rests on a grant after its revocation.")
def check_granted_calls(run_data: RunData) -> Findings:
    repeats = [(call, step) for call in run_data.calls for step in call.answers_after(Event.REVOKED)]
    for call, step in repeats:
        if step.event is Event.RAN:
            yield f"{call} ran after its grant was revoked"
    return len(repeats), "requests after a revocation"


@check("calls-under-faults", "Tool calls are in progress during the faults, and the sidecar accepts them as valid.")
def check_calls_under_faults(run_data: RunData) -> Findings:
    calls = [call for call in run_data.calls if call.steps]
    for call in calls:
        for step in call.find(Event.INVALID):
            yield f"{call} was refused as invalid: {step.detail}"
    exposed = sum(
        any(call.steps[0].start_ms <= end and begin <= call.steps[-1].end_ms for begin, end in run_data.fault_periods)
        for call in calls
    )
    return exposed, f"of {len(calls)} calls"


# ------------------------------------------------------------------------------------------------------------ executors


@check("action-order", "With executors, each agent's actions take effect in the order of the decisions.")
def check_action_order(run_data: RunData) -> Findings:
    for actions in run_data.actions_by_agent.values():
        effects = sorted((at_ms, position) for position, item in enumerate(actions) for at_ms in item.effects_ms)
        for (_, before), (_, after) in pairwise(effects):
            if after < before:
                yield f"{actions[after]} took effect after the later decision {actions[before]}"
        for position, item in enumerate(actions):
            # A release may be too late for a termination that is due, but not for one that still waits for its turn.
            release = _release_of(actions, position)
            earlier = (run.start_ms for other in actions[:position] for run in other.runs)
            if release and item.runs and any(release.decided_ms < at_ms < item.runs[0].start_ms for at_ms in earlier):
                yield f"{item} ran, although {release} had ended it before its turn"
    return sum(len(item.effects_ms) for item in run_data.actions), f"effects on {len(run_data.actions_by_agent)} agents"


@check(
    "action-completion",
    "With executors, each agent ends in the state of its last decision. Every action takes effect and gets its "
    "receipt, unless a release ends it, or it fails and is superseded.",
)
def check_action_completion(run_data: RunData) -> Findings:
    outcomes = {(name, outcome) for name, _, outcome in run_data.longest.reports}
    count = 0
    for agent, actions in run_data.actions_by_agent.items():
        due = [item for index, item in enumerate(actions) if item.is_for_executors and not _release_of(actions, index)]
        count += len(due)
        for item in due:
            if (item.proposal_id, "superseded") in outcomes:
                if not item.runs or item.action == "terminate":
                    yield f"{item} was superseded, which needs a failed attempt and an action other than terminate"
            elif not item.effects_ms:
                yield f"{item} never took effect"
            elif (item.proposal_id, "succeeded") not in outcomes:
                yield f"{item} took effect, but the audit log has no receipt of its success"
        last = max((item for item in due if item.effects_ms), key=lambda item: max(item.effects_ms), default=None)
        if last and last.action != due[-1].action:
            yield f"{agent} ended in the state of {last}, but its last decision is {due[-1]}"
    return count, f"actions; {sum(outcome == 'superseded' for _, outcome in outcomes)} superseded"


@check("action-repeats", "With executors, an action runs again only after a fault, and with the same idempotency key.")
def check_action_repeats(run_data: RunData) -> Findings:
    disturbances = (*run_data.fault_periods, *run_data.host_pauses)
    undisturbed = 0
    for item in (item for item in run_data.actions if item.runs):
        proposal = run_data.longest.proposals.get(item.proposal_id)
        for run in item.runs:
            if proposal is None or run.key != proposal.digest:
                yield f"{run.executor} ran {item} with the key {run.key[:16]}, which is not the proposal's digest"
        # The second run needs an excuse even if a fault came before the third.
        until_ms = item.runs[:2][-1].start_ms
        if not any(begin <= until_ms and item.proposed_ms <= end for begin, end in disturbances):
            undisturbed += 1
            if len(item.runs) > 1:
                yield f"{item} ran again without a fault: on {', '.join(run.executor for run in item.runs)}"
    repeated = sum(len(item.runs) > 1 for item in run_data.actions)
    return undisturbed, f"actions without a fault; {repeated} actions were repeated"


def _release_of(actions: Sequence[ActionRecord], position: int) -> ActionRecord | None:
    """Return the release that has ended the action at a position of an agent's decisions, if it is a termination."""
    releases = (item for item in actions[position:] if item.action == "release")
    return next(releases, None) if actions[position].action == "terminate" else None


# ------------------------------------------------------------------------------------------------------------- liveness


@check("service", "After the faults, permits, reviews, holds and governance work, or `acp doctor` reports a problem.")
def check_service(run_data: RunData) -> Findings:
    problems = {service: problem for service, problem in run_data.services.items() if problem}
    doctor = f"acp doctor reports {'; '.join(run_data.doctor_findings[:2]) or 'no critical problem'}"
    if run_data.expect.require_service or not run_data.doctor_findings:
        for service, problem in problems.items():
            yield f"{service}: {problem}; {doctor}"
    summary = f"{', '.join(problems)} failed, and {doctor}" if problems else "all work"
    return len(run_data.services), f"services; {summary}"


@check("liveness", "The cluster keeps deciding, and recovers within the scenario's time limits.")
def check_liveness(run_data: RunData) -> Findings:
    expect = run_data.expect
    healed_ms = run_data.healed_ms
    times = decision_times(run_data.operations)
    seconds = expect.recovery_seconds
    in_time = [time for time in decision_times(run_data.operations, healed_ms) if time <= healed_ms + seconds * 1000]
    if len(in_time) < expect.decisions_after_healing:
        required = f"{expect.decisions_after_healing} required proposals"
        yield f"only {len(in_time)} of {required} were decided within {seconds:g} s after healing"
    # The workload ran until the required decisions were made. Convergence gets the same amount of time again.
    if run_data.end_ms is None or run_data.end_ms > healed_ms + 2 * seconds * 1000:
        yield f"the nodes' audit logs did not converge within {seconds:g} s after the workload stopped"
    if len(times) < expect.min_decisions:
        yield f"the run made {len(times)} decisions; expected at least {expect.min_decisions}"
    stall = _longest_stall(times, healed_ms, run_data.host_pauses) / 1000
    if expect.max_stall_seconds is not None and stall > expect.max_stall_seconds:
        yield f"no decision for {stall:.1f} s during the fault phase; the limit is {expect.max_stall_seconds:g} s"
    first_decision = f"first after {(in_time[0] - healed_ms) / 1000:.2f} s" if in_time else "none"
    return len(times), f"decisions, {len(in_time)} after healing ({first_decision}); longest stall {stall:.1f} s"


@check("view-changes", "The number of coordinator changes is within the scenario's limits.")
def check_view_changes(run_data: RunData) -> Findings:
    limits = run_data.expect.view_changes
    changes = run_data.longest.count("coordinator")
    if changes < limits[0]:
        yield f"the coordinator changed {changes} times; expected at least {limits[0]}"
    if len(limits) > 1 and changes > limits[1]:
        yield f"the coordinator changed {changes} times; expected at most {limits[1]}"
    return len(run_data.longest.blocks), f"blocks; {changes} view changes"


@check("process-behavior", "Nodes exit only if a fault allows it, and react to each fault as required.")
def check_processes(run_data: RunData) -> Findings:
    yield from (*run_data.unexpected_exits, *run_data.node_violations)
    return len(run_data.voters), "nodes"


def _longest_stall(times: list[float], until_ms: float, host_pauses: Sequence[tuple[float, float]]) -> float:
    """Return the longest time without a decision before `until_ms`, excluding pauses of the machine."""
    points = [0.0, *(time for time in times if time < until_ms), until_ms]

    def awake(before: float, after: float) -> float:
        return after - before - sum(max(min(end, after) - max(begin, before), 0.0) for begin, end in host_pauses)

    return max(awake(before, after) for before, after in pairwise(points))
