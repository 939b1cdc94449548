"""The `acp admin certs` commands, which renew and revoke TLS certificates and rotate the CA."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from replication._util.paths import read_bytes
from replication._util.shell import shell_quote
from replication.admin.enrollment import ca
from replication.api.renewal import is_joined
from replication.cli.common.options import reject_options
from replication.cli.common.output import CommandResult
from replication.errors import CallerError
from replication.node.setup.directory import NodeDirectory, add_revoked
from replication.protocol.crypto.pki import LEAF_DAYS, expiry, key_digest
from replication.protocol.crypto.revocation import KEY_PREFIX, NAME_PREFIX
from replication.protocol.crypto.roles import SIGNING_ROLES

NodeDirArgument = Annotated[Path, typer.Argument(metavar="NODE_DIR", help="Directory of the node or client.")]


def renew(
    node_dir: NodeDirArgument,
    ca_dir: Annotated[
        Path | None, "Directory of the CA, to sign the certificate on this machine without an issuer."
    ] = None,
    days: Annotated[
        float | None,
        typer.Option(help="Validity period of the certificate. Default: 365d.", metavar="DAYS", min=0.0001, max=36500),
    ] = None,
    rotate_key: Annotated[
        bool, "Replace the key of an operator or administrator too. Nodes that pin the old key must pin the new key."
    ] = False,
) -> CommandResult:
    """Renew a TLS certificate.

    A directory that joined through an issuer renews its certificate automatically. This command renews it now.

    A directory from `acp init` has no issuer, so it needs --ca-dir. If NODE_DIR is the cluster directory itself, the
    command renews the client certificates in that directory.

    An operator or administrator keeps its key, so that its pins stay valid. With an issuer, viewers and enforcers keep
    their keys too. Every other role gets a new key.

    Examples:
        acp admin certs renew /var/lib/acp/node-1
        acp admin certs renew cluster/node-1 --ca-dir cluster --days 90
    """
    if ca.is_ca_dir(node_dir):
        if ca_dir is not None and ca_dir.resolve() != node_dir.resolve():
            reject_options(f"{node_dir} has its own CA", ca_dir=ca_dir)
        names = ca.renew_clients(node_dir, days or LEAF_DAYS, rotate_key=rotate_key)
        return CommandResult(
            {"node_dir": node_dir, "clients": names, "renewed": True}, messages=f"Renewed: {', '.join(names)}."
        )
    if ca_dir is not None:
        certificate = ca.renew_locally(ca_dir, node_dir, days=days or LEAF_DAYS, rotate_key=rotate_key)
    elif is_joined(node_dir):
        reject_options(f"{node_dir} renews through its issuer", days=days, rotate_key=rotate_key or None)
        certificate = ca.renew_through_issuer(node_dir)
    else:
        raise CallerError(
            f"{node_dir} has not joined through an issuer. Add --ca-dir with the directory that acp init created. If "
            "that directory is on another host, create an issuer there with acp admin issuer create, and run: acp join "
            f"TOKEN --dir {shell_quote(node_dir)}"
        )
    expires = expiry(certificate)
    return CommandResult(
        {"node_dir": node_dir, "renewed": True, "expires": expires.isoformat(), "key_digest": key_digest(certificate)},
        messages=f"Renewed the TLS certificate in {node_dir}. It is valid until {expires:%Y-%m-%d %H:%M:%S} UTC.",
    )


def rotate(
    directory: Annotated[Path, typer.Argument(metavar="DIR", help="Directory of the CA.")],
    finish: Annotated[bool, "Complete the rotation by dropping all CA certificates except the newest."] = False,
) -> CommandResult:
    """Replace the cluster's certificate authority (CA).

    A rotation has five steps:
      1. Run this command to create the new CA.
      2. Run `acp admin certs trust` on every host, so that it trusts both CAs.
      3. Run `acp admin issuer rotate` if the cluster has an issuer, and renew every TLS certificate.
      4. Run this command with --finish.
      5. Run `acp admin certs trust` on every host again, to drop the old CA.

    Examples:
        acp admin certs rotate ca
        acp admin certs rotate ca --finish
    """
    file = ca.rotate(directory, finish=finish)
    trusted = ca.fingerprints(read_bytes(file))
    message = (
        f"Copy {file} to every host and run 'acp admin certs trust' there. Each host must print these fingerprints:"
    )
    return CommandResult({"ca_file": file, "fingerprints": trusted}, messages=(message, *trusted))


def trust(
    node_dir: NodeDirArgument,
    file: Annotated[Path, typer.Argument(metavar="FILE", help="File with the CA certificates to trust (ca.crt).")],
) -> CommandResult:
    """Set the CA certificates that a node or a client trusts.

    The certificates in the file replace all previously trusted CA certificates. Running processes load them within
    seconds. A node revokes an older CA that it stops trusting, so that a node restored from a backup learns of that.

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
        typer.Argument(help="Certificate file, name:NAME, key:DIGEST, or the SHA-256 fingerprint of one certificate."),
    ],
    intermediate: Annotated[
        bool, "Revoke the intermediate CA in the certificate file, and with it every certificate that it issued."
    ] = False,
) -> CommandResult:
    """Revoke a name, a key or a TLS certificate on one node.

    Use this command if a private key may be compromised. A running node closes the affected connections within seconds.
    Once f + 1 voters, and at least two, have the entry, the other nodes adopt it. A certificate file stands for its
    key, so the revocation also covers renewals with that key. A name covers every key. If a node pins the key, also run
    `acp node unpin`.

    Examples:
        acp admin certs revoke /var/lib/acp/node-1 stolen.crt
        acp admin certs revoke /var/lib/acp/node-1 name:alice
        acp admin certs revoke /var/lib/acp/node-1 old-chain.crt --intermediate
    """
    line = add_revoked(NodeDirectory(node_dir), certificate, intermediate=intermediate)
    messages = [f"Revoked on {node_dir}: {line}"]
    if is_joined(node_dir) and _can_be_renewed(line):
        messages.append(
            "The holder can still get another certificate from the issuer. To prevent that, revoke name:NAME, or run: "
            "acp admin issuer remove NAME"
        )
    return CommandResult({"node_dir": node_dir, "revoked": line}, messages=tuple(messages))


def _can_be_renewed(line: str) -> bool:
    """Return whether a renewal can yield a certificate that a line of the revocation list does not cover."""
    entry, *comment = line.split()
    if entry.startswith(KEY_PREFIX):
        return bool(comment) and comment[0] in SIGNING_ROLES
    return not entry.startswith(NAME_PREFIX)
