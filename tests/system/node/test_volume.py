"""Real nodes on volumes that are small, too small, or filled by another program."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import NoReturn

import grpc
import pytest
from tests.support.node.permit_streams import stream_to
from tests.support.node.volumes import cluster_on_small_volumes, fill
from tests.support.real_cluster import Cluster, until

from replication.admin.enrollment.enroll import DEFAULT_RULES
from replication.cli.common.main import ExitCode
from replication.node.storage.volume import MIB, headroom_bytes
from replication.node.tool_calls.verdicts.verdict_search import VerdictQuery, search

pytestmark = [pytest.mark.cluster, pytest.mark.slow]

NotRun = Callable[[str], NoReturn]


def shortfall(cluster: Cluster) -> int:
    with cluster.client() as client:
        return client.survey()["node-1"].volume_shortfall_bytes


def test_node_flooded_with_permits_keeps_room_for_the_audit_log_and_returns_space(
    tmp_path: Path, not_run: NotRun
) -> None:
    rules = replace(DEFAULT_RULES, audit_log_mib=8)
    with cluster_on_small_volumes(tmp_path / "c", 32, not_run, nodes=1, approving=True, rules=rules) as cluster:
        volume = cluster.node_dir("node-1")

        def audit_room() -> int:
            return shutil.disk_usage(volume).free + sum(file.stat().st_size for file in volume.glob("data/ledger.*"))

        with stream_to(cluster) as stream:
            stream.ask("neighbor")
            for number in range(400):  # The verdicts are larger than the whole volume.
                stream.verdicts(stream.send(f"flood/{number:0200}", "t" * 256, count=100))
                assert audit_room() >= 8 * MIB + headroom_bytes(8)
            assert stream.ask("neighbor").value == "allow"
        assert len(cluster.acp("permits", "--agent", "neighbor", "--json").json["verdicts"]) == 2
        assert not shortfall(cluster)

        (volume / "other").write_bytes(bytes(10 * MIB))
        until(lambda: audit_room() >= 8 * MIB + headroom_bytes(8), "the verdict log has yielded")
        with (volume / "node.log").open("ab") as log:
            log.write(b"\n" * 3 * MIB)
        until(lambda: sum(file.stat().st_size for file in volume.glob("node.log*")) < MIB, "the log is rotated")


def test_node_with_too_small_volume_reports_it_after_rule_change_and_at_start(tmp_path: Path, not_run: NotRun) -> None:
    rules = replace(DEFAULT_RULES, audit_log_mib=8)
    with cluster_on_small_volumes(tmp_path / "c", 32, not_run, nodes=1, approving=True, rules=rules) as cluster:
        assert "too small" not in cluster.log("node-1")
        (tmp_path / "rules.toml").write_text("audit_log_mib = 64\n")
        cluster.approve_command("rules", "propose", str(tmp_path / "rules.toml"))
        until(lambda: "53 MiB too small" in cluster.log("node-1"), "the node logs the shortfall")
        assert "53 MiB too small" in cluster.acp("doctor").out
        status = cluster.acp("status")
        assert "53 MiB too small" in status.out + status.err
        cluster.stop("node-1")
        cluster.start()
        until(lambda: cluster.log("node-1").count("too small") == 2, "the node logs the shortfall at start")


@pytest.mark.parametrize("writer", ["audit log", "verdict log"])
def test_node_on_filled_volume_exits_with_own_code_and_resumes_without_rejoin(
    tmp_path: Path, not_run: NotRun, writer: str
) -> None:
    rules = replace(DEFAULT_RULES, audit_log_mib=32)
    with cluster_on_small_volumes(tmp_path / "c", 64, not_run, approving=True, rules=rules) as cluster:
        volume = cluster.node_dir("node-1")
        decided = [cluster.decide("before", node="node-1")]
        signed = []
        with stream_to(cluster) as stream, suppress(grpc.RpcError, StopIteration):
            signed.append(stream.ask("agent"))
            while volume not in cluster.local.ended():
                filler = fill(volume)
                if writer == "audit log":
                    decided.append(cluster.decide(f"during-{len(decided)}", node="node-2"))
                else:
                    signed.append(stream.ask("agent"))
        assert cluster.wait_for_exit("node-1") == ExitCode.DISK

        for pages in (0, 2):  # The start fails at a different file each time.
            filler.unlink()
            fill(volume, 4096 * pages)
            result = cluster.acp("node", "run", "--node-dir", str(volume))
            assert (result.code, "[DISK_FULL]" in result.err) == (ExitCode.DISK, True), result

        filler.unlink()
        assert cluster.start().status.epoch == 0
        cluster.stop("node-4")
        decided.append(cluster.decide("after", node="node-1"))
        cluster.require({item.id: item.decision for item in decided}, "node-1")
        logged = search(volume / "data" / "verdicts.db", VerdictQuery(len(signed), is_forward=True))
        assert [stored.verdict for stored in logged.verdicts] == signed
