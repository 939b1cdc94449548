"""The preconditions of `make release`, and the privileges of the workflows. tests/engines builds a release."""

from __future__ import annotations

import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import yaml
from tests.support.environment import require_programs

ROOT = Path(__file__).parents[2]
WORKFLOWS = ROOT / ".github/workflows"
COMMIT = "git -c user.name=Test -c user.email=test@example.com commit --allow-empty --message Change"


@pytest.mark.parametrize(
    ("change", "tag", "problem"),
    [
        ("git tag v1.2.4", "v1.2.4", "the version is 1.2.3"),
        (":", "", "the version is 1.2.3"),
        (COMMIT, "v1.2.3", "does not have the tag"),
        ("touch new.py", "v1.2.3", "new.py"),
    ],
)
@pytest.mark.external
def test_release_with_wrong_tag_or_uncommitted_file_fails(change: str, tag: str, problem: str, tmp_path: Path) -> None:
    require_programs("git")
    (tmp_path / "deploy").mkdir()
    program = shutil.copy(ROOT / "deploy/release.py", tmp_path / "deploy")
    (tmp_path / "pyproject.toml").write_text('project.version = "1.2.3"')
    subprocess.run(["sh", "-ec", f"git init; git add .; {COMMIT}; git tag v1.2.3; {change}"], cwd=tmp_path, check=True)

    result = subprocess.run([sys.executable, program, "--tag", tag], capture_output=True, text=True, check=False)

    assert result.returncode == 1
    assert problem in result.stderr


def test_release_workflow_without_the_owners_opt_in_uploads_and_writes_nothing() -> None:
    workflow = yaml.safe_load((WORKFLOWS / "release.yml").read_text())
    publish = workflow["jobs"].pop("publish")
    [upload] = (step for step in workflow["jobs"]["build"]["steps"] if "upload" in step.get("uses", ""))
    assert publish["if"] == upload["if"] == "vars.PUBLISH_RELEASES == 'true'"
    assert set(publish["needs"]) == set(workflow["jobs"])
    assert all(job["permissions"] == {"contents": "read"} for job in workflow["jobs"].values())


def test_ci_workflow_after_a_failure_uploads_the_reports() -> None:
    """The action would skip the directory, whose name starts with a dot, without `include-hidden-files`."""
    upload = yaml.safe_load((WORKFLOWS / "ci.yml").read_text())["jobs"]["ci"]["steps"][-1]
    assert upload["uses"].startswith("actions/upload-artifact@")
    assert "failure()" in upload["if"]
    assert (upload["with"]["path"], upload["with"]["include-hidden-files"]) == (".reports/", True)


def test_workflows_pin_every_action_to_a_commit() -> None:
    actions = [action for file in WORKFLOWS.iterdir() for action in re.findall(r"uses: (\w\S+)", file.read_text())]
    assert actions
    assert [action for action in actions if not re.search(r"@[0-9a-f]{40}$", action)] == []
