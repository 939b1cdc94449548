"""Internal helpers that contain no cluster logic. This package is not part of the public API.

* `codec`: canonical JSON for typed values. `toml`: configuration files.
* `files`: atomic writes, permission checks and passphrase encryption. `descriptors`: open files and their locks.
* `listener` and `http`: listening sockets with connection limits, and an ASGI server on top of them.
* `ratelimit`: a rate limiter and a fair queue. `tasks`: background tasks. `grouping`: grouping by key.
* `logs` and `escape`: log formatting, and the escaping of untrusted text.
* `addresses`, `names` and `limits`: the syntax of addresses and identifiers, and shared size limits.
"""
