"""The sidecar: one local process that keeps the status list fresh and requests permits for agents and gateways.

A request passes through these modules:

1. `server` accepts the connection and reads the request within the limits of the caller's account. `overflow`
   holds surplus connections.
2. `callers` identifies the caller by the listener or by a token from `tokens`.
3. `accounts` shares connections, memory, CPU time and the voters among the callers.
4. An adapter translates the request into tool calls. `workers` parses large bodies in another process.
5. `adapter.Request.decide` requests the permit. It is the only path from an adapter to the enforcer.

The adapters are `native`, `forward_auth` and `hooks`. `service` lists their routes and runs the process, and
`follower` keeps the status list fresh.
"""
