"""A real cluster that is founded through a real issuer, with `acp` commands only."""

from __future__ import annotations

import json
import os
import socket
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, TypeVar

from tests.support import acp_processes
from tests.support.acp_processes import AcpProcess

from replication._util.addresses import split_address
from replication.admin.enrollment.addresses import pick_free_ports

T = TypeVar("T")

SECONDS = 90.0
"""The limit of every wait. Only a failing test reaches it."""

ALLOW_ALL = '[tools."*"]\nskip = ["origin"]\n'


def wait_for(condition: Callable[[], T | None], description: str) -> T:
    """Wait until `condition` returns a true value, and return that value."""
    deadline = time.monotonic() + SECONDS
    while not (value := condition()):
        assert time.monotonic() < deadline, f"timed out waiting for {description}"
        time.sleep(0.05)
    return value


def free_address() -> str:
    return f"127.0.0.1:{pick_free_ports(1)[0]}"


def is_listening(address: str) -> bool:
    with suppress(OSError), socket.create_connection(split_address(address), timeout=1):
        return True
    return False


@dataclass(frozen=True)
class Result:
    code: int
    stdout: str
    stderr: str


class IssuedCluster:
    """An issuer and its hosts. Each host has the directory `root / name`, and each process the log `root / name.log`.

    Attributes:
        ca_dir: The root CA's directory.
        issuer_dir: The issuer's directory.
        address: The issuer's address.
        addresses: The address of each node, by name.
        tokens: The latest token for each name.
        policy: The options with which nodes join. By default, they allow every tool call and vote manually.
    """

    def __init__(self, root: Path) -> None:
        root.mkdir(parents=True, exist_ok=True)
        self.root = root
        self.ca_dir = root / "root-ca"
        self.issuer_dir = root / "issuer"
        self.address = free_address()
        self.addresses: dict[str, str] = {}
        self.tokens: dict[str, str] = {}
        (root / "policy.toml").write_text(ALLOW_ALL)
        self.policy: Sequence[object] = ("--policy", str(root / "policy.toml"))
        self._processes: dict[str, AcpProcess] = {}
        self._environment = os.environ | {"ACP_ISSUER_DIR": str(self.issuer_dir)}

    def run(self, *arguments: object, check: bool = True) -> Result:
        """Run an `acp` command to its end. ACP_ISSUER_DIR is set."""
        result = Result(*acp_processes.run([*map(str, arguments)], self._environment, "", SECONDS))
        assert not check or result.code == 0, result.stderr
        return result

    def json(self, *arguments: object) -> Any:
        return json.loads(self.run(*arguments, "--json").stdout)

    def start(self, name: str, *arguments: object) -> AcpProcess:
        """Start an `acp` command in the background, under a name for `stop` and `log`."""
        self.stop(name)
        with (self.root / f"{name}.log").open("ab") as log, Path(os.devnull).open("rb") as stdin:
            streams = [stdin.fileno(), log.fileno(), log.fileno()]
            self._processes[name] = AcpProcess([*map(str, arguments)], streams, self._environment)
        return self._processes[name]

    def stop(self, name: str) -> None:
        """Stop a process with SIGTERM, if it is running. The issuer's name is "issuer"."""
        if (process := self._processes.pop(name, None)) is not None:
            process.terminate()
            try:
                process.wait(SECONDS)
            finally:
                process.kill()

    def log(self, name: str) -> str:
        return (self.root / f"{name}.log").read_text()

    def close(self) -> None:
        for process in self._processes.values():
            process.kill()
        for process in self._processes.values():
            process.wait(SECONDS)

    def create(self, *options: object) -> None:
        """Run `acp admin issuer create`, and keep the founders' tokens."""
        command = ("admin", "issuer", "create", "--ca-dir", self.ca_dir, "--address", self.address)
        self.tokens |= self.json(*command, *options)["tokens"]

    def start_issuer(self, *options: object) -> None:
        self._wait_until_listening("issuer", self.start("issuer", "service", "issue", *options), self.address)

    def start_node(self, name: str) -> None:
        process = self.start(name, "node", "run", "--node-dir", self.root / name)
        self._wait_until_listening(name, process, self.addresses[name])

    def _wait_until_listening(self, name: str, process: AcpProcess, address: str) -> None:
        wait_for(lambda: is_listening(address) or process.poll() is not None, f"{name} to listen")
        assert process.poll() is None, self.log(name)

    def token(self, role: str, name: str, *options: object) -> str:
        self.tokens[name] = self.run("admin", "issuer", "token", role, name, *options).stdout.strip()
        return self.tokens[name]

    def node_options(self, name: str) -> list[object]:
        """Return the options of `acp join` for a node, which keeps its address when it is replaced."""
        self.addresses[name] = self.addresses.get(name) or free_address()
        return ["--address", self.addresses[name], *self.policy]

    def join(self, role: str, name: str, *token_options: object) -> Any:
        """Create a token and join with it in `root / name`, and return the JSON output of `acp join`."""
        token = self.token(role, name, *token_options)
        return self.json("join", token, "--dir", self.root / name, *(self.node_options(name) if role == "node" else ()))

    def client(self, role: str, name: str, agents: Sequence[str] = ()) -> Path:
        """Join as a client, and return its directory."""
        self.join(role, name, *(f"--agent={agent}" for agent in agents))
        return self.root / name

    def found(self, voters: Sequence[str], executors: Sequence[str] = ()) -> None:
        """Join with the tokens of all founders at once."""
        joins = {
            name: self.start(f"join-{name}", "join", self.tokens[name], "--dir", self.root / name, *options)
            for name in (*voters, *executors)
            for options in [self.node_options(name) if name in voters else []]
        }
        for name, process in joins.items():
            assert process.wait(SECONDS) == 0, self.log(f"join-{name}")

    def approve(self, proposal_id: str, *voters: str) -> None:
        for voter in voters:
            self.run("vote", proposal_id, "approve", "--node-dir", self.root / voter, "--timeout", SECONDS / 2)

    def wait_until_ready(self, *voters: str) -> None:
        for voter in voters:
            command = ("node", "health", "--service=ready", "--node-dir", self.root / voter)
            wait_for(lambda command=command: self.run(*command, check=False).code == 0, f"{voter} to be ready")  # type: ignore[misc]


@contextmanager
def issuer_of(cluster_dir: Path) -> Iterator[IssuedCluster]:
    """Run an issuer for a cluster from `acp init`. A later call for the same cluster runs the same issuer."""
    issuer = IssuedCluster(cluster_dir.with_name(f"{cluster_dir.name}-issuer"))
    issuer.ca_dir = cluster_dir
    try:
        if issuer.issuer_dir.exists():
            issuer.address = issuer.json("admin", "issuer", "list")["address"]
        else:
            issuer.create()
        issuer.start_issuer()
        yield issuer
    finally:
        issuer.close()


@contextmanager
def issued_cluster(
    root: Path, voters: int = 4, *, executors: Sequence[str] = (), options: Sequence[object] = (), starts: bool = True
) -> Iterator[IssuedCluster]:
    """Found a cluster of node-1 to node-N. With `starts`, the nodes are running and ready.

    `options` are passed to `acp admin issuer create`, such as `("--lifetime", "20s")`.
    """
    cluster = IssuedCluster(root)
    names = [f"node-{number}" for number in range(1, voters + 1)]
    try:
        cluster.create(*(f"--voter={name}" for name in names), *(f"--executor={name}" for name in executors), *options)
        cluster.start_issuer()
        cluster.found(names, executors)
        if starts:
            for name in names:
                cluster.start_node(name)
            cluster.wait_until_ready(*names)
        yield cluster
    finally:
        cluster.close()
