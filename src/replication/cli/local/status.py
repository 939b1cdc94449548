"""The `acp status` command, which says whether agents' tool calls work, and shows the state of each node.

One node's view could be stale or false, so the command asks every node for its status, and believes each only about
itself. It also runs the examination of `acp doctor`, because nodes that are all up can still fail to give permits. The
result is the `Availability` in the first line, which also sets the exit code.

The command can also print the *epoch pin*, which identifies the current voters and rules. A verifier that gets the pin
with --epoch rejects blocks that were signed with keys which have since been retired.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Annotated

from msgspec.structs import asdict

from replication._util.plural import pluralize
from replication._util.times import host_time_ms
from replication.admin.doctor.checks import TIMEOUT_ADVICE, Availability, DoctorFinding, Observations, shadow_claims
from replication.admin.doctor.examination import SURVEY_SECONDS, examine, examiner, observe
from replication.admin.doctor.health import ClusterHealth, VoterHealth, assess
from replication.admin.doctor.policy_status import (
    ERRORS,
    describe_policy,
    policy_problems,
    problems_by_nodes,
    short_digest,
)
from replication.admin.doctor.status_lists import check_status_lists, local_status_list
from replication.admin.local.local_cluster import running_pid
from replication.api.client import AsyncClient, ClientConfig, ClusterOverview, merge
from replication.api.client.config import genesis_of
from replication.api.client.epochs import fetch_epochs
from replication.api.messages.cluster import ClusterStatus, ExecutorInfo, PolicyInfo, VoterState
from replication.api.messages.voting import Summary
from replication.cli.common.connection import CLIENT_ROUNDS, ConnectionOptions
from replication.cli.common.main import ExitCode
from replication.cli.common.options import reject_options
from replication.cli.common.output import CommandResult, note, table
from replication.errors import ReplicationError, UnavailableError, VerificationError
from replication.protocol.verify.epochs import EpochChain
from replication.ui.text.labels import label
from replication.ui.text.status import ago, describe_shadow_mode, name_shadow_agents

NODE_LOCAL_FIELDS = {
    *("revocation_digest", "overdue_clients", "has_outdated_backup"),
    *("counters", "signing_disabled_reason", "suspected", "can_progress", "version", "volume_shortfall_bytes"),
    *("clock_ms", "clock_skew_ms", "certificate_expires_ms", "certificate_lifetime_ms", "renewal_error", "policy"),
}
"""The fields of `ClusterStatus` that describe only the responding node, which `acp status --json` omits."""

OWN_FIELDS = ("approver_policy", "pinned_keys", "unrecorded_votes", "missing_evidence")
"""The fields of `ClusterStatus` that `acp status --json` shows for each voter, and at its top only with --node."""

MAX_PROBLEMS = 8
"""The number of the doctor's findings that the text shows."""

EXIT_CODES = {
    Availability.UNKNOWN: ExitCode.CONFLICT,
    Availability.IMPAIRED: ExitCode.CONFLICT,
    Availability.UNAVAILABLE: ExitCode.UNAVAILABLE,
}


def status(
    options: ConnectionOptions,
    epoch_pin: Annotated[
        bool, "Only update the directory's voters, and print the epoch pin for --epoch. Works with every role."
    ] = False,
) -> CommandResult:
    """Show the health of the cluster and of each node.

    The command runs the tests of acp doctor on the nodes, and starts with what agents experience. The cluster is
    Healthy if every voter serves tool calls, and Degraded if calls work despite a fault. It is Impaired (exit code 4)
    if some calls fail or have failed in the last five minutes, and UNAVAILABLE (exit code 6) if all calls fail.
    It is Unknown (exit code 4) if too few voters answer within --timeout, which a slow link can cause.

    Each row of the table is that node's own report. Everything else is confirmed by more than f voters, or else is
    labeled as unverified, as it is with --node and without a quorum.

    For each voter, the command shows the kind and the digest of its active policy, and the edits that are not active.
    It also shows the process ID of each node that runs in the given directory.

    If all voters that a directory knows were replaced, add --endpoint with the address of a current voter. The command
    verifies the new voters against the genesis file, and stores them in the directory.

    Examples:
        acp status --dir cluster
        acp status --json
        acp status --epoch-pin --dir sidecar --endpoint node-5=10.0.0.15:7001
    """
    # --node selects the node whose view is shown. All nodes are still queried for their own status.
    config = replace(options, node=None).client_config()
    if epoch_pin:
        reject_options("--epoch-pin asks every voter", node=options.node)
        pin = asyncio.run(_fetch_pin(config, options.timeout))
        return CommandResult({"epoch_pin": pin}, *filter(None, [pin]), code=0 if pin else ExitCode.VERIFICATION)
    observed, findings, pin = asyncio.run(_examine(config, options))
    if not observed.statuses:
        text = f"{Availability.UNKNOWN}: no node answered in time. {TIMEOUT_ADVICE}"
        unknown = {"verified": False, "availability": Availability.UNKNOWN}
        return CommandResult(unknown, text, code=EXIT_CODES[Availability.UNKNOWN])
    statuses, summary, membership = observed.statuses, observed.summary, observed.membership
    executors = () if membership is None else membership.executors
    faulty = [] if membership is None else [voter.id for voter in membership.voters if voter.faulty]
    # A node's socket is two levels below its directory.
    pids = {voter: running_pid(socket.parents[1]) for voter, socket in config.sockets.items()}
    overview = merge(statuses, preferred=options.node, epoch=observed.epoch)
    in_shadow = shadow_claims(statuses, observed.overview.status.f)
    health = assess([voter.id for voter in overview.voters], statuses, faulty)
    availability = health.availability(findings)
    versions = {name: node_status.version for name, node_status in statuses.items()}
    policies = {name: node_status.policy for name, node_status in statuses.items()}
    rows = [
        (
            voter.id,
            voter.address,
            pids.get(voter.id),
            versions.get(voter.id, ""),
            _describe_policy(policies.get(voter.id)),
            voter.height,
            voter.audit_head[:12],
            _node_state(overview, voter, assessed, is_late=voter.id in observed.timed_out),
        )
        for voter, assessed in zip(overview.voters, health.voters, strict=True)
    ]
    voters = table("", ("voter", "address", ">pid", "version", "policy", ">height", "head", "state"), rows)
    document = _document(overview, statuses, pids, summary, options.node) | {
        "verified": overview.verified and observed.verified,
        "availability": availability,
        "problems": findings,
        "shadow_agents": in_shadow.get("cluster", []),
        "epoch_pin": pin,
        "executors": executors,
        "spare_faults": health.spare_faults,
    }
    return CommandResult(
        document,
        *_format_overview(availability, overview, health, summary, in_shadow),
        *_format_unverified(overview, observed, options.node),
        voters,
        *_format_findings(findings),
        *_format_policy_problems(policies),
        *_format_executors(executors),
        code=EXIT_CODES.get(availability, ExitCode.OK),
    )


async def _examine(config: ClientConfig, options: ConnectionOptions) -> tuple[Observations, list[DoctorFinding], str]:
    """Return the observations, the doctor's serious findings, worst first, and the epoch pin.

    Raises:
        RemoteError: No node is reachable, or the node of --node does not respond.
    """

    def ignore(_: str) -> None:
        pass

    async def pin_or_nothing() -> str:
        with suppress(ReplicationError):
            return await _proven_pin(client, observed.statuses.keys, options.timeout)
        return ""

    async with examiner(config, options.timeout) as client:
        observed = await observe(client, options.timeout, ignore, options.node)
        if not observed.statuses and observed.is_inconclusive:
            return observed, [], ""
        if not observed.statuses or options.node not in (None, *observed.statuses):
            if damage := [error for node, error in observed.damage.items() if options.node in (None, node)]:
                raise UnavailableError(" ".join(damage))
            # Unlike a survey, a normal request raises an error that explains why no node responds.
            late = await client.status(node=options.node)
            observed = replace(observed, statuses={**observed.statuses, options.node or late.node_id: late})
        of_nodes, of_list, pin = await asyncio.gather(
            examine(client, observed, options.timeout, ignore),
            check_status_lists(genesis_of(config), local_status_list(options.directory), ignore),
            pin_or_nothing(),
        )
    serious = (finding for finding in (*of_nodes, *of_list) if finding.is_serious)
    return observed, sorted(serious, key=lambda finding: -list(Availability).index(finding.impact)), pin


def _format_unverified(overview: ClusterOverview, observed: Observations, node: str | None) -> Iterator[str]:
    if node:
        yield f"Unverified: the epoch, voters, coordinator, counts and executors are only the word of {node}."
    elif not (overview.verified and observed.verified):
        others = "" if overview.verified else "the name, the coordinator, the state of silent voters, "
        yield f"Unverified: too few voters confirm {others}the counts, the executors and which voters are faulty."


def _format_findings(findings: Sequence[DoctorFinding]) -> Iterator[str]:
    for finding in findings[:MAX_PROBLEMS]:
        yield f"Problem ({finding.subject}): {finding.message.rstrip('.')}. {finding.advice}"
    if len(findings) > MAX_PROBLEMS:
        yield f"Run acp doctor to see {len(findings) - MAX_PROBLEMS} more."


async def _fetch_pin(config: ClientConfig, seconds: float) -> str:
    async with AsyncClient(config, rounds=CLIENT_ROUNDS) as client:
        return await _proven_pin(client, lambda: (endpoint.voter_id for endpoint in client.endpoints), seconds)


async def _proven_pin(client: AsyncClient, nodes: Callable[[], Iterable[str]], seconds: float) -> str:
    """Return the pin of the latest epoch for which any node has a valid proof, or "" if the proofs conflict.

    All nodes are queried because a single node could conceal that keys were retired. The query needs only the epoch
    proofs, which an enforcer may read too.

    Raises:
        ReplicationError: No node sent valid proofs.
    """
    known = client.epoch_chain()
    asked = set[str]()
    errors = []

    async def prove(node: str) -> EpochChain:
        proven = EpochChain(known.genesis)
        try:
            await fetch_epochs(proven, partial(client.call, node=node, timeout_seconds=min(seconds, SURVEY_SECONDS)))
        except ReplicationError as error:
            errors.append(error)
        return proven

    while unasked := sorted(set(nodes()) - asked):  # A response can reveal new voters.
        asked.update(unasked)
        try:
            for proven in await asyncio.gather(*map(prove, unasked)):
                known.learn(proven)
        except VerificationError as error:
            note(f"Cannot determine the current epoch: {error}.")
            return ""
    if len(errors) == len(asked):
        raise errors[-1]
    return known.pins[-1]


def _format_executors(executors: Sequence[ExecutorInfo]) -> Iterator[str]:
    now_ms = host_time_ms()
    for executor in executors:
        activity = f"last polled {ago(executor.requested_ms, now_ms)}" if executor.requested_ms else "has never polled"
        yield f"executor {executor.id} {activity}"


def _document(
    overview: ClusterOverview,
    statuses: Mapping[str, ClusterStatus],
    pids: Mapping[str, int | None],
    summary: Summary | None,
    node: str | None,
) -> dict[str, object]:
    voters = [
        {
            **asdict(voter),
            "version": getattr(statuses.get(voter.id), "version", ""),
            **{name: getattr(statuses.get(voter.id), name, None) for name in ("policy", *OWN_FIELDS)},
            "pid": pids.get(voter.id),
            "responded": voter.id in overview.answered,
            "signing_disabled_reason": overview.signing_disabled_reason.get(voter.id, ""),
            "suspected": overview.suspected.get(voter.id, ""),
            "volume_shortfall_bytes": overview.volume_shortfall_bytes.get(voter.id, 0),
        }
        for voter in overview.voters
    ]
    omitted = NODE_LOCAL_FIELDS.union(() if node else OWN_FIELDS)
    cluster_fields = {name: value for name, value in asdict(overview.status).items() if name not in omitted}
    return cluster_fields | {
        "converged": overview.settled,
        "can_decide": overview.can_decide,
        "voters": voters,
        "summary": summary,
    }


def _format_overview(
    availability: Availability,
    overview: ClusterOverview,
    health: ClusterHealth,
    summary: Summary | None,
    in_shadow: Mapping[str, list[str]],
) -> Iterator[str]:
    state = overview.status
    reachable = sum(voter.reachable for voter in overview.voters)
    yield f"{availability}: {reachable} of {state.n} nodes online (quorum: {state.commit_quorum})"
    for subject, agents in in_shadow.items():
        if subject == "cluster":
            yield f"SHADOW MODE: {describe_shadow_mode(agents)}"
        else:
            yield f"SHADOW MODE only at {subject}, for {name_shadow_agents(agents)}."
    yield (
        f"{state.name} ({state.cluster_id[:16]}), epoch {state.epoch}, view {state.view}, "
        f"coordinator {state.coordinator or 'unknown'}, {_describe_tolerance(health, availability)}"
    )
    if summary is not None:
        counts = {name: getattr(summary, name) for name in ("open", "approved", "rejected", "no_quorum", "expired")}
        breakdown = ", ".join(f"{count} {label(name).lower()}" for name, count in counts.items() if count)
        yield f"{pluralize(summary.total_proposals, 'proposal')}{': ' if breakdown else ''}{breakdown}"
        if summary.unconfirmed:
            yield f"{summary.unconfirmed} approved but not executed. List them with: acp proposal list --unconfirmed"


def _describe_tolerance(health: ClusterHealth, availability: Availability) -> str:
    if health.healthy == len(health.voters):
        return f"tolerates {pluralize(health.spare_faults, 'fault') if health.spare_faults else 'no fault'}"
    if health.spare_faults < 0:
        return "tolerance unknown" if availability is Availability.UNKNOWN else "has more faults than it tolerates"
    return f"tolerates {pluralize(health.spare_faults, 'more fault') if health.spare_faults else 'no more faults'}"


def _describe_policy(policy: PolicyInfo | None) -> str | list[str]:
    if policy is None:
        return ""
    summary = f"{describe_policy(policy)} {short_digest(policy)}"
    labels = [problem.label.upper() for problem in policy_problems(policy)]
    return [summary, *labels] if labels else summary


def _format_policy_problems(policies: Mapping[str, PolicyInfo | None]) -> Iterator[str]:
    reported = {node: policy for node, policy in policies.items() if policy is not None}
    for problem, nodes in problems_by_nodes(reported).items():
        if problem.label != ERRORS:  # The doctor's findings have the errors.
            yield f"Policy of {', '.join(nodes)}: {problem.message}. {problem.advice}"


def _node_state(overview: ClusterOverview, voter: VoterState, assessed: VoterHealth, *, is_late: bool) -> str:
    if voter.id in overview.signing_disabled_reason:
        return f"signing disabled: {overview.signing_disabled_reason[voter.id]}"
    if voter.id in overview.suspected:
        return f"suspects the coordinator: {overview.suspected[voter.id]}"
    if assessed.is_healthy and (shortfall := overview.volume_shortfall_bytes.get(voter.id)):
        return f"up, volume {math.ceil(shortfall / 2**20)} MiB too small"
    if voter.id in overview.answered:
        return "up" if assessed.is_healthy else f"up, {assessed.condition.lower()}"
    if voter.reachable:
        return "reachable only from other nodes"
    return "no answer in time" if is_late else "DOWN"
