"""Each guard about approvers is removed once, and their tests must notice."""

from __future__ import annotations

import pytest
from tests.simulation import test_permit_bugs

RULES = "unit/ledger/test_approvers.py"
PAGE = "security/test_verify_page.py -k approver"
CLIENT = "unit/client/test_approvers.py"

BUGS = [
    (RULES, "consensus/rules.py", "self.approvers.get(name, outstanding)", "self.approvers.get(name)"),
    (RULES, "schema/voting_rules.py", " * (action != GOVERNANCE)", ""),
    (RULES, "ledger/devices.py", "record.cluster != cluster or ", ""),
    (RULES, "ledger/devices.py", "record.device.record.approver != record.approver", "False"),
    (RULES, "ledger/devices.py", "return flaw_of_statement(record.device, cluster)", "pass"),
    (RULES, "ledger/devices.py", ", *inherited}", "}"),
    (RULES, "ledger/devices.py", "if not approver.devices:", "if False:"),
    (RULES, "ledger/devices.py", "approver.added > MAX_ADDITIONS", "False"),
    (RULES, "ledger/devices.py", " and APPROVER + name in group", ""),
    (RULES, "ledger/devices.py", "> epoch.max_faulty", ">= epoch.max_faulty"),
    (RULES, "ledger/devices.py", "not self.changes", "False"),
    (RULES, "ledger/validate.py", "change.sequence != approver.sequence", "False"),
    (RULES, "ledger/validate.py", "known.approvals.get(name)", "None"),
    (RULES, "ledger/validate.py", "if epoch <= last)", "if False)"),
    (RULES, "ledger/validate.py", "state.quota_used_until_ms.get(APPROVER + name, 0)", "0"),
    (RULES, "ledger/validate.py", " or self.voided(item) is not None", ""),
    (RULES, "ledger/execution.py", "draft.changed_subjects or ", ""),
    ("unit/ledger/test_rules.py -k of_an_executor", "ledger/validate.py", "executors if is_of_executor else ", ""),
    ("unit/ledger/test_rules.py -k second_voter", "ledger/validate.py", "{gone, _REMOVAL}", "{gone}"),
    ("unit/ledger/test_rules.py -k twice", "verify/replay.py", " or root not in self._batches", " or True"),
    ("unit/node/test_voter.py", "node/local_voter.py", " and gets_early_votes(proposal)", ""),
    (RULES, "storage/database.py", "item.approvals.values()", "()"),
    (RULES, "verify/replay.py", "tally.approvals == item.approvals", "True"),
    (PAGE, "verify/certificate.py", "signed == sorted(counted)", "True"),
    (PAGE, "verify/devices.py", " and statement.verifies()", ""),
    (CLIENT, "client/async_client.py", "> epoch.max_faulty and is_wanted", "and is_wanted"),
]


@pytest.mark.slow
@pytest.mark.parametrize(("tests", "file", "old", "new"), BUGS, ids=range(len(BUGS)))
def test_removed_safety_check_is_detected(tests: str, file: str, old: str, new: str) -> None:
    test_permit_bugs.test_removed_safety_check_is_detected(tests, file, old, new)
