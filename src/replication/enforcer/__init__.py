"""The agent's host."""
