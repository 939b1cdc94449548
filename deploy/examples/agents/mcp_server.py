"""An MCP server whose tool needs a permit, and a client that calls the tool in the same process.

    acp up --dir demo --detach --policy cel:deploy/examples/policies/payments.toml
    export ACP_SIDECAR=unix:demo/agent.sock
    python deploy/examples/agents/mcp_server.py

The third transfer needs human approval. Approve it in another terminal with `acp vote` or `acp console`.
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
    def transfer_funds(amount: int) -> str:
        """Transfer money."""
        return f"Transferred {amount}."

    return server


async def transfer(client: Client, amount: int) -> str:
    """Call the tool, and print and return its result."""
    result = await client.call_tool("transfer_funds", {"amount": amount})
    print(result.content[0].text, flush=True)
    return result.content[0].text


async def main(server: MCPServer) -> None:
    """Make an allowed, a denied and a pending call. Like a model, repeat the call while it is pending."""
    async with Client(server) as client:
        for amount in (900, 9000, 4200):
            while "pending" in await transfer(client, amount):
                await asyncio.sleep(1)


if __name__ == "__main__":
    asyncio.run(main(make_server(PermitClient())))
