"""The gRPC services of a node.

* `interceptor`: authentication, authorization and quotas for every call. `caller` identifies the caller.
* `client_service`: the handlers for client calls. `responses` builds their response messages.
* `permit_service`: the handlers for permit requests from enforcement points.
* `peer_service`: the handlers for messages and block requests from other nodes.
* `status_list_service`: the status list, over gRPC and plain HTTP.
* `status`: error codes, and the conversion of exceptions to gRPC statuses.
* `eviction`: the closing of incoming connections when too many are open.
"""
