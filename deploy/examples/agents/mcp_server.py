"""An MCP server that serves an agent only as long as the monitors let it run.

    acp up --dir demo --detach
    python mcp_server.py agent-7

Who starts the server says which agent it serves, and not the agent itself.
"""

from __future__ import annotations

import sys
from pathlib import Path

from mcp.server.mcpserver import MCPServer

from replication.gate.gate import Gate
from replication.integrations.mcp import GateExtension


def make_server(gate: Gate, agent: str) -> MCPServer:
    """A server with one tool, for one agent."""
    server = MCPServer("files", extensions=[GateExtension(gate, lambda _context: agent)])

    @server.tool()
    def delete_file(path: str) -> str:
        """Delete a file."""
        Path(path).unlink()
        return f"{path} is gone"

    return server


if __name__ == "__main__":
    make_server(Gate.from_directory("demo"), sys.argv[1]).run()
