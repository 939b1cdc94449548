"""Running the rest of root's command as the user of a service, with the files that the operator has named.

That user cannot enter the operator's working directory. Root therefore copies each input file to a scratch directory,
in which the command runs, and afterward copies the output file back. The scratch directory has a random name in a
parent that cannot be listed, so the service learns of it only through a policy that the command loads. Directories,
policies and growing files stay where they are, so the service's user needs access to those.
"""

from __future__ import annotations

import os
import shutil
import tempfile
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any, Final

from replication._util.files import atomic_write
from replication._util.host.privileges import become
from replication._util.host.systemd import STATE_DIR
from replication._util.paths import UnsafePathError, open_descriptor, open_file, require_exclusive
from replication.cli.common.host_service import confine_command
from replication.cli.common.output import note
from replication.cli.common.signals import exit_code_of, forwarding_signals

INPUTS: Final = (
    *("answers_file", "certificate", "check", "device", "evidence", "exported"),
    *("file", "files", "genesis", "key", "passphrase_file", "token_file"),
)
"""The parameters that name a file which the command only reads. Some also accept a value that is no file name."""

OUTPUT: Final = "output"
"""The parameter that names a file which the command writes once."""


class _Scratch:
    """The directory in which the command runs.

    Attributes:
        outputs: The operator's path of each file that the command may write here.
        uncopied: The paths that the service's user has to open itself.
    """

    def __init__(self, parent: Path) -> None:
        parent.chmod(0o711)
        self.path = Path(tempfile.mkdtemp(dir=parent))
        self.outputs: dict[Path, Path] = {}
        self.uncopied: list[Path] = []

    def translate(self, name: str, value: Any) -> Any:
        """Return the value of a parameter that has the same meaning in this directory."""
        if isinstance(value, list):
            return [self.translate(name, item) for item in value]
        if isinstance(value, str) and name in INPUTS:
            file = value.removeprefix("@")  # as in --evidence @FILE
            is_file = os.path.exists(file)  # noqa: PTH110  # Unlike pathlib, it accepts a name that is too long.
            return value.removesuffix(file) + str(self.translate(name, Path(file))) if is_file else value
        if not isinstance(value, Path):
            return value
        if name not in (*INPUTS, OUTPUT) or _is_shared(value) or value.is_dir():
            self.uncopied.append(value.absolute())
            return value.absolute()
        copy = self.path / value.name
        while copy.exists() or copy in self.outputs:
            copy = copy.with_name(f"_{copy.name}")
        if name == OUTPUT:
            self.outputs[copy] = value
        if name != OUTPUT or value.exists():  # An empty file stands for an output that a command may refuse to replace.
            with open_file(os.devnull if name == OUTPUT else value) as reader, open_file(copy, "xb") as writer:
                shutil.copyfileobj(reader, writer)  # Unlike copyfile, it also reads a pipe, such as /dev/stdin.
            shutil.copymode(value, copy)  # A key file that others can read is still refused.
        if name == "genesis" and (epochs := value.with_name("epochs.json")).exists():  # Verifiers read both files.
            self.translate("file", epochs)
        return Path(copy.name)

    def deliver(self) -> None:
        """Copy what the command has written to the places that the operator has named."""
        for copy, target in self.outputs.items():
            if copy.exists() and copy.stat().st_size:
                with (
                    os.fdopen(open_descriptor(copy, os.O_RDONLY | os.O_NOFOLLOW), "rb") as reader,
                    atomic_write(target) as file,
                ):
                    shutil.copyfileobj(reader, file)
                if Path(copy.name) != target:  # The command's own messages have only the name.
                    note(f"Moved {copy.name} to {target}.")


def _is_shared(path: Path) -> bool:
    """Return whether another user controls a path. Root passes no such file on, and leaves no file of its own there."""
    try:
        require_exclusive(path)
    except UnsafePathError:
        return True
    return False


def continue_as(user: str, values: Mapping[str, Any], run: Callable[..., int]) -> int:
    """Call a command with its parameters in a child process as a system user, and return its exit code.

    The function returns in both processes, so that the child reports errors and exits like any other command.
    """
    root_process = os.getpid()
    parent = Path(tempfile.mkdtemp(prefix="acp-"))
    try:
        scratch = _Scratch(parent)
        translated = {name: scratch.translate(name, value) for name, value in values.items()}
        for path in (*scratch.path.iterdir(), scratch.path):  # The user gets the directory when root is done with it.
            shutil.chown(path, user)
        if (child := os.fork()) == 0:
            confine_command()
            become(user, scratch.path)
            return run(**translated)
        with forwarding_signals(child):
            code = exit_code_of(child, user)
        scratch.deliver()
        outside = [str(path) for path in scratch.uncopied if not path.is_relative_to(STATE_DIR / user)]
        if code == 8 and outside:  # ExitCode.OPERATOR, whose module imports this one
            note(
                f"The command ran as the user {user}, which needs access to {' and '.join(outside)}. Root passes on "
                "only single files from its own directories, or from those of the user who has run sudo."
            )
        return code
    finally:
        if os.getpid() == root_process:
            shutil.rmtree(parent)
