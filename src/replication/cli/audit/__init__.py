"""The commands that read and verify the logs: `audit`, `verify` and `permits`."""
