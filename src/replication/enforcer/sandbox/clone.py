"""The clone of `--clone`, which replaces the project in the sandbox, and the transfer of commits in both directions.

The program controls the clone, including the settings that make git run code. Git therefore opens the clone only in
a sandbox without a network, a home directory, openings or a sidecar. The user's git talks to that sandbox as it would
to an untrusted server.
"""

from __future__ import annotations

import os
import re
import shlex
import tarfile
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from pathlib import Path
from typing import Any, Final
from urllib.parse import quote

from replication._util.plural import pluralize
from replication._util.shell import shell_quote
from replication.enforcer.sandbox.bubblewrap import Invocation, explain_failure, invocation
from replication.enforcer.sandbox.planning import git
from replication.enforcer.sandbox.planning.layout import Layout, plan
from replication.enforcer.sandbox.planning.openings import Openings
from replication.enforcer.sandbox.planning.paths import PYTHON, trusted_search_path
from replication.enforcer.sandbox.planning.refusals import Protected
from replication.enforcer.sandbox.planning.safeguards import PRIVATE_NAME, Safeguards
from replication.errors import OperatorError, UsageError

USER_BRANCH: Final = "project/current"
"""The remote branch of the clone that has the user's current commit."""

STEP_SECONDS: Final = 60.0
"""The time for each git command on a clone that a program has used. A named pipe there can make git block."""

_SETTINGS: Final = (
    *("-c", "core.hooksPath=/dev/null", "-c", "core.fsmonitor=false", "--no-optional-locks"),
    *("-c", "maintenance.auto=false", "-c", "gc.auto=0", "-c", "receive.autogc=false"),
    *("-c", "protocol.file.allow=always", "-c", "receive.shallowUpdate=true", "-c", "push.negotiate=false"),
    # Git checks a pack as a whole, so a rejected fetch leaves no usable object behind.
    *("-c", "fetch.fsckObjects=true", "-c", "fetch.unpackLimit=1", "-c", "fetch.writeCommitGraph=false"),
)
"""The options of git on both sides. They turn off hooks and maintenance, so a transfer has no side effects."""

_ADVICE: Final = "Never run git there outside the sandbox. The agent's next run with --clone continues there."

_UNFETCHED: Final = """
changes=$(git "$@" -c lfs.storage=/tmp status --porcelain --untracked-files=normal) || exit
printf %.1s "$changes"
git "$@" rev-list -n 1 --all --not HEAD --remotes --tags
git "$@" worktree list | tail -n +2
"""
"""Prints something if the clone has uncommitted work, a stash, an unmerged branch or another worktree."""

_INIT: Final = """
import ctypes, os, signal, sys
PR_SET_DUMPABLE = 4
if ctypes.CDLL(None).prctl(PR_SET_DUMPABLE, 0, 0, 0, 0):
    sys.exit("cannot protect the init from tracing")
child = os.posix_spawnp(sys.argv[1], sys.argv[1:], os.environ, setsigdef=[signal.SIGPIPE])
sys.exit(os.waitpid(child, 0)[1] != 0)
"""
"""Process 1 of git's sandbox. A program could trace bubblewrap's own init, and make it outlive its parent."""


class Clone:
    """An agent's clone of the project. Call `update` before the program starts, and `deliver` after it has ended.

    Args:
        path: The clone's directory on the host, which need not exist.
        agent: The agent's name.
        safeguards: The project, and the user's safeguards.
        protected: The cluster's paths.
        say: A function that escapes one line, and prints it.

    Attributes:
        repository: The project's git directory.

    Raises:
        UsageError: The project is not the top directory of a repository that has a commit.
    """

    def __init__(
        self, path: Path, agent: str, safeguards: Safeguards, protected: Protected, say: Callable[[str], None]
    ) -> None:
        self.path = path
        self._safeguards = safeguards
        self._project = project = safeguards.project
        self._say = say
        # A remote branch cannot be checked out, so the user never has commits on it.
        self._branch = "acp-run/" + quote(agent, safe="").replace(".", "%2E").replace("~", "%7E")
        try:
            top = self._git("rev-parse", "--show-toplevel")
            self._git("rev-parse", "--verify", "HEAD")
        except OperatorError as error:
            raise UsageError(
                f"--clone needs a git repository with a commit, and {project} is not one ({error}). "
                "Run git init and git commit, or omit --clone."
            ) from error
        if Path(top) != project:
            raise UsageError(f"--clone gives the program the whole repository. Start acp run in {top}.")
        self.repository = (project / self._git("rev-parse", "--git-common-dir")).resolve()
        if self.repository not in (project / ".git", *git.git_directories(project)):
            raise UsageError(
                f"Git uses the repository {self.repository}, which does not name {project} as its working tree. "
                "An earlier run may have redirected git. Check .git and .git/commondir, or use an ordinary clone."
            )
        # These files are not copied, because the program would commit them, and the user's merge would then fail.
        if names := self._untracked():
            safeguards.notes.append(f"the clone lacks these files until you commit or ignore them: {', '.join(names)}")
        # Git finds the user's ignore file at its real path. The rest of the home directory is not mounted.
        variables = {"HOME": str(Path.home()), "GIT_LFS_SKIP_SMUDGE": "1"}
        self._layout = plan(safeguards, Openings(), protected, ["git"], private={project: path}, environment=variables)

    def update(self) -> None:
        """Create the clone, or give it the user's current commit as `USER_BRANCH`.

        Raises:
            OperatorError: The clone cannot be created.
        """
        try:
            if self.path.exists():
                self._send(self._layout, STEP_SECONDS)
                self._say(
                    f"acp run: the program continues in the clone {self.path}, which is as it was left. "
                    f"To get your new commits, it must run: git merge {USER_BRANCH}"
                )
            else:
                self._create()
                self._say(f"acp run: the program gets a clone of your current commit, which is kept in {self.path}.")
            if self._git("status", "--porcelain", "--untracked-files=normal"):
                self._say("acp run: your uncommitted work stays behind. Commit it if the program needs it.")
            if self._git("ls-files", ":(attr:filter=lfs)", ".gitmodules"):
                self._say("acp run: the contents of submodules and of Git LFS files are neither cloned nor fetched.")
        except (OperatorError, OSError) as error:
            if not self.path.exists():
                problem = OperatorError(f"The project cannot be cloned: {error}. Check it with git fsck.")
                raise explain_failure() or problem from error
            # The program still starts, so that the user can repair the clone.
            self._say(f"acp run: the clone {self.path} may lack your latest commits and hooks: {error}.")

    def deliver(self) -> bool:
        """Fetch the clone's current commit, say how to review it, and return whether the fetch succeeded."""
        # The clone has the project's path, so this mounts the clone read-only.
        layout = replace(self._layout, readable=(*self._layout.readable, self._project))
        try:
            self._fetch(layout)
        except OperatorError as error:
            self._say(f"acp run: cannot fetch the program's commits: {error}. They stay in {self.path}. {_ADVICE}")
            return False
        try:
            if _inside(layout, STEP_SECONDS, "sh", "-c", _UNFETCHED, "sh", *_SETTINGS):
                self._say(f"acp run: uncommitted work or other branches stay in the clone {self.path}. {_ADVICE}")
        except OperatorError as error:
            self._say(f"acp run: cannot tell whether uncommitted work stays in the clone {self.path}: {error}.")
        return True

    def _create(self) -> None:
        """Build the clone under another name, so that an interrupted start leaves no incomplete clone."""
        with tempfile.TemporaryDirectory(dir=self.path.parent) as draft:
            layout = replace(self._layout, private={self._project: Path(draft)})
            algorithm = self._git("rev-parse", "--show-object-format")
            branch = self._git("branch", "--show-current") or "work"
            _inside(layout, 0, "git", "init", "--quiet", "--template=", f"--object-format={algorithm}")
            self._send(layout, 0)
            _inside(layout, 0, "git", *_SETTINGS, "checkout", "--quiet", "--force", "-b", branch, USER_BRANCH)
            Path(draft).rename(self.path)

    def _send(self, layout: Layout, seconds: float) -> None:
        """Give a clone the user's current commit, and the safeguards of the project that git does not track."""
        with _sandboxed(layout, "git", *_SETTINGS, "receive-pack") as call:
            self._git(
                *("push", "--quiet", "--follow-tags", "--no-signed", "--recurse-submodules=no"),
                *(f"--receive-pack=exec {shlex.join(call.argv)}", ".", f"+HEAD:refs/remotes/{USER_BRANCH}"),
                seconds=seconds,
                pass_fds=call.descriptors,
            )
        hooks = self.repository / "hooks"
        own = [self.repository / "info/exclude", *([hooks] if hooks.is_symlink() else hooks.rglob("*"))]
        files = {self._project / name: name for name in self._untracked("--ignored")}
        files |= {path: f".git/{path.relative_to(self.repository)}" for path in own}
        with tempfile.TemporaryFile(dir=self.path.parent) as archive:
            with tarfile.open(fileobj=archive, mode="w") as writer:
                for path, name in files.items():
                    if (path.is_symlink() or path.is_file()) and not PRIVATE_NAME.search(path.name):
                        writer.add(path, name)
            archive.seek(0)
            _inside(layout, seconds, "sh", "-c", "rm -rf .git/hooks && tar --extract --keep-newer-files", stdin=archive)

    def _untracked(self, *options: str) -> list[str]:
        """Return the project's untracked hooks and instructions. With `--ignored`, return those that git ignores."""
        places = (Path(os.path.normpath(git.locate(name, self._project))) for name in self._safeguards.ignored)
        patterns = [f":(literal){place}" for place in places if self._project in place.parents]
        return self._git("ls-files", "-z", "--others", "--exclude-standard", *options, *patterns).split("\0")[:-1]

    def _fetch(self, layout: Layout) -> None:
        commit = _inside(layout, STEP_SECONDS, "git", "rev-parse", "HEAD^{commit}")
        if not re.fullmatch("[0-9a-f]{40,64}", commit):
            raise OperatorError("the clone's HEAD is not a commit")
        with _sandboxed(layout, "git", *_SETTINGS, "upload-pack") as call:
            self._git(
                *("fetch", "--quiet", "--no-tags", "--no-prune", "--no-recurse-submodules", "--no-write-fetch-head"),
                *(f"--upload-pack=exec {shlex.join(call.argv)}", ".", commit),
                seconds=STEP_SECONDS,
                pass_fds=call.descriptors,
            )
        # The fetch succeeds even if the clone claims to be shallow and withholds a parent. Counting then fails.
        count = int(self._git("rev-list", "--count", f"HEAD..{commit}^{{commit}}", "--"))
        reference = f"refs/remotes/{self._branch}"
        dropped = self._git("rev-list", "-n", "1", "--ignore-missing", reference, "--not", commit, "HEAD", "--")
        self._git("update-ref", "--create-reflog", "--no-deref", reference, f"{commit}^{{commit}}")
        if dropped:
            self._say(f"acp run: {self._branch} no longer contains its earlier commit {dropped}.")
        self._say(f"acp run: fetched the branch {self._branch}, with {pluralize(count, 'commit')} that you lack.")
        if count:
            self._say("acp run: review the branch first, because its code can run once you check it out or merge it:")
            self._say(f"  git diff --text HEAD...{shell_quote(self._branch)}")
            self._say(f"  git merge {shell_quote(self._branch)}")

    def _git(self, *arguments: str, **options: Any) -> str:
        """Run git in the user's project."""
        return git.run(self._project, self._safeguards.untrusted, *_SETTINGS, *arguments, **options)


def _inside(layout: Layout, seconds: float, *command: str, **options: Any) -> str:
    """Run a command in a sandbox with the clone, and return its output. Zero `seconds` means no time limit."""
    with _sandboxed(layout, *command) as call:
        return git.output_of(call.argv, seconds, pass_fds=call.descriptors, **options)


@contextmanager
def _sandboxed(layout: Layout, *command: str) -> Iterator[Invocation]:
    """Yield a command line that runs `command` in a sandbox, which ends with its parent process."""
    # A program in the clone must not replace git through an entry of PATH, such as the project's `.venv/bin`.
    path = os.pathsep.join(map(str, trusted_search_path([layout.project])))
    variables = [f"{name}={value}" for name, value in {**layout.environment, "PATH": path}.items()]
    with invocation(layout) as call:
        sandbox = (*call.argv, "--as-pid-1", "--new-session", "--die-with-parent", "--")
        init = (str(PYTHON), "-I", "-S", "-c", _INIT)
        yield replace(call, argv=("/usr/bin/env", "-i", *variables, *sandbox, *init, *command))
