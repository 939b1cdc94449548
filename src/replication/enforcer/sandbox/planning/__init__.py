"""The plan of a sandbox."""
