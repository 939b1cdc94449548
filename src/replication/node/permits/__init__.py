"""A node's side of tool calls."""
