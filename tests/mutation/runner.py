"""Runs ordinary tests against a copy of the package that has one seeded bug."""

from __future__ import annotations

import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final
from xml.etree import ElementTree

import pytest

from acp_harness.bugs import broken_edit_error, inject
from acp_harness.source_edits import Edit

REPOSITORY: Final = Path(__file__).parents[2]


@dataclass(frozen=True)
class Mutant:
    """A seeded bug, together with the tests that must detect it.

    Attributes:
        name: The faulty behavior, as it appears in the test ID.
        test_file: The test file, relative to the repository.
        keyword: A substring of the names of the tests to run. An empty string selects the whole file.
        where: The name of the function or other definition to change, as in `Edit`.
        old: The source text of the safety check. It must occur exactly once in that definition.
        new: The replacement text.
    """

    name: str
    test_file: str
    keyword: str
    where: str
    old: str
    new: str

    @property
    def edits(self) -> tuple[Edit, ...]:
        """The source edits that inject the bug."""
        return (Edit(self.where, self.old, self.new),)


def first_failure(mutant: Mutant) -> str | None:
    """Run the mutant's tests with the bug injected, and describe the first failure.

    Returns:
        The name of the failed test and the first line of its error, or None if all tests pass.

    Raises:
        RuntimeError: The run proves nothing about the safety check, because the tests could not be collected or set up,
            or because the replacement text is itself broken.
    """
    with TemporaryDirectory(prefix="acp-mutant-") as directory, inject(mutant.edits) as environment:
        report = Path(directory) / "report.xml"
        command = [sys.executable, "-m", "pytest", "-xq", "--tb=native", f"--junitxml={report}"]
        command += ["-p", "no:cacheprovider", f"--basetemp={directory}/tmp"]
        # The project's `pythonpath` setting would put the unmodified package ahead of the copy.
        command += ["-o", "pythonpath=.", mutant.test_file, "-k", mutant.keyword]
        process = subprocess.run(command, cwd=REPOSITORY, env=environment, capture_output=True, text=True, check=False)
        output = process.stdout + process.stderr
        if process.returncode == pytest.ExitCode.OK:
            return None
        test = ElementTree.parse(report).find(".//testcase[failure]") if report.exists() else None
    if test is None:
        raise RuntimeError(f"pytest exited with code {process.returncode}, but no test failed:\n{output}")
    if error := broken_edit_error(output):
        raise RuntimeError(f"The replacement text of {mutant.name} is broken ({error}):\n{output}")
    message = test.findall("failure")[0].get("message", "").partition("\n")[0]
    return f"{test.get('name')}: {message:.200}"
