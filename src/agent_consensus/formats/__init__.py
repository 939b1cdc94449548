"""The formats on which agents, the sidecar and the voters agree. This package has no clock, I/O or randomness."""
