"""The typed client API that clients and nodes share.

* `messages`: the request and response types.
* `methods`: the table of RPCs, with the roles that may call each.
* `convert`: conversion and validation between those types and protobuf messages.
* `channels`: gRPC channel and keepalive options.
* `credentials`: the TLS files of a host.
* `renewal`: the automatic renewal of a TLS certificate through the issuer.
"""
