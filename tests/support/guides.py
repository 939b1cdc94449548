"""Follows a guide whose reader keeps `acp dev` in one terminal, types in another, and decides a call in the console.

The language of a code block says how it is used:

- `bash`: The commands. Lines that download packages do not run, because the test's environment has those packages.
- `text` and `console`: The expected output, in which `...` matches any text.
- Any block whose first line is a comment with a file name, such as `# pay.py`, is saved under that name.
"""

from __future__ import annotations

import os
import re
import signal
import subprocess
from collections.abc import Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, suppress
from pathlib import Path
from tempfile import NamedTemporaryFile
from typing import NamedTuple

from tests.docs.pages import DOCS, ROOT, tokens
from tests.docs.test_tutorials import matches
from tests.support.dev_cluster import WAIT_SECONDS, DevCluster, dev_cluster, until

DOWNLOAD = re.compile(r"^.*\b(pip install|npm install|npm ci) .*\n", re.MULTILINE)
START = re.compile(r"^acp dev\b(.*)\n", re.MULTILINE)


class Terminal(NamedTuple):
    """A running shell script. `screen` has its standard output and its standard error."""

    process: subprocess.Popen[bytes]
    screen: Path

    def wait_for(self, expected: str) -> None:
        """Wait until the script has printed a text. The script must still be running."""
        until(lambda: self.process.poll() is not None or matches(expected, self.screen.read_text()))
        assert self.process.poll() is None, self.screen.read_text()

    def finish(self, expected: str = "") -> str:
        """Wait until the script has succeeded, and check and return its output."""
        assert self.process.wait(WAIT_SECONDS) == 0, self.screen.read_text()
        assert matches(expected, self.screen.read_text()), self.screen.read_text()
        return self.screen.read_text()


@contextmanager
def terminal(project: Path, script: str, **variables: str) -> Iterator[Terminal]:
    """Start a shell script in a directory. On exit, stop the script and its background jobs."""
    with (
        NamedTemporaryFile() as screen,
        subprocess.Popen(
            ["bash", "-ec", script],
            cwd=project,
            env=os.environ | variables,
            stdin=subprocess.DEVNULL,
            stdout=screen,
            stderr=screen,
            start_new_session=True,
        ) as process,
    ):
        try:
            yield Terminal(process, Path(screen.name))
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGTERM)
            print(Path(screen.name).read_text())  # pytest shows it if the test fails.


def _blocks(page: Path, sections: str) -> Iterator[tuple[str, str]]:
    heading = ""
    for index, token in enumerate(tokens(page)):
        if token.type == "heading_open" and token.tag == "h2":
            heading = tokens(page)[index + 1].content
        elif token.type == "fence" and re.match(sections, heading):
            yield token.info, token.content


class Guide:
    """The steps of a guide.

    Args:
        page: The page, relative to deploy/docs.
        sections: A pattern for the beginning of the second-level headings. The default selects the numbered steps.
        replace: The texts to replace in the commands, such as a fixed port.

    Attributes:
        commands: The blocks of commands, without downloads and `acp dev`.
        outputs: The blocks of expected output.
    """

    def __init__(self, page: str, sections: str = r"\d", replace: Mapping[str, str] | None = None) -> None:
        self._blocks = list(_blocks(DOCS / page, sections))
        scripts = [DOWNLOAD.sub("", code) for language, code in self._blocks if language == "bash"]
        assert scripts, f"{page} has no commands under {sections}"
        for old, new in (replace or {}).items():
            assert old in "".join(scripts)
            scripts = [script.replace(old, new) for script in scripts]
        self.dev_options = "".join(START.findall("".join(scripts))).split()
        self.commands = [rest for script in scripts if (rest := START.sub("", script))]
        self.outputs = [code for language, code in self._blocks if language in ("text", "console")]

    def save_files(self, project: Path) -> None:
        """Give a directory the files that the reader saves, and the examples of the repository."""
        if not (project / "deploy").exists():
            (project / "deploy").symlink_to(ROOT / "deploy")
        for _, code in self._blocks:
            if name := re.match(r"# (\w+\.\w+)\n", code):
                (project / name[1]).write_text(code)

    def cluster(self, project: Path) -> AbstractContextManager[DevCluster]:
        """Run the guide's `acp dev` command in a directory."""
        self.save_files(project)
        return dev_cluster(project, *self.dev_options)

    def follow(self, dev: DevCluster, vote: str | None = None) -> str:
        """Run the commands, and check and return their output.

        With a `vote`, the commands must wait for a human before they print the last block of output.
        """
        self.save_files(dev.project)
        with dev.client() as client:
            earlier = {call.id for call in client.list_proposals()}
            with terminal(dev.project, "".join(self.commands)) as reader:
                if vote is not None:
                    reader.wait_for("...".join(self.outputs[:-1]))
                    (pending,) = until(lambda: {call.id for call in client.list_proposals("open")} - earlier)
                    dev.decide(pending, vote)
                return reader.finish("...".join(self.outputs))
