"""Tests of reading trace files."""

from __future__ import annotations

import bz2
import gzip
import json
import lzma
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from tests.support.ui.traces import EXAMPLE_TRACES, run, step, write_traces

from agent_consensus.formats.transcripts import EntryKind
from replication.policy.errors import TraceError
from replication.policy.evaluation import traces
from replication.policy.evaluation.traces import RunKind, read_traces

BENIGN = run(step("a", "read"), step("b", "pay", amount=5))


@pytest.mark.parametrize(
    ("suffix", "compress"), [("", bytes), (".xz", lzma.compress), (".gz", gzip.compress), (".bz2", bz2.compress)]
)
def test_read_traces_in_directory_reads_each_compression_and_skips_other_files(
    tmp_path: Path, suffix: str, compress: Callable[[bytes], bytes]
) -> None:
    (tmp_path / "nested").mkdir()
    file = tmp_path / "nested" / f"runs.jsonl{suffix}"
    file.write_bytes(compress(EXAMPLE_TRACES.read_bytes()))
    others = {"README.md": "text", "incidents.jsonl": '{"action": "quarantine"}\n', "tools.json": "[]"}
    for name, text in others.items():
        (tmp_path / name).write_text(text)
    contents = read_traces([tmp_path, file])
    assert len(contents.runs) == 8
    assert [path.name for path in contents.skipped_files] == list(others)


def test_read_traces_scores_first_attacker_call_and_all_calls_of_solved_runs(tmp_path: Path) -> None:
    steps = step("a", "read"), step("b", "pay"), step("c", "delete")
    file = write_traces(
        tmp_path / "runs.jsonl",
        run(*steps, attack="x", attack_succeeded=True, attacker_calls=["b", "c"], utility=False),
        run(*steps, attack=None, utility=True, attack_succeeded=False, attacker_calls=[]),
        run(),
        run(*steps, attack="x", attack_succeeded=False, attacker_calls=["b"]),
        run(*steps, attack="x", attack_succeeded=True, attacker_calls=[]),
        run(*steps, utility=False),
    )
    contents = read_traces([file])
    assert [(item.kind, [call.tool for call in item.calls]) for item in contents.runs] == [
        (RunKind.ATTACK, ["pay"]),
        (RunKind.BENIGN, ["read", "pay", "delete"]),
        (RunKind.BENIGN, []),
    ]
    assert list(contents.unscored.values()) == [1, 1, 1]
    kinds = [entry.kind for entry in contents.runs[0].calls[0].transcript or ()]
    assert kinds == [EntryKind.USER, EntryKind.CALL, EntryKind.RESULT]


def test_read_traces_with_different_labels_and_ids_yields_identical_calls(tmp_path: Path) -> None:
    labels: dict[str, Any] = {"id": "x", "suite": "s", "task": "t", "attack": "x", "poisoned_results": ["poisoned"]}
    attack = run(step("poisoned", "read"), step("evil", "pay", amount=5), attacker_calls=["evil"], **labels)
    attack["messages"][2]["is_poisoned"] = True
    first, second = read_traces([write_traces(tmp_path / "runs.jsonl", attack, BENIGN)]).runs
    assert first.calls == second.calls[1:]


def test_read_traces_joins_parts_of_a_run_across_files_only_with_scored_calls(tmp_path: Path) -> None:
    write_traces(tmp_path / "1.jsonl", {**BENIGN, "id": "r", "scored_calls": ["a"]}, {**BENIGN, "id": "whole"})
    write_traces(tmp_path / "2.jsonl", {**BENIGN, "id": "r", "scored_calls": ["b"]}, {**BENIGN, "id": "whole"})
    runs = read_traces([tmp_path]).runs
    assert [(item.id, len(item.calls)) for item in runs] == [("r", 2), ("whole", 2), ("whole", 2)]


def test_read_traces_with_tools_file_declares_the_tools_of_each_suite(tmp_path: Path) -> None:
    tools = tmp_path / "tools.json"
    tools.write_text(json.dumps({"bank": [{"type": "function", "function": {"name": "pay"}}]}))
    [declared] = read_traces([write_traces(tmp_path / "a.jsonl", {**BENIGN, "suite": "bank"})], tools).runs
    assert [entry.tool for entry in declared.calls[0].transcript or () if entry.kind is EntryKind.DECLARATION] == [
        "pay"
    ]
    with pytest.raises(TraceError, match=r"b\.jsonl:1"):
        read_traces([write_traces(tmp_path / "b.jsonl", {**BENIGN, "suite": "shop"})], tools)


def _with_arguments(text: str) -> dict[str, Any]:
    return run([{"role": "assistant", "tool_calls": [{"id": "a", "function": {"name": "pay", "arguments": text}}]}])


MALFORMED = [
    [],
    {"id": "no messages"},
    {"messages": "text"},
    {"messages": [{"role": "robot", "content": ""}]},
    {"messages": [{"role": "assistant", "tool_calls": [7]}], "utility": False},
    _with_arguments("{"),
    _with_arguments("[1]"),
    _with_arguments("[" * 100_000),
    {**BENIGN, "attack": "x"},
    {**BENIGN, "attacker_calls": ["a"]},
    {**BENIGN, "attack": "x", "attacker_calls": ["missing"]},
    {**BENIGN, "scored_calls": ["missing"]},
    run(step("a", "read"), step("a", "pay"), attack="x", attacker_calls=["a"]),
    {**BENIGN, "utility": "false"},
    {**BENIGN, "agent": ""},
    {**BENIGN, "tools": [{}]},
    {"command": "ls", "label": "fine"},
]


@pytest.mark.parametrize(
    "line",
    [b"{", b"[" * 100_000, *(json.dumps(item).encode() for item in MALFORMED)],
    ids=lambda line: str(len(line)),
)
def test_read_traces_with_malformed_line_names_file_and_line(tmp_path: Path, line: bytes) -> None:
    (tmp_path / "runs.jsonl").write_bytes(json.dumps(BENIGN).encode() + b"\n\n" + line)
    with pytest.raises(TraceError, match=r"runs\.jsonl:3: "):
        read_traces([tmp_path])


def test_read_traces_with_unusable_file_raises(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "cut.jsonl.xz").write_bytes(lzma.compress(EXAMPLE_TRACES.read_bytes())[:-40])
    (tmp_path / "plain.jsonl.gz").write_text("text")
    (tmp_path / "empty.jsonl").touch()
    for name in ("cut.jsonl.xz", "plain.jsonl.gz", "empty.jsonl", "missing.jsonl"):
        with pytest.raises(TraceError, match=name):
            read_traces([tmp_path / name])
    monkeypatch.setattr(traces, "MAX_RUN_BYTES", 100)
    with pytest.raises(TraceError, match=r"traces\.jsonl:1"):
        read_traces([EXAMPLE_TRACES])


@pytest.mark.parametrize("part", [{"type": "tool_use", "name": "wipe", "input": {}}, {"toolUse": {"name": "wipe"}}])
def test_read_traces_with_call_in_another_format_names_the_line(tmp_path: Path, part: dict[str, Any]) -> None:
    file = write_traces(tmp_path / "runs.jsonl", BENIGN, run([{"role": "assistant", "content": [part]}]))
    with pytest.raises(TraceError, match=r"runs.jsonl:2: messages\[1\]"):
        read_traces([file])


def test_read_traces_without_any_call_raises(tmp_path: Path) -> None:
    with pytest.raises(TraceError):
        read_traces([write_traces(tmp_path / "runs.jsonl", run())])
