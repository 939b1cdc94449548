"""`acp audit verify` on real nodes, one of whose disks is altered while it runs."""

from __future__ import annotations

import re

import pytest
from tests.e2e.conftest import MakeCluster

from replication.cli.common.main import ExitCode

pytestmark = pytest.mark.cluster


def test_audit_verify_finds_an_entry_that_was_altered_on_a_running_nodes_disk(make_cluster: MakeCluster) -> None:
    cluster = make_cluster()  # A policy's late vote would make the node write the altered pages again.
    with cluster.client() as client:
        cluster.approve(client.propose("quarantine", "agent-8"))
    cluster.settle()
    assert cluster.acp("audit", "verify").code == ExitCode.OK
    for path in (cluster.node_dir("node-3") / "data").glob("ledger.db*"):
        with path.open("r+b") as file:  # In place, because the node holds the database's lock.
            for match in re.finditer(rb'"actor_id":"node-\d","data":\{"index"', file.read()):
                file.seek(match.start() + len('"actor_id":"node-'))
                file.write(b"9")
    result = cluster.acp("audit", "verify", "--json")
    assert result.code == ExitCode.VERIFICATION
    failed = [(node["voter"], node["first_bad_entry"]) for node in result.json["nodes"] if node["result"] != "valid"]
    assert failed == [("node-3", 1)]
