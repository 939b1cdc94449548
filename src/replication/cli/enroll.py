"""`acp enrol` and `acp certs`: hosts that make their own keys join a cluster, and certificates are renewed. No private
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
from replication.node.directory import NodeHome
from replication.node.directory import refuse as refuse_certificate

HomeArgument = Annotated[Path, typer.Argument(metavar="HOME", help="The node's home, or a client's folder.")]
AuthorityOption = Annotated[Path, "Folder with the authority's key."]
DaysOption = Annotated[float, typer.Option(help="How long certificates are good, in days.", min=0.0001)]
DEFAULT_DAYS = 365.0
RoleName = Literal["node", "viewer", "operator", "admin", "executor", "guard"]


def invite(
    directory: Annotated[Path, typer.Argument(metavar="DIR", help="Folder to make for the authority.")],
    name: Annotated[str, "The cluster's name, for people."] = "agent-consensus",
) -> Answer:
    """Make the authority of a new cluster, and the invitation that every host needs."""
    file = enrollment.invite(directory, name)
    return Answer({"invitation": file}, said=f"Take {file} to every host, and run there: acp enrol key")


def key(
    home: HomeArgument,
    invitation: Annotated[Path, "The invitation, or the genesis file of a cluster."],
    name: Annotated[str, "The member's or client's name."],
    address: Annotated[str, "HOST:PORT where the node will be reached."] = "",
    role: Annotated[RoleName, "Who signs has to name the same."] = "node",
) -> Answer:
    """Make the keys of a node or client on its own host, and its request to join."""
    file = enrollment.request(home, invitation, Role(role), name, address)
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
        {"cluster_id": made.cluster, "members": made.epoch.ids, "requests": digests},
        said=(
            *(f"{file}: {who.role} {who.name} {who.address}, digest {who.digest}" for file, who in asked.items()),
            f"Cluster {made.cluster} with {made.epoch.n} members. Compare the digests with those that the hosts "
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
        list[str] | None, "An agent, with all below it, for which a guard may ask; may be repeated."
    ] = None,
) -> Answer:
    """Certify a later member, a client, or the renewal of either."""
    item, file = enrollment.sign(authority, request, Role(role), days=days, new_key=new_key, agents=agent or ())
    said = f"Certified {item.role} {item.name}, digest {item.digest}. Take {file} to its host."
    return Answer({"bundle": file, "digest": item.digest}, said=said)


def home(
    home: HomeArgument,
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
            "without any votes as told on its host (`acp vote --home`).",
        ),
    ] = None,
) -> Answer:
    """Check the authority's answer and put it into the home that asked."""
    return _finished(
        home, enrollment.finish(home, bundle, parse_policy(policy), metrics=metrics, may_vote=may_vote or None)
    )


def renew(
    home: HomeArgument,
    authority: Annotated[
        Path | None, "The authority's folder, where it is on this machine: does all three steps."
    ] = None,
    days: DaysOption = DEFAULT_DAYS,
) -> Answer:
    """Make a new transport key, and the request to certify it. The node goes on meanwhile.

    HOME may be the authority's own folder: its clients get new certificates at once.
    """
    if ca.is_authority(home):
        names = ca.renew_clients(home, days)
        return Answer({"home": home, "clients": names, "renewed": True}, said=f"Renewed: {', '.join(names)}.")
    if authority is not None:
        return _finished(home, enrollment.renew_by(authority, home, days=days))
    file = enrollment.renew(home)
    return Answer({"request": file}, said=f"Have {file} certified: acp enrol sign, at the authority.")


def _finished(home: Path, done: enrollment.Enrolled) -> Answer:
    """The answer after a bundle was installed, with the next step."""
    if done.renewed:
        is_node = done.identity.role is Role.NODE
        running = "A running node takes it up within seconds; other settings, such as --metrics, when it restarts"
        then = running if is_node else "Start again whatever runs with the old one"
        said = f"{home} has a new certificate. {then}."
    elif done.identity.role is Role.EXECUTOR:
        said = f"Start it: acp executor run --home {quoted(home)} --run COMMAND"
    elif done.identity.role is Role.GUARD:
        said = (
            f"It may ask for {', '.join(done.identity.agents)}. Give its folder to Monitors.of, or to acp gate --dir."
        )
    elif done.identity.role is not Role.NODE:
        said = f"Try it: acp status --dir {quoted(home)}"
    elif done.is_member:
        said = f"{done.identity.name} is a member. Start it: acp node run --home {quoted(home)}"
    else:
        said = (
            f"Start it: acp node run --home {quoted(home)}. It follows the record until the members let it in "
            "(acp members add, or acp members replace)."
        )
    return Answer({"home": home, "name": done.identity.name, "renewed": done.renewed}, said=said)


def rotate(
    directory: Annotated[Path, typer.Argument(metavar="DIR", help="The authority's folder.")],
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
    home: HomeArgument, file: Annotated[Path, typer.Argument(metavar="FILE", help="The authority's ca.crt.")]
) -> Answer:
    """Trust the authorities in FILE and no others. A running node takes them up within seconds."""
    trusted = ca.trust(home, file)
    said = f"{home} trusts these authorities now. Compare them with what the authority's own host shows:"
    return Answer({"home": home, "fingerprints": trusted}, said=(said, *trusted))


def refuse(
    home: HomeArgument,
    certificate: Annotated[str, typer.Argument(help="Its file, or its SHA-256 as the authority's list has it.")],
) -> Answer:
    """Refuse a certificate from now on, because its key may be in wrong hands.

    A running node ends its connections within seconds. Do this for every node.
    """
    paths = NodeHome(home)
    line = refuse_certificate(paths.refused, paths.tls_certificate, certificate)
    return Answer({"home": home, "refused": line}, said=f"{home} refuses from now on: {line}")
