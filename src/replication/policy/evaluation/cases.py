"""Prepares the cases that `acp policy test` evaluates.

A `Case` is one input of a policy with the outcome to compare it with. It comes from a `[[test]]` table, which states
the expected answer, or from a past proposal, which has a vote and a decision. `cases_in` converts the tables to the
exact form in which a voter would receive them, so that a test cannot pass on an input that no node would ever see.
"""

from __future__ import annotations

import json
import re
from dataclasses import asdict, dataclass, replace
from hashlib import sha256
from pathlib import Path
from typing import Final

from agent_consensus.formats.canonical import canonical_json
from agent_consensus.formats.names import encode_name
from replication._util.times import host_time_ms
from replication.api.evidence import to_evidence
from replication.consensus.rules import VotingRules
from replication.errors import CanonicalJSONError, InvalidRequestError, UsageError
from replication.policy.engine import ProposalInput, WorkerInput, released_hold
from replication.policy.evaluation.replay import ReplayedLimits, policy_input_of, rejection_of
from replication.policy.evaluation.traces import DEFAULT_ENFORCER, ReplayedCall, masker_of
from replication.policy.file.loading import LoadedFile, PolicySet, read_policy
from replication.policy.file.tests import PolicyTest, ToolPatterns
from replication.policy.result import Answer, Evaluation
from replication.protocol.schema.action_names import misspelling_in
from replication.protocol.schema.masks import Masker, credentials_of, plain_mask
from replication.protocol.schema.restrictions import Restriction

_PIN: Final = re.compile(r"""\bpin *= *(["']sha256:\w{64}["']|\[(?:["']sha256:\w{64}["']|[\s,]|#.*\n)+\])""")
_OPPOSITE_DECISIONS: Final = {Answer.APPROVE: "rejected", Answer.REJECT: "approved"}


@dataclass(frozen=True, slots=True)
class Case:
    """One input of a policy, with its known outcomes. None means unknown.

    Attributes:
        location: The `FILE:LINE` of a test, or the ID of a past proposal.
        expected: The answer that a test requires.
        voted: The vote that the voter cast on a past proposal, or "none".
        decided: The cluster's decision on a past proposal.
        calls: The calls in a test's conversation, followed by the tested call.
    """

    name: str
    location: str
    policy_input: WorkerInput
    expected: str | None = None
    voted: str | None = None
    decided: str | None = None
    calls: tuple[ReplayedCall, ...] = ()

    @property
    def masker(self) -> Masker:
        """A masker that knows the credentials in the calls or in the evidence."""
        if isinstance(self.policy_input, ProposalInput):
            return Masker(plain_mask, credentials_of(self.policy_input.evidence))
        return masker_of(self.calls)

    def with_limits(self, policy_set: PolicySet, evaluation: Evaluation) -> Evaluation:
        """Apply the limits to the evaluation of this case. The calls in its conversation count as approved."""
        limits = ReplayedLimits(policy_set)
        for call in self.calls[:-1]:
            limits.count(call)
        return limits.apply(self.calls[-1], evaluation) if self.calls else evaluation

    def fails_with(self, answer: Answer) -> bool:
        """Return whether an answer fails the case. A policy that crashes fails every case."""
        return answer is Answer.ERROR or self.expected not in (None, answer)

    def differs_from(self, answer: Answer) -> bool:
        """Return whether an answer differs from the past vote or, if that is unknown, opposes the past decision."""
        if self.voted is not None:
            return answer != self.voted
        return self.decided is not None and self.decided == _OPPOSITE_DECISIONS.get(answer)


def read_without_pins(path: Path) -> dict[str, str]:
    """Read policy files with empty pins and unchanged line numbers.

    A pin is the digest that a tool's declaration must have. A test has no declarations, so each pinned tool would
    otherwise count as changed and lose its labels.
    """

    def empty_pin(pin: re.Match[str]) -> str:
        return "pin = [" + "\n" * pin[0].count("\n") + "]"

    return {name: _PIN.sub(empty_pin, text) for name, text in read_policy(path).items()}


def cases_in(file: LoadedFile, agent: str, voter: str, voting: VotingRules) -> list[Case]:
    """Return the cases of a file's tests. `agent` makes the calls for which neither the test nor the file names one.

    Raises:
        PolicyError: A test describes a call or a proposal that could never reach a voter.
    """
    agent = file.content.agents[0] if file.content.agents else agent
    cases = []
    for index, test in enumerate(file.content.test):
        try:
            calls = () if test.tool is None else _calls(test, agent)
            digest = sha256(repr((Path(file.path).name, index, test)).encode()).hexdigest()
            policy_input: WorkerInput = (
                policy_input_of(calls[-1], voter, test.refusals or 0)
                if calls
                else _proposal(test, voter, voting, digest)
            )
        except (ValueError, CanonicalJSONError, InvalidRequestError, UsageError) as error:
            raise file.error(("test", index), f"no voter would receive this input, so correct it: {error}") from error
        name = test.name or test.tool or f"{test.action} {test.target or ''}".strip()
        cases.append(Case(name, file.location(("test", index)), policy_input, test.expect, calls=calls))
    return cases


def _calls(test: PolicyTest, agent: str) -> tuple[ReplayedCall, ...]:
    call = ReplayedCall(
        test.agent or agent,
        test.tool or "",
        test.args or {},
        test.transcript,
        context=test.context or {},
        request=test.request or {},
        enforcer=test.enforcer or DEFAULT_ENFORCER,
    )
    if rejection := rejection_of(call):
        raise ValueError(rejection)
    earlier = (
        replace(call, tool=turn.tool, arguments=turn.args or {}) for turn in test.conversation or () if turn.tool
    )
    return *earlier, call


def _proposal(test: PolicyTest, voter: str, voting: VotingRules, digest: str) -> ProposalInput:
    evidence = canonical_json(to_evidence(test.evidence or {}))  # As on a node, 1.0 becomes 1.
    action = test.action or ""
    if problem := misspelling_in({action} - voting.approval.critical_actions - voting.approval.actions.keys()):
        raise ValueError(problem)
    target = encode_name(test.target or "")  # as `acp propose` does
    return ProposalInput(
        proposer=test.proposer or "node-1",
        action=action,
        target=target,
        evidence=json.loads(evidence),
        critical=voting.is_critical(action, target),
        window_ms=0,
        expiry_ms=0,
        created_ms=host_time_ms(),
        voter=voter,
        released_holds=[
            released_hold(
                "prop-0001", hold.action, hold.pending, Restriction(deny=hold.deny, review=hold.review), hold.age_ms
            )
            for hold in test.released_holds or ()
        ],
        restriction=asdict(test.restriction or ToolPatterns()),
        digest=digest,
        is_replay=True,
    )
