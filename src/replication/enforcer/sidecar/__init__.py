"""The sidecar: one local process that keeps the status list fresh and requests permits for agents and gateways.

A request passes through these modules:

1. `_util.http` accepts the connection, and parses the callers' requests in turn.
2. `server` has `callers` identify the caller, by the listener or by a token from `tokens`.
3. `accounts` bounds the caller's memory, and its calls at the voters.
4. An adapter translates the request into tool calls.
5. `adapter.AdapterRequest.decide` requests the permit. It is the only path from an adapter to the enforcer.

The adapters are `native` and `forward_auth`. `service` runs the process, and `follower` keeps the status list fresh.
"""
