"""The former location of `protect`."""

from agent_consensus.integrations._decorator import protect

__all__ = ["protect"]
