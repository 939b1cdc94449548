"""Each guard about people is removed once, and their tests must notice."""

from __future__ import annotations

import pytest
from tests.simulation import test_permit_bugs

RULES, PAGE = "unit/ledger/test_people.py", "security/test_verify_page.py -k person"
CLIENT = "unit/client/test_people.py"

BUGS = [
    (RULES, "consensus/rules.py", "self.people.get(name, outstanding)", "self.people.get(name)"),
    (RULES, "schema/voting_rules.py", " * (action != MEMBERSHIP)", ""),
    (RULES, "ledger/devices.py", "record.cluster != cluster or ", ""),
    (RULES, "ledger/devices.py", "record.device.record.person != record.person", "False"),
    (RULES, "ledger/devices.py", "return flaw_of_statement(record.device, cluster)", "pass"),
    (RULES, "ledger/devices.py", ", *inherited}", "}"),
    (RULES, "ledger/devices.py", "if not person.devices:", "if False:"),
    (RULES, "ledger/devices.py", "person.added > MAX_ADDITIONS", "False"),
    (RULES, "ledger/devices.py", " and PERSON + name in group", ""),
    (RULES, "ledger/devices.py", "> epoch.max_faulty", ">= epoch.max_faulty"),
    (RULES, "ledger/devices.py", "not self.changes", "False"),
    (RULES, "ledger/validate.py", "change.sequence != person.sequence", "False"),
    (RULES, "ledger/validate.py", "known.approvals.get(name)", "None"),
    (RULES, "ledger/validate.py", "if epoch <= last)", "if False)"),
    (RULES, "ledger/validate.py", "state.grown_ms.get(PERSON + name, 0)", "0"),
    (RULES, "ledger/validate.py", " or self.voided(item) is not None", ""),
    (RULES, "ledger/execution.py", "draft.changed_subjects or ", ""),
    ("unit/ledger/test_rules.py -k of_an_executor", "ledger/validate.py", "executors if is_of_executor else ", ""),
    ("unit/ledger/test_rules.py -k second_member", "ledger/validate.py", "{gone, _REMOVAL}", "{gone}"),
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
def test_a_removed_guard_is_noticed(tests: str, file: str, old: str, new: str) -> None:
    test_permit_bugs.test_a_removed_guard_is_noticed(tests, file, old, new)
