"""Shows that the cost of a page does not grow with history.

Usage: `python -m tests.benchmarks.bench_pages [--small N] [--large N] [--open N ...] [--rounds N] [--only TEXT]`

Two real clusters get a short and a long history: 100 and 10,000 decided proposals that each hold an agent, and
verdicts, grants and pending calls in the same ratio. Each case runs on both in alternating rounds, so that both see the
same machine load. A ratio near 1 means that the case does not depend on the length of the history. A case is marked
SLOW if it takes more than 0.5 s and more than twice its time on the short history. `first` is its first run on the
long one. The console's cases then run again on clusters in which thousands of further proposals are open.
With `--sizes`, the benchmark instead prints the disk space of a verdict with 200 agents.

To add a case, decorate a generator with `@case`. It receives a `Bench`, prepares what it needs, yields the operation to
time, and then cleans up. `Bench.scaled` gives the size of any other data that the case creates.
"""

from __future__ import annotations

import argparse
import asyncio
import shutil
import tempfile
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import AbstractAsyncContextManager, AsyncExitStack, ExitStack, asynccontextmanager, closing, suppress
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import cached_property, partial
from hashlib import sha256
from itertools import cycle
from pathlib import Path
from statistics import median

from tests.support.protocol.ledger_builder import LedgerBuilder
from tests.support.real_cluster import Cluster, provisioned_cluster, until
from tests.support.ui.served_console import Visitor, served_console

from agent_consensus.results import AgentStatus
from replication._util.codec import encode
from replication._util.tasks import cancel_all
from replication._util.times import host_time_ms
from replication.admin.enrollment.enroll import DEFAULT_RULES
from replication.api.client import AsyncClient, ClientConfig
from replication.errors import PermitPendingError
from replication.node.setup.config import PermitSettings
from replication.node.setup.directory import LOG_FILE, NodeDirectory
from replication.node.storage.store import Store, Write
from replication.node.tool_calls.verdicts.verdict_log import REJECTED_ENTRY, VerdictLog, database_limit
from replication.policy.settings import PolicyKind, PolicySettings
from replication.protocol.crypto.keys import SigningKey
from replication.protocol.ordering.safety_rules import SafetyState
from replication.protocol.schema.epochs import UpdateRules
from replication.protocol.schema.proposals import Proposal, Vote
from replication.protocol.schema.tool_calls.call_details import MAX_LOGGED_BYTES, CallDetails
from replication.protocol.schema.tool_calls.permits import MINUTE_MS, PermitVerdict, VerdictValue
from replication.ui.activity.agents import AgentFilter, get_agent, list_agents
from replication.ui.activity.calls import CallFilter, count_calls, follow_calls, list_calls
from replication.ui.activity.history import value_history
from replication.ui.console.cache import INBOX_PAGE_SIZE

CALL_INTERVAL_MS = 50
RARE_CALLS = 200
"""The number of denied calls, and of calls by `RARE_AGENT`. They are spread over the history, whatever its length."""
RARE_AGENT = "rare"
PAGE_SIZE = 50
AGENT_PAGE_SIZE = 20
HELD_AGENTS = 10_000
"""The number of agents that have a hold in the long history, each from its own proposal."""
GRANTS = 500
CUSTOMERS = 500
"""The number of values that count toward a limit in the long history."""
PENDING_CALLS = 1000
"""The number of calls that wait for approval in the long history."""
RULES = replace(
    DEFAULT_RULES,
    max_active_proposals=10_000,
    max_pending_calls=4096,
    max_pending_calls_per_enforcer=2048,
    max_pending_calls_per_account=1024,
)
POLICY = """
[tools]
transfer_funds = { skip = ["origin"], review = true }
refund = { skip = ["origin"], limit = [{ max = 2, window = "24h", per = "args.customer" }] }
"""
BLOCK_PROPOSALS = 100
TARGET_SECONDS = 0.5
HOUR_MS = 60 * MINUTE_MS


@dataclass(frozen=True)
class Bench:
    """A running cluster whose voters have each logged `verdicts` verdicts between `start_ms` and `end_ms`."""

    cluster: Cluster
    client: AsyncClient
    verdicts: int
    share: float
    """The length of this history relative to the longer one."""
    end_ms: int
    stack: AsyncExitStack

    @cached_property
    def visitor(self) -> Visitor:
        """An operator at a console of this cluster. The first use makes calls through a sidecar, and starts it."""
        make_calls(self)
        config = ClientConfig.from_directory(self.cluster.directory)
        visitor = self.stack.enter_context(served_console(config, self.cluster.ids[0])).visitor()
        until(lambda: 'class="count"' in visitor.request("/grants").text, "the console has read the open proposals")
        return visitor

    @property
    def start_ms(self) -> int:
        return self.end_ms - self.verdicts * CALL_INTERVAL_MS

    def scaled(self, largest: int) -> int:
        """Return the size of some data in this cluster, given its size in the cluster with the longer history."""
        return max(round(largest * self.share), 1)


Operation = Callable[[], Awaitable[object]]
Preparation = Callable[[Bench], AsyncIterator[Operation]]
CASES: dict[str, Callable[[Bench], AbstractAsyncContextManager[Operation]]] = {}


def case(name: str) -> Callable[[Preparation], Preparation]:
    """Register a case under the name that the report shows."""

    def register(prepare: Preparation) -> Preparation:
        CASES[name] = asynccontextmanager(prepare)
        return prepare

    return register


# Cases


def full_page(bench: Bench, selection: CallFilter, cursor: str = "") -> Operation:
    async def read() -> None:
        page = await list_calls(bench.client, selection, cursor=cursor, limit=PAGE_SIZE)
        assert len(page.calls) == PAGE_SIZE, (len(page.calls), page.problems)

    return read


@case("calls: first page")
async def first_page(bench: Bench) -> AsyncIterator[Operation]:
    yield full_page(bench, CallFilter())


@case("calls: page in the oldest tenth")
async def deep_page(bench: Bench) -> AsyncIterator[Operation]:
    until_ms = bench.start_ms + (bench.end_ms - bench.start_ms) // 10
    before = await list_calls(bench.client, CallFilter(until_ms=until_ms))
    yield full_page(bench, CallFilter(), before.next)


@case("calls: denied only")
async def denied_page(bench: Bench) -> AsyncIterator[Operation]:
    yield full_page(bench, CallFilter(outcome="denied"))


@case("calls: one agent")
async def agent_page(bench: Bench) -> AsyncIterator[Operation]:
    yield full_page(bench, CallFilter(agent=RARE_AGENT))


@case("calls: one conversation")
async def timeline(bench: Bench) -> AsyncIterator[Operation]:
    yield full_page(bench, CallFilter(agent=RARE_AGENT, conversation=RARE_AGENT))


@case("calls: history of a value")
async def history(bench: Bench) -> AsyncIterator[Operation]:
    yield lambda: value_history(bench.client, RARE_AGENT, "tool_0", [("to", "eve")], before_ms=bench.end_ms)


@case("calls: stream of the last 5 s")
async def stream(bench: Bench) -> AsyncIterator[Operation]:
    async def read() -> None:
        calls = follow_calls(bench.client, CallFilter(since_ms=bench.end_ms - 5000), is_following=False)
        assert [call async for call in calls]

    yield read


@case("calls: counts of the last hour")
async def counts(bench: Bench) -> AsyncIterator[Operation]:
    yield lambda: count_calls(bench.client, bench.end_ms - HOUR_MS, bench.end_ms, 60)


def page_of_agents(bench: Bench, selection: AgentFilter, count: int = AGENT_PAGE_SIZE) -> Operation:
    async def read() -> None:
        page = await list_agents(bench.client, selection, limit=AGENT_PAGE_SIZE, is_folded=True)
        assert len(page.agents) == count, (len(page.agents), page.problems)

    return read


@case("agents: first page, all held")
async def first_agents(bench: Bench) -> AsyncIterator[Operation]:
    yield page_of_agents(bench, AgentFilter())


@case("agents: active only")
async def active_agents(bench: Bench) -> AsyncIterator[Operation]:
    yield page_of_agents(bench, AgentFilter(status=AgentStatus.ACTIVE))


@case("agents: the only terminated one")
async def terminated_agents(bench: Bench) -> AsyncIterator[Operation]:
    yield page_of_agents(bench, AgentFilter(status=AgentStatus.TERMINATED), 1)


@case("agents: search by name")
async def named_agents(bench: Bench) -> AsyncIterator[Operation]:
    yield page_of_agents(bench, AgentFilter(RARE_AGENT), 1)


@case("agents: details of one")
async def one_agent(bench: Bench) -> AsyncIterator[Operation]:
    yield lambda: get_agent(bench.client, RARE_AGENT)


def make_calls(bench: Bench) -> None:
    """Leave calls pending, and let others count toward a limit."""
    bench.cluster.start_gate()
    permits = bench.cluster.permits()

    def call(tool: str, argument: str, value: object) -> None:
        with suppress(PermitPendingError):
            permits.permit("clerk", tool, {argument: value}, idempotency_key=str(value), wait=False)

    # Even the short history fills a page of the Inbox.
    amounts = range(max(bench.scaled(PENDING_CALLS), INBOX_PAGE_SIZE))
    with bench.cluster.client() as client, ThreadPoolExecutor(8) as threads:
        expected = client.summary().open + len(amounts)
        list(
            threads.map(partial(call, "refund", "customer"), map("customer-{}".format, range(bench.scaled(CUSTOMERS))))
        )
        list(threads.map(partial(call, "transfer_funds", "amount"), amounts))
        until(lambda: client.summary().open == expected)


async def console_page(path: str, expected: str, bench: Bench) -> AsyncIterator[Operation]:
    """Fetch a page over HTTP from a console. The page must contain `expected`, so that an error cannot look fast."""
    visitor = await asyncio.to_thread(lambda: bench.visitor)
    newest = f"prop-{(await bench.client.summary()).total_proposals:04d}"
    url = path.format(call=newest, today=datetime.now(UTC).date())

    def read() -> None:
        response = visitor.request(url)
        assert (response.status, expected in response.text) == (200, True), (url, response.status, response.text)

    yield lambda: asyncio.to_thread(read)


CONSOLE_PAGES = {
    "/": "",
    "/?call={call}": "transfer_funds",
    "/proposals/{call}": "transfer_funds",
    "/proposals/prop-0001": "agent-0",
    "/agents": "agent-",
    "/agents?name=rare": RARE_AGENT,
    "/agents?status=terminated": RARE_AGENT,
    "/agent?name=clerk": "transfer_funds",
    "/agent?name=agent-0": "prop-0001",
    "/activity": "clerk",
    "/activity?outcome=denied": "tool_",
    "/activity?q=customer-1": "customer-1",
    "/activity?q=nowhere": "",
    "/grants": "supplier-",
    "/grants?q=supplier-0@": "supplier-0@example.com",
    "/limits": "customer-",
    "/limits?q=customer-1": "refund",
    "/cluster": "node-4",
    "/audit": "prop-",
    "/audit?q=order-00000": "prop-0001",
    "/audit?q=agent": "prop-",
    "/audit?q=2020-01-01": "",
    "/audit?q=nowhere": "",
    "/audit/decisions.csv?q=order-00000": "prop-0001",
    "/audit/entries": "",
    "/audit/verification": "",
    "/search?q=order-00000": "prop-0001",
    "/search?q=PROP-0002": "",
    "/search?q=agent-0": "prop-0001",
    "/search?q=node-2": "prop-",
    "/search?q={today}": "prop-",
    "/search?q=nowhere": "",
}
"""The pages and searches, each with a text that it shows. The oldest proposal has the order 00000 in its evidence."""

for console_path, console_text in CONSOLE_PAGES.items():
    case(f"console: {console_path}")(partial(console_page, console_path, console_text))


@case("console: / while proposals arrive")
async def busy_inbox(bench: Bench) -> AsyncIterator[Operation]:
    """Each proposal makes the console read the open ones again. This case is last, because it adds to the history."""

    async def propose() -> None:
        while True:
            await bench.client.propose("escalate", "clerk")
            await asyncio.sleep(0.5)

    async with CASES["console: /"](bench) as read:
        proposing = asyncio.create_task(propose())
        yield read
        assert not proposing.done(), proposing.exception()
        await cancel_all([proposing])


# The history


def calls_of(size: int, agents: int, end_ms: int) -> Iterator[tuple[int, str, VerdictValue]]:
    """Yield the time, the agent and the verdict of each call, oldest first."""
    spacing = max(size // RARE_CALLS, 2)
    for index in range(size):
        agent = RARE_AGENT if index % spacing == 0 else f"agent-{index % agents}"
        value = VerdictValue.DENY if index % spacing == 1 else VerdictValue.ALLOW
        yield end_ms - (size - index) * CALL_INTERVAL_MS, agent, value


def fill(cluster: Cluster, verdicts: Path, write: Callable[[LedgerBuilder], None]) -> None:
    """Give every voter of a stopped cluster the same verdict log, and the audit log that `write` commits."""
    ledger = cluster.directory / "ledger.db"
    keys = {node: SigningKey.load(NodeDirectory(cluster.node_dir(node)).signing_key) for node in cluster.ids}
    Store.create(ledger, cluster.genesis)
    with closing(Store.open(ledger, cluster.genesis)) as store:
        builder = LedgerBuilder(genesis=cluster.genesis, keys=keys, store=store)
        builder.now_ms = host_time_ms()
        write(builder)
        # A new epoch lets a voter start on the database without a record of what it has signed.
        builder.change(UpdateRules(replace(builder.epoch.rules, evidence_retention_days=7)))
        store.write(Write(hard_state={"signed": encode(SafetyState(builder.epoch.number))}))
    for node_dir in (NodeDirectory(cluster.node_dir(node)) for node in cluster.ids):
        shutil.copy(ledger, node_dir.ledger)
        shutil.copy(verdicts, node_dir.data / LOG_FILE)


def write_proposals(ledger: LedgerBuilder, share: float, open_proposals: int) -> None:
    """Commit the holds, the grants and the open proposals with the voters' keys, which is quicker than asking nodes."""
    voters = ledger.epoch.ids
    proposers = cycle(voters)

    def commit(propose: Callable[..., Proposal], count: int, approving: Sequence[str] = voters) -> None:
        for start in range(0, count, BLOCK_PROPOSALS):
            by = next(proposers)
            proposals = [propose(number, by) for number in range(start, min(start + BLOCK_PROPOSALS, count))]
            votes = [Vote(proposal.digest, "approve") for proposal in proposals]
            ledger.block(ledger.batch(*proposals), *(ledger.ballot(voter, *votes) for voter in approving))

    def hold(number: int, by: str, prefix: str = "agent") -> Proposal:
        name = f"{prefix}-{2 * number}"  # Every other agent that has made calls stays active.
        evidence = {"summary": "It sent the same invoice twice.", "order": f"order-{number:05}", "score": 0.97}
        return ledger.proposal(("quarantine", "restrict")[number % 2], name, by=by, evidence=evidence)

    def grant(number: int, by: str) -> Proposal:
        return ledger.grant(by=by, life_ms=24 * HOUR_MS, agent="buyer", value=f'"supplier-{number}@example.com"')

    commit(hold, round(HELD_AGENTS * share))
    ledger.decide("terminate", RARE_AGENT, by=voters[0])
    commit(grant, round(GRANTS * share))
    commit(partial(hold, prefix="suspect"), round(open_proposals * share), voters[1:2])


def write_log(path: Path, size: int, agents: int, end_ms: int, argument_bytes: int = 200) -> None:
    """Write a verdict log with conversations of ten calls. 0 bytes of arguments stand for `log_arguments = false`."""
    arguments = '{"body":"' + "x" * (argument_bytes - 34) + '","to":"bob@example.com"}'
    with closing(VerdictLog(path)) as log:
        for index, (time_ms, agent, value) in enumerate(calls_of(size, agents, end_ms)):
            if time_ms - (log.open_since_ms or time_ms) >= MINUTE_MS:
                log.seal()
            subject = sha256(b"%d" % index).hexdigest(), "enforcer", agent, f"tool_{index % 7}", time_ms
            verdict = PermitVerdict(log.next_number(time_ms, 0), *subject, value)
            conversation = RARE_AGENT if agent == RARE_AGENT else f"{index // agents // 10:018}{index % agents:018}"
            details = [CallDetails(conversation, arguments)] if argument_bytes else []
            log.append("enforcer", [agent], [verdict], time_ms, (), details)
        log.seal()
        while log.unrecorded:  # Otherwise the nodes would commit the old roots during the measurement.
            log.mark_recorded(REJECTED_ENTRY)


# The measurement


def print_sizes(size: int, agents: int = 200) -> None:
    """Print the disk space of a verdict, and how long the default limit lasts."""
    limit = database_limit(PermitSettings().max_log_mib * 2**20)
    print(f"{'bytes of arguments':>20}{'bytes per verdict':>20}{'verdicts that fit':>20}{'days at 10/s':>15}")
    for argument_bytes in (0, 200, MAX_LOGGED_BYTES):
        with tempfile.TemporaryDirectory() as directory:
            write_log(path := Path(directory) / LOG_FILE, size, agents, host_time_ms(), argument_bytes)
            each = path.stat().st_size / size
        print(f"{argument_bytes:>20}{each:>20.0f}{limit / each:>20,.0f}{limit / each / 864_000:>15.1f}")


async def compare(name: str, benches: list[Bench], rounds: int) -> None:
    async with AsyncExitStack() as stack:
        operations = [await stack.enter_async_context(CASES[name](bench)) for bench in benches]
        samples: list[list[float]] = [[] for _ in benches]
        for _ in range((1 if ".csv" in name else rounds) + 1):  # An export replays the whole audit log.
            for operation, seconds in zip(operations, samples, strict=True):
                started = time.perf_counter()
                await operation()
                seconds.append(time.perf_counter() - started)
    small, large = (seconds[1:] for seconds in samples)  # The first round opens connections.
    ratio = median(slow / fast for fast, slow in zip(small, large, strict=True))
    times = "".join(f"{1000 * seconds:>9.1f} ms" for seconds in (median(small), median(large)))
    mark = "  SLOW" if median(large) > TARGET_SECONDS and ratio > 2 else ""
    print(f"{name:<40}{times}{ratio:>8.2f}{1000 * samples[1][0]:>9.0f} ms{mark}", flush=True)


async def measure(clusters: dict[int, Cluster], end_ms: int, names: list[str], rounds: int) -> None:
    async with AsyncExitStack() as stack:
        benches = []
        for size, cluster in clusters.items():
            client = await stack.enter_async_context(AsyncClient.from_directory(cluster.directory))
            benches.append(Bench(cluster, client, size, size / max(clusters), end_ms, stack))
        for name in names:
            await compare(name, benches, rounds)


def run(directory: Path, options: argparse.Namespace) -> None:
    end_ms = host_time_ms() - MINUTE_MS
    shares = {size: size / options.large for size in (options.small, options.large)}
    for size, share in shares.items():
        write_log(directory / f"{size}.db", size, max(round(options.agents * share), 1), end_ms)
    (directory / "policy.toml").write_text(POLICY)
    policy = PolicySettings(PolicyKind.FILE, str(directory / "policy.toml"))
    for count in options.open:
        names = [name for name in CASES if options.only in name and (not count or name.startswith("console"))]
        if not names:
            continue
        with ExitStack() as stack:
            clusters = {}
            for size, share in shares.items():
                provisioned = provisioned_cluster(
                    directory / f"{count}-{size}", start=False, policy=policy, rules=RULES
                )
                clusters[size] = stack.enter_context(provisioned)
                write = partial(write_proposals, share=share, open_proposals=count)
                fill(clusters[size], directory / f"{size}.db", write)
                clusters[size].start()
            print()
            for title, largest in ("verdicts", options.large), ("holds", HELD_AGENTS), ("open proposals", count):
                sizes = "".join(f"{round(largest * share):>12,}" for share in shares.values())
                print(f"{title:<40}{sizes}" + f"{'ratio':>8}{'first':>12}" * title.startswith("open"))
            asyncio.run(measure(clusters, end_ms, names, options.rounds))


def main() -> None:
    parser = argparse.ArgumentParser(description="Show that the cost of a page does not grow with history.")
    parser.add_argument("--small", type=int, default=10_000, help="verdicts in the short history")
    parser.add_argument("--large", type=int, default=1_000_000, help="verdicts in the long history")
    parser.add_argument("--agents", type=int, default=10_000, help="agents in the long history")
    parser.add_argument("--open", type=int, nargs="+", default=[0, 3000], help="open proposals, one run for each")
    parser.add_argument("--rounds", type=int, default=15)
    parser.add_argument("--only", default="", help="run only the cases whose name contains this text")
    parser.add_argument("--sizes", action="store_true", help="print only the disk space of a verdict")
    options = parser.parse_args()
    if options.sizes:
        print_sizes(options.small)
        return
    with tempfile.TemporaryDirectory() as directory:
        run(Path(directory), options)


if __name__ == "__main__":
    main()
