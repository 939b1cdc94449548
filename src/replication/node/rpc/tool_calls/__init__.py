"""The handlers about tool calls that build on those for voting. The others are in `replication.node.tool_calls`."""
