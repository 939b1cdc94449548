"""The git directories of a project and the list of changed files, on repositories that the real git created."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest
from tests.support.environment import require_programs

from replication.enforcer.sandbox import changes
from replication.enforcer.sandbox.planning import git


@pytest.fixture(autouse=True)
def _git() -> None:
    require_programs("git")


NESTED = "git init -q a/b; git -C a/b commit -q --allow-empty -m x"
SUBMODULE = "git clone -q . ../lib; git -c protocol.file.allow=always submodule -q add ../lib lib"
WORKTREE = "git worktree add -q ../tree"


def sh(script: str) -> str:
    return subprocess.run(["bash", "-ec", script], check=True, stdout=subprocess.PIPE, text=True).stdout


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A repository with one commit as the working directory. Its parent is $HOME, and holds the state."""
    monkeypatch.delenv("XDG_STATE_HOME")
    monkeypatch.setenv("HOME", str(tmp_path))
    (tmp_path / ".gitconfig").write_text("[user]\nname = Ana\nemail = ana@example.com\n")
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    sh("git init -q -b main; echo all: > Makefile; git add .; git commit -qm first")
    return Path.cwd()


def listed(script: str) -> list[str]:
    """Return the lines below the heading of the list, after a run of `script`."""
    lines: list[str] = []
    with changes.watch([Path.cwd()], Path.home(), lines.append):
        sh(script)
    return [line.strip() for line in lines[1:]]


@pytest.mark.parametrize(
    ("script", "start", "expected"),
    [
        (":", ".", None),
        ("mkdir sub", "sub", None),
        (WORKTREE, "../tree", ".git"),
        (SUBMODULE, "lib", ".git/modules/lib"),
        ("git clone -q --bare . bare; git -C bare worktree add -q ~/tree", "../tree", "bare"),
        (f"{WORKTREE}; git init -q ~/other; echo ~/other/.git > .git/worktrees/tree/commondir", "../tree", ".git"),
        ("mkdir x; echo gitdir: ../.git > x/.git", "x", None),
        ("mkdir x; ln -s ../.git x/.git", "x", None),
        ("mkdir x; mkfifo x/.git", "x", None),
        ("mkdir x; ln -s .git x/.git", "x", None),
        (r"mkdir x; printf 'gitdir: \0\377' > x/.git", "x", None),
        (f"{WORKTREE}; mkdir x; cp ../tree/.git x", "x", None),
        (f"{WORKTREE}; mkdir x; ln -s ~/tree/.git x", "x", None),
        ("git worktree add -q x/sub; cd x; cp sub/.git .; mv sub old; ln -s . sub", "x", None),
        (f"{SUBMODULE}; mkdir x; cp lib/.git x", "x", None),
        ("cd .git; mkdir -p worktrees/x; cd worktrees; echo gitdir: x >.git; echo ../.git >x/gitdir",
         ".git/worktrees", None),
    ],
)  # fmt: skip
def test_git_directories_include_only_a_repository_that_names_the_project(
    project: Path, script: str, start: str, expected: str | None
) -> None:
    sh(script)
    assert git.git_directories(Path(start).resolve()) == ([project / expected] if expected else [])


@pytest.mark.parametrize(
    "text",
    [
        "[core]\n\thooksPath = a/b\n",
        "[CORE] HOOKSPATH=a b ; comment\r\n",
        '[core]\n# hooksPath = no\nbare\nhooksPath = " a#\\"b" # comment',
        "[core]\nhooksPath = a\\\nb\n[other]\nhooksPath = no\n",
        "[core]\nhooksPath = ~/a\n",
        '[includeIf "gitdir:[p]roject/"]\npath = ../included\n',
    ],
)
def test_settings_paths_find_the_same_hooks_as_git(project: Path, text: str) -> None:
    Path("included").write_text("[core]\nhooksPath = a\n")
    Path(".git/config").write_text(text)
    assert git.settings_paths(project)[-1] == project / sh("git config --path core.hooksPath").rstrip("\n")


@pytest.mark.parametrize(
    ("before", "attack", "config", "expected"),
    [
        (":", ":", ".git/config", [".git/config"]),
        (":", "cp -r .git g; rm g/HEAD; echo ../g > .git/commondir", "g/config", [".git/commondir", "g/config"]),
        (":", f"{NESTED}; git add a", "a/b/.git/config", ["a/b/.git/config"]),
        (":", f"{NESTED}; mv a node_modules; git add .", "node_modules/b/.git/config", ["node_modules/b/.git/config"]),
        (":", "cp -r .git/* .; rm .git/HEAD; git config -f config core.worktree $PWD", "config", ["config"]),
        (SUBMODULE, ":", ".git/modules/lib/config", [".git/modules/lib/config"]),
        ("git config include.path ../missing", ":", "missing", ["missing"]),
        (f"{SUBMODULE}; git -C lib config include.path $PWD/x", ":", "x", ["x"]),
        ("git config extensions.worktreeConfig true", ":", ".git/config.worktree", [".git/config.worktree"]),
    ],
)
def test_list_names_each_escape_through_git_without_running_it(
    before: str, attack: str, config: str, expected: list[str]
) -> None:
    sh(before)
    assert listed(f"{attack}; git config -f {config} core.fsmonitor 'touch ~/escaped; false'") == expected
    assert not (Path.home() / "escaped").exists()
    sh("git status")
    assert (Path.home() / "escaped").exists()


@pytest.mark.parametrize(
    ("before", "script", "expected"),
    [
        (":", "echo 1 > a.py; git switch -qc work; git add .; git commit -qm a; git gc -q; touch Makefile", []),
        (":", "cp -p Makefile old; echo bad: > Makefile; touch -r old Makefile", ["Makefile"]),
        ("truncate -s 10G Makefile", "touch -r Makefile old; echo >> Makefile; touch -r old Makefile", ["Makefile"]),
        ("touch .git/hooks/pre-push", "chmod +x .git/hooks/pre-push", [".git/hooks/pre-push"]),
        ("touch run; ln -s ../../run .git/hooks/pre-push", "echo id > run", ["run"]),
        ("mkdir -p a/x; touch a/x/settings.json", "mv a/x a/.claude", ["a/.claude/settings.json"]),
        ("mkdir a ~/b; ln -s a via; ln -s via .idea; touch ~/b/c", "ln -sfn ~/b via", [".idea", "via (link)"]),
        (":", "mkfifo .envrc; ln -s /dev/zero CLAUDE.md; ln -s .env .env", [".env", ".envrc", "CLAUDE.md"]),
        (":", "mkdir a ~/b; ln -s a inner; ln -s ~/b outer", ["inner (link)", "outer (link)"]),
        (":", "ln -sf ~/missing .git/logs/HEAD", [".git/logs/HEAD (link)"]),
        (":", "mkdir -p .claude/worktrees/w; touch .claude/worktrees/w/Makefile", []),
        ("touch a; ln -s a b", "echo 1 > a", []),
        ("mkdir node_modules", "touch node_modules/package.json; ln -s a node_modules/b", ["node_modules/"]),
        (":", "mkdir -p node_modules/{a,b}; touch node_modules/{a,b}/package.json", ["node_modules/"]),
        ("mkdir -p v/bin; touch v/pyvenv.cfg", "touch v/bin/{git,ls}", ["v/bin/"]),
        (":", r"touch $'\e[2J\n\xff.pth'", [r"\x1b[2J\n\udcff.pth"]),
    ],
)
def test_list_has_exactly_the_changes_that_could_run(before: str, script: str, expected: list[str]) -> None:
    sh(before)
    assert listed(script) == expected


def test_list_names_a_program_that_shadows_a_command(project: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PATH", f"{project}/tools:./bin", prepend=":")
    assert listed("mkdir bin tools other; touch {bin,tools,other}/ls") == ["bin/ls", "tools/ls"]


def test_list_with_decoys_starts_with_git_and_is_saved_completely() -> None:
    lines = listed(f"touch {{1..50}}.pth; {NESTED}")
    assert (lines[0], len(lines)) == ("a/b/.git/config", changes.MAX_LINES + 1)
    assert len(Path(lines[-1].split()[-1]).read_text().splitlines()) == 51


def test_list_names_a_directory_that_is_too_deep_to_search() -> None:
    (line,) = listed(f"mkdir -p {('x' * 250 + '/') * 18}")
    assert "not searched" in Path(line.split()[-1]).read_text()


@pytest.mark.parametrize(
    ("bound", "value", "flood"),
    [("MAX_PATHS", 50, "touch {1..60}"), ("MAX_PATHS", 50, "mkdir -p {1..8}/{1..8}"), ("MAX_SECONDS", 0, ":")],
)
def test_list_after_a_flood_says_that_it_is_incomplete_in_every_run(
    project: Path, monkeypatch: pytest.MonkeyPatch, bound: str, value: int, flood: str
) -> None:
    monkeypatch.setattr(changes, bound, value)
    sh(flood)
    assert listed(":") == [f"{project} (not searched: too many files)"]


def test_list_of_a_killed_launcher_appears_once_at_the_next_start() -> None:
    launcher = """
from pathlib import Path
from replication.enforcer.sandbox.changes import watch
with watch([Path.cwd()], Path.home(), print):
    Path("Makefile").write_text("bad:")
    print(flush=True)
    input()
"""
    with subprocess.Popen([sys.executable, "-c", launcher], stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        process.stdout.readline()
        assert listed(":") == []
        process.kill()
    assert listed(":") == ["Makefile"]
    assert listed(":") == []
