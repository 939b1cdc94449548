"""What a sandbox gets and what it is refused, planned on a real file system."""

from __future__ import annotations

import json
import os
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest

from replication.enforcer.errors import SandboxUnavailableError
from replication.enforcer.sandbox import bubblewrap
from replication.enforcer.sandbox.bubblewrap import explain_failure, find_bubblewrap, invocation
from replication.enforcer.sandbox.planning import safeguards
from replication.enforcer.sandbox.planning.layout import Layout, plan
from replication.enforcer.sandbox.planning.openings import (
    Openings,
    ever_writable,
    load_openings,
    record_writable,
    save_openings,
    state_directory,
)
from replication.enforcer.sandbox.planning.paths import ResolvedPath, is_inside
from replication.enforcer.sandbox.planning.refusals import Protected
from replication.enforcer.sandbox.planning.self_test import failures
from replication.enforcer.sandbox.presets import preset_for
from replication.errors import OperatorError, UsageError

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="the sandbox needs Linux")


@pytest.fixture(autouse=True)
def home(monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    with tempfile.TemporaryDirectory() as directory, monkeypatch.context() as patch:  # Short enough for a socket.
        home = Path(directory, "home").resolve()
        home.mkdir()
        monkeypatch.delenv("XDG_STATE_HOME")
        monkeypatch.setenv("HOME", str(home))
        monkeypatch.setenv("LD_LIBRARY_PATH", "")
        monkeypatch.setattr(sys, "path", [*filter(None, sys.path), str(home / "python/site")])
        on_path(monkeypatch)
        sh("new project/file data/file .ssh/key clusters/one/node/key policies/policy.toml python/site/package/a.py")
        patch.chdir(home / "project")
        yield home


@pytest.fixture
def fake_bubblewrap(home: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Pretend to be an unprivileged user with a bubblewrap of its own."""
    monkeypatch.setattr(os, "getuid", lambda: 54321)
    monkeypatch.setattr(os, "geteuid", lambda: 54321)
    sh("new tools/bwrap")
    on_path(monkeypatch, "project/bin", "tools")
    return home / "tools/bwrap"


def sh(script: str) -> None:
    """Run a script in the home directory. Its command `new` creates empty programs and their directories."""
    new = 'new() { for f; do install -D /dev/null "$f"; done; }\n'
    subprocess.run(["/bin/sh", "-ec", new + script], cwd=Path.home(), check=True)


def on_path(monkeypatch: pytest.MonkeyPatch, *entries: str) -> None:
    monkeypatch.setenv("PATH", ":".join([*(str(Path.home() / entry) for entry in entries), "/usr/bin", "/bin"]))


def planned(
    project: str = "project", read: str = "", write: str = "", git: str = "", env: str = "", secret: str = ""
) -> Layout:
    """Plan a sandbox. Each argument has paths in the home directory, separated by spaces."""

    def paths(names: str) -> tuple[Path, ...]:
        return tuple(Path.home() / name for name in names.split())

    openings = Openings(paths(read), paths(write), tuple(env.split()))
    protected = Protected(paths(f"clusters/one {secret}"), paths("policies/policy.toml"))
    found = safeguards.Safeguards(Path.home() / project, False, [Path.home() / project, *ever_writable()])
    found.add_git()
    preset = preset_for(["claude"], "unix:/sidecar", found)
    assert preset is not None
    return plan(found, openings, protected, ["tool"], private={}, repositories=paths(git), files=preset.files)


def visible(layout: Layout, names: str) -> list[str]:
    return [name for name in names.split() if is_inside(Path.home() / name, layout.readable + layout.writable)]


@pytest.mark.parametrize("path", ["a/file", "b/../data", "c/key", "missing/x", "project/../a", "root", "a/.."])
def test_route_ends_where_the_kernel_does(home: Path, path: str) -> None:
    sh("ln -s data a; ln -s ~/clusters/one b; ln -s /$HOME/b/node c; ln -s / root")
    assert ResolvedPath.to(home / path).target == (home / path).resolve()


@pytest.mark.parametrize("role", ["project", "read", "write", "git"])
def test_plan_refuses_secrets_in_every_role(role: str) -> None:
    sh("ln -s clusters alias; ln -s loop loop")
    other = str(state_directory(Path("/other"), "agent"))
    for path in ".", "..", "/", "clusters", "clusters/one/node", "alias", ".local", other, "/proc/1", "/run", "loop":
        with pytest.raises(UsageError):
            planned(**{role: path})
    assert visible(planned(**{role: "data"}), "data .ssh") == ["data"]


def test_plan_refuses_the_home_directory_even_without_a_cluster(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(home.parent / "state"))
    with pytest.raises(UsageError):
        plan(
            safeguards.Safeguards(home / "project", False, []),
            Openings(read=(home,)),
            Protected(),
            ["true"],
            private={},
        )


def test_plan_refuses_a_cluster_in_a_system_directory() -> None:
    assert not visible(planned(secret="/etc/acp"), "/etc/acp")
    with pytest.raises(UsageError):
        planned(secret="/usr/local/etc/acp")


@pytest.mark.parametrize(
    ("script", "directory"),
    [
        ("", "policies"),
        ("rm policies/policy.toml", "policies"),
        ("", "python"),
        ("", "python/site/package"),
        ("ln -sf ~/data/file policies/policy.toml", "data"),
        ("mv policies real; ln -s ~/real data/hop; ln -s data/hop policies", "data"),
        ("mv clusters real; ln -s ~/real data/hop; ln -s data/hop clusters", "data"),
        ("ln policies/policy.toml data/alias", "data"),
        ("mkdir data/venv; cp -rl python/site data/venv", "data"),
    ],
)
def test_plan_lets_loaded_files_be_read_but_not_changed(
    home: Path, monkeypatch: pytest.MonkeyPatch, script: str, directory: str
) -> None:
    monkeypatch.setitem(sys.modules, "imported", SimpleNamespace(__file__=str(home / "python/site/package/a.py")))
    sh(script)
    assert visible(planned(read=directory), directory)
    for role in "project", "write", "git":
        with pytest.raises(UsageError):
            planned(**{role: directory})


def test_plan_refuses_an_empty_entry_in_the_library_path(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("LD_LIBRARY_PATH", "/usr/lib:")
    with pytest.raises(UsageError):
        planned()


def test_plan_accepts_paths_that_start_in_the_project_and_leave_it(home: Path) -> None:
    assert planned(read="project/../data", secret="project/../clusters").openings.read == (home / "data",)


@pytest.mark.parametrize(
    "options", [{"read": "project"}, {"write": "project"}, {"read": "data/file"}, {"env": "HOME"}, {"env": "A=hunter2"}]
)
def test_plan_refuses_an_option_that_cannot_take_effect(options: dict[str, str]) -> None:
    with pytest.raises(UsageError) as caught:
        planned(**options)
    assert "hunter2" not in str(caught.value)


def test_plan_refuses_a_directory_while_a_socket_listens_there(home: Path) -> None:
    with socket.socket(socket.AF_UNIX) as listener:
        listener.bind(str(home / "data/a service"))
        with pytest.raises(UsageError):
            planned(read="data")
    planned(read="data")


def test_plan_refuses_a_link_that_a_run_could_have_planted(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    sh("ln -s ~/.ssh data/docs")
    assert visible(planned(read="data/docs"), ".ssh")
    record_writable([home / "data"])
    for role in "read", "write", "git":
        with pytest.raises(UsageError):
            planned(**{role: "data/docs"})
    monkeypatch.setenv("PWD", str(home / "data/docs"))
    with pytest.raises(UsageError):
        planned(project=".ssh")


@pytest.mark.parametrize(
    ("entry", "link", "needed", "private"),
    [
        (".cargo/bin", "", ".rustup/toolchains/a .rustup/update-hashes", ".cargo/credentials.toml .cargo/config.toml"),
        (".pyenv/shims", "", ".pyenv/versions/3/bin/python .pyenv/libexec/pyenv .pyenv/version", ".pyenv/.git/config"),
        (".nvm/v22/bin", "", ".nvm/v22/lib/node_modules/npm/a", ".nvm/v22/etc/npmrc .npmrc"),
        ("conda/bin", "", "conda/lib/a conda/ssl/cacert.pem", "conda/.condarc conda/conda-meta/state"),
        ("venv/bin", "cpython/bin/python", "venv/pyvenv.cfg venv/lib/a cpython/lib/a", "venv/pip.conf"),
        ("go/bin", "", "go/pkg/tool/a go/src/a", "go/.netrc"),
        ("gopath/bin", "", "", "gopath/src/private/a"),
        (".local/bin", ".local/share/pipx/a/bin/a", ".local/share/pipx/a/lib/a", ".local/share/keyrings/login"),
        (".local/bin", ".local/share/a/versions/1", ".local/share/uv/python/3", ".local/share/uv/credentials/a"),
        ("app/node_modules/.bin", "app/node_modules/a/bin/a", "app/node_modules/b/index.js", "app/.env"),
        ("bin", "data/script", "", "share/a lib/a data/file"),
    ],
)
def test_plan_includes_a_toolchain_without_its_credentials(
    monkeypatch: pytest.MonkeyPatch, entry: str, link: str, needed: str, private: str
) -> None:
    needed += f" {entry}/other {link}"
    sh(f"new {needed} {private}; ln -s ~/{link or '.ssh'} {entry}/link")
    on_path(monkeypatch, entry)
    layout = planned()
    assert visible(layout, f"{needed} {private} .ssh") == needed.split()
    assert not layout.notes


@pytest.mark.parametrize("directory", ["project", "data"])
@pytest.mark.parametrize(
    "script",
    [
        "ln -s ~/.ssh bin",
        "mkdir bin; ln -s ~/.ssh/key bin/tool",
        "mkdir bin; ln -s ~/.ssh lib",
        "mkdir bin; echo home = ~/.ssh > pyvenv.cfg",
        "mkdir -p bin pkg/tool ../data/src",
        "ln -s bin bin",
    ],
)
def test_plan_is_not_widened_by_a_toolchain_that_a_run_could_write(
    home: Path, monkeypatch: pytest.MonkeyPatch, directory: str, script: str
) -> None:
    record_writable([home / "data"])
    sh(f"cd {directory}; {script}")
    on_path(monkeypatch, f"{directory}/bin")
    assert not visible(planned(), ".ssh/key data/src")


@pytest.mark.parametrize("entry", [".", "clusters"])
def test_plan_leaves_out_a_refused_path_entry_and_says_so(monkeypatch: pytest.MonkeyPatch, entry: str) -> None:
    on_path(monkeypatch, entry)
    layout = planned()
    assert not visible(layout, entry)
    assert len(layout.notes) == 1


def test_plan_passes_only_the_named_variables(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in "NAMED", "TERM", "TERM_TOKEN", "LC_TOKEN", "SSH_AUTH_SOCK":
        monkeypatch.setenv(name, "marked")
    layout = planned(env="NAMED UNSET")
    assert {name for name, value in layout.environment.items() if value == "marked"} == {"NAMED", "TERM"}
    assert len(layout.notes) == 1


def test_plan_neither_runs_nor_waits_for_the_project(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    sh("cd project; git init -q; rm .git/config; mkfifo .git/config; new bin/git")
    (home / "project/bin/git").write_text("#!/bin/sh\n: > ~/ran")
    on_path(monkeypatch, "project/bin")
    monkeypatch.setattr(safeguards, "GIT_SECONDS", 0.3)
    assert "git settings" in planned().notes[0]
    assert not (home / "ran").exists()


def write_hook(directory: str, command: str) -> None:
    settings = {"hooks": {"PreToolUse": [{"hooks": [{"type": "command", "command": command}]}]}}
    sh(f"mkdir -p {directory}/.claude")
    (Path.home() / directory / ".claude/settings.json").write_text(json.dumps(settings))


@pytest.mark.parametrize(
    ("command", "file", "is_given"),
    [
        ("~/a/guard --strict", "a/guard", True),
        ('python3 "$HOME"/a/guard.py|cat', "a/guard.py", True),
        ('node "${HOME}/a/my guard.js"', "a/my guard.js", True),
        ("sh -c '~/a/guard now'", "a/guard", True),
        ("../a/guard", "a/guard", True),
        ("source ~/a/tokens.sh; true", "a/tokens.sh", False),
        ('. "$HOME/a/my tokens.sh"', "a/my tokens.sh", False),
        ("guard --key=$HOME/a/key.pem", "a/key.pem", False),
        ("~/clusters/one/node/key", "clusters/one/node/key", False),
    ],
)
def test_plan_gives_a_hook_its_scripts_and_reports_its_other_files(
    home: Path, command: str, file: str, is_given: bool
) -> None:
    sh(f"new '{file}'; chmod -f -x a/*.* || true")
    write_hook(".", command)
    layout = planned()
    assert is_inside(home / file, layout.readable) == is_given
    assert (file in str(layout.notes)) != is_given


def test_plan_reports_what_a_hook_lacks_only_until_it_is_opened(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GUARD_KEY", "secret")
    write_hook("project", "~/data/file $GUARD_KEY $CLAUDE_PROJECT_DIR/x > /dev/null")
    opened = planned(read="data", env="GUARD_KEY")
    assert len({*planned().notes} - {*opened.notes}) == 2
    assert Path("/run/home/data/file") in opened.home_links


@pytest.mark.parametrize(
    "script",
    [
        "git config core.excludesFile ~/.ssh/key",
        "git config core.hooksPath ~/.ssh",
        "git config filter.a.clean ~/.ssh/key",
        "ln -s ~/.ssh/key .git/hooks/pre-commit",
        "rm -r .git/hooks; ln -s ~/.ssh .git/hooks",
        "git config --global core.hooksPath hooks; ln -s ~/.ssh hooks",
        "git config -f ~/data/git core.excludesFile ~/.ssh/key; ln -s data/git ~/.gitconfig",
        "git config -f ~/private-home core.hooksPath ~/.ssh; git config include.path ~/private-home",
        "f=~/.local/state/acp/run/a/x; new $f; git config -f $f core.hooksPath ~/.ssh; "
        "git config -f ~/data/git include.path $f; ln -s data/git ~/.gitconfig",
        "echo @~/.ssh/notes.md > CLAUDE.md",
        "mkdir ~/.claude; ln -s ~/data/link ~/.claude/CLAUDE.md; ln -s ~/.ssh/key ~/data/link",
        "mkdir ~/.claude; ln -s ~/data/link ~/.claude/CLAUDE.md; ln -s ~/.ssh/notes.md ~/data/link",
        "mkdir -p .git/worktrees/a; git init -q ~/.ssh; echo ~/.ssh/.git > .git/worktrees/a/gitdir",
    ],
)
def test_plan_is_not_widened_by_a_safeguard_that_a_run_could_write(home: Path, script: str) -> None:
    record_writable([home / "data"])
    write_hook("project", "~/.ssh/key")
    sh(f"new .ssh/notes.md; cd project; git init -q; {script}")
    assert not visible(planned(), ".ssh/key .ssh/notes.md .ssh/.git")


@pytest.mark.parametrize(
    "script",
    [
        "ln -s ../.ssh CLAUDE.md",
        "ln -s .env CLAUDE.local.md",
        "mkdir -p .claude/rules; ln -s ~/.ssh .claude/rules/shared",
        "ln -s ../.ssh/key a.md; echo @a.md > CLAUDE.md",
        "echo @~/.ssh/notes.md > a.md; echo @a.md > CLAUDE.md",
        "ln -s ../.ssh/key a.md; mkdir -p ~/.claude/rules; ln -s ~/repository ~/.claude/rules/shared",
    ],
)
def test_plan_is_not_widened_by_the_instructions_of_a_hostile_repository(script: str) -> None:
    sh(f"new .ssh/notes.md repository/app/file repository/.env; cd repository; {script}")
    layout = planned("repository/app")
    assert not visible(layout, ".ssh/key .ssh/notes.md repository/.env")
    assert layout.notes


def test_plan_follows_the_links_and_imports_within_a_parent_directory() -> None:
    sh("new top/app/file top/docs/a.md; cd top; printf '@docs/a.md @a\\0b' > AGENTS.md; ln -s AGENTS.md CLAUDE.md")
    layout = planned("top/app")
    assert (visible(layout, "top/AGENTS.md top/docs/a.md"), layout.notes) == (["top/AGENTS.md", "top/docs/a.md"], ())


def test_plan_ignores_a_link_that_replaces_instructions_after_their_check(home: Path) -> None:
    sh("new top/app/file top/CLAUDE.md")
    found = safeguards.Safeguards(home / "top/app", False, [])
    preset_for(["claude"], "unix:/sidecar", found)
    sh("ln -sf ~/.ssh/key top/CLAUDE.md")
    assert not visible(plan(found, Openings(), Protected(), ["tool"], private={}), ".ssh/key")


def test_plan_refuses_a_clone_that_would_supply_the_init(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("replication.enforcer.sandbox.planning.layout.PYTHON", home / "project/env/bin/python")
    with pytest.raises(UsageError):
        plan(safeguards.Safeguards(home / "project", True, []), Openings(), Protected(), ["true"], private={})


def test_plan_follows_a_link_to_shared_rules_but_none_in_the_kernel() -> None:
    sh("new data/a.md .claude/rules/b.md; ln -s ~/data .claude/rules; echo @/ @/proc/self/cwd/file > project/CLAUDE.md")
    layout = planned()
    assert visible(layout, "data/a.md data/file") == ["data/a.md"]
    assert (layout.notes, Path("/proc/self") in layout.links) == ((), False)


@pytest.mark.parametrize(
    ("script", "expected"),
    [
        ("git config --global commit.gpgSign true", "commit.gpgsign"),
        ("""echo '{"sandbox": {"enabled": true}}' > .claude/settings.json""", "sandbox in"),
        ("echo {} > data/file; mkdir project/.claude; ln -s ~/data/file project/.claude/settings.json", "data/file"),
    ],
)
def test_plan_names_a_safeguard_that_does_not_apply(script: str, expected: str) -> None:
    sh(f"mkdir .claude; {script}")
    (note,) = planned().notes
    assert expected in note


def test_plan_copies_no_credential_or_permission_from_the_settings(home: Path) -> None:
    sh("new .claude/hooks/.env .claude/hooks/guard .claude/.credentials.json")
    sh("git config --global http.extraHeader MARK")
    malformed = {"type": "command", "command": "MARK", "timeout": "5"}
    settings = {
        "env": {"TOKEN": "MARK"},
        "apiKeyHelper": "MARK",
        "enabledPlugins": {"MARK": True},
        "permissions": {"allow": ["MARK"], "additionalDirectories": ["MARK"], "deny": [None, "WebFetch"]},
        "hooks": {"Stop": [1, {"type": "command"}, {"hooks": [{"type": "http", "url": "MARK"}, malformed]}]},
    }
    (home / ".claude/settings.json").write_text(json.dumps(settings))
    layout = planned()
    assert ("WebFetch" in str(layout.files), "MARK" in str(layout)) == (True, False)
    assert [path.name for path in layout.readable if home in path.parents] == ["guard"]
    assert len(layout.notes) == 3


@pytest.mark.parametrize("text", ["{", "[]", '{"hooks": 1}'])
def test_plan_with_invalid_settings_says_so(text: str) -> None:
    sh(f"mkdir .claude; echo '{text}' > .claude/settings.json")
    assert "settings.json" in planned().notes[0]


def test_openings_are_saved_for_one_project_and_the_latest_access_wins(home: Path) -> None:
    project, odd = home / "project", home / os.fsdecode(b"\xff\x1b")
    save_openings(project, Openings((odd,), (home / "data",), ("A",)))
    merged = load_openings(project).merged(Openings(read=(Path("../data"),), env=("B", "A")))
    assert merged == Openings((odd, Path("../data")), (), ("A", "B"))
    assert str(merged).isprintable()
    assert load_openings(home / "data") == Openings()


@pytest.mark.parametrize("text", ["", "[]", '{"read": [1]}'])
def test_openings_that_are_damaged_are_an_error_until_reset(home: Path, text: str) -> None:
    (home / "openings.json").write_text(text)
    with pytest.raises(OperatorError):
        load_openings(home)
    save_openings(home, Openings())
    assert load_openings(home) == Openings()


def test_self_test_without_a_sandbox_names_keys_policy_and_network(home: Path) -> None:
    found = " ".join(failures(planned().self_test))
    for path in home / "clusters/one", home / "policies/policy.toml", home / "python/site", "/proc/self/ns/net":
        assert f"{path} " in found


def test_invocation_ignores_a_bubblewrap_in_the_project(fake_bubblewrap: Path) -> None:
    sh("new project/bin/bwrap")
    with invocation(planned()) as call:
        assert call.argv[0] == str(fake_bubblewrap)


@pytest.mark.usefixtures("fake_bubblewrap")
def test_invocation_refuses_a_directory_that_was_swapped_after_the_plan() -> None:
    layout = planned(read="data")
    sh("mv data old; ln -s .ssh data")
    with pytest.raises(SandboxUnavailableError), invocation(layout):
        pass


@pytest.mark.usefixtures("fake_bubblewrap")
def test_find_bubblewrap_refuses_root(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 0)
    with pytest.raises(SandboxUnavailableError):
        find_bubblewrap()


@pytest.mark.parametrize(
    ("output", "setting", "command"),
    [
        ("Unknown option --ro-bind-fd", "", "apt install bubblewrap"),
        ("denied", "0 > kernel/unprivileged_userns_clone", "sysctl -w kernel.unprivileged_userns_clone=1"),
        ("denied", "1 > kernel/apparmor_restrict_unprivileged_userns", "apparmor_parser -r"),
        ("denied", "", "--no-sandbox"),
    ],
)
def test_explain_failure_gives_the_command_for_other_hosts(
    home: Path, fake_bubblewrap: Path, monkeypatch: pytest.MonkeyPatch, output: str, setting: str, command: str
) -> None:
    fake_bubblewrap.write_text(f"#!/bin/sh\necho {output} >&2; exit 1")
    sh(f"mkdir kernel; echo {setting}")
    monkeypatch.setattr(bubblewrap, "_SETTINGS", home)
    assert command in str(explain_failure())
