"""The client of Agent Consensus for agents."""
