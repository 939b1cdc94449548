"""Queries of a verdict log, compared with a plain filter over all verdicts."""

from __future__ import annotations

import random
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest
from tests.support.enforcer.permits import request_for

from agent_consensus.formats.names import covers
from replication.node.tool_calls.verdicts import verdict_log, verdict_search
from replication.node.tool_calls.verdicts.verdict_log import VerdictLog
from replication.node.tool_calls.verdicts.verdict_search import StoredVerdict, VerdictQuery, count, find, prove, search
from replication.protocol.schema.tool_calls.permits import MINUTE_MS, PROBES, PermitVerdict, VerdictValue
from replication.protocol.verify.tool_calls.permits import _segment_root

NOW = 20_000_000 * MINUTE_MS
AGENTS = ("crew", "crew-2", "crew/a", "crew/a/b/c", "crew/a/b/d", "solo")
Logged = list[tuple[int, PermitVerdict]]


def append(log: VerdictLog, now_ms: int, value: str = "allow", size: int = 1, **fields: Any) -> list[PermitVerdict]:
    owner = fields.pop("owner", "enforcer")
    shadow = fields.pop("shadow", None)
    requests = [request_for("ab" * 32, now_ms, **fields) for _ in range(size)]
    verdicts = [
        PermitVerdict.to(request, number, VerdictValue(value), 'a "deny" reason', shadow=shadow)
        for number, request in enumerate(requests, log.next_number(now_ms, 0))
    ]
    log.append(owner, [request.account for request in requests], verdicts, now_ms)
    return verdicts


@pytest.fixture(scope="module")
def history(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, Logged]:
    """Return a log with interleaved accounts, several segments, probes, and a clock that was set back."""
    path = tmp_path_factory.mktemp("history") / "log"
    rng = random.Random(1)
    logged = Logged()
    log = VerdictLog(path)
    for step in range(150):
        now_ms = NOW + 2000 * step - 100_000 * (step > 100)
        value, shadow = rng.choice([("allow", None)] * 4 + [("deny", None), ("allow", VerdictValue.REVIEW)])
        [verdict] = append(log, now_ms, value, agent=rng.choice(AGENTS), tool=rng.choice("xy"), shadow=shadow)
        logged.append((now_ms, verdict))
        if step % 40 == 39:
            append(log, now_ms, "deny", owner=PROBES)
            log.seal()
        elif step % 7 == 0:
            log.flush()
    VerdictLog(path).close()  # The last verdicts are recovered from the tail.
    log._tail.close()
    log._connection.close()
    return path, logged


def pages(path: Path, query: VerdictQuery) -> Iterator[PermitVerdict]:
    page = search(path, query)
    yield from (stored.verdict for stored in page.verdicts)
    if page.has_more:
        yield from pages(path, query._replace(position=page.next))


@pytest.mark.parametrize("max_steps", [1, 20_000])
@pytest.mark.parametrize(
    "query",
    [
        VerdictQuery(11),
        VerdictQuery(5, agent="crew"),
        VerdictQuery(5, agent="crew/a/b/c"),
        VerdictQuery(3, agent="crew/a", tool="x", values=("deny", "review")),
        VerdictQuery(5, since_ms=NOW + 110_000, until_ms=NOW + 130_000),
        VerdictQuery(5, since_ms=NOW + 199_000),
        VerdictQuery(5, until_ms=NOW + 5000, values=("allow",)),
        VerdictQuery(5, tool="other"),
    ],
)
def test_search_in_both_directions_equals_a_plain_filter(
    history: tuple[Path, Logged], query: VerdictQuery, max_steps: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(verdict_search, "MAX_SEARCH_STEPS", max_steps)
    monkeypatch.setattr(verdict_search, "MAX_TIME_SCAN_ROWS", max_steps)
    path, logged = history
    expected = [
        verdict
        for time_ms, verdict in logged
        if query.since_ms <= time_ms <= query.until_ms
        and covers(query.agent, verdict.agent)
        and query.tool in ("", verdict.tool)
        and (not query.values or {verdict.value, verdict.shadow} & {*query.values})
    ]
    assert list(pages(path, query._replace(is_forward=True))) == expected
    assert list(pages(path, query)) == expected[::-1]


def test_find_returns_the_verdicts_on_known_requests_only(history: tuple[Path, Logged]) -> None:
    path, logged = history
    wanted = [verdict for _, verdict in logged[::10]]
    keys = [(verdict.request, verdict.enforcer, verdict.requested_ms) for verdict in wanted]
    assert {stored.verdict for stored in find(path, [*keys, ("00" * 32, "enforcer", NOW)])} == set(wanted)


def test_find_in_a_flood_with_one_request_time_reads_only_the_wanted_row(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with closing(VerdictLog(tmp_path / "log")) as log:
        for _ in range(30):
            [wanted, _] = append(log, NOW, size=2)
            log.flush()
    rows = list[object]()
    connection = sqlite3.connect(tmp_path / "log")
    connection.row_factory = lambda _, row: rows.append(row) or row  # type: ignore[func-returns-value]
    monkeypatch.setattr(sqlite3, "connect", lambda _, **__: connection)
    [stored] = find(tmp_path / "log", [(wanted.request, wanted.enforcer, NOW), ("00" * 32, wanted.enforcer, NOW)])
    assert (stored.verdict, len(rows)) == (wanted, 3)


def test_prove_in_a_large_account_stops_at_its_budget_and_survives_a_crash(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(verdict_log, "MAX_SUBTREE_SIZE", 4)
    monkeypatch.setattr(verdict_search, "MAX_SEARCH_STEPS", 8)
    log = VerdictLog(tmp_path / "log")
    verdicts = append(log, NOW, size=10)
    log.flush()
    verdicts += append(log, NOW, size=5)
    log._tail.close()
    log._connection.close()
    with closing(VerdictLog(tmp_path / "log")) as log:
        root = log.unrecorded[0].root
        log.mark_recorded(1)
    for start in (0, 8):
        [matches] = prove(tmp_path / "log", [verdict.number for verdict in verdicts[start:]])
        assert [verdict for verdict, _ in matches.verdicts] == verdicts[start : start + 8]
        assert {_segment_root(verdict, steps) for verdict, steps in matches.verdicts} == {root}


def test_prove_with_scattered_numbers_decodes_only_up_to_its_budget(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(verdict_search, "MAX_SEARCH_STEPS", 8)
    with closing(VerdictLog(tmp_path / "log")) as log:
        wanted = []
        for index in range(10):
            wanted.append(append(log, NOW, size=4, agent=f"agent-{index}")[2])
            log.flush()
        log.seal()
        log.mark_recorded(1)
    lookups = list[int]()
    chunk_of = verdict_search._chunk_of
    monkeypatch.setattr(verdict_search, "_chunk_of", lambda *args: lookups.append(args[1]) or chunk_of(*args))  # type: ignore[func-returns-value]
    [matches] = prove(tmp_path / "log", [1, *(verdict.number for verdict in wanted)])
    assert ([verdict for verdict, _ in matches.verdicts], len(lookups)) == (wanted[:2], 4)


def test_count_uses_shadow_values_and_omits_probes(history: tuple[Path, Logged]) -> None:
    path, logged = history
    for value, counts in count(path, NOW // MINUTE_MS, 2, 3).items():
        buckets = [(time_ms - NOW) // (2 * MINUTE_MS) for time_ms, verdict in logged if verdict.opinion == value]
        assert counts == [buckets.count(bucket) for bucket in range(3)]


def test_counts_outlast_dropped_verdicts_and_end_with_the_retention_period(tmp_path: Path) -> None:
    with closing(VerdictLog(tmp_path / "log")) as log:
        append(log, NOW, size=3)
        log.seal()
        log.mark_recorded(1)
        totals = []
        for expired_ms in (0, NOW + MINUTE_MS):
            log.trim(0, expired_ms)
            totals += count(tmp_path / "log", NOW // MINUTE_MS, 1, 1)[VerdictValue.ALLOW]
        assert (totals, log.largest_account()) == ([3, 0], None)
        assert log._connection.execute("SELECT 1 FROM requests UNION SELECT 1 FROM terms").fetchall() == []


@pytest.mark.parametrize("selection", [{"values": ("deny",)}, {"agent": "busy/rare"}, {"tool": "rare"}])
def test_search_for_a_rare_verdict_reads_no_other_chunk(
    tmp_path: Path, selection: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(verdict_search, "MAX_SEARCH_STEPS", 5)
    with closing(VerdictLog(tmp_path / "log")) as log:
        [rare] = append(log, NOW, "deny", agent="busy/rare", tool="rare")
        for step in range(10):
            log.flush()
            append(log, NOW + step, size=10, agent="busy/common")
    found: list[StoredVerdict] = search(tmp_path / "log", VerdictQuery(9, **selection)).verdicts
    assert [stored.verdict for stored in found] == [rare]
