"""Identities: keys, the genesis file, epochs, and transport certificates.

* `genesis`: the file that all nodes start from. Its SHA-256 is the cluster's id.
* `epochs`: members, executors and `rules`, and how they change.
* `keys`: Ed25519 signing, verification and key validation. `merkle`: RFC 6962 trees.
* `tls`, `roles`: the cluster's certificate authority, and the identity in a certificate.
* `enrolment`: the files exchanged when hosts make their own keys. `private_files`: secrets on disk.
* `names`, `addresses`: the syntax of identifiers and of ``host:port``.

There are two kinds of keys. Ed25519 keys sign records; the genesis file or an approved change binds them to a member.
ECDSA keys only authenticate connections; the authority binds them to a name and a role. A transport key cannot sign a
vote.

This module imports nothing, so that commands load only what they use.
"""

from __future__ import annotations
