"""Tests of `acp policy test --from-cluster` on the history of a running cluster whose voter has a data file."""

from __future__ import annotations

import json
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from msgspec import structs
from tests.support.real_cluster import Cluster, provisioned_cluster

from replication._util.codec import encode
from replication.api.client import Client
from replication.cli.common.main import ExitCode, main
from replication.consensus.approval import ApprovalRules
from replication.errors import InvalidArgumentError
from replication.policy.settings import PolicyKind, PolicySettings
from replication.protocol.schema.epochs import UpdateRules

pytestmark = pytest.mark.cluster

VOTER = """\
ACP_FILES = ["dissent.txt"]

def vote(proposal):
    return "reject" if f"{proposal.voter}:{proposal.target}" in open("dissent.txt").read().split() else "approve"
"""


def update_rules(client: Client, critical: str) -> Any:
    rules = replace(client.epoch().rules, approval=ApprovalRules(critical_actions=frozenset({critical})))
    return client.propose("governance", "rules", json.loads(encode(UpdateRules(rules))), wait_for_decision=True)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    """A cluster with two quarantines, a change of the rules, a third quarantine and a human's stop."""
    root = tmp_path_factory.mktemp("past")
    (root / "voter.py").write_text(VOTER)
    (root / "dissent.txt").write_text("node-4:contested")
    policy = PolicySettings(PolicyKind.FILE, str(root / "voter.py"), vote_on_governance=True)
    with provisioned_cluster(root / "cluster", policy=policy) as running, running.client() as client:
        for target in "plain", "contested":
            running.wait_for_all_votes(client.propose("quarantine", target, {"n": 1}, wait_for_decision=True))
        assert update_rules(client, "quarantine").approved
        running.wait_for_all_votes(client.propose("quarantine", "later", {"n": 1}, wait_for_decision=True))
        client.propose("quarantine", "stopped", request_id="console-stop-1")
        running.settle()
        yield running


@pytest.fixture
def replay(cluster: Cluster, capsys: pytest.CaptureFixture[str]) -> Any:
    def run(policy: Path, *options: str) -> tuple[int, Any]:
        code = main(
            ["policy", "test", str(policy), "--from-cluster", "--dir", str(cluster.directory), *options, "--json"]
        )
        return code, json.loads(capsys.readouterr().out)

    return run


def changes(document: Any) -> list[tuple[str, str]]:
    return [(change["target"], change["replayed"]) for change in document["changed_decisions"]]


def test_replay_of_the_same_voter_changes_nothing_and_omits_what_a_node_would(cluster: Cluster, replay: Any) -> None:
    code, document = replay(cluster.directory.with_name("voter.py"), "--fail-on-change")
    assert (code, changes(document)) == (ExitCode.OK, [])
    assert (document["replayed"], document["not_replayed"]) == (3, {"bypassed": 2})
    assert [test["name"] for test in document["tests"] if test["answer"] == "reject"] == [
        "quarantine contested as node-4"
    ]


def test_replay_gives_each_voter_its_own_memory(replay, tmp_path):
    policy = tmp_path / "once.py"
    policy.write_text(
        "seen = {}\ndef vote(p): return 'approve' if seen.setdefault(p.target, p.voter) == p.voter else 'reject'"
    )
    code, document = replay(policy, "--fail-on-change")
    assert (code, changes(document), len(document["tests"])) == (ExitCode.OK, [], 3)


def test_replay_asks_as_each_voter_however_the_function_learns_its_name(replay, tmp_path):
    policy = tmp_path / "indirect.py"
    policy.write_text("def vote(p): return 'approve' if 'node-' in repr(p).partition('created_ms')[2] else 'reject'")
    assert changes(replay(policy)[1]) == []


def test_replay_as_one_voter_counts_late_votes_under_the_rules_of_the_time(
    cluster: Cluster, replay: Any, tmp_path: Path
) -> None:
    policy = tmp_path / "strict.py"
    policy.write_text(
        "def vote(proposal): return 'reject', f'{proposal.is_replay} {proposal.critical} {proposal.digest}'"
    )
    code, document = replay(policy, "--voter", "node-1", "--fail-on-change")
    assert (code, changes(document)) == (ExitCode.VERIFICATION, [("contested", "rejected")])
    with cluster.client() as client:
        first, last = (client.get_proposal(name).digest for name in ("prop-0001", "prop-0004"))
    assert [test["reason"] for test in document["tests"]][::2] == [f"True False {first}", f"True True {last}"]


def test_replay_with_dates_has_the_whole_period(replay: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("replication.cli.agents.policy.DEFAULT_LAST", 1)
    policy = tmp_path / "silent.py"
    policy.write_text("def vote(proposal): return None")
    code, document = replay(policy)
    assert (code, changes(document), document["not_replayed"]["older"]) == (ExitCode.OK, [("later", "undecided")], 3)
    assert len(changes(replay(policy, "--since", "1d")[1])) == 3
    assert replay(policy, "--until", "2020-01-01")[1]["replayed"] == 0


@pytest.mark.parametrize(("options", "expected"), [((), ExitCode.OK), (("--fail-on-change",), ExitCode.VERIFICATION)])
def test_replay_of_nothing_cannot_show_that_nothing_changes(cluster, replay, options, expected):
    code, document = replay(cluster.directory.with_name("voter.py"), "--until", "2020-01-01", *options)
    assert (code, document["replayed"]) == (expected, 0)


def test_replay_counts_archived_and_erased_proposals(
    cluster: Cluster, replay: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    list_proposals, get_proposals = Client.list_proposals, Client.get_proposals

    def with_second_erased(client: Client, names: list[str]) -> Any:
        proposals = get_proposals(client, names)
        return [structs.replace(item, evidence=None) if item.id == "prop-0002" else item for item in proposals]

    monkeypatch.setattr(Client, "list_proposals", lambda client, **options: list(list_proposals(client, **options))[1:])
    monkeypatch.setattr(Client, "get_proposals", with_second_erased)
    _, document = replay(cluster.directory.with_name("voter.py"), "--since", "1d")
    assert (document["replayed"], document["not_replayed"]) == (1, {"archived": 1, "erased": 1, "bypassed": 2})


def test_client_cannot_propose_rules_with_a_misspelled_action(cluster: Cluster) -> None:
    with cluster.client() as client, pytest.raises(InvalidArgumentError, match='Write "quarantine"'):
        update_rules(client, "quarentine")
