"""Agents about whom something was decided, in a folder as an executor keeps it, without a cluster."""

from __future__ import annotations

from pathlib import Path

from tests.support.recorder import Recorder

from replication.agents.gate import GateFiles


class Fleet:
    """`folder` has `genesis.json` and the `gate`, which was brought up to date just now."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.record = Recorder()
        (folder / "genesis.json").write_bytes(self.record.genesis.raw)
        self.files = GateFiles(self.record.genesis, folder / "gate")
        self.files.checked()

    @property
    def options(self) -> list[str]:
        """What tells `acp` where the gate is. It stays fresh for an hour: machines can be slow."""
        return ["--gate", str(self.folder / "gate"), "--dir", str(self.folder), "--max-age", "3600"]

    def decide(self, action: str, target: str) -> str:
        """Have it approved; the proposal's id."""
        proposal = self.record.decide(action, target)
        self.files.keep(self.record.certificate(proposal).decode())
        return proposal

    def forget(self) -> None:
        """Nobody has looked for decisions any more."""
        (self.folder / "gate" / "checked").unlink()
