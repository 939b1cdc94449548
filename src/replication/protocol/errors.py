"""The exceptions of `replication.protocol` that have an error code. `replication.errors` has their public bases."""

from __future__ import annotations

from typing import Final

from replication.errors import CallerError, OperatorError, PeerError, VerificationError

# Two reasons why a node refuses to sign. In both cases its database may lack statements that it has signed, so it waits
# until a quorum of the other voters has committed its request to rejoin.
UNREGISTERED_DISK: Final = (
    "this node's database is not the one that the cluster has registered; waiting for its request to rejoin to be "
    "committed"
)
OUTDATED_DISK: Final = (
    "a peer has a statement signed by this node that is missing from its database, probably because a backup was "
    "restored"
)


class UpgradeNeededError(OperatorError, reason="UPGRADE_NEEDED"):
    """The cluster uses a protocol version that this release does not support.

    Install a newer release, and then restart the node or repeat the verification. A node that stops with this error has
    intact data. A verifier that raises it has found the input neither valid nor invalid, so do not act on the input.
    """


# An epoch is *outgrown* if the cluster has since grown so much that the faulty voters it now tolerates would have been
# a quorum in that epoch. The epoch's signatures alone then prove nothing.
class OutgrownError(VerificationError):
    """A proof ends in an outgrown epoch. It may be genuine, so a caller can confirm its last block and try again."""


class KeyRefusedError(OperatorError, ValueError, reason="KEY_REFUSED"):
    """An Ed25519 public key is malformed or weak, so it cannot be registered.

    Check that the key was copied completely. If it was, generate a new key pair.
    """


class RenewalError(OperatorError, reason="RENEWAL_FAILED"):
    """A TLS certificate could not be renewed through the issuer.

    The issuer is unreachable or rejected the request, or the directory is not writable. The message gives the cause.
    A running process keeps its current certificate and retries. To retry now, run `acp admin certs renew DIR`.
    """


class CertificateError(OperatorError, reason="CERTIFICATE_REFUSED"):
    """A TLS certificate or a CA certificate cannot be used.

    The message gives the cause. Run `acp doctor` to check the certificates of a node directory.
    """


class CertificateMalformedError(CertificateError, reason="CERTIFICATE_MALFORMED"):
    """A TLS certificate, its key or a signing request is unreadable or does not have the required format.

    Check that the path names the right PEM file, and that the key belongs to the certificate. Certificates must use
    ECDSA P-256 and have the extensions that `acp` writes, so reissue any certificate that another tool created.
    """


class CertificateExpiredError(CertificateError, reason="CERTIFICATE_EXPIRED"):
    """A TLS certificate or the CA certificate has expired.

    Renew a TLS certificate with `acp admin certs renew`. In a directory that joined through an issuer, renewal is
    automatic, and that command shows why it fails. Replace the CA with `acp admin certs rotate`.
    """


class CertificateNotYetValidError(CertificateError, reason="CERTIFICATE_NOT_YET_VALID"):
    """The validity period of a TLS certificate or the CA certificate has not started.

    Check the clocks of this host and of the host that issued the certificate.
    """


class CertificateForeignError(CertificateError, reason="CERTIFICATE_FOREIGN"):
    """A TLS certificate was issued by an untrusted or revoked CA, or for another cluster.

    Use a certificate of this cluster. After a CA rotation, install the current ca.crt.
    """


class CertificateWrongRoleError(CertificateError, reason="CERTIFICATE_WRONG_ROLE"):
    """A TLS certificate is valid, but was issued for another role or name than the operation requires.

    Use or issue a certificate for the role and name in the message.
    """


class CommandError(CallerError, reason="COMMAND_INVALID"):
    """A command is malformed or too large, has an invalid signature, or comes from an unknown author.

    Check that the sender runs a compatible release, and signs with the key that the cluster has registered for it.
    """


class EpochEndedError(CommandError, reason="EPOCH_ENDED"):
    """The command was signed for a different epoch than the current epoch. Sign and submit the command again."""


class MempoolFullError(CallerError, reason="TOO_MANY_PENDING"):
    """The node has too many uncommitted proposals or votes from one author.

    Retry later. If the error persists, reduce the request rate, and run `acp status` to check that the cluster is
    committing blocks.
    """


class ProofError(PeerError, reason="CERTIFICATE_INVALID"):
    """A peer sent a signed statement or a quorum certificate that failed verification.

    The signatures are invalid, too few, or from another cluster or epoch. Check that the peer uses the same genesis
    file and release. If the error persists, the peer may be compromised.
    """


class BlockRefusedError(PeerError, reason="BLOCK_REFUSED"):
    """A peer sent a block that failed validation.

    The cluster replaces a coordinator that proposes an invalid block. If the message mentions a timestamp, follow its
    advice. Otherwise check that the peer runs the same release and is not compromised.
    """


class EpochError(OperatorError, ValueError, reason="VOTER_SET_REFUSED"):
    """A voter, an executor or the set of voters is invalid.

    Typical causes are a duplicate name, key or address, a weight out of range, or a proof of possession that does not
    verify. Correct the value that the message names.
    """


class ChangeError(CallerError, reason="GOVERNANCE_REFUSED"):
    """A governance change cannot be applied to the current epoch.

    The change names an unknown voter, reuses a name, key or address, would make the voting rules unsatisfiable, or has
    no effect. Compare it with `acp admin voters list` and `acp admin rules show`, and propose a corrected change.
    """


class GenesisError(OperatorError, reason="GENESIS_INVALID"):
    """The genesis file is unreadable, malformed or invalid.

    Check the path, and copy the file again without editing it. If the cluster has not started yet, correct the value
    that the message names.
    """
