"""The checks: what must hold after every drill, judged from outside.

They see what clients were told, what every node exported, what every node said, and what the drill did. They trust the
nodes in nothing: exports and certificates are verified by the independent judge (`replication.verify`). Each is tested
against runs with planted lies.
"""

from __future__ import annotations

from collections import Counter, defaultdict, deque
from collections.abc import Callable, Generator, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property, wraps
from itertools import combinations, pairwise
from typing import Any, Final, TypeAlias

from acp_harness.faults.outcome import SHOWN_VIOLATIONS, CheckResult, Verdict
from acp_harness.faults.scenario import Bounds
from acp_harness.faults.workload import Operation, OperationOutcome, decision_times
from acp_harness.simulation.checkers import Spoken
from replication._util.codec import decode
from replication.schema.genesis import Genesis
from replication.schema.records import (
    Cast,
    Entry,
    Equivocation,
    Header,
    InclusionProof,
    Proposal,
    Receipt,
    Signed,
    Tally,
)
from replication.verify import VerificationError, verify_certificate, verify_export
from replication.verify.export import ExportedBlock


@dataclass(frozen=True)
class ExportedRecord:
    """One node's exported record. `lines` are what the judge reads; all else follows from them."""

    lines: tuple[bytes, ...] = ()

    @cached_property
    def blocks(self) -> list[ExportedBlock]:
        """The blocks. Raises MalformedError for lines that are no export."""
        return [decode(line.removesuffix(b"\n"), ExportedBlock) for line in self.lines[1:]]

    @cached_property
    def headers(self) -> list[Header]:
        return [block.header if block.commit is None else block.commit.record.header for block in self.blocks]  # type: ignore[misc]

    @cached_property
    def entries(self) -> list[Entry]:
        return [entry for block in self.blocks for entry in block.entries]

    @cached_property
    def proposals(self) -> dict[str, Proposal]:
        found = (
            (entry.proposal_id, entry.data.item) for entry in self.entries if isinstance(entry.data, InclusionProof)
        )
        return {name: item for name, item in found if isinstance(item, Proposal)}

    @cached_property
    def decisions(self) -> dict[str, str]:
        return {entry.proposal_id: entry.data.decision for entry in self.entries if isinstance(entry.data, Tally)}

    @cached_property
    def votes(self) -> list[tuple[str, str, str]]:
        """Proposal, voter and value of each vote that counted, in order: a later one replaces the first."""
        return [
            (name, entry.actor_id, vote.value)
            for entry in self.entries
            if isinstance(entry.data, Cast)
            for vote, name in zip(entry.data.ballot.votes, entry.data.proposals, strict=True)
            if name
        ]

    @cached_property
    def receipts(self) -> Counter[str]:
        return Counter(entry.proposal_id for entry in self.entries if entry.event_type == "execute")

    def count(self, event_type: str) -> int:
        return sum(entry.event_type == event_type for entry in self.entries)


@dataclass(frozen=True)
class Material:
    """A finished run.

    `records` are the exports of the voters that answered at the end; `missing` says of the others why there is none.
    `healed_ms` is when the last fault was over, `end_ms` when all nodes had one record again, None if they never had.
    `lags` are times, as beginning and end, in which the machine itself stood still. `culprits` are the voters that the
    scenario made contradict themselves, `robbed` those whose record it took away or set back. `said` are the statements
    that left each node, None where it ran without the wrapper. `certificates` were fetched at the end, by proposal and
    node. `unexpected_ends` are processes that ended by themselves, `unmet` what nodes failed to do about the faults
    that hit them.
    """

    genesis: Genesis
    operations: Sequence[Operation]
    records: Mapping[str, ExportedRecord]
    bounds: Bounds
    healed_ms: float
    end_ms: float | None
    lags: Sequence[tuple[float, float]] = ()
    missing: Mapping[str, str] = field(default_factory=dict)
    culprits: frozenset[str] = frozenset()
    robbed: frozenset[str] = frozenset()
    said: Mapping[str, Sequence[bytes] | None] = field(default_factory=dict)
    certificates: Mapping[tuple[str, str], str] = field(default_factory=dict)
    unexpected_ends: Sequence[str] = ()
    unmet: Sequence[str] = ()

    @cached_property
    def longest(self) -> ExportedRecord:
        """The record that goes furthest; an empty one if there is none."""
        return max(self.records.values(), key=lambda record: len(record.lines), default=ExportedRecord())

    def answered(self, *kinds: str) -> list[Operation]:
        return [item for item in self.operations if item.is_ok and item.kind in kinds]


Findings: TypeAlias = Generator[str, None, tuple[int, str]]
"""Yields violations, and returns at how many of what it has looked."""

CHECKS: Final[list[Callable[[Material], CheckResult]]] = []
"""All of them, in order."""


def check(name: str, promise: str) -> Callable[[Callable[[Material], Findings]], Callable[[Material], CheckResult]]:
    """Make a check of what `look`s at a run, under the name of what must hold. One that saw nothing was not run."""

    def register(look: Callable[[Material], Findings]) -> Callable[[Material], CheckResult]:
        @wraps(look)
        def judged(material: Material) -> CheckResult:
            seen: list[tuple[int, str]] = []

            def violations() -> Iterator[str]:
                seen.append((yield from look(material)))

            found = tuple(dict.fromkeys(violations()))
            more = [f"and {len(found) - SHOWN_VIOLATIONS} more"] if len(found) > SHOWN_VIOLATIONS else []
            (count, what) = seen[0]
            verdict = Verdict.FAILED if found else Verdict.PASSED if count else Verdict.NOT_RUN
            return CheckResult(name, promise, verdict, f"{count} {what}", (*found[:SHOWN_VIOLATIONS], *more))

        CHECKS.append(judged)
        return judged

    return register


def run_checks(material: Material) -> list[CheckResult]:
    return [judged(material) for judged in CHECKS]


# ---------------------------------------------------------------------------------------------------------- the records


@check("all nodes have one record", "A1 A6")
def check_forks(material: Material) -> Findings:
    records = sorted(material.records.items())
    for (node, record), (other, its) in combinations(records, 2):
        for one, two in zip(record.headers, its.headers, strict=False):
            if one != two:
                yield f"{node} and {other}: height {one.height} is {one.hash[:16]} in one, {two.hash[:16]} in the other"
                break
    return len(records) * (len(records) - 1) // 2, f"pairs of records, up to height {len(material.longest.headers) - 1}"


@check("every export verifies offline", "A6")
def check_exports(material: Material) -> Findings:
    for node, why in sorted(material.missing.items()):
        yield f"{node}: no export: {why}"
    for node, record in sorted(material.records.items()):
        try:
            verify_export(record.lines, material.genesis)
        except VerificationError as error:
            yield f"{node}: {error}"
    return len(material.records), "exports"


@check("certificates verify offline and agree with the record", "A2 A3")
def check_certificates(material: Material) -> Findings:
    texts = dict(material.certificates)
    for operation in material.answered("certificate"):
        name = operation.answer["proposal_id"]
        answer = operation.answer
        if answer["problem"]:
            yield f"{operation.node}: certificate of {name}: {answer['problem']}"
        else:
            texts[name, f"{operation.node} in operation {operation.id}"] = answer["text"]
    for (name, node), text in texts.items():
        try:
            proof = verify_certificate(text, material.genesis)
        except VerificationError as error:
            yield f"{node}: certificate of {name}: {error}"
            continue
        recorded = material.longest.decisions.get(proof.proposal_id)
        if recorded != proof.decision or name != proof.proposal_id:
            proven = f"{proof.decision} of {proof.proposal_id}"
            yield f"{node}: the certificate of {name} proves {proven}, the record says {recorded}"
    return len(texts), "certificates"


# ----------------------------------------------------------------------------------------------- what clients were told

_FIXED: Final = ("digest", "proposer", "action", "target", "request_id")
"""What can never change about a proposal once it has an id."""


@check("acknowledged writes are in every record", "A4")
def check_acknowledged(material: Material) -> Findings:
    acknowledged = material.answered("propose", "vote", "execute")
    for node, record in sorted(material.records.items()):
        voted = {(name, voter) for name, voter, _ in record.votes}
        for operation in acknowledged:
            if lack := _lack(operation, record, voted):
                yield f"{node} has not {lack}, which {operation.process} was told (operation {operation.id})"
    return len(acknowledged) * len(material.records), "times an acknowledged write was looked for"


def _lack(operation: Operation, record: ExportedRecord, voted: set[tuple[str, str]]) -> str:
    """What was acknowledged and is not in a record; empty if all is there."""
    name = operation.answer["proposal_id"]
    decision = operation.answer.get("decision")
    if operation.kind == "vote":
        return "" if (name, operation.node) in voted else f"the vote of {operation.node} on {name}"
    if operation.kind == "execute":
        return "" if name in record.receipts else f"the execution of {name}"
    digest = operation.answer["digest"]
    recorded = record.decisions.get(name)
    if name not in record.proposals or record.proposals[name].digest != digest:
        return f"{name} with digest {digest[:16]}"
    return "" if decision in ("pending", recorded) else f"decision {decision} of {name} (it has {recorded})"


@check("nothing is in the record that was not asked for", "A2")
def check_phantoms(material: Material) -> Findings:
    """Nor with another content, nor if it was refused. A voter that lies may propose what it likes: it is a voter."""
    asked: dict[str, list[Operation]] = defaultdict(list)
    for operation in material.operations:
        if operation.kind == "propose":
            asked[operation.request["request_id"]].append(operation)
    for name, proposal in material.longest.proposals.items():
        operations = asked.get(proposal.request_id, [])
        if not operations and proposal.proposer not in material.culprits:
            yield f"{name} is in the record, and nobody asked for it (request id {proposal.request_id})"
        for what in ("action", "target") if operations else ():
            found = getattr(proposal, what)
            wanted = operations[0].request[what]
            if found != wanted:
                yield f"{name} has {what} {found!r}, but {wanted!r} was asked for"
        if operations and all(operation.outcome is OperationOutcome.REFUSED for operation in operations):
            yield f"{name} is in the record, and its caller was told that it was refused"
    return len(material.longest.proposals), "recorded proposals"


@check("decisions and contents never change", "A1")
def check_changed(material: Material) -> Findings:
    record = material.longest
    votes = {(name, voter): value for name, voter, value in record.votes}
    told: dict[tuple[str, str], tuple[Any, int]] = {}
    answers = [item for item in material.operations if item.is_ok and "digest" in item.answer]
    for operation in answers:
        answer = operation.answer
        name = operation.answer["proposal_id"]
        decision = answer["decision"]
        recorded = record.decisions.get(name)
        for what in (*_FIXED, "decision") if decision != "pending" else _FIXED:
            before, earlier = told.setdefault((name, what), (answer[what], operation.id))
            if before != answer[what]:
                yield f"{name}: {what} was {before!r} in operation {earlier}, and {answer[what]!r} in {operation.id}"
        if decision != "pending" and recorded not in (None, decision):
            yield f"{name}: {decision} in operation {operation.id}, {recorded} in the record"
        for voter, value in answer["votes"].items():
            if votes.get((name, voter), value) != value:
                yield f"{name}: operation {operation.id} was told that {voter} voted {value}"
    return len(answers), f"answers about {len({name for name, _ in told})} proposals"


@check("no request takes effect twice", "A2")
def check_doubled(material: Material) -> Findings:
    record = material.longest
    made = defaultdict[str, set[str]](set)
    answered = defaultdict[str, set[str]](set)
    for name, proposal in record.proposals.items():
        made[proposal.request_id].add(name)
    for operation in material.answered("propose"):
        answered[operation.request["request_id"]].add(operation.answer["proposal_id"])
    for found, how in ((made, "made {} proposals:"), (answered, "was answered with")):
        for who, names in found.items():
            if len(names) > 1:
                yield f"request id {who} {how.format(len(names))} {', '.join(sorted(names))}"
    receipts = ((entry.proposal_id, getattr(entry.data, "record", None)) for entry in record.entries)
    done = Counter(
        name for name, receipt in receipts if isinstance(receipt, Receipt) and receipt.outcome == "succeeded"
    )
    for name, count in done.items():
        if count > 1:
            yield f"execution of {name} is in the record {count} times"
    requests = [item.request["request_id"] for item in material.operations if item.kind == "propose"]
    return len(record.entries), f"entries; {len(requests) - len(set(requests))} requests were sent again"


# -------------------------------------------------------------------------------------------------------- what is shown


@check("reads show committed state, and never go back", "A4 A6")
def check_reads(material: Material) -> Findings:
    """A node may be behind: reads are of its own record, and a cut-off node's record is old."""
    heads = material.answered("head")
    reads = material.answered("read")
    yield from _uncommitted(heads, reads, material.longest)
    yield from _backwards([item for item in heads if item.node not in material.robbed])
    yield from _forgotten([item for item in reads if item.node not in material.robbed])
    return len(heads) + len(reads), "heads and proposals read"


def _uncommitted(heads: list[Operation], reads: list[Operation], record: ExportedRecord) -> Iterator[str]:
    """Every head, proposal, vote, receipt and decision that was shown must be in the final record."""
    known = {(header.height, header.hash, header.size, header.head) for header in record.headers}
    for operation in heads:
        shown = tuple(operation.answer[name] for name in ("height", "block_hash", "audit_size", "audit_head"))
        if shown not in known:
            yield f"{operation.node} (operation {operation.id}) showed a head that is not in the record: {shown}"
    votes = set(record.votes)
    for operation in reads:
        answer = operation.answer
        place = f"{operation.node} (operation {operation.id})"
        name = answer["proposal_id"]
        if name not in record.proposals or record.proposals[name].digest != answer["digest"]:
            yield f"{place} showed {name} with a digest that is not in the record"
        if answer["decision"] != "pending" and name not in record.decisions:
            yield f"{place} showed {name} as {answer['decision']}, which was never decided"
        for voter, value in answer["votes"].items():
            if (name, voter, value) not in votes:
                yield f"{place} showed a vote of {voter} on {name} that is not in the record"
        if answer["receipts"] > record.receipts[name]:
            yield f"{place} showed {answer['receipts']} receipts of {name}, the record has {record.receipts[name]}"


def _backwards(heads: list[Operation]) -> Iterator[str]:
    """A head that was asked for after another one had come from the same node must not be shorter."""
    for node in {operation.node for operation in heads}:
        own = [operation for operation in heads if operation.node == node]
        ended = deque(sorted(own, key=lambda item: item.end_ms or 0.0))
        highest = 0
        for operation in sorted(own, key=lambda item: item.start_ms):
            while ended and (ended[0].end_ms or 0.0) < operation.start_ms:
                highest = max(highest, ended.popleft().answer["audit_size"])
            if (size := operation.answer["audit_size"]) < highest:
                yield f"{node} showed {size} entries in operation {operation.id}, and {highest} before"


def _forgotten(reads: list[Operation]) -> Iterator[str]:
    """A decision that a node showed must still be shown by that node later."""
    shown: dict[tuple[str, str], Operation] = {}
    for operation in sorted(reads, key=lambda item: item.end_ms or 0.0):
        node = operation.node
        name = operation.answer["proposal_id"]
        earlier = shown.get((node, name))
        if operation.is_decided:
            shown.setdefault((node, name), operation)
        elif earlier is not None and (earlier.end_ms or 0.0) < operation.start_ms:
            yield f"{node} showed {name} as undecided in operation {operation.id}, and decided in {earlier.id}"


# ---------------------------------------------------------------------------------------------------- what voters said


@check("nobody signed two contradicting statements", "A5")
def check_signatures(material: Material) -> Findings:
    count = 0
    innocent = [voter for voter in material.genesis.epoch.ids if voter not in material.culprits]
    for voter in innocent:
        spoken = Spoken()
        voted = dict[tuple[str, int, int], str]()
        statements = [decode(line, Signed) for line in material.said.get(voter) or ()]
        for record in material.records.values():
            commits = (block.commit for block in record.blocks)
            cosigned = (statement for commit in commits if commit for statement in commit.statements)
            statements += [statement for statement in cosigned if statement.signer == voter]
            casts = (entry.data for entry in record.entries if entry.actor_id == voter)
            for vote in (vote for cast in casts if isinstance(cast, Cast) for vote in cast.ballot.votes):
                if voted.setdefault(vote.slot, vote.value) != vote.value:
                    yield f"{voter} votes twice on {vote.proposal[:16]}"
        for signed in statements:
            for contradiction in spoken.contradictions(signed.record):
                yield f"{voter} {contradiction}"
        count += len(statements) + len(voted)
    source = "what left the nodes, and" if any(material.said.values()) else "only"
    return count, f"statements of {len(innocent)} voters: {source} what is in the records"


@check("nobody is blamed without reason", "A8")
def check_blame(material: Material) -> Findings:
    bounds = material.bounds
    entries = material.longest.entries
    culprits = frozenset[str]() if bounds.innocent else material.culprits
    accused = [entry.data.accused for entry in entries if isinstance(entry.data, Equivocation)]
    for voter in accused:
        if voter not in culprits:
            yield f"the record accuses {voter}, which had done nothing"
    if len(accused) < bounds.accusations:
        yield f"the record accuses {len(accused)} voters, and {bounds.accusations} provably lied"
    return len(entries), f"entries; {len(accused)} accusations, {len(culprits)} voters at fault"


# ---------------------------------------------------------------------------------------------------- was it of any use


@check("the cluster goes on, and recovers in time", "A7")
def check_progress(material: Material) -> Findings:
    bounds = material.bounds
    healed_ms = material.healed_ms
    times = decision_times(material.operations)
    seconds = bounds.recover_seconds
    in_time = [time for time in decision_times(material.operations, healed_ms) if time <= healed_ms + seconds * 1000]
    if len(in_time) < bounds.decisions_after_healing:
        wanted = f"{bounds.decisions_after_healing} proposals made after the healing"
        yield f"{len(in_time)} of {wanted} were decided within {seconds:g} s"
    # The load went on until the decisions were there; the records may take as long again.
    if material.end_ms is None or material.end_ms > healed_ms + 2 * seconds * 1000:
        yield f"the nodes did not come to one record within {seconds:g} s"
    if len(times) < bounds.decisions:
        yield f"{len(times)} decisions in all, {bounds.decisions} were expected"
    stall = _longest_stall(times, healed_ms, material.lags) / 1000
    if bounds.stall_seconds is not None and stall > bounds.stall_seconds:
        yield f"no decision for {stall:.1f} s while there were faults; {bounds.stall_seconds:g} s are allowed"
    after = f"the first {(in_time[0] - healed_ms) / 1000:.2f} s after the healing" if in_time else "none"
    return len(times), f"decisions, {len(in_time)} after the healing, {after}; longest stall before {stall:.1f} s"


@check("coordinators are replaced when they have to be", "A7")
def check_views(material: Material) -> Findings:
    limits = material.bounds.view_changes
    changes = material.longest.count("coordinator")
    if changes < limits[0]:
        yield f"{changes} coordinators were replaced, at least {limits[0]} had to be"
    if len(limits) > 1 and changes > limits[1]:
        yield f"{changes} coordinators were replaced, at most {limits[1]} may be"
    return len(material.longest.lines), f"blocks; {changes} view changes"


@check("processes end only when they have to", "A4 A9")
def check_processes(material: Material) -> Findings:
    yield from (*material.unexpected_ends, *material.unmet)
    return material.genesis.epoch.n, "nodes"


def _longest_stall(times: list[float], until_ms: float, lags: Sequence[tuple[float, float]]) -> float:
    """The longest time without a decision before `until_ms`, without those in which the machine stood still."""
    points = [0.0, *(time for time in times if time < until_ms), until_ms]

    def awake(before: float, after: float) -> float:
        return after - before - sum(max(min(end, after) - max(begin, before), 0.0) for begin, end in lags)

    return max(awake(before, after) for before, after in pairwise(points))
