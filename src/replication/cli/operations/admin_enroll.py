"""The `acp admin enroll` commands, which add nodes and clients to a cluster without moving their private keys."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Literal

import typer

from replication._util.shell import shell_quote
from replication.admin.enrollment import enroll as enrollment
from replication.admin.enrollment import pins
from replication.admin.enrollment.node_options import NodeOptions
from replication.admin.enrollment.provision import parse_policy
from replication.admin.local.rules_file import read_founding_options
from replication.api.methods import OPERATORS
from replication.cli.common.options import ApproversOption, PolicyOption, RecoveryOption, RulesOption, parse_agent_name
from replication.cli.common.output import CommandResult
from replication.crypto.roles import Role
from replication.ui.text.recovery import describe_succession
from replication.verify.genesis_file import load_genesis

NodeDirArgument = Annotated[Path, typer.Argument(metavar="NODE_DIR", help="Directory of the node or client.")]
CaDirOption = Annotated[Path, "Directory of the certificate authority (CA)."]
DaysOption = Annotated[
    float, typer.Option(help="Validity period of the TLS certificate in days.", metavar="DAYS", min=0.0001)
]
DEFAULT_DAYS = 365.0
RoleName = Literal["node", "viewer", "operator", "admin", "executor", "enforcer"]


def invite(
    directory: Annotated[Path, typer.Argument(metavar="DIR", help="Directory to create for the CA.")],
    name: Annotated[str, "Display name of the cluster."] = "agent-consensus",
) -> CommandResult:
    """Create the certificate authority (CA) and the invitation for a new cluster.

    Every host needs a copy of the invitation to run `acp admin enroll key`.

    Examples:
        acp admin enroll invite ca --name production
    """
    file = enrollment.invite(directory, name)
    return CommandResult(
        {"invitation": file}, messages=f"Copy {file} to every host, then run on each host: acp admin enroll key"
    )


def key(
    node_dir: NodeDirArgument,
    invitation: Annotated[Path, "Invitation of a new cluster, or genesis file of an existing cluster."],
    name: Annotated[str, "Name of the voter or client."],
    address: Annotated[str, "Address at which other nodes and clients reach the node.", "HOST:PORT"] = "",
    role: Annotated[RoleName, "Role to request. Must match the --role of 'acp admin enroll sign'."] = "node",
) -> CommandResult:
    """Generate the keys and the join request of a node or a client.

    Run this command on the host that will use the keys. Only the join request leaves the host.

    Examples:
        acp admin enroll key node-1 --invitation invitation.json --name node-1 --address 10.0.0.11:7001
        acp admin enroll key alice --invitation genesis.json --name alice --role operator
    """
    file = enrollment.request(node_dir, invitation, Role(role), name, address)
    digest = enrollment.read_request(file).digest
    message = f"Copy {file} to the CA host. Request digest: {digest}"
    return CommandResult({"request": file, "digest": digest}, messages=message)


def genesis(
    requests: Annotated[list[Path], typer.Argument(metavar="REQUEST", help="Join requests of all initial nodes.")],
    ca_dir: CaDirOption,
    executor: Annotated[
        list[Path] | None, typer.Option(help="Join request of an executor. Can be repeated.", metavar="REQUEST")
    ] = None,
    rules: RulesOption = None,
    recovery: RecoveryOption = None,
) -> CommandResult:
    """Create the genesis file of a new cluster from join requests.

    Run this command on the CA host. It also creates a certificate bundle for each node and executor.

    Examples:
        acp admin enroll genesis --ca-dir ca requests/*.join.json
    """
    executors = executor or []
    requests_by_file = {str(file): enrollment.read_request(file) for file in (*requests, *executors)}
    voting_rules, predecessor = read_founding_options(rules, recovery)
    new_genesis = enrollment.create_genesis(ca_dir, requests, executors, voting_rules, predecessor=predecessor)
    digests = {file: item.digest for file, item in requests_by_file.items()}
    return CommandResult(
        {"cluster_id": new_genesis.cluster, "voters": new_genesis.epoch.ids, "requests": digests},
        messages=(
            *(
                f"{file}: {request.role} {request.name} {request.address}, digest {request.digest}"
                for file, request in requests_by_file.items()
            ),
            (
                f"Created cluster {new_genesis.cluster} with {new_genesis.epoch.n} voters. Check that each "
                "digest matches the digest printed on its host, then copy "
                f"{ca_dir / 'bundles'}/NAME.bundle.json to that host."
            ),
            *describe_succession(new_genesis),
        ),
    )


def sign(
    request: Annotated[Path, typer.Argument(metavar="REQUEST", help="Join request or renewal request.")],
    ca_dir: CaDirOption,
    role: Annotated[RoleName, "Role to grant. A request for a different role is rejected."],
    days: DaysOption = DEFAULT_DAYS,
    new_key: Annotated[
        bool, "Allow a new key for a name that is already in use, to replace a node or renew a client."
    ] = False,
    agent: Annotated[
        list[str] | None,
        typer.Option(
            help="Allow the enforcer to request permits for this agent and its sub-agents. Can be repeated.",
            callback=parse_agent_name,
        ),
    ] = None,
) -> CommandResult:
    """Issue a TLS certificate for a join or renewal request.

    Run this command on the CA host to add a node, an executor or a client to an existing cluster, or to renew a
    certificate. Install the resulting bundle with `acp admin enroll install`.

    Examples:
        acp admin enroll sign node-5.join.json --ca-dir ca --role node
        acp admin enroll sign gateway.join.json --ca-dir ca --role enforcer --agent crew-7
    """
    signed_request, file = enrollment.sign(ca_dir, request, Role(role), days=days, new_key=new_key, agents=agent or ())
    message = (
        f"Issued a TLS certificate for {signed_request.role} {signed_request.name} (request digest "
        f"{signed_request.digest}). Copy {file} to its host."
    )
    return CommandResult({"bundle": file, "digest": signed_request.digest}, messages=message)


SettingsOption = Annotated[
    Path | None, "Settings file with the node's policy and other tables. The node reads it at every start."
]
NodeMetricsOption = Annotated[
    str | None,
    "Address for the node's metrics and health checks, served over plain HTTP without authentication.",
    "HOST:PORT",
]
PinOption = Annotated[
    list[str] | None,
    typer.Option(
        metavar="NAME=KEY",
        help=(
            "Client key that may cast this node's vote, as for 'acp node pin'. Can be repeated, and replaces all "
            "pins. By default, a new node accepts votes only on its local socket."
        ),
    ),
]


def parse_node_options(
    settings: Path | None, policy: str, approvers: str, metrics: str | None, pin: list[str] | None
) -> NodeOptions:
    """Return the values of the options that `acp admin enroll install` shares with `acp join`."""
    selected = parse_policy(policy or "manual", approvers) if policy or approvers else None
    return NodeOptions(selected, metrics, pins.parse_pins(pin) if pin else None, settings)


def install(
    node_dir: NodeDirArgument,
    bundle: Annotated[
        Path, typer.Argument(metavar="BUNDLE", help="Certificate bundle from the CA (NAME.bundle.json).")
    ],
    settings: SettingsOption = None,
    policy: PolicyOption = "",
    approvers: ApproversOption = "",
    metrics: NodeMetricsOption = None,
    pin: PinOption = None,
) -> CommandResult:
    """Verify and install a certificate bundle from the CA.

    Use the same directory in which `acp admin enroll key` or `acp admin certs renew` created the request.
    --policy and --approvers apply to a new node, whose default policy is manual.

    Examples:
        acp admin enroll install node-1 node-1.bundle.json --settings /etc/acp/node.toml
        acp admin enroll install node-1 node-1.bundle.json --policy policy.toml
    """
    node = parse_node_options(settings, policy, approvers, metrics, pin)
    result = enrollment.install(
        node_dir, bundle, node.policy, metrics=node.metrics, pinned_keys=node.pinned_keys, settings_file=settings
    )
    return installation_result(node_dir, result)


def installation_result(node_dir: Path, result: enrollment.EnrollmentResult) -> CommandResult:
    """Return the command result for an installed certificate bundle, including the next step for its role."""
    if result.renewed:
        is_node = result.identity.role is Role.NODE
        node_hint = "A running node loads it within seconds. Other settings, such as --metrics, require a restart"
        hint = node_hint if is_node else "Running processes load it within seconds"
        message = f"Installed a new TLS certificate in {node_dir}. {hint}."
    elif result.identity.role is Role.EXECUTOR:
        message = f"Start the executor with: acp service execute --node-dir {shell_quote(node_dir)} --command COMMAND"
    elif result.identity.role is Role.ENFORCER:
        message = (
            f"The enforcement point may request permits for {', '.join(result.identity.agents)}. Pass its directory "
            "to 'acp sidecar --dir'."
        )
    elif result.identity.role is not Role.NODE:
        message = f"Test the connection with: acp status --dir {shell_quote(node_dir)}"
    elif result.is_voter:
        message = (
            f"{result.identity.name} is a voter. Start its node with: acp node run --node-dir {shell_quote(node_dir)}"
        )
    else:
        message = (
            f"Start the node with: acp node run --node-dir {shell_quote(node_dir)}. It replicates the audit "
            "log without voting until the voters admit it (acp admin voters add, or acp admin voters "
            "replace)."
        )
    name = result.identity.name
    messages = [message] if result.renewed else [*describe_succession(load_genesis(node_dir / "genesis.json")), message]
    if result.identity.role in OPERATORS:
        messages.append(
            "To cast a node's vote remotely, ask its operator to pin this key, unless it is pinned already: "
            f"acp node pin {name} {result.key_digest}"
        )
    document = {"node_dir": node_dir, "name": name, "renewed": result.renewed, "key_digest": result.key_digest}
    return CommandResult(document, messages=messages)
