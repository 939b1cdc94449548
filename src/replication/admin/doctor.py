"""The findings of `acp doctor`, each with advice.

Pure: the caller surveys the nodes and passes in `Observations`. No single node is trusted; disagreement is a finding.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from itertools import combinations
from typing import Final

from replication._util.addresses import is_loopback
from replication.api.messages import ApproverInfo, ClusterStatus, Membership, Summary, VoterState
from replication.client.status import ClusterOverview, merge
from replication.consensus.approval import APPROVER
from replication.schema.status_list import count_places
from replication.schema.voting_rules import Rules
from replication.ui.text.status import ONE_PLACE, count_of

CLOCK_BOUND_MS: Final = 1_000
"""Clock skew that draws a warning. NTP keeps hosts within milliseconds."""

EXPIRY_WARNING_MS: Final = 14 * 24 * 3600 * 1000

MANY_CHANGES: Final = 10
"""View changes within an hour that draw a warning."""

EXECUTOR_SILENCE_MS: Final = 60_000
"""An executor that runs asks each voter at least four times as often."""

STALLED_VOTE_MS: Final = 10_000
"""How long a vote may take to reach the audit log, or evidence to reach a voter. Both normally take milliseconds, and a
change of the coordinator adds about a second. `deploy/monitoring/alerts.yaml` uses the same limit.
"""

HOUR_MS: Final = 3600 * 1000


@dataclass(frozen=True, slots=True)
class Finding:
    """Something that is wrong or soon will be. `severity` is "critical" or "warning"; `subject` a node, or
    "cluster".
    """

    severity: str
    subject: str
    what: str
    advice: str


_critical = partial(Finding, "critical")
_warning = partial(Finding, "warning")


@dataclass(frozen=True, slots=True)
class Observations:
    """The input of `diagnose`. Times are milliseconds since the Unix epoch.

    * `answers`, `failures`: each node's status, or why there is none, as of `requested_ms` on this host.
    * `changes_ms`: block times of recent view changes.
    * `hashes`: by length and node, the head of that prefix of the node's record (see `shorter_lengths`); empty if the
      node did not return it.
    """

    answers: Mapping[str, ClusterStatus]
    requested_ms: int
    failures: Mapping[str, str]
    membership: Membership | None = None
    summary: Summary | None = None
    cluster_id: str | None = None
    client_expires_ms: int | None = None
    changes_ms: Sequence[int] = ()
    hashes: Mapping[int, Mapping[str, str]] = field(default_factory=dict)
    approvers: Sequence[ApproverInfo] | None = None
    rules: Rules | None = None


def shorter_lengths(answers: Mapping[str, ClusterStatus]) -> dict[str, list[int]]:
    """For each node, the shorter record lengths that others report: the prefixes to compare. Using only the shortest
    would let a liar that claims a single entry hide a divergence.
    """
    sizes = {node: own.audit_size for node, own in _own_states(answers).items()}
    return {node: sorted({other for other in sizes.values() if 0 < other < size}) for node, size in sizes.items()}


def diagnose(found: Observations) -> list[Finding]:
    """All findings, the worst first."""
    findings = [*_unreachable(found), *_certificates(found)]
    if found.answers:
        picture = merge(found.answers)
        findings += [*_quorum(picture), *_nodes(found, picture), *_voters(found), *_records(found), *_work(found)]
        findings += [*_few_hands(found, picture.status), *_followers(found, picture.status), *_required(found)]
        findings += _progress(found)
    return sorted(findings, key=lambda finding: (finding.severity != "critical", finding.subject))


def _unreachable(found: Observations) -> Iterator[Finding]:
    for node, problem in found.failures.items():
        yield Finding(
            "warning" if found.answers else "critical",
            node,
            f"it does not answer: {problem}",
            "Look whether its process runs (node.log in its node directory after acp up, else its service), then at the "
            "network and firewall between here and its address.",
        )


def _progress(found: Observations) -> Iterator[Finding]:
    """Findings for nodes whose votes do not reach the audit log, or whose status list is too old.

    A faulty coordinator could cause both while all nodes are connected, and while blocks are being committed.
    """
    for node, status in found.answers.items():
        advice = (
            f"Restore the quorum if nodes are down. Otherwise check the network between {node} and its peers, and stop "
            f"the coordinator ({status.coordinator}) so that another node takes over."
        )
        votes = status.unrecorded_votes
        evidence = status.missing_evidence
        if votes.oldest_ms > STALLED_VOTE_MS:
            waiting = f"{count_of(votes.count, 'vote')} waiting for up to {votes.oldest_ms // 1000} s"
            yield _critical(node, f"its votes do not reach the audit log: {waiting}", advice)
        if evidence.oldest_ms > STALLED_VOTE_MS:
            waiting = f"{count_of(evidence.count, 'proposal')} waiting for up to {evidence.oldest_ms // 1000} s"
            yield _critical(node, f"it cannot vote, because it lacks evidence: {waiting}", advice)
        if status.status_list_age_ms > status.max_status_list_age_ms:
            ages = f"{status.status_list_age_ms // 1000} s old, and the limit is {status.max_status_list_age_ms / 1000:g} s"
            yield _critical(node, f"its status list is {ages}: gates that depend on it are closed", advice)


def _few_hands(found: Observations, cluster: ClusterStatus) -> Iterator[Finding]:
    """Whether f or fewer certificates can cast the votes of a quorum. The policy `approvers` always takes f + 1 approvers.

    Greedy set cover: what it reports is so, and with f above 1 it may miss a combination.
    """
    if all(is_loopback(voter.address.rpartition(":")[0].strip("[]")) for voter in cluster.voters):
        return  # on one machine, whoever has that has every vote anyway
    nodes: defaultdict[str, set[str]] = defaultdict(set)
    for node, status in found.answers.items():
        for name in status.may_vote:
            nodes[name].add(node)
    moved = nodes.pop("*", set())
    names = list[str]()
    while nodes and len(names) < cluster.f and len(moved) < cluster.tally_quorum:
        names.append(max(sorted(nodes), key=lambda name: len(nodes[name] - moved)))
        moved.update(nodes.pop(names[-1]))
    if cluster.f and len(moved) >= cluster.tally_quorum:
        yield _warning(
            "cluster",
            f"{' with '.join(names) or 'any operator'} can cast the votes of a quorum: {', '.join(sorted(moved))}",
            f"It should take {cluster.f + 1} approvers. Shorten may_vote in config.toml, or use the policy approvers.",
        )


def _followers(found: Observations, cluster: ClusterStatus) -> Iterator[Finding]:
    """Nodes whose policy waits for more approvers, or more places, than there are."""
    for node, status in found.answers.items():
        if status.follows is None or found.approvers is None:
            continue
        group = status.follows.group
        needed = max(status.follows.approve, status.follows.reject, cluster.f + 1)
        there = [approver for approver in found.approvers if group in approver.groups]
        how = f"at {cluster.f + 1} consoles on different hosts, or with key files: {ONE_PLACE}."
        if len(there) < needed:
            what = f"its policy waits for {needed} approvers of the group {group}, and {len(there)} are enrolled"
            yield _warning(node, what, f"Name them in the rules as @NAME, and enroll them (acp approvers enroll) {how}")
        elif count_places(min((one.places for one in who.devices), key=len, default=()) for who in there) <= cluster.f:
            what = f"its policy waits for keys of {cluster.f + 1} places, and the group {group} has fewer"
            yield _warning(node, what, f"Enroll its approvers {how}")


def _required(found: Observations) -> Iterator[Finding]:
    """Actions that cannot be approved, because too few of the approvers whom they need are enrolled."""
    if found.rules is None or found.approvers is None:
        return
    enrolled = {APPROVER + approver.name for approver in found.approvers}
    for action in sorted(found.rules.actions):
        for rule in found.rules.approval.group_rules(action):
            absent = rule.approvers - enrolled
            if len(rule.voters - absent) < rule.approvals:
                what = f"{action} needs {rule.approvals} of {rule.group}; not enrolled: {', '.join(sorted(absent))}"
                yield _warning("cluster", what, "Enroll them (acp approvers enroll), or change the rules.")


def _quorum(picture: ClusterOverview) -> Iterator[Finding]:
    status = picture.status
    if not picture.can_decide:
        yield _critical(
            "cluster",
            f"it cannot decide: {picture.signing} of {status.n} voters are reachable and sign, "
            f"{status.commit_quorum} are needed",
            "Bring back the voters that are missing; the cluster then goes on by itself. Nothing that "
            "was acknowledged is lost.",
        )
    elif picture.signing == status.commit_quorum and status.n > status.commit_quorum:
        yield _warning(
            "cluster",
            f"one more voter lost, and it cannot decide: {picture.signing} sign, {status.commit_quorum} are needed",
            "Bring back the voters that are missing.",
        )


def _nodes(found: Observations, picture: ClusterOverview) -> Iterator[Finding]:
    """What is wrong with single nodes, by what they say of themselves."""
    newest = max((voter.height for voter in picture.voters), default=0)
    versions: dict[str, list[str]] = defaultdict(list)
    for node, status in found.answers.items():
        versions[status.version].append(node)
        own = status.voter(node)
        skew = status.clock_skew_ms
        if found.cluster_id not in (None, status.cluster_id):
            yield _critical(
                node,
                f"it is of another cluster: {status.cluster_id[:16]}, and the genesis file here is "
                f"of {str(found.cluster_id)[:16]}",
                "Compare the genesis files; the one on its host, or the one here, is the wrong one.",
            )
        if own is not None and own.height < newest and not status.can_progress:
            yield _warning(
                node,
                f"it is behind ({own.height} of {newest} blocks) and hears no quorum",
                "Look at the network between it and the other voters.",
            )
        if node in picture.signing_disabled_reason:
            yield _warning(
                node,
                f"it follows, but signs nothing: {status.signing_disabled_reason}",
                "A node that lost its disk is let back in by itself, at most once a minute; a proven liar needs a new "
                "key.",
            )
        if abs(skew) > CLOCK_BOUND_MS:
            yield _warning(
                node,
                f"its clock is {abs(skew) / 1000:.1f} s {'ahead of' if skew > 0 else 'behind'} this host's",
                "Run a time service (chrony, systemd-timesyncd) on both. Blocks from a clock too far ahead are "
                "refused.",
            )
    if len(versions) > 1:
        listed = "; ".join(f"{version}: {', '.join(nodes)}" for version, nodes in sorted(versions.items()))
        yield _warning(
            "cluster",
            f"nodes run different versions: {listed}",
            "Finish the upgrade, one node at a time.",
        )


def _own_states(answers: Mapping[str, ClusterStatus]) -> dict[str, VoterState]:
    """What each node that is a voter says of itself."""
    states = {node: status.voter(node) for node, status in answers.items()}
    return {node: own for node, own in states.items() if own is not None}


def _records(found: Observations) -> Iterator[Finding]:
    """Findings for records that diverge on a common prefix, once per pair of nodes."""
    ends: dict[int, dict[str, str]] = defaultdict(dict)
    for node, own in _own_states(found.answers).items():
        ends[own.audit_size][node] = own.audit_head
    for size, hashes in found.hashes.items():
        ends[size].update(hashes)
    told: set[tuple[str, str]] = set()
    withheld: dict[str, int] = {}
    for size, hashes in sorted(ends.items()):
        shown = {node: head for node, head in sorted(hashes.items()) if head}
        differ = {pair for pair in combinations(shown, 2) if shown[pair[0]] != shown[pair[1]]}
        if differ - told:
            yield _divergence(size, shown)
        told |= differ
        for node in hashes.keys() - shown.keys():
            withheld.setdefault(node, size)
    for node, size in withheld.items():
        yield _warning(
            node,
            f"it did not show entry {size - 1} of its record, so that its record could not be compared",
            f"Try again. If it stays so, export its record (acp audit export --node {node}) and verify it.",
        )


def _divergence(size: int, shown: Mapping[str, str]) -> Finding:
    heads: dict[str, list[str]] = defaultdict(list)
    for node, head in shown.items():
        heads[head].append(node)
    groups = "; ".join(f"{', '.join(nodes)}: {head[:16]}" for head, nodes in heads.items())
    return _critical(
        "cluster",
        f"records diverge: those cut to one length ({size} entries) end differently: {groups}",
        "Stop acting on decisions. Export each record (acp audit export --node ID) and verify it: more "
        "voters lied than the cluster can bear, or one shows a head that it does not have.",
    )


def _certificates(found: Observations) -> Iterator[Finding]:
    ends = {node: status.certificate_expires_ms for node, status in found.answers.items()}
    if found.client_expires_ms is not None:
        ends["this client"] = found.client_expires_ms
    for owner, end_ms in ends.items():
        if end_ms and end_ms - found.requested_ms < EXPIRY_WARNING_MS:
            days = (end_ms - found.requested_ms) / 86_400_000
            when = f"ends in {days:.1f} days" if days > 0 else f"ended {-days:.1f} days ago"
            yield Finding(
                "critical" if days < 1 else "warning",
                owner,
                f"its transport certificate {when}",
                "Renew it: acp certs renew there, acp enroll sign at the authority, acp enroll install "
                "there. No restart is needed.",
            )


def _voters(found: Observations) -> Iterator[Finding]:
    """Findings for newcomers that have not joined and voters proven faulty."""
    if found.membership is None:
        return
    for newcomer in found.membership.newcomers:
        yield _warning(
            newcomer.id,
            "it was approved as a voter, and has not joined yet",
            "It joins by itself when its node runs and has caught up. If it is not to come any more: "
            f"acp voters remove {newcomer.id}",
        )
    for voter in found.membership.voters:
        if voter.faulty:
            yield _critical(
                voter.id,
                f"it is proven to have contradicted itself (entry {voter.proven_by})",
                "Read it with acp audit evidence, then replace the node with a new key (acp voters replace). "
                "Take its host for taken over until you know better.",
            )


def _work(found: Observations) -> Iterator[Finding]:
    recent = sum(found.requested_ms - at < HOUR_MS for at in found.changes_ms)
    if recent >= MANY_CHANGES:
        yield _warning(
            "cluster",
            f"the coordinator was replaced {recent} times within an hour",
            "acp audit log --type coordinator shows when. Look for a node that flaps, a slow disk, or "
            "clocks that differ.",
        )
    summary = found.summary
    membership = found.membership
    for executor in () if membership is None else membership.executors:
        if found.requested_ms - executor.requested_ms > EXECUTOR_SILENCE_MS:
            advice = "Look whether acp executor run runs on its host, and at its log. Gates do not depend on it."
            yield _warning(executor.id, "this executor has not asked for the list within a minute", advice)
    if summary is not None and summary.unconfirmed and membership is not None:
        nobody = "" if membership.executors else ", and there is no executor that could do it"
        advice = (
            "Look whether the executors run and take these actions (--action), and at what they reported."
            if membership.executors
            else "Run one (acp executor), or do it by hand and say so (acp executor record)."
        )
        yield _warning(
            "cluster",
            f"approved and not carried out, as far as the record says: {summary.unconfirmed}{nobody}",
            f"acp proposals --unconfirmed lists them. {advice}",
        )
