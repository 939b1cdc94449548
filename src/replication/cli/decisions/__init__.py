"""The commands for proposals and pending calls, such as `acp propose`, `acp vote`, `acp approve` and `acp console`."""
