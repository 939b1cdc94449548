"""A node's side of tool calls: it answers permit requests, and logs its verdicts. Start reading at `pipeline`.

Every call:

* `permit_service`, `request_stream`: the gRPC streams from the enforcement points.
* `pipeline`: checks and evaluates each request, and then logs and signs the verdict.
* `backlog`, `transcript_intake`: the requests that wait for a transcript or for a policy process.
* `permit_quotas`: the share of each enforcement point and each account.
* `core`: the pure logic that turns a policy's result into a verdict.
* `verdicts`: the verdict log.

The other RPCs:

* `approval_service`: submits a call to the ledger, if it needs approvers or counts toward a limit.
* `grant_responses`: describes the grants.
* `diagnostics`: answers the questions of `acp doctor`, and those about policies and limits.

Once a call is a proposal, `replication.node.core` votes on it. That package and the others below this one do not
import this package.
"""
