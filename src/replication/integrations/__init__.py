"""Integrations that stop a quarantined or terminated agent from calling tools.

Each framework module requires that framework's package, which you install separately:

| Module | Framework | Usage |
|---|---|---|
| `langchain` | LangChain and LangGraph | `create_agent(middleware=[GateMiddleware(gate, "agent-7")])` |
| `openai_agents` | OpenAI Agents | `Runner.run(hooks=GateHooks(gate, "agent-7"))` |
| `pydantic_ai` | Pydantic AI | `Agent(capabilities=[GateCapability(gate, "agent-7")])` |
| `claude_agent_sdk` | Claude Agent SDK | `with_gate(ClaudeAgentOptions(...), gate, "agent-7")` |
| `mcp` | MCP SDK servers | `MCPServer(extensions=[GateExtension(gate, caller)])` |

Every integration accepts `permits=` and `require_permit=` (see `PermitOptions`). Each call of a matching tool then
needs a permit.

The integrations check a `Gate` before each tool call and fail closed: if the check itself fails, the tool does not run.
They stop only calls that go through the framework, and an attacker who controls the agent's process can bypass them. To
enforce holds from outside the process, use `acp service supervise`.

The package also contains `gateway`, the sidecar for HTTP gateways, and `mcp_voter`, which lets a language model vote.
"""
