"""Each guard of the signed list is removed once, and the named test must notice."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from acp_harness.bugs import Bug, planted

GATE, HOST, EXECUTOR = (f"agents/test_{name}.py" for name in ("gate", "follower", "executor"))
FRESH = "ordering/test_freshness.py"
LIST = "ledger/test_listing.py"

BUGS = {  # by file: a text, what stands there instead, and the file and a part of the name of the test
    "ordering/freshness.py": [
        ("commit.record.height > head.height", "False", FRESH, "below_it"),
        ("require_signed(statement,", "(statement,", FRESH, "for_another"),
    ],
    "ordering/replica.py": [
        ("None if self.signing_disabled_reason else self._freshness", "self._freshness", FRESH, "forgotten"),
        ("header.state) == outcome", "outcome[3]) == outcome", FRESH, "another_list"),
    ],
    "ledger/validate.py": [("if action not in SELF_EXECUTING:", "if True:", LIST, "what_decisions")],
    "schema/epochs.py": [("self.newcomers, self.revision))", "self.newcomers, 0))", HOST, "leave_out")],
    "verify/replay.py": [("header.state == self._listing.root", "True", LIST, "cannot_sign")],
    "verify/status_list.py": [
        ("name == file_name(kind, digest)", "True", GATE, "fails_closed"),
        ("if known.ends:", "if False:", GATE, "open_nothing"),
        ("require(is_about_it,", "require(True,", GATE, "forged_head"),
        ("fresh.epoch >= latest.number", "True", GATE, "no_list_fresh"),
        ("fresh.voters == latest.digest", "True", GATE, "withheld"),
        ("known.check_quorum(", "(", GATE, "forged_head"),
    ],
    "gate/gate.py": [
        ("report.rank > head[1].rank", "True", GATE, "rolled_back"),
        ("self._clock.require_fresh(", "(", HOST, "frozen"),
        ("self._clock.load(", "(", HOST, "set_back"),
        ("self._clock.witness(", "(", HOST, "time_itself"),
    ],
    "gate/cache.py": [
        ("max(self._offset_ms, report", "(report", HOST, "set_back"),
        ("ahead_ms > 2 * rules.clock_bound_ms", "False", HOST, "future"),
        ("HEAD_FILE).unlink(missing_ok=True)", "HEAD_FILE)", HOST, "cannot_be_written"),
    ],
    "gate/sync.py": [
        ("report.rank >= self.report.rank", "True", HOST, "rolled_back"),
        ("if self._is_newest(report):  #", "if True:  #", HOST, "slow_mirror"),
        ("return is_current and", "return", HOST, "retired_keys"),
        ("progress.files[name] = check_file(name, ", "progress.files[name] = (", HOST, "not_whole"),
    ],
    "gate/sources.py": [(" and len(body) + len(event.data) <= limit", "", HOST, "answers_anything")],
    "executor/executor.py": [
        ("heard <= epoch.max_faulty", "False", EXECUTOR, "voter_alone"),
        ("self.follower.problem() is not None", "False", EXECUTOR, "too_old"),
        (" and due in self.follower.due() and", " and", EXECUTOR, "on_its_way"),
        ("report.digest != due.proposal", "False", EXECUTOR, "retired_keys"),
    ],
}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("file", "old", "new", "tests", "name"), [(file, *bug) for file, bugs in BUGS.items() for bug in bugs]
)
def test_removed_safety_check_is_detected(file: str, old: str, new: str, tests: str, name: str) -> None:
    command = [sys.executable, "-m", "pytest", "-xq", "--tb=no", "-opythonpath=.", f"tests/unit/{tests}", "-k", name]
    with planted(Bug(old, "", "", ((file, old, new),))) as environment:
        done = subprocess.run(command, cwd=Path(__file__).parents[2], env=environment, capture_output=True, check=False)
    assert b"1 failed" in done.stdout, done.stdout.decode()
