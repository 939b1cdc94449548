"""The procedure of troubleshooting.md for a change of all voters' addresses. New ports stand for the new addresses."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
from tests.docs.pages import DOCS
from tests.e2e.conftest import MakeCluster
from tests.support.real_cluster import run_acp, until

from agent_consensus.errors import PermitUnavailableError
from replication.admin.enrollment.addresses import pick_free_ports
from replication.policy.settings import PolicyKind, PolicySettings

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


def test_guide_after_all_addresses_change_brings_back_a_running_sidecar(
    make_cluster: MakeCluster, tmp_path: Path
) -> None:
    guide = (DOCS / "operate/troubleshooting.md").read_text().partition("## Reconnect voters")[2].partition("\n#")[0]
    replace, vote, update = re.findall(r"`acp (.+?)`", guide)
    (tmp_path / "policy.toml").write_text("[tools.read]\nreads = true\n")
    cluster = make_cluster(policy=PolicySettings(PolicyKind.FILE, str(tmp_path / "policy.toml")))
    cluster.start_gate()

    def on(node: str, command: str) -> str:
        result = run_acp(*command.split(), "--node-dir", str(cluster.node_dir(node)))
        assert result.code == 0, result
        return result.out

    def allows_call() -> bool:
        try:
            with cluster.permits() as permits:
                permits.permit("agent-7", "read", {}, wait=False, messages=[{"role": "user", "content": "Read."}])
        except PermitUnavailableError:
            return False
        return True

    until(allows_call, "calls work at the old addresses")
    addresses = {node: f"127.0.0.1:{port}" for node, port in zip(cluster.ids, pick_free_ports(4), strict=True)}
    files = {node: cluster.node_dir(node) / "config.toml" for node in cluster.ids}
    moved = {
        node: re.sub('(?m)^listen = ".+"', f'listen = "{addresses[node]}"', files[node].read_text(), count=1)
        for node in files
    }

    def restart(node: str, config: str) -> None:
        cluster.stop(node)
        files[node].write_text(config)
        cluster.start_node(node)

    def is_ready(node: str) -> bool:
        return run_acp("node", "health", "--service", "ready", "--node-dir", str(cluster.node_dir(node))).code == 0

    for node in cluster.ids:
        restart(node, moved[node])
    assert not allows_call()
    for place in ("--node-dir", str(cluster.node_dir("node-1"))), ("--dir", str(cluster.directory), "--role", "viewer"):
        until(lambda: "addresses have changed" in run_acp("doctor", "--json", *place).out, "the doctor names the guide")  # noqa: B023

    for node in cluster.ids:
        peers = "".join(f'{peer} = "{address}"\n' for peer, address in addresses.items() if peer != node)
        restart(node, f"{moved[node]}\n[peers]\n{peers}")
    for node, address in addresses.items():
        until(lambda: all(map(is_ready, cluster.ids)), "the nodes have a quorum")
        proposal = on("node-1", replace.replace("NAME", node).replace("HOST:PORT", address)).strip()
        for voter in cluster.ids[:3]:
            on(voter, f"{vote.replace('PROPOSAL', proposal)} --yes")
    for node in cluster.ids:
        restart(node, moved[node])
        until(lambda: all(map(is_ready, cluster.ids)), "the node is back")

    assert not allows_call()
    command = update.replace("DIR", str(cluster.directory)).replace("NAME=HOST:PORT", f"node-2={addresses['node-2']}")
    assert run_acp(*command.split()).code == 0
    until(allows_call, "calls work at the new addresses")
    until(lambda: on("node-1", "status").startswith("Healthy"), "the cluster is healthy")
