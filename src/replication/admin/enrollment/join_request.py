"""The invitation and the join request, with which a host asks a certificate authority (CA) for a TLS certificate.

* The **invitation** identifies a cluster, even before its genesis file exists.
* The **join request** has the requested name and role, and a certificate signing request for the host's TLS key. Nodes
  and executors add their Ed25519 public key with a proof of possession, and nodes add their address. Both sign the
  whole request, so that an attacker cannot combine their signing key with another TLS key.

A valid signature does not establish who sent a request. The issuer knows that from the join token.
"""

from __future__ import annotations

import msgspec

from replication._util.addresses import is_address
from replication._util.codec import Digest, TaggedStruct, decode_pretty, encode_pretty, signing_input
from replication._util.errors import MalformedError
from replication._util.names import is_voter_id
from replication.admin.errors import EnrollmentError
from replication.protocol.crypto.keys import SigningKey, verify
from replication.protocol.crypto.pki import create_csr, csr_public_key, fingerprint
from replication.protocol.crypto.roles import SIGNING_ROLES, Role
from replication.protocol.schema.epochs import Voter, admit, prove_possession
from replication.protocol.schema.genesis import Genesis


class Invitation(TaggedStruct, frozen=True, tag="invitation"):
    """The data that a host needs to create a join request.

    Attributes:
        name: The name of the cluster.
        nonce: The nonce of the cluster's genesis file.
        ca_certificate: The CA certificate, in PEM format.
    """

    name: str
    nonce: Digest
    ca_certificate: str

    @classmethod
    def to(cls, genesis: Genesis) -> Invitation:
        """Build an invitation to an existing cluster from its genesis file."""
        return cls(genesis.name, genesis.nonce, genesis.document.ca_certificate)


class JoinRequest(TaggedStruct, frozen=True, tag="joinrequest"):
    """A host's request to the CA for a TLS certificate with a given name and role.

    Attributes:
        role: The requested role.
        name: The requested name.
        nonce: The nonce from the invitation.
        ca_fingerprint: The SHA-256 fingerprint of the CA certificate in the invitation.
        tls_request: The certificate signing request, in PEM format.
        address: The HOST:PORT address of a node. Empty for other roles.
        public_key: The Ed25519 public key. This and the following fields are empty unless the role is in
            `SIGNING_ROLES`.
        possession: The proof of possession of the Ed25519 private key.
        signature: The Ed25519 signature over all other fields.
    """

    role: Role
    name: str
    nonce: Digest
    ca_fingerprint: Digest
    tls_request: str
    address: str = ""
    public_key: bytes = b""
    possession: bytes = b""
    signature: bytes = b""

    @property
    def signed(self) -> bytes:
        """The bytes that `signature` covers: all other fields of the request."""
        return signing_input("joinrequest", msgspec.structs.replace(self, signature=b""))


def make_request(
    invitation: Invitation,
    role: Role,
    name: str,
    address: str = "",
    key: SigningKey | None = None,
    tls_key: bytes | None = None,
) -> bytes:
    """Return an encoded join request for `tls_key`, or for a new TLS key.

    A node passes `address` and `key`, an executor passes only `key`, and other roles pass neither.

    Raises:
        EnrollmentError: The name or address is invalid, or the arguments do not match the role.
    """
    tls_request, _ = create_csr(f"{role.value} {name}", tls_key)
    ca_fingerprint = fingerprint(invitation.ca_certificate.encode()).hex()
    request = JoinRequest(role, name, invitation.nonce, ca_fingerprint, tls_request.decode("ascii"), address)
    if key is not None:
        possession = prove_possession(key, name, invitation.nonce)
        request = msgspec.structs.replace(request, public_key=key.public_key, possession=possession)
        request = msgspec.structs.replace(request, signature=key.sign(request.signed))
    raw = encode_pretty(request)
    parse_request(raw)
    return raw


def parse_request(raw: bytes) -> JoinRequest:
    """Parse a join request and verify its signatures.

    Raises:
        EnrollmentError: The request is malformed, or its signature is invalid.
        CertificateMalformedError: The certificate signing request is invalid.
        KeyRefusedError: The Ed25519 public key is invalid.
        EpochError: The proof of possession is invalid.
    """
    try:
        parsed = decode_pretty(raw, JoinRequest)
    except MalformedError as error:
        raise EnrollmentError(f"The join request is malformed: {error}.") from error
    if not is_voter_id(parsed.name):
        raise EnrollmentError(f"Invalid name {parsed.name!r:.100}. Use 1 to 64 characters from A-Z a-z 0-9 . _ -")
    if (parsed.role is Role.NODE) != bool(parsed.address) or (parsed.address and not is_address(parsed.address)):
        raise EnrollmentError(
            f"Invalid address {parsed.address!r:.200} for {parsed.name}. A node needs HOST:PORT, or "
            "[ADDRESS]:PORT for IPv6. Other roles must not have an address."
        )
    csr_public_key(parsed.tls_request.encode())
    if (parsed.role in SIGNING_ROLES) != bool(parsed.public_key):
        raise EnrollmentError(
            f"Invalid join request for {parsed.name}: a signing key is required for nodes and executors and not "
            "allowed for other roles."
        )
    if parsed.role in SIGNING_ROLES:
        admit(Voter(parsed.name, parsed.public_key, parsed.possession), parsed.nonce)
        if not verify(parsed.public_key, parsed.signature, parsed.signed):
            raise EnrollmentError(
                f"The join request for {parsed.name} has an invalid signature, so it was modified after it "
                "was signed. Create and send the request again."
            )
    return parsed
