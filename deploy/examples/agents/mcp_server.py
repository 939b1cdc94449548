"""An MCP server whose tool needs a permit, and a client that calls the tool in the same process.

    acp dev --policy deploy/examples/mcp/bank.toml
    python deploy/examples/agents/mcp_server.py

The third transfer has an unknown recipient. Allow or deny it in the console.
To serve a real client over stdio, replace the last line with `make_server(PermitClient()).run()`.
"""

import asyncio

from mcp import Client
from mcp.server.mcpserver import MCPServer

from agent_consensus import PermitClient
from agent_consensus.integrations.mcp import protect_server


def make_server(permits: PermitClient) -> MCPServer:
    """Create a server for bank-agent. The server sets the name, so the client cannot choose another one."""
    server = MCPServer("bank", log_level="WARNING")
    protect_server(server, permits, "bank-agent", wait=5)

    @server.tool()
    def transfer_funds(amount: int, to: str) -> str:
        """Transfer money."""
        return f"Transferred {amount} to {to}."

    return server


async def transfer(client: Client, amount: int, to: str) -> str:
    """Call the tool, and print and return its result."""
    result = await client.call_tool("transfer_funds", {"amount": amount, "to": to})
    print(result.content[0].text, flush=True)
    return result.content[0].text


async def main(server: MCPServer) -> None:
    """Make an allowed, a denied and a pending call. Like a model, repeat the call while it is pending."""
    async with Client(server) as client:
        for amount, to in ((900, "anna"), (9000, "anna"), (900, "ACME Ltd")):
            while "pending" in await transfer(client, amount, to):
                await asyncio.sleep(1)


if __name__ == "__main__":
    asyncio.run(main(make_server(PermitClient())))
