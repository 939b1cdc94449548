"""Tests for the packed TypeScript client: its unit tests, its metadata and the example of its guide."""

from __future__ import annotations

import json
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest
from tests.support.dev_cluster import dev_cluster
from tests.support.guides import follow_guide
from tests.typescript.project import EXAMPLE, PACKAGE, run

import replication
from agent_consensus import calls, errors

PRINT_ERRORS = """
import * as client from "agent-consensus-client";
const classes = Object.values(client).filter((item) => item.prototype instanceof Error);
const describe = (kind) => [new kind({}).name, Object.getPrototypeOf(kind).name, new kind({}).code];
console.log(JSON.stringify(classes.map(describe)));
"""


def test_unit_tests_pass(project: Path) -> None:
    assert "# fail 0\n" in run("node", "--test-reporter=tap", "unit.js", cwd=project)


def test_package_has_product_version_and_no_dependency() -> None:
    package = json.loads((PACKAGE / "package.json").read_text())
    assert (package["version"], package.get("dependencies")) == (replication.__version__, None)


def test_errors_have_names_bases_and_codes_of_python_client(project: Path) -> None:
    found = json.loads(run("node", "--input-type=module", "--eval", PRINT_ERRORS, cwd=project))
    classes: list[Any] = [getattr(errors, name, None) or getattr(calls, name) for name, _, _ in found]
    assert len(found) == 9
    assert found == [
        [kind.__name__, kind.__base__.__name__.replace("Exception", "Error"), kind.reason] for kind in classes
    ]


@pytest.mark.cluster
def test_example_of_guide_prints_documented_output(project: Path) -> None:
    with TemporaryDirectory(prefix="acp-") as directory, dev_cluster(Path(directory)) as dev:
        follow_guide(dev, "typescript", "node", project / EXAMPLE.name)
