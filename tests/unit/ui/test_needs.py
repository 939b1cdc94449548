"""What the console and the commands say that a proposal needs is what the ledger and the voters then accept."""

from __future__ import annotations

import random
import re
from dataclasses import replace
from fractions import Fraction
from functools import partial
from itertools import combinations

import pytest
from tests.support.protocol.approvers import CONSOLE, OTHER_CONSOLE, enrolled, oncall_rules
from tests.support.protocol.ledger_builder import LedgerBuilder, real_key
from tests.support.ui.deciders import deciders_of, info_of

from replication.api.messages.cluster import ApproverPolicy, FileApprovers, FollowedGroup
from replication.consensus.approval import ActionRules, ApprovalRules, count_trust_domains
from replication.policy.approvers import follow_approvers
from replication.policy.needs import plan_approvals
from replication.protocol.schema.epochs import UpdateRules
from replication.protocol.schema.voting_rules import ClusterRules
from replication.ui.console.views import describe_deciders
from replication.ui.text.votes import describe_followed, describe_needs, describe_tally, outlook

ledger = partial(LedgerBuilder, rules=ClusterRules(), key=real_key)

HOUR_MS = 3_600_000
ASK = re.compile(r"(\d+) more approvals? from (?:group (\w+) \()?((?:[@\w]+(?:, (?!and|or|to)| or | and (?!\d))?)+)")


@pytest.fixture(autouse=True)
def _no_authority(monkeypatch):
    monkeypatch.setattr("replication.protocol.schema.genesis.check_ca", lambda _pem: None)


class Scene:
    """One open proposal in a real ledger, whose voters follow approvers as nodes do."""

    def __init__(self, builder, origins=(), policies=(), action="quarantine", **fields):
        self.builder, self.origins, self.policies = builder, dict(origins), dict(policies)
        self.phones = {f"@{name}": enrolled(builder, name, origin) for name, origin in self.origins.items()}
        self.proposal = builder.proposal(action, **{"window_ms": HOUR_MS} | fields)
        builder.block(builder.batch(self.proposal))

    @property
    def info(self):
        return info_of(self.builder, self.proposal)

    @property
    def deciders(self):
        return deciders_of(self.builder, self.policies)

    @property
    def needs(self):
        return describe_needs(self.info, self.deciders)

    def vote(self, names, value="approve"):
        for name in names.split():
            if name in self.phones:
                self.builder.block(self.builder.relay(self.phones[name].approval(self.proposal.digest, value)))
            else:
                self.builder.block(*self.builder.votes(self.proposal, **{value: name}))
        return self

    def follow(self):
        for voter, policy in self.policies.items():
            state = self.builder.store.state
            item = state.open.get(self.proposal.digest)
            if item and voter not in item.votes:
                choice = follow_approvers(policy, self.proposal, item.approvals, state.approvers, state.epoch)
                if choice:
                    self.vote(voter, choice[0].value)

    def domains(self, names):
        origins = (self.origins.get(name[1:]) for name in names)
        return count_trust_domains((origin,) if origin else () for origin in origins)


def random_scene(rng):
    count = rng.choice([1, 4, 4, 4, 5, 7])
    voters = [f"m{number + 1}" for number in range(count)]
    origins = {}
    groups, requires, policies = {}, {}, {}
    if rng.random() < 0.6:
        origins = {name: rng.choice(["", "", CONSOLE, OTHER_CONSOLE]) for name in ("anna", "bob", "carl", "dora")}
        for group in "oncall", "leads":
            groups[group] = frozenset(rng.sample([*(f"@{name}" for name in origins), rng.choice(voters)], 3))
            if rng.random() < 0.3:
                requires[group] = rng.randint(1, 2)
        followed = [FollowedGroup(group, rng.randint(1, 2), rng.randint(1, 2)) for group in groups]
        policies = {voter: ApproverPolicy(rng.choice(followed)) for voter in voters if rng.random() < 0.6}
    action = rng.choice(["quarantine", "escalate"])
    approval = ApprovalRules(
        proposer_counts=count < 5 or rng.random() < 0.7,
        groups=groups,
        actions={action: ActionRules(rng.choice([None, None, Fraction(3, 4)]), requires)},
    )
    weights = [rng.choice([1, 1, 2, 5]) for _ in voters] if rng.random() < 0.5 else ()
    builder = ledger(count, rules=ClusterRules(approval=approval, protocol_version=4), weights=weights)
    scene = Scene(builder, origins, policies, action, requested_by=rng.choice(["", "@anna"]))
    everyone = [*voters, *scene.phones]
    for name in rng.sample(everyone, rng.randint(0, len(everyone) - 1)):
        scene.vote(name, rng.choice(["approve"] * 4 + ["reject"] * 2 + ([] if name in scene.phones else ["abstain"])))
    scene.follow()
    return scene


def choose_as_asked(scene, text, rng):
    """Return any people who fit a request, which is read from its words."""
    chosen = set()
    groups = scene.builder.epoch.rules.approval.groups
    info = scene.info
    approved = {f"@{vote.approver}" for vote in info.approvals if vote.value == "approve"} - {info.excluded_approver}
    for ask in ASK.finditer(text):
        names = [name for name in re.findall(r"[@\w]+", ask[3]) if re.fullmatch(r"m\d|@\w+", name)]
        options = list(combinations(names, int(ask[1])))
        if domains := re.match(r"\), to cover (\d+) trust", text[ask.end() :]):
            before = approved & groups[ask[2]]
            best = min(int(domains[1]), max(scene.domains([*before, *option]) for option in options))
            options = [option for option in options if scene.domains([*before, *option]) >= best]
        chosen.update(rng.choice(options))
    return sorted(chosen)


@pytest.mark.slow
@pytest.mark.parametrize("batch", range(4))
def test_casting_the_approvals_that_a_page_asks_for_decides_the_proposal(batch):
    asked = 0
    for seed in range(batch * 25, batch * 25 + 25):
        rng = random.Random(seed)
        scene = random_scene(rng)
        if scene.info.decided:
            continue
        page = describe_deciders(scene.info, "", scene.deciders).split(". Group")[0]
        at_once, *at_deadline = page.split(" now, or ")
        if page.startswith("Can no longer"):
            voters = [voter for voter in scene.builder.epoch.ids if not scene.info.vote_of(voter)]
            scene.vote(" ".join([*scene.phones, *voters]))
            scene.builder.block(after_ms=HOUR_MS)
            assert not scene.info.approved, (seed, page)
            continue
        asked += 1
        request = rng.choice([at_once, *at_deadline])
        scene.vote(" ".join(choose_as_asked(scene, request, rng)))
        scene.follow()
        if "when voting ends" in request:
            scene.builder.block(after_ms=HOUR_MS)
        assert scene.info.approved, (seed, page, request)
    assert asked > 5


@pytest.mark.parametrize("weights", [(1, 1, 1, 1), (1, 1, 1, 1, 1), (5, 1, 2, 1, 1), (1, 2, 2, 1, 3, 1, 1)])
@pytest.mark.parametrize("action", ["quarantine", "terminate"])
def test_no_fewer_approvals_would_decide(weights, action):
    scene = Scene(ledger(len(weights), weights=weights), action=action).vote("m1").vote("m2", "reject")
    poll = scene.builder.store.state.open[scene.proposal.digest].poll
    for names in combinations(scene.builder.epoch.ids[2:], plan_approvals(scene.info, scene.deciders).size - 1):
        trial = poll.copy()
        for name in names:
            trial.cast(name, poll.votes["m1"])
        assert not trial.settled()


def test_contested_quarantine_asks_for_the_approvals_that_stop_the_agent_now():
    scene = Scene(ledger()).vote("m1").vote("m2", "reject")
    assert scene.needs == (
        "Needs 2 more approvals from m3 and m4 to be approved now, or 1 more approval from m3 or m4 to be approved "
        "when voting ends."
    )
    assert outlook(scene.vote("m3").info, scene.deciders, scene.info.ends_ms - 41_500) == (
        "needs 1 more approval from m4 to be approved now, or no further vote to be approved when voting ends; the "
        "vote closes in 41 s"
    )
    assert describe_deciders(scene.info, "m4", scene.deciders).startswith("Needs 1 more approval from m4 (you) to be")
    assert outlook(scene.vote("m4").info, scene.deciders, 0) == ""
    assert describe_tally(scene.info, scene.deciders) == (
        "3 approve, 1 reject, 0 abstain of 4; requires 3 votes for or against, with a majority in favor"
    )


def test_proposal_that_expires_promises_nothing_at_its_deadline():
    scene = Scene(ledger(), window_ms=0, expiry_ms=HOUR_MS).vote("m1 m3").vote("m2", "reject")
    assert outlook(scene.info, scene.deciders, scene.info.ends_ms) == "needs 1 more approval from m4; it expires in 0 s"


def test_proposal_keeps_the_rules_under_which_it_was_made():
    scene = Scene(ledger(rules=ClusterRules(majority_threshold=Fraction(1))))
    scene.builder.change(UpdateRules(replace(scene.builder.epoch.rules, majority_threshold=Fraction(1, 2))))
    assert scene.needs.startswith("Needs 4 more approvals from m1, m2, m3 and m4 to be approved now")


def test_voter_that_has_equivocated_is_neither_counted_nor_asked():
    scene = Scene(ledger(7))
    scene.vote("m1").vote("m1", "reject")
    other = scene.builder.proposal()
    scene.builder.block(scene.builder.batch(other))
    assert scene.deciders.faulty == {"m1"}
    asked = "Needs 5 more approvals from m2, m3, m4, m5, m6 or m7."
    assert (scene.needs, describe_needs(info_of(scene.builder, other), scene.deciders)) == (asked, asked)


def following(count, voters="m1 m2 m3 m4", reject=2):
    origins = {"anna": CONSOLE, "bob": CONSOLE, "carl": OTHER_CONSOLE}
    policies = dict.fromkeys(voters.split(), ApproverPolicy(FollowedGroup("oncall", count, reject)))
    return Scene(ledger(rules=oncall_rules(1)), origins, policies)


@pytest.mark.parametrize(
    ("followers", "approved", "size", "expected"),
    [
        ("m1 m2 m3 m4", "", 2, "Needs 2 more approvals from group oncall (@anna, @bob or @carl), to cover 2 trust"),
        ("m1 m2 m3 m4", "@anna", 1, "Needs 1 more approval from group oncall (@carl), to cover 2 trust domains"),
        ("m1 m2 m3 m4", "@anna @bob", 1, "Needs 1 more approval from group oncall (@carl), to cover"),
        ("m1 m2 m3 m4", "@anna @carl", 0, "Has enough approvals once m1, m2, m3 and m4 can follow them, and other"),
        ("m1 m2", "@anna @carl", 1, "Needs 1 more approval from m3 or m4."),
        ("m4", "m1", 2, "Needs 2 more approvals from m2, m3 or m4. Group oncall decides for m4, after 2 more"),
    ],
)
def test_page_asks_the_fewest_humans_first(followers, approved, size, expected):
    scene = following(2, followers).vote(approved)
    assert describe_deciders(scene.info, "", scene.deciders).startswith(expected)
    assert plan_approvals(scene.info, scene.deciders).size == size


@pytest.mark.parametrize(
    ("rejecting", "expected"),
    [("@carl", "too few approvers or trust domains"), ("@anna @bob", "vetoed by @anna, @bob, so further approvals")],
)
def test_group_that_cannot_approve_leaves_the_decision_to_operators(rejecting, expected):
    scene = following(2, "m1 m2").vote(rejecting, "reject")
    scene.policies["m3"] = ApproverPolicy(FollowedGroup("fabricated", 1, 1))
    assert scene.needs == "Needs 3 more approvals from m1, m2, m3 or m4."
    followed = describe_followed(scene.info, scene.deciders)
    assert followed.startswith(f"Group oncall decides for m1, m2: {expected}")
    assert "fabricated" not in followed


def test_policy_that_only_a_faulty_node_reports_does_not_keep_the_others_from_being_asked():
    scene = Scene(ledger(), policies={"m4": ApproverPolicy(FollowedGroup("none", 0, 1, in_file=True))})
    assert scene.vote("m1 m2").needs == "Needs 1 more approval from m3."


def test_follower_that_stays_silent_does_not_hide_the_operator_who_can_decide():
    scene = following(2, "m1 m2 m4").vote("@anna @carl m1 m2")
    assert scene.needs.endswith("once m4 can follow them, and otherwise needs 1 more approval from m3 or m4.")


def test_rejections_that_can_be_changed_do_not_rule_out_an_approval():
    scene = Scene(ledger(rules=ClusterRules(allow_vote_change=True)), action="terminate").vote("m1 m2", "reject")
    assert scene.needs == "Can no longer be approved unless a vote changes."


def test_call_that_a_file_gives_to_one_approver_asks_no_operator():
    builder = ledger(rules=oncall_rules(1))
    policy = ApproverPolicy(None, (FileApprovers(("*",), (), FollowedGroup("oncall", 1, 1, in_file=True)),))
    scene = Scene(builder, {"anna": "", "bob": ""}, dict.fromkeys(builder.epoch.ids, policy))
    scene.proposal = builder.pending_call(builder.request())
    builder.block(builder.batch(scene.proposal))
    assert describe_deciders(scene.info, "@anna", scene.deciders) == (
        "Needs 1 more approval from group oncall (@anna (you) or @bob). Group oncall decides for m1, m2, m3, m4."
    )
    assert scene.vote("@bob", "reject").needs == "Can no longer be allowed."


def test_tally_names_the_group_that_the_rules_require():
    scene = Scene(ledger(rules=oncall_rules(1, members=("@anna",))), {"anna": ""}, action="terminate")
    assert not scene.vote("m1 m2 m3 m4").vote("@anna", "reject").info.approved
    assert describe_tally(scene.info, scene.deciders).endswith("is critical, and 1 approval from group oncall")
