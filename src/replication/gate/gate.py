"""May this agent run? Answered from a directory on this host, without asking any node.

    gate = Gate(load_genesis("genesis.json"), "/var/lib/acp-gate")
    gate.require("crew-7/researcher")     # raises GateClosedError with the reason

`acp status-list follow` keeps the list in the directory (`verify.listing`), and the gate verifies what it reads there. An
agent's status is the strictest hold on it or on any of its parents. All restrictions apply together, and the caller has
to enforce them.

The gate fails closed: when a file is missing or does not verify, and when the list is too old (`StatusListClock`).
"""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from dataclasses import dataclass, field
from enum import StrEnum
from pathlib import Path
from typing import Any, Final

from replication._util.codec import decode
from replication.consensus.families import AGENT_FORM, is_agent, lineage
from replication.consensus.model import EVERY_TARGET
from replication.errors import CallerError, ReplicationError
from replication.gate.cache import StatusListCache, StatusListClock, file_version
from replication.schema.epochs import Epoch
from replication.schema.genesis import Genesis, load_genesis
from replication.schema.records import Disclosure, SaltedDigest
from replication.schema.status_list import Hold, Item, Split, branch_of, bucket_of, strictest_first
from replication.verify import EpochChain
from replication.verify.status_list import (
    HEAD_FILE,
    StatusListReport,
    file_name,
    read_bucket,
    read_digests,
    read_head,
    verify_head,
)

MAX_REMEMBERED: Final = 10_000
"""Answers that are kept while the list is unchanged. Bounded, since agents may choose the names."""

MAX_NAMED_HOLDS: Final = 16
"""Holds that a message or an HTTP header names. An agent can have hundreds of restrictions."""


class GateState(StrEnum):
    """What is known about an agent. Only FREE and RESTRICTED let it run."""

    FREE = "free"
    RESTRICTED = "restricted"
    QUARANTINED = "quarantined"
    TERMINATED = "terminated"
    UNVERIFIABLE = "unverifiable"


_STATE_OF_HOLD: Final = {
    "restrict": GateState.RESTRICTED,
    "quarantine": GateState.QUARANTINED,
    "terminate": GateState.TERMINATED,
}


@dataclass(frozen=True, slots=True)
class GateStatus:
    """What the gate says about an agent. `holds` are all holds on the agent and its parents, the strictest first and
    then the nearest. `restrictions` has the evidence of each restrict if the state is RESTRICTED.
    """

    target: str
    state: GateState
    why: str
    holds: tuple[Hold, ...] = ()
    restrictions: tuple[Mapping[str, Any], ...] = ()

    @property
    def is_open(self) -> bool:
        """Whether the agent may run, within its restrictions."""
        return self.state is GateState.FREE or self.state is GateState.RESTRICTED


class GateClosedError(CallerError, reason="GATE_CLOSED"):
    """The agent may not run. `answer` says why."""

    def __init__(self, answer: GateStatus) -> None:
        super().__init__(f"{answer.target} may not run: {answer.why}")
        self.answer = answer


@dataclass(slots=True)
class _Contents:
    """What has been read and answered under one root."""

    root: str
    digests: tuple[str, ...]
    buckets: dict[str, dict[str, list[Hold]] | Split]
    answers: dict[str, GateStatus] = field(default_factory=dict)


class Gate:
    """Answers from the list in `directory`, trusting nothing but `genesis`. Threads may share one."""

    def __init__(self, genesis: Genesis, directory: str | Path) -> None:
        self.genesis = genesis
        self._directory = StatusListCache(Path(directory))
        self._head_path = os.fspath(self._directory.path / HEAD_FILE)
        self._clock = StatusListClock()
        # Each of these is replaced as a whole, so that no thread sees half of an update.
        self._epochs = "", EpochChain(genesis)
        self._head: tuple[object, StatusListReport] | None = None
        self._contents = _Contents("", (), {})

    @classmethod
    def of(cls, cluster: str | Path) -> Gate:
        """The gate of a cluster on this machine, as `acp up` keeps it in the cluster's directory."""
        return cls(load_genesis(Path(cluster) / "genesis.json"), Path(cluster) / "gate")

    def check(self, target: str) -> GateStatus:
        """What is decided about an agent. Never raises: what cannot be verified is an answer, and a closed one."""
        if not is_agent(target):
            return GateStatus(target, GateState.UNVERIFIABLE, f"the name of an agent is {AGENT_FORM}")
        return self._answer(target)

    def check_all(self) -> GateStatus:
        """What is decided about `*`, as `check` says it."""
        return self._answer(EVERY_TARGET)

    def require(self, target: str) -> GateStatus:
        """The answer if it is an open one. Raises GateClosedError otherwise."""
        answer = self.check(target)
        if not answer.is_open:
            raise GateClosedError(answer)
        return answer

    def voters(self) -> Epoch:
        """The voters and rules of now. Raises a ReplicationError if the list is too old or does not verify."""
        return self._fresh_report().epoch

    def age_seconds(self) -> float | None:
        """The age of the list by which the last answer was given; None if no list has verified yet."""
        return None if self._head is None else self._clock.age_seconds(self._head[1])

    def _answer(self, name: str) -> GateStatus:
        try:
            contents = self._contents_of(self._fresh_report().root)
            answer = contents.answers.get(name)
            if answer is None:
                if len(contents.answers) >= MAX_REMEMBERED:
                    contents.answers.clear()
                answer = contents.answers[name] = self._judge(contents, name)
        except ReplicationError as error:
            return GateStatus(name, GateState.UNVERIFIABLE, f"what is decided cannot be verified: {error}")
        return answer

    def _fresh_report(self) -> StatusListReport:
        version, head = file_version(self._head_path), self._head  # before reading: a later change is seen next time
        if head is None or version is None or version != head[0]:
            report = self._read_head()
            head = self._head = version, report if head is None or report.rank > head[1].rank else head[1]
        self._clock.require_fresh(head[1])
        return head[1]

    def _read_head(self) -> StatusListReport:
        head = read_head(self._directory.read(HEAD_FILE))
        (digest, known) = self._epochs
        if head.epochs != digest:
            known = known.copy()
            known.learn(EpochChain.read(self._directory.read(file_name("epochs", head.epochs)), self.genesis))
            self._epochs = head.epochs, known
        report = verify_head(head, known)
        self._clock.load(self._directory)
        self._clock.witness(report)
        return report

    def _contents_of(self, root: str) -> _Contents:
        contents = self._contents
        if contents.root != root:
            digests = read_digests(self._directory.read(file_name("digests", root)))
            unchanged = {digest: contents.buckets[digest] for digest in digests if digest in contents.buckets}
            contents = self._contents = _Contents(root, digests, unchanged)
        return contents

    def _holds(self, contents: _Contents, name: str) -> list[Hold]:
        digest = contents.digests[bucket_of(name)]
        depth = 0
        while isinstance(bucket := self._bucket(contents, digest), Split):
            digest = bucket.branches[branch_of(name, depth)]
            depth = depth + 1
        return bucket.get(name, [])

    def _bucket(self, contents: _Contents, digest: str) -> dict[str, list[Hold]] | Split:
        if digest not in contents.buckets:
            read = read_bucket(self._directory.read(file_name("bucket", digest)))
            contents.buckets[digest] = read if isinstance(read, Split) else _by_target(read)
        return contents.buckets[digest]

    def _judge(self, contents: _Contents, name: str) -> GateStatus:
        holds = strictest_first(hold for target in lineage(name) for hold in self._holds(contents, target))
        if not holds:
            return GateStatus(name, GateState.FREE, "no decision holds against it")
        state = _STATE_OF_HOLD[holds[0].action]
        restrictions = tuple(map(self._restriction, holds)) if state is GateState.RESTRICTED else ()
        return GateStatus(name, state, _why(name, holds), holds, restrictions)

    def _restriction(self, hold: Hold) -> Any:
        if not isinstance(hold.restriction, SaltedDigest):
            return {}  # a restrict without evidence
        raw = self._directory.read(file_name("restriction", hold.restriction.digest))
        return json.loads(bytes(decode(raw, Disclosure).evidence))


def _by_target(items: tuple[Item, ...]) -> dict[str, list[Hold]]:
    holds: dict[str, list[Hold]] = {}
    for item in items:
        if isinstance(item, Hold):
            holds.setdefault(item.target, []).append(item)
    return holds


def _why(name: str, holds: tuple[Hold, ...]) -> str:
    whom = {name: "it", EVERY_TARGET: "every agent"}
    named = holds[:MAX_NAMED_HOLDS]
    others = len(holds[MAX_NAMED_HOLDS:])
    parts = [f"{hold.proposal_id} decided to {hold.action} {whom.get(hold.target, hold.target)}" for hold in named]
    return " and ".join(parts) + (f" ({others} more not shown)" if others else "")
