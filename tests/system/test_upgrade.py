"""A rolling upgrade from this release's wheel to a simulated next release, while the cluster keeps deciding."""

from __future__ import annotations

import asyncio
import os
import shutil
import subprocess
import sys
import threading
import zipfile
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from tests.support.real_cluster import WAIT_SECONDS, Cluster, provisioned_cluster, until, wait_for_proposal

from replication._util.limits import PROTOCOL_VERSION
from replication.admin.local.local_cluster import ACP, spawn_node
from replication.api.client import ClientConfig, wait_until_ready
from replication.cli.common.main import ExitCode
from replication.consensus.model import Decision
from replication.protocol.errors import UpgradeNeededError
from replication.verify import verify_export

pytestmark = pytest.mark.cluster

ROOT = Path(__file__).parents[2]
NEXT = PROTOCOL_VERSION + 1

NEXT_RELEASE = [
    ("_util/limits.py", "\nPROTOCOL_VERSION: Final = ", "1 + "),
    # A new field: each vote has a confidence.
    ("protocol/schema/proposals.py", "    late: bool = False\n", "    confidence: Number = 0\n"),
    ("node/core/local_voter.py", "def _record_vote(self, vote: Vote) -> None:\n",
     f"        if self._application.epoch.rules.protocol_version >= {NEXT}:\n"
     "            vote = replace(vote, confidence=90)\n"),
    # A new record type: each voter submits a greeting at the start of an epoch.
    ("protocol/schema/signatures.py", "\nSignable = ", 'Greeting = __import__("msgspec").defstruct("Greeting", [], '
     'bases=Batch.__bases__, tag="greeting")\nSignable = Greeting | '),
    ("protocol/schema/ballots.py", "from replication.protocol.schema.signatures import ", "Greeting, "),
    ("protocol/schema/ballots.py", "| SignedBallot\n    | Signed[", "Greeting | "),
    ("protocol/schema/audit_chain.py", '    GENESIS = "genesis"\n', '    GREETING = "greeting"\n'),
    ("node/core/state_machine.py", "        self.local_voter.begin_epoch()\n",
     "        from replication.protocol.schema.signatures import Greeting\n"
     "        greeting = Signed.by(self.voter, self.outbox._key, Greeting(self.genesis.cluster, self._epoch))\n"
     "        self.replica._builder.submit_internal(greeting, self.replica._now_ms)\n"),
    ("protocol/ledger/validate.py", "def check_record(state: State, signed: Signed) -> CheckResult:\n",
     '    if type(signed.record).__name__ == "Greeting":\n        return TAKES_EFFECT\n'),
    ("protocol/ledger/execution.py", "def _record(self, signed: Signed) -> CommandOutcome:\n",
     '        if type(signed.record).__name__ == "Greeting":\n'
     '            return self._add_if_accepted(TAKES_EFFECT, AuditEventType.GREETING, "", signed.signer, signed)\n'),
    ("protocol/verify/replay.py", "def _command(self, entry: Entry) -> None:\n",
     '        if entry.event_type == "greeting":\n            return\n'),
    # A node rejects both additions until the voting rules enable the new protocol version.
    ("protocol/ledger/admission.py", "    record = signed.record\n    signer = signed.signer\n",
     '    is_new = type(record).__name__ == "Greeting" or any(v.confidence for v in getattr(body, "votes", ()))\n'
     f"    if is_new and epoch.rules.protocol_version < {NEXT}:\n"
     '        raise CommandError("not in this version")\n'),
]  # fmt: skip
"""The patches that create the next release: a file, a text that occurs once in it, and the text to insert after it."""


@pytest.fixture
def releases(tmp_path: Path) -> list[dict[str, str]]:
    """Return the process environments that select this release's wheel and the patched next release."""
    source, old, new = (tmp_path / name for name in ("source", "old", "new"))
    shutil.copytree(ROOT / "src", source / "src", ignore=shutil.ignore_patterns("__pycache__", "*.egg-info"))
    for name in ("pyproject.toml", "README.md"):
        shutil.copy(ROOT / name, source)
    build = (sys.executable, "-P", "-m", "pip", "wheel", "-q", "--no-index", "--no-deps", "--no-build-isolation", ".")
    subprocess.run(build, cwd=source, check=True)
    with zipfile.ZipFile(next(source.glob("*.whl"))) as wheel:
        wheel.extractall(old)
        wheel.extractall(new)
    for name, anchor, addition in NEXT_RELEASE:
        file = new / "replication" / name
        text = file.read_text(encoding="utf-8")
        assert text.count(anchor) == 1, (name, anchor)
        file.write_text(text.replace(anchor, anchor + addition), encoding="utf-8")
    return [{**os.environ, "PYTHONPATH": str(directory)} for directory in (old, new)]


def start(cluster: Cluster, release: dict[str, str], *nodes: str) -> None:
    for node_dir in map(cluster.node_dir, nodes):
        cluster.local.children[node_dir] = spawn_node(node_dir, environment=release)
    asyncio.run(
        wait_until_ready(ClientConfig.from_directory(cluster.directory), cluster.local.require_alive, WAIT_SECONDS)
    )


def propose_the_next_version(cluster: Cluster, file: Path) -> str:
    shown = cluster.acp("admin", "rules", "show").out
    file.write_text(shown.replace(f"protocol_version = {PROTOCOL_VERSION}", f"protocol_version = {NEXT}"))
    result = cluster.acp("admin", "rules", "propose", str(file), "--json")
    assert result.code == 0, result.err
    return str(result.json["id"])


@pytest.mark.slow
def test_rolling_upgrade_loses_no_decisions(releases: list[dict[str, str]], tmp_path: Path) -> None:
    old, new = releases
    decisions: dict[str, Decision] = {}
    is_over = threading.Event()

    def keep_deciding() -> None:
        while not is_over.wait(0.05):
            decisions[cluster.decide().id] = Decision.APPROVED

    def see_more_decisions() -> None:
        count = len(decisions)
        until(lambda: len(decisions) >= count + 3 or (load.done() and load.result()), "more decisions")

    def upgrade(node: str) -> None:
        cluster.stop(node)
        see_more_decisions()
        start(cluster, new, node)

    with (
        provisioned_cluster(tmp_path / "cluster", start=False, approving=True) as cluster,
        ThreadPoolExecutor() as threads,
    ):
        start(cluster, old, *cluster.ids)
        load = threads.submit(keep_deciding)
        try:
            upgrade("node-1")
            upgrade("node-2")
            # The proposal is premature. No node may approve it, either by policy or manually.
            change = propose_the_next_version(cluster, tmp_path / "rules.toml")
            see_more_decisions()
            with cluster.client() as client:
                for node in "node-1", "node-3":
                    assert not wait_for_proposal(client, client.get_proposal(change), node).votes
                verify_export((f"{line}\n".encode() for line in client.export_chain(node="node-1")), cluster.genesis)
            for node in "node-1", "node-3":
                refused = cluster.acp("vote", change, "approve", "--node", node, "--yes")
                assert f"node-3 needs a release that supports protocol version {NEXT}" in refused.err

            # With a third new node, the three approve. The remaining old node must exit and log the reason.
            cluster.stop("node-3")
            cluster.local.children[cluster.node_dir("node-3")] = spawn_node(cluster.node_dir("node-3"), environment=new)
            assert cluster.wait_for_exit("node-4") == ExitCode.OPERATOR
            assert "Install the newer release" in cluster.log("node-4")
            upgrade("node-4")
            see_more_decisions()
        finally:
            is_over.set()
        load.result()
        cluster.settle()
        cluster.require(decisions, *cluster.ids)
        with cluster.client() as client:
            lines = [f"{line}\n".encode() for line in client.export_chain(node="node-4")]

    export = tmp_path / "export.jsonl"
    export.write_bytes(content := b"".join(lines))
    assert b'"confidence":90' in content
    assert b'"type":"greeting"' in content
    subprocess.run([*ACP, "verify", export, "--genesis", cluster.directory / "genesis.json"], env=new, check=True)
    with pytest.raises(UpgradeNeededError):  # The old verifier cannot parse the new records, which are valid.
        verify_export(lines, cluster.genesis)
