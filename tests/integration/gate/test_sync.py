"""A host behind bad mirrors, over real HTTP, with clocks that the test sets: its gates are right or closed, and never
wrongly open for longer than a list may be old.
"""

from __future__ import annotations

import asyncio
import os
import random
import stat
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import asynccontextmanager, suppress
from hashlib import sha256
from pathlib import Path

import pytest
from msgspec.structs import replace
from tests.support.ledger_builder import START_MS, LedgerBuilder
from tests.support.status_lists import files_of, names_beside, pin_of
from tests.support.waiting import eventually

from replication._util.codec import decode, encode
from replication.cli.status_list import StatusListMetrics
from replication.errors import CallerError, OperatorError, ReplicationError
from replication.gate import cache, sources, sync
from replication.gate.cache import StatusListCache
from replication.gate.gate import Gate
from replication.gate.sources import WebSource
from replication.gate.sync import Progress, StatusListSync
from replication.schema.epochs import AddExecutor, Remove
from replication.storage.status_list_files import StatusListFiles
from replication.verify import status_list
from replication.verify.epochs import Epochs
from replication.verify.status_list import HEAD_FILE, read_head

MAX_AGE_SECONDS = 60
CLOSED = "unverifiable"


class Mirror:
    """A web server of `files`. `spoil` changes a whole answer; one that it makes None never comes."""

    def __init__(self, files: dict[str, bytes], spoil: Callable[[bytes], bytes | None] = bytes) -> None:
        self.files = files
        self.spoil = spoil
        self.asked: list[str] = []

    @asynccontextmanager
    async def serving(self) -> AsyncIterator[WebSource]:
        async with await asyncio.start_server(self._serve, "127.0.0.1", 0) as server:
            source = WebSource(f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}/list/")
            try:
                yield source
            finally:
                source.reset()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with suppress(OSError, EOFError, asyncio.CancelledError):
            request = await reader.readuntil(b"\r\n\r\n")
            name = request.split()[1].decode().removeprefix("/list/")
            status = 304 if b"If-None-Match" in request else 200 if name in self.files else 404
            self.asked.append(f"{status} {name.partition('-')[0]}")
            body = self.files[name] if status == 200 else b""
            answer = self.spoil(
                b'HTTP/1.1 %d X\r\nETag: "1"\r\nContent-Length: %d\r\n\r\n%b' % (status, len(body), body)
            )
            await reader.read() if answer is None else writer.write(answer)
        writer.close()


class Host:
    """A cluster, and a host with a follower and a gate. `set_back_ms` is how wrong the host's clock is."""

    def __init__(self, directory: Path, runner: asyncio.Runner) -> None:
        self.book = LedgerBuilder(5)
        self.directory = directory
        self.run = runner.run
        self.now_ms = START_MS + 10_000
        self.set_back_ms = 0
        self.gate = Gate(self.book.genesis, directory)

    def restart(self, pin: str = "") -> None:
        self.follower = StatusListSync(self.book.genesis, self.directory, pin)
        self.run(self.follower.restore())

    def publish(self, *decisions: str, after_seconds: int = 1) -> dict[str, bytes]:
        self.now_ms += 1000 * after_seconds
        for line in decisions:
            self.book.decide(*line.split())
        return files_of(self.book)

    def pull(self, files: dict[str, bytes], spoil: Callable[[bytes], bytes | None] = bytes) -> str:
        """Ask a mirror once; what went wrong."""

        async def once() -> None:
            self.mirror = Mirror(files, spoil)
            async with self.mirror.serving() as source:
                await self.follower.pull(Progress(source))

        try:
            self.run(once())
        except ReplicationError as error:
            return str(error)
        return ""

    def state(self, agent: str = "agent-7") -> str:
        """What a gate says that has been there all the time, and a new one alike."""
        (state,) = {gate.check(agent).state for gate in (self.gate, Gate(self.book.genesis, self.directory))}
        return state.value


@pytest.fixture
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fast_signatures: None) -> Iterator[Host]:
    with asyncio.Runner() as runner:
        host = Host(tmp_path, runner)
        monkeypatch.setattr(cache, "wall_ms", lambda: host.now_ms - host.set_back_ms)
        monkeypatch.setattr(cache, "steady_ms", lambda: host.now_ms - START_MS)
        monkeypatch.setattr(sync, "POLL_SECONDS", 0.01)
        host.restart()
        yield host


def test_only_what_has_changed_is_fetched(host: Host) -> None:
    host.pull(host.publish("quarantine agent-1", "restrict agent-2"))
    assert host.pull(host.publish("quarantine agent-7")) == ""
    assert host.mirror.asked == ["200 head.json", "200 epochs", "200 digests", "200 bucket"]
    assert (host.state(), host.state("agent-2")) == ("quarantined", "restricted")


def test_names_that_are_chosen_for_one_bucket_close_no_gate_and_keep_none_open(
    host: Host, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("replication.schema.status_list.MAX_BUCKET_ITEMS", 2)
    monkeypatch.setitem(status_list._MAX_BYTES, "bucket", 2000)
    names = names_beside("agent-7", 30)
    assert host.pull(host.publish(*(f"terminate {name}" for name in names))) == ""
    assert (host.state(), {host.state(name) for name in names}) == ("free", {"terminated"})
    assert len([*host.follower.due()]) == len(names)
    files = host.publish("quarantine agent-7")
    node = StatusListFiles()
    node.read(host.book.store, None, HEAD_FILE)
    files |= {name: node.read(host.book.store, None, name) or b"" for name in files if name != HEAD_FILE}
    assert (host.pull(files), host.state()) == ("", "quarantined")
    assert host.mirror.asked.count("200 bucket") <= 4


def test_a_frozen_mirror(host: Host) -> None:
    frozen = host.publish()
    host.publish("quarantine agent-7", after_seconds=MAX_AGE_SECONDS)
    assert (host.pull(frozen), host.state()) == ("", "free")
    host.now_ms += 1000
    assert (host.pull(frozen), host.state()) == ("", CLOSED)
    assert "61 s old, and may be 60 s" in host.gate.check("agent-7").why
    samples = [sample for metric in StatusListMetrics({"gate": host.follower}).collect() for sample in metric.samples]
    assert [(one.labels.get("cause"), one.value) for one in samples if one.value] == [
        (None, 61),
        (None, 60),
        ("stale", 1),
    ]
    host.pull(host.publish())
    assert (host.state(), host.state("agent-8")) == ("quarantined", "free")


def test_a_mirror_that_is_rolled_back_also_over_a_restart(host: Host) -> None:
    old = host.publish()
    host.pull(host.publish("quarantine agent-7"))
    for _ in range(2):
        host.pull(old)
        assert host.state() == "quarantined"
        host.restart()


@pytest.mark.parametrize("seed", range(3))
def test_a_mirror_that_mixes_loses_and_cuts_off_files(host: Host, seed: int) -> None:
    rng = random.Random(seed)
    history = [host.publish()]
    seen = set()
    free_ms = host.now_ms
    is_free = True
    for _ in range(30):
        change = ["quarantine agent-7" if is_free else "release agent-7"] * (rng.random() < 0.3)
        history.append(host.publish(*change, after_seconds=rng.choice((5, 40))))
        free_ms = host.now_ms if is_free or change else free_ms
        is_free = is_free != bool(change)
        files = dict(rng.choice((history[-1], rng.choice(history))))
        name = rng.choice(sorted(files))
        others = [raw for each in history for other, raw in each.items() if other[:4] == name[:4]]
        files[name] = rng.choice((files[name], files[name][:50], rng.choice(others)))
        host.pull(files, lambda answer: answer[: rng.randrange(8 * len(answer))])
        seen.add(host.state())
        assert host.state() != "free" or host.now_ms - free_ms <= 1000 * MAX_AGE_SECONDS
    assert len(seen) > 1
    host.pull(host.publish("terminate agent-7"))
    assert host.state() == "terminated", "nothing of it has done lasting harm"


@pytest.mark.parametrize("kind", ["epochs", "digests", "bucket"])
def test_a_list_that_is_not_whole_leaves_the_last_one_in_place(host: Host, kind: str) -> None:
    old = host.publish()
    host.pull(old)
    host.book.change(Remove("m5"))
    new = host.publish("quarantine agent-7")
    (stale,) = (raw for name, raw in old.items() if name.startswith(kind))
    assert "HTTP 404" in host.pull({name: raw for name, raw in new.items() if not name.startswith(kind)})
    assert "digest" in host.pull({name: stale if name.startswith(kind) else raw for name, raw in new.items()})
    assert host.state("agent-8") == "free"


def test_a_withheld_restriction_closes_its_agent_until_another_mirror_gives_it(host: Host) -> None:
    files = host.publish("restrict agent-7")
    host.pull({name: raw for name, raw in files.items() if not name.startswith("restriction")})
    assert (host.state(), host.state("agent-8")) == (CLOSED, "free")
    host.pull(files)
    assert host.state() == "restricted"


def test_a_mirror_that_lags_can_give_it_too(host: Host) -> None:
    older = host.publish("restrict agent-7")
    newer = host.publish("quarantine agent-8")
    host.pull({name: raw for name, raw in newer.items() if not name.startswith("restriction")})
    host.pull(older)
    assert (host.state(), host.state("agent-8")) == ("restricted", "quarantined")


def test_a_mirror_that_is_overtaken_can_give_it_too(host: Host) -> None:
    older = host.publish("restrict agent-7")
    newer = host.publish("quarantine agent-8")
    withholding = Mirror({name: raw for name, raw in newer.items() if not name.startswith("restriction")})

    async def overtaken() -> None:
        async with Mirror(older).serving() as good, withholding.serving() as bad:

            async def get(name: str, real: Callable[[str], Awaitable[bytes]] = good.get) -> bytes:
                if name.startswith("digests"):
                    await host.follower.pull(Progress(bad))
                return await real(name)

            good.get = get  # type: ignore[method-assign]
            await host.follower.pull(Progress(good))

    host.run(overtaken())
    assert (host.state(), host.state("agent-8")) == ("restricted", "quarantined")


def test_a_mirror_cannot_leave_out_a_change_that_was_taken_back(host: Host) -> None:
    """A host that had learned the short history would refuse the whole one for ever."""
    for change in AddExecutor(host.book.executor("x1")), Remove("x1"), AddExecutor(host.book.executor("x2")):
        host.book.change(change)
    files = host.publish("quarantine agent-7")
    head = read_head(files[HEAD_FILE])
    whole = decode(files[status_list.file_name("epochs", head.epochs)].rstrip(), Epochs)
    short = encode(replace(whole, links=whole.links[2:])) + b"\n"
    head = replace(head, epochs=sha256(short).hexdigest())
    assert "is missing" in host.pull(
        {**files, HEAD_FILE: encode(head), status_list.file_name("epochs", head.epochs): short}
    )
    assert (host.pull(files), host.state()) == ("", "quarantined")


def test_nodes_give_no_evidence_but_that_of_restrictions_that_hold(host: Host) -> None:
    proposals = [host.book.decide(action) for action in ("restrict", "release", "escalate", "restrict", "quarantine")]
    served = [bool(host.book.store.restriction(proposal.evidence.digest)) for proposal in proposals]  # type: ignore[union-attr]
    assert served == [False, False, False, True, False]


@pytest.mark.parametrize(
    ("answer", "problem"),
    [
        (b"HTTP/1.1 200 X\r\n\r\n" + b" " * 40_000, "at most 32768 bytes"),
        (b"HTTP/1.1 200 X\r\nA: " + b"a" * 100_000, "too long"),
        (b"HTTP/1.1 302 X\r\nLocation: http://127.0.0.1:1/\r\n\r\n", "HTTP 302"),
        (b"HTTP/1.1 304 X\r\n\r\n", "HTTP 304"),
        (b"HTTP/1.1 100 X\r\n\r\n" * 100, "no file"),
        (b"HTTP/1.1 200 X\r\n\r\n" + b"[" * 30_000, "not a legal"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_a_mirror_that_answers_anything(host: Host, answer: bytes, problem: str) -> None:
    assert problem in host.pull({}, lambda _: answer)


@pytest.mark.parametrize("forks", [False, True])
@pytest.mark.parametrize("knows_by", ["following", "its directory", "--epoch"])
def test_a_mirror_with_retired_keys(host: Host, knows_by: str, forks: bool) -> None:
    thief = LedgerBuilder(5)
    for voter in ("m2", "m3") * forks:
        thief.change(Remove(voter))
    for _ in range(5):
        thief.block()
    host.book.change(Remove("m5"))
    true = host.publish("quarantine agent-7")
    if knows_by == "--epoch":
        host.restart(pin_of(host.book))
    else:
        host.pull(true)
    if knows_by == "its directory":
        (host.directory / HEAD_FILE).unlink()
        host.restart()
    host.pull(files_of(thief))
    assert host.state() != "free"
    assert (host.pull(true), host.state()) == ("", "quarantined")


def test_retired_keys_cannot_reach_the_pinned_epoch_by_another_block(host: Host) -> None:
    """They make the same change of voters, in a history without the quarantine. No key of the new epoch signs."""
    thief = LedgerBuilder(5)
    host.book.decide("quarantine", "agent-7")
    for book in (thief, host.book):
        book.change(Remove("m5"))
    forged = files_of(thief)
    forged[HEAD_FILE] = encode(replace(read_head(forged[HEAD_FILE]), fresh=None))
    host.restart(pin_of(host.book))
    host.pull(forged)
    assert host.state() == CLOSED
    assert (host.pull(host.publish()), host.state()) == ("", "quarantined")


def test_a_link_in_the_directory_is_not_written_through(host: Host) -> None:
    (host.directory / ".draft").symlink_to(host.directory / "elsewhere")
    assert (host.pull(host.publish()), (host.directory / "elsewhere").exists()) == ("", False)


def test_retired_keys_cannot_make_a_list_look_old(host: Host) -> None:
    thief = LedgerBuilder(5)
    thief.block(after_ms=10**9)
    host.book.change(Remove("m5"))
    for files in (host.publish(), files_of(thief), host.publish()):
        host.pull(files)
    assert host.state() == "free"


def test_a_clock_that_is_set_back_makes_nothing_fresh(host: Host) -> None:
    """A mirror holds lists back for an hour, and then plays them in order to a host whose clock is an hour behind."""
    host.pull(first := host.publish())
    assert host.state() == "free"
    held_back = [first, *(host.publish(after_seconds=10) for _ in range(3))]
    host.publish("quarantine agent-7", after_seconds=3600 - 30)
    host.set_back_ms = 3_600_000
    for files in held_back:
        assert (host.pull(files), host.state()) == ("", CLOSED)
        assert host.gate.age_seconds() == 3600
        host.now_ms += 10_000
        host.restart()


def test_a_gate_measures_the_time_itself_without_the_note_of_a_follower(host: Host) -> None:
    host.pull(host.publish())
    (host.directory / cache.CLOCK_FILE).write_text("another-boot 1e15")
    assert host.state() == "free"
    host.now_ms = host.now_ms + 61_000
    host.set_back_ms = 61_000
    assert not host.gate.check("agent-7").is_open


def test_a_list_from_the_future(host: Host) -> None:
    """A coordinator may date a block 5 s ahead of the voters, and a host may be 5 s behind them."""
    host.pull(host.publish())
    for host.set_back_ms, state in ((10_000, "free"), (10_001, CLOSED), (0, "free")):
        assert host.state() == state


def test_mirrors_that_hang_lag_or_lie_delay_nothing(
    host: Host, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(sources, "REQUEST_SECONDS", 600)
    monkeypatch.setattr(sources, "ETAG_SECONDS", 600)
    old = host.publish()
    new = host.publish("quarantine agent-7")
    hanging = Mirror(new, lambda answer: None if b'"hold"' in answer else answer)
    good = Mirror(old)

    async def run() -> None:
        async with hanging.serving() as a, Mirror(old).serving() as b, Mirror({}).serving() as c, good.serving() as d:
            following = asyncio.create_task(host.follower.run(lambda: [a, b, c, d]))
            await eventually(lambda: host.state() == "free" and "200 bucket" in hanging.asked)
            good.files = new
            await eventually(lambda: host.state() == "quarantined")
            host.now_ms += 100_000
            await eventually(lambda: "are closed: the list is 100 s old" in caplog.text)
            following.cancel()
            await asyncio.wait([following])

    host.run(run())
    assert caplog.text.count("gives no list: head.json: HTTP 404") == 1


def test_a_wrong_epoch_is_logged_though_the_mirror_had_failed_before(
    host: Host, caplog: pytest.LogCaptureFixture
) -> None:
    host.restart(f"1:{'0' * 64}")
    mirror = Mirror({})

    async def run() -> None:
        async with mirror.serving() as source:
            following = asyncio.create_task(host.follower.run(lambda: [source]))
            await eventually(lambda: "HTTP 404" in caplog.text)
            mirror.files = host.publish()
            await eventually(lambda: "do not lead to --epoch 1:" in caplog.text)
            following.cancel()
            await asyncio.wait([following])

    host.run(run())


def test_a_slow_mirror_does_not_put_its_list_over_a_newer_one(host: Host) -> None:
    old = host.publish()
    new = host.publish("quarantine agent-7")

    class Slow(sources.StatusListSource):
        async def get(self, name: str) -> bytes:
            if name.startswith("digests"):
                async with Mirror(new).serving() as quick:
                    await host.follower.pull(Progress(quick))
            return old[name]

    host.run(host.follower.pull(Progress(Slow())))
    assert host.state() == "quarantined"


def test_two_heads_of_one_second_may_share_an_etag(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    mirror = Mirror({})

    async def run() -> None:
        async with mirror.serving() as source:
            for head, seconds in ((b"1", 600), (b"2", 600), (b"3", 0), (b"3", 0)):
                monkeypatch.setattr(sources, "ETAG_SECONDS", seconds)
                mirror.files[HEAD_FILE] = head
                assert await source.get(HEAD_FILE) == head

    host.run(run())
    assert mirror.asked == ["200 head.json"] * 3 + ["304 head.json"]


def test_a_list_that_cannot_be_written_closes_the_gate_at_once(host: Host) -> None:
    host.pull(host.publish())
    assert host.state() == "free"
    (host.directory / ".draft").mkdir()
    files = host.publish("quarantine agent-7")
    assert "cannot be written" in host.pull(files)
    assert (host.state(), host.follower.problem() is None) == (CLOSED, False)
    (host.directory / ".draft").rmdir()
    assert (host.pull(files), host.state(), host.follower.problem()) == ("", "quarantined", None)


def test_files_are_mended_and_go_an_hour_after_their_last_use(host: Host, monkeypatch: pytest.MonkeyPatch) -> None:
    def names() -> set[str]:
        return {path.name for path in host.directory.glob("*.json")}

    host.pull(old := host.publish("quarantine agent-7"))
    host.pull(host.publish("release agent-7", after_seconds=9000))
    for name in names():
        (host.directory / name).write_bytes(b"damaged")
    host.pull(new := host.publish(after_seconds=3599))
    assert (host.state(), names()) == ("free", {*old, *new})
    host.pull(host.publish())
    assert names() == {*new}
    monkeypatch.setattr(cache, "MAX_RETIRED_BYTES", 0)
    host.pull(last := host.publish("quarantine agent-7"))
    assert names() == {*last}


def test_every_user_can_read_the_directory_and_one_follower_writes(tmp_path: Path) -> None:
    before = os.umask(0o077)
    directory = StatusListCache(tmp_path / "new" / "gate")
    try:
        with directory.locked():
            directory.write(b"head", {}, cache.StatusListClock())
            with pytest.raises(OperatorError, match="Another process"), StatusListCache(directory.path).locked():
                pass
    finally:
        os.umask(before)
    modes = {path.name: stat.S_IMODE(path.stat().st_mode) for path in tmp_path.rglob("*")}
    assert modes == {"new": 0o755, "gate": 0o755, "head.json": 0o644, ".clock": 0o644, ".lock": 0o600}


@pytest.mark.parametrize("url", ["lists.example", "ftp://a/", "http://", "http://a:b", "http://u:p@a/", "http://a/?b"])
def test_what_is_no_address(url: str) -> None:
    with pytest.raises(CallerError, match="no address of a list"):
        WebSource(url)
