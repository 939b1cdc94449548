"""The pre-tool hooks of coding agents."""
