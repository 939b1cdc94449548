"""The commands for agents and their policies, such as `acp sidecar`, `acp policy` and `acp eval`."""
