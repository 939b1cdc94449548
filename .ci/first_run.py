"""Run the README's two commands as a new user would, under the conditions in which machines commonly differ.

With the name of another suite as its argument, the program runs that suite in place of the two commands.
The commands run in a copy of this directory, without root, on the system's Python, and with only the README's
prerequisites on `PATH`. Under root, the program creates a user with a private group, and deletes that user afterwards.
It uses only the standard library, because it runs before anything is installed.
"""

from __future__ import annotations

import os
import pwd
import re
import resource
import shutil
import signal
import socketserver
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Final

ROOT: Final = Path(__file__).resolve().parents[1]
SYSTEM_PATH: Final = "/usr/bin:/bin"

INHERITED: Final = re.compile(
    r"CI|AFTER_FIRST_RUN|PYTEST_FLAGS|PIP_\w+|SSL_CERT_\w+|\w+_CA_BUNDLE|\w+_PROXY", re.IGNORECASE
)
"""The variables that configure pytest, and those with which this machine reaches its package index."""

CLEAN_RESULT: Final = re.compile(r"^=+ \d+ passed(, \d+ deselected)? in .* =+$", re.M)
"""The last line of a test run without a failure, a warning or a NOT RUN."""


class User:
    """Runs shell commands in the user's copy of the project."""

    def __init__(self, scratch: Path, account: pwd.struct_passwd) -> None:
        self.project = scratch / "My Projects" / "Übung"
        self._switch: dict[str, Any] = {}
        self._variables = {name: value for name, value in os.environ.items() if INHERITED.fullmatch(name)} | {
            "HOME": str(scratch / "home"),
            "LANG": "C",
            "PATH": str(scratch / "bin"),
            "TMPDIR": str(scratch / ("t" * 100)),
            "TZ": "Pacific/Auckland",
            "ACP_DIR": str(scratch / "home"),
            "PYTHONPATH": str(scratch / "modules"),
        }
        for name in ("HOME", "PATH", "PYTHONPATH", "TMPDIR"):
            Path(self._variables[name]).mkdir()
        (scratch / "modules/grpc.py").write_text('raise ImportError("PYTHONPATH replaced a locked package")')
        link_prerequisites(scratch / "bin")
        copy_project(self.project)
        if os.geteuid() == 0:
            self._switch = {"user": account.pw_uid, "group": account.pw_gid, "extra_groups": []}
            subprocess.run(["chown", "-hR", f"{account.pw_uid}:{account.pw_gid}", scratch], check=True)

    def run(self, script: str, **variables: str) -> str:
        """Run a script, show and return its output, and exit if it fails."""
        print(f"\n$ {script}", flush=True)
        started = time.monotonic()
        code, output = run_and_show(script, cwd=self.project, env=self._variables | variables, **self._switch)
        print(f"TIME: {time.monotonic() - started:.0f} s for `{script}`", flush=True)
        if code:
            sys.exit(f"FAILED: `{script}` exited with code {code}")
        return output


def run_and_show(script: str, **options: Any) -> tuple[int, str]:
    """Show a script's output until its shell exits, and return the exit code and the output."""
    # The output goes to a file, because a process that a failed test leaves behind would keep a pipe open.
    with tempfile.NamedTemporaryFile() as writer, Path(writer.name).open("rb") as reader:
        command = ["bash", "-ec", script]
        with subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=writer, stderr=writer, **options) as process:
            while True:
                code = process.poll()
                sys.stdout.buffer.write(reader.read())
                sys.stdout.buffer.flush()
                if code is not None:
                    return code, Path(writer.name).read_text("utf-8", errors="replace")
                time.sleep(0.1)


def system_python() -> str:
    """Return the system's Python, or this program's own if the system's is too old for the project."""
    python = shutil.which("python3", path=SYSTEM_PATH)
    if python and subprocess.call([python, "-I", "-c", "import sys; sys.exit(sys.version_info < (3, 11))"]) == 0:
        return python
    print(f"NOT RUN: the system has no Python 3.11 or newer, so the tests use {sys.executable}", flush=True)
    return os.path.realpath(sys.executable)


def link_prerequisites(directory: Path) -> None:
    """Fill a directory with the system's Python and the programs that the tests may use without asking."""
    source = (ROOT / "tests/support/environment.py").read_text(encoding="utf-8")
    [names] = re.findall(r'STANDARD_PROGRAMS: Final = """(.*?)"""', source, re.S)
    (directory / "python3").symlink_to(system_python())
    for name in names.split():
        (directory / name).symlink_to(shutil.which(name, path=SYSTEM_PATH) or sys.exit(f"{name} is not installed"))


def copy_project(target: Path) -> None:
    """Copy the tracked and new files as an unpacked ZIP file has them: without .git, links or executable bits."""
    command = ["git", "-c", "safe.directory=*", "ls-files", "-z", "--cached", "--others", "--exclude-standard"]
    for name in subprocess.check_output(command, cwd=ROOT, text=True).split("\0"):
        if (file := ROOT / name).is_symlink() or file.is_file():
            (target / name).parent.mkdir(parents=True, exist_ok=True)
            (target / name).write_bytes(bytes(file.readlink()) if file.is_symlink() else file.read_bytes())


@contextmanager
def unprivileged_account() -> Iterator[pwd.struct_passwd]:
    """Yield the current user, or a new user in place of root."""
    if os.geteuid():
        yield pwd.getpwuid(os.geteuid())
        return
    name = f"acp-test-{os.getpid()}"
    subprocess.run(["/usr/sbin/useradd", "--user-group", "--no-create-home", "--no-log-init", name], check=True)
    try:
        yield pwd.getpwnam(name)
    finally:
        subprocess.run(["/usr/sbin/userdel", "--force", name], check=True)


@contextmanager
def unused_proxy() -> Iterator[dict[str, str]]:
    """Yield the variables of a proxy on loopback that serves nothing, and exit if it receives a request."""
    requests: list[bytes] = []

    class Handler(socketserver.StreamRequestHandler):
        def handle(self) -> None:
            requests.append(self.rfile.readline(300))

    with socketserver.ThreadingTCPServer(("127.0.0.1", 0), Handler) as server:
        server.daemon_threads = True
        threading.Thread(target=server.serve_forever, daemon=True).start()
        names = ("http_proxy", "https_proxy", "grpc_proxy", "HTTP_PROXY", "HTTPS_PROXY", "ALL_PROXY")
        yield dict.fromkeys(names, f"http://127.0.0.1:{server.server_address[1]}") | {"no_proxy": "", "NO_PROXY": ""}
        server.shutdown()
    if requests:
        sys.exit(f"FAILED: the user's proxy received {len(requests)} requests, first {requests[0]!r}")


def main() -> None:
    """Follow the README, change the clone as users do, and run the tests."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("Terminated"))  # The user must still be deleted.
    os.umask(0o002)
    open_files = min(1024, resource.getrlimit(resource.RLIMIT_NOFILE)[1])
    resource.setrlimit(resource.RLIMIT_NOFILE, (open_files, open_files))
    with ExitStack() as stack:
        account = stack.enter_context(unprivileged_account())
        user = User(Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="acp-", dir="/tmp"))), account)
        [suite] = sys.argv[1:] or ["test"]
        if suite == "test":
            user.run("make run")
            user.project = user.project.rename(user.project.with_name("Übung 2"))
            user.run("make run")
            user.run("source .venv/bin/activate; echo >>requirements.lock; make .venv/.test")
            user.run("source .venv/bin/activate; sed -i '$d' requirements.lock; make .venv/.test")
        else:
            user.run("make .venv/.ready")
        with unused_proxy() as proxy:
            output = user.run(f"source .venv/bin/activate; make {suite}", **proxy)
        if not CLEAN_RESULT.search(output):
            sys.exit(f"FAILED: `make {suite}` must end without a warning or a NOT RUN. See the marker `external`.")


if __name__ == "__main__":
    main()
