"""At a terminal of 80 columns no table breaks a word, and none leaves anything out."""

from __future__ import annotations

import re
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.integration.cli.fake_cluster import FakeCluster
from tests.support.recorder import enrich

from acp_harness.__main__ import main as lab
from replication.cli.main import main

EXAMPLES = Path(__file__).parents[3] / "src" / "replication" / "examples"
POLICY = ("--file", str(EXAMPLES / "policies" / "node-1.toml"))
WIDE = 10_000
STYLES = re.compile(r"\x1b\[[\d;]*m")


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[FakeCluster]:
    with FakeCluster(tmp_path_factory.mktemp("tables") / "cluster") as found:
        record = found.recorder()
        enrich(record)
        record.vote("prop-0007", node_1="approve", node_2="approve")  # or it would be asked for
        record.lie("node-2")
        found.state.muted_for = {"node-2": 1_000}
        found.state.entries, found.state.epochs = record.entries(), record.epochs()
        found.state.closes_ms = 4_000_000_000_000
        yield found


@pytest.mark.parametrize(
    "command",
    [
        ("inbox",),
        ("proposals",),
        ("show", "1"),
        ("status",),
        ("doctor",),
        ("voters", "list"),
        ("audit", "log"),
        ("audit", "evidence"),
        ("report",),
        ("report", "--voter", "node-1"),
        ("faults",),
        ("faults", "--kinds"),
        ("policy", str(EXAMPLES / "incidents.jsonl"), *POLICY),
    ],
    ids=lambda words: " ".join(words[:3]),
)
def test_no_word_is_broken(
    cluster: FakeCluster,
    command: tuple[str, ...],
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    tmp_path: Path,
) -> None:
    monkeypatch.setenv("ACP_DIR", str(cluster.directory))
    evidence = '{"signal": "exfiltration of customer data", "destination": "paste.example", "bytes": 734003200}'
    if not cluster.state.proposals:
        for target in ("agent-42", "a-target-with-a-name-that-is-rather-long"):
            assert main(["propose", "quarantine", target, "--evidence", evidence, "--expiry", "0"]) == 0
        assert main(["vote", "1", "approve", "--node", "node-1", "--reason", "the same host was seen " * 5]) == 0
    shown = {}
    monkeypatch.setenv("TERM", "xterm")
    for width in (80, WIDE):
        monkeypatch.setenv("COLUMNS", str(width))
        capsys.readouterr()
        monkeypatch.setattr(sys.stdout, "isatty", lambda: True)
        (lab if command[0] == "faults" else main)(command)
        shown[width] = STYLES.sub("", capsys.readouterr().out)
    assert max(map(len, shown[80].splitlines())) <= 80
    words = {width: set(re.sub(r"\d+ (s|min)\b", "", text).split()) for width, text in shown.items()}
    assert words[80] == words[WIDE], "the same words, and whole"
