"""The gRPC server of a node. The handlers for permits are in `replication.node.tool_calls`.

`node.server.handlers` finds each handler by the name of its RPC: `cast_vote` handles CastVote. A handler runs on the
event loop, and receives a validated request and an authorized caller. It writes through `Driver.ask`, and reads the
database through `Driver.read`. To reject a request, it raises `RequestRejectedError`, which the interceptor converts to
a gRPC status.

The handlers:

* `voting_service`: proposals, votes and receipts. Start here to follow a vote.
* `device_service`: the statements that approvers sign on their devices.
* `audit_service`: the audit log.
* `cluster_service`: the cluster's status and members.
* `agent_service`: agents and their holds.
* `status_list_service`: the status list.
* `tool_calls.grant_service`: grants.
* `policy_reload`: the replacement of the policy without a restart.
* `peer_service`: messages and block requests from other nodes.

What the handlers share:

* `proposal_responses`, `cluster_responses`: build the responses.
* `paging`, `idempotency`: the pages of a listing, and the retries of a write.
* `searches`: the steps of a search for words in proposals.
* `refused_credentials`: the credentials in a request that a node cannot mask.
* `pinned_keys`: the client keys that may cast this node's vote.

The server around them:

* `interceptor`: authentication, authorization and quotas for every call.
* `reflection`: the lookup of symbols for tools such as grpcurl.
* `local_listener`: the socket for callers on the node's own host.
* `eviction`: the closing of incoming connections when too many are open.
"""
