"""One version of a voter's policy: its settings, its worker processes, and the files from which it was loaded.

A policy can be slow or run custom code, so it runs in worker processes, and the node evaluates only ordinary tool calls
and proposals itself (*inline*). The node creates an `ActivePolicy` at its start, and `rpc.policy_reload` creates
another for each reload. The object remembers the files as loaded, so that it can report edits that are not active yet.

In a local cluster, a node runs a copy of the files that the operator edits. Those originals are called the *source*.
"""

from __future__ import annotations

import asyncio
import json
import os
from collections.abc import Callable, Iterator
from contextlib import suppress
from dataclasses import asdict
from hashlib import sha256
from pathlib import Path
from typing import TYPE_CHECKING

from msgspec import structs

from agent_consensus.formats.names import EVERY_TARGET
from replication._util.codec import digest_of
from replication._util.files import read_binary, read_file
from replication._util.text import decode_python
from replication.api.messages.cluster import PolicyInfo
from replication.errors import OperatorError
from replication.node.setup.config import NodeConfig
from replication.node.setup.memory import MemorySizes
from replication.node.setup.mounted_policy import mounted_versions
from replication.policy.approvers import approver_policy_of
from replication.policy.engine import EncodedCall, PolicyErrorLog
from replication.policy.errors import PolicyError
from replication.policy.file.limits import compile_limits
from replication.policy.file.loading import POLICY_FILES, is_voter_file
from replication.policy.file.proposal_rules import ProposalRules
from replication.policy.modules import MAX_SOURCE_BYTES
from replication.policy.result import Evaluation
from replication.policy.settings import COPY_DIRECTORY
from replication.policy.source_files import SourceFiles
from replication.policy.source_record import digests, read_record
from replication.policy.worker import PolicyProcess

if TYPE_CHECKING:
    from replication.policy.file.format import PolicyFile, VoterTable
    from replication.policy.file.policy import FilePolicy


class ActivePolicy:
    """The `[policy]` table of a configuration, with the workers that evaluate the policy.

    Proposals and permit requests have separate workers. All workers share one reading of the policy's files.

    Attributes:
        settings: The `[policy]` table.
        mounted: The versions of the Kubernetes volumes with the settings and the policy, before the files were read.
        approvers: The approvers that the voter follows, or None.
        proposal_worker: The worker for proposals, or None if no program decides.
        permit_workers: The workers for permit requests.
        policy_set: The policy files, or None for a manual policy.
        rules: The rules about proposals once the policy has started, or None if it has none or a voter function.
        errors: The log of the errors of this version.

    Raises:
        PolicyError: The policy file cannot be read.
        ConfigError: `memory_mib` is too small for the workers.
    """

    def __init__(self, config: NodeConfig, node_dir: Path, worker_type: type[PolicyProcess] = PolicyProcess) -> None:
        settings = config.policy
        memory = MemorySizes.of(config)
        self.settings = settings
        self.mounted = mounted_versions(node_dir, config)
        self.proposal_worker: PolicyProcess | None = None
        self.permit_workers: list[PolicyProcess] = []
        if settings.runs_in_worker:
            inline_bytes = memory.index_bytes // config.permits.workers
            worker = worker_type(settings, node_dir, memory_bytes=memory.worker_bytes, inline_bytes=inline_bytes)
            self.proposal_worker = worker
            self.permit_workers = [
                worker.sibling(config.permits.timeout_seconds) for _ in range(config.permits.workers)
            ]
        self.policy_set = None if self.proposal_worker is None else self.proposal_worker.policy_set
        self._declared = self._read_declared(with_voter=True)
        self._declared_by_checks = self._read_declared(with_voter=False)
        self.approvers = approver_policy_of(settings, self.policy_set)
        self._index_bytes = memory.index_bytes
        self._loading: asyncio.Future[None] | None = None
        self._inline: FilePolicy | None = None
        self.rules: ProposalRules | None = None
        self.errors = PolicyErrorLog("" if self.proposal_worker is None else self.proposal_worker.name)
        self._node_dir = node_dir
        self._info = PolicyInfo(settings.kind)

    def _read_declared(self, *, with_voter: bool) -> dict[str, str]:
        """Return the digest of each declared file, by its name in the policy's directory."""
        worker = self.proposal_worker
        if worker is None or not worker.policy_set.entries:
            return {}
        source = SourceFiles.of(Path(worker.name), worker.texts, with_voter=with_voter)
        return digests({source.name_of(file): _as_digested(file, content) for file, content in source.declared.items()})

    async def start(self) -> None:
        """Load the policy in its workers. Cheap rules about proposals get a worker only once a proposal needs one.

        Raises:
            PolicyError: The policy cannot be loaded.
        """
        for worker in self.permit_workers:
            await worker.start()
        if self.policy_set is not None and self.policy_set.proposal_file is not None and not self.has_function:
            self.rules = ProposalRules(self.policy_set.proposal_file)
        # Voters may differ in their voter function, so they also report a digest of everything else. It must be taken
        # now, before the function's modules are imported.
        shared_digest = self._digest()
        if self.proposal_worker is not None and (self.has_function or (self.rules and not self.rules.is_cheap)):
            await self.proposal_worker.start()
        self._info = self._describe(shared_digest)

    @property
    def evaluates_proposals(self) -> bool:
        """Whether the policy has a voter function or rules about proposals."""
        return self.policy_set is not None and self.policy_set.proposal_file is not None

    @property
    def has_function(self) -> bool:
        """Whether the policy has a voter function."""
        return self.policy_set is not None and self.policy_set.voter is not None

    def is_shadow(self, fixed_name: str) -> bool:
        """Return whether the policy file that applies to an agent is in shadow mode."""
        file = None if self.policy_set is None else self.policy_set.select(fixed_name)
        return file is not None and file.content.is_shadow

    def evaluate_inline(self, call: EncodedCall, is_late: Callable[[], bool], fraction: float) -> Evaluation | None:
        """Evaluate an ordinary tool call in the node's own process, or return None if the call needs a worker.

        The first call starts to load the policy in a thread. No request waits for that. `is_late` and `fraction` limit
        the work, as `InlineBudget` describes.
        """
        if self._loading is None and self.policy_set is not None:
            self._loading = asyncio.get_running_loop().run_in_executor(None, self._load_inline)
        return None if self._inline is None else self._inline.evaluate_inline(call, is_late, fraction)

    def _load_inline(self) -> None:
        self._inline = self.permit_workers[0].load_inline(self._index_bytes)

    async def end(self) -> None:
        """Stop all workers, and free the memory for conversations, which the next policy needs."""
        if self._inline is not None:
            self._inline.limit_caches(0)
        await asyncio.gather(*(worker.end() for worker in (self.proposal_worker, *self.permit_workers) if worker))

    @property
    def info(self) -> PolicyInfo:
        """The description of the policy and its errors."""
        count, last_error = self.errors.recent()
        return structs.replace(self._info, recent_errors=count, last_error=last_error)

    def edited_files(self) -> Iterator[Path]:
        """Yield the policy's files that differ from what was loaded, and the source's files that are not installed."""
        worker = self.proposal_worker
        if worker is None:
            return
        files = {Path(path): text.encode() for path, text in worker.texts.items() if not is_voter_file(Path(path))}
        yield from (path for path, content in files.items() if _content_of(path, read_file) != content)
        modules = {Path(module.path): module.source for module in worker.modules.values()}
        yield from (path for path, content in modules.items() if _content_of(path) != content)
        if self._declared:
            yield from self._edited_declared_files(worker)
        if self.settings.file:
            with suppress(OSError):
                yield from sorted(set((self._node_dir / self.settings.file).glob(POLICY_FILES)) - files.keys())
        record = read_record(self._node_dir)
        source = record.source_of(self._node_dir, self.settings.file)
        if source is not None and os.path.exists(source):  # noqa: PTH110  # `Path.exists` can raise.
            reading = _read_source(source)
            yield from [source] if reading is None else record.edits(reading)

    def _edited_declared_files(self, worker: PolicyProcess) -> list[Path]:
        try:
            edits = self._read_declared(with_voter=True).items() ^ self._declared.items()
        except PolicyError:  # A declaration no longer holds, so the node could not restart.
            return [Path(worker.name)]
        return [worker.policy_set.files[0].directory / name for name in sorted(dict(edits))]

    def source_error(self) -> str:
        """Return the error with which `acp policy reload` rejected the current source, or an empty string."""
        record = read_record(self._node_dir)
        source = _read_source(record.source_of(self._node_dir, self.settings.file)) if record.rejected else None
        return record.rejection if source is not None and digests(source.copy) == record.rejected else ""

    def in_terms_of_source(self, error: str) -> str:
        """Return a load error with the path of each source file in place of the node's identical copy."""
        source = _read_source(read_record(self._node_dir).source_of(self._node_dir, COPY_DIRECTORY))
        if source is not None:
            for file, content in source.contents.items():
                copy = self._node_dir / COPY_DIRECTORY / source.name_of(file)
                if _content_of(copy) == content:
                    error = error.replace(str(copy), str(file))
        return error

    def _describe(self, shared_digest: str) -> PolicyInfo:
        voter = self.policy_set and self.policy_set.voter
        digest = self._digest(voter) if voter else shared_digest
        workers = filter(None, (self.proposal_worker, *self.permit_workers))
        checks = next((worker.checks for worker in workers if worker.checks), ())
        files = self.policy_set.files if self.policy_set else ()
        enforced = (limit for file in files if not file.content.is_shadow for limit in compile_limits(file))
        limits = tuple(digest_of((item.id, str(item.max), item.settings.exceeded))[:16] for item in enforced)
        return PolicyInfo(
            self.settings.kind,
            digest=digest,
            shared_digest=shared_digest,
            voter=voter.entry if voter else "",
            checks=checks,
            shadow_agents=tuple(sorted(self._agents_where(lambda file: file.is_shadow))),
            limits=limits,
            confirming_agents=tuple(sorted(self._agents_where(lambda file: file.confirm))),
        )

    def _agents_where(self, condition: Callable[[PolicyFile], bool]) -> Iterator[str]:
        for file in () if self.policy_set is None else self.policy_set.files:
            if condition(file.content):
                yield from (EVERY_TARGET,) if file.content.agents is None else file.content.agents

    def _digest(self, voter: VoterTable | None = None) -> str:
        """Return a digest that does not depend on the paths of the policy file and the modules."""
        parts: list[object] = [{**asdict(self.settings), "file": None}, voter]
        if (worker := self.proposal_worker) is not None:
            parts.append(worker.policy_set.digest)
            parts.append(
                {
                    name: sha256(_as_digested(Path(item.path), item.source)).hexdigest()
                    for name, item in worker.modules.items()
                }
            )
            parts += sorted((self._declared if voter else self._declared_by_checks).items())
        return sha256(json.dumps(parts, sort_keys=True, default=str).encode()).hexdigest()[:12]


def _as_digested(file: Path, content: bytes) -> bytes:
    """Return a module's text, whose encoding does not matter, or the bytes of data, which the voter reads itself."""
    if not is_voter_file(file):
        return content
    return f"{decode_python(content, file, PolicyError).rstrip()}\n".lstrip().encode()


def _read_source(path: Path | None) -> SourceFiles | None:
    with suppress(PolicyError):
        return None if path is None else SourceFiles.read(path)
    return None


def _content_of(path: Path, read: Callable[[Path, int], bytes] = read_binary) -> bytes | None:
    with suppress(OperatorError, OSError):
        if path.is_file():  # Reading a named pipe would block the node.
            return read(path, MAX_SOURCE_BYTES)
    return None
