"""What the user opened to a project's sandbox, and the state that `acp run` keeps outside the project."""

from __future__ import annotations

import json
import os
from collections.abc import Iterable
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final

import msgspec

from agent_consensus import _discovery
from agent_consensus.formats.escape import printable
from replication._util.files import read_file, write_file
from replication._util.shell import shell_quote
from replication.errors import OperatorError

_FILE: Final = "openings.json"
_MAX_BYTES: Final = 1 << 20
_RESET: Final = "Use --reset to forget the saved options."


@dataclass(frozen=True)
class Openings:
    """The values of `--read`, `--write` and `--env`.

    Attributes:
        read: The directories that the program can read.
        write: The directories that the program can change, besides the project.
        env: The names of the environment variables that the program receives.
    """

    read: tuple[Path, ...] = ()
    write: tuple[Path, ...] = ()
    env: tuple[str, ...] = ()

    def merged(self, given: Openings) -> Openings:
        """Add the openings of a command line to these saved ones. The command line decides a directory's access."""
        repeated = {Path(os.path.realpath(path)) for path in given.read + given.write}
        return Openings(
            tuple(path for path in self.read if path not in repeated) + given.read,
            tuple(path for path in self.write if path not in repeated) + given.write,
            tuple(dict.fromkeys(self.env + given.env)),
        )

    def __str__(self) -> str:
        options = (f"--{option} {shell_quote(value)}" for option, values in asdict(self).items() for value in values)
        return printable(" ".join(options))


def state_directory(project: Path) -> Path:
    """Return the directory of a project's openings and private home, after creating it.

    Raises:
        OperatorError: The directory cannot be created.
    """
    return create_state(_discovery.project_key(project))


def create_state(*names: str) -> Path:
    """Create a directory in the state of `acp run`, which only this user can enter, and return its resolved path.

    Raises:
        OperatorError: The directory cannot be created.
    """
    directory = _discovery.state_directory()
    try:
        directory.mkdir(0o700, parents=True, exist_ok=True)
        for name in ("run", *names):
            directory /= name
            directory.mkdir(0o700, exist_ok=True)
    except OSError as error:
        raise OperatorError(
            f"{directory} cannot be created: {error.strerror}. Set XDG_STATE_HOME to a writable directory."
        ) from error
    return directory.resolve()


def load_openings(project: Path) -> Openings:
    """Return the saved openings of a project.

    Raises:
        OperatorError: The file is unreadable or damaged.
    """
    file = state_directory(project) / _FILE
    if not file.exists():
        return Openings()
    try:  # Unlike msgspec, the json module accepts the escapes of a path that is not UTF-8.
        saved = json.loads(read_file(file, _MAX_BYTES, hint=_RESET))
        return msgspec.convert(saved, Openings, dec_hook=lambda _, text: Path(text))
    except (ValueError, msgspec.ValidationError) as error:
        raise OperatorError(f"{file} is damaged: {error}. {_RESET}") from error


def save_openings(project: Path, openings: Openings) -> None:
    """Replace the saved openings of a project with those of an accepted layout.

    Raises:
        OperatorError: The file cannot be written.
    """
    file = state_directory(project) / _FILE
    if openings == Openings():
        file.unlink(missing_ok=True)
    else:
        write_file(file, json.dumps(asdict(openings), default=str).encode())


def record_writable(directories: Iterable[Path]) -> None:
    """Record that a sandbox can write to these directories, so that no later start trusts a link or program there."""
    for directory in directories:
        record = create_state("writable") / _discovery.project_key(directory)
        if not record.exists():
            write_file(record, bytes(directory))


def ever_writable() -> list[Path]:
    """Return the directories that any sandbox of this user could write to, in any project."""
    records = (_discovery.state_directory() / "run" / "writable").glob("[!.]*")  # Unfinished files start with a dot.
    return [Path(os.fsdecode(read_file(record, _MAX_BYTES))) for record in records]
