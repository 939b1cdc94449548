"""An MCP server that serves an agent only while the gate allows that agent.

    acp up --dir demo --detach
    python mcp_server.py agent-7

The agent's name comes from the server's command line, so the agent cannot choose its own name.
"""

from __future__ import annotations

import sys
from pathlib import Path

from mcp.server.mcpserver import MCPServer

from replication import Gate
from replication.integrations.mcp import GateExtension


def make_server(gate: Gate, agent: str) -> MCPServer:
    """Create an MCP server with one tool, which checks the gate for `agent` before each call."""
    server = MCPServer("files", extensions=[GateExtension(gate, lambda _context: agent)])

    @server.tool()
    def delete_file(path: str) -> str:
        """Delete a file."""
        Path(path).unlink()
        return f"Deleted {path}"

    return server


if __name__ == "__main__":
    make_server(Gate.from_directory("demo"), sys.argv[1]).run()
