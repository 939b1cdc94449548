"""The running cluster on which an operation is timed, and the table of operations."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Callable, Iterable
from contextlib import ExitStack, suppress
from dataclasses import dataclass, field
from functools import cached_property
from itertools import count
from pathlib import Path
from random import Random
from typing import Any, NamedTuple

from tests.benchmarks.interfaces.history import VOTERS, built_cluster, library_session
from tests.support.real_cluster import Cluster, running_cluster, until
from tests.support.ui.served_console import Visitor, served_console

from agent_consensus import PermitClient
from replication import Client, ProposalInfo, connect
from replication._util.limits import DAY_MS
from replication._util.times import host_time_ms
from replication.admin.local.local_cluster import ACP
from replication.api.client import ClientConfig
from replication.api.client.session import ClusterSession
from replication.consensus import ConsensusProtocol
from replication.errors import PermitPendingError
from replication.protocol.schema.tool_calls.grants import Grant

PATIENCE_SECONDS = 120


class NotRunError(Exception):
    """This machine lacks something that an operation needs."""


class Operation(NamedTuple):
    """Something that users call.

    Attributes:
        covers: The command, method or route, as the product lists it.
        prepare: A function that does what is not timed, and returns what is. That may return its own `Seconds`.
        is_whole: Whether it returns or checks everything, or a fixed share of it.
    """

    covers: str
    name: str
    prepare: Callable[[Site], Callable[[], object]]
    is_whole: bool = False


class Seconds(float):
    """A time that an operation has measured itself."""


class Interface(NamedTuple):
    """The operations of one interface, with the names that the product `offers`, and why some are `skipped`."""

    offers: Iterable[str]
    operations: list[Operation]
    skipped: dict[str, str]

    def mismatches(self) -> set[str]:
        """Return the names that are neither timed nor skipped, or that the product no longer has."""
        return set(self.offers) ^ {*(item.covers for item in self.operations), *self.skipped}


@dataclass
class Site:
    """One size of history. Each part starts on first use, and ends with `stack`. The properties make new inputs."""

    size: int
    seed: int
    store: Path
    scratch: Path
    stack: ExitStack
    started: dict[str, Any] = field(default_factory=dict)

    def __post_init__(self) -> None:
        self.random = Random(self.seed)
        self._numbers = count()
        self.scratch.mkdir()

    def once(self, start: Callable[[Site], Any]) -> Any:
        if start.__name__ not in self.started:
            self.started[start.__name__] = start(self)
        return self.started[start.__name__]

    @cached_property
    def cluster(self) -> Cluster:
        built = built_cluster(self.store, self.size, self.seed)
        subprocess.run(["cp", "-a", built, self.scratch / "c"], check=True)
        cluster = self.stack.enter_context(running_cluster(self.scratch / "c"))
        cluster.start_gate()
        return cluster

    @cached_property
    def client(self) -> Client:
        return self.stack.enter_context(Client.from_directory(self.cluster.directory, timeout_seconds=PATIENCE_SECONDS))

    @cached_property
    def session(self) -> ClusterSession:
        """A session that has called the cluster, but has cached nothing. `new_session` replaces it."""
        session = self.stack.enter_context(connect(self.cluster.directory))
        session.client.epoch()
        return session

    def new_session(self) -> ClusterSession:
        if old := vars(self).pop("session", None):
            old.close()
        return self.session

    @cached_property
    def library(self) -> ConsensusProtocol:
        return library_session(self.size, self.seed)

    @cached_property
    def permits(self) -> PermitClient:
        return self.cluster.permits()

    @cached_property
    def visitor(self) -> Visitor:
        config = ClientConfig.from_directory(self.cluster.directory)
        visitor = self.stack.enter_context(served_console(config, VOTERS[0])).visitor()
        until(lambda: 'class="count"' in visitor.request("/grants").text, "the console has read the open proposals")
        return visitor

    def command(self, *words: object) -> tuple[list[str], dict[str, Any]]:
        """Return the arguments and the options with which `subprocess` starts `acp`."""
        variables = {"ACP_DIR": str(self.cluster.directory), "PYTHONDONTWRITEBYTECODE": ""}
        return [*ACP, *map(str, words)], {"env": os.environ | variables, "cwd": self.scratch, "text": True}

    def acp(self, *words: object, codes: tuple[int, ...] = (0,)) -> str:
        arguments, options = self.command(*words)
        done = subprocess.run(
            arguments, stdin=subprocess.DEVNULL, capture_output=True, timeout=PATIENCE_SECONDS, check=False, **options
        )
        assert done.returncode in codes, f"exit code {done.returncode}: {done.stderr or done.stdout}"
        return done.stdout

    @property
    def name(self) -> str:
        return f"new-{next(self._numbers)}-{self.random.randrange(16**6):06x}"

    @property
    def file(self) -> Path:
        return self.scratch / self.name

    @property
    def past(self) -> ProposalInfo:
        """A decided proposal from anywhere in the history."""
        proposal = self.client.get_proposal(f"prop-{self.random.randint(1, self.size):04}")
        return proposal if proposal.decided and proposal.grant is None else self.past

    @property
    def open(self) -> str:
        """A proposal of the first voter that the policy leaves to humans."""
        return self.client.propose("escalate", self.name, {"score": 0.1}, node=VOTERS[0]).id

    @property
    def approved(self) -> str:
        return self.client.propose("escalate", self.name, {"score": 0.9}, wait_for_decision=True).id

    @property
    def call(self) -> str:
        """A tool call that waits for approval."""
        amount = next(self._numbers)
        newest = self.client.summary().total_proposals
        with suppress(PermitPendingError):
            self.permits.permit("clerk", "transfer_funds", {"amount": amount}, idempotency_key=str(amount), wait=False)
        until(lambda: self.client.summary().total_proposals > newest)
        return f"prop-{newest + 1:04}"

    @property
    def grant(self) -> Grant:
        return Grant(
            agent=self.name, tool="pay", argument="to", value='"a@example.com"', ends_ms=host_time_ms() + DAY_MS
        )

    @property
    def granted(self) -> str:
        proposal = self.client.propose_grant(self.grant)
        self.cluster.approve(proposal)
        return proposal.id

    @cached_property
    def export(self) -> Path:
        self.acp("audit", "export", "-o", file := self.file)
        return file

    @cached_property
    def certificate(self) -> Path:
        (file := self.file).write_text(self.client.certificate(self.past.id).text)
        return file

    @cached_property
    def policy(self) -> Path:
        return built_cluster(self.store, self.size, self.seed).with_name("policy.toml")

    @cached_property
    def node(self) -> Path:
        return self.cluster.node_dir(VOTERS[0])

    def fill_in(self, template: str) -> str:
        """Replace each `{property}` in a text."""
        return template.format_map(_Properties(self))


class _Properties(dict):
    def __init__(self, site: Site) -> None:
        self._site = site

    def __missing__(self, name: str) -> object:
        return getattr(self._site, name)
