"""Internal helpers. A module belongs here if several packages need it, and it contains no rule of the cluster.

* `codec`, `toml`: canonical JSON for typed values, and configuration files.
* `files`: atomic writes, permission checks and passphrase encryption.
* `sqlite`: the oldest supported SQLite, the opening of databases, and what counts as damage.
* `listener`, `http`, `http_client`: listening sockets, the HTTP server, and requests to untrusted servers.
* `limits`: the bounds on which several packages must agree.
* `ratelimit`, `turns`: a rate limiter, a fair queue and round-robin ordering.
* `bounded`, `lazy`: dictionaries that keep only their newest items, and imports on first use.
* `tasks`: the starting and canceling of background tasks.
* `logs`, `metrics`: helpers for logging, and the declaration of metrics.
* `addresses`, `names`, `times`: the syntax of addresses, identifiers and times.
* `search`: what the words of a search match.
* `host`: features of the operating system.
"""
