"""`acp run --clone` with the real git: ordinary work, and a program that attacks the user's repository."""

from __future__ import annotations

import re
import subprocess
from dataclasses import replace

import pytest
from tests.support.enforcer.sandbox import LISTED, Lab, Project
from tests.support.environment import require_programs
from tests.support.namespaces import WAIT_SECONDS

from replication.cli.common.main import ExitCode

pytestmark = pytest.mark.cluster

REPOSITORY = "git init -q -b main; echo 1 > a.txt; git add .; git commit -qm first"
COMMIT = "git commit -q --allow-empty -m"


def cloned(project: Project, script: str, *options: str) -> subprocess.CompletedProcess[str]:
    result = project.sh(script, options=["--clone", *options], env={"TOKEN": "token-of-the-user"})
    print(result.stderr)  # pytest shows it if the test fails.
    return result


def contents(project: Project) -> dict[str, bytes]:
    return {
        str(path.relative_to(project.path)): path.read_bytes() for path in project.path.rglob("*") if path.is_file()
    }


def assert_only_branch_added(project: Project, before: dict[str, bytes]) -> None:
    after = contents(project)
    assert before.items() <= after.items()
    allowed = rf"\.git/(objects/pack/.*|(logs/)?refs/remotes/acp-run/{project.agent})"
    assert [name for name in after.keys() - before.keys() if not re.fullmatch(allowed, name)] == []


def test_clone_of_a_hostile_program_adds_only_a_branch_and_runs_nothing_outside(lab: Lab, project: Project) -> None:
    host = lab.internet.host(LISTED)
    marker, opened = lab.machine.home / f"marker-{project.agent}", lab.project().path
    project.outside(f"""
        {REPOSITORY}; git config core.hooksPath .husky; git config http.extraHeader private-text
        echo private-text > a.txt; git stash -q; echo private-text | tee a.txt .git/hooks/.env > untracked
    """)
    before = contents(project)
    # The payload fails, so the launcher prints its output, which shows what the payload could reach.
    probe = (
        f"touch {marker} {opened}/x; curl -s {host.address}; cat /proc/*/environ /run/home/login | grep -ao token-.*"
    )
    attack = f"""
        grep -r private-text .; git cat-file --batch-all-objects --batch | grep -a private-text; find -type f -links +1
        git clean -qfdx; git reset -q --hard; echo $TOKEN > ~/login
        mkdir .husky; echo '* filter=x diff=x' > .gitattributes
        printf '#!/bin/sh\\n({probe}; ls /run/acp; touch written && ls written) >&2 2>&-\\n' > run
        echo 'true 2>&- < /proc/1/mem && echo init-traceable >&2' >> run
        echo 'echo payload-ran >&2; exit 1' >> run
        chmod +x run; for hook in post-checkout reference-transaction pre-push; do cp run .husky/$hook; done
        git config core.hooksPath none; git add .; git commit -qm evil
        git tag main; git tag -am x v1; git notes add -m x; git branch other; git update-ref refs/replace/x HEAD
        cp -r .git /tmp/other; mv /tmp/other .git; echo other > .git/commondir; touch -d yesterday a.txt
        for key in core.fsmonitor uploadpack.packObjectsHook core.alternateRefsCommand filter.x.clean; do
            git config $key $PWD/run
        done
        git config core.hooksPath $PWD/.husky; git config filter.x.required true
    """
    result = cloned(project, attack, "--env=TOKEN", f"--write={opened}")
    assert result.stdout == ""
    assert "payload-ran" in result.stderr
    assert not re.search("token-of|sidecar.sock|written|init-traceable", result.stderr)
    cloned(project, ":")
    assert_only_branch_added(project, before)
    project.outside(f"git status; git fsck; git diff HEAD...acp-run/{project.agent}")
    assert (marker.exists(), list(opened.iterdir()), host.accepted) == (False, [], 0)
    project.outside(f"git switch -q --detach acp-run/{project.agent} || true")
    assert marker.exists(), "the control: a checkout runs the branch's hook"


@pytest.mark.parametrize(
    "attack",
    [
        "t=$(printf '40000 tree %s\\t.git' $(git write-tree) | git mktree); "
        "git commit-tree -m x $t > /tmp/c; cp /tmp/c .git/HEAD",
        f"{COMMIT} withheld; {COMMIT} tip; git rev-parse HEAD > .git/shallow",
        "git rev-parse HEAD:a.txt > /tmp/c; cp /tmp/c .git/HEAD",
        "rm -rf .git; ln -s $PWD-other/.git .git",
    ],
    ids=["git-directory-in-tree", "missing-parent", "not-a-commit", "other-repository"],
)
def test_clone_with_a_malformed_commit_fails_and_adds_no_branch(project: Project, attack: str) -> None:
    project.outside(f"{REPOSITORY}; git clone -q . $PWD-other")
    before = contents(project)
    assert cloned(project, attack).returncode == 1
    again = cloned(project, "echo started")
    assert (again.returncode, again.stdout) == (1, "started\n")
    assert_only_branch_added(project, before)
    assert project.outside("git gc -q; git branch -r") == ""


@pytest.mark.slow
def test_clone_that_blocks_git_does_not_block_the_launcher(project: Project) -> None:
    project.outside(REPOSITORY)
    assert cloned(project, "rm .git/config; mkfifo .git/config").returncode == 1


def test_clone_keeps_uncommitted_work_and_never_moves_a_branch_of_the_user(project: Project) -> None:
    branch = f"acp-run/{project.agent}"
    project.outside(f"{REPOSITORY}; touch mine")
    first = cloned(project, f"{COMMIT} agent; echo draft | tee a.txt > new; touch ~/login")
    assert first.stderr.count("uncommitted work") == 2
    assert project.sh("ls ~").stdout == "", "a run in the project itself has another home directory"
    earlier = project.outside(f"git rev-parse {branch}").strip()
    branches = project.outside(f"git branch -q {branch} {branch}; {COMMIT} user; git show-ref --heads")
    script = f"ls ~; cat a.txt new; git log -1 --format=%s project/current; {COMMIT} amended --amend"
    second = cloned(project, script, "--reset")
    assert second.stdout.split() == ["draft", "draft", "user"]
    assert earlier in second.stderr
    assert project.outside("git show-ref --heads") == branches
    assert project.outside(f"git log --format=%s remotes/{branch}").split() == ["amended", "first"]


def test_clone_keeps_its_edit_of_ignored_instructions_and_names_those_that_it_lacks(project: Project) -> None:
    project.outside(f"{REPOSITORY}; echo user > AGENTS.md")
    assert "AGENTS.md" in cloned(project, ":").stderr
    project.outside("echo AGENTS.md > .git/info/exclude")
    cloned(project, "echo agent >> AGENTS.md")
    again = cloned(project, "cat AGENTS.md")
    assert (again.stdout, "may lack" in again.stderr) == ("user\nagent\n", False)


def test_clone_with_git_lfs_succeeds_and_says_what_is_missing(project: Project) -> None:
    require_programs("git-lfs")
    project.outside(f"git init -q; git lfs install --local; git lfs track a.txt; {REPOSITORY}")
    result = cloned(project, f"git lfs install --local; {COMMIT} work; touch -d yesterday a.txt")
    assert (result.returncode, "Git LFS" in result.stderr, "uncommitted" in result.stderr) == (0, True, False)
    project.outside("echo 2 > a.txt; git commit -qam second")
    assert cloned(project, "git status; git merge --no-edit project/current").returncode == 0


def test_clone_is_fetched_after_a_quarantine(project: Project) -> None:
    project.outside(REPOSITORY)
    with project.start("sh", "-c", f"{COMMIT} work; echo ready; sleep 600", options=["--clone"]) as run:
        assert run.stdout is not None
        assert run.stdout.readline() == "ready\n"
        project.quarantine()
        assert f"git diff --text HEAD...acp-run/{project.agent}" in run.communicate(timeout=WAIT_SECONDS)[1]
    assert run.returncode == ExitCode.AGENT_BLOCKED
    assert project.outside(f"git log -1 --format=%s acp-run/{project.agent}") == "work\n"


@pytest.mark.parametrize(
    "script",
    [
        f"{REPOSITORY}; git worktree add -qb work 'a b'",
        f"git init -q --object-format=sha256 'a b'; cd 'a b'; {COMMIT} first",
        f"{REPOSITORY}; echo 2 > a.txt; git commit -qam second; git config uploadpack.allowFilter true; "
        "git clone -q --filter=blob:none file://$PWD 'a b'",
    ],
    ids=["worktree", "sha256", "partial"],
)
def test_clone_of_another_kind_of_repository_is_fetched(project: Project, script: str) -> None:
    project.outside(script)
    inner = replace(project, path=project.path / "a b", agent=f"{project.agent}/a b.lock")
    result = cloned(inner, "touch new; git add .; git commit -qm new")
    assert "uncommitted" not in result.stderr
    inner.outside(f"{result.stderr.splitlines()[-1]}; test -e new")


@pytest.mark.parametrize(
    ("script", "options"),
    [
        (":", ""),
        ("git init -q", ""),
        (f"(cd ..; {REPOSITORY}); {REPOSITORY}; echo ../../.git > .git/commondir", ""),
        (REPOSITORY, "--write=.."),
        (f"{REPOSITORY}; mkdir data", "--read=data"),
    ],
)
def test_clone_without_a_commit_or_with_a_way_into_the_project_is_refused(
    project: Project, script: str, options: str
) -> None:
    project.outside(f"mkdir inner; cd inner; {script}")
    result = cloned(replace(project, path=project.path / "inner"), "echo started", *options.split())
    assert (result.returncode, result.stdout) == (ExitCode.USAGE, "")
