"""The `acp admin certs` commands, which renew and revoke TLS certificates and rotate the CA."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from replication.admin import ca, enrollment
from replication.cli.admin_enroll import DEFAULT_DAYS, DaysOption, NodeDirArgument, installation_result
from replication.cli.output import CommandResult
from replication.node.directory import NodeDirectory, add_revoked


def renew(
    node_dir: NodeDirArgument,
    ca_dir: Annotated[
        Path | None,
        (
            "Directory of the CA, if it is on this machine. The certificate is then requested, issued and "
            "installed in one step."
        ),
    ] = None,
    days: DaysOption = DEFAULT_DAYS,
    rotate_key: Annotated[
        bool, "Replace the key of an operator or administrator too. Nodes that pin the old key must pin the new key."
    ] = False,
) -> CommandResult:
    """Create a renewal request for a TLS certificate.

    The node keeps running. Complete the renewal with `acp admin enroll sign` and `acp admin enroll install`, or use
    --ca-dir to run all three steps at once. If NODE_DIR is the CA directory, the command renews the client certificates
    in that directory immediately.

    An operator or administrator keeps its key, so that its pins stay valid. Every other role gets a new key.

    Examples:
        acp admin certs renew /var/lib/acp/node-1
        acp admin certs renew cluster/node-1 --ca-dir cluster --days 90
    """
    if ca.is_ca_dir(node_dir):
        names = ca.renew_clients(node_dir, days, rotate_key=rotate_key)
        return CommandResult(
            {"node_dir": node_dir, "clients": names, "renewed": True}, messages=f"Renewed: {', '.join(names)}."
        )
    if ca_dir is not None:
        return installation_result(
            node_dir, enrollment.renew_locally(ca_dir, node_dir, days=days, rotate_key=rotate_key)
        )
    file = enrollment.renew(node_dir, rotate_key=rotate_key)
    return CommandResult(
        {"request": file}, messages=f"Copy {file} to the CA host, then run on that host: acp admin enroll sign"
    )


def rotate(
    directory: Annotated[Path, typer.Argument(metavar="DIR", help="Directory of the CA.")],
    finish: Annotated[bool, "Complete the rotation by dropping all CA certificates except the newest."] = False,
) -> CommandResult:
    """Replace the cluster's certificate authority (CA).

    A rotation has five steps:
      1. Run this command to create the new CA.
      2. Run `acp admin certs trust` on every host, so that it trusts both CAs.
      3. Renew every TLS certificate.
      4. Run this command with --finish.
      5. Run `acp admin certs trust` on every host again, to drop the old CA.

    Examples:
        acp admin certs rotate ca
        acp admin certs rotate ca --finish
    """
    file = ca.rotate(directory, finish=finish)
    trusted = ca.fingerprints(file.read_bytes())
    message = (
        f"Copy {file} to every host and run 'acp admin certs trust' there. Each host must print these fingerprints:"
    )
    return CommandResult({"ca_file": file, "fingerprints": trusted}, messages=(message, *trusted))


def trust(
    node_dir: NodeDirArgument,
    file: Annotated[Path, typer.Argument(metavar="FILE", help="File with the CA certificates to trust (ca.crt).")],
) -> CommandResult:
    """Set the CA certificates that a node or a client trusts.

    The certificates in the file replace all previously trusted CA certificates. A running node loads them within
    seconds.

    Examples:
        acp admin certs trust /var/lib/acp/node-1 ca.crt
    """
    trusted = ca.trust(node_dir, file)
    message = f"{node_dir} now trusts these CAs. Check that the fingerprints match those printed on the CA host:"
    return CommandResult({"node_dir": node_dir, "fingerprints": trusted}, messages=(message, *trusted))


def revoke(
    node_dir: NodeDirArgument,
    certificate: Annotated[
        str,
        typer.Argument(
            help="Certificate file, or the certificate's SHA-256 fingerprint from the CA's list of issued certificates."
        ),
    ],
) -> CommandResult:
    """Revoke a TLS certificate on one node.

    Use this command if a private key may be compromised, and run it for every node. A running node closes the
    connections that use the certificate within seconds. If a node pins the key, also run `acp node unpin`, and renew
    the certificate with --rotate-key.

    Examples:
        acp admin certs revoke /var/lib/acp/node-1 stolen.crt
    """
    paths = NodeDirectory(node_dir)
    line = add_revoked(paths.revoked, paths.tls_certificate, certificate)
    return CommandResult({"node_dir": node_dir, "revoked": line}, messages=f"Revoked on {node_dir}: {line}")
