"""Evidence retention on real nodes with a one-year-old audit log: erasure, fetching and display."""

from __future__ import annotations

import time
from contextlib import closing
from pathlib import Path

import pytest
from msgspec.structs import replace
from tests.e2e.conftest import MakeCluster
from tests.support.protocol.ledger_builder import LedgerBuilder
from tests.support.real_cluster import until
from tests.support.ui.served_console import Visitor, served_console

from replication._util.limits import DAY_MS
from replication.api.client import ClientConfig
from replication.errors import ConflictError
from replication.node.setup.directory import check_node_dir
from replication.node.storage.store import Store, Write
from replication.protocol.schema.restrictions import Restriction

pytestmark = [pytest.mark.cluster, pytest.mark.slow]


def test_nodes_erase_expired_evidence_and_fetch_missing_evidence(make_cluster: MakeCluster, tmp_path: Path) -> None:
    with pytest.MonkeyPatch.context() as patch:
        founded_ns = time.time_ns() - 365 * DAY_MS * 10**6
        patch.setattr(time, "time_ns", lambda: founded_ns)
        cluster = make_cluster(start=False)
    builder = LedgerBuilder(
        genesis=cluster.genesis, keys={node: check_node_dir(cluster.node_dir(node)).signing_key for node in cluster.ids}
    )
    builder.decide("quarantine", by="node-1", evidence={"mail": "to erika"})
    builder.decide("restrict", by="node-1", restriction=Restriction(deny=("send_mail",)))
    builder.now_ms += 365 * DAY_MS
    builder.block(builder.batch(builder.proposal(by="node-1")))
    stripped = [replace(committed, block=replace(committed.block, attachments=())) for committed in builder.committed]
    for node in cluster.ids:
        with closing(Store.open(cluster.node_dir(node) / "data" / "ledger.db", cluster.genesis)) as store:
            store.write(Write(stripped if node == "node-4" else builder.committed))

    def on_disk(text: bytes) -> bool:
        return any(
            text in file.read_bytes() for node in cluster.ids for file in cluster.node_dir(node).glob("data/*.db*")
        )

    assert on_disk(b"to erika")
    cluster.start_node("node-4")
    with cluster.client() as client:
        with pytest.raises(ConflictError, match="until it has fetched the evidence"):
            client.vote("prop-0003", "approve", node="node-4")
        for node in cluster.ids[:3]:
            cluster.start_node(node)
        until(lambda: not on_disk(b"to erika"), "the expired evidence is erased")
        until(lambda: client.get_proposal("prop-0003", node="node-4").evidence, "node-4 has fetched the evidence")
        assert client.get_proposal("prop-0002", node="node-4").restriction == Restriction(deny=("send_mail",))
        (tmp_path / "decision.json").write_text(client.certificate("prop-0001").text)
    assert "evidence was erased" in cluster.acp("show", "1").out
    assert "erased" in cluster.acp("verify", str(tmp_path / "decision.json")).out
    erased, restricted, *_ = cluster.acp("audit", "report", "--json").json["proposals"]
    assert (erased["evidence"], restricted["restriction"]["deny"]) == (None, ["send_mail"])
    with served_console(ClientConfig.from_directory(cluster.directory), "node-2") as served:
        visitor = Visitor(served.url)
        visitor.sign_in(served.secret)
        assert "evidence was erased" in visitor.request("/proposals/prop-0001").text
    cluster.verify()
