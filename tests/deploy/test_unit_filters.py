"""Each service does its job under the system call filter of its unit. tests/engines runs the units in full."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
from tests.support.admin.unit_filter import UNITS
from tests.support.environment import require_programs

pytestmark = pytest.mark.external

ROOT = Path(__file__).parents[2]
VERIFICATION = "system/ui/test_console_verification.py::test_verification_reports_every_copy_as_the_command_does"
NOTIFIER_AND_PUBLISHER = "e2e/test_notify.py::test_notifier_reports_pending_vote_approval_and_missing_execution"
JOBS = {
    "acp-backup@.service": "e2e/test_backup.py::test_node_restored_from_backup_rejoins_cluster",
    "acp-console.service": VERIFICATION,
    "acp-executor@.service": "e2e/test_executor.py::test_executor_reports_failed_action_and_ignores_unselected_actions",
    "acp-intake.service": "e2e/test_intake.py::test_intake_serves_tls",
    "acp-issuer.service": "system/admin/test_issuer.py::test_service_renews_its_own_certificates",
    "acp-node@.service": "e2e/test_voter_functions.py::test_human_votes_late_for_a_function_that_has_no_answer",
    "acp-notify.service": NOTIFIER_AND_PUBLISHER,
    "acp-publish.service": NOTIFIER_AND_PUBLISHER,
    "acp-sidecar.service": (
        "system/enforcer/test_sidecar.py::test_permit_client_through_sidecar_follows_call_life_cycle"
    ),
}
"""For each unit, a test that makes its service work."""


def python_under(unit, *arguments):
    require_programs("systemd-analyze")  # It depends on libseccomp.
    command = [sys.executable, "-m", "tests.support.admin.unit_filter", unit, sys.executable, *arguments]
    environment = {name: value for name, value in os.environ.items() if not name.startswith("PYTEST_")}
    return subprocess.run(command, cwd=ROOT, env=environment, capture_output=True, text=True, check=False)


def test_every_unit_has_a_job():
    # acp-epochs needs root and an installed host, so only tests/engines runs it.
    assert {unit.name for unit in UNITS.glob("*.service")} == {*JOBS, "acp-epochs.service"}


@pytest.mark.parametrize(
    ("code", "error"),
    [("import os; os.nice(1)", "PermissionError"), ("import socket; socket.socket(16, 3)", "Address family")],
    ids=["system call", "address family"],
)
def test_filter_forbids_what_the_unit_does(code, error):
    assert error in python_under("acp-console.service", "-c", code).stderr


@pytest.mark.parametrize(
    "unit", [pytest.param(unit, marks=() if job == VERIFICATION else pytest.mark.slow) for unit, job in JOBS.items()]
)
def test_service_does_its_job_under_the_filter_of_its_unit(unit):
    result = python_under(unit, "-m", "pytest", "-m", "", "-q", "-p", "no:cacheprovider", f"tests/{JOBS[unit]}")
    assert result.returncode == 0, result.stdout + result.stderr
    assert "1 passed" in result.stdout
