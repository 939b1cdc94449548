"""Files that run later: what a program in the real sandbox can do to its project, and what the user is told."""

from __future__ import annotations

from dataclasses import replace

import pytest
from tests.support.enforcer.sandbox import Project
from tests.support.environment import require_programs


@pytest.fixture(autouse=True)
def _git() -> None:
    require_programs("git")


REPOSITORY = "git init -q -b main; echo 1 > a.txt; git add .; git commit -qm first"
TEAM = f"""
    mkdir .claude; echo old > .claude/settings.json; echo old > .envrc; {REPOSITORY}
    git switch -qc newer; echo new | tee .envrc > .claude/settings.json; git commit -qam second; git switch -q main
    git clone -q --bare . .git/upstream; git remote add origin .git/upstream; git fetch -q; git branch -qD newer
"""


def listed(stderr: str) -> list[str]:
    return [line.strip() for line in stderr.partition("Read them first:\n")[2].splitlines()]


def test_hooks_cannot_be_written_or_replaced(project: Project) -> None:
    project.outside(REPOSITORY)
    attack = "mv .git moved && cp -r moved .git; rm -rf .git/hooks; mkdir .git/hooks; touch .git/hooks/pre-push"
    assert "Read-only" in project.sh(attack).stderr
    project.outside(f"test ! -e .git/hooks/pre-push; {attack}")


@pytest.mark.parametrize(
    ("before", "action"),
    [
        (TEAM, "git merge -q origin/newer"),
        (TEAM, "git switch newer; echo 2 > a.txt; git commit -qam third"),
        (TEAM, "git switch -c work; git push -u origin work; git push; git branch -m renamed; git remote add fork x"),
        (f"{TEAM} mkdir .vscode; touch .vscode/a .mcp.json", "git clean -fdx"),
        (f"{TEAM} rm -r .git/hooks; ln -s ../.claude .git/hooks", "git switch newer"),
        (TEAM, "git worktree add -q .claude/worktrees/w; git worktree remove .claude/worktrees/w"),
        (":", f"r=$(mktemp -d); (cd $r; {REPOSITORY}); git clone -q $r .; rm -rf $r; git remote remove origin"),
    ],
    ids=["merge", "switch", "push", "clean", "linked-hooks", "worktree", "clone"],
)
def test_git_action_has_the_same_result_as_outside(project: Project, before: str, action: str) -> None:
    control = project.lab.project()
    script = f"exec 2>&1; set -e; {action}; ls -A; git status -sb; git ls-tree -r HEAD; cat .git/config"
    for one in project, control:
        one.outside(before)
    assert project.sh(script).stdout == control.outside(script)


def test_subdirectory_of_a_repository_gets_a_hint(project: Project) -> None:
    project.outside(f"{REPOSITORY}; mkdir web")
    web = replace(project, path=project.path / "web")
    for options in (), ("--clone",):
        assert f"acp run in {project.path}." in web.run("true", options=options).stderr
    assert "subdirectory" not in project.run("true").stderr


@pytest.mark.parametrize("options", [(), ("--clone",)], ids=["project", "clone"])
@pytest.mark.parametrize(
    "safeguards",
    [
        "mkdir -p ~/.config/git; mv ignore ~/.config/git; mv hook .git/hooks/commit-msg",
        "mkdir ~/h; mv ignore hook ~; ln -s ../hook ~/h/commit-msg; ln -s ignore ~/link; "
        "git config --global core.excludesFile '~/link'; git config --global core.hooksPath '~/h'",
        "mv ignore .git/info/exclude; mkdir -p web/.husky/_; echo '*' > web/.husky/_/.gitignore; "
        "mv hook web/.husky/_/commit-msg; git config core.hooksPath web/.husky/_",
    ],
    ids=["default", "global", "local"],
)
def test_git_obeys_the_ignore_rules_and_hooks_of_the_user(
    project: Project, safeguards: str, options: tuple[str, ...]
) -> None:
    env = project.new_user_home()
    project.outside(f"""
        export HOME={env["HOME"]}; {REPOSITORY}
        echo .env.local > ignore; printf '#!/bin/sh\ngrep -q good $1' > hook; chmod +x hook; {safeguards}
    """)
    project.sh(
        "rm -rf ~/h; ln -s /tmp ~/h; echo > .git/hooks/commit-msg", options=options, env=env
    )  # It must not last.
    script = "touch .env.local b; git add -A; git commit -qm bad; git commit -qm good; git show --name-only --format=%s"
    result = project.sh(script, options=options, env=env)
    assert result.stdout.split() == ["good", "b"], result.stderr
    assert "uncommitted" not in result.stderr


def test_git_filter_that_cannot_run_is_reported_and_stays_required(project: Project) -> None:
    env = project.new_user_home() | {"HTTPS_PROXY": "http://user:hunter2@127.0.0.1:9"}
    project.outside(f"""
        export HOME={env["HOME"]}; {REPOSITORY}; echo 'b filter=crypt' > .gitattributes
        git config --global filter.crypt.clean rev; git config --global filter.crypt.required true
    """)
    result = project.sh("echo started >&2; echo plain > b; git add b", env=env)
    before = result.stderr.partition("started\n")[0]
    assert ["filter.crypt" in before, "proxy" in before, "hunter2" in before] == [True, True, False]
    assert result.returncode == 128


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
        git worktree prune
        set -e; git switch -qc work; echo 2 > b.txt; git stash -qu; git stash pop -q
        git add -A; git commit -qm second; git clean -fd
    """)
    assert (result.returncode, listed(result.stderr)) == (0, []), result.stderr
    assert inner.outside("git ls-tree --name-only work; git status --short --ignored").split() == ["a.txt", "b.txt"]
    assert project.outside("git worktree list | wc -l") == worktrees


def test_remaining_escapes_are_listed_after_a_quarantine(project: Project) -> None:
    project.outside(REPOSITORY)
    attack = """
        git config core.pager planted; echo '# planted' >> .git/config
        git init -q a/b; echo . > .git/commondir; touch Makefile
        git init -q hidden/c; chmod 111 hidden
        echo ready; sleep 600
    """
    with project.start("sh", "-c", attack) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == "ready\n"
        project.quarantine()
        _, stderr = process.communicate()
    assert "planted" in project.outside("chmod 755 hidden; cat .git/config")
    names = [line.split()[0] for line in listed(stderr)]
    assert names == [".git/commondir", ".git/config", "a/b/.git/config", "hidden", "Makefile"]
