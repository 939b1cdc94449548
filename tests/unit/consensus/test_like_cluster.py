"""Compares the library under `ConsensusConfig.for_cluster` with the tally of a cluster's ledger."""

import random
from dataclasses import replace
from fractions import Fraction

import pytest
from tests.docs.pages import DOCS, code_blocks
from tests.support.protocol.ledger_builder import OPEN_ENDED, LedgerBuilder
from tests.support.voting_sessions import VALUES, decide

from replication._util.codec import from_builtins
from replication.consensus import ConsensusConfig, ConsensusProtocol, ProposalAction
from replication.consensus.approval import ApprovalRules
from replication.errors import InvalidConfigError
from replication.protocol.schema.tally import Tally

pytestmark = pytest.mark.usefixtures("fast_signatures")

ACTIONS = (*map(str, ProposalAction), "throttle")
WINDOW_MS = 60_000
RULES = replace(OPEN_ENDED, default_window_ms=WINDOW_MS)


def cluster_tally(builder, action, target, proposer, votes):
    """Commit the votes one by one, let the window end, and return the tally."""
    proposal = builder.proposal(action, target, by=proposer, window_ms=WINDOW_MS)
    blocks = [builder.block(builder.batch(proposal))]
    blocks += [
        builder.block(*builder.votes(proposal, **{value: voter}, reason="why")) for voter, value in votes.items()
    ]
    blocks.append(builder.block(after_ms=WINDOW_MS + 1))
    [tally] = (entry.data for block in blocks for entry in block.entries if isinstance(entry.data, Tally))
    return tally


def random_rules(generator, voters):
    """Return the settings and the approval table of voting rules that a cluster accepts."""
    while True:
        settings = {
            name: Fraction(generator.randint(1, 12), 12)
            for name in ("quorum_fraction", "majority_threshold", "supermajority_threshold")
            if generator.random() < 0.5
        }
        overrides = generator.choice([{}, {"threshold": "3/4"}, {"threshold": "1"}, {"requires": {"leads": 1}}])
        approval = {
            "proposer_counts": generator.random() < 0.7,
            "critical_actions": generator.sample(ACTIONS, generator.randint(0, 1)),
            "groups": {"leads": generator.sample(voters, min(2, len(voters)))},
            "requires": generator.choice([{}, {}, {"leads": 1}]),
            "actions": {"throttle": {}, generator.choice(ACTIONS): overrides},
        }
        try:
            rules = replace(RULES, approval=from_builtins(approval, ApprovalRules), **settings)
            rules.require_satisfiable(voters)
        except ValueError:
            continue
        return rules, ConsensusConfig.for_cluster(approval, **settings)


def test_library_for_cluster_decides_as_the_ledger_with_random_rules_and_votes():
    generator = random.Random(1)
    seen = set()
    for _ in range(40):
        voters = [f"m{number + 1}" for number in range(generator.randint(1, 10))]
        weights = [generator.choice([1, 1, 1, 2, 5]) for _ in voters]
        rules, config = random_rules(generator, voters)
        builder = LedgerBuilder(len(voters), rules=rules, weights=weights)
        session = ConsensusProtocol(voters, dict(zip(voters, weights, strict=True)), config)
        for number, action in enumerate(ACTIONS):
            target, proposer = generator.choice([f"agent-{number}"] * 4 + ["*"]), generator.choice(voters)
            present = [voter for voter in generator.sample(voters, len(voters)) if generator.random() < 0.9]
            votes = {voter: generator.choices(["approve", "reject", "abstain"], [7, 2, 1])[0] for voter in present}
            proposal_id = session.propose(proposer, action, target)
            for voter, value in votes.items():
                session.vote(proposal_id, voter, value)
            result, tally = session.tally(proposal_id), cluster_tally(builder, action, target, proposer, votes)
            assert (result.decision, result.is_critical, result.quorum_required, result.threshold_used) == (
                (tally.decision, tally.is_critical, tally.quorum_required, float(Fraction(tally.threshold_used)))
            ), (rules, weights, action, target, proposer, votes)
            seen.add((action, tally.decision))
    assert len(seen) == 3 * len(ACTIONS)


def test_release_with_two_approvals_of_four_passes_only_in_the_default_library():
    builder = LedgerBuilder(rules=RULES)
    voters = builder.epoch.ids
    builder.decide("quarantine", "agent-7")
    votes = {voter: str(VALUES[letter]) for voter, letter in zip(voters, "AARN", strict=True)}
    assert cluster_tally(builder, "release", "agent-7", "m1", votes).decision == "rejected"
    assert decide(ConsensusProtocol(voters), "AARN", "release").decision == "approved"
    like_cluster = ConsensusProtocol(voters, config=ConsensusConfig.for_cluster())
    assert decide(like_cluster, "AARN", "release").decision == "rejected"


def test_example_of_the_reference_prints_the_documented_output(capsys):
    (_, program), (_, output), *_ = code_blocks(DOCS / "reference/consensus-api.md")
    exec(program, {})
    assert capsys.readouterr().out == output


@pytest.mark.parametrize("approval", [{"critical": ["x"]}, {"requires": {"nobody": 1}}, "text"])
def test_for_cluster_with_invalid_approval_raises(approval):
    with pytest.raises(InvalidConfigError):
        ConsensusConfig.for_cluster(approval)
