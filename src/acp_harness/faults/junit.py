"""The results of runs as JUnit XML, which CI services show as tests. Each run is a suite, and each check a case."""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Final
from xml.etree import ElementTree

from acp_harness.faults.outcome import CheckResult, RunResult, Status, ineffective_faults
from replication._util.files import write_file
from replication._util.paths import make_directory

_NOT_XML: Final = re.compile("[^\t\n\r\x20-\ud7ff\ue000-\ufffd\U00010000-\U0010ffff]")
"""The characters that XML 1.0 forbids, even as references."""


def write_junit(path: Path, results: Sequence[RunResult]) -> None:
    """Write the results to a file, or raise `OperatorError` if that fails."""
    root = ElementTree.Element("testsuites", name="acp-harness")
    for result in results:
        name = f"{result.name} (seed {result.plan.seed})"
        suite = ElementTree.SubElement(root, "testsuite", name=name, time=f"{result.seconds:.3f}")
        for check in (_injection(result), *result.checks):
            _add_case(suite, name, check)
    for element in (root, *root):
        counts = {"tests": "testcase", "failures": "failure", "errors": "error", "skipped": "skipped"}
        element.attrib |= {key: str(len(element.findall(f".//{tag}"))) for key, tag in counts.items()}
    ElementTree.indent(root)
    text = _NOT_XML.sub(lambda match: ascii(match[0])[1:-1], ElementTree.tostring(root, encoding="unicode"))
    with suppress(OSError):  # `write_file` reports it.
        make_directory(path.parent, parents=True)
    write_file(path, f'<?xml version="1.0" encoding="UTF-8"?>\n{text}\n'.encode())


def _injection(result: RunResult) -> CheckResult:
    """Return a case for the faults, without which a run that is NOT RUN could have only cases that passed."""
    reason = "; ".join(ineffective_faults(result.faults) if result.checks else result.reasons)
    status = Status.NOT_RUN if reason else Status.PASSED
    return CheckResult(
        "fault-injection", "Every fault took effect.", status, f"{len(result.faults)} faults", (), reason
    )


def _add_case(suite: ElementTree.Element, suite_name: str, check: CheckResult) -> None:
    case = ElementTree.SubElement(suite, "testcase", classname=suite_name, name=check.name)
    if check.status is Status.FAILED:
        ElementTree.SubElement(case, "failure", message=check.violations[0]).text = "\n".join(check.violations)
    elif check.status is Status.NOT_RUN:
        ElementTree.SubElement(case, "skipped", message=f"NOT RUN: {check.reason or 'no data to examine'}")
    ElementTree.SubElement(case, "system-out").text = f"{check.description}\n{check.detail}"
