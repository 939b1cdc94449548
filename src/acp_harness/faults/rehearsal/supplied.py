"""Copies the files that the options of `acp-harness run` name.

The files are read once, and each run directory gets them under `inputs/`. A plan names them relative to that directory,
with their digests, so a run that is resumed or replayed, also on another machine, has the same inputs or is refused.
"""

from __future__ import annotations

import hashlib
import re
import shutil
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from msgspec import structs

from acp_harness.faults.outcome import Supplied
from acp_harness.faults.testbed.cluster import OTHER_NODES
from replication._util.files import read_file
from replication._util.limits import MAX_GENESIS_BYTES
from replication._util.paths import open_descriptor, open_file
from replication.admin.local.copied_files import CopiedFiles
from replication.admin.local.evaluated_voters import policy_voters
from replication.errors import CallerError, OperatorError
from replication.policy.evaluation.traces import read_traces
from replication.policy.file.loading import read_policy
from replication.policy.source_files import SourceFiles, write_copy

INPUTS_DIR: Final = "inputs"

_FOR_ONE_NODE: Final = re.compile(r"([\w.-]+)=(.*)", re.DOTALL)


def policies_by_node(options: Sequence[str]) -> dict[str, str]:
    """Parse the values of `--policy`, or raise `CallerError` if one is empty or two are for the same nodes."""
    policies: dict[str, str] = {}
    for option in options:
        match = None if Path(option).exists() else _FOR_ONE_NODE.fullmatch(option)
        node, policy = match.groups() if match else (OTHER_NODES, option)
        if not policy:
            raise CallerError(f"--policy {option!r:.80} names no policy. Specify a policy, or omit the option.")
        if node in policies:
            raise CallerError(
                f"--policy gives {node or 'every node'} both {policies[node]} and {policy}. A node has one policy, so "
                "remove one, or name another node, as in --policy node-2=FILE."
            )
        policies[node] = policy
    return policies


class InputCopier:
    """Copies a user's files below `directory`, which then looks like a run directory.

    Attributes:
        notes: The lines that tell the user what was copied.
    """

    def __init__(self, directory: Path) -> None:
        self.notes: list[str] = []
        self._directory = directory
        self._originals: dict[Path, Path] = {}

    def copy(
        self, policies: dict[str, str], rules: Path | None, proposals: Sequence[Path], calls: Sequence[Path]
    ) -> Supplied:
        """Copy all files, and return their new names, or raise `OperatorError` if one is unreadable."""
        # Nodes with the same policy share one copy, whatever the order of the options.
        names: dict[str, str] = {}
        for node, option in sorted(policies.items()):
            if option not in names:
                names[option] = self._copy_policy(option, node)
        supplied = Supplied(
            policy=names.get(policies.get(OTHER_NODES, ""), ""),
            node_policies={node: names[option] for node, option in policies.items() if node != OTHER_NODES},
            rules=self._copy_rules(rules) if rules else "",
            proposals=tuple(self._copy_tests(path, number) for number, path in enumerate(_distinct(proposals), 1)),
            calls=self._copy_calls(_distinct(calls)),
        )
        files = sorted(file for file in (self._directory / INPUTS_DIR).rglob("*") if file.is_file())
        return structs.replace(supplied, files={self._name(file): _digest(file) for file in files})

    @contextmanager
    def naming_originals(self) -> Iterator[None]:
        """Make an error about a copy name the user's own file."""
        try:
            yield
        except OperatorError as error:
            message = str(error)
            for copy in sorted(self._originals, reverse=True):  # That puts node-10 before node-1.
                original = self._originals[copy]
                message = message.replace(f"{copy}/", f"{original}/".removeprefix("./"))
                message = message.replace(str(copy), str(original))
            error.args = (message, *error.args[1:])
            raise

    def _copy_policy(self, option: str, node: str) -> str:
        if policy_voters([option], Path())[0].settings.file is None:
            return option
        source = SourceFiles.read(Path(option))
        target = self._target(node or "policy", source.directory)
        write_copy(target, source.copy)
        self.notes += (f"{node or option}: {line}" for line in CopiedFiles.of(source).describe())
        return self._name(target)

    def _copy_rules(self, path: Path) -> str:
        target = self._target("rules.toml", path)
        target.write_bytes(read_file(path, MAX_GENESIS_BYTES))
        return self._name(target)

    def _copy_tests(self, path: Path, number: int) -> str:
        texts = {Path(file): text for file, text in read_policy(path).items()}
        target = self._target(f"proposals-{number}", next(iter(texts)).parent)
        target.mkdir()
        for file, text in texts.items():
            (target / file.name).write_bytes(text.encode())
        return self._name(target if path.is_dir() else target / path.name)

    def _copy_calls(self, paths: Sequence[Path]) -> tuple[str, ...]:
        lasting = [path for path in paths if not path.is_fifo()]  # A pipe can be read only once.
        skipped = set(read_traces(lasting).skipped_files if lasting else ())
        names = []
        for number, path in enumerate(paths, 1):
            base = path if path.is_dir() else path.parent
            target = self._target(f"calls-{number}", base)
            files = {item for item in path.rglob("*") if item.is_file()} - skipped if path.is_dir() else {path}
            for file in files:
                copy = target / file.relative_to(base)
                copy.parent.mkdir(parents=True, exist_ok=True)
                with open_file(file) as reader, copy.open("wb") as writer:
                    shutil.copyfileobj(reader, writer)
            if files:
                names.append(self._name(target / path.relative_to(base)))
        return tuple(names)

    def _target(self, name: str, original: Path) -> Path:
        target = self._directory / INPUTS_DIR / name
        target.parent.mkdir(exist_ok=True)
        self._originals[target] = original
        return target

    def _name(self, path: Path) -> str:
        return str(path.relative_to(self._directory))


def copy_inputs(supplied: Supplied, source: Path, target: Path) -> None:
    """Copy the files of a plan from one run directory to another, or raise `OperatorError` if one has changed."""
    for name, digest in supplied.files.items():
        if not (source / name).is_file() or _digest(source / name) != digest:
            raise OperatorError(
                f"{source / name} is missing or was edited, so the run cannot be repeated. Restore the file, or test "
                "the edit with acp-harness run."
            )
        (target / name).parent.mkdir(mode=0o755, parents=True, exist_ok=True)
        with open_file(source / name) as reader, open_file(target / name, "wb") as writer:
            shutil.copyfileobj(reader, writer)


def _distinct(paths: Sequence[Path]) -> list[Path]:
    return list({path.resolve(): path for path in paths}.values())


def _digest(file: Path) -> str:
    with open(file, "rb", opener=open_descriptor) as reader:
        return hashlib.file_digest(reader, "sha256").hexdigest()
