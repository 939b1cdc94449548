"""The lab for `acp run`: a private machine with `acp dev`, stand-in hosts, and a new project for each test.

The user's home directory holds `policies` and `work`. `acp dev` runs in `work`, so every project there finds it.
"""

from __future__ import annotations

import itertools
import json
import shutil
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

from tests.support.dev_cluster import until
from tests.support.enforcer.stand_ins import Internet
from tests.support.namespaces import WAIT_SECONDS, Machine

from replication import Client, ClientConfig, ProposalInfo
from replication.api.client.config import resolve
from replication.api.local_socket import SOCKET_PATH

LISTED = "listed.example"
"""The host that the default policy file lists. A test starts its own stand-in for the name."""

DEFAULT_POLICY = f'hosts = ["{LISTED}:443", "{LISTED}:80"]\n'
NODES = ("node-1", "node-2", "node-3", "node-4")


class Lab:
    """A running `acp dev` on a private machine.

    Attributes:
        directory: The cluster directory.
        policies: The directory of policy files.
        console: The console's URL on the machine.
        client: A client that can vote for every voter. It uses the local sockets, which need no network.
    """

    def __init__(self, machine: Machine, policy: str | None, stack: ExitStack) -> None:
        self.machine = machine
        self.internet = Internet(machine, stack)
        self.work = machine.home / "work"
        self.policies = machine.home / "policies"
        self._numbers = itertools.count(1)
        self.work.mkdir()
        (machine.home / ".gitconfig").write_text("[user]\nname = Tester\nemail = tester@example.com\n")
        started = self._start_cluster(policy, stack)
        self.directory = Path(started["directory"])
        self.console: str = started["url"]
        self.client = stack.enter_context(Client(self._client_config(), timeout_seconds=WAIT_SECONDS))

    def _client_config(self) -> ClientConfig:
        certificate = self.directory / "clients/admin.crt"
        # A client refuses a key file that another user owns.
        key = shutil.copy(certificate.with_suffix(".key"), self.machine.home.parent)
        config = resolve(directory=self.directory, certificate=certificate, key=key)
        sockets = {node: self.directory / node / SOCKET_PATH for node in NODES}
        return replace(config, sockets=sockets, prefer_sockets=True)

    def _start_cluster(self, policy: str | None, stack: ExitStack) -> Any:
        command = ["acp", "dev", "--json", "--timeout", str(WAIT_SECONDS)]
        if policy is not None:
            self.policies.mkdir()
            (self.policies / "default.toml").write_text(policy)
            command += ["--policy", str(self.policies)]
        log = self.machine.home / "dev.log"
        with log.open("w") as file:
            process = stack.enter_context(self.machine.start(*command, cwd=self.work, stderr=file))
        stack.callback(process.wait, WAIT_SECONDS)
        stack.callback(process.terminate)
        assert process.stdout is not None
        line = process.stdout.readline()
        assert line, log.read_text()
        return json.loads(line)

    def project(self, agent: str = "") -> Project:
        """Create an empty project. By default, it has an agent of its own, so that a hold affects no other test."""
        number = next(self._numbers)
        path = self.work / f"project-{number}"
        path.mkdir()
        return Project(self, path, agent or f"agent-{number}")

    def acp(self, *arguments: str) -> str:
        """Run an `acp` command that must succeed, and return its standard output."""
        return self.machine.output("acp", *arguments, cwd=self.work)

    def decide(self, proposal_id: str, value: str = "approve") -> None:
        """Cast the same vote at one voter after another, until the proposal is decided."""
        for node in NODES:
            if not self.client.get_proposal(proposal_id).decided:
                self.client.vote(proposal_id, value, node=node)
        until(lambda: self.client.get_proposal(proposal_id).decided)


@dataclass
class Project:
    """A project directory and its agent. `options` go to `acp run`, and other keywords to `Machine.start`."""

    lab: Lab
    path: Path
    agent: str

    def command(self, *program: str, options: Sequence[str] = ()) -> list[str]:
        return ["acp", "run", "--agent", self.agent, *options, "--", *program]

    def start(
        self, *program: str, options: Sequence[str] = (), **keywords: Any
    ) -> AbstractContextManager[subprocess.Popen[str]]:
        """Start a program in the sandbox. The process is the launcher, and is killed on exit."""
        return self.lab.machine.start(*self.command(*program, options=options), cwd=self.path, **keywords)

    def run(self, *program: str, options: Sequence[str] = (), **keywords: Any) -> subprocess.CompletedProcess[str]:
        """Run a program in the sandbox."""
        return self.lab.machine.run(*self.command(*program, options=options), cwd=self.path, **keywords)

    def sh(self, script: str, **keywords: Any) -> subprocess.CompletedProcess[str]:
        """Run a shell script in the sandbox."""
        return self.run("sh", "-c", script, **keywords)

    def outside(self, script: str) -> str:
        """Run a shell script that must succeed as the user, without a sandbox, and return its standard output."""
        return self.lab.machine.output("sh", "-ec", script, cwd=self.path)

    def new_user_home(self) -> dict[str, str]:
        """Return the variables of a second real home directory, whose settings affect no other test."""
        home = f"{self.path}-home"
        self.outside(f"mkdir {home}; cp ~/.gitconfig {home}")
        return {"HOME": home, "XDG_STATE_HOME": f"{self.lab.machine.home}/.local/state"}

    def set_policy(self, text: str) -> None:
        """Give the agent a policy file of its own, and wait until the voters have loaded it."""
        draft = self.lab.machine.home / "draft.toml"
        draft.write_text(f'agents = ["{self.agent}"]\n{text}\n')
        draft.rename(self.lab.policies / f"{self.agent}.toml")
        self.lab.acp("policy", "reload")

    def enforcer_directory(self) -> Path:
        """Create a directory with only the files of an enforcer, which no sidecar follows."""
        directory = self.lab.machine.home / f"enforcer-of-{self.agent}"
        for name in ("genesis.json", "ca/ca.crt", "clients/enforcer.crt", "clients/enforcer.key"):
            (directory / name).parent.mkdir(0o700, exist_ok=True)
            shutil.copy(self.lab.directory / name, directory / name)
        return directory

    def pending(self) -> list[ProposalInfo]:
        """Return the open reviews of the agent and its sub-agents."""
        proposals = self.lab.client.list_proposals("open")
        return [one for one in proposals if one.tool and one.target.partition("/")[0] == self.agent]

    def quarantine(self) -> None:
        """Propose a quarantine of the agent, and approve it."""
        self.lab.decide(self.lab.client.propose("quarantine", self.agent).id)


@contextmanager
def running_lab(machine: Machine, policy: str | None = DEFAULT_POLICY) -> Iterator[Lab]:
    """Run `acp dev` with a default policy file, or with only the shipped files if `policy` is None."""
    with ExitStack() as stack:
        yield Lab(machine, policy, stack)
