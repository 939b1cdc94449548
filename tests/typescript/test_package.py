"""Tests for the packed TypeScript client: its unit tests, its metadata and the example of its guide."""

from __future__ import annotations

import json
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest
from tests.docs.pages import DOCS, code_blocks
from tests.docs.test_tutorials import matches
from tests.support.real_cluster import run_acp
from tests.support.sidecar import EXAMPLES
from tests.typescript.project import EXAMPLE, PACKAGE, Node, run

import replication
from agent_consensus import calls, errors

GUIDE = DOCS / "integrations" / "typescript.md"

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
    assert ("js", EXAMPLE.read_text()) in list(code_blocks(GUIDE))
    with TemporaryDirectory(prefix="acp-") as parent:
        directory = Path(parent) / "demo"
        try:
            policy = f"cel:{EXAMPLES}/policies/payments.toml"
            started = run_acp("up", "--detach", "--policy", policy, directory=directory, seconds=180)
            assert started.code == 0, started
            with Node(project, f"unix:{directory}/agent.sock").start(EXAMPLE.name) as program:
                program.wait_for_log("prop-0001")
                for voter in ("node-1", "node-2", "node-3"):
                    voted = run_acp("vote", "prop-0001", "approve", "--node", voter, "--yes", directory=directory)
                    assert voted.code == 0, voted
                *before, approved, read, finished = program.output().splitlines()
        finally:
            run_acp("down", directory=directory)
    outputs = ["\n".join([*before, program.log.read_text()]), f"{approved}\n{read}\n{finished}"]
    expected = [code for language, code in code_blocks(GUIDE) if language == "text"]
    assert [matches(*pair) for pair in zip(expected, outputs, strict=True)] == [True, True], outputs
