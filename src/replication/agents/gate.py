"""May this target run? Answered on the spot, from decision certificates on disk, without asking any node.

    gate = Gate(load_genesis("genesis.json"), "gate")
    gate.require("agent-7")          # raises GateClosedError with the reason

An executor keeps a folder up to date (`acp executor --gate DIR`): for each target the certificate of the newest
decision about it, and of what terminated or released it last. The gate verifies certificates with nothing but the
genesis file, so whoever writes to the folder can forge no permission. What an action does to a target:

* ``quarantine`` and ``terminate`` close the gate, ``release`` opens it again, ``restrict`` opens it with a restriction
  that the caller has to apply, but not where it was terminated; other actions, such as ``escalate``, change nothing.

Decisions about the target ``*`` are about every agent, and a latch of their own: a target runs only if both its own
latch and that of all are open, and neither is moved by a decision about the other.

The newest decision counts, by its place in the record and never by the time of a file. A gate remembers what it has
seen, so that an old release put in the place of a newer quarantine does not open it as long as the process runs.
The folder also has what is known about epochs (`verify.succession`): what keys sign that were replaced opens nothing.

It fails closed. A certificate that is damaged, forged, of another cluster or about another target closes the gate for
its target. A folder that is missing, cannot be read, or was not brought up to date in time closes it for all. A target
without a certificate is free: nothing was decided about it. Who can delete files in the folder can therefore lift a
quarantine: keep it writable by the executor alone.
"""

from __future__ import annotations

import fcntl
import logging
import os
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from enum import StrEnum
from functools import lru_cache
from hashlib import sha256
from pathlib import Path
from typing import Final

from replication.consensus.families import is_agent, lineage
from replication.consensus.latches import CLOSING_ACTIONS, LAST_WORDS, LATCH_ACTIONS, OPENING_ACTIONS, forbids
from replication.consensus.model import EVERY_TARGET
from replication.errors import CallerError, OperatorError, ReplicationError
from replication.identity.genesis import Genesis, load_genesis
from replication.identity.private_files import write_file
from replication.verify import CertificateReport, Succession, VerificationError, verify_certificate
from replication.verify.certificate import MAX_CERTIFICATE_BYTES

logger = logging.getLogger(__name__)

_HEARTBEAT: Final = "checked"
"""Touched by the executor whenever it has looked for decisions."""

EPOCHS_FILE: Final = "epochs.json"
"""What is known about epochs, as `Succession` reads it."""

MAX_AGE_SECONDS: Final = 30.0
"""An executor looks every two seconds, or cannot reach the members that it needs."""

_CLOCK_TOLERANCE_SECONDS: Final = 1.0
"""A file system may be a little ahead of this host's clock. More than that, and the clock was set back."""


_stat = os.stat
"""An agent may ask before each step, and `Path.stat` takes twice as long."""


class GateState(StrEnum):
    """What is known about a target. Only FREE, RELEASED and RESTRICTED let it run."""

    FREE = "free"
    RELEASED = "released"
    RESTRICTED = "restricted"
    QUARANTINED = "quarantined"
    TERMINATED = "terminated"
    UNVERIFIABLE = "unverifiable"


_STATE_BY_ACTION: Final = {
    "terminate": GateState.TERMINATED,
    "quarantine": GateState.QUARANTINED,
    "restrict": GateState.RESTRICTED,
    "release": GateState.RELEASED,
}
"""The stricter ones first."""

_OPEN: Final = frozenset({GateState.FREE, GateState.RELEASED, GateState.RESTRICTED})


class GateClosedError(CallerError, reason="GATE_CLOSED"):
    """The target may not run. `answer` says why."""

    def __init__(self, answer: GateAnswer) -> None:
        super().__init__(f"{answer.target} may not run: {answer.why}")
        self.answer = answer


@dataclass(frozen=True, slots=True)
class GateAnswer:
    """What the gate says about a target.

    `decisions` are those that it rests on: none, one, or several where each of them closes it, or restricts it.
    """

    target: str
    state: GateState
    why: str
    decisions: tuple[CertificateReport, ...] = ()

    @property
    def is_open(self) -> bool:
        """Whether the target may run, with the restrictions if it is RESTRICTED."""
        return self.state in _OPEN


class GateFiles:
    """The folder, as an executor keeps it: a file for each target, with one certificate or two, a line each.

    `known` are the epochs that were proven so far; whoever teaches it more calls `checked` in the end, which saves it.
    """

    def __init__(self, genesis: Genesis, folder: str | Path) -> None:
        self._genesis = genesis
        self._folder = Path(folder)
        try:
            self._folder.mkdir(mode=0o755, parents=True, exist_ok=True)
        except OSError as error:
            raise OperatorError(f"{folder} cannot be made: {error.strerror}. Check the folder above.") from error
        path = self._folder / EPOCHS_FILE
        self.known = _read_epochs(path, genesis) if path.exists() else Succession(genesis)
        self._saved_epoch = -1
        self._unwritten: set[str] = set()
        """Targets of decisions that could not be written down."""
        self._save_epochs()

    def keep(self, certificate: str) -> bool:
        """Keep a certificate of an approved decision, unless what is there makes it void. Whether the gate goes by the
        decisions about the target now.

        A file that cannot be verified stays as it is, and the gate closed: nobody knows whether what it held was newer.
        Who has looked into it removes it and starts the executor again, which learns it anew.

        If the certificate cannot be written, the gate closes for everybody, until it can. Raises OperatorError.
        """
        report = verify_certificate(certificate, self._genesis, self.known)
        if not report.authorises or report.action not in LATCH_ACTIONS or not report.target:
            return False
        self._save_epochs()
        with self._alone():
            self._unwritten.discard(report.target)
            try:
                kept = self._kept(report.target)
            except (ReplicationError, OSError) as error:
                logger.error("%s stays closed until its file is removed: %s", report.target, error)
                return False
            texts = {each.sequence: text for text, each in kept.items()}
            counting = _counting([*kept.values(), report])
            if report.sequence not in texts and report in counting:
                texts[report.sequence] = certificate.encode().rstrip(b"\n")
                lines = [texts[each.sequence] + b"\n" for each in counting]
                try:
                    write_file(self._folder / _file_name(report.target), b"".join(lines))
                except OperatorError:
                    self._unwritten.add(report.target)
                    with suppress(OSError):
                        (self._folder / _HEARTBEAT).unlink()
                    raise
        return True

    def objection(self, decision: CertificateReport) -> str:
        """Why a decision must not be carried out, by what is kept here; empty if nothing speaks against it.

        A file that cannot be verified may hold anything: so it speaks against what lets a target run.
        """
        opens = decision.action in OPENING_ACTIONS
        for name in lineage(decision.target):
            try:
                kept = self._kept(name).values()
            except (ReplicationError, OSError) as error:
                if opens:
                    return f"nobody knows whether it still holds: {error}"
                continue
            for each in kept:
                if name == decision.target and forbids(each, decision):
                    if each.sequence > decision.sequence:
                        return f"{each.proposal_id} has overtaken it"
                    return f"{_said(each)}, and only a release opens that again"
                if name != decision.target and opens and each.action in CLOSING_ACTIONS:
                    return f"it waits until {each.proposal_id}, about every agent, is over"
        return ""

    def checked(self) -> None:
        """Decisions were looked for just now. Raises OperatorError, also if one of them could not be written down."""
        if self._unwritten:
            raise OperatorError(
                f"{self._folder} lacks a decision about {min(self._unwritten)}: it could not be written."
            )
        self._save_epochs()
        try:
            (self._folder / _HEARTBEAT).touch()
        except OSError as error:
            raise OperatorError(f"{self._folder} cannot be written: {error.strerror}.") from error

    def _kept(self, name: str) -> dict[bytes, CertificateReport]:
        path = self._folder / _file_name(name)
        return _read(path, self._genesis, self.known, name) if path.exists() else {}

    def _save_epochs(self) -> None:
        if self.known.latest.number != self._saved_epoch:
            write_file(self._folder / EPOCHS_FILE, self.known.text)
            self._saved_epoch = self.known.latest.number

    @contextmanager
    def _alone(self) -> Iterator[None]:
        """Two executors may share a folder. Neither puts an older certificate in the place of a newer one."""
        try:
            descriptor = os.open(self._folder, os.O_RDONLY)
        except OSError as error:
            raise OperatorError(f"{self._folder} cannot be read: {error.strerror}.") from error
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX)
            yield
        finally:
            os.close(descriptor)


class Gate:
    """Answers for a folder that an executor keeps, trusting nothing but `genesis`. `max_age_seconds` is how long ago
    the executor may have looked last.
    """

    def __init__(self, genesis: Genesis, folder: str | Path, *, max_age_seconds: float = MAX_AGE_SECONDS) -> None:
        self._genesis = genesis
        self._folder = os.fspath(folder)
        self._max_age_seconds = max_age_seconds
        self._known = Succession(genesis)
        self._seen: dict[str, list[CertificateReport]] = {}
        """What counts, by target."""
        self._verified: dict[str, _Version] = {}
        """What was read last, by file name: while it is the same file, it is not verified again."""
        self._heartbeat = (0.0, 0.0)
        """The time of the last one, and when it was first seen by a clock that nobody sets."""

    @classmethod
    def of(cls, cluster: str | Path) -> Gate:
        """The gate of a cluster on this machine, as `acp up` keeps it in the cluster's folder."""
        return cls(load_genesis(Path(cluster) / "genesis.json"), Path(cluster) / "gate")

    def check(self, target: str) -> GateAnswer:
        """What is decided about a target. Never raises: what cannot be verified is an answer, and a closed one."""
        if not is_agent(target):
            return GateAnswer(target, GateState.UNVERIFIABLE, "no decision can be about one agent of such a name")
        return self._judge(*lineage(target))

    def check_all(self) -> GateAnswer:
        """What is decided about every agent at once, as `check` says it."""
        return self._judge(EVERY_TARGET)

    def _judge(self, target: str, *above: str) -> GateAnswer:
        try:
            self._require_fresh()
            self._learn_epochs()
            found = [each for name in (target, *above) for each in self._latch(name)]
        except (ReplicationError, OSError) as error:
            return GateAnswer(target, GateState.UNVERIFIABLE, f"what is decided cannot be verified: {error}")
        for action, state in _STATE_BY_ACTION.items():
            if any(decision.action == action for decision in found):
                alike = CLOSING_ACTIONS if action in CLOSING_ACTIONS else {action}
                decisions = tuple(each for each in found if each.action in alike)
                return GateAnswer(target, state, " and ".join(map(_said, decisions)), decisions)
        return GateAnswer(target, GateState.FREE, "nothing was decided about it")

    def require(self, target: str) -> GateAnswer:
        """The answer if it is an open one. Raises GateClosedError otherwise."""
        answer = self.check(target)
        if not answer.is_open:
            raise GateClosedError(answer)
        return answer

    def _require_fresh(self) -> None:
        try:
            beat = _stat(f"{self._folder}/{_HEARTBEAT}").st_mtime
        except FileNotFoundError:
            raise OperatorError(
                "nobody has looked for decisions yet, or they could not be written down. Look whether the executor "
                f"runs that keeps {self._folder}, and at its log"
            ) from None
        now, steady = time.time(), time.monotonic()
        if beat != self._heartbeat[0]:
            self._heartbeat = (beat, steady)
        if beat > now + _CLOCK_TOLERANCE_SECONDS:
            raise OperatorError(
                f"{self._folder} was last brought up to date {beat - now:.0f} s from now: the clock was set back"
            )
        age = max(now - beat, steady - self._heartbeat[1])
        if age > self._max_age_seconds:
            raise OperatorError(
                f"{self._folder} was last brought up to date {age:.0f} s ago. Look whether its executor runs "
                "and reaches the members, and at the clock of this host"
            )

    def _learn_epochs(self) -> None:
        path = f"{self._folder}/{EPOCHS_FILE}"
        version = _version(path)
        if version == self._verified.get(EPOCHS_FILE):
            return
        self._known.learn(_read_epochs(Path(path), self._genesis))
        self._verified.clear()  # what was believed may lie beyond the end of its epoch
        self._seen = {name: list(filter(self._still_holds, seen)) for name, seen in self._seen.items()}
        self._verified[EPOCHS_FILE] = version

    def _still_holds(self, decision: CertificateReport) -> bool:
        try:
            self._known.check_entry(decision.epoch, decision.sequence)
        except VerificationError:
            return False
        return True

    def _latch(self, name: str) -> list[CertificateReport]:
        """The decisions about a name that count."""
        file = _file_name(name)
        path, seen = f"{self._folder}/{file}", self._seen.get(name, [])
        try:
            version = _version(path)
        except FileNotFoundError:
            return seen
        if version == self._verified.get(file):
            return seen
        found = _read(Path(path), self._genesis, self._known, name)
        self._seen[name] = seen = _counting([*seen, *found.values()])
        self._verified[file] = version
        return seen


_Version = tuple[int, int, int, int, int]


def _version(path: str) -> _Version:
    """What tells a file from the one that was there before it. Nobody can set the last of these times."""
    found = _stat(path)
    return found.st_dev, found.st_ino, found.st_size, found.st_mtime_ns, found.st_ctime_ns


def _read(path: Path, genesis: Genesis, known: Succession, name: str) -> dict[bytes, CertificateReport]:
    """The certificates in a file, and the decision of each. Raises what verification raises, and OSError."""
    with path.open("rb") as file:
        texts = file.read(2 * MAX_CERTIFICATE_BYTES).rstrip(b"\n").split(b"\n")
    found = {text: verify_certificate(text, genesis, known) for text in texts}
    for report in found.values():
        if report.target != name or not report.authorises or report.action not in LATCH_ACTIONS:
            raise OperatorError(f"{path} holds {report.decision} to {report.action} {report.target!r:.100}")
    return found


def _counting(decisions: Iterable[CertificateReport]) -> list[CertificateReport]:
    """What says whether a target may run: the newest decision about it, and the newest that is a last word."""
    known = {each.sequence: each for each in decisions}
    last_words = [sequence for sequence, each in known.items() if each.action in LAST_WORDS]
    return [known[sequence] for sequence in sorted({max(known), max(last_words, default=max(known))})]


def _read_epochs(path: Path, genesis: Genesis) -> Succession:
    try:
        return Succession.read(path.read_bytes(), genesis)
    except (VerificationError, OSError) as error:
        raise OperatorError(
            f"{path} does not say who the members are: {error}. Remove it and start the executor again: that "
            "learns it anew"
        ) from error


def _said(decision: CertificateReport) -> str:
    whom = "every agent" if decision.target == EVERY_TARGET else "it"
    return f"{decision.proposal_id} decided to {decision.action} {whom}"


@lru_cache(maxsize=4096)
def _file_name(target: str) -> str:
    """Targets are nearly any text: their hash is a safe name."""
    return f"{sha256(target.encode('utf-8')).hexdigest()}.json"
