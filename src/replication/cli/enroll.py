"""`acp enroll` and `acp certs`: hosts that make their own keys join a cluster, and certificates are renewed. No private
key leaves the host that made it.
"""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Literal

import typer

from replication._util.escape import quoted
from replication.admin import ca, enrollment
from replication.admin.provision import parse_policy
from replication.admin.rules_file import read_rules
from replication.cli.options import PolicyOption, RulesOption
from replication.cli.output import Answer
from replication.crypto.roles import Role
from replication.node.directory import NodeDirectory
from replication.node.directory import refuse as refuse_certificate

NodeDirArgument = Annotated[
    Path, typer.Argument(metavar="NODE_DIR", help="The node's node directory, or a client's directory.")
]
AuthorityOption = Annotated[Path, "Directory with the authority's key."]
DaysOption = Annotated[float, typer.Option(help="How long certificates are good, in days.", min=0.0001)]
DEFAULT_DAYS = 365.0
RoleName = Literal["node", "viewer", "operator", "admin", "executor", "enforcer"]


def invite(
    directory: Annotated[Path, typer.Argument(metavar="DIR", help="Directory to make for the authority.")],
    name: Annotated[str, "The cluster's name, for approvers."] = "agent-consensus",
) -> Answer:
    """Make the authority of a new cluster, and the invitation that every host needs."""
    file = enrollment.invite(directory, name)
    return Answer({"invitation": file}, said=f"Take {file} to every host, and run there: acp enroll key")


def key(
    node_dir: NodeDirArgument,
    invitation: Annotated[Path, "The invitation, or the genesis file of a cluster."],
    name: Annotated[str, "The voter's or client's name."],
    address: Annotated[str, "HOST:PORT where the node will be reached."] = "",
    role: Annotated[RoleName, "Who signs has to name the same."] = "node",
) -> Answer:
    """Make the keys of a node or client on its own host, and its request to join."""
    file = enrollment.request(node_dir, invitation, Role(role), name, address)
    digest = enrollment.read_request(file).digest
    said = f"Take {file} to the authority. Its digest: {digest}"
    return Answer({"request": file, "digest": digest}, said=said)


def genesis(
    requests: Annotated[list[Path], typer.Argument(metavar="REQUEST...", help="Requests of all nodes.")],
    authority: AuthorityOption,
    executor: Annotated[
        list[Path] | None, typer.Option(help="Request of an executor; may be repeated.", metavar="REQUEST")
    ] = None,
    rules: RulesOption = None,
) -> Answer:
    """Found the cluster of all nodes (and executors) that ask: the genesis file, and a bundle for each."""
    executors = executor or []
    asked = {str(file): enrollment.read_request(file) for file in (*requests, *executors)}
    made = enrollment.found(authority, requests, executors, read_rules(rules))
    digests = {file: item.digest for file, item in asked.items()}
    return Answer(
        {"cluster_id": made.cluster, "voters": made.epoch.ids, "requests": digests},
        said=(
            *(f"{file}: {who.role} {who.name} {who.address}, digest {who.digest}" for file, who in asked.items()),
            f"Cluster {made.cluster} with {made.epoch.n} voters. Compare the digests with those that the hosts "
            f"showed, then take {authority / 'bundles'}/NAME.bundle.json to each.",
        ),
    )


def sign(
    request: Annotated[Path, typer.Argument(metavar="REQUEST", help="Request to join, or to renew.")],
    authority: AuthorityOption,
    role: Annotated[RoleName, "What it is to be. Another request is refused."],
    days: DaysOption = DEFAULT_DAYS,
    new_key: Annotated[bool, "Somebody has the name already: their node is replaced, or a client renews."] = False,
    agent: Annotated[
        list[str] | None, "An agent, with all below it, for which an enforcer may ask; may be repeated."
    ] = None,
) -> Answer:
    """Certify a later voter, a client, or the renewal of either."""
    item, file = enrollment.sign(authority, request, Role(role), days=days, new_key=new_key, agents=agent or ())
    said = f"Certified {item.role} {item.name}, digest {item.digest}. Take {file} to its host."
    return Answer({"bundle": file, "digest": item.digest}, said=said)


def node_dir(
    node_dir: NodeDirArgument,
    bundle: Annotated[Path, typer.Argument(metavar="BUNDLE", help="The authority's answer.")],
    policy: PolicyOption = "manual",
    metrics: Annotated[
        str | None, "Serve metrics and health there, HOST:PORT, in plain HTTP without authentication."
    ] = None,
    may_vote: Annotated[
        list[str] | None,
        typer.Option(
            metavar="NAME",
            help="Name of a client certificate that may have the node vote; may be repeated. A new node "
            "without any votes as told on its host (`acp vote --node-dir`).",
        ),
    ] = None,
) -> Answer:
    """Check the authority's answer and put it into the node directory that asked."""
    return _finished(
        node_dir, enrollment.finish(node_dir, bundle, parse_policy(policy), metrics=metrics, may_vote=may_vote or None)
    )


def renew(
    node_dir: NodeDirArgument,
    authority: Annotated[
        Path | None, "The authority's directory, where it is on this machine: does all three steps."
    ] = None,
    days: DaysOption = DEFAULT_DAYS,
) -> Answer:
    """Make a new transport key, and the request to certify it. The node goes on meanwhile.

    NODE_DIR may be the authority's own directory: its clients get new certificates at once.
    """
    if ca.is_authority(node_dir):
        names = ca.renew_clients(node_dir, days)
        return Answer({"node_dir": node_dir, "clients": names, "renewed": True}, said=f"Renewed: {', '.join(names)}.")
    if authority is not None:
        return _finished(node_dir, enrollment.renew_by(authority, node_dir, days=days))
    file = enrollment.renew(node_dir)
    return Answer({"request": file}, said=f"Have {file} certified: acp enroll sign, at the authority.")


def _finished(node_dir: Path, done: enrollment.Enrolled) -> Answer:
    """The answer after a bundle was installed, with the next step."""
    if done.renewed:
        is_node = done.identity.role is Role.NODE
        running = "A running node takes it up within seconds; other settings, such as --metrics, when it restarts"
        then = running if is_node else "Start again whatever runs with the old one"
        said = f"{node_dir} has a new certificate. {then}."
    elif done.identity.role is Role.EXECUTOR:
        said = f"Start it: acp executor run --node-dir {quoted(node_dir)} --run COMMAND"
    elif done.identity.role is Role.ENFORCER:
        said = f"It may ask for {', '.join(done.identity.agents)}. Give its directory to PermitClient.of, or to acp gate --dir."
    elif done.identity.role is not Role.NODE:
        said = f"Try it: acp status --dir {quoted(node_dir)}"
    elif done.is_voter:
        said = f"{done.identity.name} is a voter. Start it: acp node run --node-dir {quoted(node_dir)}"
    else:
        said = (
            f"Start it: acp node run --node-dir {quoted(node_dir)}. It follows the record until the voters let it in "
            "(acp voters add, or acp voters replace)."
        )
    return Answer({"node_dir": node_dir, "name": done.identity.name, "renewed": done.renewed}, said=said)


def rotate(
    directory: Annotated[Path, typer.Argument(metavar="DIR", help="The authority's directory.")],
    finish: Annotated[bool, "Trust the authority that issues now, and no older one."] = False,
) -> Answer:
    """Make a new authority, which follows the one before.

    First every host trusts both (`acp certs trust`), then every certificate is renewed, then --finish, and
    every host trusts the new one only.
    """
    file = ca.rotate(directory, finish=finish)
    trusted = ca.fingerprints(file.read_bytes())
    said = f"Take {file} to every host, and run there: acp certs trust. It has to show the same fingerprints:"
    return Answer({"authorities": file, "fingerprints": trusted}, said=(said, *trusted))


def trust(
    node_dir: NodeDirArgument, file: Annotated[Path, typer.Argument(metavar="FILE", help="The authority's ca.crt.")]
) -> Answer:
    """Trust the authorities in FILE and no others. A running node takes them up within seconds."""
    trusted = ca.trust(node_dir, file)
    said = f"{node_dir} trusts these authorities now. Compare them with what the authority's own host shows:"
    return Answer({"node_dir": node_dir, "fingerprints": trusted}, said=(said, *trusted))


def refuse(
    node_dir: NodeDirArgument,
    certificate: Annotated[str, typer.Argument(help="Its file, or its SHA-256 as the authority's list has it.")],
) -> Answer:
    """Refuse a certificate from now on, because its key may be in wrong hands.

    A running node ends its connections within seconds. Do this for every node.
    """
    paths = NodeDirectory(node_dir)
    line = refuse_certificate(paths.refused, paths.tls_certificate, certificate)
    return Answer({"node_dir": node_dir, "refused": line}, said=f"{node_dir} refuses from now on: {line}")
