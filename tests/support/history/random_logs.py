"""Seeded random audit logs, which the real ledger executes. It refuses the commands that make no sense."""

from __future__ import annotations

from dataclasses import replace
from random import Random

from tests.support.protocol.approvers import Phone
from tests.support.protocol.checkpoints import archive_all
from tests.support.protocol.ledger_builder import OPEN_ENDED, LedgerBuilder

from acp_harness.simulation.signatures import FastKey
from replication.consensus.approval import ApprovalRules
from replication.protocol.schema.approvers import DEVICE_REQUEST_TTL_MS, RemoveApprover
from replication.protocol.schema.audit_chain import Equivocation
from replication.protocol.schema.commands import Revoke
from replication.protocol.schema.epochs import Add, AddExecutor, Remove, RepairClock, Replace, UpdateRules
from replication.protocol.schema.proposals import Vote


def rules_that_need(builder, voter):
    """Return a change of the rules that is valid only while `voter` is in the cluster."""
    approval = ApprovalRules(groups={"oncall": frozenset({voter})}, requires={"oncall": 1})
    return UpdateRules(replace(builder.epoch.rules, approval=approval))


def overtaken_change(builder):
    """Approve a change that the ledger skips, because the voter that it needs was removed while it was open."""
    voter = builder.epoch.ids[-1]
    by = builder.epoch.ids[0]
    proposal = builder.proposal("governance", "", by=by, evidence=rules_that_need(builder, voter))
    builder.block(builder.batch(proposal))
    builder.decide("governance", "", by=by, evidence=Remove(voter))
    builder.block(*builder.votes(proposal, " ".join(builder.epoch.ids)))
    return proposal


class RandomLog:
    """A ledger after random steps.

    Attributes:
        proposals: Every proposal that was submitted.
        entries: The whole audit log, including its archived part.
        archives: The lines of each archive, oldest first.
        epochs: The ledger's epoch after each change, by the sequence number of the change's entry.
        finished: What the ledger last said about each finished proposal, by proposal ID.
    """

    def __init__(self, seed, steps=50):
        self.random = Random(seed)
        rules = replace(OPEN_ENDED, protocol_version=2 if seed % 3 == 0 else 3, allow_vote_change=True)
        self.builder = builder = LedgerBuilder(6, rules=rules)
        self.entries = builder.entries()
        self.proposals = []
        self.archives = []
        self.phones = [Phone(builder.genesis.cluster, "anna", label=label, key=FastKey) for label in ("one", "two")]
        self._decide(self.phones[0].enrollment, "anna")
        weights = {
            self._propose: 11, self._vote: 5, self._settle: 8, self._receipt: 3, self._change: 3, self._join: 2,
            self._replace_key: 1, self._overtake: 1, self._approve: 3, self._change_approver: 2, self._equivocate: 1,
            self._grant: 1, self._call: 1, self._close: 1, self._wait: 1, self._repair: 0.3, self._archive: 2,
        }  # fmt: skip
        for step in self.random.choices(list(weights), list(weights.values()), k=steps):
            step()
        executions = [committed.execution for committed in builder.committed]
        self.entries += [entry for execution in executions for entry in execution.entries]
        self.epochs = {item.size - 1: item.state.epoch for item in executions if item.state.epoch != item.base.epoch}
        self.finished = {result.id: result for item in executions for result in item.state.block.results.values()}

    def _voter(self):
        return self.random.choice(self.builder.epoch.ids)

    def _open(self, count=1):
        """Return up to `count` open proposals."""
        proposals = [item.proposal for item in self.builder.store.state.open.values()]
        return self.random.sample(proposals, min(count, len(proposals)))

    def _next_vote(self, voter, proposal, value):
        earlier = self.builder.store.state.open[proposal.digest].votes.get(voter)
        return Vote(proposal.digest, value, revision=0 if earlier is None else earlier.vote.revision + 1)

    def _submit(self, proposal):
        self.proposals.append(proposal)
        voters = self.random.sample(self.builder.epoch.ids, self.random.randrange(3))
        self.builder.block(self.builder.batch(proposal), *self.builder.votes(proposal, " ".join(voters), reason="why"))

    def _decide(self, change, target=""):
        self.builder.decide("governance", target, by=self._voter(), evidence=change)

    def _propose(self):
        action = self.random.choice(("terminate",) * 3 + ("quarantine", "restrict", "release", "escalate"))
        expiry_ms = self.random.choice((0, 0, 0, 100))
        self._submit(self.builder.proposal(action, self.random.choice("aab"), by=self._voter(), expiry_ms=expiry_ms))

    def _vote(self):
        builder = self.builder
        value = self.random.choice(("approve", "approve", "reject", "abstain"))
        voter = self._voter()
        if proposals := self._open(2):
            builder.block(builder.ballot(voter, *(self._next_vote(voter, proposal, value) for proposal in proposals)))
        for digest, poll in list(builder.store.state.late_polls.items())[-2:]:
            absent = [name for name in builder.epoch.ids if name not in poll.votes]
            builder.block(builder.ballot(absent[0], Vote(digest, value, late=True)))

    def _settle(self):
        for proposal in self._open():
            voters = self.builder.epoch.ids[self.random.randrange(2) :]
            value = self.random.choice(("approve",) * 5 + ("reject",))
            self.builder.block(*(self.builder.ballot(name, self._next_vote(name, proposal, value)) for name in voters))

    def _receipt(self):
        epoch = self.builder.epoch
        for proposal in self.random.sample(self.proposals, min(3, len(self.proposals))):
            signer = self.random.choice(epoch.executors or epoch.voters).id
            self.builder.block(self.builder.receipt(signer, proposal, self.random.choice(("succeeded", "failed"))))

    def _change(self):
        builder = self.builder
        change = self.random.choice(
            (
                Add(builder.voter(self.random.choice(("x1", "x2")))),
                AddExecutor(builder.executor("x3")),
                Remove(self.random.choice(("x1", "x3", "m5"))),
                UpdateRules(replace(builder.epoch.rules, protocol_version=3, max_active_proposals=builder.height + 99)),
            )
        )
        if self.random.randrange(3):
            self._decide(change)
        else:
            self._submit(builder.proposal("governance", "", by=self._voter(), evidence=change))

    def _join(self):
        pending = [voter.id for voter in self.builder.epoch.pending_voters]
        self.builder.block(self.builder.rejoin([*pending, self._voter()][0], self.random.randbytes(32).hex()))

    def _replace_key(self):
        builder = self.builder
        name = self._voter()
        old, new = builder.keys[name], FastKey(f"{name}-{builder.height}")
        builder.keys[name] = new
        change = Replace(name, builder.voter(name))
        builder.keys[name] = old
        proposal = builder.proposal("governance", "", by=self._voter(), evidence=change)
        commands = builder.batch(proposal), *builder.votes(proposal, " ".join(builder.epoch.ids))
        builder.block(*commands)
        if builder.epoch.key(name) == new.public_key:
            builder.keys[name] = new

    def _overtake(self):
        if self.builder.epoch.n > 4 and not self.builder.store.state.faulty:
            overtaken_change(self.builder)

    def _approve(self):
        for proposal in self._open():
            approvals = [phone.approval(proposal.digest, reason="seen") for phone in self.phones]
            self.builder.block(*(self.builder.relay(approval, self._voter()) for approval in approvals))

    def _change_approver(self):
        builder = self.builder
        approver = builder.store.state.approvers.get("anna")
        first, second = self.random.sample(self.phones, 2)
        if approver is None or not self.random.randrange(3):
            self._decide(self.random.choice((first.enrollment, first.enrollment, RemoveApprover("anna"))), "anna")
            return
        if approver.device(first.key.public_key) is None:
            first, second = second, first
        for request in first.adds, second.removes:
            other = second if request == first.adds else first
            sequence = builder.store.state.approvers["anna"].sequence
            builder.block(
                builder.relay(request(other, sequence, builder.now_ms + DEVICE_REQUEST_TTL_MS), self._voter())
            )

    def _equivocate(self):
        for proposal in [] if self.builder.store.state.faulty else self._open():
            voter = self._voter()
            first, second = self.builder.votes(proposal, approve=voter, reject=voter)
            self.builder.block(Equivocation(voter, first.inclusion_proof(0), second.inclusion_proof(0)))

    def _grant(self):
        grant = self.builder.granted(by=self._voter(), value=f'"{self.builder.height}@example.com"')
        if grant and self.random.randrange(2):
            self.builder.block(self.builder.sign(self._voter(), Revoke, proposal_id=grant))

    def _call(self):
        builder = self.builder
        key = f"key-{builder.height}"
        proposal = builder.pending_call(builder.request("c", key=key), by=self._voter())
        builder.block(builder.batch(proposal))
        if self.random.randrange(2):
            builder.block(builder.withdrawal(proposal, key, self._voter()))

    def _close(self):
        for proposal in self._open():
            if proposal.proposer in self.builder.epoch:
                self.builder.block(self.builder.close(proposal))

    def _wait(self):
        self.builder.block(after_ms=70_000)

    def _repair(self):
        self._decide(RepairClock())
        self.builder.block(after_ms=-60_000 if self.builder.store.state.awaits_repair else 10)

    def _archive(self):
        base = self.builder.store.chain.base
        lines = archive_all(self.builder)
        if self.builder.store.chain.base != base:
            self.archives.append(lines)
