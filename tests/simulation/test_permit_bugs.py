"""Each guard of permits is removed once, and their tests must notice."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from acp_lab.bugs import Bug, planted

ANSWERING, TAKING, RECORDING = (f"unit/permits/test_{name}.py" for name in ("answering", "taking", "recording"))
CLUSTER = "cluster/test_permits.py -k "

BUGS = [
    (ANSWERING, "permits.py", "if self._yes >= quorum:", "if self._yes >= quorum - 1:"),
    (
        ANSWERING,
        "permits.py",
        "elif member in self.missing:\n            self.missing.remove(",
        "else:\n            self.missing.discard(",
    ),
    (ANSWERING, "permits.py", "if not answer.is_about(self.request):", "if False:"),
    (ANSWERING, "permits.py", " > self._yes + missing", ""),
    (ANSWERING, "permits.py", "    read_object(bytes(request.arguments))\n", ""),
    (ANSWERING, "policy/permits.py", "abs(request.asked_ms - now_ms)", "0"),
    (ANSWERING, "policy/permits.py", ".isdisjoint(agents)", " is None"),
    (ANSWERING, "policy/permits.py", "if reason := self._insist(request, now_ms):", "if False:"),
    (ANSWERING, "policy/permits.py", "if now_ms < until_ms", "if False"),
    (ANSWERING, "policy/permits.py", "elif left[guard] > share:", "elif left.total() > share:"),
    (ANSWERING, "policy/permits.py", "reason) if reason else choice", "reason) if False else choice"),
    (ANSWERING, "node/permits.py", "core.blocking_hold(", "core.application.state.blocking_hold("),
    (TAKING, "verify/permits.py", 'members, ("yes",))', 'members, ("yes", "people"))'),
    (TAKING, "verify/permits.py", "        and proof.answer.is_about(permit.request)\n", ""),
    (TAKING, "verify/permits.py", 'and proof.verifies(cluster, members.key(member) or b"")', ""),
    (TAKING, "verify/permits.py", "require(decided ==", "require(True or decided =="),
    (TAKING, "verify/permits.py", "require(report.authorises,", "require(True,"),
    (TAKING, "verify/permits.py", "3 * present >= members.n", "True"),
    (TAKING, "agents/permits.py", "request.taker == self._name", "True"),
    (TAKING, "agents/permits.py", "_now_ms() <= ends_ms", "True"),
    (TAKING, "agents/permits.py", "given_ms > made_ms", "True"),
    (TAKING, "agents/permits.py", "kept_ms = request.call", "kept_ms = request.digest"),
    (TAKING, "agents/permits.py", "self._gate.require(request.agent)\n        #", "#"),
    (RECORDING, "verify/permits.py", "root.hex() == record.root", "True"),
    (RECORDING, "ledger/answers.py", "max(1000 * now_ms, ", "max("),
    (RECORDING, "ledger/rulebook.py", "record.first < end or ", ""),
    (RECORDING, "ledger/rulebook.py", "if proposal.asked_by and state", "if False and state"),
    (CLUSTER + "withdraws", "client/permits.py", "if is_expired and", "if False and"),
    (RECORDING, "identity/rules.py", "RELEASE.value, MEMBERSHIP, PERMIT", "RELEASE.value, MEMBERSHIP"),
    (CLUSTER + "900", "agents/permits.py", "require(judged ==", "require(True or judged =="),
    (CLUSTER + "lies", "permits.py", "if awaited and not batch.verifies", "if False and not batch.verifies"),
    (CLUSTER + "rely", "node/permits.py", "self._why_closed.cache_clear()\n        if ", "if "),
    (CLUSTER + "only_what", "node/permits.py", '("yes", "people")', '("yes", "people", "no")'),
]


@pytest.mark.slow
@pytest.mark.parametrize(("tests", "file", "old", "new"), BUGS, ids=range(len(BUGS)))
def test_a_removed_guard_is_noticed(tests: str, file: str, old: str, new: str) -> None:
    command = [sys.executable, "-m", "pytest", "-xq", "--tb=no", "-o", "pythonpath=.", *f"tests/{tests}".split()]
    with planted(Bug(old, "", "", ((file, old, new),))) as environment:
        done = subprocess.run(command, cwd=Path(__file__).parents[2], env=environment, capture_output=True, check=False)
    assert b"1 failed" in done.stdout, done.stdout.decode()
