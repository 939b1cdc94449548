"""Seeded bugs: the product with one enforcer removed, to show that the simulations can fail.

A bug is a change of the source text, made in a copy of this package, in which a process of its own then looks for it:
nothing in the product knows of them, and the same bug can be planted in a simulated cluster and in real nodes. `family`
names the scenarios in which somebody attacks what the enforcer protects (`simulation.families`, "twins", or what is
enumerated). *To add one, name the text and what stands there instead.*
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from pathlib import Path
from random import Random
from tempfile import TemporaryDirectory
from typing import Final

import replication
from replication.errors import CallerError

TWINS: Final = "twins"
ENUMERATED: Final = "enumerated: "
"""Before the names of rows of `simulation.enumeration`, or what they begin with."""

STRATEGIES: Final = "strategies: "
"""Before the beginning of names in `simulation.strategies`. A longer prefix only shortens the search."""


@dataclass(frozen=True)
class Bug:
    """One removed enforcer: (file below the package, the text, what stands there instead), perhaps in several places."""

    name: str
    what: str
    family: str
    edits: tuple[tuple[str, str, str], ...]
    likely_seed: int = 0
    """Where the search begins: a seed of its family that has shown it. The others are tried if that no longer does."""


@dataclass(frozen=True)
class Caught:
    """How a bug was found: after how many scenarios and seconds, and by which rule."""

    scenarios: int
    rule: str
    detail: str
    seconds: float = 0.0


def find_bug(name: str) -> Bug:
    """The bug of this name. Raises CallerError."""
    found = next((bug for bug in (*BUGS, *NODE_BUGS) if bug.name == name), None)
    if found is None:
        raise CallerError(
            f"There is no bug {name!r:.60}. Bugs are {', '.join(bug.name for bug in (*BUGS, *NODE_BUGS))}."
        )
    return found


@contextmanager
def planted(bug: Bug | None) -> Iterator[dict[str, str]]:
    """The environment of a process that shall run with this bug, or without any."""
    if bug is None:
        yield dict(os.environ)
        return
    source = Path(replication.__file__).parent
    with TemporaryDirectory(prefix="acp-bug-") as directory:
        copy = Path(directory) / source.name
        shutil.copytree(source, copy)  # compiled files too: all but the changed one stay good
        for name, old, new in bug.edits:
            file = copy / name
            text = file.read_text(encoding="utf-8")
            if text.count(old) != 1:
                raise ValueError(f"{bug.name}: this stands in {name} {text.count(old)} times: {old}")
            file.write_text(text.replace(old, new), encoding="utf-8")
        yield {**os.environ, "PYTHONPATH": os.pathsep.join((directory, str(Path(__file__).parents[1])))}


def hunt(bug: Bug, limit: int = 300) -> Caught | None:
    """Look through scenarios of the bug's family until one fails; None when `limit` of them did not."""
    began = time.perf_counter()
    with planted(bug) as environment:
        command = [sys.executable, "-P", "-m", __name__, bug.family, str(limit), str(bug.likely_seed)]
        done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)  # noqa: S603  # ourselves
    if done.returncode:
        raise RuntimeError(f"{bug.name} stops the simulation itself: {done.stderr[-2000:]}")
    found = json.loads(done.stdout)
    return None if found is None else Caught(**{**found, "seconds": time.perf_counter() - began})


def search(family: str, limit: int, likely_seed: int) -> Caught | None:
    """Look for a failure with the package as it is."""
    from acp_harness.simulation.families import FAMILIES
    from acp_harness.simulation.twins import canonical_scenarios, run_scenarios
    from acp_harness.simulation.world import run

    if family.startswith(ENUMERATED):
        from acp_harness.simulation.enumeration import enumerate_all

        for count, verdict in enumerate(enumerate_all(family.removeprefix(ENUMERATED), workers=1), 1):
            if verdict.problem:
                return Caught(count, verdict.guilty, verdict.problem)
        return None
    if family.startswith(STRATEGIES):
        from acp_harness.simulation.strategies import matching, run_strategy

        for count, outcome in enumerate(map(run_strategy, matching(family.removeprefix(STRATEGIES))), 1):
            if outcome.rule is not None:
                return Caught(count, outcome.rule, f"{outcome.name}: {outcome.problem}")
        return None
    if family == TWINS:
        scenarios = list(canonical_scenarios())
        Random(1).shuffle(scenarios)
        for done in range(0, 50 * limit, 50):
            failures = run_scenarios(scenarios[done : done + 50]).failures
            if failures:
                return Caught(done + 50, "twins", next(iter(failures.values())))
        return None
    for count, seed in enumerate(dict.fromkeys((likely_seed, *range(limit))), 1):
        try:
            result = run(FAMILIES[family](seed))
        except Exception as error:  # whatever it is, no node may end by it
            return Caught(count, "crash", f"seed {seed}: {type(error).__name__}: {error}")
        if result.failed:
            first = result.violations[0]
            return Caught(count, first.rule, f"seed {seed}: {first.detail}")
    return None


_REPLICA, _SIGNING, _MESSAGES, _CORE = (
    "ordering/replica.py", "ordering/safety_rules.py", "ordering/messages.py", "node/core.py",
)  # fmt: skip


def _bug(name: str, what: str, family: str, *edits: tuple[str, str, str], likely_seed: int = 0) -> Bug:
    return Bug(name, what, family, edits, likely_seed)


def _lose(field: str) -> tuple[str, str, str]:
    """A restart forgets a part of the sign state."""
    old = "SafetyRules(voter, cluster, key, restored.hard_state)"
    state = f'__import__("msgspec").structs.replace(restored.hard_state, {field}=None)'
    return (_REPLICA, old, f"SafetyRules(voter, cluster, key, {state})")


def _return(file: str, before: str, value: str = "") -> tuple[str, str, str]:
    """A function does nothing: `before` is its first statement."""
    first = before.lstrip("\n")
    indent = first[: len(first) - len(first.lstrip())]
    return (file, first, f"{indent}return {value}\n{first}")


_VOTES_UNSEEN: Final = (_REPLICA, "evidence = self._votes.record(command.body)", "evidence = None")
_ENDED_VIEWS: Final = (_SIGNING, "if record.view <= self.state.timed_out_view:", "if False:")

BUGS: Final = (
    # What a model checker of the protocol found to be unsafe, before it was written.
    _bug("quorum-2f+1", "2f + 1 instead of Q where n is not 3f + 1", "quorums",
         ("schema/epochs.py", "return commit_quorum(self.n)", "return 2 * self.max_faulty + 1")),
    _bug("lock-not-reported", "a timeout does not report the lock", TWINS,
         (_REPLICA, "lock = self._current_lock()\n        record = Timeout(", "lock = None\n        record = Timeout(")),
    _bug("maximum-ignored", "the lowest report of a timeout certificate counts", TWINS,
         (_MESSAGES, "return max(self.timeouts, key=reported)", "return min(self.timeouts, key=reported)"),
         (_REPLICA, "reported(report.timeout), reverse=True)", "reported(report.timeout))")),
    _bug("lock-ignored", "the lock in a timeout certificate is ignored", TWINS,
         (_MESSAGES, "None if self.lock is None else self.lock.record.block)", "None)")),
    _bug("timeouts-of-f+1", "f + 1 timeouts make a certificate", TWINS,
         ("ordering/pacemaker.py", "if len(reports) >= self._epoch.quorum]", "if len(reports) > self._epoch.max_faulty]"),
         (_MESSAGES, "not len(signers) == len(justification.timeouts) == epoch.quorum", "len(signers) <= epoch.max_faulty")),
    _bug("commit-after-timeout", "COMMIT in a view that was given up", "views", _ENDED_VIEWS,
         (_REPLICA, "self.signing_disabled_reason or self.timed_out or not self._signer.may_sign(commit)", "self.signing_disabled_reason or not self._signer.may_sign(commit)"),
         (_REPLICA, "record.view < self.view or self.timed_out:", "record.view < self.view:"), likely_seed=13),
    _bug("prepare-after-timeout", "PREPARE in a view that was given up", "views", _ENDED_VIEWS,
         (_REPLICA, "self.signing_disabled_reason or self.timed_out or not self._signer.may_sign(prepare)", "self.signing_disabled_reason or not self._signer.may_sign(prepare)")),
    _bug("floor-ignored", "a new block in every view, whatever the timeout certificate says", TWINS,
         (_MESSAGES, "if height - 1 != self.height:\n            return height - 1 > self.height\n        return", "return True or"),
         (_REPLICA, "if self.height > floor.height or floor.block is None:", "if True:")),
    _bug("floor-by-own-certificate", "each voter judges a coordinator by the certificate that it has itself", "truths",
         (_REPLICA, "self._view = _View(view, justification)", "self._view = _View(view, justification, justification.floor if justification else None)")),
    _bug("lock-forgotten", "the lock is dropped when a view is entered", TWINS,
         (_REPLICA, "self._signer.enter(justification)", "self._signer.enter(justification); self._signer._change(lock=None)")),
    # Restarts and disks.
    _bug("crash-loses-lock", "a restart forgets the lock", "crashes", _lose("lock")),
    _bug("crash-loses-prepare", "a restart forgets the last PREPARE", "crashes", _lose("prepare")),
    _bug("crash-loses-timeout", "a restart forgets the last TIMEOUT", "crashes", _lose("timeout")),
    _bug("wiped-disk-signs", "a voter with a wiped disk goes on in the same epoch", "wipes",
         (_REPLICA, "if self.is_voter and self._signer.state.incarnation !=", "if False and self._signer.state.incarnation !=")),
    _bug("sign-state-not-kept", "what was signed is not made durable", "crashes",
         (_CORE, "if state is not self._durable:", "if False:")),
    _bug("promises-lost", "what was signed is not waited for until the disk has it", "crashes",
         ("storage/database.py", "return any(value is not None for value in self.promises.values())", "return False")),
    _bug("body-not-kept", "a block is not made durable before it is prepared", "crashes",
         (_CORE, "for block in out.bodies if", "for block in () if")),
    _bug("sends-first", "a node sends before it writes", "crashes",
         (_CORE, "(ready.first if send.before_sync or not ready.write else ready.send).append(send)", "ready.first.append(send)")),
    _bug("witness-ignored", "what peers show of one's own statements is ignored", "restores",
         _return(_REPLICA, "        if item.signer != self.voter or self._is_remembered(item):")),
    # Certificates and signatures.
    _bug("certificates-unchecked", "certificates are taken as they come", "forgers",
         _return(_MESSAGES, "    if not isinstance(record, kind) or")),
    _bug("short-certificates", "Q - 1 signatures are enough", "forgers",
         (_MESSAGES, "len(certificate.signatures) != epoch.quorum or", "len(certificate.signatures) < epoch.quorum - 1 or")),
    _bug("acknowledgements-unsigned", "signatures of acknowledgements are not verified", "forgers",
         (_REPLICA, "        require_signed(statement, signer, self._cluster, self.epoch)\n", "")),
    _bug("timeouts-unsigned", "signatures of timeouts are not verified", "forgers",
         (_MESSAGES, "        require_signed(timeout, timeout.signer, cluster, epoch)\n", "        pass\n"),
         (_MESSAGES, "    require_signed(report.timeout, report.timeout.signer, cluster, epoch)\n", ""), likely_seed=124),
    _bug("timeouts-unproven", "what a timeout reports need not be proven", "forgers",
         _return(_MESSAGES, "    record = timeout.record\n    if record.cluster"), likely_seed=5),
    _bug("timeouts-repeated", "one voter's timeout counts several times", "forgers",
         (_MESSAGES, "not len(signers) == len(justification.timeouts) == epoch.quorum", "len(justification.timeouts) < epoch.quorum")),
    _bug("signs-twice", "two blocks at one position are both prepared", "views", _ENDED_VIEWS,
         (_SIGNING, "return last is None or position_of(record) > position_of(last.record)", "return True or position_of(last.record)"),
         (_REPLICA, 'raise BlockRefusedError(f"{sender} sent another block {block.height} in view {self.view}")', "self._prepare(sender, block)\n            return")),
    _bug("any-cluster", "a signature does not say for which cluster it is", "neighbors",
         ("schema/records.py", "    return signing_input(name_of(type(record)), record)", '    import msgspec\n\n    if not isinstance(record, Commit):\n        record = msgspec.structs.replace(record, cluster="")\n'
                "    return signing_input(name_of(type(record)), record)")),
    # Blocks.
    _bug("outcome-not-recomputed", "what a block claims is not compared with its execution", "liars",
         (_REPLICA, "return (header.size, header.head, header.entries, header.state) ==", "return True or (header.size, header.head, header.entries, header.state) =="), likely_seed=9),
    _bug("time-unchecked", "block times are not checked", "clocks",
         (_REPLICA, "if not earliest <= header.time_ms <= latest:", "if False:")),
    _bug("parent-unchecked", "blocks with another parent are not refused", "liars",
         (_REPLICA, "if header.parent != self.head.hash:\n            raise BlockRefusedError", "if False:\n            raise BlockRefusedError")),
    _bug("shape-unchecked", "cluster, epoch and commands are not compared with the header", "liars",
         _return(_REPLICA, "        header = block.header\n        if (header.cluster, header.epoch")),
    _bug("pages-believed", "certificates of fetched blocks are not verified", "fetchers",
         (_REPLICA, "        check_certificate(certificate, Commit, self._cluster, self.epoch)\n        self._check_shape(block)\n", ""), likely_seed=18),
    # Votes.
    _bug("votes-unsigned", "signatures of votes and proposals are not verified", "voters",
         ("ledger/admission.py", "record.cluster != cluster or not signed.verifies(key)", "record.cluster != cluster")),
    _bug("liars-counted", "votes of a voter that is proven faulty still count", "voters",
         ("ledger/validate.py", "VoteValue.ABSTAIN if is_faulty else VOTE_VALUES[recorded.vote.value]", "VOTE_VALUES[recorded.vote.value]"),
         ("ledger/validate.py", "state.writable(digest).poll.cast(data.accused, VoteValue.ABSTAIN)", "pass")),
    _bug("few-terminate", "f + 1 approvals are enough for what is critical", "voters",
         ("consensus/rules.py", "return commit_quorum(voter_count) if is_critical else", "return")),
    _bug("innocents-blamed", "statements of two views count as a contradiction", "views",
         ("ordering/equivocation.py", "_slot(one) == _slot(other) and one.block", "one.height == other.height and one.block"),
         ("ordering/equivocation.py", "suspects = [first] if first is not item else []", "suspects = [one for one in kept.values() if one is not item]")),
    # What one voter says, and what it costs the others.
    _bug("padding", "something unsigned may stand beside a certificate", f"{ENUMERATED}voter sends quorumcertificate commit",
         ("schema/records.py", "Meta(min_length=1, max_length=MAX_VOTERS)]\n", 'Meta(min_length=1, max_length=MAX_VOTERS)]\n    note: str = ""\n')),
    _bug("views-offered", "the opening of a view may be offered like any command", f"{ENUMERATED}voter offers signed newview",
         (_REPLICA, "if isinstance(command.body, Signed) and says(command.body, NewView):", "if False:")),
    _bug("idle-votes", "votes on proposals that never come are judged at every look", f"{ENUMERATED}voter offers signedballot",
         ("ordering/mempool.py", "        for command in commands:\n            entry = self._pending.get(command.digest)\n            if entry is None or entry.is_filed", "        for command in ():\n            entry = self._pending.get(command.digest)\n            if entry is None or entry.is_filed"),
         ("ordering/mempool.py", "not could_order(entry.command)", "False"),  # a second enforcer: it excuses the coordinator for such votes too
         _VOTES_UNSEEN),  # else the flood proves its sender faulty, and is borne
    _bug("witness-lists", "a voter is shown as many statements of its own as there is room for", f"{ENUMERATED}voter sends lastsigned",
         (_MESSAGES, "Meta(max_length=3)", "Meta(min_length=0)")),
    _bug("signature-last", "what a command says is checked before who has signed it", f"{ENUMERATED}impostor forges",
         ("ledger/admission.py", "command = command or read_command(raw)\n", "command = command or read_command(raw)\n        check_content(command)\n")),
    _bug("turns-by-message", "peers are heard in turn, whatever they cost", f"{ENUMERATED}voter offers signedbatch, proposals.evidence inline",
         _return("node/quotas.py", "        cost_ms *= WASTED if is_wasted else 1")),
    _bug("record-unbounded", "a voter may put any amount on record", f"{ENUMERATED}voter offers signedbatch, proposals.evidence of text",
         ("ledger/validate.py", "if ahead_ms > 0:", "if False:")),
    _bug("blocks-padded", "a block may hold commands that do nothing", f"{ENUMERATED}coordinator pads signedbatch",
         (_REPLICA, "if len(execution.effective) != len(block.commands):", "if False:")),
    _bug("stale-blocks-read", "a block that is not taken is read, and charged to the authors in it", f"{ENUMERATED}voter sends proposed",
         (_CORE, " and self.replica.hard_state.prepare not in (prepared, None):", ":")),
    _bug("blame-escaped", "who begins an epoch is rid of what it said before", f"{ENUMERATED}voter escapes",
         ("ledger/admission.py", "keys_since.get(accused, 0) <= signed.record.epoch <= epoch.number", "signed.record.epoch == epoch.number")),
    _bug("witness-said-once", "who has not heard what it has signed does not ask again", f"{ENUMERATED}everybody loses",
         (_REPLICA, "asks = self.is_voter and not self._signer.signing_disabled_reason and bool(self.signing_disabled_reason)", "asks = self.is_voter and bool(self.signing_disabled_reason) and self._now_ms < self._pacemaker.entered_ms + 50")),
    _bug("new-kind", "a new kind of message has its receivers check as many signatures as there is room for", f"{ENUMERATED}voter sends gossip",
         (_MESSAGES, "Message = (\n", 'class Gossip(Form, frozen=True, tag="gossip"):\n    rumours: tuple[Signed[Timeout], ...] = ()\n\n\nMessage = (\n    Gossip\n    | '),
         (_MESSAGES, "    Signed: MessageLimits(", '    Gossip: MessageLimits(_VOTER, MAX_COMMAND_BYTES, 0, 1, "nothing"),\n    Signed: MessageLimits('),
         (_REPLICA, "            BlockRequest: self._on_block_request,\n", '            BlockRequest: self._on_block_request,\n            __import__("replication.ordering.messages", fromlist=["Gossip"]).Gossip: self._on_gossip,\n'),
         (_REPLICA, "    def _on_block_request(", "    def _on_gossip(self, sender: str, message: Any) -> None:\n        for rumour in message.rumours:\n            rumour.verifies(self._key.public_key)\n\n    def _on_block_request(")),
    # Approvers.
    _bug("approvals-unsigned", "a voter is believed that an approver has signed", "approvers",
         ("ledger/devices.py", " or not statement.verifies()", "")),
    _bug("any-device", "any key speaks for an approver", "approvers",
         ("ledger/validate.py", " or approver.device(statement.key) is None", "")),
    _bug("stolen-words-stay", "the word of a device that is taken off still counts", "approvers",
         ("ledger/validate.py", "if name in item.approvals and (", "if False and (")),
    # Permits.
    _bug("permits-behind-a-stop", "a voter goes by what it has committed, and not by what it has signed", "permits",
         ("node/rpc/permit_service.py", "core.blocking_hold(", "core.application.state.blocking_hold(")),
    _bug("answers-repeated", "a voter's yes counts as often as it is said", f"{ENUMERATED}voter answers",
         ("schema/permits.py", "elif voter in self.missing:\n            self.missing.remove(", "else:\n            self.missing.discard(")),
    _bug("answers-unsigned", "an enforcer believes answers without their signature", f"{ENUMERATED}voter answers",
         ("schema/permits.py", "if awaited and not batch.verifies", "if False and not batch.verifies")),
    _bug("answers-unreadable", "a voter repeats any time that an enforcer names", f"{ENUMERATED}enforcer requests",
         ("schema/permits.py", "min(self.requested_ms, 2**47)", "self.requested_ms")),
    # Waits that a faulty voter could prolong for ever (PROTOCOL.md §18).
    _bug("ballot-waits-for-commit", "a ballot is held back until the node has signed COMMIT", f"{STRATEGIES}coordinator of 4, bundle proposed, load verdictroot",
         (_CORE, "if self.replica.signing_disabled_reason or self._has_no_room:", "if self.replica.signing_disabled_reason or self._has_no_room or (self.replica.is_busy and not self.replica.possibly_committed()):")),
    _bug("ballots-queue-up", "any number of ballots may be in flight", f"{STRATEGIES}coordinator of 4, delay signedballot, load signedbatch",
         (_CORE, "self.local_voter.ballots_in_flight < MAX_BALLOTS_IN_FLIGHT", "True")),
    _bug("evidence-waits-for-blocks", "evidence is fetched only while no blocks are", f"{STRATEGIES}coordinator of 4, bundle proposed, strip everything, claim, load verdictroot",
         (_CORE, "self._fetch_evidence(now_ms))))", "None if self._fetching else self._fetch_evidence(now_ms))))")),
    _bug("fetched-copy-preferred", "a fetched block replaces the prepared one, which has the evidence", f"{STRATEGIES}coordinator of 4, withhold quorumcertificate commit, strip pages, claim, against all",
         (_REPLICA, "self._commit(self._bodies.get(block.hash, block), certificate)", "self._commit(block, certificate)")),
    _bug("view-stays-empty", "a coordinator need not propose a block in its view", f"{STRATEGIES}successor of 4, after losing signed commit, withhold proposed, against all",
         (_REPLICA, "elif self._round.block is None and self._application.recorded_view < self.view:", "elif False:")),
    _bug("batches-crowd-out", "a coordinator is suspected for a batch while it orders others of the same author", f"{STRATEGIES}follower of 7, scatter",
         ("ordering/mempool.py", "if has_batch or has_bytes:", "if has_bytes:")),
    _bug("full-blocks-crowd-out", "a coordinator is suspected for a command that its full blocks have no room for", f"{STRATEGIES}follower of 13, scatter large signedballot",
         ("ordering/mempool.py", "if has_batch or has_bytes:", "if has_batch:")),
    # Progress.
    _bug("said-once", "complaints and timeouts are sent only once", "lossy",
         _return(_REPLICA, "        if self._now_ms - self._complained_ms < self._settings.repeat_ms:", "False")),
    _bug("censorship", "a coordinator is not held to any command", "censors",
         ("ordering/mempool.py", "return next(iter(self._held.values()), None)", "return None")),
    _bug("coordinator-for-ever", "nobody watches whether the coordinator does its work", "lossy",
         _return(_REPLICA, "        if self.signing_disabled_reason:\n            return\n        if self.timed_out:\n            if self._take_turn_to_complain()")),
    _bug("always-in-a-hurry", "with each block voters forget how long blocks take", "slow",
         ("ordering/pacemaker.py", "return min(max(1.0, needed), 1 << self._settings.max_backoff)", "return 1.0")),
    _bug("nobody-is-behind", "certificates of missing blocks are ignored", "lossy",
         (_CORE, "for peer, height in out.behind:", "for peer, height in ():"), likely_seed=8),
    _bug("new-header", "a locked block is proposed again under a new header", "views",
         (_REPLICA, "self._propose_block(self._bodies[floor.block])", "commands = tuple(self._application.admit(bytes(raw)) for raw in self._bodies[floor.block].commands)\n"
                "            self._propose_block(self._new_block(commands, max(self._now_ms, self.head.time_ms + 1)))")),
    _bug("offers-stripped", "a proposal waits for a block without its evidence", "attachments",
         (_REPLICA, "self._application.attach((command,), [one.line for one in message.attachments])",
          "message.attachments and self._application.attach((command,), [one.line for one in message.attachments])"),
         (_REPLICA, "self._checked_execution(self.voter, block)", "self._execute(block)")),  # it would catch most
    _bug("blocks-stripped", "a block is prepared whatever is attached to it", "attachments",
         (_REPLICA, "self._application.attach(commands, [one.line for one in block.attachments])", "pass")),
    _bug("evidence-swapped", "evidence is not held against its digest", "attachments",
         ("ledger/admission.py", " or sha256(line).hexdigest() != salted.digest:", ":")),
    _bug("view-goes-back", "old timeout certificates are entered again", "forgers",
         (_REPLICA, "if justification.epoch != self.epoch.number or justification.view + 1 < self.view:", "if justification.epoch != self.epoch.number:"),
         (_REPLICA, "elif justification.view + 1 > self.view:", "elif justification.view + 1 != self.view:")),
)  # fmt: skip
"""Each is caught by its family."""

NODE_BUGS: Final = (
    _bug("double-votes-forgiven", "two votes of one voter are no evidence", "",
         ("ledger/execution.py", "if ruling.contradicts is not None:", "if False:"), _VOTES_UNSEEN),
    _bug("equivocation-unseen", "two statements of one voter are no evidence", "",
         ("ordering/equivocation.py", "for other in suspects:", "for other in ():")),
    _bug("liars-coordinate", "a coordinator that is proven faulty stays", "",
         (_REPLICA, "if self._application.is_faulty(coordinator):", "if False:")),
    _bug("requests-repeated", "a request that is sent again happens again", "",
         ("ledger/validate.py", "digests = (*self.requests.get(request_id, ()), *self.history.requested(request_id))", "digests = ()")),
    _bug("keys-readable", "a key that everybody can read is used", "",
         _return("_util/files.py", "    if not stat.S_ISREG(status.st_mode):")),
    _bug("node_dirs-shared", "two processes may run on one node directory", "",
         ("node/directory.py", "fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)", "pass")),
)  # fmt: skip
"""Bugs that only real nodes show."""

_RECORDS = "export-validity"
_BLAME = "accountability"
_VIEWS = "view-changes"
_PROGRESS = "liveness"
_PROCESSES = "process-behavior"

SCENARIO_BUGS: Final = {
    "votes-unsigned": ("voter-forges", _RECORDS),
    "double-votes-forgiven": ("voter-double-votes", _BLAME),
    "equivocation-unseen": ("coordinator-equivocates", _BLAME),
    "liars-counted": ("voter-double-votes", _RECORDS),
    "liars-coordinate": ("coordinator-equivocates", _VIEWS),
    "censorship": ("coordinator-censors", _VIEWS),
    "coordinator-for-ever": ("coordinator-killed", _VIEWS),
    "requests-repeated": ("process-rolling-restart", "idempotency"),
    "nobody-is-behind": ("catch-up-low-bandwidth", _PROGRESS),
    "pages-believed": ("catch-up-byzantine-peer", _RECORDS),
    "sign-state-not-kept": ("process-kills", _PROGRESS),
    "keys-readable": ("process-operator-errors", _PROCESSES),
    "node_dirs-shared": ("process-operator-errors", _PROCESSES),
}
"""The ready drill that must fail when a bug is planted in all nodes, and the check that has to find it."""


if __name__ == "__main__":
    caught = search(sys.argv[1], int(sys.argv[2]), int(sys.argv[3]))
    print(json.dumps(caught and asdict(caught)))
