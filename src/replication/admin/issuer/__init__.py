"""The issuer: an online service that admits hosts with join tokens and renews their TLS certificates.

The issuer holds the key of an intermediate CA, and never the root key. It grants TLS certificates, never membership.

* `tokens` and `messages` define what a host and the issuer exchange.
* `directory` is the issuer's state on disk, and `registry` is its record of names, keys and tokens.
* `administration` implements `acp admin issuer`.
* `admission` decides on joins and renewals, `founding` builds the genesis file, and `membership` proposes new voters.
* `workloads` decides on Kubernetes pods, and `kubernetes` verifies their service account tokens.
* `service` is the HTTPS server, and `metrics` describes its metrics.
* `joining` is the host's side of `acp join`, and `connection` authenticates the issuer to the host.
"""
