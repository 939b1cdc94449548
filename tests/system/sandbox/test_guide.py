"""Runs the commands of deploy/docs/guides/sandbox.md in the real sandbox."""

from __future__ import annotations

import re
from dataclasses import replace

import pytest
from tests.docs.pages import DOCS, code_blocks
from tests.docs.test_tutorials import matches
from tests.support.dev_cluster import until
from tests.support.guides import Guide
from tests.support.namespaces import CHECKOUT, WAIT_SECONDS
from tests.support.sandbox import Lab, Project

from replication.admin.local.default_policy import SHIPPED_DIRECTORY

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


def test_guide_package_host_under_shipped_policy_waits_only_until_the_grant(lab: Lab, project: Project) -> None:
    (approve,) = Guide(PAGE, "Install packages").commands
    project.set_policy((SHIPPED_DIRECTORY / "claude.toml").read_text().replace('agents = ["claude"]', ""))
    registry = lab.internet.host("registry.example")
    download = ("curl", "-sS", "https://registry.example")
    with project.start(*download) as process:
        (review,) = until(project.pending)
        assert registry.accepted == 0
        project.outside(approve.replace("ID", review.id))
        assert process.communicate(timeout=WAIT_SECONDS)[0] == "hello\n"
    later = project.run(*download)
    assert later.stdout == "hello\n"
    assert "waits for" not in later.stderr


def test_guide_listed_mirror_at_private_address_needs_no_review(lab: Lab, project: Project) -> None:
    project.set_policy(dict(code_blocks(DOCS / PAGE))["toml"])
    lab.internet.host("packages.example.com", address="10.0.0.8")
    assert project.run("curl", "-sS", "https://packages.example.com").stdout == "hello\n"


def test_guide_changes_the_project_only_with_the_patch(lab: Lab, project: Project) -> None:
    run, apply = Guide(PAGE, "Use a separate clone").commands
    project.outside(f"git init -q; git commit -qm one --allow-empty; cp {CHECKOUT}/deploy/examples/sandbox/ci.sh .")
    project.outside(f"export ACP_DIR={lab.directory}; {run}")
    assert not (project.path / "greeting.txt").exists()
    assert project.outside(f"{apply} cat greeting.txt") == "Hello\n"
