"""The `acp join` command, which makes a host a voter, an executor or a client with one token.

The host presents the token to the *issuer*, which is the service that signs the cluster's TLS certificates.
`replication.admin.issuer.joining` conducts that exchange. With --dir, the command calls it directly. Otherwise
`installed_host` calls it as the user of a systemd service, and then starts the service.

Much of what a new host learns comes from the issuer alone, so the output names the values that operators should
compare.
"""

from __future__ import annotations

import re
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Annotated, Literal

import typer

from replication._util.paths import require_exclusive
from replication._util.shell import shell_quote
from replication.admin.enrollment.node_options import NodeOptions
from replication.admin.enrollment.pins import parse_pins
from replication.admin.enrollment.provision import parse_policy
from replication.admin.errors import IssuerError, TokenUsedError
from replication.admin.issuer import joining
from replication.admin.issuer.joining import JoinOptions, JoinResult
from replication.admin.issuer.messages import member_named
from replication.admin.local.node_policy import require_loadable_copy
from replication.api.methods import OPERATORS
from replication.cli.common import installed_host
from replication.cli.common.connection import ConnectionOptions
from replication.cli.common.host_service import switch_to_owner
from replication.cli.common.options import ApproversOption, PolicyOption, RoleName, parse_agent_name, reject_options
from replication.cli.common.output import CommandResult, note
from replication.cli.common.signals import until_stopped
from replication.errors import CallerError, ReplicationError
from replication.policy.source_files import SourceFiles
from replication.protocol.crypto.roles import SIGNING_ROLES, Role
from replication.protocol.schema.growth import join_again_advice, join_obstacle
from replication.ui.text.describe import fingerprint
from replication.ui.text.recovery import describe_succession


def join(
    token: Annotated[
        str | None,
        typer.Argument(metavar="TOKEN", help="Join token from 'acp admin issuer'.", show_default=False),
    ] = None,
    token_file: Annotated[Path | None, "File that contains the join token."] = None,
    name: Annotated[str | None, "Name under which root joins on the issuer's own host, without a token."] = None,
    agent: Annotated[
        list[str] | None,
        typer.Option(help="Agent that the sidecar serves, with --name. Can be repeated.", callback=parse_agent_name),
    ] = None,
    service_account_token: Annotated[
        Path | None, "File with the pod's projected service account token, which each renewal reads again.", "FILE"
    ] = None,
    directory: Annotated[
        Path | None,
        typer.Option("--dir", help="Directory for this host's keys and state. Default: that of the systemd service."),
    ] = None,
    service: Annotated[
        Literal["console", "publish", "notify", "intake"] | None,
        "Service to start, without --dir. The intake needs an operator's token, and the others a viewer's.",
    ] = None,
    unit_options: Annotated[
        str | None,
        typer.Option(
            "--options",
            metavar="TEXT",
            help="Options for the command that the service runs, without --dir. Default for the sidecar: --listen "
            "127.0.0.1:8090.",
        ),
    ] = None,
    role: Annotated[RoleName | None, "Role that the token must grant. Default: the token's role."] = None,
    cluster_id: Annotated[
        str | None,
        typer.Option(
            envvar="ACP_CLUSTER_ID", metavar="ID", help="ID that the cluster must have, as printed on a founder's host."
        ),
    ] = None,
    trust_issuer: Annotated[
        bool,
        "Let a founder that replaces a lost directory join without --cluster-id. Only for evaluation, because a "
        "compromised issuer can then take a founder's place.",
    ] = False,
    address: Annotated[str | None, "Address at which other nodes and clients reach the node.", "HOST:PORT"] = None,
    listen: Annotated[
        str | None, "Address on which the node listens. Default: all interfaces, at the port of --address.", "HOST:PORT"
    ] = None,
    settings: Annotated[
        Path | None, "Settings file with the node's policy and other tables. The node reads it at every start."
    ] = None,
    policy: PolicyOption = "",
    approvers: ApproversOption = "",
    metrics: Annotated[
        str | None,
        "Address for the node's metrics and health checks, served over plain HTTP without authentication.",
        "HOST:PORT",
    ] = None,
    pin: Annotated[
        list[str] | None,
        typer.Option(
            metavar="NAME=KEY",
            help=(
                "Client key that may cast this node's vote, as for 'acp node pin'. Can be repeated, and replaces all "
                "pins. By default, a new node accepts votes only on its local socket."
            ),
        ),
    ] = None,
    wait: Annotated[
        bool, "Keep trying while the issuer is unreachable, or the token is missing or needs a readmission."
    ] = False,
    rejoin: Annotated[
        bool, "Register the keys of a directory that has already joined again, for example with a new issuer."
    ] = False,
) -> CommandResult:
    """Join a cluster with a token, as a voter, an executor or a client.

    The command generates the host's keys, gets a TLS certificate that renews itself, and verifies the genesis file.
    Founders wait for each other. For a later voter or executor, the issuer proposes the change, and the voters decide.
    A node needs --address, and either --settings or --policy.

    Without --dir, run the command as root on a host with the systemd units. It then prompts for the token, joins as the
    service's user, keeps a node's settings in /etc/acp/NAME, and starts the service. On the issuer's host, --name
    takes the place of the token.

    The command connects to the issuer directly, and ignores HTTPS_PROXY.

    The command is safe to repeat. On a directory that has already joined, it only applies the options. A directory from
    `acp init` keeps its keys, and starts to renew its certificate through the issuer.

    Examples:
        acp join --address node-1.example.com:7001 --policy policy.toml
        acp join --name agents-1 --agent agent-7
        acp join --service publish --options '--metrics 127.0.0.1:9102'
        acp join acp1.mbJp... --dir node-1 --address 10.0.0.11:7001 --policy policy.toml
        acp join --token-file crew.token --dir crew --role enforcer
        acp join --token-file node.token --dir node --address node-1.example.com:7001 --settings node.toml --wait
    """
    if token is not None and token_file is not None:
        raise CallerError("TOKEN and --token-file cannot be used together. Omit one of them.")
    if cluster_id is not None and not re.fullmatch(r"[0-9a-f]{64}", cluster_id):
        raise CallerError(
            f"Invalid --cluster-id {cluster_id!r:.100}. Use the 64 hex digits of cluster_id in the output of acp "
            "status --json on a voter's host."
        )
    node_policy = parse_policy(policy or "manual", approvers) if policy or approvers else None
    options = JoinOptions(
        directory=directory or Path(),
        token=token,
        token_file=token_file,
        service_account_token=None if service_account_token is None else str(service_account_token.absolute()),
        role=None if role is None else Role(role),
        cluster_id=cluster_id,
        trusts_issuer=trust_issuer,
        address=address,
        listen=listen,
        node=NodeOptions(node_policy, metrics, parse_pins(pin) if pin else None, settings),
        waits=wait,
        rejoins=rejoin,
    )
    if name is not None:
        if token or token_file or directory:
            raise CallerError("--name cannot be used with a token or --dir. Omit --name, because a token has a name.")
        options = replace(options, token=installed_host.create_token(options, name, agent or (), service))
        return installed_host.join(options, service, unit_options, _join_with_own_token)
    reject_options("the token names the agents", agent=agent or None)
    if directory is None:
        return installed_host.join(
            options, service, unit_options, lambda final: join_result(final, run_join(final), "")
        )
    reject_options("no service is started with --dir", service=service, options=unit_options)
    switch_to_owner(directory)
    require_exclusive(directory)
    result = run_join(options)
    return join_result(options, result, start_hint(directory, result.identity.role) if result.is_new else "")


def _join_with_own_token(options: JoinOptions) -> CommandResult:
    """Join without the warning about an unused token, because the operator has supplied none."""
    try:
        return join_result(options, replace(run_join(options), has_unused_token=False), "")
    except TokenUsedError:  # Its advice, to readmit the key, would hand over the name.
        raise IssuerError(
            f"The name is in use with another key than the one in {options.directory}, which claims that name. The "
            "service may be compromised. Delete that directory, and join under another name."
        ) from None


def run_join(options: JoinOptions) -> JoinResult:
    """Join, and print the reason for each wait. SIGTERM interrupts the wait."""
    if (policy := options.node.policy) is not None and policy.file is not None:
        require_loadable_copy(SourceFiles.read(Path(policy.file)))  # An error must not use up the token.
    return until_stopped(joining.join(options, note))


def join_result(options: JoinOptions, result: JoinResult, next_step: str) -> CommandResult:
    """Return the command result of a join, with the values that operators have to compare, and `next_step`."""
    identity = result.identity
    epoch = result.epochs.pins[-1]
    holder = f"{identity.role.value} {identity.name}"
    verb = "Joined" if result.is_new else f"{options.directory} has already joined"
    messages = [f"{verb} {result.epochs.genesis.name} as {holder}.", f"Cluster ID: {identity.cluster}"]
    if result.is_new:
        messages += _comparisons(result)
    is_voter = identity.name in result.epochs.latest
    if identity.role is Role.NODE and not is_voter:
        messages.append(_describe_wait(options.directory, result))
    if result.has_unused_token:
        messages.append(
            f"warning: The token was not used, and {options.directory} has no record of it. If it is a new token, for "
            "example from a new issuer, repeat the command with --rejoin."
        )
    if previous := joining.moved_from(options, identity):
        fix = f"run: acp admin voters replace {identity.name} --address {options.address}"
        messages.append(
            f"warning: {identity.name} joined with the address {previous}, and --address does not change it. Unless "
            f"the voters have approved it, {fix if is_voter else join_again_advice(identity.name)}"
        )
    document = {
        "directory": options.directory,
        "cluster_id": identity.cluster,
        "role": identity.role,
        "name": identity.name,
        "agents": identity.agents,
        "key_digest": result.key,
        "epoch": epoch,
        "proposal_id": result.proposal_id,
        "changed": result.is_new,
    }
    return CommandResult(document, messages=[*messages, *filter(None, [next_step])])


def _describe_wait(directory: Path, result: JoinResult) -> str:
    """Return what a node that is not a voter yet waits for. Only a running node knows which voters it cannot reach."""
    name, epoch = result.identity.name, result.epochs.latest
    reason = join_obstacle(epoch, ())
    if epoch.pending_voter(name) is not None and not result.is_new:
        with suppress(ReplicationError), ConnectionOptions(node_dir=directory).open() as client:
            reason = client.status(timeout_seconds=2).signing_disabled_reason
    if reason:
        return f"{name} cannot become a voter yet: {reason}."
    again = "" if result.is_new else f" If it was rejected or removed, {join_again_advice(name)}"
    return (
        f"Once approved, {name} becomes a voter when its node has caught up. A fourth, seventh or tenth voter also "
        f"waits until it reaches every voter. To see what it waits for, repeat this command or run acp doctor.{again}"
    )


def _comparisons(result: JoinResult) -> list[str]:
    """Return the lines that tell the operator what to check, because only the issuer has vouched for it."""
    identity = result.identity
    lines = describe_succession(result.epochs.genesis)
    if len(result.epochs.pins) > 1:
        lines.append(f"Trusted epoch: {result.epochs.pins[-1]}")
    if result.proposal_id is not None:
        lines += [
            f"{identity.name} is not a member yet. The issuer has proposed it as {result.proposal_id}.",
            f"Key: {fingerprint(result.signing_key)}",
            f"Each voter checks that 'acp show {result.proposal_id}' has this key, and then runs:",
            f"  acp vote {result.proposal_id} approve",
        ]
    founder = member_named(result.epochs.genesis.epoch, identity.name)
    if founder is not None and founder.public_key == result.signing_key:
        lines.append(f"The genesis file has this host's key for {identity.name}.")
    elif founder is not None and identity.role in SIGNING_ROLES:
        lines.append(
            f"The genesis file has another key for {identity.name}, as expected for a replaced member. If you are "
            "founding the cluster instead, do not start it."
        )
    if not result.is_cluster_confirmed:
        lines.append("Check that every founder has printed the same cluster ID before you rely on the cluster.")
    if identity.role in OPERATORS:
        lines += [
            "If a person will use this key to cast a node's vote remotely, ask that node's operator to pin it:",
            f"  acp node pin {identity.name} {shell_quote(result.key)}",
        ]
    return lines


def start_hint(directory: Path, role: Role) -> str:
    """Return the sentence that names the first command to run with a directory that has joined."""
    quoted = shell_quote(directory)
    hints = {
        Role.NODE: f"Start the node with: acp node run --node-dir {quoted}",
        Role.EXECUTOR: f"Start the executor with: acp service execute --node-dir {quoted} --command COMMAND",
        Role.ENFORCER: f"Start the sidecar with: acp sidecar --dir {quoted} --listen 127.0.0.1:8090",
    }
    return hints.get(role, f"Test the connection with: acp status --dir {quoted}")
