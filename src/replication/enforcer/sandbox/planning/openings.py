"""What the user opened to an agent's sandbox, and the state that `acp run` keeps outside the project."""

from __future__ import annotations

import fcntl
import json
import os
import subprocess
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from hashlib import sha256
from pathlib import Path
from typing import Final

import msgspec

from agent_consensus import _discovery
from agent_consensus.formats.escape import printable
from replication._util.files import read_file, write_file
from replication._util.host.descriptors import DIRECTORY, opened, try_lock
from replication._util.shell import shell_quote
from replication.errors import OperatorError

IF_SAVED: Final = "To forget the saved options, add --reset, which also deletes the agent's home directory."

_FILE: Final = "openings.json"
_MAX_BYTES: Final = 1 << 20


@dataclass(frozen=True)
class Openings:
    """The values of `--read`, `--write`, `--env`, `--port` and `--publish`.

    Attributes:
        read: The directories that the program can read.
        write: The directories that the program can change, besides the project.
        env: The names of the environment variables that the program receives.
        port: The ports on the host's loopback interface that appear in the sandbox.
        publish: The ports in the sandbox that appear on the host's loopback interface.
    """

    read: tuple[Path, ...] = ()
    write: tuple[Path, ...] = ()
    env: tuple[str, ...] = ()
    port: tuple[int, ...] = ()
    publish: tuple[int, ...] = ()

    def merged(self, given: Openings, gone: Iterable[Path] = ()) -> Openings:
        """Add the openings of a command line to these saved ones, and drop the saved directories that are `gone`.

        The command line decides a directory's access and a port's direction.
        """
        dropped = {*gone, *(Path(os.path.realpath(path)) for path in given.read + given.write)}
        return Openings(
            tuple(path for path in self.read if path not in dropped) + given.read,
            tuple(path for path in self.write if path not in dropped) + given.write,
            tuple(dict.fromkeys(self.env + given.env)),
            tuple(sorted({*self.port} - {*given.publish} | {*given.port})),
            tuple(sorted({*self.publish} - {*given.port} | {*given.publish})),
        )

    def __str__(self) -> str:
        options = (f"--{name} {shell_quote(str(value))}" for name, values in asdict(self).items() for value in values)
        return printable(" ".join(options))


def state_directory(project: Path, agent: str) -> Path:
    """Return the directory of an agent's openings, home directories and clone in one project, after creating it.

    Raises:
        OperatorError: The directory cannot be created.
    """
    return create_state(_discovery.project_key(project), sha256(agent.encode()).hexdigest()[:32])


@contextmanager
def using_home(home: Path, *, reset: bool) -> Iterator[None]:
    """Create a private home directory, and keep other runs from deleting it during the `with` block.

    Args:
        home: A directory in `homes`, which is in the agent's state directory.
        reset: Whether all of `homes` is deleted first.

    Raises:
        OperatorError: A directory cannot be deleted, for example because another run uses it.
    """
    homes = home.parent
    with opened(homes.parent, DIRECTORY) as lock:
        if reset:
            if not try_lock(lock):
                raise OperatorError("The agent is still running in this project. End that run before you use --reset.")
            # Unlike `shutil.rmtree`, these programs handle any depth, and the read-only directories of Go's cache.
            delete = ["/bin/sh", "-c", 'chmod -R u+rwX "$0"; rm -rf "$0"', str(homes)]
            if subprocess.call(delete, env={"PATH": os.defpath}, stderr=subprocess.DEVNULL):  # noqa: S603
                raise OperatorError(f"{homes} cannot be deleted. Check the owners of its files.")
        fcntl.flock(lock, fcntl.LOCK_SH)
        home.mkdir(0o700, parents=True, exist_ok=True)
        yield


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


def load_openings(state: Path) -> Openings:
    """Return the openings that are saved in an agent's state directory.

    Raises:
        OperatorError: The file is unreadable or damaged.
    """
    file = state / _FILE
    if not file.exists():
        return Openings()
    try:  # Unlike msgspec, the json module accepts the escapes of a path that is not UTF-8.
        saved = json.loads(read_file(file, _MAX_BYTES, hint=IF_SAVED))
        return msgspec.convert(saved, Openings, dec_hook=lambda _, text: Path(text))
    except (ValueError, msgspec.ValidationError) as error:
        raise OperatorError(f"{file} is damaged: {error}. {IF_SAVED}") from error


def save_openings(state: Path, openings: Openings) -> None:
    """Replace the openings in an agent's state directory with those of an accepted layout.

    Raises:
        OperatorError: The file cannot be written.
    """
    file = state / _FILE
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
    state = (_discovery.state_directory() / "run").resolve()  # It has the private home directories and the clones.
    records = (state / "writable").glob("[!.]*")  # Unfinished files start with a dot.
    return [state, *(Path(os.fsdecode(read_file(record, _MAX_BYTES))) for record in records)]
