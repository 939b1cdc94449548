"""Cryptographic primitives and the cluster's public key infrastructure.

* `keys`: Ed25519 keys and signatures, which authenticate votes and consensus messages.
* `merkle`: Merkle trees and inclusion proofs (RFC 6962).
* `pki`: the certificate authority (CA), and the issuing and validation of TLS certificates.
* `renewal_messages`: the messages with which a host renews its TLS certificate at the issuer.
* `revocation`: the entries of a revocation list.
* `roles`: the identity (cluster, role and name) in a TLS certificate.
"""
