"""The gRPC server of a node. The handlers for tool calls are in `replication.node.tool_calls`.

* `interceptor`: authentication, authorization and quotas for every call.
* `pinned_keys`: the client keys that may cast this node's vote.
* `client_service`: the handlers for proposals, votes and the audit log.
* `proposal_responses`, `cluster_responses`: build the responses of those handlers.
* `agent_service`: the handlers that list agents and their holds.
* `peer_service`: the handlers for messages and block requests from other nodes.
* `status_list_service`: the status list.
* `policy_reload`: the replacement of the policy without a restart.
* `reflection`: the lookup of symbols for tools such as grpcurl.
* `local_listener`: the socket for callers on the node's own host.
* `eviction`: the closing of incoming connections when too many are open.
"""
