"""Integrations that let an agent call a tool only with a permit.

Each framework module requires that framework's package, which you install separately:

| Module | Framework | Usage |
|---|---|---|
| `langchain` | LangChain and LangGraph | `create_agent(middleware=[PermitMiddleware(permits, "agent-7")])` |
| `openai_agents` | OpenAI Agents | `OpenAIPermitHooks(permits, "agent-7").protect(agent)` |
| `pydantic_ai` | Pydantic AI | `Agent(capabilities=[PermitCapability(permits, "agent-7")])` |
| `mcp` | MCP SDK servers | `protect_server(server, permits, "agent-7")` |

Every integration takes a `PermitClient`, and each tool call then needs a permit unless `exempt=` lists the tool. With a
`Gate` in place of the client, only holds are enforced. `agent_consensus.protect` does the same for a plain function.

The integrations fail closed: if a check itself fails, the tool does not run.
They stop only calls that go through the framework, and an attacker who controls the agent's process can bypass them. To
enforce holds from outside the process, use `acp supervise`.

The package also contains `mcp_proxy`, which protects any MCP server.
"""
