"""The general health checks of `acp doctor`, and the `DoctorFinding` in which every check reports a problem.

`examination` asks the nodes for their status, and passes the answers to `diagnose` as `Observations`. This module does
no I/O. Each `_check_` function covers one subject, such as the quorum, the clocks or the TLS certificates, and yields
a finding with advice for each problem.

Any one node may lie. A finding is therefore about the cluster only if it rests on verified data or on the reports of
more than f nodes. Otherwise its subject is the node that made the report.

A timeout may be due to the observer's own host or link. It is never an outage, unless the voters' answers confirm it.
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field, replace
from enum import StrEnum
from functools import partial
from itertools import combinations
from typing import Final

from replication._util.grouping import group_by_key
from replication._util.limits import APPROVER_RULES_VERSION, PROTOCOL_VERSION
from replication._util.plural import pluralize
from replication.admin.doctor.groups import blocked_groups, blocked_rules
from replication.api.client.config import ClientConfig, followed_files
from replication.api.client.status import ClusterOverview, merge, outvoted
from replication.api.client.witnesses import at_least, confirmed
from replication.api.messages.cluster import (
    ApproverInfo,
    ClusterStatus,
    Membership,
    VoterState,
    approver_policies,
)
from replication.api.messages.voting import Summary
from replication.api.renewal import CA_WARNING_SECONDS, describe_seconds, expiry_warning_seconds, write_problem
from replication.consensus.rules import max_byzantine_faults
from replication.protocol.crypto.pki import expiry, lifetime, verified_path
from replication.protocol.errors import OUTDATED_DISK, UNREGISTERED_DISK
from replication.protocol.schema.epochs import Epoch
from replication.protocol.schema.growth import join_again_advice, join_obstacle
from replication.protocol.schema.voting_rules import ClusterRules

MAX_CLOCK_SKEW_MS: Final = 1_000
"""The clock skew above which the doctor reports a warning. NTP keeps hosts within a few milliseconds."""

VIEW_CHANGE_WARNING_COUNT: Final = 10
"""The number of view changes within one hour at which the doctor reports a warning."""

EXECUTOR_IDLE_LIMIT_MS: Final = 60_000
"""How long an executor may go without polling a node. A running executor polls at least four times as often."""

STALLED_VOTE_MS: Final = 10_000
"""How long a vote may take to reach the audit log, or evidence to reach a voter.

Both normally take milliseconds, and a view change adds about a second. The chart's `files/alerts.yaml` uses the same
limit.
"""

THIS_CLIENT: Final = "this client"
"""The subject of a finding about the TLS certificate of the client that runs the checks."""

HOUR_MS: Final = 3600 * 1000

RENEWAL_ADVICE: Final = "Run acp admin certs renew on its host. Without an issuer, add --ca-dir. No restart is needed."

SUCCESSOR_ADVICE: Final = "create a successor cluster with acp admin recover, as operate/troubleshooting.md describes."

ADDRESS_ADVICE: Final = "If the voters' addresses have changed, reconnect them as operate/troubleshooting.md describes."

TIMEOUT_ADVICE: Final = (
    "This host or its network may be slow. Try again with a longer --timeout or from a voter's host. If the timeout "
    "remains, check the load of the other host."
)

DAMAGED: Final = "the node has stopped because its audit log is damaged"

DAMAGE_HINT: Final = "If the node has stopped because its audit log is damaged, acp doctor on its host says so."

_CA_ADVICE: Final = {
    "intermediate": (
        "On the issuer's host, run acp admin issuer rotate --ca-dir CA_DIR. The warning ends at this client's next "
        "renewal, or when you run acp admin certs renew for its directory."
    ),
    "root": "Rotate the CA with acp admin certs rotate, as operate/membership.md describes.",
}


class Severity(StrEnum):
    """The urgency of a finding."""

    CRITICAL = "critical"
    """The problem needs immediate attention."""
    WARNING = "warning"
    """The cluster still works, but the problem could become critical."""
    NOTE = "note"
    """The operator has chosen a weaker setting. A note does not change the exit status."""


class Availability(StrEnum):
    """What agents experience, from best to worst. The values are the words that `acp status` prints."""

    HEALTHY = "Healthy"
    """Every voter serves tool calls."""
    DEGRADED = "Degraded"
    """Tool calls work, but a voter does not serve all of them, or the doctor finds a critical problem."""
    UNKNOWN = "Unknown"
    """Too few voters answered in time to tell, and their answers show no outage."""
    IMPAIRED = "Impaired"
    """Some tool calls fail, or have failed in the last five minutes."""
    UNAVAILABLE = "UNAVAILABLE"
    """No tool call gets a permit."""


@dataclass(frozen=True, slots=True)
class DoctorFinding:
    """A problem that `acp doctor` detected, with advice on how to fix it.

    Attributes:
        severity: The urgency of the problem.
        subject: The affected node, executor or file, or "cluster".
        message: A description of the problem, without a final period.
        advice: The recommended fix, in complete sentences.
        impact: The best availability with this problem. `DEGRADED` means that the nodes in `subject` fail tool calls.
        kind: The name of the check, which stays the same while the wording changes. No node can choose it. It starts
            with "recent-" if the check counts the events of the last five minutes.
    """

    severity: Severity
    subject: str
    message: str
    advice: str
    impact: Availability = Availability.HEALTHY
    kind: str = ""

    @property
    def is_serious(self) -> bool:
        """Whether the cluster is not healthy with this problem."""
        is_urgent = self.kind in ("certificate", "client-certificate", "timeout")
        return is_urgent or self.severity is Severity.CRITICAL or self.impact is not Availability.HEALTHY


@dataclass(frozen=True, slots=True)
class CertificateState:
    """The expiry time and the lifetime of a TLS certificate, and the reason why it cannot renew itself, if any.

    `authorities` has the expiry times of the "root" CA and of any "intermediate" CA that the certificate depends on.
    """

    expires_ms: int
    lifetime_ms: int
    renewal_error: str = ""
    authorities: Mapping[str, int] = field(default_factory=dict)

    @classmethod
    def of(cls, config: ClientConfig) -> CertificateState:
        """Return the state of a client's certificate. Loading `config` has renewed the certificate if it was due."""
        files = followed_files(config)
        renewer = None if files is None else files.renewer
        current = config if files is None else files.current()  # A service outlives the certificate that it loaded.
        # The path leads from the client's certificate to the root, so the slice has only the CAs, the root first.
        issuers = zip(
            ("root", "intermediate"), verified_path(current.certificate, current.ca_certificate)[:0:-1], strict=False
        )
        return cls(
            round(expiry(current.certificate).timestamp() * 1000),
            round(lifetime(current.certificate).total_seconds() * 1000),
            "" if renewer is None else renewer.error or write_problem(renewer.paths.tls_key.parent),
            {name: round(ca.not_valid_after_utc.timestamp() * 1000) for name, ca in issuers},
        )


_critical = partial(DoctorFinding, Severity.CRITICAL)
_warning = partial(DoctorFinding, Severity.WARNING)


def timeout_finding(subject: str, what: str, impact: Availability = Availability.HEALTHY) -> DoctorFinding:
    """Return the finding that the observer has stopped waiting for `what`, which proves no fault of the subject."""
    return _warning(subject, f"{what} did not arrive in time", TIMEOUT_ADVICE, impact, kind="timeout")


@dataclass(frozen=True, slots=True)
class Observations:
    """The data that `acp doctor` collected from a cluster.

    Times are in milliseconds since the Unix epoch. An optional attribute is None if the data was not available.

    Attributes:
        statuses: The status of each node that responded.
        requested_ms: The local time at which the statuses were requested.
        failures: The connection error for each node that did not respond.
        damage: The error of each node in `failures` that has stopped on this host because its audit log is damaged.
        membership: The current voters and executors.
        summary: The proposal counts of the cluster.
        cluster_id: The cluster ID according to the local genesis file.
        client_certificate: The state of the client's own TLS certificate.
        view_changes_ms: The block times of recent view changes.
        hashes: The head hash of each audit log prefix, by prefix size and then by node (see `prefixes_to_compare`). A
            hash is empty if the node did not return it.
        approvers: The enrolled approvers.
        rules: The current voting rules.
        epoch: The current epoch, if the client could verify it.
        earlier: The first status of each node since its latest block, if the caller examines the cluster repeatedly.
        timed_out: The nodes in `failures` for which this client stopped waiting, and which the voters do not miss.
        verified: Whether f + 1 voters have confirmed `membership`, `summary`, `view_changes_ms` and `approvers`.
    """

    statuses: Mapping[str, ClusterStatus]
    requested_ms: int
    failures: Mapping[str, str]
    membership: Membership | None = None
    summary: Summary | None = None
    cluster_id: str | None = None
    client_certificate: CertificateState | None = None
    view_changes_ms: Sequence[int] = ()
    hashes: Mapping[int, Mapping[str, str]] = field(default_factory=dict)
    approvers: Sequence[ApproverInfo] | None = None
    rules: ClusterRules | None = None
    epoch: Epoch | None = None
    earlier: Mapping[str, ClusterStatus] = field(default_factory=dict)
    timed_out: Collection[str] = ()
    verified: bool = True
    damage: Mapping[str, str] = field(default_factory=dict)

    @property
    def overview(self) -> ClusterOverview:
        """The combined statuses, of which there must be at least one."""
        return merge(self.statuses, epoch=self.epoch)

    @property
    def unheard(self) -> set[str]:
        """The voters that have not answered this client, but may well be serving agents."""
        voters = self.overview.voters if self.statuses else ()
        return {*self.timed_out, *(voter.id for voter in voters if voter.reachable)} - self.statuses.keys()

    @property
    def is_inconclusive(self) -> bool:
        """Whether a quorum may be working, if the voters for which this client stopped waiting are."""
        signing = sum(not status.signing_disabled_reason for status in self.statuses.values())
        return bool(self.timed_out) and self.epoch is not None and signing + len(self.unheard) >= self.epoch.quorum


def by_witnesses(claims: Iterable[tuple[str, str]], max_faulty: int) -> dict[str, list[str]]:
    """Group the values that nodes claim under "cluster" if more than `max_faulty` do, and else under those nodes."""
    nodes = group_by_key((value, node) for node, value in sorted(set(claims)))
    return group_by_key(
        ("cluster" if len(names) > max_faulty else ", ".join(names), value) for value, names in sorted(nodes.items())
    )


def shadow_claims(statuses: Mapping[str, ClusterStatus], max_faulty: int) -> dict[str, list[str]]:
    """Return the agents in shadow mode, grouped as by `by_witnesses`. No node can conceal or invent one."""
    policies = ((node, status.policy) for node, status in statuses.items() if status.policy)
    return by_witnesses(((node, agent) for node, policy in policies for agent in policy.shadow_agents), max_faulty)


def prefixes_to_compare(statuses: Mapping[str, ClusterStatus]) -> dict[str, list[int]]:
    """Return, for each node, the audit log lengths at which to compare its hash with those of other nodes.

    A node is queried at every shorter log size that another node reports. If only the shortest size were used, a
    Byzantine node could hide a divergence by claiming to have a single entry.
    """
    sizes = {node: state.audit_size for node, state in _own_states(statuses).items()}
    return {node: sorted({other for other in sizes.values() if 0 < other < size}) for node, size in sizes.items()}


def diagnose(observed: Observations) -> list[DoctorFinding]:
    """Run all health checks and return the findings, critical findings first."""
    findings = [*_check_reachability(observed), *_check_tls_expiry(observed)]
    if observed.statuses:
        overview = observed.overview
        cluster = overview.status
        from_ledger = [
            *_check_membership(observed, overview),
            *_check_activity(observed),
            *_check_approver_groups(observed, cluster),
        ]
        label = "" if observed.verified else " (unverified)"
        findings += [
            *_check_quorum(observed, overview),
            *_check_commits(observed, cluster),
            *_check_shadow_mode(observed, cluster),
            *_check_single_parties(observed, cluster),
            *_check_storage(observed),
            *_check_revocation_lists(observed),
            *_check_nodes(observed, overview),
            *(replace(finding, message=finding.message + label) for finding in from_ledger),
            *_check_protocol(observed),
            *_check_audit_logs(observed, cluster),
            *_check_vote_concentration(observed, cluster),
            *_check_progress(observed, cluster),
        ]
    return sorted(findings, key=lambda finding: (finding.severity is not Severity.CRITICAL, finding.subject))


def _check_shadow_mode(observed: Observations, cluster: ClusterStatus) -> Iterator[DoctorFinding]:
    for subject, agents in shadow_claims(observed.statuses, cluster.f).items():
        nodes = sorted(
            node
            for node, status in observed.statuses.items()
            if status.policy and not set(agents).isdisjoint(status.policy.shadow_agents)
        )
        names = _name_files(agents)
        yield DoctorFinding(
            Severity.WARNING,
            subject,
            f"shadow mode is on for {names} at {', '.join(nodes)}: the policy blocks none of those tool calls",
            'Review the verdicts with acp permits. To enforce them, remove mode = "shadow" and run acp policy reload.',
            kind="shadow-mode",
        )


def _name_files(agents: Sequence[str]) -> str:
    return ", ".join("the default policy file" if agent == "*" else agent for agent in agents)


def _check_single_parties(observed: Observations, cluster: ClusterStatus) -> Iterator[DoctorFinding]:
    """Note each setting with which the operator lets a single voter, approver or application allow a call."""
    note = partial(DoctorFinding, Severity.NOTE)
    if not cluster.f:
        # Two or three voters sign a permit in pairs, but one trust domain and one voter's report count as f + 1.
        risk = (
            "that voter alone can allow a call"
            if cluster.n == 1
            else "one console can supply all approvals of a call, and one voter can mislead the approvers"
        )
        if cluster.commit_quorum == cluster.n > 1:
            risk += ". One crash stops the cluster, and one lost disk stops it for good"
        yield note(
            "cluster",
            f"a cluster of {pluralize(cluster.n, 'voter')} tolerates no fault: {risk}",
            "To tolerate one fault, grow to four voters, as operate/one-voter.md describes.",
        )
    single_keys = (
        (node, f"{f'the tool {table} of ' if table else ''}{_name_files(file.agents)} (group {followed.group})")
        for node, policy in approver_policies(observed.statuses).items()
        for file in policy.files
        for table, followed in file.by_table.items()
        if followed.approve == 1
    )
    for subject, keys in by_witnesses(single_keys, cluster.f).items():
        yield note(
            subject,
            f"one approver or their console can allow a call, because count = 1 is set for {'; '.join(keys)}",
            "For a tool that needs a second approver, set count = 2 and run acp policy reload.",
        )
    policies = ((node, status.policy) for node, status in observed.statuses.items() if status.policy)
    confirming = ((node, agent) for node, policy in policies for agent in policy.confirming_agents)
    for subject, agents in by_witnesses(confirming, cluster.f).items():
        yield note(
            subject,
            f"confirm = true is set for {_name_files(agents)}: the application alone can allow a call that lacks a "
            "trusted origin",
            "If such an agent can run code, remove the key and run acp policy reload.",
        )


def _check_revocation_lists(observed: Observations) -> Iterator[DoctorFinding]:
    nodes = group_by_key((status.revocation_digest, node) for node, status in sorted(observed.statuses.items()))
    if len(nodes) > 1:
        groups = (f"{'one list' if digest else 'no list'} on {', '.join(names)}" for digest, names in nodes.items())
        yield _warning(
            "cluster",
            f"the revocation lists differ, so a revoked client may still have access: {'; '.join(groups)}",
            "Compare tls/revoked in the node directories, and add the missing entries with acp admin certs revoke.",
            kind="revocation-lists",
        )


def _check_storage(observed: Observations) -> Iterator[DoctorFinding]:
    for node, status in observed.statuses.items():
        if status.volume_shortfall_bytes:
            yield _warning(
                node,
                f"the volume is {math.ceil(status.volume_shortfall_bytes / 2**20)} MiB too small for the audit log and "
                "the archives",
                "Enlarge the volume, delete other files, or lower archive_mib or the voting rule audit_log_mib.",
                kind="volume",
            )
        if status.has_outdated_backup:
            yield _warning(
                node,
                "the newest backup is from an earlier epoch, so it cannot restore the only voter",
                "Take a new backup with acp node backup.",
                kind="backup",
            )


def _check_reachability(observed: Observations) -> Iterator[DoctorFinding]:
    impact = Availability.HEALTHY if observed.statuses or observed.is_inconclusive else Availability.UNAVAILABLE
    for node, problem in observed.failures.items():
        if node in observed.damage:
            yield _critical(node, DAMAGED, observed.damage[node], impact, kind="damaged-log")
            continue
        if node in observed.timed_out:
            message = f"the node did not answer this client in time: {problem}"
            yield _warning(node, message, TIMEOUT_ADVICE, kind="unreachable")
            continue
        yield DoctorFinding(
            Severity.WARNING if observed.statuses else Severity.CRITICAL,
            node,
            f"the node is unreachable: {problem}",
            (
                "Check that the node is running (see its service log, or node.log in the node directory if you "
                f"used acp up). {DAMAGE_HINT} Then check the network and firewall between this host and the node."
                + (
                    ""
                    if observed.statuses
                    else f" {ADDRESS_ADVICE} If all voters were replaced, see acp status --help."
                )
            ),
            impact,
            kind="unreachable",
        )
    if observed.is_inconclusive and not (observed.statuses and observed.overview.can_decide):
        finding = timeout_finding("cluster", "the answers of a quorum of voters", Availability.UNKNOWN)
        yield replace(finding, severity=Severity.CRITICAL)  # This client cannot tell the cluster from one that is down.


def _check_commits(observed: Observations, cluster: ClusterStatus) -> Iterator[DoctorFinding]:
    """Report that more than f nodes have waited for a block since the previous examination.

    It is an outage if they have seen more than f coordinators fail, because every correct coordinator commits a block.
    Waiting commands prove one only if no fault is tolerated, because a faulty voter can submit commands that are not
    due yet. They are still the only sign of a cluster in which too few nodes take part to replace the coordinator.
    """
    idle = {  # `earlier` has an older status of a node only if that node has committed no block since.
        node: status for node, status in observed.statuses.items() if observed.earlier.get(node, status) is not status
    }
    stalled = [
        node
        for node, status in idle.items()
        if status.view - observed.earlier[node].view > cluster.f or (status.pending_commands and not cluster.f)
    ]
    witnesses = [node for node, status in idle.items() if node in stalled or status.pending_commands]
    if len(witnesses) > cluster.f:
        yield _critical(
            "cluster",
            f"the cluster commits no block, although its nodes respond, according to {', '.join(witnesses)}",
            "Check the nodes' disks, clocks and logs, and the network between the nodes.",
            Availability.UNAVAILABLE if len(stalled) > cluster.f else Availability.DEGRADED,
            kind="no-commits",
        )


def _check_progress(observed: Observations, cluster: ClusterStatus) -> Iterator[DoctorFinding]:
    """Report nodes that have stalled votes or missing evidence.

    A faulty coordinator can cause these problems even while all nodes are connected and blocks are being committed.
    """
    waits_ms = (
        max(item.unrecorded_votes.oldest_ms, item.missing_evidence.oldest_ms) for item in observed.statuses.values()
    )
    remedy = "and read its log."
    if cluster.coordinator and at_least(waits_ms, cluster.f) > STALLED_VOTE_MS:  # No single node can accuse another.
        remedy = f"and stop the coordinator ({cluster.coordinator}) so that another node takes over."
    for node, status in observed.statuses.items():
        advice = (
            f"Restore the quorum if nodes are down. Otherwise check the network between {node} and its peers, {remedy}"
        )
        votes = status.unrecorded_votes
        evidence = status.missing_evidence
        if votes.oldest_ms > STALLED_VOTE_MS:
            waiting = f"{pluralize(votes.count, 'vote')} waiting for up to {votes.oldest_ms // 1000} s"
            message = f"the node's votes are not reaching the audit log: {waiting}"
            yield _critical(node, message, advice, Availability.DEGRADED, kind="unrecorded-votes")
        if evidence.oldest_ms > STALLED_VOTE_MS:
            waiting = f"{pluralize(evidence.count, 'proposal')} waiting for up to {evidence.oldest_ms // 1000} s"
            yield _critical(
                node, f"the node cannot vote because evidence is missing: {waiting}", advice, kind="missing-evidence"
            )


def _check_vote_concentration(observed: Observations, cluster: ClusterStatus) -> Iterator[DoctorFinding]:
    """Warn if one key is pinned at more than f voters, or if f keys can cast the votes of a quorum.

    A client key that a voter pins can cast that voter's vote, so stealing the key is as good as compromising the voter.
    The search for f keys is a greedy set cover: it has no false positives, but it may miss a combination.
    """
    if not cluster.f:
        return  # With f = 0, the cluster tolerates no fault, so no choice of pins would help.
    nodes: defaultdict[str, set[str]] = defaultdict(set)
    names: dict[str, str] = {}
    for node, status in sorted(observed.statuses.items()):
        for pin in status.pinned_keys if cluster.voter(node) else ():
            nodes[pin.key_digest].add(node)
            names.setdefault(pin.key_digest, f"{pin.name} ({pin.key_digest[:12]})")
    advice = f"Pin each key at no more than {pluralize(cluster.f, 'voter')}, and remove other pins with acp node unpin."
    widespread = [key for key in sorted(nodes) if len(nodes[key]) > cluster.f]
    for key in widespread:
        voters = ", ".join(sorted(nodes[key]))
        yield _warning(
            "cluster", f"the key of {names[key]} can cast more than f votes: {voters}", advice, kind="widespread-key"
        )
    controlled = set[str]()
    holders = list[str]()
    while nodes and len(holders) < cluster.f and len(controlled) < cluster.tally_quorum:
        key = max(sorted(nodes), key=lambda key: len(nodes[key] - controlled))
        holders.append(names[key])
        controlled.update(nodes.pop(key))
    if not widespread and len(controlled) >= cluster.tally_quorum:
        yield _warning(
            "cluster",
            f"the keys of {' and '.join(holders)} can cast the votes of a quorum: {', '.join(sorted(controlled))}",
            f"A quorum should require at least {cluster.f + 1} different keys. Remove pins with acp node unpin.",
            kind="pinned-quorum",
        )


def _check_approver_groups(observed: Observations, cluster: ClusterStatus) -> Iterator[DoctorFinding]:
    """Report the groups that have too few enrolled approvers or trust domains."""
    if observed.approvers is not None:
        voters = [voter.id for voter in cluster.voters]
        for blocked in blocked_groups(approver_policies(observed.statuses), observed.approvers, observed.rules, voters):
            yield _warning(blocked.subject, blocked.message, blocked.advice, kind="approver-group")


def _check_quorum(observed: Observations, overview: ClusterOverview) -> Iterator[DoctorFinding]:
    status = overview.status
    if not overview.can_decide and not observed.is_inconclusive:
        yield _critical(
            "cluster",
            (
                f"the cluster has no quorum: {overview.signing} of {status.n} voters are online and signing "
                f"(quorum: {status.commit_quorum})"
            ),
            _quorum_advice(overview),
            Availability.UNAVAILABLE,
            kind="no-quorum",
        )
    elif overview.signing == status.commit_quorum and status.n > status.commit_quorum:
        yield _warning(
            "cluster",
            (
                f"one more failure would break the quorum: {overview.signing} of {status.n} voters are online and "
                f"signing (quorum: {status.commit_quorum})"
            ),
            "Bring the missing nodes back. Do not move or restore the data of another node meanwhile.",
            kind="last-fault",
        )


def _quorum_advice(overview: ClusterOverview) -> str:
    """Return how to regain the quorum, without a promise that depends on what the missing nodes still have."""
    reasons = overview.signing_disabled_reason
    waiting = sorted(node for node, reason in reasons.items() if reason in (UNREGISTERED_DISK, OUTDATED_DISK))
    if waiting and overview.status.n == 1:
        return "Stop the node, and restore its backup with acp node restore, as operate/backup.md describes."
    if overview.status.n - len(waiting) < overview.status.commit_quorum:
        return (
            f"Waiting does not help, because too few voters are left to readmit {', '.join(waiting)}. If their intact "
            f"data was only moved away, stop them and put it back. Otherwise {SUCCESSOR_ADVICE}"
        )
    return (
        f"Start the missing nodes with their own data, or repair the network. {ADDRESS_ADVICE} A restore from a backup "
        f"does not bring a quorum back. If too few nodes still have their data, {SUCCESSOR_ADVICE}"
    )


def _check_nodes(observed: Observations, overview: ClusterOverview) -> Iterator[DoctorFinding]:
    """Check the cluster ID, block height, signing state, clock and version that each node reports."""
    heights = [state.height for state in _own_states(observed.statuses).values()]
    newest = at_least(heights, outvoted(overview.status.n, len(heights)))
    for node, status in observed.statuses.items():
        state = status.voter(node)
        skew = status.clock_skew_ms
        if observed.cluster_id not in (None, status.cluster_id):
            yield _critical(
                node,
                (
                    f"the node belongs to a different cluster: it reports {status.cluster_id[:16]}, but the local "
                    f"genesis file has {str(observed.cluster_id)[:16]}"
                ),
                "Compare the local genesis file with the node's genesis file, and replace the incorrect file.",
                kind="other-cluster",
            )
        if state is not None and state.height < newest and not status.can_progress:
            yield _warning(
                node,
                f"the node is behind (block {state.height} of {newest}) and cannot reach a quorum",
                "Check the network between this node and its peers.",
                kind="behind",
            )
        if node in overview.signing_disabled_reason:
            yield _warning(
                node,
                f"the node replicates blocks but does not sign: {status.signing_disabled_reason}",
                (
                    "A node that lost its disk rejoins automatically, at most once a minute. A voter that "
                    "equivocated needs a new key."
                    if overview.can_decide
                    else "Only a quorum of the other voters can readmit a node. See the finding about the quorum."
                ),
                kind="not-signing",
            )
        if abs(skew) > MAX_CLOCK_SKEW_MS:
            yield _warning(
                node,
                (
                    f"the node's clock is {abs(skew) / 1000:.1f} s {'ahead of' if skew > 0 else 'behind'} the "
                    "local clock"
                ),
                (
                    "Run a time service such as chrony or systemd-timesyncd on both hosts. Nodes reject blocks "
                    "whose timestamp is too far in the future."
                ),
                kind="clock",
            )
    versions = group_by_key((status.version, node) for node, status in observed.statuses.items())
    if len(versions) > 1:
        listed = "; ".join(f"{version}: {', '.join(nodes)}" for version, nodes in sorted(versions.items()))
        yield _warning(
            "cluster",
            f"nodes run different versions: {listed}",
            "Finish the upgrade, one node at a time.",
            kind="versions",
        )


def _own_states(statuses: Mapping[str, ClusterStatus]) -> dict[str, VoterState]:
    """Return the state that each voting node reports about itself."""
    states = {node: status.voter(node) for node, status in statuses.items()}
    return {node: state for node, state in states.items() if state is not None}


def _check_audit_logs(observed: Observations, cluster: ClusterStatus) -> Iterator[DoctorFinding]:
    """Report nodes whose audit logs conflict with each other, once for each pair of nodes."""
    hashes_by_size: dict[int, dict[str, str]] = defaultdict(dict)
    for node, state in _own_states(observed.statuses).items():
        hashes_by_size[state.audit_size][node] = state.audit_head
    for size, hashes in observed.hashes.items():
        hashes_by_size[size].update(hashes)
    reported: set[tuple[str, str]] = set()
    withheld: dict[str, int] = {}
    for size, hashes in sorted(hashes_by_size.items()):
        heads_by_node = {node: head for node, head in sorted(hashes.items()) if head}
        diverging = {
            pair for pair in combinations(heads_by_node, 2) if heads_by_node[pair[0]] != heads_by_node[pair[1]]
        }
        if diverging - reported:
            yield _divergence(size, heads_by_node, cluster.f)
        reported |= diverging
        for node in hashes.keys() - heads_by_node.keys():
            withheld.setdefault(node, size)
    for node, size in withheld.items():
        yield _warning(
            node,
            f"the node did not return audit entry {size - 1}, so its audit log could not be compared",
            (
                "Run acp doctor again. If the problem persists, export the log with acp audit export --node "
                f"{node} and check it with acp verify."
            ),
            kind="withheld-entry",
        )


def _divergence(size: int, heads_by_node: Mapping[str, str], max_faulty: int) -> DoctorFinding:
    heads = group_by_key((head, node) for node, head in heads_by_node.items())
    groups = "; ".join(f"{', '.join(nodes)}: {head[:16]}" for head, nodes in heads.items())
    message = f"audit logs diverge: the first {size} entries have different head hashes: {groups}"
    true_heads = confirmed(heads_by_node.items(), max_faulty)[:1]
    others = [node for node, head in heads_by_node.items() if head not in true_heads]
    if len(others) <= max_faulty:
        advice = (
            "The other voters agree, so this node is faulty or has the data of another history. Export its log with "
            "acp audit export --node ID, and check it with acp verify."
        )
        return _critical(", ".join(others), message, advice, kind="divergence")
    advice = (
        "Stop acting on decisions. Export each node's log with acp audit export --node ID and check it with "
        "acp verify. Either more voters are Byzantine than the cluster tolerates, or a node reports a false "
        "head hash."
    )
    return _critical("cluster", message, advice, kind="divergence")


def _check_tls_expiry(observed: Observations) -> Iterator[DoctorFinding]:
    for node, status in observed.statuses.items():
        state = CertificateState(status.certificate_expires_ms, status.certificate_lifetime_ms, status.renewal_error)
        yield from check_expiry(node, state, observed.requested_ms)
        if clients := status.overdue_clients:
            names = ", ".join(sorted({client.name for client in clients}))
            when = _describe_expiry((min(client.expires_ms for client in clients) - observed.requested_ms) / 1000)
            yield _warning(
                node,
                f"clients of the node have not renewed their TLS certificates, the first of which {when}: {names}",
                "Check that the issuer is running. If it is, read the client's log. Without an issuer, run acp admin "
                "certs renew with --ca-dir for the client's directory.",
                kind="client-certificate",
            )
    if observed.client_certificate is not None:
        yield from check_expiry(THIS_CLIENT, observed.client_certificate, observed.requested_ms)


def check_expiry(owner: str, state: CertificateState, now_ms: int) -> Iterator[DoctorFinding]:
    """Report a TLS certificate that cannot renew itself or is near the end of its lifetime, and CAs that expire."""
    for name, expires_ms in state.authorities.items():
        if (left := (expires_ms - now_ms) / 1000) < CA_WARNING_SECONDS:
            message = f"the {name} CA {_describe_expiry(left)}, and all tool calls depend on it"
            yield _warning(f"{name} CA", message, _CA_ADVICE[name], kind=f"{name}-ca")
    left = (state.expires_ms - now_ms) / 1000
    warning = expiry_warning_seconds(state.lifetime_ms / 1000)
    if not state.expires_ms or (left >= warning and not state.renewal_error):
        return
    severity = Severity.CRITICAL if left < min(warning / 2, 86_400) else Severity.WARNING
    when = _describe_expiry(left)
    if state.renewal_error:
        message = f"the TLS certificate {when}, and cannot renew itself: {state.renewal_error[:1000].rstrip('.')}"
        # A client with a read-only directory knows of its problem before any renewal has failed. Renewals begin when
        # a third of the lifetime is left, and `left` is in seconds.
        kind = "read-only" if owner == THIS_CLIENT and 3000 * left > state.lifetime_ms else "certificate"
        yield DoctorFinding(severity, owner, message, "Fix the cause. The renewal is retried automatically.", kind=kind)
    else:
        yield DoctorFinding(severity, owner, f"the TLS certificate {when}", RENEWAL_ADVICE, kind="certificate")


def _describe_expiry(seconds: float) -> str:
    return f"expires in {describe_seconds(seconds)}" if seconds > 0 else f"expired {describe_seconds(-seconds)} ago"


def _check_protocol(observed: Observations) -> Iterator[DoctorFinding]:
    """Name the vote that ends an upgrade."""
    if observed.rules is not None and (version := observed.rules.protocol_version) < PROTOCOL_VERSION:
        advice = (
            f"Once every host runs this release, set protocol_version = {version + 1} in the output of acp admin rules "
            "show, propose that file with acp admin rules propose, and approve it, as operate/upgrade.md describes."
        )
        if observed.approvers is not None and observed.epoch is not None and version + 1 == APPROVER_RULES_VERSION:
            voters = [voter.id for voter in (*observed.epoch.voters, *observed.epoch.pending_voters)]
            raised = replace(observed.rules, protocol_version=version + 1)
            if blocked := next(blocked_rules(observed.approvers, raised, voters), None):
                advice = f"The voters refuse the new version while {blocked.message}. {blocked.advice} {advice}"
        message = f"the cluster runs protocol version {version}, and this release has version {PROTOCOL_VERSION}"
        yield DoctorFinding(Severity.NOTE, "cluster", message, advice, kind="protocol-version")


def _check_membership(observed: Observations, overview: ClusterOverview) -> Iterator[DoctorFinding]:
    """Report approved voters that have not joined, and voters that equivocated."""
    if observed.membership is None:
        return
    began = observed.membership.base_height
    absent = [voter.id for voter in overview.voters if not voter.reachable or voter.height < began]
    obstacle = "" if observed.epoch is None else join_obstacle(observed.epoch, absent)
    for pending in observed.membership.pending_voters:
        # Only the voter's own node knows which voters it cannot reach.
        own = observed.statuses.get(pending.id)
        reason = obstacle or (own.signing_disabled_reason if own else "")
        yield _warning(
            pending.id,
            f"the voter was approved but has not joined yet{reason and ': '}{reason}",
            (
                f"The voter joins automatically once its node has caught up, and the others reach it at "
                f"{pending.address}. To cancel the addition, run acp admin voters remove {pending.id}. If the address "
                f"is wrong, {join_again_advice(pending.id)}"
            ),
            kind="pending-voter",
        )
    voters = observed.membership.voters
    remedy = "give the voter a new key: run acp join with a token from acp admin issuer token node NAME --replace."
    if sum(voter.faulty for voter in voters) > max_byzantine_faults(len(voters)):
        remedy = f"stop the cluster, which has more faulty voters than it tolerates, and {SUCCESSOR_ADVICE}"
    for voter in voters:
        if voter.faulty:
            yield _critical(
                voter.id,
                (f"the voter signed conflicting statements (proof in audit entry {voter.equivocation_entry})"),
                (
                    "Treat the voter's host as compromised. Check the proof with acp audit export and acp verify, "
                    f"then {remedy}"
                ),
                kind="equivocation",
            )


def _check_activity(observed: Observations) -> Iterator[DoctorFinding]:
    recent = sum(abs(observed.requested_ms - at) < HOUR_MS for at in observed.view_changes_ms)
    if recent >= VIEW_CHANGE_WARNING_COUNT:
        yield _warning(
            "cluster",
            f"the coordinator changed {recent} times in the last hour",
            (
                "List the changes with acp audit log --type coordinator. Check for a flapping node, a slow disk "
                "or clock skew."
            ),
            kind="view-changes",
        )
    summary = observed.summary
    membership = observed.membership
    for executor in () if membership is None else membership.executors:
        if observed.requested_ms - executor.requested_ms > EXECUTOR_IDLE_LIMIT_MS:
            advice = (
                "Check that acp service execute is running on the executor's host, and read its log. Gates do "
                "not depend on the executor."
            )
            yield _warning(
                executor.id, "the executor has not polled the status list in the last minute", advice, kind="executor"
            )
    if summary is not None and summary.unconfirmed and membership is not None:
        executor_note = "" if membership.executors else ", and the cluster has no executor"
        advice = (
            ("Check that the executors are running and handle these actions (--action), and read their receipts.")
            if membership.executors
            else (
                "Run acp service execute, or execute the actions manually and record each result with acp "
                "proposal receipt."
            )
        )
        yield _warning(
            "cluster",
            (
                "no successful execution is recorded for "
                f"{pluralize(summary.unconfirmed, 'approved proposal')}{executor_note}"
            ),
            f"List the proposals with acp proposal list --unconfirmed. {advice}",
            kind="unexecuted",
        )
