"""The enforcer, with which the sidecar requests permits from the voters.

* `enforcer`: the life cycle of a call.
* `transport`, `uploads`, `collector`: the gRPC streams to all voters, and the count of their verdicts.
* `approvals`: submits, looks up and withdraws calls that need human approval.
* `redemption`, `store`: the checks on an approval's use, and the durable state that limits it to one use.
"""
