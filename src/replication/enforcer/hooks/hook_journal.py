"""The record of what each installation of the hook changed, from which `--uninstall` restores the files.

The record has copies of settings files, which can contain credentials. It is therefore a private file in the user's
state directory, and never lies in a project.
"""

from __future__ import annotations

import tomllib
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from json import dumps, loads
from pathlib import Path
from typing import Any, Final

from msgspec import DecodeError, Struct, json

from agent_consensus._discovery import state_directory
from replication.enforcer.hooks.codex_server import codex_server
from replication.enforcer.hooks.hook_config import ClientName, SettingsFile, read_settings, write_settings
from replication.errors import OperatorError

SHARED: Final = ""
"""The owner of a change that all installations for one client need."""


class _Change(Struct, frozen=True):
    """The content of a file before and after one step of an installation. None stands for a missing file."""

    client: str
    owner: str
    path: str
    before: bytes | None
    after: bytes | None


class _JournalFile(Struct):
    changes: list[_Change]
    created_directories: set[str]


class HookJournal:
    """The changes that installed the hook of `client` in the settings file `owner`.

    The installer makes each edit of a file inside `with journal.recording(path)`. To uninstall the hook, a later
    process creates a journal with the same arguments and calls `undo`.

    Raises:
        OperatorError: The record is unreadable.
    """

    def __init__(self, client: ClientName, owner: Path) -> None:
        self._client = client
        self._owner = str(owner.resolve())
        self._path = state_directory() / "hooks.json"
        raw = read_settings(self._path)
        try:
            self._record = _JournalFile([], set()) if raw is None else json.decode(raw, type=_JournalFile)
        except DecodeError as error:
            raise OperatorError(f"{self._path} is damaged: {error}. Delete the file.") from None

    @contextmanager
    def recording(self, path: Path, *, is_shared: bool = False) -> Iterator[None]:
        """Record how the block changes a file, even if the block fails."""
        path = path.resolve()
        before = read_settings(path)
        missing = {str(directory) for directory in (*path.parents, *self._path.parents) if not directory.exists()}
        try:
            yield
        finally:
            if (after := read_settings(path)) != before:
                owner = SHARED if is_shared else self._owner
                self._record.changes.append(_Change(self._client, owner, str(path), before, after))
                self._record.created_directories |= missing
                self._save()

    def undo(self) -> list[Path]:
        """Revert this installation's changes in reverse order, and return the paths of the affected files.

        Some changes serve all installations of the hook for one client. They are reverted only together with the
        client's last installation.
        """
        changes = [change for change in self._record.changes if change.client == self._client]
        if any(change.owner not in (self._owner, SHARED) for change in changes):
            changes = [change for change in changes if change.owner == self._owner]
        for change in reversed(changes):
            _revert(change)
            self._record.changes.remove(change)
            self._save()
        for directory in sorted(self._record.created_directories, reverse=True):
            with suppress(OSError):  # The directory has other files.
                Path(directory).rmdir()
        return list(dict.fromkeys(Path(change.path) for change in changes))

    def _save(self) -> None:
        write_settings(self._path, json.encode(self._record) if self._record.changes else None)


def _revert(change: _Change) -> None:
    """Restore a file's bytes. If the file was edited since, restore only the settings that the edits left alone."""
    path = Path(change.path)
    current = read_settings(path)
    if current == change.after:
        write_settings(path, change.before)
    elif current is not None and path.suffix == ".toml":
        try:
            versions = [tomllib.loads((raw or b"").decode()) for raw in (change.before, change.after, current)]
        except ValueError as error:
            raise OperatorError(f"{path} is not valid TOML: {error}. Correct the file.") from None
        with codex_server() as server:
            for keys, value in _reversals(*versions):
                server.write_config(".".join(dumps(key, ensure_ascii=False) for key in keys), value, "replace")
    elif current is not None:
        file = SettingsFile(path)
        before, after = (loads((raw or b"").strip() or b"{}") for raw in (change.before, change.after))
        for keys, value in list(_reversals(before, after, file.values)):
            file.set(keys, value)
        file.save()


def _reversals(
    before: dict[str, Any], after: dict[str, Any], current: dict[str, Any]
) -> Iterator[tuple[tuple[str, ...], Any]]:
    """Yield the keys and the earlier value of each changed setting that still has its installed value."""
    for key, installed in after.items():
        if installed == before.get(key):
            continue
        is_table = isinstance(installed, dict) and isinstance(current.get(key), dict)
        if is_table and (key in before or current[key] != installed):
            for keys, value in _reversals(before.get(key, {}), installed, current[key]):
                yield (key, *keys), value
        elif current.get(key) == installed:
            yield (key,), before.get(key)
