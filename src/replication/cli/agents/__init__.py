"""The commands for agents and their policies, such as `acp sidecar`, `acp run`, `acp policy` and `acp eval`."""
