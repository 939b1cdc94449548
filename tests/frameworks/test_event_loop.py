"""The asynchronous client never blocks its event loop. `conftest.py` checks the same for the integrations."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
from tests.support.enforcer.pending_calls import new_agent
from tests.support.enforcer.permits import running_sidecar
from tests.support.real_cluster import Cluster

from agent_consensus._discovery import SOCKET_FILE, dev_directory

pytestmark = pytest.mark.cluster

PROGRAM = Path(__file__).with_name("async_client.py")


@pytest.mark.parametrize("source", ["acp dev", "relative path", "IP address", "host name"])
def test_async_client_in_a_new_process_never_blocks_its_event_loop(
    bank: Cluster, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, source: str
) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.delenv("ACP_SIDECAR", raising=False)
    dev_directory(tmp_path).parent.mkdir(parents=True)
    dev_directory(tmp_path).symlink_to(bank.directory)
    agent = new_agent()
    with running_sidecar(bank, "--agent", agent) as sidecar:
        addresses = {
            "relative path": f"unix:{dev_directory(tmp_path).relative_to(tmp_path) / SOCKET_FILE}",
            "IP address": sidecar.address,
            "host name": sidecar.address.replace("127.0.0.1", "localhost"),
        }
        variables = os.environ | ({"ACP_SIDECAR": addresses[source]} if source in addresses else {})
        subprocess.run([sys.executable, PROGRAM, agent], cwd=tmp_path, env=variables, check=True)
