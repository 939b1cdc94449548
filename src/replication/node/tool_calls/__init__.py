"""A node's side of tool calls: it answers permit requests, and logs its verdicts. Start reading at `pipeline`.

Every call:

* `permit_service`, `request_stream`: the gRPC streams from the enforcement points.
* `pipeline`: checks and evaluates each request, and then logs and signs the verdict.
* `backlog`, `transcript_intake`: the requests that wait for a transcript or for a policy process.
* `permit_quotas`: the share of each enforcement point and each account.
* `verdicts`: the verdict log.

The other RPCs:

* `approval_service`: submits a call to the ledger, if it needs approvers or counts toward a limit.
* `responses`, `root_proofs`: describe grants and calls in review, and prove that the audit log has a call.
* `diagnostics`: answers the questions of `acp doctor`, and those about policies and limits.

The logic that turns a policy's result into a verdict has no I/O, so it is in `replication.node.core.tool_calls`.
"""
