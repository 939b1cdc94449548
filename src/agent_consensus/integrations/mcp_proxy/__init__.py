"""`acp mcp proxy`: an enforcement point between any MCP client and any MCP server that uses stdio.

| Module | Responsibility |
|---|---|
| `messages` | Reading, validating and writing JSON-RPC messages |
| `proxy` | Deciding which messages to forward |
| `process` | The server process, and the proxy's own stdin and stdout |

The package does not need the MCP SDK.
"""
