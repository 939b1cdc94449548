"""The commands for agents and policies: `agents`, `gate`, `sidecar`, `mcp`, `policy`, `eval` and `service publish`."""
