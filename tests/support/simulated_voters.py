"""Simulated voters for the test of shared dissent, which sees only their votes and never the truth.

Half of the proposals are real incidents, and a voter is right 97% of the time. A scenario combines these words:

* `hard`: everyone errs on the same tenth of the proposals, still at 3% on average.
* `weak`: the first two voters err five times as often. On a hard proposal, they guess.
* `lenient`: the first two voters each miss a fifth of the incidents, independently.
* `absent`: each voter misses or abstains on a tenth of the proposals.
* `pair`, `trio`: the first two or three voters collude, and together reject a tenth of the incidents.
* `copy`: the second voter repeats the first.
* `turns`: the first two voters collude, but only one of them rejects each time.
"""

import random

from replication.consensus.dissent import find_shared_dissent

VOTERS = tuple(f"node-{number}" for number in range(1, 8))
DEPENDENT = {"pair": 2, "trio": 3, "copy": 2, "turns": 2}


def simulated_votes(scenario, size, seed, voters=VOTERS):
    """Return the votes on `size` proposals."""
    generator = random.Random(f"{scenario} {size} {seed}")
    words = set(scenario.split())
    return [_votes(words, generator, voters) for _ in range(size)]


def _votes(words, generator, voters):
    is_incident = generator.random() < 0.5
    error = (0.21 if generator.random() < 0.1 else 0.01) if "hard" in words else 0.03
    errors = [error] * len(voters)
    if "weak" in words:
        errors[:2] = [min(0.5, 5 * error)] * 2
    if "lenient" in words and is_incident:
        errors[:2] = [error + 0.2] * 2
    approves = [is_incident ^ (generator.random() < chance) for chance in errors]
    if "copy" in words:
        approves[1] = approves[0]
    if is_incident and generator.random() < 0.1:
        for word in sorted(words & {"pair", "trio"}):
            approves[: DEPENDENT[word]] = [False] * DEPENDENT[word]
        if "turns" in words:
            approves[generator.randrange(2)] = False
    votes = {voter: "approve" if value else "reject" for voter, value in zip(voters, approves, strict=True)}
    if "absent" in words:
        for voter in voters:
            if (chance := generator.random()) < 0.05:
                del votes[voter]
            elif chance < 0.1:
                votes[voter] = "abstain"
    return votes


def detection_rates(scenario, size, seeds):
    """Return the share of trials that name exactly the dependent voters, and the share that name any other voter."""
    dependent = VOTERS[: max(DEPENDENT.get(word, 0) for word in scenario.split())]
    results = [find_shared_dissent(simulated_votes(scenario, size, seed)) for seed in seeds]
    named = [{voter for group in result.groups for voter in group} for result in results]
    found = sum(bool(voters) and voters == set(dependent) for voters in named)
    accused = sum(not voters.issubset(dependent) for voters in named)
    return found / len(results), accused / len(results)
