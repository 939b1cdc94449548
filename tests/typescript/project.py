"""A user's project in which the packed TypeScript client is installed, and the programs that tests run in it."""

from __future__ import annotations

import json
import os
import secrets
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NamedTuple

from tests.support.environment import require_programs
from tests.support.real_cluster import until

import replication

PACKAGE = Path(replication.__file__).parents[1] / "typescript"
"""The client's source. It is found beside the imported package, which can be a copy with a seeded bug."""

PROGRAMS = Path(__file__).with_name("programs")

SECONDS = 120


def run(*command: str | Path, cwd: Path) -> str:
    """Run a command that must succeed, and return its output."""
    require_programs("node", "npm")
    result = subprocess.run(command, cwd=cwd, capture_output=True, text=True, timeout=SECONDS, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
    return result.stdout


def create_project(directory: Path, modules: Path) -> Path:
    """Pack the client, install it in a new project, and compile the test programs against the installed types."""
    source = shutil.copytree(PACKAGE, directory / "source", ignore=shutil.ignore_patterns("node_modules", "dist"))
    (source / "node_modules").symlink_to(modules)
    run("npm", "pack", "--pack-destination", directory, cwd=source)

    project = shutil.copytree(PROGRAMS, directory / "project")
    (project / "package.json").write_text('{"type": "module"}')
    run("npm", "install", "--offline", "--no-audit", *directory.glob("*.tgz"), cwd=project)
    assert [path.name for path in (project / "node_modules").glob("[!.]*")] == ["agent-consensus-client"]
    run("node", "--input-type=module", "--eval", 'import "agent-consensus-client"', cwd=project)

    for name in ("ai", "zod", "@ai-sdk", "@opentelemetry", "@types"):
        (project / "node_modules" / name).symlink_to(modules / name)
    run(modules / ".bin" / "tsc", cwd=project)
    return project


class Program(NamedTuple):
    """A running program. `log` has its standard error."""

    process: subprocess.Popen[str]
    log: Path

    def wait_for_log(self, text: str) -> None:
        until(lambda: text in self.log.read_text() or self.process.poll() is not None, f"the log has {text!r}")
        assert text in self.log.read_text()

    def output(self) -> str:
        output = self.process.communicate(timeout=SECONDS)[0]
        assert self.process.returncode == 0, self.log.read_text()
        return output

    def result(self) -> Any:
        return json.loads(self.output())


class Node(NamedTuple):
    """Runs the programs of a project, with the sidecar at `address` as their default."""

    project: Path
    address: str

    @contextmanager
    def start(
        self, program: str, request: object = None, cwd: Path | None = None, **variables: str | None
    ) -> Iterator[Program]:
        file = self.project / f"{secrets.token_hex(4)}.json"
        file.write_text(json.dumps(request))
        log = file.with_suffix(".log")
        require_programs("node")
        command: list[str | Path] = ["node", self.project / program, file]
        settings = {**os.environ, "ACP_SIDECAR": self.address, "ACP_SIDECAR_TOKEN": None, **variables}
        environment = {name: value for name, value in settings.items() if value is not None}
        with (
            log.open("w") as errors,
            subprocess.Popen(
                command, cwd=cwd or self.project, env=environment, stdout=subprocess.PIPE, stderr=errors, text=True
            ) as process,
        ):
            try:
                yield Program(process, log)
            finally:
                process.kill()

    def result(self, program: str, request: object, **variables: Any) -> Any:
        with self.start(program, request, **variables) as running:
            return running.result()


def call(method: str, agent: str, arguments: object = None, **options: object) -> dict[str, object]:
    """Return a call of the tool `pay` for `calls.js`. A string of arguments is JSON text."""
    text = arguments if isinstance(arguments, str) else json.dumps(arguments)
    return {"method": method, "agent": agent, "text": text, "options": options}
