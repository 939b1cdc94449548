"""The messages about a node's status and policy, and about the cluster's members (`ClusterService`)."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Annotated, ClassVar, Final

from msgspec import Meta, Struct

from replication._util.codec import Digest, Name, Number
from replication.api.messages.common import Request
from replication.protocol.schema.epochs import MAX_VOTERS
from replication.protocol.schema.fields import ProposalId


class Counters(Struct, frozen=True):
    """The work that a node has done since its process started. CPU times are in seconds."""

    signatures_verified: int = 0
    fsyncs: int = 0
    cpu_seconds: float = 0.0
    policy_cpu_seconds: float = 0.0
    blocks: int = 0
    decisions: int = 0


class VoterState(Struct, frozen=True):
    """The state of a voter as the responding node observes it. `silent_ms` is the time since its last message."""

    id: Name
    address: str
    reachable: bool
    height: int
    audit_size: int
    audit_head: str
    weight: int
    silent_ms: int


MAX_OVERDUE_CLIENTS: Final = 8


class OverdueClient(Struct, frozen=True):
    """A client that still calls a node with a TLS certificate that it should have renewed."""

    name: Name
    expires_ms: Number


class PinnedKey(Struct, frozen=True):
    """A client key that may cast a node's vote."""

    name: Name
    key_digest: Digest


class FollowedGroup(Struct, frozen=True):
    """A group of approvers that a node *follows*, which means that the node votes as they decide.

    The node votes when `approve` approvers in `group` have approved, or when `reject` have rejected. It does so on
    governance proposals only if `changes` is set.
    """

    group: str
    approve: int
    reject: int
    changes: bool = False
    in_file: bool = False
    """Whether a policy file names the group. Such a group decides only on calls and grants."""

    def required_domains(self, max_faulty: int) -> int:
        """Return the number of trust domains, such as separate consoles, from which the approvals must come.

        That is f + 1, unless a policy file asks for fewer approvals than that.
        """
        return min(self.approve, max_faulty + 1) if self.in_file else max_faulty + 1


class ToolApprovers(Struct, frozen=True):
    """The `approvers` key of a table in a policy file. `tool` is the table's name, which can be a pattern."""

    tool: str
    approvers: FollowedGroup


class FileApprovers(Struct, frozen=True):
    """The `approvers` keys of the policy file for `agents`. The default file has the agent `*`."""

    agents: tuple[str, ...]
    tools: tuple[ToolApprovers, ...]
    approvers: FollowedGroup | None = None
    """The key at the top of the file."""

    @property
    def by_table(self) -> dict[str, FollowedGroup]:
        """The group of each key by the name of its table, which is empty for the top of the file."""
        return ({"": self.approvers} if self.approvers else {}) | {table.tool: table.approvers for table in self.tools}


class ApproverPolicy(Struct, frozen=True):
    """The approvers that a node follows."""

    default: FollowedGroup | None = None
    """The group of the node's `[policy]` table."""
    files: tuple[FileApprovers, ...] = ()
    """All policy files if any of them has an `approvers` key, and otherwise none."""

    @property
    def groups(self) -> list[FollowedGroup]:
        """Every group that the node follows on some proposal."""
        in_files = (followed for file in self.files for followed in file.by_table.values())
        return list(dict.fromkeys(filter(None, (self.default, *in_files))))


class Backlog(Struct, frozen=True):
    """The number of waiting items in a queue, and the time for which the oldest has waited."""

    count: int = 0
    oldest_ms: int = 0


WITHHELD: Final = "holds back its approval: "
"""The start of `FailedVote.error` if the policy approves a change that would leave the cluster without a quorum."""


class FailedVote(Struct, frozen=True):
    """A proposal on which a node's policy has failed."""

    proposal_id: ProposalId
    error: str
    """What the policy did, such as "raised ConnectionError at my_voter.py:7". It does not quote the evidence."""


class FailedVotes(Struct, frozen=True):
    """The proposals on which a node's policy has failed at least once, according to that node."""

    items: tuple[FailedVote, ...]


class PolicyInfo(Struct, frozen=True):
    """The policy that a node runs, according to that node."""

    kind: str
    checks: tuple[str, ...] = ()
    digest: str = ""
    """A short digest of the active policy: its settings, its files and its Python modules."""
    loaded_ms: int = 0
    pending_change: bool = False
    """Whether a file of the policy was edited, so that it differs from the active policy."""
    changed_files: tuple[str, ...] = ()
    load_error: str = ""
    """The error of the last reload, if the reload failed and its files are still not active."""
    recent_errors: int = 0
    """The number of evaluations in which the active policy failed during the last five minutes."""
    last_error: str = ""
    restart_keys: tuple[str, ...] = ()
    """The keys of config.toml that were edited and take effect only when the node restarts."""
    shadow_agents: tuple[str, ...] = ()
    """The agents whose policy files are in shadow mode. "*" stands for the agents of the default file."""
    limits: tuple[str, ...] = ()
    """A digest of each enforced limit. Voters agree on a limit's charges if they have the same digest."""
    confirming_agents: tuple[str, ...] = ()
    """The agents whose policy files have `confirm = true`, in the form of `shadow_agents`."""
    voter: str = ""
    """The voter function as "module:function", if the policy has one."""
    shared_digest: str = ""
    """Like `digest`, but without the voter function, which is the only part in which voters should differ."""
    failed_votes: tuple[FailedVote, ...] = ()
    """Up to 100 proposals on which the policy has failed: the open ones, and then those decided in the last minutes."""


class PolicyReload(Struct, frozen=True):
    """The result of reloading a node's policy."""

    node_id: Name
    policy: PolicyInfo
    previous_digest: str
    new_limits: tuple[str, ...] = ()
    """The names of the limits that start from zero."""


class ClusterStatus(Struct, frozen=True):
    """The status of the cluster from the point of view of the node `node_id`."""

    cluster_id: Digest
    name: str
    epoch: int
    view: int
    coordinator: str
    n: int
    f: int
    tally_quorum: int
    commit_quorum: int
    node_id: Name
    voters: Annotated[tuple[VoterState, ...], Meta(max_length=MAX_VOTERS)]
    pending_commands: int
    counters: Counters
    version: str
    signing_disabled_reason: str = ""
    """The reason why this node does not sign, or an empty string."""
    suspected: str = ""
    """The reason why this node suspects that the coordinator is faulty, or an empty string."""
    can_progress: bool = True
    """Whether this node is in contact with a commit quorum of voters, counting itself."""
    clock_ms: int = 0
    certificate_expires_ms: int = 0
    clock_skew_ms: int = 0
    """The minimum amount by which the node's clock is ahead of this host's (negative if behind). Set by `survey`."""
    approver_policy: ApproverPolicy | None = None
    pinned_keys: tuple[PinnedKey, ...] = ()
    """The names in the TLS certificates that may cast this voter's vote remotely. "*" means every operator."""
    unrecorded_votes: Backlog = Backlog()
    """This node's votes on open proposals that have not reached the audit log."""
    missing_evidence: Backlog = Backlog()
    """The open proposals that this node's policy cannot evaluate, because the node lacks their evidence."""
    status_list_age_ms: int = 0
    """The age of the newest status list that this node can prove, at most its uptime. Negative if it is ahead."""
    max_status_list_age_ms: int = 0
    """The status list age above which gates block all agents, from the voting rules."""
    policy: PolicyInfo | None = None
    """The policy of this node's voter."""
    certificate_lifetime_ms: int = 0
    """The time from the issuing of this node's TLS certificate to its expiry."""
    renewal_error: str = ""
    """The reason why the automatic renewal of this node's TLS certificate is failing, or an empty string."""
    revocation_digest: str = ""
    """A digest of the entries of this node's revocation list, or an empty string if it has none."""
    volume_shortfall_bytes: int = 0
    """The space that this node's volume lacks for the voting rule `audit_log_mib`, or 0."""
    overdue_clients: Annotated[tuple[OverdueClient, ...], Meta(max_length=MAX_OVERDUE_CLIENTS)] = ()
    """The recent callers that should have renewed their TLS certificates, the longest overdue first."""
    has_outdated_backup: bool = False
    """Whether this node is the only voter, and its newest complete backup is from an earlier epoch."""
    verified: ClassVar[bool] = False
    """Always False, because this is what one node says about itself."""

    def voter(self, voter_id: str) -> VoterState | None:
        """Return the state that the node reports for a voter, or None if the node does not list the voter."""
        return next((voter for voter in self.voters if voter.id == voter_id), None)


class VoterInfo(Struct, frozen=True):
    """A voter, as recorded in the audit log.

    `incarnation` identifies the storage with which the voter rejoined after a restore, and is empty for its original
    storage. A `faulty` voter has equivocated, as proven by the audit entry `equivocation_entry`, and its votes count as
    abstentions.
    """

    id: Name
    address: str
    public_key: bytes
    weight: int
    incarnation: str = ""
    faulty: bool = False
    equivocation_entry: int = 0


class ExecutorInfo(Struct, frozen=True):
    """An executor of the current epoch.

    `requested_ms` is the time at which it last requested the status list from this node, or 0 if it has not done so
    since the node started.
    """

    id: Name
    public_key: bytes
    requested_ms: int = 0


class Membership(Struct, frozen=True):
    """The voters and executors of an epoch, and the approved voters that have not joined yet.

    The voters are listed in the order in which they become coordinator.
    """

    epoch: int
    base_height: int
    voters: tuple[VoterInfo, ...]
    executors: tuple[ExecutorInfo, ...] = ()
    pending_voters: tuple[VoterInfo, ...] = ()
    verified: bool = False
    """Whether f + 1 current voters have confirmed this response to the client."""


class DeviceInfo(Struct, frozen=True):
    """A device with which an approver signs. `trust_domains` can use its key or could have created it."""

    key: bytes
    label: Name
    trust_domains: tuple[str, ...]


class ApproverInfo(Struct, frozen=True):
    """An enrolled approver with their devices and groups. Their next device change must include `sequence`."""

    name: Name
    devices: tuple[DeviceInfo, ...]
    sequence: Number
    groups: tuple[str, ...]


class Approvers(Struct, frozen=True):
    """The enrolled approvers, sorted by name."""

    items: tuple[ApproverInfo, ...]
    verified: bool = False
    """Whether f + 1 current voters have confirmed this response to the client."""


class GetStatusRequest(Request[ClusterStatus], frozen=True):
    """A request for the status of the cluster from the node's point of view."""


class ListFailedVotesRequest(Request[FailedVotes], frozen=True):
    """A request for the proposals on which the node's policy has failed."""


class ListVotersRequest(Request[Membership], frozen=True):
    """A request for the voters and executors of the current epoch."""


class ListApproversRequest(Request[Approvers], frozen=True):
    """A request for the enrolled approvers."""


class ReloadPolicyRequest(Request[PolicyReload], frozen=True):
    """A request that the node load its policy again from its own files."""


def approver_policies(statuses: Mapping[str, ClusterStatus]) -> dict[str, ApproverPolicy]:
    """Return the approver policy of each node that reports one."""
    return {node: status.approver_policy for node, status in statuses.items() if status.approver_policy}


def shadow_agents(statuses: Iterable[ClusterStatus]) -> list[str]:
    """Return the agents that any node reports as in shadow mode, so that no node can conceal one."""
    return sorted({agent for status in statuses if status.policy for agent in status.policy.shadow_agents})
