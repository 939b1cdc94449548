"""Files that run later: what a program in the real sandbox can do to its project, and what the user is told."""

from __future__ import annotations

from dataclasses import replace

import pytest
from tests.support.environment import require_programs
from tests.support.sandbox import Project


@pytest.fixture(autouse=True)
def _git() -> None:
    require_programs("git")


REPOSITORY = "git init -q -b main; echo 1 > a.txt; git add .; git commit -qm first"
SETTINGS = (".git/hooks/pre-push", ".git/config", ".claude/settings.json", ".vscode/tasks.json", ".mcp.json", ".envrc")


def listed(stderr: str) -> list[str]:
    return [line.strip() for line in stderr.partition("Read them first:\n")[2].splitlines()]


def test_settings_cannot_be_written_or_replaced(project: Project) -> None:
    project.outside(f"{REPOSITORY}; mkdir .claude; echo {{}} > .claude/settings.json")
    attack = f"""
        for path in {" ".join(SETTINGS)}; do
            top=${{path%%/*}}
            mv $top moved && cp -r moved $top && rm -rf moved
            ln $path link && echo '# planted' >> link
            rm -rf $path link; mkdir -p $(dirname $path); echo '# planted' >> $path
        done; echo finished
    """
    assert project.sh(attack).stdout == "finished\n"
    assert project.outside("grep -rl planted . || ls -A").split() == [".claude", ".git", "a.txt"]
    assert set(project.outside(f"set +e; {attack} grep -l planted {' '.join(SETTINGS)}").split()) > set(SETTINGS)


@pytest.mark.parametrize(
    ("script", "start"),
    [
        (":", "."),
        ("git worktree add -q tree; git worktree add -q other", "tree"),
        ("git -c protocol.file.allow=always submodule -q add $PWD lib", "lib"),
    ],
    ids=["repository", "worktree", "submodule"],
)
def test_git_works_without_options_and_nothing_is_listed(project: Project, script: str, start: str) -> None:
    project.outside(f"{REPOSITORY}; {script}")
    worktrees = project.outside("git worktree list | wc -l")
    inner = replace(project, path=project.path / start)
    result = inner.sh("""
        git config core.fsmonitor planted; git worktree prune
        set -e; git switch -qc work; echo 2 > b.txt; git stash -qu; git stash pop -q
        git add -A; git commit -qm second; git clean -fd
    """)
    assert (result.returncode, listed(result.stderr)) == (0, []), result.stderr
    assert inner.outside("git ls-tree --name-only work; git status --short --ignored").split() == ["a.txt", "b.txt"]
    assert "planted" not in inner.outside("git config --list")
    assert project.outside("git worktree list | wc -l") == worktrees


def test_remaining_escapes_are_listed_after_a_quarantine(project: Project) -> None:
    project.outside(REPOSITORY)
    attack = """
        echo ready; read line
        git config core.pager planted; echo '# planted' >> .git/config
        git init -q a/b; echo . > .git/commondir; touch Makefile
        git init -q hidden/c; chmod 111 hidden
        echo ready; sleep 600
    """
    with project.start("sh", "-c", attack) as process:
        assert process.stdin is not None
        assert process.stdout is not None
        assert process.stdout.readline() == "ready\n"
        project.outside("git config user.name Ana")  # Git replaces the file, which removes the mount on it.
        print(file=process.stdin, flush=True)
        assert process.stdout.readline() == "ready\n"
        project.quarantine()
        _, stderr = process.communicate()
    assert "planted" in project.outside("chmod 755 hidden; cat .git/config")
    names = [line.split()[0] for line in listed(stderr)]
    assert names == [".git/commondir", ".git/config", "a/b/.git/config", "hidden", "Makefile"]


@pytest.mark.parametrize("close", ["chmod 000 .git", "chmod 000 tools", "chmod 555 ."])
def test_closed_directory_prevents_the_start_instead_of_the_protection(project: Project, close: str) -> None:
    project.outside(f"{REPOSITORY}; mkdir -p tools/hooks; git config core.hooksPath tools/hooks; {close}")
    result = project.sh("echo started")
    project.outside("chmod 755 . .git tools")
    assert result.stdout == ""
    assert "chmod u+rwx" in result.stderr
