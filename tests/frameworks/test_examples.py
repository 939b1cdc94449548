"""Tests the example agents in deploy/examples/agents against a real cluster."""

from __future__ import annotations

import re
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import ModuleType

import pytest
from tests.support.permits import approvers_decide
from tests.support.real_cluster import Cluster

EXAMPLES = Path(__file__).parents[2] / "deploy" / "examples" / "agents"

pytestmark = pytest.mark.cluster


def example(name: str) -> ModuleType:
    """Import an example by its module name."""
    sys.path.insert(0, str(EXAMPLES))
    try:
        return __import__(name)
    finally:
        sys.path.remove(str(EXAMPLES))


@pytest.mark.parametrize(("name", "guide"), [("protected_function", "python"), ("langgraph_agent", "langchain")])
def test_permit_example_runs_allowed_and_approved_calls_only(
    bank: Cluster, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch, name: str, guide: str
) -> None:
    code = (EXAMPLES / f"{name}.py").read_text().partition('\n"""\n\n')[2]
    assert code in (EXAMPLES.parents[1] / "docs" / "integrations" / f"{guide}.md").read_text()
    monkeypatch.setenv("ACP_SIDECAR", bank.sidecar)
    with ThreadPoolExecutor() as pool:
        finished = pool.submit(example(name).main)
        approvers_decide(bank, "agent-7")
    finished.result()
    assert re.search(r"Transferred (899.50|900).*\n.*too much\nTransferred 4200", capsys.readouterr().out)
