"""Runs the commands of deploy/docs/guides/sandbox.md in the real sandbox."""

from __future__ import annotations

import re
import shutil
from dataclasses import replace

import pytest
from tests.docs.test_tutorials import matches
from tests.support.dev_cluster import until
from tests.support.guides import Guide
from tests.support.namespaces import CHECKOUT, WAIT_SECONDS
from tests.support.sandbox import Lab, Project

pytestmark = pytest.mark.cluster

PAGE = "guides/sandbox.md"


def test_guide_shows_the_output_of_its_first_run(project: Project) -> None:
    guide = Guide(PAGE, "2")
    (command,), (output,) = guide.commands, guide.outputs
    pattern = ".*".join(map(re.escape, output.split("...")))
    assert re.fullmatch(pattern, project.outside(f"exec 2>&1; {command}"), re.DOTALL)


def test_guide_connects_after_the_printed_command(lab: Lab, project: Project) -> None:
    guide = Guide(PAGE, "3", replace={"demo": project.agent})
    (command,), (output,) = guide.commands, guide.outputs
    lab.internet.host("example.com")
    with lab.machine.start("sh", "-c", f"exec {command}", cwd=project.path) as process:
        assert process.stderr is not None
        notice = next(line for line in process.stderr if matches(output, line))
        until(project.pending)
        project.outside(notice.partition("waits for:")[2])
        assert process.communicate(timeout=WAIT_SECONDS)[0] == "hello\n"


def test_guide_adds_directories_and_a_variable(project: Project) -> None:
    project.outside("mkdir demo")
    replace(project, path=project.path / "demo").outside(*Guide(PAGE, "4").commands)
    assert project.outside("cat output/task") == "summarize\n"


@pytest.mark.skipif(not shutil.which("git"), reason="NOT RUN: git is not installed")
def test_guide_changes_the_project_only_with_the_patch(lab: Lab, project: Project) -> None:
    run, apply = Guide(PAGE, "Use a separate clone").commands
    project.outside(f"git init -q; git commit -qm one --allow-empty; cp {CHECKOUT}/deploy/examples/sandbox/ci.sh .")
    project.outside(f"export ACP_DIR={lab.directory}; {run}")
    assert not (project.path / "greeting.txt").exists()
    assert project.outside(f"{apply} cat greeting.txt") == "Hello\n"
