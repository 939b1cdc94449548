"""Tests of the hook command with a real sidecar and cluster. `tests/clients` adds the real coding agents."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from tests.support.enforcer.permits import approvers_decide, running_sidecar
from tests.support.real_cluster import Cluster, provisioned_cluster

from replication.enforcer.hooks.hook_config import hook_command
from replication.policy.settings import PolicyKind, PolicySettings

pytestmark = pytest.mark.cluster

ROOT = Path(__file__).resolve().parents[2]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    policy = PolicySettings(PolicyKind.FILE, str(ROOT / "src/replication/policies/coding-agents.toml"))
    with provisioned_cluster(tmp_path_factory.mktemp("hooks") / "c", policy=policy) as running:
        running.start_gate()
        yield running


@pytest.mark.slow
def test_hook_example_allows_denies_and_waits_for_approval(cluster: Cluster, tmp_path: Path) -> None:
    with running_sidecar(cluster, "--agent", "claude-code", address=f"unix:{cluster.directory}/s") as sidecar:
        command = [sys.executable, str(ROOT / "deploy/examples/agents/hook_demo.py")]
        environment = os.environ | {"ACP_SIDECAR": sidecar.address}
        example = subprocess.Popen(command, cwd=tmp_path, env=environment, stdout=subprocess.PIPE, text=True)
        try:
            approvers_decide(cluster, "claude-code")
            harmless, forbidden, pending, approved = example.communicate(timeout=60)[0].splitlines()
        finally:
            example.kill()
    assert harmless.endswith("permitted")
    assert "may not call Read" in forbidden
    assert "pending as prop-" in pending
    assert approved == "git push --force: permitted"


@pytest.mark.slow
def test_hook_approved_large_write_runs_once_and_only_on_same_file(cluster: Cluster, tmp_path: Path) -> None:
    arguments = {"file_path": "link", "content": "x" * 70_000}
    event = {"hook_event_name": "BeforeTool", "session_id": "s", "tool_name": "write_file", "tool_input": arguments}

    def run_hook(target: str, token_file: Path | None = tmp_path / "token") -> str:
        (tmp_path / "link").unlink(missing_ok=True)
        (tmp_path / "link").symlink_to(target)
        command = hook_command("gemini-cli", sidecar.address, token_file)
        event_json = json.dumps({**event, "cwd": str(tmp_path)})
        hook = subprocess.run(command, shell=True, cwd=tmp_path, input=event_json, capture_output=True, text=True)
        return "permitted" if hook.returncode == 0 else hook.stderr

    with running_sidecar(cluster) as sidecar:
        (tmp_path / "token").write_text(sidecar.token("gemini-cli"))
        assert "needs a token" in run_hook(".bashrc", None)
        assert "pending as" in run_hook(".bashrc")
        approvers_decide(cluster, "gemini-cli")
        assert "pending as" in run_hook(".zshrc")
        assert run_hook(".bashrc") == "permitted"
        assert "pending as" in run_hook(".bashrc")
        approvers_decide(cluster, "gemini-cli", "reject")
        cluster.settle()
        assert "denied in review, I looked at it" in run_hook(".zshrc")
