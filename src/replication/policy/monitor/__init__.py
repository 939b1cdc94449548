"""The built-in monitor: a policy that inspects an agent's tool calls and the conversation that led to them."""
