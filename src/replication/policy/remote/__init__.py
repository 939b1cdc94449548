"""Remote policies: a voter asks a server over HTTP, and signs the answer as its own vote.

* `settings`: the `[policy.http]` table of `config.toml`.
* `connection`: the pinned connection to the server.
* `decisions`: the protocols of Open Policy Agent and OpenID AuthZEN.
* `policy`: the policy object that a worker process evaluates.
"""
