"""A private machine, made of namespaces, on which commands run as an unprivileged user.

The machine has its own mounts and its own network. Its only link leads to a second, empty network, which stands in for
the internet. Paths and process IDs are the same as in the test's process. The real host is not changed.

Under root, commands run with an unused user ID and outside any user namespace, like the commands of a real user. Under
another user, they keep that user's ID.

To try a command by hand: `python -m tests.support.namespaces COMMAND...`
"""

from __future__ import annotations

import compileall
import ctypes
import json
import os
import signal
import socket
import stat
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Any

from tests.support.environment import find_program

from replication._util.host.linux import O_PATH

CHECKOUT = Path(__file__).resolve().parents[2]
SYSTEM_PATH = "/usr/local/bin:/usr/bin:/bin:/usr/sbin:/sbin"
WAIT_SECONDS = 120.0

IS_ROOT = os.geteuid() == 0
UID, GID = (54321, 54321) if IS_ROOT else (os.geteuid(), os.getegid())

# The ranges for documentation do not count as public, so these are ordinary addresses. No packet reaches the real ones.
OWN_ADDRESS = "44.0.0.2"
NAME_SERVER = "44.0.0.1"
PUBLIC_NETWORK = "44.1.0.0/16"
REMOTE_NETWORKS = (PUBLIC_NETWORK, "10.0.0.0/8", "100.64.0.0/10", "169.254.0.0/16", "192.168.0.0/16")
TRUST_STORE = Path("/etc/ssl/certs/ca-certificates.crt")

CLONE_NEWNS, CLONE_NEWNET = 0x20000, 0x40000000
MS_BIND, MS_REC, MS_PRIVATE = 0x1000, 0x4000, 0x40000


class UnavailableError(Exception):
    """This host lacks a program or a kernel feature. Tests report the message as NOT RUN."""


class Machine:
    """Runs commands and opens sockets on the private machine.

    Attributes:
        home: The user's home directory. Files that a test creates there belong to the user from the next command on.
        etc: The files that replace those in /etc. Write them in place.
        environment: The user's environment.
    """

    def __init__(self, directory: Path, holder: int, requests: socket.socket) -> None:
        self.home = directory / "home"
        self.etc = directory / "etc"
        self.environment = {
            "HOME": str(self.home),
            "USER": "tester",
            "LANG": "C.UTF-8",
            "PATH": f"{Path(sys.executable).parent}:{SYSTEM_PATH}",
        }
        if paths := _import_paths():
            self.environment["PYTHONPATH"] = os.pathsep.join(map(str, paths))
        self._holder = holder
        self._requests = requests

    def prefix(self, cwd: Path | None = None) -> list[str]:
        """Return the words that run a command on the machine. The command keeps the ID of the started process."""
        enter = ["nsenter", f"--target={self._holder}", "--mount", "--net"]
        if IS_ROOT:
            self.give_files_to_user()
            enter += [f"--setuid={UID}", f"--setgid={GID}"]
        else:
            enter += ["--user", "--preserve-credentials"]
        return [_program(enter[0]), *enter[1:], _program("env"), f"--chdir={cwd or self.home}"]

    def give_files_to_user(self) -> None:
        """Make the user the owner of the files that root has created in the home directory."""
        # A file with a second link may also be a file of the real host.
        selection = ["-xdev", "-uid", "0", "(", "-type", "d", "-o", "-links", "1", ")"]
        change = ["-exec", "chown", "--no-dereference", f"{UID}:{GID}", "{}", "+"]
        subprocess.run([_program("find"), self.home, *selection, *change], stderr=subprocess.DEVNULL, check=False)

    @contextmanager
    def start(
        self, *command: str | Path, cwd: Path | None = None, env: dict[str, str] | None = None, **options: Any
    ) -> Iterator[subprocess.Popen[str]]:
        """Start a command with pipes, and kill it on exit. `env` adds variables, and `options` go to `Popen`."""
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        options = {"text": True, "start_new_session": True, **pipes, **options}
        with subprocess.Popen([*self.prefix(cwd), *command], env=self.environment | (env or {}), **options) as process:
            try:
                yield process
            finally:
                process.kill()

    def run(self, *command: str | Path, input: str = "", **options: Any) -> subprocess.CompletedProcess[str]:
        """Run a command to its end, with the options of `start`."""
        with self.start(*command, **options) as process:
            output, errors = process.communicate(input, WAIT_SECONDS)
        return subprocess.CompletedProcess(command, process.returncode, output, errors)

    def output(self, *command: str | Path, **options: Any) -> str:
        """Run a command that must succeed, and return its standard output."""
        result = self.run(*command, **options)
        assert result.returncode == 0, f"{command} exited with {result.returncode}:\n{result.stdout}\n{result.stderr}"
        return result.stdout

    def socket(
        self, family: int = socket.AF_INET, kind: int = socket.SOCK_STREAM, *, is_remote: bool = False
    ) -> socket.socket:
        """Return a new socket in the machine's network, or in the remote network."""
        self._requests.send(json.dumps([family, kind, is_remote]).encode())
        _, (descriptor,), _, _ = socket.recv_fds(self._requests, 1, 1)
        os.set_inheritable(descriptor, False)
        return socket.socket(fileno=descriptor)


@contextmanager
def private_machine(*needed: Path) -> Iterator[Machine]:
    """Create a machine. On exit, end its processes and delete its files.

    The user can read Python, the checkout, bubblewrap, `CLIENTS_DIR` and the directories `needed`, even if they lie
    below a directory that only root can enter.

    Raises:
        UnavailableError: This host cannot create the machine, or cannot sandbox.
    """
    unshare = [_program("unshare"), "--net", *([] if IS_ROOT else ["--map-current-user", "--keep-caps"])]
    _require([*unshare, _program("ip"), "link", "add", "type", "veth"], "cannot create a private network")
    bubblewrap = Path(_program("bwrap"))
    readable = [Path(sys.prefix), Path(sys.base_prefix), bubblewrap.parents[1], *_import_paths(), *needed]
    # The checkout itself may be closed, for example if `mktemp` created it.
    readable += [CHECKOUT / name for name in ("deploy", "src", "tests")]
    # A mutant's packages lie in a closed directory. Python would skip it, and import the original packages.
    readable += [package for path in _import_paths() for package in path.glob("*")]
    if clients := os.environ.get("CLIENTS_DIR"):
        readable.append(Path(clients).absolute())
    # The user may be unable to write bytecode, and would then compile the product for every command.
    compileall.compile_dir(CHECKOUT / "src/replication", quiet=2)

    with ExitStack() as stack:
        # Not in /tmp, where a sandbox's private /tmp would hide the files whatever else it mounts.
        directory = Path(tempfile.mkdtemp(prefix="lab", dir="/var/tmp"))
        stack.callback(subprocess.run, ["sh", "-c", 'chmod -R u+rwX "$0"; rm -rf "$0"', str(directory)])
        _write_files(directory)
        ours, theirs = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with theirs:
            hold = [
                *unshare,
                sys.executable,
                "-m",
                "tests.support.namespaces",
                "--hold",
                *map(str, [directory, *readable]),
            ]
            holder = stack.enter_context(
                subprocess.Popen(hold, cwd=CHECKOUT, stdin=theirs.fileno(), start_new_session=True)
            )
        stack.enter_context(ours)
        assert ours.recv(1), "the machine did not start"
        machine = Machine(directory, holder.pid, ours)
        if str(bubblewrap.parent) not in SYSTEM_PATH.split(":"):
            machine.environment["PATH"] += f":{bubblewrap.parent}"
        trial = [str(bubblewrap), "--unshare-all", "--ro-bind", "/", "/", "--proc", "/proc", "true"]
        _require([*machine.prefix(), *trial], "bubblewrap does not work without privileges")
        yield machine


def _import_paths() -> list[Path]:
    return [Path(path).absolute() for path in os.environ.get("PYTHONPATH", "").split(os.pathsep) if path]


def _program(name: str) -> str:
    if path := find_program(name, *map(Path, SYSTEM_PATH.split(":"))):
        return path
    raise UnavailableError(f"{name} not found")


def _require(command: list[str], problem: str) -> None:
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    if result.returncode:
        raise UnavailableError(f"{problem} ({result.stderr.strip()})")


def _write_files(directory: Path) -> None:
    directory.chmod(0o755)
    (directory / "home").mkdir()
    (directory / "etc").mkdir()
    for name, text in {
        "passwd": f"root:x:0:0::/root:/bin/sh\ntester:x:{UID}:{GID}::{directory}/home:/bin/bash\n",
        "group": f"root:x:0:\ntester:x:{GID}:\n",
        "hosts": f"127.0.0.1 localhost {socket.gethostname()}\n",
        "nsswitch.conf": "passwd: files\ngroup: files\nhosts: files dns\n",
        "resolv.conf": f"nameserver {NAME_SERVER}\nsearch .\n",
        TRUST_STORE.name: "",
    }.items():
        (directory / "etc" / name).write_text(text)


# The rest runs in the holder, the process that owns the namespaces.


def _call(function: str, *arguments: object) -> None:
    if getattr(ctypes.CDLL(None, use_errno=True), function)(*arguments):
        raise OSError(ctypes.get_errno(), f"{function}{arguments}")


def _bind(source: Path, target: Path) -> None:
    _call("mount", bytes(source), bytes(target), None, MS_BIND | MS_REC, None)


def _reveal(directories: Iterable[Path]) -> None:
    """Cover each closed parent of the directories with an open directory that contains only them."""
    paths = {path for directory in directories if directory.is_dir() for path in (directory, directory.resolve())}
    descriptors = {path: os.open(path, O_PATH) for path in sorted(paths)}
    for path, descriptor in descriptors.items():
        for parent in reversed(path.parents):
            if parent.exists() and not parent.stat().st_mode & stat.S_IXOTH:
                _call("mount", b"tmpfs", bytes(parent), b"tmpfs", 0, b"mode=755")
        if not path.exists():
            path.mkdir(parents=True)
            _bind(Path(f"/proc/self/fd/{descriptor}"), path)


def _configure_network(address: str, *routes: str) -> None:
    commands = ["link set lo up", f"address add {address}/30 dev eth0", "link set eth0 up"]
    commands += [f"route add {route}" for route in routes]
    subprocess.run([_program("ip"), "-batch", "-"], input="\n".join(commands), text=True, check=True)


def _create_networks() -> tuple[int, int]:
    """Create the machine's network and the remote network, and return their descriptors."""
    _call("unshare", CLONE_NEWNET)
    local = os.open("/proc/self/ns/net", os.O_RDONLY)
    _call("unshare", CLONE_NEWNET)
    remote = os.open("/proc/self/ns/net", os.O_RDONLY)
    # With equal indexes, the kernel would take a second to bring the link up.
    link = f"link add eth0 index 100 type veth peer name eth0 index 101 netns /proc/self/fd/{local}"
    subprocess.run([_program("ip"), *link.split()], pass_fds=[local], check=True)
    _configure_network(NAME_SERVER, *(f"local {network} dev lo" for network in REMOTE_NETWORKS))
    Path("/proc/sys/net/ipv4/ip_unprivileged_port_start").write_text("0")  # Applies only to this network.
    _call("setns", local, CLONE_NEWNET)
    _configure_network(OWN_ADDRESS, f"default via {NAME_SERVER}")
    return local, remote


def _hold(directory: Path, *readable: Path) -> None:
    """Set up the machine, and create sockets on request until the test's process closes standard input."""
    _call("unshare", CLONE_NEWNS)
    _call("mount", None, b"/", None, MS_PRIVATE | MS_REC, None)
    local, remote = _create_networks()
    for file in (directory / "etc").iterdir():
        target = TRUST_STORE if file.name == TRUST_STORE.name else Path("/etc", file.name)
        if target.exists():
            _bind(file, target)
    if IS_ROOT:
        _reveal(readable)

    try:
        # A command can enter the network of the main thread at any moment, so only another thread may change networks.
        with ThreadPoolExecutor() as thread:
            thread.submit(_serve_sockets, local, remote).result()
    finally:
        _end_processes()


def _serve_sockets(local: int, remote: int) -> None:
    requests = socket.socket(fileno=0)
    requests.send(b".")
    while request := requests.recv(100):
        family, kind, is_remote = json.loads(request)
        _call("setns", remote if is_remote else local, CLONE_NEWNET)
        with socket.socket(family, kind) as created:
            socket.send_fds(requests, [b"."], [created.fileno()])


def _end_processes() -> None:
    """Kill what was started on this machine, so that a test that was killed leaves no cluster behind."""
    for process in Path("/proc").glob("[0-9]*"):
        with suppress(OSError):
            if int(process.name) != os.getpid() and (process / "ns/mnt").samefile("/proc/self/ns/mnt"):
                os.kill(int(process.name), signal.SIGKILL)


def _main(arguments: list[str]) -> int:
    if arguments[0] == "--hold":
        _hold(*map(Path, arguments[1:]))
        return 0
    with private_machine() as machine:
        project = machine.home / "project"
        project.mkdir()
        return subprocess.call([*machine.prefix(project), *arguments], env=machine.environment)


if __name__ == "__main__":
    sys.exit(_main(sys.argv[1:]))
