"""What travels when hosts enroll in a cluster: invitation, request, bundle. All are JSON files, and public.

* **Invitation**, from the authority to every host: the cluster's name, its authority's certificate, and the nonce of
  the genesis file to be. A genesis file serves as one too.
* **Request** to join, from a host to the authority: who it wants to be, in which role, which authority it was invited
  by, and a request to certify the transport key that it made. Nodes and executors add their Ed25519 public key with the
  proof of possession, a node its address, and sign the whole with that key, so that nobody on the way can put in a
  transport key of their own. The same request renews a certificate, and says of a later voter what `acp voters add`
  asks for.
* **Bundle**, back from the authority: the genesis file and the certificate.

The readers are strict, and verify every signature; what they return can be relied on. Whether the sender is the one
that was meant is for approvers: the file has to come from that host, or its digest has to be compared.
"""

from __future__ import annotations

from functools import cached_property
from typing import Final, TypeVar

import msgspec

from replication._util.addresses import is_address
from replication._util.codec import Digest, Form, MalformedError, digest_of, from_file, signing_input, to_file
from replication._util.names import is_voter_id
from replication.crypto.keys import SigningKey, verify
from replication.crypto.pki import check_authority, create_request, fingerprint, requested_key
from replication.crypto.roles import Role
from replication.errors import OperatorError
from replication.schema.epochs import Voter, admit, prove_possession
from replication.schema.genesis import Founders, Genesis, parse_genesis

T = TypeVar("T")

SIGNERS: Final = frozenset({Role.NODE, Role.EXECUTOR})
"""The roles whose holders sign statements, with a key of their own."""


class EnrollmentError(OperatorError, reason="ENROLLMENT_REFUSED"):
    """An invitation, request or bundle is invalid, or belongs to another cluster or host."""


class Invitation(Form, frozen=True, tag="invitation"):
    """What a host needs to make its join request. `authority` is the CA certificate, PEM.

    Invitations are unsigned. A request therefore names the authority that invited it, and the real authority refuses
    any other: this exposes an invitation that was replaced in transit.
    """

    name: str
    nonce: Digest
    authority: str

    @classmethod
    def to(cls, genesis: Genesis) -> Invitation:
        """The invitation to an existing cluster."""
        return cls(genesis.name, genesis.nonce, genesis.founders.ca_certificate)


class JoinRequest(Form, frozen=True, tag="joinrequest"):
    """`authority` is the fingerprint of the one that invited, `tls_request` PEM. Key, possession and signature are
    empty unless the role is one of `SIGNERS`, the address unless it is node.
    """

    role: Role
    name: str
    nonce: Digest
    authority: Digest
    tls_request: str
    address: str = ""
    public_key: bytes = b""
    possession: bytes = b""
    signature: bytes = b""

    @cached_property
    def digest(self) -> str:
        """SHA-256 in hex, for approvers to compare over another channel."""
        return digest_of(self)

    @property
    def signed(self) -> bytes:
        """The bytes that `signature` covers: all other fields."""
        return signing_input("joinrequest", msgspec.structs.replace(self, signature=b""))


class Bundle(Form, frozen=True, tag="bundle"):
    """The answer to a request: the text of the genesis file, and the certificate, PEM."""

    genesis: str
    certificate: str


def parse_invitation(raw: bytes) -> tuple[Invitation, Genesis | None]:
    """The invitation in `raw`, or the genesis file of a cluster that exists, which serves as one. Raises
    EnrollmentError, CertificateError, GenesisError.
    """
    found = _read(raw, Founders | Invitation, "invitation")  # type: ignore[arg-type]  # a union is no type
    if isinstance(found, Founders):
        genesis = parse_genesis(raw)
        return Invitation.to(genesis), genesis
    check_authority(found.authority.encode())
    return found, None


def make_request(
    invitation: Invitation, role: Role, name: str, address: str = "", key: SigningKey | None = None
) -> tuple[bytes, bytes]:
    """A request, and the new private transport key (PEM) that it is about. A node gives its address and its key, an
    executor its key, others neither.

    Raises EnrollmentError when the name or the address is none, or the role does not fit what is given.
    """
    tls_request, tls_key = create_request(f"{role.value} {name}")
    authority = fingerprint(invitation.authority.encode()).hex()
    made = JoinRequest(role, name, invitation.nonce, authority, tls_request.decode("ascii"), address)
    if key is not None:
        possession = prove_possession(key, name, invitation.nonce)
        made = msgspec.structs.replace(made, public_key=key.public_key, possession=possession)
        made = msgspec.structs.replace(made, signature=key.sign(made.signed))
    raw = to_file(made)
    parse_request(raw)
    return raw, tls_key


def parse_request(raw: bytes) -> JoinRequest:
    """Parse a join request and verify its signatures.

    Raises EnrollmentError when it is not of the legal shape, or its signature does not verify; CertificateMalformedError
    for the transport key's own request; KeyRefusedError, EpochError for the voter's key and its proof of possession.
    """
    found = _read(raw, JoinRequest, "request")
    if not is_voter_id(found.name):
        raise EnrollmentError(f"{found.name!r:.100} cannot be a name. Use up to 64 of A-Z a-z 0-9 . _ - only.")
    if (found.role is Role.NODE) != bool(found.address) or (found.address and not is_address(found.address)):
        raise EnrollmentError(
            f"{found.address!r:.200} cannot be the address of {found.name}. A node has one, "
            "HOST:PORT, IPv6 as [address]:port; nobody else."
        )
    requested_key(found.tls_request.encode())
    if (found.role in SIGNERS) != bool(found.public_key):
        raise EnrollmentError(f"{found.name}: nodes and executors bring a key to sign with, and nobody else does")
    if found.role in SIGNERS:
        admit(Voter(found.name, found.public_key, found.possession), found.nonce)
        if not verify(found.public_key, found.signature, found.signed):
            raise EnrollmentError(
                f"the request of {found.name} was changed after it was signed: its signature does not verify. "
                "Have it made and sent again."
            )
    return found


def parse_bundle(raw: bytes) -> tuple[Genesis, bytes]:
    """The genesis file and the still unchecked certificate in a bundle. Raises EnrollmentError, GenesisError."""
    found = _read(raw, Bundle, "bundle")
    return parse_genesis(found.genesis.encode()), found.certificate.encode()


def _read(raw: bytes, kind: type[T], what: str) -> T:
    try:
        return from_file(raw, kind)
    except MalformedError as error:
        raise EnrollmentError(f"the {what} is not what acp has written: {error}. Copy the file again.") from error
