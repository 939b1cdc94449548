"""A real `acp dev` process, for tests of the command and of its console."""

from __future__ import annotations

import json
import os
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, TypeVar

from replication import Client, ProposalInfo
from replication.admin.local.local_cluster import ACP
from replication.consensus import Decision

T = TypeVar("T")

WAIT_SECONDS = 120.0


def until(condition: Callable[[], T | None]) -> T:
    """Wait until a function returns a true value, and return that value."""
    deadline = time.monotonic() + WAIT_SECONDS
    while not (value := condition()):
        assert time.monotonic() < deadline, "the condition did not become true"
        time.sleep(0.05)
    return value


class DevCluster:
    """`acp dev --json`, started in the directory `project`.

    Attributes:
        directory: The cluster directory.
        started: The first document that the command printed.
        link: The newest sign-in link.
        url: The console's URL, without a trailing slash.
    """

    def __init__(self, project: Path, process: subprocess.Popen[str]) -> None:
        self.project = project
        self.process = process
        self.started = self._read_document()
        self.directory = Path(self.started["directory"])
        self.link: str = self.started["link"]
        self.url: str = self.started["url"]

    def _read_document(self) -> dict[str, Any]:
        assert self.process.stdout is not None
        line = self.process.stdout.readline()
        assert line, (self.project / "dev.log").read_text()
        document: dict[str, Any] = json.loads(line)
        return document

    def new_link(self) -> str:
        """Press Enter, and return the new sign-in link. An unused earlier link expires."""
        assert self.process.stdin is not None
        self.process.stdin.write("\n")
        self.process.stdin.flush()
        self.link = self._read_document()["link"]
        return self.link

    def client(self) -> Client:
        """Return a client that can vote for every voter."""
        return Client.from_directory(self.directory, timeout_seconds=WAIT_SECONDS)

    def acp(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        """Run an `acp` command in the project's directory."""
        return subprocess.run([*ACP, *arguments], cwd=self.project, capture_output=True, text=True, check=False)

    def decide(self, proposal_id: str, value: str = "approve", reason: str = "") -> ProposalInfo:
        """Cast the same vote at three voters, and return the decided proposal."""
        with self.client() as client:
            for node in ("node-1", "node-2", "node-3"):
                if client.get_proposal(proposal_id).decision == Decision.PENDING:
                    client.vote(proposal_id, value, reason, node=node)
            until(lambda: client.get_proposal(proposal_id).decision != Decision.PENDING)
            return client.get_proposal(proposal_id)


@contextmanager
def dev_process(project: Path, *options: str, **variables: str) -> Iterator[subprocess.Popen[str]]:
    """Start `acp dev` in a directory, and stop it on exit. Its messages go to `dev.log` in that directory."""
    with (
        (project / "dev.log").open("w") as log,
        subprocess.Popen(
            [*ACP, "dev", "--timeout", str(WAIT_SECONDS), *options],
            cwd=project,
            env=os.environ | variables,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=log,
            text=True,
        ) as process,
    ):
        try:
            yield process
        finally:
            process.terminate()


@contextmanager
def dev_cluster(project: Path, *options: str, **variables: str) -> Iterator[DevCluster]:
    """Run `acp dev` in a directory, and yield when its console is listening."""
    with dev_process(project, "--json", *options, **variables) as process:
        yield DevCluster(project, process)
