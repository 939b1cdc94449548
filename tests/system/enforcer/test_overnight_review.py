"""A review under the voting rules of the deployment guides, on a real cluster whose clock skips the night."""

from __future__ import annotations

import os
import re
import subprocess
from pathlib import Path

import pytest
from tests.docs.pages import DOCS, ROOT, code_blocks
from tests.support.real_cluster import WAIT_SECONDS, Cluster, until
from tests.support.shifted_clock import DAY, ShiftedClock

from agent_consensus.errors import PermitPendingError
from replication.admin.local.local_cluster import ACP
from replication.admin.local.rules_file import read_rules
from replication.protocol.verify.genesis_file import load_genesis


def rules_in(page: str, pattern: str) -> str:
    blocks = code_blocks(DOCS / "operate" / page)
    (rules,) = [match[1] for _, code in blocks if (match := re.search(pattern, code, re.DOTALL))]
    return rules


RULES = {
    "four voters": rules_in("services.md", r"(\[approval\..*)"),
    "one voter": rules_in("one-voter.md", r"# rules.toml\n(.*)"),
    "Kubernetes": rules_in("kubernetes.md", r"'issuer.rules=(.*?)'"),
    "Compose": (ROOT / "deploy/compose/config/rules.toml").read_text(),
}


@pytest.mark.parametrize("deployment", RULES)
def test_rules_of_each_deployment_let_a_review_wait_a_day(deployment: str, tmp_path: Path) -> None:
    (tmp_path / "rules.toml").write_text(RULES[deployment])
    rules = read_rules(tmp_path / "rules.toml")
    assert (rules.window_ms("permit"), rules.expiry_ms("permit")) == (1000 * DAY, 0)


@pytest.mark.cluster
@pytest.mark.slow
def test_call_of_the_evening_runs_after_an_approval_in_the_morning(tmp_path: Path) -> None:
    clock = ShiftedClock(tmp_path)
    (tmp_path / "rules.toml").write_text(RULES["one voter"])
    (tmp_path / "policy.toml").write_text("tools.pay.review = true")

    def acp(*arguments: str) -> None:
        subprocess.run([*ACP, *arguments, "--dir", "c"], cwd=tmp_path, env=os.environ | clock.environment, check=True)

    try:
        acp("up", "--detach", "--rules", "rules.toml", "--policy", "policy.toml")
        permits = Cluster(tmp_path / "c", load_genesis(tmp_path / "c" / "genesis.json")).permits()
        until(lambda: permits.check("agent-7").allowed, "the sidecar has a status list")
        with pytest.raises(PermitPendingError) as pending:
            permits.permit("agent-7", "pay", {"amount": 1}, conversation="chat", wait=False)
        clock.go_to(16 / 24)
        until(lambda: permits.check("agent-7").allowed, "the sidecar has a status list of the morning")
        acp("approve", pending.value.proposal_id, "--yes", "--timeout", str(WAIT_SECONDS))
        assert next(permits.decisions("agent-7", wait=WAIT_SECONDS)).status == "approved"
        assert permits.permit("agent-7", "pay", {"amount": 1}, conversation="chat", wait=False)
    finally:
        acp("down")
