"""The enforcement point's side of permits: requesting, redeeming and auditing permits for tool calls.

* `client`: `PermitClient`, the public client for threads and event loops.
* `enforcer`: the life cycle of a call. `remote` offers the same methods through the sidecar.
* `calls`, `values`: a tool call, and the lossless encoding of its arguments.
* `transport`, `collector`: the gRPC streams to all voters, and the count of their verdicts.
* `approvals`: submits, looks up and withdraws calls that need human approval.
* `redemption`, `store`: the checks on a permit's use, and the durable state that limits it to one use.
* `audit`: downloads and checks the voters' verdict logs.
"""
