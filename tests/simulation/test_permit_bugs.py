"""Each enforcer of permits is removed once, and their tests must notice."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from acp_harness.bugs import Bug, planted

ANSWERING, TAKING, RECORDING = (f"unit/permits/test_{name}.py" for name in ("answering", "taking", "recording"))
CLUSTER = "cluster/test_permits.py -k "

BUGS = [
    (ANSWERING, "schema/permits.py", "if self._yes >= quorum:", "if self._yes >= quorum - 1:"),
    (
        ANSWERING,
        "schema/permits.py",
        "elif voter in self.missing:\n            self.missing.remove(",
        "else:\n            self.missing.discard(",
    ),
    (ANSWERING, "schema/permits.py", "if not verdict.is_about(self.request):", "if False:"),
    (ANSWERING, "schema/permits.py", " > self._yes + missing", ""),
    (ANSWERING, "schema/permits.py", "    read_object(bytes(request.arguments))\n", ""),
    (ANSWERING, "node/permit_evaluator.py", "abs(request.requested_ms - now_ms)", "0"),
    (ANSWERING, "node/permit_evaluator.py", ".isdisjoint(agents)", " is None"),
    (ANSWERING, "node/permit_evaluator.py", "if reason := self._insist(request, now_ms):", "if False:"),
    (ANSWERING, "node/permit_evaluator.py", "if now_ms < until_ms", "if False"),
    (ANSWERING, "node/permit_evaluator.py", "elif left[enforcer] > share:", "elif left.total() > share:"),
    (ANSWERING, "node/permit_evaluator.py", "reason) if reason else choice", "reason) if False else choice"),
    (ANSWERING, "node/rpc/permit_service.py", "core.blocking_hold(", "core.application.state.blocking_hold("),
    (TAKING, "verify/permits.py", 'voters, ("allow",))', 'voters, ("allow", "review"))'),
    (TAKING, "verify/permits.py", "        and proof.verdict.is_about(permit.request)\n", ""),
    (TAKING, "verify/permits.py", 'and proof.verifies(cluster, voters.key(voter) or b"")', ""),
    (TAKING, "verify/permits.py", "require(decided ==", "require(True or decided =="),
    (TAKING, "verify/permits.py", "require(report.authorizes,", "require(True,"),
    (TAKING, "verify/permits.py", "3 * present >= voters.n", "True"),
    (TAKING, "permits/client.py", "request.audience == self._name", "True"),
    (TAKING, "permits/client.py", "_now_ms() <= ends_ms", "True"),
    (TAKING, "permits/client.py", "given_ms > made_ms", "True"),
    (TAKING, "permits/client.py", "kept_ms = request.call", "kept_ms = request.digest"),
    (TAKING, "permits/client.py", "self._gate.require(request.agent)\n        #", "#"),
    (RECORDING, "verify/permits.py", "root.hex() == record.root", "True"),
    (RECORDING, "storage/verdict_log.py", "max(1000 * now_ms, ", "max("),
    (RECORDING, "ledger/validate.py", "record.first < end or ", ""),
    (RECORDING, "ledger/validate.py", "if proposal.requested_by and state", "if False and state"),
    (CLUSTER + "withdraws", "permits/transport.py", "if is_expired and", "if False and"),
    (RECORDING, "schema/voting_rules.py", "RELEASE.value, GOVERNANCE, PERMIT", "RELEASE.value, GOVERNANCE"),
    (CLUSTER + "900", "permits/client.py", "require(judged ==", "require(True or judged =="),
    (CLUSTER + "lies", "schema/permits.py", "if awaited and not batch.verifies", "if False and not batch.verifies"),
    (CLUSTER + "rely", "node/rpc/permit_service.py", "self._why_closed.cache_clear()\n        if ", "if "),
    (CLUSTER + "only_what", "node/rpc/permit_service.py", '("allow", "review")', '("allow", "review", "deny")'),
]


@pytest.mark.slow
@pytest.mark.parametrize(("tests", "file", "old", "new"), BUGS, ids=range(len(BUGS)))
def test_removed_safety_check_is_detected(tests: str, file: str, old: str, new: str) -> None:
    command = [sys.executable, "-m", "pytest", "-xq", "--tb=no", "-o", "pythonpath=.", *f"tests/{tests}".split()]
    with planted(Bug(old, "", "", ((file, old, new),))) as environment:
        done = subprocess.run(command, cwd=Path(__file__).parents[2], env=environment, capture_output=True, check=False)
    assert b"1 failed" in done.stdout, done.stdout.decode()
