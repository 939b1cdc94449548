"""Run the commands of the operator guides in deploy/docs/operate on hosts in separate network namespaces."""

from __future__ import annotations

import json
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import NoReturn

import pytest
from tests.docs.pages import ROOT
from tests.support.admin.deployment import ADDED_NODE, INITIAL_NODES, parse_block
from tests.support.environment import require_programs

from acp_harness.faults.testbed.namespaces import fresh_network_command, namespaces_unavailable_reason

pytestmark = [pytest.mark.cluster, pytest.mark.slow, pytest.mark.timeout(1200)]


def test_operator_guide_commands_deploy_and_maintain_cluster_on_separate_hosts(
    tmp_path: Path, not_run: Callable[[str], NoReturn]
) -> None:
    require_programs("curl", "ip", "nsenter", "setsid", "unshare")
    reason = namespaces_unavailable_reason()
    if reason is not None:
        not_run(reason)
    result = subprocess.run(
        [*fresh_network_command(), sys.executable, "-m", "tests.support.admin.deployment", str(tmp_path)],
        cwd=ROOT,
        capture_output=True,
        text=True,
        timeout=1100,
        check=False,
    )
    assert result.returncode == 0, result.stderr
    observations = json.loads(result.stdout)
    assert observations["unused_blocks"] == [], "every sh block must run"

    assert len(observations["executions"]) == 5
    for target, execution in observations["executions"].items():
        assert execution == {"decision": "approved", "executors": ["executor-1"]}
        assert f'"target":"{target}"' in observations["executor_input"]
    for documented_output in (
        "The decision certificate is valid and AUTHORIZES",
        "The audit log is valid",
        "checkpoint  0",
        "Recovery digest:",
    ):
        assert documented_output in result.stderr

    failover = observations["failover"]
    assert all(view > failover["view_before"] for view in failover["views_after"])
    assert set(failover["coordinators"]) < set(INITIAL_NODES) - {failover["killed"]}
    assert failover["unreachable"] == [failover["killed"]]
    assert any("the node is unreachable" in message for message in failover["doctor"]), failover["doctor"]
    assert failover["can_decide"] == [True, True]
    assert observations["quorum_loss"] == {"can_decide": False, "unreachable": ["node-4", ADDED_NODE]}

    # Each signing key exists only on its own host, and private keys leave a host only in encrypted backups.
    key_locations = {key.relative_to(tmp_path).parts[:2] for key in tmp_path.rglob("signing.pem")}
    assert all(node_dir == host.removesuffix("-lost") for host, node_dir in key_locations), key_locations
    keys = [key.read_bytes() for key in tmp_path.rglob("keys/signing.pem") if "-lost" not in str(key)]
    assert len(keys) == len(set(keys)) == len(INITIAL_NODES) + 1
    assert not [file for file in tmp_path.rglob("*.json") if b"PRIVATE" in file.read_bytes()]


@pytest.mark.parametrize("info", ["sh", 'sh title="On an unknown host"'])
def test_guide_parser_rejects_code_block_for_unknown_host(info: str) -> None:
    with pytest.raises(ValueError, match="titles"):
        parse_block(info, "acp status\n")
