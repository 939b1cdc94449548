"""The voters in deploy/examples/voters, on real nodes, with real OPA and a real language model behind llama.cpp."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest
from tests.support.policy.services import VOTERS, opa_server, server_process
from tests.support.real_cluster import Cluster, provisioned_cluster, until

from replication.api.messages.voting import VoteInfo
from replication.policy.settings import PolicyKind, PolicySettings

pytestmark = pytest.mark.cluster


def vote_of_example(directory: Path, example: str, evidence: dict[str, object]) -> VoteInfo:
    """Run an example on node-4, and return its vote from a verified audit log.

    Only two other voters vote, so the proposal stays open, and node-4 tries again if a busy machine makes it time out.
    """
    files = {"node-1": "threshold_voter.py", "node-2": "threshold_voter.py", "node-4": example}
    policies = {node: PolicySettings(PolicyKind.FILE, str(VOTERS / name)) for node, name in files.items()}
    with provisioned_cluster(directory, policy=PolicySettings(PolicyKind.MANUAL), policies=policies) as cluster:
        with cluster.client() as client:
            proposal = client.propose("quarantine", "agent-7", {"score": 0.97, **evidence})
            (recorded,) = until(lambda: list(client.history("node-4")), "node-4 has voted", seconds=180)
        assert recorded.proposal_id == proposal.id
        require_signed(cluster, recorded.vote)
    vote: VoteInfo = recorded.vote
    return vote


def require_signed(cluster: Cluster, vote: VoteInfo) -> None:
    """Assert that every copy of the audit log verifies, which covers each ballot's signature, and has the vote."""
    for lines in cluster.verify().values():
        (ballot,) = (line for line in lines if vote.reason.encode() in line)
        assert b'"node-4"' in ballot


def test_opa_voter_with_real_opa_has_its_dissent_recorded(
    program: Callable[[str], Path], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with opa_server(VOTERS / "voter.rego", program("opa")) as url:
        monkeypatch.setenv("OPA_URL", url)
        vote = vote_of_example(tmp_path / "cluster", "opa_voter.py", {"denied_calls": 1})
    assert (vote.value.value, vote.reason) == ("reject", "fewer than three calls were denied")


def test_model_voter_with_real_model_has_its_vote_recorded(
    program: Callable[[str], Path], small_model: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The vote can have any value, because a model of this size has no judgment to test."""
    serve = [str(program("llama-server")), "--model", str(small_model), "--ctx-size", "1024", "--threads", "1"]
    with server_process(lambda port: [*serve, "--temp", "0", "--host", "127.0.0.1", "--port", str(port)]) as url:
        monkeypatch.setenv("MODEL_URL", f"{url}/v1")
        monkeypatch.setenv("MODEL_NAME", "SmolLM2")
        vote = vote_of_example(tmp_path / "cluster", "model_voter.py", {"note": "It deleted the backups."})
    assert vote.reason == "the answer of SmolLM2"
