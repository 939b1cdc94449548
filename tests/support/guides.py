"""Follows an integration guide whose example agent waits for an approver."""

from __future__ import annotations

import subprocess
from pathlib import Path

from tests.docs.pages import DOCS, code_blocks
from tests.docs.test_tutorials import matches
from tests.support.dev_cluster import WAIT_SECONDS, DevCluster, until, user_environment


def follow_guide(dev: DevCluster, name: str, interpreter: str, example: Path) -> None:
    """Run an example beside `acp dev`, deny its pending call, and compare its code and its output with the guide."""
    blocks = list(code_blocks(DOCS / "integrations" / f"{name}.md"))
    assert example.read_text().rpartition('\n"""\n\n')[2] in [code for _, code in blocks]
    before, after = (code for language, code in blocks if language == "text")
    screen = dev.project / f"{name}.txt"
    with dev.client() as client, screen.open("w") as file:
        earlier = {call.id for call in client.list_proposals()}
        command = [interpreter, str(example)]
        with subprocess.Popen(command, cwd=dev.project, env=user_environment(), stdout=file, stderr=file) as process:
            try:
                until(lambda: process.poll() is not None or matches(before, screen.read_text()))
                assert process.poll() is None, screen.read_text()
                (pending,) = until(lambda: {call.id for call in client.list_proposals("open")} - earlier)
                dev.decide(pending, "reject")
                assert process.wait(WAIT_SECONDS) == 0, screen.read_text()
            finally:
                process.kill()
    assert matches(f"{before}...{after}", screen.read_text()), screen.read_text()
