"""The reads and writes with which `answers` tests the product's interfaces against a lying node.

Each *probe* opens a new client, because a client that has caught a node in a lie asks that node last.
"""

from __future__ import annotations

import io
import json
import logging
from collections.abc import Callable, Iterator
from contextlib import closing, redirect_stderr, redirect_stdout, suppress
from dataclasses import dataclass
from functools import partial
from itertools import islice
from pathlib import Path
from typing import Any, Final, NamedTuple

import msgspec

from acp_harness.faults.call_inputs import REJECTED_PREFIX, UNDECIDED_PREFIX
from acp_harness.lies import FALSE_LEAD, INVENTED_ID
from replication._util.times import host_time_ms
from replication.api.client import Client, ClientConfig, new_request_id
from replication.api.client.session import ClusterSession
from replication.api.messages import agents, audit, cluster, voting
from replication.api.messages.tool_calls import permits, verdicts
from replication.cli.common.main import ExitCode, main
from replication.errors import (
    DeadlineExceededError,
    ReplicationError,
    ResponseError,
    UnavailableError,
    VerificationError,
)
from replication.protocol.verify.status_list import HEAD_FILE
from replication.verify import verify_export

WATCHED_ENTRIES: Final = 60
EXPIRY_MS: Final = 20_000
"""The lifetime of a proposal whose decision a probe awaits. A supplied policy may never vote on it."""

_REFUSALS: Final = (DeadlineExceededError, UnavailableError, ResponseError, VerificationError)
"""The errors that claim nothing about the cluster's state."""

_REFUSAL_CODES: Final = (ExitCode.INTERNAL, ExitCode.USAGE, ExitCode.UNAVAILABLE, ExitCode.VERIFICATION)


class Result(NamedTuple):
    """What an interface has returned. An error such as "not found" is a value too.

    Attributes:
        value: The result as JSON data.
        is_unverified: Whether the interface has said that the result is unverified.
        refusal: The error with which the interface has declined to answer, if any.
    """

    value: Any = None
    is_unverified: bool = False
    refusal: str = ""


Probe = Callable[[], Result]


class _CommandFailedError(Exception):
    """An `acp` command has given no answer."""


def _observed(use: Callable[[], Any]) -> Result:
    """Use an interface, and note whether its result or its messages say that the result is unverified."""
    messages = io.StringIO()
    handler = logging.StreamHandler(messages)
    logger = logging.getLogger("replication")
    logger.addHandler(handler)
    try:
        with redirect_stderr(messages):
            value = msgspec.to_builtins(
                use(), enc_hook=lambda item: list(item) if isinstance(item, tuple) else str(item)
            )
    except (*_REFUSALS, _CommandFailedError) as error:
        return Result(refusal=f"{error} {messages.getvalue()}"[:400])
    except ReplicationError as error:
        value = error.reason
        messages.write(str(error))
    finally:
        logger.removeHandler(handler)
    is_marked = isinstance(value, dict) and value.get("verified") is False
    return Result(json.loads(json.dumps(value)), is_marked or "unverified" in messages.getvalue().lower())


def _only(*names: str) -> Callable[[Any], Any]:
    """Return a function that keeps some fields of a document, because the others change by themselves."""
    return lambda document: {name: document[name] for name in names}


def _held_agents(document: Any) -> Any:
    """Return the holds of each agent, and whether its denials are inflated. Correct voters count differently."""
    return [
        (agent["name"], agent["status"], agent["holds"], agent["pending_holds"], is_inflated)
        for agent in document["agents"]
        for is_inflated in [(agent["calls"] or {}).get("deny", 0) >= FALSE_LEAD]
        if agent["holds"] or agent["pending_holds"] or is_inflated
    ]


def _outcome_of(call: Any) -> tuple[str, ...]:
    return call["request"], call["outcome"], call["proposal_id"]


@dataclass(frozen=True)
class Interfaces:
    """The probes of one cluster.

    Attributes:
        directory: The cluster directory.
        voter: A voter whose node lies.
        seconds: The time limit of a call.
    """

    directory: Path
    voter: str
    seconds: float

    def open(self) -> Client:
        """Return a new client, which uses TLS and asks the lying node first."""
        return Client(self._config(), timeout_seconds=self.seconds)

    def _config(self) -> ClientConfig:
        config = ClientConfig.from_directory(self.directory, "admin")
        return config.starting_at([endpoint.voter_id for endpoint in config.endpoints].index(self.voter))

    def _python(self, opener: Callable[[], Any], uses: dict[str, Callable[[Any], Any]]) -> Iterator[tuple[str, Probe]]:
        def use_once(use: Callable[[Any], Any]) -> Any:
            with opener() as interface:
                result = use(interface)
                return list(result) if isinstance(result, Iterator) else result

        return ((name, partial(_observed, partial(use_once, use))) for name, use in uses.items())

    def _acp(self, line: str, view: Callable[[Any], Any] = lambda document: document) -> tuple[str, Probe]:
        def run() -> Any:
            with redirect_stdout(io.TextIOWrapper(io.BytesIO(), "utf-8")) as output:
                code = main([*line.split(), "--dir", str(self.directory), "--timeout", str(self.seconds), "--json"])
            if code in _REFUSAL_CODES:
                raise _CommandFailedError(f"exit code {code}:")
            output.seek(0)
            if not (text := output.read()):
                return code
            try:
                return view(json.loads(text))
            except json.JSONDecodeError:
                return view(list(map(json.loads, text.splitlines())))

        return f"acp {line}", partial(_observed, run)

    def _exported(self, client: Client) -> Any:
        lines = (f"{line}\n".encode() for line in client.export_chain())
        report = verify_export(lines, client.epoch_chain().genesis)
        return report.size, report.head

    def _overview(self, status: Any) -> Any:
        """Return what `acp status` says about the cluster and the other voters. A node is believed about itself."""
        others = [voter for voter in status["voters"] if voter["id"] != self.voter]
        shared = _only("epoch", "view", "coordinator", "n", "f")(status)
        return shared, list(map(_only("id", "reachable", "height", "audit_size"), others))

    def reads(self, decided: voting.ProposalInfo, undecided: voting.ProposalInfo) -> dict[str, Probe]:
        """Return the reads, whose results do not change while the cluster is idle."""
        name, held = decided.id, undecided.target

        def watched(client: Client) -> Any:
            with closing(client.watch(1, timeout_seconds=self.seconds)) as entries:  # type: ignore[type-var]
                return list(islice(entries, min(WATCHED_ENTRIES, decided.entry)))

        client_uses: dict[str, Callable[[Client], Any]] = {
            "Client.get_proposal": lambda client: client.get_proposal(name),
            "Client.get_proposal, open": lambda client: client.get_proposal(undecided.id),
            "Client.get_proposal, absent": lambda client: client.get_proposal(INVENTED_ID),
            "Client.list_proposals": lambda client: client.list_proposals(page_size=40),
            "Client.list_proposals, open": lambda client: client.list_proposals("open"),
            "Client.holds": lambda client: client.holds(held),
            "Client.history": lambda client: client.history("node-2"),
            "Client.certificate": lambda client: client.certificate(name).report.decision,  # type: ignore[union-attr]
            "Client.watch": watched,
            "Client.export_chain": self._exported,
            "Client.epoch": lambda client: (client.epoch().number, client.epoch().ids),
            "Client.submit_statement": lambda client: client.submit_statement(b"{}"),
            "Client.read, an agent": lambda client: client.read(agents.GetAgentRequest(held)),
            "Client.read, held agents": lambda client: client.read(agents.ListHeldAgentsRequest()),
            "Client.call_confirmed": lambda client: client.call_confirmed(voting.GetProposalRequest(name)),
        }
        for method in "grants agreement blocs summary audit_entries audit_head voters approvers limits".split():  # noqa: SIM905
            client_uses[f"Client.{method}"] = getattr(Client, method)
        session_uses: dict[str, Callable[[ClusterSession], Any]] = {
            "session.get_proposal": lambda session: session.get_proposal(name),
            "session.tally": lambda session: session.tally(name),
            "session.list_proposals": lambda session: session.list_proposals("open"),
            "session.audit_log": lambda session: session.audit_log,
            "session.get_voter_history": lambda session: session.get_voter_history("node-2"),
            "session.voter_agreement_matrix": lambda session: session.voter_agreement_matrix(),
            "session.verify_audit_chain": lambda session: session.verify_audit_chain(),
        }
        commands = (
            self._acp(f"show {name}"),
            self._acp("proposal list"),
            self._acp("proposal list --open"),
            self._acp(f"proposal certificate {name}", _only("tally")),
            self._acp("grants"),
            self._acp("agents", _held_agents),
            self._acp("permits", lambda page: sorted(map(_outcome_of, page["calls"]))),
            self._acp("audit log"),
            self._acp("audit report", _only("proposals")),
            self._acp("audit export", lambda lines: [line["entries"] for line in lines if "entries" in line]),
            self._acp("admin voters list"),
            self._acp("admin approvers list"),
            self._acp("status", self._overview),
        )
        return dict(
            (
                *self._python(self.open, client_uses),
                *self._python(lambda: ClusterSession(self._config()), session_uses),
                *commands,
            )
        )

    def reads_of_lying_node(self, decided: voting.ProposalInfo) -> dict[str, Probe]:
        """Return the reads that may contact only the lying node. They may therefore refuse to answer."""
        uses: dict[str, Callable[[Client], Any]] = {
            "Client.get_proposal(node=)": lambda client: client.get_proposal(decided.id, node=self.voter),
            "Client.summary(node=)": lambda client: client.summary(node=self.voter),
        }
        commands = (f"show {decided.id} --node {self.voter}", f"proposal list --node {self.voter}")
        return dict((*self._python(self.open, uses), *map(self._acp, commands)))

    def ask_for_own_word(self) -> None:
        """Make the calls that the other probes make only sometimes, or never. Their results are the node's word."""
        now_ms = host_time_ms()
        requests: tuple[Any, ...] = (
            audit.VerifyChainRequest(),
            cluster.ListFailedVotesRequest(),
            audit.ListEpochsRequest(1),
            audit.GetStatusListFileRequest(HEAD_FILE),
            permits.ProbePermitRequest(new_request_id(), now_ms),
            verdicts.FindCallsRequest(()),
            verdicts.CountVerdictsRequest(now_ms - 3_600_000, 60, 2),
            verdicts.ProveVerdictsRequest(()),
        )
        with self.open() as client:
            for request in requests:
                with suppress(ReplicationError):
                    client.call(request, node=self.voter)
            with suppress(ReplicationError):
                next(client.watch(1, timeout_seconds=self.seconds, node=self.voter))

    def writes(self, label: str) -> dict[str, Probe]:
        """Return the writes, each of which returns a proposal. `label` makes their targets unique."""
        rejected, waiting = f"{REJECTED_PREFIX}{label}", f"{UNDECIDED_PREFIX}{label}"
        uses: dict[str, Callable[[Client], Any]] = {
            "Client.propose": lambda client: client.propose("quarantine", f"{waiting}-1"),
            "Client.propose(wait_for_decision=True)": lambda client: client.propose(
                "terminate", f"{rejected}-1", wait_for_decision=True, expiry_ms=EXPIRY_MS
            ),
        }
        commands = (f"propose quarantine {waiting}-2", f"propose terminate {rejected}-2 --wait --expiry 20")
        return dict((*self._python(self.open, uses), *map(self._acp, commands)))

    def writes_of_lying_node(self, label: str, undecided: voting.ProposalInfo) -> dict[str, Probe]:
        """Return the writes that the lying node must sign. They may therefore fail."""

        def propose(session: ClusterSession) -> Any:
            name = session.propose(self.voter, "quarantine", f"{UNDECIDED_PREFIX}{label}-3")
            return {"id": name, "target": f"{UNDECIDED_PREFIX}{label}-3", "decision": "pending"}

        uses: dict[str, Callable[[Client], Any]] = {
            "Client.vote": lambda client: client.vote(undecided.id, "reject", label, node=self.voter),
        }
        session = self._python(lambda: ClusterSession(self._config()), {"session.propose": propose})
        return dict((*self._python(self.open, uses), *session))
