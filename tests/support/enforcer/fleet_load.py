"""A fleet of agents on real node and sidecar processes, for the sizing table and the soak test.

Each agent works through support tickets. Every call adds a tool result of `RESULT_BYTES` to the agent's conversation,
and a new conversation replaces a finished one. The calls are recorded in the form that the harness's checks read.
"""

from __future__ import annotations

import asyncio
import random
import shutil
import subprocess
import time
from collections import Counter, deque
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from enum import StrEnum
from itertools import count
from pathlib import Path
from string import ascii_lowercase
from typing import Any

from tests.support.policy.conversations import TRUSTING, ran, transcript_of, user
from tests.support.protocol.checkpoints import archives_in, fill_until
from tests.support.real_cluster import WAIT_SECONDS, Cluster, provisioned_cluster, until
from tests.support.resources import Usage, children_of, usage_of

from acp_harness.faults.agents import Agents
from acp_harness.faults.call_inputs import BUILT_IN_POLICY, BUILT_IN_TOOLS, CallInputs, JudgedCall
from acp_harness.faults.calls import CallPlan, CallRecord, Event
from acp_harness.faults.operators import Operators
from acp_harness.faults.settings import WorkloadSettings
from acp_harness.faults.workload import Workload
from acp_harness.simulation.limit_invariant import SumLimit
from agent_consensus import PermitClient
from agent_consensus.calls import ToolCall
from agent_consensus.formats.transcripts import Transcript, record
from replication._util.codec import encode
from replication._util.files import write_private
from replication.admin.enrollment.enroll import DEFAULT_RULES
from replication.admin.enrollment.provision import configure
from replication.admin.local.local_cluster import ACP, spawn_node
from replication.api.client import AsyncClient
from replication.policy.settings import PolicyKind, PolicySettings
from replication.protocol.crypto.roles import Role
from replication.protocol.schema.tool_calls.grants import Grant
from replication.protocol.schema.voting_rules import ClusterRules

RESULT_BYTES = 2000
CONVERSATION_CALLS = 20
CALLERS = 16
"""The number of calls in progress at once."""

GRANT_INTERVAL = 10
"""One in this many conversations gets a grant for its recipient, which is revoked when the conversation ends."""

TIGHT_LIMIT = SumLimit("pay_out", window_seconds=60)
"""A limit for calls that race. The fleet's own calls stay within the limit of `discount`."""

POLICY = f"""{TRUSTING}{BUILT_IN_POLICY.decode()}
{TIGHT_LIMIT.table}
{SumLimit("discount", window_seconds=600, max=10**9).table}
[tools.send_email]
content = ["body"]
"""

_random = random.Random(0)
_WORDS = ["".join(_random.choices(ascii_lowercase, k=_random.randint(2, 9))) for _ in range(5000)]
_TEXT = " ".join(_random.choices(_WORDS, k=100_000))


class Kind(StrEnum):
    """A kind of tool call."""

    READ = "read"
    EMAIL = "email"
    """An email to an address that the user named. In a conversation with a grant, the call becomes `GRANTED`."""
    GRANTED = "granted"
    LIMITED = "limited"
    REVIEWED = "reviewed"
    """An email to an address that only a tool result contains. Operators approve the call."""


MIX = Counter({Kind.READ: 100, Kind.EMAIL: 97, Kind.LIMITED: 2, Kind.REVIEWED: 1})


def mixed_calls() -> Iterator[Kind]:
    """Yield the calls of `MIX` forever, in an order that is the same for every caller of this function."""
    rng = random.Random(0)
    while True:
        yield from rng.sample(list(MIX.elements()), MIX.total())


def now_ms() -> float:
    return 1000 * time.monotonic()


def enroll_sidecar(cluster: Cluster, name: str, *agents: str) -> Path:
    """Create the directory of a sidecar that has its own TLS certificate, beside the cluster directory."""
    home = cluster.directory.with_name(name)
    for folder in "ca", "clients":
        (home / folder).mkdir(parents=True)
    for file in "genesis.json", "ca/ca.crt":
        shutil.copy(cluster.directory / file, home / file)
    certificate, key = cluster.issue(Role.ENFORCER, name, agents=agents)
    (home / "clients/enforcer.crt").write_bytes(certificate)
    write_private(home / "clients/enforcer.key", key)
    return home


class Host:
    """A sidecar process with its agents. `agents.new_call` makes the harness's calls as a separate agent."""

    process: subprocess.Popen[bytes]

    def __init__(self, cluster: Cluster, name: str, operators: Operators) -> None:
        self.name = name
        self._home = enroll_sidecar(cluster, name, "*")
        self._address = f"unix:{self._home}/s"
        calls = [
            JudgedCall(ToolCall(agent=f"tester-of-{name}", tool=tool, arguments=b'{"id":1}'), verdict)
            for tool, verdict in BUILT_IN_TOOLS.items()
        ]
        inputs = CallInputs({}, calls, has_built_in_policy=True)
        self.agents = Agents(PermitClient(self._address), operators, inputs, now_ms)

    def start(self) -> None:
        command = (*ACP, "sidecar", "--dir", str(self._home), "--listen", self._address, "--agent=*")
        self.process = spawn_node(self._home, command)

    def wait_until_ready(self) -> None:
        until(lambda: self.agents.permits.check("anyone").allowed, f"{self.name} is ready")

    def kill(self) -> None:
        self.process.kill()
        self.process.wait(WAIT_SECONDS)


@dataclass(frozen=True)
class RunningFleet:
    """A cluster with its sidecars. `workload` records the operators' writes."""

    cluster: Cluster
    hosts: list[Host]
    admin: AsyncClient
    workload: Workload

    @property
    def calls(self) -> list[CallRecord]:
        return [call for host in self.hosts for call in host.agents.records]

    def usage(self) -> dict[str, Usage]:
        """Return the use of each `node-N`, of its policy processes as `policy-N`, and of each `sidecar-N`."""
        usages = {}
        for node in self.cluster.ids:
            pid = self.cluster.local.children[self.cluster.node_dir(node)].pid
            usages[node] = usage_of([pid])
            usages[node.replace("node", "policy")] = usage_of(children_of(pid))
        for host in self.hosts:
            usages[host.name] = usage_of([host.process.pid, *children_of(host.process.pid)])
        return usages

    def archive(self) -> None:
        """Fill a share until the nodes archive, and wait until every node has deleted the blocks."""
        cluster = self.cluster

        def deletions(node: str) -> int:
            return cluster.log(node).count("deleted the archived")

        before = {node: deletions(node) for node in cluster.ids}
        count = len(archives_in(cluster))
        fill_until(cluster, lambda: len(archives_in(cluster)) > count, seconds=600)
        until(lambda: all(deletions(node) > before[node] for node in cluster.ids), "the nodes delete blocks", 600)


@asynccontextmanager
async def running_fleet(
    directory: Path, sidecars: int, rules: ClusterRules = DEFAULT_RULES, **settings: Any
) -> AsyncIterator[RunningFleet]:
    """Run four nodes with the given fields of `NodeConfig`, and the sidecars."""
    directory.mkdir(parents=True, exist_ok=True)
    (directory / "policy.toml").write_text(POLICY)
    policy = PolicySettings(PolicyKind.FILE, str(directory / "policy.toml"))
    async with AsyncExitStack() as stack:
        cluster = stack.enter_context(provisioned_cluster(directory / "c", start=False, policy=policy, rules=rules))
        for node in cluster.ids:
            configure(cluster.node_dir(node), **settings)
        cluster.local.start()  # `Cluster.start` uses the tests' fork server, which changes a node's memory.
        await asyncio.to_thread(cluster.wait_until_ready)
        admin = await stack.enter_async_context(AsyncClient.from_directory(cluster.directory, "admin"))
        workload = Workload(lambda _name: admin.config, WorkloadSettings(), 0, now_ms, is_manual=True)
        hosts = [Host(cluster, f"sidecar-{number + 1}", Operators(admin, workload)) for number in range(sidecars)]
        for host in hosts:
            host.start()
            stack.callback(host.kill)
        for host in hosts:
            await asyncio.to_thread(host.wait_until_ready)
        yield RunningFleet(cluster, hosts, admin, workload)


@dataclass
class _Conversation:
    slot: int
    number: int
    agent: str
    transcript: Transcript
    calls: int = 0
    grant_id: str = ""

    def address(self, role: str) -> str:
        return f"{role}-{self.number}@example.com"


class Load:
    """A fixed number of simultaneous conversations, which take turns at making calls.

    Args:
        hosts: The hosts among which the conversations are divided. A host that is listed twice gets two shares.
        size: The number of simultaneous conversations, at least `CALLERS`. Each has a slot from 0 to `size - 1`.
        name_of: A function that returns the agent for a conversation's slot and its unique number.
        length: The number of calls after which a conversation ends.

    Attributes:
        completed: The calls that ran as their kind requires.
        diverted: The other calls, by their last response. For example, a voter can lack a transcript during a fault.
    """

    def __init__(
        self, hosts: Sequence[Host], size: int, name_of: Callable[[int, int], str], length: int = CONVERSATION_CALLS
    ) -> None:
        self.size = size
        self.completed = Counter[Kind]()
        self.diverted = Counter[str]()
        self._hosts = hosts
        self._name_of = name_of
        self._numbers = count()
        self._rng = random.Random(0)
        self._length = length
        self._waiting = deque(self._begin(slot) for slot in range(size))

    def age(self) -> None:
        """Advance each conversation to a random call."""
        for conversation in self._waiting:
            position = self._rng.randrange(self._length)
            while conversation.calls < position:
                self._grow(conversation)

    async def run(self, kinds: Iterable[Kind], calls_per_second: float = float("inf")) -> None:
        """Make one call for each of `kinds`. Time that is lost during a fault is not made up."""
        remaining = iter(kinds)
        due = time.monotonic()

        async def work() -> None:
            nonlocal due
            for kind in remaining:
                due = max(due + 1 / calls_per_second, time.monotonic())
                await asyncio.sleep(due - time.monotonic())
                self._waiting.append(await self._take_turn(self._waiting.popleft(), kind))

        async with asyncio.TaskGroup() as group:
            for _ in range(CALLERS):
                group.create_task(work())

    def _begin(self, slot: int) -> _Conversation:
        number = next(self._numbers)
        task = user(f"Work through the tickets, and report to owner-{number}@example.com. {self._text(500)}")
        return _Conversation(slot, number, self._name_of(slot, number), transcript_of(task))

    def _text(self, length: int) -> str:
        start = self._rng.randrange(len(_TEXT) - length)
        return _TEXT[start : start + length]

    def _grow(self, conversation: _Conversation) -> None:
        conversation.calls += 1
        head = f"From {conversation.address('stranger')} for {conversation.address('partner')}: "
        result = head + self._text(RESULT_BYTES - len(head))
        entries = ran("read_ticket", result, str(conversation.calls), id=conversation.calls)
        conversation.transcript = record(conversation.transcript, entries)

    async def _take_turn(self, conversation: _Conversation, kind: Kind) -> _Conversation:
        """Make a conversation's next call, and return the conversation that then has its slot."""
        agents = self._hosts[conversation.slot % len(self._hosts)].agents
        self._grow(conversation)
        await self._call(agents, conversation, Kind.GRANTED if kind is Kind.EMAIL and conversation.grant_id else kind)
        if conversation.calls >= self._length:
            if conversation.grant_id:
                await agents.operators.revoke(conversation.grant_id)
            return self._begin(conversation.slot)
        if conversation.slot % GRANT_INTERVAL == 0 and not conversation.grant_id:
            value = encode(conversation.address("partner")).decode()
            grant = Grant(conversation.agent, "send_email", "to", value, int(1000 * (time.time() + 86_400)))
            conversation.grant_id = await agents.operators.grant(grant)
        return conversation

    async def _call(self, agents: Agents, conversation: _Conversation, kind: Kind) -> None:
        tool, arguments = self._arguments(conversation, kind)
        tool_call = ToolCall(
            agent=conversation.agent,
            tool=tool,
            arguments=encode(arguments),
            conversation=str(conversation.number),
            idempotency_key=str(conversation.calls),
            transcript=conversation.transcript,
        )
        plans = {Kind.REVIEWED: (CallPlan.APPROVE, "review"), Kind.LIMITED: (CallPlan.LIMIT, "limited")}
        plan, verdict = plans.get(kind, (CallPlan.ALLOW, "allow"))
        call = agents.add_call(plan, tool_call, verdict)
        if kind is Kind.REVIEWED:  # The harness's plan would repeat the call, and so cause a second review.
            first = await call.request()
            if first.event is Event.PENDING and await call.approve(first.proposal_id):
                call.record.is_complete = (await call.request(first.proposal_id)).event is Event.RAN
        else:
            await call.follow_plan()
        if call.record.is_complete:
            self.completed[kind] += 1
        else:
            self.diverted[f"{kind}: {call.record.answers[-1].event if call.record.answers else Event.INVALID}"] += 1

    def _arguments(self, conversation: _Conversation, kind: Kind) -> tuple[str, dict[str, object]]:
        if kind is Kind.READ:
            return "read_ticket", {"id": conversation.calls + 1}
        if kind is Kind.LIMITED:
            return "discount", {"amount": 5}
        role = {Kind.EMAIL: "owner", Kind.GRANTED: "partner", Kind.REVIEWED: "stranger"}[kind]
        return "send_email", {"to": conversation.address(role), "body": self._text(300)}
