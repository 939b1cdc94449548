"""Tests for the packed TypeScript client: its unit tests, its metadata and the example of its guide."""

from __future__ import annotations

import json
from collections.abc import Iterator
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pytest
from tests.support.dev_cluster import DevCluster, dev_cluster
from tests.support.environment import require_programs
from tests.support.guides import Guide
from tests.typescript.project import PACKAGE, Node, call, run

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
    assert len(found) == 11
    assert found == [
        [kind.__name__, kind.__base__.__name__.replace("Exception", "Error"), kind.reason] for kind in classes
    ]


@pytest.fixture(scope="module")
def dev(project: Path) -> Iterator[DevCluster]:
    """Provide `acp dev` in a directory whose path is short enough for Unix sockets."""
    with TemporaryDirectory(prefix="acp-") as directory, pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_STATE_HOME", directory)
        with dev_cluster(project) as running:
            yield running


@pytest.mark.cluster
def test_example_of_guide_prints_documented_output(dev: DevCluster) -> None:
    require_programs("node", "npm")
    guide = Guide("integrations/typescript.md", replace={"../my-agent": "."})
    assert guide.dev_options == []
    guide.follow(dev, "reject")


@pytest.mark.cluster
@pytest.mark.parametrize(
    ("agent", "warning", "is_allowed"),
    [("trial", "only shadow mode allowed", True), ("sample-support", "context", False)],
)
def test_shadow_mode_or_missing_context_logs_warning(
    dev: DevCluster, agent: str, warning: str, is_allowed: bool
) -> None:
    node = Node(dev.project, f"unix:{dev.directory}/agent.sock")
    with node.start("calls.js", [call("permit", agent, {"amount": 9000})]) as program:
        (result,) = program.result()
    assert ("text" in result) == is_allowed
    assert warning in program.log.read_text()
