"""A cluster goes from the wheel of this release to the next release, node by node, and decides all the while."""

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
from tests.support.real_cluster import WAIT_SECONDS, Cluster, known, made_cluster, until

from replication._util.limits import PROTOCOL_VERSION
from replication.admin.local_cluster import ACP, spawn_node
from replication.api.messages import Decision
from replication.cli.main import ExitCode
from replication.client import open_directory, wait_until_ready
from replication.verify import VerificationError, verify_export

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

ROOT = Path(__file__).parents[2]
NEXT = PROTOCOL_VERSION + 1

NEXT_RELEASE = [
    ("_util/limits.py", "PROTOCOL_VERSION: Final = ", "1 + "),
    # One field more: a vote says how sure its voter is.
    ("schema/records.py", '    requested_by: RequestedBy = ""\n    height: Number = 0\n', "    confidence: Number = 0\n"),
    ("node/local_voter.py", "def _say(self, vote: Vote) -> None:\n",
     f"        if self._application.epoch.rules.protocol_version >= {NEXT}:\n"
     "            vote = replace(vote, confidence=90)\n"),
    # One kind of record more: a voter greets each epoch, as soon as the others would accept that.
    ("schema/records.py", "\nSignable = ", 'Greeting = __import__("msgspec").defstruct("Greeting", [], bases=(Record,), '
     'tag="greeting")\nSignable = Greeting | '),
    ("schema/records.py", "| SignedBallot | Signed[", "Greeting | "),
    ("node/core.py", "        self.local_voter.begin_epoch()\n",
     "        from replication.schema.records import Greeting\n"
     "        greeting = Signed.by(self.voter, self._key, Greeting(self.genesis.cluster, self._epoch))\n"
     "        self.replica._submit_own(greeting)\n"),
    ("ledger/validate.py", "def rule_record(state: State, signed: Signed) -> CheckResult:\n",
     '    if type(signed.record).__name__ == "Greeting":\n        return TAKES_EFFECT\n'),
    ("ledger/execution.py", "def _record(self, signed: Signed) -> Outcome:\n",
     '        if type(signed.record).__name__ == "Greeting":\n'
     '            return self._ruled(TAKES_EFFECT, "greeting", "", signed.signer, signed)\n'),
    ("verify/replay.py", "def _command(self, entry: Entry) -> None:\n",
     '        if entry.event_type == "greeting":\n            return\n'),
    # Neither is accepted from anybody before the rules name the new version.
    ("ledger/admission.py", "    record, signer = signed.record, signed.signer\n",
     '    is_new = type(record).__name__ == "Greeting" or any(one.confidence for one in getattr(body, "votes", ()))\n'
     f"    if is_new and epoch.rules.protocol_version < {NEXT}:\n"
     '        raise CommandError("not in this version")\n'),
]  # fmt: skip
"""How the next release differs: a file, a text that stands once in it, and what is inserted after that."""


@pytest.fixture
def releases(tmp_path: Path) -> list[dict[str, str]]:
    """The environments of processes of this release, from its wheel, and of the next."""
    source, old, new = (tmp_path / name for name in ("source", "old", "new"))
    shutil.copytree(ROOT / "src", source / "src", ignore=shutil.ignore_patterns("__pycache__", "*.egg-info"))
    for name in ("pyproject.toml", "README.md"):
        shutil.copy(ROOT / name, source)
    build = (sys.executable, "-P", "-m", "pip", "wheel", "-q", "--no-index", "--no-deps", "--no-build-isolation", ".")
    subprocess.run(build, cwd=source, check=True)
    with zipfile.ZipFile(next(source.glob("*.whl"))) as wheel:
        wheel.extractall(old)
        wheel.extractall(new)
    for name, place, addition in NEXT_RELEASE:
        file = new / "replication" / name
        text = file.read_text(encoding="utf-8")
        assert text.count(place) == 1, (name, place)
        file.write_text(text.replace(place, place + addition), encoding="utf-8")
    return [{**os.environ, "PYTHONPATH": str(directory)} for directory in (old, new)]


def start(cluster: Cluster, release: dict[str, str], *nodes: str) -> None:
    for node_dir in map(cluster.node_dir, nodes):
        cluster.local.children[node_dir] = spawn_node(node_dir, environment=release)
    asyncio.run(wait_until_ready(open_directory(cluster.directory), cluster.local.require_alive, WAIT_SECONDS))


def propose_the_next_version(cluster: Cluster, file: Path) -> str:
    shown = cluster.acp("rules", "show").out
    file.write_text(shown.replace(f"protocol_version = {PROTOCOL_VERSION}", f"protocol_version = {NEXT}"))
    answer = cluster.acp("rules", "propose", str(file), "--json")
    assert answer.code == 0, answer.err
    return str(answer.json["id"])


def test_node_by_node_to_a_release_with_one_field_and_one_kind_more(
    releases: list[dict[str, str]], tmp_path: Path
) -> None:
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

    with made_cluster(tmp_path / "cluster", start=False, approving=True) as cluster, ThreadPoolExecutor() as threads:
        start(cluster, old, *cluster.ids)
        load = threads.submit(keep_deciding)
        try:
            upgrade("node-1")
            upgrade("node-2")
            # Too early: the two old nodes do not approve, though their policies would, and refuse to when told.
            change = propose_the_next_version(cluster, tmp_path / "rules.toml")
            see_more_decisions()
            with cluster.client() as client:
                assert not known(client, client.get_proposal(change), "node-3").decided
                verify_export((f"{line}\n".encode() for line in client.export_chain(node="node-1")), cluster.genesis)
            assert "upgrade it" in cluster.acp("vote", change, "approve", "--node", "node-3", "--yes").err

            # The third approval ends the epoch. The node that is left behind stops, and says why.
            cluster.stop("node-3")
            cluster.local.children[cluster.node_dir("node-3")] = spawn_node(cluster.node_dir("node-3"), environment=new)
            assert cluster.wait_for_end("node-4") == ExitCode.OPERATOR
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
    export.write_bytes(record := b"".join(lines))
    assert b'"confidence":90' in record
    assert b'"type":"greeting"' in record
    subprocess.run([*ACP, "verify", export, "--genesis", cluster.directory / "genesis.json"], env=new, check=True)
    with pytest.raises(VerificationError):  # the old verifier vouches for nothing that it does not understand
        verify_export(lines, cluster.genesis)
