"""The request and response types of the client API, by subject.

* `voting`: proposals, votes and tallies.
* `agents`: the holds on agents.
* `audit`: the audit log.
* `cluster`, `health`: the status of a node, the members of the cluster, and what `acp doctor` asks for.
* `common`: the base class of requests.
* `tool_calls`: permits, verdicts and grants.

Each struct corresponds to the message of the same name in `proto/replication/v1/`, which documents every field.
`replication.api.convert` converts between the two by field name, so a new field must be added in both places.

Times are milliseconds since the Unix epoch, and 0 means not set. Hashes are lowercase hexadecimal.
"""
