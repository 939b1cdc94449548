"""Agents about whom something was decided, in a directory as a follower keeps it, without a cluster."""

from __future__ import annotations

from pathlib import Path

from tests.support.recorder import Recorder, make_genesis
from tests.support.status_lists import build_status_list_files, write_status_list

from replication.verify.status_list import HEAD_FILE


class Fleet:
    """`directory` has `genesis.json` and the `gate`. Its list stays fresh for an hour: machines can be slow."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.record = Recorder(make_genesis(max_status_list_age_ms=3_600_000))
        (directory / "genesis.json").write_bytes(self.record.genesis.raw)
        self.refresh()

    @property
    def options(self) -> list[str]:
        """What tells `acp` where the gate is."""
        return ["--gate-dir", str(self.directory / "gate"), "--dir", str(self.directory)]

    def refresh(self) -> None:
        """Bring the directory up to date."""
        write_status_list(build_status_list_files(self.record.builder), self.directory / "gate")

    def decide(self, action: str, target: str, evidence: object = None) -> str:
        """Have it approved; the proposal's id."""
        proposal = self.record.decide(action, target, evidence=evidence)
        self.refresh()
        return proposal

    def forget(self) -> None:
        """The host has no list any more."""
        (self.directory / "gate" / HEAD_FILE).unlink()
