"""A gate directory with holds on agents, as a follower would write it, without a running cluster."""

from __future__ import annotations

from pathlib import Path

from tests.support.protocol.recorder import Recorder, make_genesis
from tests.support.protocol.status_lists import build_status_list_files, write_status_list

from replication.protocol.verify.status_list import HEAD_FILE


class Fleet:
    """A directory with `genesis.json` and the status list cache `gate/`.

    The status list stays valid for an hour, so that tests pass on slow machines.
    """

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.recorder = Recorder(make_genesis(max_status_list_age_ms=3_600_000))
        (directory / "genesis.json").write_bytes(self.recorder.genesis.raw)
        self.refresh()

    @property
    def options(self) -> list[str]:
        """The `acp` options that select this gate."""
        return ["--gate-dir", str(self.directory / "gate"), "--dir", str(self.directory)]

    def refresh(self) -> None:
        """Write the current status list to the gate directory."""
        write_status_list(build_status_list_files(self.recorder.builder), self.directory / "gate")

    def decide(self, action: str, target: str, evidence: object = None) -> str:
        """Approve an action, update the status list, and return the proposal ID."""
        proposal_id = self.recorder.decide(action, target, evidence=evidence)
        self.refresh()
        return proposal_id

    def delete_status_list(self) -> None:
        """Delete the status list's head file, which makes the status list unusable."""
        (self.directory / "gate" / HEAD_FILE).unlink()
