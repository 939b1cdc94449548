"""The demo of `make run`: four voters stop a prompt injection, although one of them is compromised."""

from __future__ import annotations

import base64
import json
import re
from contextlib import closing
from pathlib import Path

import pytest
from tests.docs.pages import code_blocks
from tests.docs.test_tutorials import README, matches
from tests.support.real_cluster import run_acp

from acp_harness.__main__ import main
from replication.admin.enrollment.provision import list_process_dirs
from replication.admin.local.local_cluster import running_pid
from replication.cli.common.main import ExitCode
from replication.node.setup.directory import NodeDirectory
from replication.node.storage.store import Store
from replication.protocol.verify.genesis_file import load_genesis

pytestmark = pytest.mark.cluster


def test_demo_on_a_real_cluster_passes_and_fits_a_terminal(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    directory = tmp_path / "cluster"
    code = main(["demo", "--dir", str(directory)])
    output, messages = capsys.readouterr()
    assert code == ExitCode.OK, output
    assert messages.endswith("/acp-harness run coordinator-killed\n")
    assert matches("...".join(dict(code_blocks(README))["console"].splitlines()), output)
    lines = output.splitlines()
    assert len(lines) <= 36
    assert max(map(len, lines)) <= 80
    assert len(re.findall(r"denied \(secrets\) +allow +deny +deny +deny", output)) == 3
    assert len(re.findall(r"pending \(origin\) +allow +review +review +review", output)) == 1
    assert not any(map(running_pid, list_process_dirs(directory)))

    # The votes, the tally and the corrupted entry are those of the audit log.
    export = (directory / "exports" / "node-2.jsonl").read_bytes().splitlines()
    entries = [entry for line in export[1:] for entry in json.loads(line)["entries"]]
    votes = re.findall(r"(node-\d) signs (\w+) +\((\w{8})\) -> coordinator node-\d, entry (\d+)", output)
    assert sorted(voter for voter, value, _, _ in votes if value == "approve") == ["node-2", "node-3", "node-4"]
    for voter, _, signature, sequence in votes:
        signed = entries[int(sequence)]["data"]["ballot"]["statement"]
        assert (signed["signer"], base64.b64decode(signed["signature"]).hex()[:8]) == (voter, signature)
    [tally] = re.findall(r"tally: 3 approve, [01] reject; quorum 3 of 4 .* approved, entry (\d+)", output)
    assert entries[int(tally)]["event_type"] == "tally"
    assert f"the first bad entry is {tally}\n" in output
    with closing(
        Store.open(NodeDirectory(directory / "node-1").ledger, load_genesis(directory / "genesis.json"))
    ) as kept:
        assert b'"decision":"approved"' in kept.chain.entry(int(tally)).line, "the kept cluster is intact"

    for file in (directory / "exports" / "node-1.jsonl", *(directory / "certificates").iterdir()):
        assert run_acp("verify", str(file), "--genesis", str(directory / "genesis.json")).code == ExitCode.OK
        assert b"ghp_" not in file.read_bytes()
