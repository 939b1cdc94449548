"""Guards for agent frameworks: an agent that was voted out calls no more tools.

Each module is for one framework and needs its package, which is not installed with this one:

| module | for | what to give it to |
|---|---|---|
| `langchain` | LangChain and LangGraph | `create_agent(middleware=[GateMiddleware(gate, "agent-7")])` |
| `openai_agents` | OpenAI Agents | `Runner.run(hooks=GateHooks(gate, "agent-7"))` |
| `pydantic_ai` | Pydantic AI | `Agent(capabilities=[GateCapability(gate, "agent-7")])` |
| `claude_agent_sdk` | Claude Agent SDK | `guarded(ClaudeAgentOptions(...), gate, "agent-7")` |
| `mcp` | servers with the MCP SDK | `MCPServer(extensions=[GateExtension(gate, caller)])` |

Each takes `monitors=` and `ask=` (`asking.AskOptions`): those tools then need a permit for every call.

All of them ask a `replication.gate.gate.Gate` before each tool call, and fail closed: if the guard itself breaks, the
tool does not run. They stop an agent that goes through its framework. Whoever controls its process can leave them out.
What must hold even then stands outside of it, as `acp supervise` does.
"""
