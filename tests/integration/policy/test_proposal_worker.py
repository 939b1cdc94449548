"""Tests of the monitor in the worker process that evaluates proposals."""

from __future__ import annotations

import asyncio
from pathlib import Path

from replication.consensus import VoteValue
from replication.policy.engine import Evaluation, PolicyInput
from replication.policy.settings import PolicyKind, PolicySettings
from replication.policy.worker import PolicyProcess


def write_call(path: str) -> PolicyInput:
    evidence = {"tool": "Write", "arguments": {"file_path": path, "content": "{}"}, "context": {}}
    return PolicyInput("enforcer", "permit", "agent-7", evidence, True, 0, 0, 0, "node-1")


def test_proposal_worker_on_a_pending_call_repeats_the_argument_checks_without_models(tmp_path: Path) -> None:
    (tmp_path / "monitor.toml").write_text('profile = "models"\n')
    settings = PolicySettings(PolicyKind.MONITOR, "monitor.toml")
    quarantine = PolicyInput("node-2", "quarantine", "agent-7", {}, False, 0, 0, 0, "node-1")

    async def evaluate() -> list[Evaluation]:
        process = PolicyProcess(settings, tmp_path, timeout_seconds=60.0, only_proposals=True)
        try:
            inputs = write_call(".claude/settings.json"), write_call("a.txt"), quarantine
            return [(await process.evaluate([policy_input]))[0] for policy_input in inputs]
        finally:
            await process.end()

    evaluations = asyncio.run(evaluate())
    assert [item.result and item.result.value for item in evaluations] == [VoteValue.REJECT, None, None]
    assert not any(item.diagnostics for item in evaluations)
