"""The cluster into which a scenario injects faults."""
