"""Which proposals a node evaluates in its own process."""

from dataclasses import replace
from types import SimpleNamespace

import pytest
from msgspec import Raw, json

from replication.node.runtime import inline_votes
from replication.node.runtime.inline_votes import BURST_MS, InlineVotes
from replication.policy.engine import PolicyErrorLog, ProposalInput
from replication.policy.file.loading import parse_policy
from replication.policy.file.proposal_rules import ProposalRules
from replication.policy.result import Answer

PROPOSAL = ProposalInput("m1", "quarantine", "agent-7", Raw(b'{"score":0.97,"tags":["a"]}'), False, 0, 0, 0, "m2")


def policy_with(condition="evidence.score > 0.9"):
    text = f"[[proposal]]\nwhen = '{condition}'\nvote = 'approve'\nreason = 'high'\n" * 2
    rules = ProposalRules(parse_policy({"/policy.toml": text}).proposal_file)
    return SimpleNamespace(rules=rules, errors=PolicyErrorLog("policy.toml"))


@pytest.fixture
def clock(monkeypatch):
    """Let each evaluation take 1 ms of CPU time, while the monotonic time moves only when the test sets `now`."""
    readings = (number / 1000 for number in range(10**9))
    fake = SimpleNamespace(now=100.0, monotonic=lambda: fake.now, thread_time=lambda: next(readings))
    monkeypatch.setattr(inline_votes, "time", fake)
    return fake


@pytest.mark.parametrize("evidence", [b'{"score":0.97}', b'{"score":0.1}', b'{"score":"high"}', b"{}"])
def test_node_reaches_the_evaluation_of_a_worker(evidence):
    policy = policy_with()
    in_worker = policy.rules.evaluate(replace(PROPOSAL, evidence=json.decode(evidence)))
    assert InlineVotes().evaluate(policy, replace(PROPOSAL, evidence=Raw(evidence))) == in_worker
    assert policy.errors.recent()[0] == (b"high" in evidence)


@pytest.mark.parametrize(
    ("condition", "evidence"),
    [
        ('evidence.tags.exists(tag, tag == "a")', PROPOSAL.evidence),
        (f'evidence.text != "{"x" * 2048}"', PROPOSAL.evidence),
        ("evidence.score > 0.9", Raw(b'{"score":0.97,"text":"%b"}' % (b"x" * 4096))),
    ],
    ids=["loop", "long rules", "large evidence"],
)
def test_costly_evaluation_is_left_to_a_worker(condition, evidence):
    assert InlineVotes().evaluate(policy_with(condition), replace(PROPOSAL, evidence=evidence)) is None


def test_flooding_proposer_loses_only_its_own_share_and_regains_it(clock):
    policy, votes = policy_with(), InlineVotes()
    assert sum(bool(votes.evaluate(policy, PROPOSAL)) for _ in range(200)) in (BURST_MS, BURST_MS + 1)
    assert votes.evaluate(policy, replace(PROPOSAL, proposer="m3")).answer is Answer.APPROVE
    clock.now += 0.1
    assert votes.evaluate(policy, PROPOSAL).answer is Answer.APPROVE


@pytest.mark.usefixtures("clock")
def test_shares_of_many_proposers_do_not_add_up():
    policy, votes = policy_with(), InlineVotes()
    results = [votes.evaluate(policy, replace(PROPOSAL, proposer=f"m{number % 100}")) for number in range(300)]
    assert sum(map(bool, results)) in (3 * BURST_MS, 3 * BURST_MS + 1)
